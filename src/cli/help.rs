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
/// Number of groups whose commands `-h` describes.
const DESCRIBED_GROUPS: usize = 2;
/// The help width when stdout is not a terminal, and the minimum width of an option's description.
pub(super) const WIDTH: usize = 100;
const TEXT_WIDTH_MIN: usize = 40;

/// The options that `oarlock run --help` lists first. `-h` shows only these.
const COMMON_RUN_OPTIONS: [&str; 8] =
    ["wait", "if-held", "once-per", "ttl", "as", "at-most", "ci", "reason"];
/// The options that `oarlock run --help` omits. The reference and the manual page list them.
const RARE_RUN_OPTIONS: [&str; 9] = [
    "at-least",
    "max-hold",
    "stop-before",
    "on-lost",
    "probe",
    "ready-url",
    "ready-port",
    "ready-file",
    "release-after",
];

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

const RARE_OPTIONS_HINT: &str = "More options (--probe, --stop-before, …): oarlock man | man -l -";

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
pub(super) fn human_readable(root: Command) -> Command {
    let options_page = options(&root);
    let short_start_page = start_page(&root, DESCRIBED_GROUPS);
    let long_start_page = start_page(&root, GROUPS.len());
    let width = Screen::of_stdout().map_or(WIDTH, |screen| screen.width);

    // The template omits clap's own lists of commands and options, which the start page replaces.
    with_aliases(root)
        .mut_subcommands(|command| with_pages(command, width))
        .mut_subcommand("run", |run| {
            let footer = run.get_after_long_help().cloned().unwrap_or_default();
            with_common_options(run)
                .mut_args(|option| {
                    let name = option.get_long().unwrap_or_default();
                    if RARE_RUN_OPTIONS.contains(&name) { option.hide(true) } else { option }
                })
                .after_help(format!("More options: oarlock run --help\n{SHARED_OPTIONS}"))
                .after_long_help(format!("{footer}\n\n{RARE_OPTIONS_HINT}"))
        })
        .mut_subcommand("options", |page| page.override_help(options_page))
        .mut_subcommand("exit-codes", |page| page.override_help(EXIT_CODES))
        .mut_args(|option| option.hide_short_help(true))
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(short_start_page)
        .after_long_help(long_start_page)
}

/// Adapts the clap definition for the manual page and completion scripts: keeps all options and
/// omits hidden commands.
pub(super) fn complete(root: &Command) -> Command {
    let visible_commands = root.get_subcommands().filter(|command| !command.is_hide_set());
    let visible_root = Command::new("oarlock")
        .about(root.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .args(root.get_arguments().cloned())
        .subcommands(visible_commands.cloned())
        .mut_subcommand("run", with_common_options)
        .subcommand_required(true)
        .after_long_help(format!("{EXIT_CODES}\n\n{EXAMPLES}"));
    with_aliases(visible_root)
}

/// Renders the page for `oarlock help options`.
pub(super) fn options(root: &Command) -> StyledStr {
    Command::new("oarlock")
        .args(root.get_arguments().cloned())
        .disable_help_flag(true)
        .mut_args(|option| with_first_sentence(option, WIDTH))
        .help_template("{all-args}")
        .render_long_help()
}

pub(super) fn with_aliases(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let aliases = match ALIASES.iter().find(|(name, _)| *name == command.get_name()) {
            Some((_, aliases)) => *aliases,
            None => &[],
        };
        with_aliases(command).visible_aliases(aliases.iter().copied())
    })
}

