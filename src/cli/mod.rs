//! The `oarlock` command line.
//!
//! One binary contains the server (`serve`, `dev`), offline tools (`pki`, `restore`, `audit`) and
//! the client commands. Client commands have no private access to a node: they use the HTTP API
//! through `oarlock-client`, like any other application.
//!
//! # Layout
//!
//! | module | purpose |
//! |---|---|
//! | `commands` | one folder per subject, with one module per command or group of commands |
//! | `run` | `oarlock run`, which supervises a child process under a lock |
//! | `flags` | flags and value parsers that commands share |
//! | `cluster` | endpoints, credentials, default owners, waiting, connection diagnosis |
//! | `output` | errors and exit codes, tables, time formats, escaping |
//! | `help`, `signals` | help pages and signal handling |
//! | `http_server` | health checks and metrics of long-running client commands |
//! | `reference` | test that generates `docs/reference/cli.md` |
//!
//! # Running a command
//!
//! [`main`] parses the arguments, loads credentials if the command needs a cluster, and starts a
//! Tokio runtime for it. Each command returns `Result<(), CliError>`, where the error carries the
//! exit code and the message. The exit codes distinguish "rejected for now" (1), "rejected
//! permanently" (2), "not applied" (3) and "outcome unknown" (4), so that scripts can decide
//! whether to retry.
//!
//! # Output
//!
//! Results go to stdout, and progress and errors to stderr. A result has up to three formats: a
//! table on a terminal, stable plain text on a pipe, and JSON with `--output json`. Owners, reasons
//! and metadata come from other users, and are escaped before they are displayed.
//!
//! # Compatibility
//!
//! clap derives flags from field names, commands from variant names, and help texts from doc
//! comments, so changing any of these on a clap type changes the user interface. The same applies
//! to the field names of structs that are printed as JSON.

mod cluster;
mod commands;
mod flags;
mod help;
mod http_server;
mod output;
#[cfg(test)]
mod reference;
mod retry_after;
mod run;
mod signals;

