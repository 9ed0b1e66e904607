//! `oarlock whoami`: under which names the cluster and other users know the caller, and what its rights allow.

use std::fmt::Write as _;

use oarlock_client::wire::WhoAmI;
use oarlock_service::auth::right::{Right, Verb};
use serde::Serialize;

use crate::cli::Failure;
use crate::cli::cluster::global_args::Target;
use crate::cli::commands::lock_unlock;
use crate::cli::flags::holder::OfHolder;
use crate::cli::output::escape::in_one_line;

#[derive(Debug, Serialize)]
struct Person {
    #[serde(flatten)]
    credential: WhoAmI,
    /// The holder for which `oarlock lock` reserves.
    #[serde(rename = "as")]
    holder: String,
}

pub(crate) async fn whoami(target: &Target) -> Result<(), Failure> {
    let client = target.client();
    let credential = client.credential().await?;
    let holder = lock_unlock::holder(target, &client, &OfHolder { given: None }).await?;
    target.show(&Person { credential, holder: holder.name().to_owned() }, text);
    Ok(())
}

fn text(Person { credential, holder }: &Person) -> String {
    let locks = format!("`oarlock lock` reserves as {}.", in_one_line(holder));
    let Some(name) = &credential.name else {
        return format!("This cluster has no access tokens: you have every right.\n{locks}\n");
    };
    let rights: Vec<Right> = credential.rights.iter().filter_map(|it| it.parse().ok()).collect();
    let mut text = format!("You are {} to this cluster. {locks}\n", in_one_line(name));
    if rights.is_empty() {
        return text;
    }
    for verb in Verb::ALL {
        let (what, commands) = match verb {
            Verb::Acquire => ("take locks", "run, lock, freeze"),
            Verb::Inspect => ("look at locks", "list, history, watch"),
            Verb::Force => ("overrule others", "force-release, thaw"),
            Verb::Admin => ("manage the cluster", "members, tokens"),
            Verb::Backup => ("make backups", "backup"),
        };
        let gives = |it: &&Right| it.verb == verb || (it.verb, verb) == (Verb::Admin, Verb::Backup);
        let prefixes: Vec<&str> =
            rights.iter().filter(gives).map(|it| it.prefix.as_str()).collect();
        let answer = match prefixes.as_slice() {
            [] => "no".to_owned(),
            all if all.contains(&"") => "yes".to_owned(),
            some => in_one_line(&format!("only {}*", some.join("*, "))),
        };
        let _ = writeln!(text, "  {:<39} {answer}", format!("{what} ({commands})"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_right_is_a_line_that_says_where_it_holds() {
        let mut credential = WhoAmI::default();
        credential.name = Some("ben".to_owned());
        credential.rights =
            ["acquire:stage/", "acquire:dev/", "inspect", "admin"].map(String::from).into();
        let text = text(&Person { credential, holder: "ben".to_owned() });
        let answers: Vec<&str> =
            text.lines().filter_map(|it| Some(it.split_once(") ")?.1.trim())).collect();
        assert_eq!(answers, ["only stage/*, dev/*", "yes", "no", "yes", "yes"], "{text}");
    }
}
