//! Help output: the start page, the shared pages, command aliases, and hints for unknown commands.
//!
//! All pages are generated from the clap definitions. A command that is not listed in [`GROUPS`]
//! appears in the last group.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};

use crate::cli::output::screen::{Screen, wrapped};
use crate::cli::{Arguments, CliError, note};

/// The command groups of the start page. `-h` describes the commands of the first two groups, and
/// lists the others by name only.
pub(super) const GROUPS: [(&str, &[&str]); 4] = [
    ("Locks", &["run", "list", "why", "inspect", "history", "lock", "unlock", "whoami"]),
    ("Deployments", &["freeze", "thaw", "freezes", "force-release", "notify", "gate"]),
    (
        "Scripting",
        &[
            "acquire",
            "renew",
            "release",
            "hand-over",
            "session",
            "value",
            "fence",
            "watch",
            "id-token",
        ],
    ),
    ("Operations", &[]),
];
const DESCRIBED: usize = 2;
/// The help width when stdout is not a terminal, and the minimum width of an option's description.
pub(super) const WIDTH: usize = 100;
const TEXT_WIDTH_MIN: usize = 40;

/// The options that `oarlock run --help` lists first. `-h` shows only these.
const COMMON_RUN_OPTIONS: [&str; 8] =
    ["wait", "if-held", "once-per", "ttl", "as", "at-most", "ci", "reason"];

/// Command aliases, applied at every level of subcommands.
const ALIASES: [(&str, &[&str]); 5] = [
    ("list", &["ls", "ps"]),
    ("inspect", &["show", "describe"]),
    ("history", &["log"]),
    ("thaw", &["unfreeze"]),
    ("freezes", &["frozen"]),
];

/// Unknown commands that users are likely to try, each with a hint.
const ADVICE: [(&[&str], &str); 9] = [
    (
        &["cancel", "abort", "stop", "kill", "free", "rm", "delete", "remove", "force-unlock"],
        "`oarlock unlock` and `oarlock release` release your own lock or leave its queue; \
         `oarlock force-release` revokes the lock of another client",
    ),
    (
        &["deploy", "exec", "with"],
        "`oarlock run LOCK -- COMMAND` holds a lock while a command runs; add --ci in a CI job",
    ),
    (
        &["get", "take", "reserve", "wait"],
        "`oarlock lock` reserves a lock by hand, `oarlock acquire` acquires one in a script, and \
         `oarlock inspect` shows one",
    ),
    (
        &["steal", "take-over"],
        "`oarlock lock LOCK --take-over REASON` revokes a lock from its holder and grants it to \
         you",
    ),
    (&["extend", "refresh"], "run `oarlock lock` again with a new --for, or use `oarlock renew`"),
    (
        &["queue", "waiters", "locks"],
        "`oarlock list` shows locks and queue lengths, and `oarlock list --graph` shows every \
         waiter",
    ),
    (
        &["nodes", "cluster", "health"],
        "`oarlock status` shows the nodes, and `oarlock doctor` checks their health",
    ),
    (
        &["login", "auth"],
        "set OARLOCK_ACCESS_TOKEN to your access token; `oarlock whoami` shows its permissions",
    ),
    (
        &["quota", "quotas", "identity", "identities"],
        "`oarlock usage` shows the usage and quotas of identities, and `oarlock tokens edit` \
         changes them",
    ),
];

const USE_RUN: &str = "to hold a lock while a command runs, use `oarlock run LOCK -- COMMAND`";

/// The quota flags that only `tokens edit` has. Creating a token and setting them would take two
/// requests, and a failure of the second would leave a token without its quota.
const EDIT_ONLY_QUOTAS: [&str; 4] =
    ["--cpu-ms-per-second", "--connections", "--payload-bytes", "--freezes"];

const EXAMPLES: &str = "\
Examples:
  oarlock dev                               start a local cluster for development
  oarlock run prod/web -- ./deploy.sh       hold a lock while a command runs
  oarlock run prod/web --ci -- ./deploy.sh  do the same in a CI job
  oarlock lock stage/web --for 8h           reserve a lock by hand";

const MORE: &str = "More: oarlock COMMAND --help, oarlock help options, oarlock help exit-codes";

const SHARED_OPTIONS: &str = "Global options (--endpoint, -o json, …): oarlock help options";

pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  Success.
  1  Rejected in the current state; try again later. The lock is held, the wait
     timed out, a cluster limit was reached, the lease has ended, or the named
     holder does not have the lock.
  2  Rejected permanently; change the command. Invalid usage, configuration, name
     or duration, a missing permission, a missing or revoked access token, an
     unknown session, or a reused --request-id. For `serve`: the cluster rejects
     this node, for example after its removal.
  3  No node or no leader was reachable. Nothing was applied; it is safe to retry.
  4  The outcome is unknown. Retry with the same --request-id, or inspect the lock.
  5  The node failed to start or to keep running (`serve`), or the backup was not
     restored (`restore`).
 70  The disk of the node failed, or the node cannot apply the log (`serve`).

`oarlock run` exits with the status of its command. `oarlock run --help` lists its
own exit codes.

With --output json, an error is printed to standard output as a problem object of
the HTTP API, with `type`, `detail` and `outcome`.";

/// Adapts the clap definition for interactive use: adds aliases, the start page, and short pages
/// for `-h`.
pub(super) fn human_readable(all: Command) -> Command {
    let options = options(&all);
    let width = Screen::of_stdout().map_or(WIDTH, |screen| screen.width);
    let [short, long] = [DESCRIBED, GROUPS.len()].map(|described| start_page(&all, described));
    with_aliases(all)
        .mut_subcommands(|command| with_pages(command, width))
        .mut_subcommand("run", |run| {
            with_common_options(run)
                .after_help(format!("More options: oarlock run --help\n{SHARED_OPTIONS}"))
        })
        .mut_subcommand("options", |page| page.override_help(options))
        .mut_subcommand("exit-codes", |page| page.override_help(EXIT_CODES))
        .mut_args(|option| option.hide_short_help(true))
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(short)
        .after_long_help(long)
}

/// Adapts the clap definition for the manual page and completion scripts: keeps all options and
/// omits hidden commands.
pub(super) fn complete(all: &Command) -> Command {
    let shown = all.get_subcommands().filter(|command| !command.is_hide_set());
    let root = Command::new("oarlock")
        .about(all.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments().cloned())
        .subcommands(shown.cloned())
        .mut_subcommand("run", with_common_options)
        .subcommand_required(true)
        .after_long_help(format!("{EXIT_CODES}\n\n{EXAMPLES}"));
    with_aliases(root)
}

/// Renders the page for `oarlock help options`.
pub(super) fn options(all: &Command) -> StyledStr {
    let bare = Command::new("oarlock").args(all.get_arguments().cloned()).disable_help_flag(true);
    let page = bare.mut_args(|option| with_first_sentence(option, WIDTH));
    page.help_template("{all-args}").render_long_help()
}

fn with_aliases(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let aliases = ALIASES.iter().find(|(name, _)| *name == command.get_name());
        with_aliases(command)
            .visible_aliases(aliases.map_or(&[][..], |(_, all)| all).iter().copied())
    })
}

/// Splits the doc comment of a command into its paragraphs and its `Example:` lines.
pub(super) fn description(command: &Command) -> (Vec<String>, Vec<String>) {
    let about = command.get_long_about().or(command.get_about());
    let text = about.map(ToString::to_string).unwrap_or_default();
    let mut paragraphs = Vec::new();
    let mut examples = Vec::new();
    for paragraph in text.split("\n\n") {
        match paragraph.strip_prefix("Example: ") {
            Some(example) => examples.push(example.to_owned()),
            None => paragraphs.push(paragraph.to_owned()),
        }
    }
    (paragraphs, examples)
}

/// Lays out `--help` with wrapped paragraphs and a list of examples, and shortens `-h` to the first
/// sentence of each option. The text after the options appears only in `--help`.
fn with_pages(command: Command, width: usize) -> Command {
    let (mut paragraphs, examples) = description(&command);
    for paragraph in paragraphs.iter_mut().filter(|it| !it.contains('\n')) {
        *paragraph = wrap(paragraph, width.min(WIDTH), "\n");
    }
    if !examples.is_empty() {
        let style = command.get_styles().get_header();
        paragraphs.push(format!("{style}Examples:{style:#}\n  {}", examples.join("\n  ")));
    }
    let after = command.get_after_long_help().or(command.get_after_help());
    let below = after.cloned().unwrap_or_default();
    let left = command.get_arguments().map(name_width).max().unwrap_or(0);
    let available = width.saturating_sub(left).max(TEXT_WIDTH_MIN);
    command
        .long_about(paragraphs.join("\n\n"))
        .mut_subcommands(|inner| with_pages(inner, width))
        .mut_args(|option| with_first_sentence(option, available))
        .after_help(SHARED_OPTIONS)
        .after_long_help(below)
}