use std::ffi::OsString;
use std::future::Future;
use std::io::{self, ErrorKind as IoErrorKind, Write};
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::error::ErrorKind;
use clap::{Args as _, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use oarlock_text::jwt;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::cluster::diagnosis;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::{id_token, issuers, offboard, pki, tokens, usage, whoami};
use crate::cli::commands::backups::{backup, restore};
use crate::cli::commands::cluster_admin::{doctor, members, status, transfer_leadership};
use crate::cli::commands::kubernetes::{gate, update_pods};
use crate::cli::commands::load_tests::{bench, guarantee_check};
use crate::cli::commands::locks::{
    acquire, fence, force_release, hand_over, lock_unlock, renew_release, session, value,
};
use crate::cli::commands::monitoring::{history, inspect, list, notify, watch, why};
use crate::cli::commands::node::{audit, dev, ready, serve};
use crate::cli::commands::{completions, freezes};
pub(crate) use crate::cli::output::error::CliError;
use crate::cli::output::escape::escape_text;
use crate::cli::output::{advice, stderr};

#[cfg(not(feature = "proof"))]
const VERSION: &str = env!("CARGO_PKG_VERSION");
#[cfg(feature = "proof")]
const VERSION: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (fault injection build, not for service)");

/// A Raft-replicated distributed lock cluster
#[derive(Debug, Parser)]
#[command(name = "oarlock", version = VERSION)]
struct Arguments {
    #[command(flatten)]
    globals: GlobalArgs,
    #[command(subcommand)]
    command: CliCommand,
}

// The subcommands of the `oarlock` binary, each with its parsed arguments.
#[derive(Debug, Subcommand)]
enum CliCommand {
    Dev(dev::DevArgs),
    Serve(serve::ServeArgs),
    Acquire(acquire::AcquireArgs),
    HandOver(hand_over::HandOverArgs),
    Freeze(freezes::FreezeArgs),
    Thaw(freezes::ThawArgs),
    Freezes(freezes::FreezesArgs),
    Run(Box<run::RunArgs>),
    /// Watchdog of `oarlock run`, which stops the command if the lock is not renewed
    #[command(hide = true)]
    RunGuard,
    /// Helper of `oarlock run`, which shows whether a signal was sent to its whole process group
    #[command(hide = true)]
    RunWitness,
    /// Helper of `oarlock run`, which joins the process group of the command and then executes it
    #[command(hide = true)]
    RunStart,
    Renew(renew_release::RenewArgs),
    Release(renew_release::ReleaseArgs),
    Lock(lock_unlock::LockArgs),
    Unlock(lock_unlock::UnlockArgs),
    Inspect(inspect::InspectArgs),
    Why(why::WhyArgs),
    List(list::ListArgs),
    /// Show a live list of locks, like `oarlock list --watch`
    #[command(hide = true, long_about = None)]
    Top(list::ListArgs),
    /// Show your identity, permissions, usage and quotas
    ///
    /// Example: oarlock whoami
    Whoami,
    /// Print the JWT of this CI job or pod
    ///
    /// In GitHub Actions, this fetches a new ID token for `--audience`. Pass it to programs that
    /// cannot fetch one themselves, such as Terraform and Redis clients. Elsewhere, it prints the JWT
    /// from `--token-file` or `OARLOCK_ACCESS_TOKEN`. It needs no cluster. The output is a secret.
    ///
    /// Example: oarlock id-token --audience oarlock:locks/shop
    IdToken,
    Fence(fence::FenceArgs),
    Watch(watch::WatchArgs),
    Notify(notify::NotifyArgs),
    Gate(gate::GateArgs),
    #[command(hide = true)]
    UpdatePods(update_pods::UpdatePodsArgs),
    History(history::HistoryArgs),
    /// Read or write the value stored with a lock
    ///
    /// A value is a string of up to 4 KiB, such as the deployed version. Only a holder of the lock
    /// can write it, and it remains after the lock is released.
    #[command(subcommand)]
    Value(value::ValueCommand),
    /// Manage sessions, which keep many locks alive with one renewal
    ///
    /// A session is what etcd calls a lease. When it expires or is closed, all locks that were
    /// acquired with `oarlock acquire --session` are released.
    #[command(subcommand)]
    Session(session::SessionCommand),
    ForceRelease(force_release::ForceReleaseArgs),
    Status(status::StatusArgs),
    Ready(ready::ReadyArgs),
    Doctor(doctor::DoctorArgs),
    /// Verify the audit log of a node
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    Transfer(transfer_leadership::TransferArgs),
    /// Manage the members of the cluster
    ///
    /// Adding a node takes three steps. `members add` prints a join token. On the new host,
    /// `OARLOCK_JOIN_TOKEN=… oarlock serve --config /etc/oarlock/oarlock.toml` starts the node as
    /// a learner, which replicates the log but does not vote. Once it has caught up,
    /// `members promote` makes it a voter.
    ///
    /// `members remove` removes a node permanently, and its ID is never reused. `members replace`
    /// promotes one node and removes another in a single change.
    #[command(subcommand)]
    Members(members::MembersCommand),
    /// Manage access tokens, and the permissions and quotas of identities
    #[command(subcommand)]
    Tokens(tokens::TokensCommand),
    /// Manage the issuers of JWTs, with which CI jobs and pods authenticate
    #[command(subcommand)]
    Issuers(issuers::IssuersCommand),
    Usage(usage::UsageArgs),
    Offboard(offboard::OffboardArgs),
    /// Create a CA, and certificates for nodes and clients
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    Bench(bench::BenchArgs),
    Prove(guarantee_check::ProveArgs),
    Completions(completions::CompletionsArgs),
    /// Print the manual page
    ///
    /// Example: oarlock man | man -l -
    Man,
    /// Print the lock names that complete a word, for shell completion
    #[command(hide = true)]
    CompleteNames(completions::names::CompleteNamesArgs),
    /// Print the global options
    #[command(hide = true)]
    Options,
    /// Print the exit codes
    #[command(hide = true)]
    ExitCodes,
    /// Print the version
    #[command(hide = true)]
    Version,
}

/// Parses the arguments and runs the command.
pub fn main() -> ExitCode {
    let arguments = flags::acquire_options::join_any_count(std::env::args_os().collect());
    if let Err(error) = help::reject_command_after_lock(&arguments) {
        return error.report(wants_json(&arguments));
    }
    let Arguments { globals, command } = match parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) => return report_usage_error(error, wants_json(&arguments)),
    };

    let is_json = globals.is_json();
    let result = run(globals, command).and_then(|()| check_stdout());
    stderr::finish();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = advice::add(error, |words| help::accepts(&arguments, words));
            error.report(is_json)
        }
    }
}

