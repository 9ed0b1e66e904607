//! The command line.

mod cluster;
mod commands;
mod flags;
mod help;
mod output;
mod run;
mod signals;

use std::ffi::OsString;
use std::future::Future;
use std::io::{self, ErrorKind as IoErrorKind, Write};
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::cluster::diagnosis;
use crate::cli::cluster::global_args::Target;
use crate::cli::commands::{
    acquire, audit, backup, bench, completions, dev, doctor, fence, force_transfer, freezes,
    history_value_session, inspect, list, lock_unlock, members, notify, pki, prove, ready,
    renew_release, restore, serve, status, tokens, watch, whoami, why,
};
pub(crate) use crate::cli::output::error::Failure;
use crate::cli::output::escape::visible;
use crate::cli::output::stderr;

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
    target: Target,
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Dev(dev::Dev),
    Serve(serve::Serve),
    Acquire(acquire::Acquire),
    HandOver(acquire::HandOver),
    Freeze(freezes::Freeze),
    Thaw(freezes::Thaw),
    Freezes(freezes::ListFreezes),
    Run(run::Run),
    /// End the command of `run` when `run` itself cannot
    #[command(hide = true)]
    RunGuard,
    Renew(renew_release::Renew),
    Release(renew_release::Release),
    Lock(lock_unlock::OfLock),
    Unlock(lock_unlock::OfUnlock),
    Inspect(inspect::Inspect),
    Why(why::OfWhy),
    List(list::ListLocks),
    /// Keep the list of locks up to date, as `oarlock list --watch` does
    #[command(hide = true, long_about = None)]
    Top(list::ListLocks),
    /// Show who you are to the cluster, and what you may do
    Whoami,
    Fence(fence::Fence),
    Watch(watch::Watch),
    Notify(notify::Notify),
    History(history_value_session::OfHistory),
    /// Read or write the text that a lock carries
    #[command(subcommand)]
    Value(history_value_session::OfValue),
    /// Open, renew, close or show a session, which keeps many leases alive
    #[command(subcommand)]
    Session(history_value_session::OfSession),
    ForceRelease(force_transfer::ForceRelease),
    Status(status::OfStatus),
    Ready(ready::Ready),
    Doctor(doctor::Doctor),
    /// Verify the audit file of a node
    #[command(subcommand)]
    Audit(audit::OfAudit),
    Transfer(force_transfer::Transfer),
    /// List, invite, promote, remove and replace the members of the cluster
    ///
    /// A new machine joins in three steps. `members add` prints a join token. `OARLOCK_JOIN_TOKEN=… oarlock
    /// serve --config node4.toml` on that machine starts the node as a learner, which gets the data and does
    /// not vote. `members promote` makes it a voter once it has caught up. `members remove` removes a machine
    /// for good: its id is never used again. `members replace` promotes one and removes another in one change.
    #[command(subcommand)]
    Members(members::OfMembers),
    /// Create, list and revoke access tokens, which say who may do what
    #[command(subcommand)]
    Tokens(tokens::OfTokens),
    /// Make certificates: an authority, and what it signs for nodes and clients
    #[command(subcommand)]
    Pki(pki::OfPki),
    Backup(backup::Backup),
    Restore(restore::Restore),
    Bench(bench::Bench),
    Prove(prove::Prove),
    Completions(completions::Completions),
    /// Print the manual page
    ///
    /// Example: oarlock man | man -l -
    Man,
    /// Print the names of locks that go on from a word, for a shell
    #[command(hide = true)]
    CompleteNames(completions::names::CompleteNames),
    /// Print the options of all commands
    #[command(hide = true)]
    Options,
    /// Print the exit codes of all commands
    #[command(hide = true)]
    ExitCodes,
    /// Print the version
    #[command(hide = true)]
    Version,
}

/// Parses the arguments and runs the command.
pub fn main() -> ExitCode {
    let arguments = flags::terms::with_counts_joined(std::env::args_os().collect());
    let parsed = help::for_people(Arguments::command()).try_get_matches_from(&arguments);
    let Arguments { target, command } = match parsed.and_then(|it| Arguments::from_arg_matches(&it))
    {
        Ok(arguments) => arguments,
        Err(error) => return misused(error, asks_for_json(&arguments)),
    };
    let is_json = target.is_json();
    let ended = run(target, command).and_then(|()| written());
    stderr::finish();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(is_json),
    }
}

