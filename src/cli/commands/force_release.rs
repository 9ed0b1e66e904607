//! `oarlock force-release`: revokes a lock from its holders.

use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_core::limits;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::time;
use crate::cli::flags::time::ms;

/// Take a lock away from its holder
///
/// The lock then stays closed for --lock-delay, so that the former holder notices before another one begins.
///
/// With --token and --lock-delay it also decides about a lock that is closed because that holder was lost:
/// 0s opens it. If another client has the lock by then, nothing changes.
///
/// Example: oarlock force-release deploy/prod --token 4711 --reason "runner 7 died" --lock-delay 0s
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("holder").args(["token", "all"]).required(true))]
pub(crate) struct ForceReleaseArgs {
    /// Name of the lock
    #[arg(value_parser = lock_name)]
    name: String,
    /// Take it from the holder with this fencing token alone, as `oarlock inspect` shows it, or open the lock
    /// that it left closed
    #[arg(long)]
    token: Option<u64>,
    /// Take it from every holder, also from one that gets it while you type
    #[arg(long)]
    all: bool,
    /// Say why; the history keeps it
    #[arg(long)]
    reason: String,
    /// Keep the lock closed for this long [default: for what remains of the lease]
    #[arg(long, value_parser = time::between(0, limits::LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
}

pub(crate) async fn force_release(
    globals: &GlobalArgs,
    force: ForceReleaseArgs,
) -> Result<(), CliError> {
    let lock_delay_ms = force.lock_delay.map(ms);
    let client = globals.client();
    let forced =
        client.force_release(&force.name, force.token, &force.reason, lock_delay_ms).await?;
    // Show the resulting state, because the lock-delay may be longer than the operator expects.
    let why = client.inspect(&force.name, false).await.ok().and_then(|lock| lock.why);
    let now = why.map(|why| format!("; now: {}", why.text)).unwrap_or_default();
    globals.show(&forced, |forced| match forced.released.len() {
        0 => format!("{}: nothing was taken, it had no such holder{now}\n", forced.lock),
        1 => format!("{}: taken from 1 holder{now}\n", forced.lock),
        count => format!("{}: taken from {count} holders{now}\n", forced.lock),
    });
    Ok(())
}
