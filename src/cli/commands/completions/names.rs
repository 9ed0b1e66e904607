//! `oarlock complete-names`: the names of locks that go on from the word at the cursor, one in each line.
//!
//! It exits with 1 where no such name belongs, so that the shell completes commands and options. It prints no error, and
//! waits only briefly for a cluster: the user is typing.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use oarlock_client::Client;
use tokio::time::timeout;

use crate::cli::cluster::global_args::Target;
use crate::cli::commands::completions::bash::TypedLine;
use crate::cli::output::escape::in_one_line;
use crate::cli::{Failure, print};

const DEADLINE: Duration = Duration::from_millis(700);
const LOCKS_MAX: u32 = 1_000;
/// Stands for the word at the cursor. It is a valid name, and no value of any other kind.
const CURSOR: &str = "oarlock-cursor";
/// The arguments that take the name of a lock or its beginning.
const ARGUMENTS: [&str; 6] = ["name", "names", "prefix", "word", "covers", "except"];
/// The commands whose `name` is that of something else.
const OTHER_NAMES: [&str; 2] = ["tokens", "pki"];

#[derive(Debug, Args)]
pub(crate) struct CompleteNames {
    /// The text that bash replaces; WORDS is then the raw line
    #[arg(long)]
    bash: Option<String>,
    /// The words up to the cursor
    #[arg(last = true, required = true)]
    words: Vec<String>,
}

pub(crate) async fn run(of: CompleteNames, command: Command) -> Result<(), Failure> {
    let line = TypedLine::read(&of.words.concat());
    let words = if of.bash.is_some() { &line.words } else { &of.words };
    let (typed, before) = words.split_last().ok_or_else(|| Failure::status(1))?;
    let matches = at_a_name(command, before, typed).ok_or_else(|| Failure::status(1))?;
    let Some(target) = Target::from_arg_matches(&matches).ok().and_then(|it| it.identified().ok())
    else {
        return Ok(());
    };
    let only_frozen = matches.subcommand_name() == Some("thaw");
    for name in choices(&known(&target.client(), typed, only_frozen).await, typed) {
        let answer = match &of.bash {
            Some(replaced) => {
                line.continued(&name[typed.len()..]).map(|it| format!("{replaced}{it}"))
            }
            None => Some(name.to_owned()),
        };
        print(&answer.map(|it| it + "\n").unwrap_or_default());
    }
    Ok(())
}

/// The arguments of the line, if the word after `before` is the name of a lock.
fn at_a_name(command: Command, before: &[String], typed: &str) -> Option<ArgMatches> {
    if typed.starts_with('-') {
        return None;
    }
    let words = before.iter().map(String::as_str).chain([CURSOR]);
    let matches = command.ignore_errors(true).try_get_matches_from(words).ok()?;
    let (name, outer) = matches.subcommand()?;
    let own = outer.subcommand().map_or(outer, |(_, inner)| inner);
    let has_cursor = |id: &&str| {
        own.try_get_raw(id).ok().flatten().is_some_and(|mut all| all.any(|word| word == CURSOR))
    };
    let is_name = !OTHER_NAMES.contains(&name) && ARGUMENTS.iter().any(has_cursor);
    is_name.then_some(matches)
}

/// What is frozen, what is in use, and what was used lately: a lock that is free is in no listing.
async fn known(client: &Client, typed: &str, only_frozen: bool) -> Vec<String> {
    let frozen = async {
        let answer = timeout(DEADLINE, client.freezes(typed)).await.ok()?.ok()?;
        Some(answer.freezes.into_iter().map(|it| it.name).collect::<Vec<_>>())
    };
    if only_frozen {
        return frozen.await.unwrap_or_default();
    }
    let listed = async {
        let answer =
            timeout(DEADLINE, client.list_visible(typed, LOCKS_MAX, None)).await.ok()?.ok()?;
        Some(answer.page.locks.into_iter().map(|it| it.lock).collect::<Vec<_>>())
    };
    let recent = async {
        let folder = typed.rfind('/').map_or("/", |at| &typed[..=at]);
        let answer = timeout(DEADLINE, client.recent_grants(folder)).await.ok()?.ok()?;
        Some(answer.grants.into_iter().map(|it| it.lock).collect::<Vec<_>>())
    };
    let answers = tokio::join!(frozen, listed, recent);
    <[_; 3]>::from(answers).into_iter().flatten().flatten().collect()
}

/// The names up to their next slash, as shells complete paths. Leaves out those that would read as an option or
/// change how the line looks.
fn choices<'a>(names: &'a [String], typed: &str) -> BTreeSet<&'a str> {
    let up_to_a_slash = |name: &'a String| {
        let rest = name.strip_prefix(typed)?;
        Some(rest.find('/').map_or(name.as_str(), |at| &name[..=typed.len() + at]))
    };
    let is_plain = |name: &&str| !name.starts_with('-') && in_one_line(name) == *name;
    let is_further = |name: &&str| *name != typed || !typed.ends_with('/');
    names.iter().filter_map(up_to_a_slash).filter(is_plain).filter(is_further).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::{Arguments, help};

    #[test]
    fn names_are_completed_only_where_a_lock_belongs() {
        let is_name = |line: &str| {
            let before = TypedLine::read(&format!("oarlock {line}")).words;
            at_a_name(help::for_people(Arguments::command()), &before, "").is_some()
        };
        let commands = "acquire run lock unlock inspect show why list top watch history freeze thaw freezes \
                        force-release fence notify renew release";
        let lines = ["value get", "run a --wait 5m", "run a --freeze", "--endpoint a:1 why --ci"];
        for line in commands.split(' ').chain(lines) {
            assert!(is_name(line), "{line}");
        }
        for line in [
            "--insecure",
            "run a --",
            "run --wait",
            "inspect a",
            "tokens create",
            "value set a",
            "backup",
        ] {
            assert!(!is_name(line), "{line}");
        }
    }

    #[test]
    fn names_are_completed_up_to_their_next_slash() {
        let names = ["prod/", "prod/eu/web", "prod/eu/db", "prod/web", "--force", "a\u{202e}b"]
            .map(String::from);
        assert_eq!(Vec::from_iter(choices(&names, "")), ["prod/"]);
        assert_eq!(Vec::from_iter(choices(&names, "prod/")), ["prod/eu/", "prod/web"]);
    }
}