/// Splits the doc comment of a command into its paragraphs and its `Example:` lines.
pub(super) fn description(command: &Command) -> (Vec<String>, Vec<String>) {
    let about = command.get_long_about().or(command.get_about());
    let text = about.map_or_default(ToString::to_string);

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
/// sentence of each option. A command's own footer appears only in `--help`; `-h` ends with a
/// pointer to the global options.
fn with_pages(command: Command, width: usize) -> Command {
    let (mut paragraphs, examples) = description(&command);
    for paragraph in &mut paragraphs {
        // A paragraph with line breaks is already laid out.
        if !paragraph.contains('\n') {
            *paragraph = wrap(paragraph, width.min(WIDTH), "\n");
        }
    }
    if !examples.is_empty() {
        let style = command.get_styles().get_header();
        paragraphs.push(format!("{style}Examples:{style:#}\n  {}", examples.join("\n  ")));
    }

    let footer = command.get_after_long_help().or(command.get_after_help());
    let footer = footer.cloned().unwrap_or_default();

    // The descriptions of the options start to the right of the longest name.
    let names_width = command.get_arguments().map(name_width).max().unwrap_or(0);
    let text_width = width.saturating_sub(names_width).max(TEXT_WIDTH_MIN);

    command
        .long_about(paragraphs.join("\n\n"))
        .mut_subcommands(|subcommand| with_pages(subcommand, width))
        .mut_args(|option| with_first_sentence(option, text_width))
        .after_help(SHARED_OPTIONS)
        .after_long_help(footer)
}

/// Moves the common options of `run` into the first section, and hides the others from `-h`.
fn with_common_options(run: Command) -> Command {
    run.mut_args(|option| match option.get_long() {
        Some(name) if COMMON_RUN_OPTIONS.contains(&name) => option.help_heading(None),
        Some(_) => option.hide_short_help(true),
        // Positional arguments are always shown.
        None => option,
    })
}

/// Returns the width of the column before an option's description, such as `  -w, --wait <TIME>  `.
fn name_width(option: &Arg) -> usize {
    let name = option.get_long().unwrap_or_default();
    let value_name = match option.get_value_names() {
        Some([first, ..]) => first.as_str(),
        Some([]) | None => "",
    };
    name.len() + value_name.len() + "  -w, -- <>  ".len()
}

/// Shortens the text of an option in `-h` to its first sentence, and keeps all of it for `--help`.
fn with_first_sentence(option: Arg, width: usize) -> Arg {
    let Some(help) = option.get_help().map(ToString::to_string) else { return option };

    let first_sentence = help.split(". ").next().unwrap_or_default();
    let long_help = match option.get_long_help() {
        Some(long_help) => long_help.clone(),
        None => wrap(&help, 70, "\n").into(),
    };
    option.help(wrap(first_sentence, width, "\n")).long_help(long_help)
}

fn wrap(text: &str, width: usize, line_separator: &str) -> String {
    wrapped(text, width, usize::MAX).join(line_separator)
}

/// Renders the commands by group. The first `described_groups` get one line per command.
fn start_page(root: &Command, described_groups: usize) -> StyledStr {
    let bold = root.get_styles().get_literal();
    let header = root.get_styles().get_header();

    let mut page = StyledStr::new();
    for (index, (heading, names)) in GROUPS.iter().enumerate() {
        let _ = writeln!(page, "{header}{heading}:{header:#}");
        let commands = group_commands(root, names);
        if index < described_groups {
            for command in commands {
                let about = command.get_about().map_or_default(ToString::to_string);
                // The summary is the first clause of the description. 13 columns fit the longest
                // name, `force-release`.
                let summary = about.split([':', ';']).next().unwrap_or_default();
                let _ = writeln!(page, "  {bold}{:<13}{bold:#}  {summary}", command.get_name());
            }
        } else {
            // The other groups only list their names, wrapped so that they fit into 80 columns.
            let names: Vec<&str> = commands.iter().map(|command| command.get_name()).collect();
            let _ = writeln!(page, "  {}", wrap(&names.join(", "), 76, "\n  "));
        }
        page.push_str("\n");
    }

    let _ = write!(page, "{EXAMPLES}\n\n{MORE}");
    page
}

/// Returns the named commands or, if `names` is empty, all visible commands that are in no group.
pub(super) fn group_commands<'a>(root: &'a Command, names: &[&str]) -> Vec<&'a Command> {
    if !names.is_empty() {
        return names.iter().filter_map(|name| root.find_subcommand(name)).collect();
    }
    root.get_subcommands().filter(|command| !command.is_hide_set() && !has_group(command)).collect()
}

fn has_group(command: &Command) -> bool {
    GROUPS.iter().any(|(_, names)| names.contains(&command.get_name()))
}

/// Returns true if the command line is still valid with `words` added to its own options.
pub(super) fn accepts(arguments: &[OsString], words: &str) -> bool {
    // Arguments after `--` belong to the child command.
    let own_end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
    let mut extended = arguments.to_vec();
    extended.splice(own_end..own_end, words.split(' ').map(OsString::from));

    with_aliases(Arguments::command()).try_get_matches_from(extended).is_ok()
}