fn parse(arguments: &[OsString]) -> Result<Arguments, clap::Error> {
    if let Some(parsed) = parse_run(arguments) {
        return Ok(parsed);
    }

    // Laying out the help pages takes several times as long as everything else in a short command. They
    // do not change which arguments are valid, so only a request for help or an error needs them.
    let matches = match help::with_aliases(Arguments::command()).try_get_matches_from(arguments) {
        Err(error) if error.kind() != ErrorKind::DisplayVersion => {
            help::human_readable(Arguments::command()).try_get_matches_from(arguments)?
        }
        result => result?,
    };
    Arguments::from_arg_matches(&matches)
}

/// Parses a valid command line of `oarlock run` or of one of its helper processes, without defining the
/// options of all other commands. Each job starts up to four of these processes.
fn parse_run(arguments: &[OsString]) -> Option<Arguments> {
    let command = match arguments.get(1)?.to_str()? {
        "run" => run::RunArgs::augment_args(Command::new("run")),
        name => Command::new(run::HELPER_NAMES.into_iter().find(|helper| *helper == name)?),
    };
    let root = GlobalArgs::augment_args(Command::new("oarlock")).subcommand(command);
    Arguments::from_arg_matches(&root.try_get_matches_from(arguments).ok()?).ok()
}

/// Prints a clap error, which may also be a requested help page. With `--output json`, a usage
/// error is also printed as a problem object.
fn report_usage_error(mut error: clap::Error, wants_json: bool) -> ExitCode {
    help::advise(&mut error);

    // clap quotes the offending argument, which may be a JWT.
    let unmasked = error.to_string();
    let text = jwt::mask(&unmasked);
    let first_paragraph = text.split("\n\n").next().unwrap_or_default();

    // A help page goes to stdout, and is not a problem.
    if error.use_stderr() && wants_json {
        let message = first_paragraph.trim_start_matches("error: ");
        print(&format!("{}\n", CliError::usage(message).as_json()));
    }

    // The reader may have closed its pipe.
    let _ = if error.kind() == ErrorKind::ValueValidation {
        // The value parsers describe the expected format, so the usage text would add nothing.
        writeln!(io::stderr(), "{first_paragraph}")
    } else if text != unmasked {
        // clap's own output has colours, but would show the JWT.
        write!(io::stderr(), "{text}")
    } else {
        error.print()
    };
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Detects `--output json` in arguments that clap could not parse. Arguments after `--` belong to
/// the child command.
fn wants_json(arguments: &[OsString]) -> bool {
    let own_arguments = arguments.split(|word| word == "--").next().unwrap_or_default();

    let as_two_words = own_arguments
        .windows(2)
        .any(|pair| matches!(pair[0].to_str(), Some("--output" | "-o")) && pair[1] == "json");
    let as_one_word = own_arguments
        .iter()
        .any(|word| matches!(word.to_str(), Some("--output=json" | "-o=json" | "-ojson")));
    as_two_words || as_one_word
}

impl CliCommand {
    /// Returns true if the command needs endpoints and credentials. All other commands run even if
    /// the client environment variables are invalid.
    fn needs_cluster(&self) -> bool {
        match self {
            Self::Dev(_)
            | Self::Serve(_)
            | Self::Ready(_)
            | Self::UpdatePods(_)
            | Self::Pki(_)
            | Self::Audit(_)
            | Self::Restore(_)
            | Self::Completions(_)
            | Self::IdToken
            | Self::Man
            | Self::CompleteNames(_)
            | Self::Options
            | Self::ExitCodes
            | Self::Version
            | Self::RunGuard
            | Self::RunStart
            | Self::RunWitness => false,
            Self::Tokens(args) => !matches!(args, tokens::TokensCommand::BreakGlass),
            Self::Doctor(args) => args.config.is_none(),
            _ => true,
        }
    }
}

/// Loads the endpoints and credentials that the command needs, and runs it.
fn run(globals: GlobalArgs, command: CliCommand) -> Result<(), CliError> {
    let globals = match &command {
        CliCommand::Tokens(tokens::TokensCommand::Init { config: Some(config), .. }) => {
            globals.for_local_node(config)?
        }
        CliCommand::Status(status::StatusArgs { config: Some(config) }) => {
            globals.for_members(config)?
        }
        // Here the flag describes a credential. The caller is an admin, who never has a JWT.
        CliCommand::Tokens(_) if command.needs_cluster() => {
            globals.without_audience_flag().with_credentials()?
        }
        command if command.needs_cluster() => globals.with_credentials()?,
        _ => globals,
    };

    // `id-token` needs no cluster, but reads the same variables.
    if command.needs_cluster() || matches!(command, CliCommand::IdToken) {
        globals.warn_of_ignored_token();
    }
    dispatch(&globals, command)
}

fn dispatch(globals: &GlobalArgs, command: CliCommand) -> Result<(), CliError> {
    let root = Arguments::command;
    let printed = |text: &str| {
        print(text);
        Ok(())
    };

    match command {
        // These commands need no cluster, or handle nodes that do not respond themselves.
        CliCommand::Serve(args) => run_node(args),
        CliCommand::Dev(dev) => on_runtime(1, dev::run(dev)),
        CliCommand::Pki(args) => pki::run(&args),
        CliCommand::Audit(args) => audit::run(globals, &args),
        CliCommand::Restore(args) => restore::restore(globals, &args),
        CliCommand::Completions(args) => {
            printed(&completions::script(&args, help::complete(&root())))
        }
        CliCommand::IdToken => id_token::run(globals),
        CliCommand::Man => completions::man(help::complete(&root())),
        CliCommand::CompleteNames(args) => {
            on_runtime(1, completions::names::run(args, help::human_readable(root())))
        }
        CliCommand::Options => printed(&help::options(&root()).to_string()),
        CliCommand::ExitCodes => printed(&format!("{}\n", help::EXIT_CODES)),
        CliCommand::Version => printed(&root().render_version()),
        CliCommand::Tokens(tokens::TokensCommand::BreakGlass) => tokens::break_glass(),
        CliCommand::Ready(args) => on_runtime(1, ready::run(args)),
        CliCommand::UpdatePods(args) => on_runtime(1, update_pods::run(args)),
        CliCommand::Doctor(args) => on_runtime(1, doctor::run(globals, args)),
        CliCommand::Status(_) => on_runtime(1, status::status(globals)),
        CliCommand::Run(run) => on_runtime(1, run::run(globals, *run)),
        CliCommand::RunGuard => as_run_helper(run::run_watchdog()),
        CliCommand::RunStart => as_run_helper(run::run_starter()),
        CliCommand::RunWitness => as_run_helper(run::run_witness()),

        // The load generators use all cores.
        CliCommand::Bench(bench) => as_client(0, globals, bench::run(globals, bench)),
        CliCommand::Prove(prove) => as_client(0, globals, guarantee_check::run(globals, prove)),

        // One thread is enough for other client commands.
        CliCommand::Acquire(args) => acquire_as_client(globals, args),
        CliCommand::HandOver(args) => as_client(1, globals, hand_over::hand_over(globals, args)),
        CliCommand::Freeze(args) => as_client(1, globals, freezes::freeze(globals, args)),
        CliCommand::Thaw(args) => as_client(1, globals, freezes::thaw(globals, args)),
        CliCommand::Freezes(args) => as_client(1, globals, freezes::list(globals, args)),
        CliCommand::Renew(args) => as_client(1, globals, renew_release::renew(globals, args)),
        CliCommand::Release(args) => as_client(1, globals, renew_release::release(globals, args)),
        CliCommand::Lock(args) => as_client(1, globals, lock_unlock::lock(globals, args)),
        CliCommand::Unlock(args) => as_client(1, globals, lock_unlock::unlock(globals, args)),
        CliCommand::Inspect(args) => as_client(1, globals, inspect::inspect(globals, args)),
        CliCommand::Why(args) => as_client(1, globals, why::why(globals, args)),
        CliCommand::List(args) => as_client(1, globals, list::list(globals, args)),
        CliCommand::Top(args) => as_client(1, globals, list::list(globals, args.watched())),
        CliCommand::Whoami => as_client(1, globals, whoami::whoami(globals)),
        CliCommand::Fence(args) => as_client(1, globals, fence::run(globals, args)),
        CliCommand::Watch(watch) => as_client(1, globals, watch::run(globals, watch)),
        CliCommand::Notify(args) => as_client(1, globals, notify::run(globals, args)),
        CliCommand::Gate(args) => as_client(1, globals, gate::run(globals, args)),
        CliCommand::History(args) => as_client(1, globals, history::history(globals, args)),
        CliCommand::Value(args) => as_client(1, globals, value::value(globals, args)),
        CliCommand::Session(args) => as_client(1, globals, session::session(globals, args)),
        CliCommand::ForceRelease(force) => {
            as_client(1, globals, force_release::force_release(globals, force))
        }
        CliCommand::Transfer(args) => {
            as_client(1, globals, transfer_leadership::transfer(globals, args))
        }
        CliCommand::Members(args) => as_client(1, globals, members::run(globals, args)),
        CliCommand::Issuers(args) => as_client(1, globals, issuers::run(globals, args)),
        CliCommand::Tokens(args) => as_client(1, globals, tokens::run(globals, args)),
        CliCommand::Usage(args) => as_client(1, globals, usage::usage(globals, args)),
        CliCommand::Offboard(args) => as_client(1, globals, offboard::offboard(globals, args)),
        CliCommand::Backup(args) => as_client(1, globals, backup::backup(globals, args)),
    }
}

fn acquire_as_client(globals: &GlobalArgs, args: acquire::AcquireArgs) -> Result<(), CliError> {
    match as_client(1, globals, acquire::acquire(globals, args)) {
        // The session cannot come back, so retrying the same request never succeeds.
        Err(error) if error.kind() == Some("session-gone") => Err(error.permanent()),
        result => result,
    }
}

fn run_node(args: serve::ServeArgs) -> Result<(), CliError> {
    let config = args.config()?;
    serve::avoid_huge_pages();
    try_on_runtime(config.worker_threads, serve::run(args, config)).map_err(|error| {
        CliError::node(format!(
            "{NO_RUNTIME}: {error}; set worker_threads to a lower number (the default is one per \
             core), or raise the limit on processes (`ulimit -u`)"
        ))
    })?
}

/// Runs a helper process of `oarlock run`. It fails if a user starts it by hand, without a socket.
fn as_run_helper(work: impl Future<Output = io::Result<()>>) -> Result<(), CliError> {
    let to_error =
        |error| CliError::usage(format!("this command is internal to `oarlock run`: {error}"));
    on_runtime(1, async { work.await.map_err(to_error) })
}

/// Runs a command that contacts the cluster, with a diagnosis if no node responds.
fn as_client(
    worker_threads: usize,
    globals: &GlobalArgs,
    work: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    on_runtime(worker_threads, diagnosis::with_diagnosis(globals, Box::pin(work)))
}

const NO_RUNTIME: &str = "cannot start the async runtime";

/// Runs `work` on a new runtime. A `worker_threads` of 0 means one thread per core.
fn on_runtime(
    worker_threads: usize,
    work: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    try_on_runtime(worker_threads, work)
        .map_err(|error| CliError::node(format!("{NO_RUNTIME}: {error}")))?
}

/// Like [`on_runtime`]. The outer error means that the runtime could not start.
fn try_on_runtime(
    worker_threads: usize,
    work: impl Future<Output = Result<(), CliError>>,
) -> io::Result<Result<(), CliError>> {
    let mut result = Ok(());
    let boxed = Box::pin(work);
    oarlock_node::block_on(worker_threads, Box::pin(async { result = boxed.await }))?;
    Ok(result)
}

/// Prints human-readable text to stdout, escaping the control characters and CI logging commands
/// that other clients may have supplied.
pub(crate) fn print_text(text: &str) {
    print(&escape_text(text));
}

/// The first error that occurred while writing to stdout.
static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Writes to stdout without escaping. A write error is recorded and reported at exit.
pub(crate) fn print(text: &str) {
    let mut stdout = io::stdout();
    if let Err(error) = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        // The first error is kept.
        let _ = STDOUT_ERROR.set(error);
    }
}