/// Moves the common options of `run` into the first section, and hides the others from `-h`.
fn with_common_options(run: Command) -> Command {
    run.mut_args(|option| match option.get_long() {
        Some(name) if COMMON_RUN_OPTIONS.contains(&name) => option.help_heading(None),
        Some(_) => option.hide_short_help(true),
        None => option,
    })
}

/// Returns the width of the column before an option's description, such as `  -w, --wait <TIME>  `.
fn name_width(option: &Arg) -> usize {
    let value = option.get_value_names().and_then(<[_]>::first).map_or(0, |name| name.len());
    option.get_long().map_or(0, str::len) + value + "  -w, -- <>  ".len()
}

fn with_first_sentence(option: Arg, available: usize) -> Arg {
    let Some(whole) = option.get_help().map(ToString::to_string) else { return option };
    let first = whole.split(". ").next().unwrap_or_default();
    let long = option.get_long_help().cloned().unwrap_or_else(|| wrap(&whole, 70, "\n").into());
    option.help(wrap(first, available, "\n")).long_help(long)
}

fn wrap(text: &str, width: usize, between: &str) -> String {
    wrapped(text, width, usize::MAX).join(between)
}

/// Renders the commands by group. The first `described` groups get one line per command.
fn start_page(all: &Command, described: usize) -> StyledStr {
    let bold = all.get_styles().get_literal();
    let mut page = StyledStr::new();
    for (at, (heading, names)) in GROUPS.iter().enumerate() {
        let style = all.get_styles().get_header();
        let _ = writeln!(page, "{style}{heading}:{style:#}");
        let commands = group_commands(all, names);
        if at < described {
            for command in commands {
                let about = command.get_about().map(ToString::to_string).unwrap_or_default();
                let first = about.split([':', ';']).next().unwrap_or_default();
                let _ = writeln!(page, "  {bold}{:<13}{bold:#}  {first}", command.get_name());
            }
        } else {
            let names: Vec<&str> = commands.iter().map(|command| command.get_name()).collect();
            let _ = writeln!(page, "  {}", wrap(&names.join(", "), 76, "\n  "));
        }
        page.push_str("\n");
    }
    let _ = write!(page, "{EXAMPLES}\n\n{MORE}");
    page
}

/// Returns the named commands or, if `names` is empty, all visible commands that are in no group.
pub(super) fn group_commands<'a>(all: &'a Command, names: &[&str]) -> Vec<&'a Command> {
    if !names.is_empty() {
        return names.iter().filter_map(|name| all.find_subcommand(name)).collect();
    }
    let has_group = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    all.get_subcommands().filter(|it| !it.is_hide_set() && !has_group(it.get_name())).collect()
}

/// Returns true if the command line is still valid with `words` added to its own options.
pub(super) fn accepts(arguments: &[OsString], words: &str) -> bool {
    let end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
    let mut line = arguments.to_vec();
    line.splice(end..end, words.split(' ').map(OsString::from));
    with_aliases(Arguments::command()).try_get_matches_from(line).is_ok()
}

