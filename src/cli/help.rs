//! Help output: the start page, the shared pages, command aliases, and hints for unknown commands.
//!
//! All pages are generated from the clap definitions. A command that is not listed in [`GROUPS`]
//! appears in the last group.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

use crate::cli::output::screen::{Screen, wrapped};

/// The command groups of the start page. `-h` describes the commands of the first two groups, and
/// lists the others by name only.
const GROUPS: [(&str, &[&str]); 4] = [
    ("Everyday", &["run", "list", "why", "inspect", "history", "lock", "unlock", "whoami"]),
    ("Deployments", &["freeze", "thaw", "freezes", "force-release", "notify"]),
    (
        "Scripts",
        &["acquire", "renew", "release", "hand-over", "session", "value", "fence", "watch"],
    ),
    ("Operators", &[]),
];
const DESCRIBED: usize = 2;
/// The help width when stdout is not a terminal, and the minimum width of an option's description.
const WIDTH: usize = 100;
const TEXT_WIDTH_MIN: usize = 40;

/// The options that `oarlock run -h` shows. `--help` shows all of them.
const COMMON_RUN_OPTIONS: [&str; 12] = [
    "wait", "if-held", "once-per", "ttl", "shared", "as", "held", "at-most", "ci", "reason",
    "freeze", "probe",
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
const ADVICE: [(&[&str], &str); 8] = [
    (
        &["cancel", "abort", "stop", "kill", "free", "rm", "delete", "remove", "force-unlock"],
        "`oarlock unlock` or `oarlock release` ends your own lock or wait, `oarlock force-release` the lock of another client",
    ),
    (
        &["deploy", "exec", "with"],
        "`oarlock run LOCK -- COMMAND` holds a lock while a command runs; add --ci in a CI job",
    ),
    (
        &["get", "take", "reserve", "wait"],
        "`oarlock lock` reserves a lock for you, `oarlock acquire` for a script; `oarlock inspect` shows one",
    ),
    (
        &["steal", "take-over"],
        "`oarlock lock LOCK --take-over REASON` takes a lock from its holder",
    ),
    (&["extend", "refresh"], "repeat `oarlock lock` with a new --for, or use `oarlock renew`"),
    (
        &["queue", "waiters", "locks"],
        "`oarlock list` shows locks and queues, `oarlock list --graph` every waiter",
    ),
    (
        &["nodes", "cluster", "health"],
        "`oarlock status` shows the nodes, `oarlock doctor` examines them",
    ),
    (
        &["login", "auth"],
        "put your access token into OARLOCK_ACCESS_TOKEN; `oarlock whoami` shows its rights",
    ),
];

const EXAMPLES: &str = "\
Examples:
  oarlock dev                               start a cluster on this machine
  oarlock run prod/web -- ./deploy.sh       hold a lock while a command runs
  oarlock run prod/web --ci -- ./deploy.sh  the same in a CI job
  oarlock lock stage/web --for 8h           reserve a lock for yourself";

const MORE: &str = "More: oarlock COMMAND --help, oarlock help options, oarlock help exit-codes";

const SHARED_OPTIONS: &str =
    "Options of all commands (--endpoint, -o json, …): oarlock help options";

pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  refused for now, try again: the lock is held, the wait ran out, a limit of
     the cluster is reached; or what you name is over: the lease is gone, the
     holder does not have the lock
  2  refused for good, change the command: wrong usage or configuration, a bad
     name or duration, a missing right, a revoked or missing token, an unknown
     session, a reused --request-id; the cluster refuses this node, as after its
     removal (serve)
  3  no node or no leader could be reached; nothing was done, try again
  4  the outcome is unknown: repeat with the same --request-id, or look
  5  the node could not start or go on (serve), or the backup was not restored
     (restore); 70 if the disk of the node failed or it cannot apply the log

`oarlock run` exits with the status of its command; `oarlock run --help` lists
the codes of its own.

With --output json a failure prints a problem on standard output, with `type`,
`detail` and `outcome` as the HTTP API sends them.";

/// Adapts the clap definition for interactive use: adds aliases, the start page, and short pages
/// for `-h`.
pub(super) fn human_readable(all: Command) -> Command {
    let options = options(&all);
    let width = Screen::of_stdout().map_or(WIDTH, |screen| screen.width);
    let [short, long] = [DESCRIBED, GROUPS.len()].map(|described| start_page(&all, described));
    with_aliases(all)
        .mut_subcommands(|command| with_short_page(command, width))
        .mut_subcommand("run", with_common_options)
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

/// Shortens `-h` to the first sentence of each option. The remainder, and the text after the
/// options, appear only in `--help`.
fn with_short_page(command: Command, width: usize) -> Command {
    let below = command.get_after_help().cloned().unwrap_or_default();
    let left = command.get_arguments().map(name_width).max().unwrap_or(0);
    let available = width.saturating_sub(left).max(TEXT_WIDTH_MIN);
    command
        .mut_subcommands(|inner| with_short_page(inner, width))
        .mut_args(|option| with_first_sentence(option, available))
        .after_help(SHARED_OPTIONS)
        .after_long_help(below)
}

fn with_common_options(run: Command) -> Command {
    let run = run.mut_args(|option| {
        let is_rare = option.get_long().is_some_and(|name| !COMMON_RUN_OPTIONS.contains(&name));
        option.hide_short_help(is_rare)
    });
    run.after_help(format!("More options: oarlock run --help\n{SHARED_OPTIONS}"))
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
fn group_commands<'a>(all: &'a Command, names: &[&str]) -> Vec<&'a Command> {
    if !names.is_empty() {
        return names.iter().filter_map(|name| all.find_subcommand(name)).collect();
    }
    let has_group = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    all.get_subcommands().filter(|it| !it.is_hide_set() && !has_group(it.get_name())).collect()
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
    // clap lists all similar commands, with the best match last.
    if let Some(ContextValue::Strings(similar)) = error.get(ContextKind::SuggestedSubcommand) {
        let best = similar.iter().rev().take(2).cloned().collect();
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(best));
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Arguments;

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
        assert!(run.contains("oarlock help options") && run.contains("Waiting:"), "{run}");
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
        assert!(options(&output_of("oarlock run --help")).contains(&"at-least".to_owned()));
    }

    #[test]
    fn unknown_command_hint_suggests_existing_commands() {
        let cancel = output_of("oarlock cancel");
        assert!(cancel.contains("force-release") && !cancel.contains("fence"), "{cancel}");
        assert!(!output_of("oarlock members cancel").contains("force-release"));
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
