//! `oarlock-jepsen`: fault injection tests and availability measurements against real oarlock
//! processes. This binary is internal to oarlock, and its flags may change in any release.
//!
//! The main subcommand is `run`. It starts a cluster in a private network, runs the workload of
//! `oarlock-prove`, injects up to three concurrent faults per round, and checks the history. The
//! seed determines the faults and their targets but not the timing, so reproducing a failure may
//! take more than one run.
//!
//! ```text
//! run        safety under faults
//! hold       mutual exclusion as applications see it, with faults in the clients too
//! recovery   time to the next grant after the leader is killed
//! drain      time to expire many leases that share a deadline
//! rolling    gaps in availability during a rolling restart or upgrade
//! growth     gaps in availability while all members are replaced
//! ```
//!
//! All subcommands start their nodes through `cluster`. The `nemesis` module implements the faults
//! with these mechanisms:
//!
//! - `links` cuts or slows connections, using `network` (namespaces, as root) or `proxy`.
//! - `disks` and `clocks` give each node a small tmpfs and an offset monotonic clock, as root.
//! - `failpoints` makes a build with the `proof` feature simulate disk and clock faults.
//!
//! A test that did nothing must not pass. Each fault must leave evidence that it had an effect, and
//! `coverage` checks that every kind of operation succeeded at least once.

mod addresses;
mod clocks;
mod closed_loop;
mod cluster;
mod convergence;
mod coverage;
mod disks;
mod doctor;
mod drain;
mod failpoints;
mod growth;
mod hold;
mod lease_holders;
mod links;
mod measure;
mod membership;
mod nemesis;
mod network;
mod open_loop;
mod proxy;
mod recovery;
mod rolling;
mod run;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use oarlock_jepsen::poll::Poller;

use crate::drain::DrainArgs;
use crate::growth::GrowthArgs;
use crate::hold::HoldArgs;
use crate::recovery::RecoveryArgs;
use crate::rolling::RollingArgs;
use crate::run::RunArgs;

#[derive(Debug, Parser)]
#[command(version, about = "Fault tests of oarlock against real processes")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster under clients and faults, and check what the clients saw
    Run(RunArgs),
    /// Kill the leader again and again, and measure until the next grant
    Recovery(RecoveryArgs),
    /// Let very many leases fall due at once, and measure until all are over
    Drain(DrainArgs),
    /// Restart all nodes in turn under load, and measure the longest time without a grant
    Rolling(RollingArgs),
    /// Grow, replace and shrink all members in turn under load, and measure the longest time without a grant
    Growth(GrowthArgs),
    /// Hold locks with `oarlock run` and with clients in several languages, while all of them, links and nodes fail
    Hold(HoldArgs),
    /// The command that `hold` runs under a lock
    #[command(hide = true, name = "hold-command")]
    UnderLock(hold::CommandArgs),
    /// The clients of `hold`
    #[command(hide = true)]
    HoldClients(hold::ClientsArgs),
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "the verdict is what this prints")]
fn main() -> ExitCode {
    let command = Arguments::parse().command;
    match start(&command) {
        Ok(RunOutcome::Inside(code)) => code,
        Ok(RunOutcome::Here(summary)) => {
            // The helper subcommands of `hold` have no summary, and their stdout may be closed.
            if !summary.is_empty() {
                println!("{summary}");
            }
            ExitCode::SUCCESS
        }
        Err(problem) => {
            eprintln!("{problem}");
            if let Command::Run(run) = &command {
                eprintln!("repeat with: oarlock-jepsen {}", run.as_arguments());
            }
            ExitCode::FAILURE
        }
    }
}

/// How a subcommand finished: in a child process, or in this one with a summary to print.
enum RunOutcome {
    /// The command ran in a child process inside the network namespace, which has printed the
    /// result.
    Inside(ExitCode),
    Here(String),
}

fn start(command: &Command) -> Result<RunOutcome, String> {
    if let Command::Run(run) = command
        && let Some(machines) = run.network_machines()
        && let Some(status) = network::run_inside(machines)?
    {
        return Ok(RunOutcome::Inside(if status.success() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }));
    }
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    let ended = runtime.block_on(async {
        match command {
            Command::Run(run) => run.under_faults().await,
            Command::Recovery(recovery) => recovery.measure().await,
            Command::Drain(drain) => drain.measure().await,
            Command::Rolling(rolling) => rolling.measure().await,
            Command::Growth(growth) => growth.measure().await,
            Command::Hold(hold) => hold.measure().await,
            Command::UnderLock(command) => command.work().await,
            Command::HoldClients(clients) => clients.work().await,
        }
    });
    ended.map(RunOutcome::Here)
}

/// Prints progress.
#[expect(clippy::print_stderr, reason = "long runs are watched")]
fn print_progress(progress: &str) {
    eprintln!("{progress}");
}

fn sibling_binary() -> Result<PathBuf, String> {
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let binary = this.with_file_name("oarlock");
    let missing = format!("{} is missing: cargo build, or --binary", binary.display());
    if binary.exists() { Ok(binary) } else { Err(missing) }
}

/// Waits until the condition holds, for at most a minute.
async fn wait_for(what: &str, condition: impl Fn() -> bool) -> Result<(), String> {
    let poller = Poller::new(Duration::from_mins(1));
    while !condition() {
        if !poller.pause().await {
            return Err(format!("waited in vain for {what}"));
        }
    }
    Ok(())
}
