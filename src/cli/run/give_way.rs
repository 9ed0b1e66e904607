//! `--give-way`: stops the command and yields its lock when another client is waiting.

use clap::{Args, ValueEnum};
use oarlock_client::wire::{Wanted, who};
use oarlock_client::{Client, ClientError, LockGuard};

use crate::cli::CliError;
use crate::cli::cluster::named_holder::OtherLeases;
use crate::cli::output::escape::escape_line;
use crate::cli::run::log_line;

// The flag of `oarlock run` that releases the lock early for a waiter.
#[derive(Debug, Args)]
#[command(next_help_heading = "Deployments")]
pub(super) struct GiveWayArgs {
    /// Send SIGTERM to the command when another client (`any`) or a newer build (`newer`) is
    /// waiting for the lock
    #[arg(long, value_enum, value_name = "any|newer", hide_possible_values = true, conflicts_with_all = ["shared", "permits"])]
    give_way: Option<GiveWay>,
}

/// The value of `oarlock run --give-way`: the waiters for which the running command is asked to
/// stop, either any waiter or only one with a higher build number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GiveWay {
    Any,
    Newer,
}

impl GiveWayArgs {
    /// Rejects `--give-way newer` without a build number to compare with.
    pub(super) fn check(&self, has_build: bool) -> Result<(), CliError> {
        if self.give_way == Some(GiveWay::Newer) && !has_build {
            return Err(CliError::usage(
                "--give-way newer requires a build number: add --ci or --build",
            ));
        }
        Ok(())
    }

    /// Reports a waiting client, and returns true if the command must yield to it. `build` is the
    /// command's own build number.
    pub(super) fn report_waiter(&self, wanted: &Wanted, build: Option<u64>, names: &str) -> bool {
        let gives_way = match self.give_way {
            None => false,
            Some(GiveWay::Any) => true,
            Some(GiveWay::Newer) => build.is_some() && wanted.waiting_build > build,
        };
        let first = &wanted.wanted_by;
        let reason = first.metadata.get("reason").map(|reason| format!(": \"{reason}\""));
        let text = format!(
            "{names} is requested by {}{}",
            who(&first.owner, &first.metadata),
            reason.unwrap_or_default()
        );
        let end = if gives_way { "; stopping the command (--give-way)" } else { "" };
        log_line(&format!("{}{end}", escape_line(&text)));
        gives_way
    }
}

/// Releases the leases with which a named holder keeps the locks of a command that gave way.
/// Otherwise the command would have been ended, and the waiting client would still not get the
/// lock.
pub(super) async fn release_persistent(client: &Client, holder: &str, lock: &LockGuard) {
    let released: Result<(), ClientError> = async {
        let others = OtherLeases::read(&client.holder(holder), lock.leases()).await?;
        for lease in lock.leases() {
            others.release_persistent(client, &lease.lock).await?;
        }
        Ok(())
    }
    .await;
    if let Err(error) = released {
        log_line(&format!("{holder} may still hold the lock, because the release failed: {error}"));
    }
}
