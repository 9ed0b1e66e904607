//! `oarlock complete-names`: prints the lock names that complete the word at the cursor, one per
//! line.
//!
//! It exits with 1 if no lock name is expected there, so that the shell completes commands and
//! options instead. Because the user is typing, it prints no errors and uses a short timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use oarlock_client::Client;
use tokio::time::timeout;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::completions::bash::TypedLine;
use crate::cli::output::escape::escape_line;
use crate::cli::{CliError, print};

const DEADLINE: Duration = Duration::from_millis(700);
const LOCKS_MAX: u32 = 1_000;
/// Placeholder for the word at the cursor. It is a valid lock name, and invalid as any other kind
/// of value.
const CURSOR: &str = "oarlock-cursor";
/// The ids of the arguments that take a lock name or prefix.
const ARGUMENTS: [&str; 6] = ["name", "names", "prefix", "word", "covers", "except"];
/// The commands whose `name` argument is not a lock name.
const OTHER_NAMES: [&str; 3] = ["tokens", "issuers", "pki"];

// Arguments of `oarlock complete-names`, which the shell completion scripts run to complete a lock
// name when the user presses Tab.
#[derive(Debug, Args)]
pub(crate) struct CompleteNamesArgs {
    /// The text that bash replaces; WORDS is then the raw line
    #[arg(long)]
    bash: Option<String>,
    /// The words up to the cursor
    #[arg(last = true, required = true)]
    words: Vec<String>,
}

pub(crate) async fn run(args: CompleteNamesArgs, command: Command) -> Result<(), CliError> {
    let line = TypedLine::read(&args.words.concat());
    let words = if args.bash.is_some() { &line.words } else { &args.words };
    let (typed, before) = words.split_last().ok_or_else(|| CliError::status(1))?;
    let matches = at_a_name(command, before, typed).ok_or_else(|| CliError::status(1))?;
    let Some(globals) =
        GlobalArgs::from_arg_matches(&matches).ok().and_then(|it| it.with_credentials().ok())
    else {
        return Ok(());
    };
    let only_frozen = matches.subcommand_name() == Some("thaw");
    for name in choices(&fetch_names(&globals.client(), typed, only_frozen).await, typed) {
        let response = match &args.bash {
            Some(replaced) => {
                line.continued(&name[typed.len()..]).map(|it| format!("{replaced}{it}"))
            }
            None => Some(name.to_owned()),
        };
        print(&response.map(|it| it + "\n").unwrap_or_default());
    }
    Ok(())
}

/// Returns the parsed arguments if the word after `before` is a lock name.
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

/// Fetches the names of frozen, in-use and recently granted locks. The last are needed because
/// listings omit free locks.
async fn fetch_names(client: &Client, typed: &str, only_frozen: bool) -> Vec<String> {
    let frozen = async {
        let response = timeout(DEADLINE, client.freezes(typed)).await.ok()?.ok()?;
        Some(response.freezes.into_iter().map(|it| it.name).collect::<Vec<_>>())
    };
    if only_frozen {
        return frozen.await.unwrap_or_default();
    }
    let listed = async {
        let response =
            timeout(DEADLINE, client.list_visible(typed, LOCKS_MAX, None)).await.ok()?.ok()?;
        Some(response.page.locks.into_iter().map(|it| it.lock).collect::<Vec<_>>())
    };
    let recent = async {
        let directory = typed.rfind('/').map_or("/", |at| &typed[..=at]);
        let response = timeout(DEADLINE, client.recent_grants(directory)).await.ok()?.ok()?;
        Some(response.grants.into_iter().map(|it| it.lock).collect::<Vec<_>>())
    };
    let results = tokio::join!(frozen, listed, recent);
    <[_; 3]>::from(results).into_iter().flatten().flatten().collect()
}

/// Truncates each name after its next slash, like path completion. Omits names that look like an
/// option or contain characters that need escaping on a terminal.
fn choices<'a>(names: &'a [String], typed: &str) -> BTreeSet<&'a str> {
    let up_to_a_slash = |name: &'a String| {
        let rest = name.strip_prefix(typed)?;
        Some(rest.find('/').map_or(name.as_str(), |at| &name[..=typed.len() + at]))
    };
    let is_plain = |name: &&str| !name.starts_with('-') && escape_line(name) == *name;
    let is_further = |name: &&str| *name != typed || !typed.ends_with('/');
    names.iter().filter_map(up_to_a_slash).filter(is_plain).filter(is_further).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::{Arguments, help};

    #[test]
    fn lock_names_are_completed_only_at_lock_arguments() {
        let is_name = |line: &str| {
            let before = TypedLine::read(&format!("oarlock {line}")).words;
            at_a_name(help::human_readable(Arguments::command()), &before, "").is_some()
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
    fn completion_stops_at_next_slash() {
        let names = ["prod/", "prod/eu/web", "prod/eu/db", "prod/web", "--force", "a\u{202e}b"]
            .map(String::from);
        assert_eq!(Vec::from_iter(choices(&names, "")), ["prod/"]);
        assert_eq!(Vec::from_iter(choices(&names, "prod/")), ["prod/eu/", "prod/web"]);
    }
}