/// Rejects `oarlock lock NAME -- COMMAND`, which is how etcdctl runs a command under a lock.
///
/// The same form of `acquire` is valid, because it takes multiple lock names. It gets a warning.
pub(super) fn reject_command_after_lock(arguments: &[OsString]) -> Result<(), CliError> {
    let mut parts = arguments.splitn(2, |word| word == "--");
    let (Some(own), Some([_, ..])) = (parts.next(), parts.next()) else { return Ok(()) };
    if !own.iter().any(|word| word == "lock" || word == "acquire") {
        return Ok(());
    }
    let parsed = Arguments::command().ignore_errors(true).try_get_matches_from(own);
    match parsed.as_ref().ok().and_then(|all| all.subcommand()) {
        Some(("lock", given)) if given.contains_id("name") => {
            Err(CliError::usage(format!("`oarlock lock` does not run a command; {USE_RUN}")))
        }
        Some(("acquire", given)) if given.contains_id("names") => {
            note(&format!("oarlock: warning: each word after `--` is a lock name; {USE_RUN}"));
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Replaces clap's spelling-based suggestion for an unknown command with a hint from [`ADVICE`], if
/// there is one.
pub(super) fn advise(error: &mut clap::Error) {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_first_word = context(ContextKind::Usage).split_whitespace().all(|word| {
        !word.starts_with(|c: char| c.is_ascii_lowercase()) || word.starts_with("oarlock")
    });
    let word = context(ContextKind::InvalidSubcommand);
    let advice = ADVICE.iter().find(|(words, _)| words.contains(&word.as_str()));
    if let (ErrorKind::InvalidSubcommand, true, Some((_, advice))) =
        (error.kind(), is_first_word, advice)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*advice).into()]));
    }
    let extra = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    if error.kind() == ErrorKind::UnknownArgument
        && !extra.starts_with('-')
        && usage.contains(" lock ")
    {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![USE_RUN.into()]));
    }
    if usage.contains(" tokens create ") && EDIT_ONLY_QUOTAS.contains(&extra.as_str()) {
        let advice = format!("create the token, then run `oarlock tokens edit NAME {extra} N`");
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![advice.into()]));
    }
    // clap lists all similar commands, with the best match last.
    if let Some(ContextValue::Strings(similar)) = error.get(ContextKind::SuggestedSubcommand) {
        let best = similar.iter().rev().take(2).cloned().collect();
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(best));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output_of(line: &str) -> String {
        let parsed = human_readable(Arguments::command()).try_get_matches_from(line.split(' '));
        let mut error = parsed.expect_err("help or an error");
        advise(&mut error);
        error.to_string()
    }

    #[test]
    fn start_page_is_short_and_lists_all_commands() {
        let all = Arguments::command();
        human_readable(all.clone()).debug_assert();
        let named = GROUPS.iter().flat_map(|(_, names)| *names);
        for name in named.chain(ALIASES.iter().map(|(name, _)| name)) {
            assert!(all.find_subcommand(name).is_some(), "{name} is no command");
        }
        assert!(output_of("oarlock -h").lines().count() <= 40, "{}", output_of("oarlock -h"));
        for page in ["oarlock", "oarlock -h", "oarlock --help"].map(output_of) {
            for command in all.get_subcommands().filter(|command| !command.is_hide_set()) {
                let name = command.get_name();
                assert!(page.split([' ', ',', '\n']).any(|word| word == name), "{name}:\n{page}");
            }
        }
    }

    #[test]
    fn global_options_and_exit_codes_have_separate_pages() {
        let run = output_of("oarlock run -h");
        assert!(!run.contains("--cert") && !run.contains("Exit codes"), "{run}");
        assert!(run.contains("oarlock help options"), "{run}");
        let whole = output_of("oarlock run --help");
        assert!(
            ["Exit codes", "--cert", "OARLOCK_CERT"].iter().all(|it| whole.contains(it)),
            "{whole}"
        );
        assert!(output_of("oarlock help options").contains("--cert"));
        assert!(output_of("oarlock help exit-codes").contains("try again"));
    }

    #[test]
    fn short_help_of_run_shows_only_common_options() {
        let options = |page: &str| -> Vec<String> {
            let lines = page.lines().map(|line| line.trim_start().trim_start_matches("-w, "));
            let names = lines.filter_map(|line| line.strip_prefix("--")?.split(' ').next());
            names.map(str::to_owned).collect()
        };
        assert_eq!(options(&output_of("oarlock run -h")), COMMON_RUN_OPTIONS);
        let all = options(&output_of("oarlock run --help"));
        assert_eq!(all[..COMMON_RUN_OPTIONS.len()], COMMON_RUN_OPTIONS);
        assert!(all.contains(&"at-least".to_owned()));
    }

    #[test]
    fn unknown_command_hint_suggests_existing_commands() {
        let cancel = output_of("oarlock cancel");
        assert!(cancel.contains("force-release") && !cancel.contains("fence"), "{cancel}");
        assert!(!output_of("oarlock members cancel").contains("force-release"));
        let create = output_of("oarlock tokens create a --connections 5");
        assert!(create.contains("`oarlock tokens edit NAME --connections N`"), "{create}");
        assert!(output_of("oarlock histroy").contains("history"));
        assert!(output_of("oarlock frezee").contains("exist: 'freeze', 'freezes'\n"));
        let all = human_readable(Arguments::command());
        for (words, advice) in ADVICE {
            assert!(words.iter().all(|word| all.find_subcommand(word).is_none()), "{words:?}");
            for rest in advice.split("`oarlock ").skip(1) {
                let name = rest.split([' ', '`']).next().unwrap_or_default();
                assert!(all.find_subcommand(name).is_some(), "{name}");
            }
        }
    }
}
