//! The commands `force-release` and `transfer`. They ask through the client and print for people, or JSON for
//! scripts.

use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_core::limits;

use crate::cli::Failure;
use crate::cli::cluster::global_args::Target;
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
pub(crate) struct ForceRelease {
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

pub(crate) async fn force_release(target: &Target, force: ForceRelease) -> Result<(), Failure> {
    let lock_delay_ms = force.lock_delay.map(ms);
    let client = target.client();
    let forced =
        client.force_release(&force.name, force.token, &force.reason, lock_delay_ms).await?;
    // The lock may be closed for longer than the operator expects.
    let why = client.inspect(&force.name, false).await.ok().and_then(|lock| lock.why);
    let now = why.map(|why| format!("; now: {}", why.text)).unwrap_or_default();
    target.show(&forced, |forced| match forced.released.len() {
        0 => format!("{}: nothing was taken, it had no such holder{now}\n", forced.lock),
        1 => format!("{}: taken from 1 holder{now}\n", forced.lock),
        count => format!("{}: taken from {count} holders{now}\n", forced.lock),
    });
    Ok(())
}

/// Hand leadership to another node
///
/// Example: oarlock transfer 2
#[derive(Debug, Args)]
pub(crate) struct Transfer {
    /// Id of the node that takes over [default: the voter that is closest behind]
    node: Option<u64>,
}

pub(crate) async fn transfer(target: &Target, of: Transfer) -> Result<(), Failure> {
    let leader = target.client().transfer_leader(of.node).await?;
    target.show(&leader, |leader| format!("node {} leads\n", leader.leader_id));
    Ok(())
}