/// Returns true after a write to stdout has failed. Streaming commands use this to stop.
fn is_stdout_broken() -> bool {
    STDOUT_ERROR.get().is_some()
}

/// Fails if output was lost. A broken pipe is not an error, because readers such as `head` close it
/// on purpose.
fn check_stdout() -> Result<(), CliError> {
    let Some(error) = STDOUT_ERROR.get() else { return Ok(()) };
    if error.kind() == IoErrorKind::BrokenPipe {
        return Ok(());
    }

    // A JSON problem could not be written either.
    let message = format!("the operation succeeded, but writing its output failed: {error}");
    Err(CliError::unknown(message).with_result())
}

/// Prints a line to stderr in a single write, so that it does not interleave with the output of
/// other processes. Messages quote arguments, so JWTs are masked.
pub(crate) fn note(text: &str) {
    let _ = stderr::Log.write_all(format!("{}\n", escape_text(&jwt::mask(text))).as_bytes());
}

/// Completes on SIGINT or SIGTERM. Never completes if the handlers cannot be installed.
pub(crate) async fn stop_signal() {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    let (Ok(mut interrupt), Ok(mut terminate)) = (interrupt, terminate) else {
        return std::future::pending().await;
    };

    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortcut_for_run_parses_like_the_whole_definition() {
        for (line, is_valid_run) in [
            ("run a b --ttl 5s -o json --endpoint x:1 -- sh -c true", true),
            ("run a --ci --wait 0 -- true --help", true),
            ("run-guard", true),
            ("run-witness", true),
            ("run-start", true),
            ("run --help", false),
            ("run a --ttl soon -- true", false),
            ("run-guard a", false),
            ("list", false),
        ] {
            let words: Vec<_> = format!("oarlock {line}").split(' ').map(OsString::from).collect();
            let whole = Arguments::try_parse_from(&words).ok().filter(|_| is_valid_run);
            assert_eq!(whole.is_some(), is_valid_run, "{line}");
            assert_eq!(format!("{:?}", parse_run(&words)), format!("{whole:?}"), "{line}");
        }
    }
}