/// Prints what clap says, which may be the help that was asked for. Scripts that want JSON get a problem, too.
fn misused(mut error: clap::Error, asks_for_json: bool) -> ExitCode {
    help::advise(&mut error);
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    if error.use_stderr() && asks_for_json {
        let why = first.trim_start_matches("error: ");
        print(&format!("{}\n", Failure::usage(why).as_json()));
    }
    // The reader may have closed its pipe.
    let _ = if error.kind() == ErrorKind::ValueValidation {
        // Our own checks say what a value looks like; the usage would add nothing.
        writeln!(io::stderr(), "{first}")
    } else {
        error.print()
    };
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Whether arguments that clap refuses ask for JSON. Those after `--` belong to another program.
fn asks_for_json(arguments: &[OsString]) -> bool {
    let own = arguments.split(|word| word == "--").next().unwrap_or_default();
    let is_among = |word: &OsString, all: &[&str]| all.iter().any(|it| word == it);
    own.windows(2).any(|pair| is_among(&pair[0], &["--output", "-o"]) && pair[1] == "json")
        || own.iter().any(|word| is_among(word, &["--output=json", "-o=json", "-ojson"]))
}

impl CliCommand {
    /// Whether the command needs to know where the cluster is and who asks. Others run whatever the variables of
    /// clients say.
    fn asks_a_cluster(&self) -> bool {
        match self {
            Self::Dev(_)
            | Self::Serve(_)
            | Self::Ready(_)
            | Self::Pki(_)
            | Self::Audit(_)
            | Self::Restore(_)
            | Self::Completions(_)
            | Self::Man
            | Self::CompleteNames(_)
            | Self::Options
            | Self::ExitCodes
            | Self::Version
            | Self::RunGuard => false,
            Self::Tokens(of) => !matches!(of, tokens::OfTokens::BreakGlass),
            Self::Doctor(of) => of.config.is_none(),
            _ => true,
        }
    }
}

fn run(target: Target, command: CliCommand) -> Result<(), Failure> {
    let target = &match &command {
        CliCommand::Tokens(tokens::OfTokens::Init { config: Some(config), .. }) => {
            target.of_node(config)?
        }
        CliCommand::Status(status::OfStatus { config: Some(config) }) => {
            target.of_members(config)?
        }
        command if command.asks_a_cluster() => target.identified()?,
        _ => target,
    };
    dispatch(target, command)
}

fn dispatch(target: &Target, command: CliCommand) -> Result<(), Failure> {
    let all = Arguments::command;
    let printed = |text: &str| {
        print(text);
        Ok(())
    };
    match command {
        CliCommand::Serve(serve) => {
            let config = serve.config()?;
            serve::avoid_huge_pages();
            on_runtime(config.worker_threads, serve::run(serve, config))
        }
        CliCommand::Dev(dev) => on_runtime(1, dev::run(dev)),
        CliCommand::Pki(of) => pki::run(&of),
        CliCommand::Audit(of) => audit::run(target, &of),
        CliCommand::Restore(of) => restore::restore(target, &of),
        CliCommand::Completions(of) => printed(&completions::script(&of, help::complete(&all()))),
        CliCommand::Man => completions::man(help::complete(&all())),
        CliCommand::CompleteNames(of) => {
            on_runtime(1, completions::names::run(of, help::for_people(all())))
        }
        CliCommand::Options => printed(&help::options(&all()).to_string()),
        CliCommand::ExitCodes => printed(&format!("{}\n", help::EXIT_CODES)),
        CliCommand::Version => printed(&all().render_version()),
        CliCommand::Tokens(tokens::OfTokens::BreakGlass) => tokens::break_glass(),
        CliCommand::Ready(of) => on_runtime(1, ready::run(of)),
        CliCommand::Doctor(of) => on_runtime(1, doctor::run(target, of)),
        CliCommand::Status(_) => on_runtime(1, status::status(target)),
        CliCommand::Run(run) => on_runtime(1, run::run(target, run)),
        CliCommand::RunGuard => on_runtime(1, run::guard()),
        // The load generators use all cores; every other command has work for one.
        CliCommand::Bench(bench) => ask(0, target, bench::run(target, bench)),
        CliCommand::Prove(prove) => ask(0, target, prove::run(target, prove)),
        CliCommand::Acquire(acquire) => ask(1, target, acquire::acquire(target, acquire))
            // Without its session the same request never succeeds.
            .map_err(|it| if it.kind() == Some("session-gone") { it.for_good() } else { it }),
        CliCommand::HandOver(of) => ask(1, target, acquire::hand_over(target, of)),
        CliCommand::Freeze(of) => ask(1, target, freezes::freeze(target, of)),
        CliCommand::Thaw(of) => ask(1, target, freezes::thaw(target, of)),
        CliCommand::Freezes(of) => ask(1, target, freezes::list(target, of)),
        CliCommand::Renew(of) => ask(1, target, renew_release::renew(target, of)),
        CliCommand::Release(of) => ask(1, target, renew_release::release(target, of)),
        CliCommand::Lock(of) => ask(1, target, lock_unlock::lock(target, of)),
        CliCommand::Unlock(of) => ask(1, target, lock_unlock::unlock(target, of)),
        CliCommand::Inspect(of) => ask(1, target, inspect::inspect(target, of)),
        CliCommand::Why(of) => ask(1, target, why::why(target, of)),
        CliCommand::List(of) => ask(1, target, list::list(target, of)),
        CliCommand::Top(of) => ask(1, target, list::list(target, of.watched())),
        CliCommand::Whoami => ask(1, target, whoami::whoami(target)),
        CliCommand::Fence(of) => ask(1, target, fence::run(target, of)),
        CliCommand::Watch(watch) => ask(1, target, watch::run(target, watch)),
        CliCommand::Notify(of) => ask(1, target, notify::run(target, of)),
        CliCommand::History(of) => ask(1, target, history_value_session::history(target, of)),
        CliCommand::Value(of) => ask(1, target, history_value_session::value(target, of)),
        CliCommand::Session(of) => ask(1, target, history_value_session::session(target, of)),
        CliCommand::ForceRelease(force) => {
            ask(1, target, force_transfer::force_release(target, force))
        }
        CliCommand::Transfer(transfer) => {
            ask(1, target, force_transfer::transfer(target, transfer))
        }
        CliCommand::Members(of) => ask(1, target, members::run(target, of)),
        CliCommand::Tokens(of) => ask(1, target, tokens::run(target, of)),
        CliCommand::Backup(of) => ask(1, target, backup::backup(target, of)),
    }
}

/// Runs a command that asks the cluster, and explains why no node answers it.
fn ask(
    worker_threads: usize,
    target: &Target,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    on_runtime(worker_threads, diagnosis::explained(target, Box::pin(work)))
}

/// Runs the work on this number of threads; 0 means one per core.
fn on_runtime(
    worker_threads: usize,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    let boxed = Box::pin(work);
    oarlock_node::block_on(worker_threads, Box::pin(async { result = boxed.await }))
        .map_err(|error| Failure::node(format!("start the runtime: {error}")))?;
    result
}

/// Prints text for people, which may have parts that other users wrote.
pub(crate) fn print_text(text: &str) {
    print(&visible(text));
}

/// Why a result could not be printed.
static UNWRITTEN: OnceLock<io::Error> = OnceLock::new();

/// Prints for people or scripts.
pub(crate) fn print(text: &str) {
    let mut out = io::stdout();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The first error is kept.
        let _ = UNWRITTEN.set(error);
    }
}

/// Whether results can no longer be printed, so that a command without an end has to end.
fn is_unread() -> bool {
    UNWRITTEN.get().is_some()
}

/// Fails if a result was lost. A reader that has enough closes its pipe, which is no error.
fn written() -> Result<(), Failure> {
    match UNWRITTEN.get() {
        Some(error) if error.kind() != IoErrorKind::BrokenPipe => Err(Failure::unknown(format!(
            "it was done, and its result could not be written: {error}"
        ))
        .with_result()),
        _ => Ok(()),
    }
}

/// Prints a line on standard error, in one piece, so that lines of other processes do not mix with it.
pub(crate) fn note(text: &str) {
    let _ = stderr::Log.write_all(format!("{}\n", visible(text)).as_bytes());
}

/// Returns at SIGINT or SIGTERM.
pub(crate) async fn stop_signal() {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    match (interrupt, terminate) {
        (Ok(mut interrupt), Ok(mut terminate)) => {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        }
        _ => std::future::pending().await,
    }
}
