//! `oarlock complete-names`: prints the lock names that complete the word at the cursor, one per
//! line.
//!
//! It exits with 1 if no lock name is expected there, so that the shell completes commands and
//! options instead. Because the user is typing, it prints no errors and uses a short timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use oarlock_client::{Client, ClientError, ListOptions};
use tokio::time::timeout;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::completions::bash::TypedLine;
use crate::cli::output::escape::escape_line;
use crate::cli::{CliError, print};

/// Timeout of each request. The requests run concurrently.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
const LOCKS_MAX: u32 = 1_000;
/// Placeholder for the word at the cursor. It is a valid lock name, and invalid as any other kind
/// of value.
const CURSOR: &str = "oarlock-cursor";
/// The ids of the arguments that take a lock name or prefix.
const LOCK_ARGUMENTS: [&str; 6] = ["name", "names", "prefix", "word", "covers", "except"];
/// The commands whose `name` argument is not a lock name.
const COMMANDS_WITHOUT_LOCKS: [&str; 3] = ["tokens", "issuers", "pki"];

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

/// Prints the lock names that complete the word at the cursor. The shell's completion script calls
/// this when the user presses Tab.
pub(crate) async fn run(args: CompleteNamesArgs, command: Command) -> Result<(), CliError> {
    // Bash passes the raw line, whereas zsh and fish have already split and unquoted it.
    let bash_line = TypedLine::read(&args.words.concat());
    let words = if args.bash.is_some() { &bash_line.words } else { &args.words };

    // After exit code 1, the shell completes commands and options instead.
    let Some((typed, preceding_words)) = words.split_last() else {
        return Err(CliError::status(1));
    };
    let Some(matches) = parse_at_lock_name(command, preceding_words, typed) else {
        return Err(CliError::status(1));
    };

    // The cluster and the credentials are those of the typed line. If they are unusable, a lock
    // name is still expected here, so the command succeeds without offering anything.
    let Ok(globals) = GlobalArgs::from_arg_matches(&matches) else { return Ok(()) };
    let Ok(globals) = globals.with_credentials() else { return Ok(()) };

    // `thaw` lifts a freeze, so no other name is of use to it.
    let only_frozen = matches.subcommand_name() == Some("thaw");
    let names = fetch_names(&globals.client(), typed, only_frozen).await;
    for name in choices(&names, typed) {
        let Some(replaced) = &args.bash else {
            print(&format!("{name}\n"));
            continue;
        };
        // Bash inserts the result verbatim, so it must keep the typed text and escape the rest. If
        // the line ends in a backslash, a name is offered only if its escaped rest starts with one.
        if let Some(escaped_rest) = bash_line.continued(&name[typed.len()..]) {
            print(&format!("{replaced}{escaped_rest}\n"));
        }
    }
    Ok(())
}

/// Returns the parsed arguments if the word at the cursor is a lock name. `typed` is the start of
/// that word.
fn parse_at_lock_name(
    command: Command,
    preceding_words: &[String],
    typed: &str,
) -> Option<ArgMatches> {
    // The user is typing an option.
    if typed.starts_with('-') {
        return None;
    }

    // clap decides which argument receives the placeholder. The line is incomplete, so errors such
    // as a missing argument are expected.
    let words = preceding_words.iter().map(String::as_str).chain([CURSOR]);
    let matches = command.ignore_errors(true).try_get_matches_from(words).ok()?;

    // Without a command, the user is typing the command's name or a global option's value.
    let (command_name, mut arguments) = matches.subcommand()?;
    if COMMANDS_WITHOUT_LOCKS.contains(&command_name) {
        return None;
    }
    // A command such as `value get` has its arguments one level deeper.
    if let Some((_, nested_arguments)) = arguments.subcommand() {
        arguments = nested_arguments;
    }

    for id in LOCK_ARGUMENTS {
        if let Ok(Some(mut values)) = arguments.try_get_raw(id)
            && values.any(|value| value == CURSOR)
        {
            return Some(matches);
        }
    }
    None
}

/// Fetches the names of frozen, in-use and recently granted locks. The last are needed because
/// listings omit free locks.
async fn fetch_names(client: &Client, typed: &str, only_frozen: bool) -> Vec<String> {
    let frozen = async {
        let Some(listing) = try_request(client.freezes(typed)).await else { return Vec::new() };
        listing.freezes.into_iter().map(|freeze| freeze.name).collect()
    };
    if only_frozen {
        return frozen.await;
    }

    // The history accepts only a prefix that ends in a slash, and `/` selects all locks.
    let directory = match typed.rfind('/') {
        Some(slash_index) => &typed[..=slash_index],
        None => "/",
    };
    let (mut names, listing, history) = tokio::join!(
        frozen,
        try_request(client.list(
            typed,
            ListOptions { limit: Some(LOCKS_MAX), partial: true, ..ListOptions::default() }
        )),
        try_request(client.recent_grants(directory)),
    );

    if let Some(listing) = listing {
        names.extend(listing.locks.into_iter().map(|lock| lock.lock));
    }
    if let Some(history) = history {
        names.extend(history.grants.into_iter().map(|grant| grant.lock));
    }
    names
}

/// Returns the response, or `None` after an error or a timeout. A user who is typing must neither
/// wait nor see a message.
async fn try_request<T>(request: impl Future<Output = Result<T, ClientError>>) -> Option<T> {
    timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()
}

/// Returns the completions of `typed`. Each ends at the next slash, as in path completion.
fn choices<'a>(names: &'a [String], typed: &str) -> BTreeSet<&'a str> {
    let mut choices = BTreeSet::new();
    for name in names {
        // The history contains the whole directory, not only the names that match.
        let Some(rest) = name.strip_prefix(typed) else { continue };
        let choice = match rest.find('/') {
            Some(slash_index) => &name[..=typed.len() + slash_index],
            None => name.as_str(),
        };

        // Other clients choose the names. One could be parsed as an option, or act on the terminal.
        let is_unsafe = choice.starts_with('-') || escape_line(choice) != choice;
        // A freeze of `prod/` adds nothing once `prod/` has been typed.
        let is_typed_prefix = choice == typed && typed.ends_with('/');
        if !is_unsafe && !is_typed_prefix {
            choices.insert(choice);
        }
    }
    choices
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
            parse_at_lock_name(help::human_readable(Arguments::command()), &before, "").is_some()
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
