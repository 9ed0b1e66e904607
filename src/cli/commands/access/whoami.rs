//! `oarlock whoami`: shows the caller's credential, permissions, usage and default holder name.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oarlock_client::wire::{WhoAmI, Workload};
use oarlock_service::auth::permission::{Action, Permission};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::usage;
use crate::cli::commands::locks::lock_unlock;
use crate::cli::flags::holder::HolderArgs;
use crate::cli::output::escape::escape_line;
use crate::cli::output::time_format::span_ms;

/// Remaining validity above which a JWT is in effect a stored secret. The longest ordinary JWTs are
/// those that Kubernetes extends to a year for old clients.
const ORDINARY_VALIDITY_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1_000;

/// The output of `oarlock whoami`: the caller's identity and permissions as the cluster reports
/// them, and the caller's default holder name.
#[derive(Debug, Serialize)]
struct WhoAmIReport {
    #[serde(flatten)]
    credential: WhoAmI,
    /// The holder name that `oarlock lock` would use.
    #[serde(rename = "as")]
    holder: String,
}

pub(crate) async fn whoami(globals: &GlobalArgs) -> Result<(), CliError> {
    let client = globals.client();
    let credential = client.credential().await?;
    let holder = lock_unlock::holder(globals, &client, &HolderArgs { explicit_name: None }).await?;
    globals.show(&WhoAmIReport { credential, holder: holder.name().to_owned() }, text);
    Ok(())
}

fn text(WhoAmIReport { credential, holder }: &WhoAmIReport) -> String {
    let locks = format!("`oarlock lock` uses the holder name {}.", escape_line(holder));
    let Some(name) = &credential.name else {
        return format!(
            "This cluster has no access tokens, so you have all permissions.\n{locks}\n"
        );
    };
    let rights: Vec<Permission> =
        credential.rights.iter().filter_map(|it| it.parse().ok()).collect();
    let mut text = format!("You are authenticated as {}. {locks}\n", escape_line(name));
    if let Some(Workload { issuer, subject, run, expires_in_ms, .. }) = &credential.workload {
        let origin: Vec<&str> = subject.iter().chain(run).map(String::as_str).collect();
        let left = span_ms(*expires_in_ms);
        let origin_text = escape_line(&origin.join(", "));
        let _ = writeln!(text, "Your JWT from {issuer} expires in {left}: {origin_text}");
        if *expires_in_ms > ORDINARY_VALIDITY_MS_MAX {
            text.push_str(
                "Warning: nobody can list or revoke this JWT alone. Request a shorter one, or use an \
                 access token.\n",
            );
        }
    }
    if rights.is_empty() {
        return text;
    }
    for verb in Action::ALL {
        let (what, commands) = match verb {
            Action::Acquire => ("acquire locks", "run, lock, freeze"),
            Action::Inspect => ("inspect locks", "list, history, watch"),
            Action::Force => ("override others", "force-release, thaw"),
            Action::Admin => ("manage the cluster", "members, tokens"),
            Action::Backup => ("create backups", "backup"),
        };
        let gives = |it: &&Permission| {
            it.verb == verb || (it.verb, verb) == (Action::Admin, Action::Backup)
        };
        let prefixes: Vec<&str> =
            rights.iter().filter(gives).map(|it| it.prefix.as_str()).collect();
        let scope = match prefixes.as_slice() {
            [] => "no".to_owned(),
            all if all.contains(&"") => "yes".to_owned(),
            some => escape_line(&format!("only {}", some.join(", "))),
        };
        let _ = writeln!(text, "  {:<39} {scope}", format!("{what} ({commands})"));
    }
    let mut resources = credential.usage.clone();
    resources.retain(|_, it| it.used > 0 || it.quota.is_some() || it.rejected > 0);
    if !resources.is_empty() {
        text += "\nUsage and quotas, with the rates and connections of one node:\n";
        for line in usage::resource_table(&resources, &BTreeMap::new(), &usage::PIPE).lines() {
            let _ = writeln!(text, "  {line}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoami_warns_of_a_jwt_that_lasts_for_years() {
        let warns = |days: u64| {
            let workload =
                serde_json::json!({ "issuer": "k8s", "expires_in_ms": days * 86_400_000 });
            let mut credential = WhoAmI::default();
            credential.name = Some("shop".to_owned());
            credential.workload = Some(serde_json::from_value(workload).expect("a workload"));
            text(&WhoAmIReport { credential, holder: "shop".to_owned() }).contains("Warning")
        };
        assert_eq!([1, 366, 3_650].map(warns), [false, false, true]);
    }

    #[test]
    fn whoami_lists_scope_of_each_permission() {
        let mut credential = WhoAmI::default();
        credential.name = Some("ben".to_owned());
        credential.rights =
            ["acquire:stage/", "acquire:dev/", "inspect", "admin"].map(String::from).into();
        let text = text(&WhoAmIReport { credential, holder: "ben".to_owned() });
        let scopes: Vec<&str> =
            text.lines().filter_map(|it| Some(it.split_once(") ")?.1.trim())).collect();
        assert_eq!(scopes, ["only stage/, dev/", "yes", "no", "yes", "yes"], "{text}");
    }
}