/// Rejects `oarlock lock NAME -- COMMAND`, which is how etcdctl runs a command under a lock.
///
/// The same form of `acquire` is valid, because it takes multiple lock names. It gets a warning.
pub(super) fn reject_command_after_lock(arguments: &[OsString]) -> Result<(), CliError> {
    let Some(separator) = arguments.iter().position(|word| word == "--") else { return Ok(()) };
    let own_arguments = &arguments[..separator];
    let has_command = separator + 1 < arguments.len();

    // Most command lines need no additional parse.
    let may_be_affected = own_arguments.iter().any(|word| word == "lock" || word == "acquire");
    if !has_command || !may_be_affected {
        return Ok(());
    }

    // Other errors, such as a missing `--for`, are left to the real parse.
    let parser = Arguments::command().ignore_errors(true);
    let Ok(matches) = parser.try_get_matches_from(own_arguments) else { return Ok(()) };

    // Without a lock name before it, `--` only protects a name that starts with a hyphen.
    match matches.subcommand() {
        Some(("lock", lock)) if lock.contains_id("name") => {
            Err(CliError::usage(format!("`oarlock lock` does not run a command; {USE_RUN}")))
        }
        Some(("acquire", acquire)) if acquire.contains_id("names") => {
            note(&format!("oarlock: warning: each word after `--` is a lock name; {USE_RUN}"));
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Replaces clap's spelling-based suggestions with a hint for the mistakes that users are likely to
/// make, such as the unknown commands in [`ADVICE`].
pub(super) fn advise(error: &mut clap::Error) {
    // The usage line is the only sign of which command was being parsed.
    let usage = error_context(error, ContextKind::Usage);
    let unknown_command = error_context(error, ContextKind::InvalidSubcommand);
    let unknown_argument = error_context(error, ContextKind::InvalidArg);

    // The hints are about top-level commands, and would mislead after `oarlock members`.
    let names_subcommand = usage.split_whitespace().any(|word| {
        word.starts_with(|c: char| c.is_ascii_lowercase()) && !word.starts_with("oarlock")
    });
    let hint = ADVICE.iter().find(|(commands, _)| commands.contains(&unknown_command.as_str()));
    if error.kind() == ErrorKind::InvalidSubcommand
        && !names_subcommand
        && let Some((_, hint)) = hint
    {
        error.remove(ContextKind::SuggestedSubcommand);
        set_hint(error, *hint);
    }

    // An extra word after `oarlock lock NAME` is probably a command to run.
    let is_extra_word =
        error.kind() == ErrorKind::UnknownArgument && !unknown_argument.starts_with('-');
    if is_extra_word && usage.contains(" lock ") {
        set_hint(error, USE_RUN);
    }

    // `flock` and `etcdctl lock` need no `--`. Without it, each word is a lock name here.
    if error.kind() == ErrorKind::MissingRequiredArgument && unknown_argument.contains("<COMMAND>")
    {
        set_hint(error, "put `--` before the command: `oarlock run LOCK -- COMMAND`");
    }

    // clap would suggest `--reason`, also in the usage line.
    if error.kind() == ErrorKind::UnknownArgument && unknown_argument == "--json" {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        set_hint(error, "for JSON output, use `-o json`");
    }

    // These quota flags exist, but only for `tokens edit`.
    if usage.contains(" tokens create ") && EDIT_ONLY_QUOTAS.contains(&unknown_argument.as_str()) {
        let hint =
            format!("create the token, then run `oarlock tokens edit NAME {unknown_argument} N`");
        error.remove(ContextKind::SuggestedArg);
        set_hint(error, hint);
    }

    // clap lists all similar commands, with the best match last.
    if let Some(ContextValue::Strings(similar)) = error.get(ContextKind::SuggestedSubcommand) {
        let best_two = similar.iter().rev().take(2).cloned().collect();
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(best_two));
    }
}

/// Returns one part of a clap error as text, or an empty string if the error has no such part.
fn error_context(error: &clap::Error, kind: ContextKind) -> String {
    error.get(kind).map_or_default(ToString::to_string)
}

fn set_hint(error: &mut clap::Error, hint: impl Into<StyledStr>) {
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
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
            ["Exit codes", "--cert", "OARLOCK_CERT"].iter().all(|text| whole.contains(text)),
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
        assert!(all.contains(&"lock-delay".to_owned()));
        assert!(all.iter().all(|name| !RARE_RUN_OPTIONS.contains(&name.as_str())), "{all:?}");
    }

    #[test]
    fn habits_from_other_tools_get_a_hint() {
        let json = output_of("oarlock run a --json");
        assert!(json.contains("`-o json`") && !json.contains("--reason"), "{json}");
        let command = output_of("oarlock run a echo hi");
        assert!(command.contains("put `--` before the command"), "{command}");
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
