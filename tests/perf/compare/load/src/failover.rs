//! The time without a grant after the leader is killed.
//!
//! A request that a follower has forwarded to the dead leader can hang for long: in etcd, for 7 s.
//! A client that waits for each response would measure that timeout, or its own retry policy.
//! Instead, a client at a follower starts an acquire of a new lock at a fixed interval, whether or
//! not the earlier ones have completed. The figure is the time from the kill to the first grant of
//! an acquire that started after it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::clients::{LockClient, TIMEOUT, lock_name};

/// The interval between two acquires, and therefore the resolution of the figure.
const ACQUIRE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Deserialize)]
pub(crate) struct FailoverParams {
    leader_pid: u32,
    /// The number of acquires before the kill, all of which must succeed.
    warmup_acquires: usize,
}

#[derive(Serialize)]
pub(crate) struct FailoverFigures {
    without_grant_s: f64,
}

/// Kills the leader, and waits for the next grant. `client` must be connected to a follower.
pub(crate) async fn measure<C: LockClient>(
    client: &C,
    params: &FailoverParams,
) -> Result<FailoverFigures> {
    // A follower times its election from the leader's last message, so the leader must be busy.
    for number in 0..params.warmup_acquires {
        sleep(ACQUIRE_INTERVAL).await;
        let acquire = timeout(TIMEOUT, acquire_new_lock(client.clone(), number));
        acquire.await.context("an acquire before the kill got no response")??;
    }

    let leader = Pid::from_raw(params.leader_pid.try_into()?).context("the leader's PID is 0")?;
    kill_process(leader, Signal::KILL).context("cannot kill the leader")?;
    let killed_at = Instant::now();

    let grant = timeout(TIMEOUT, acquire_until_granted(client, params.warmup_acquires));
    grant.await.context("no lock was granted after the leader was killed")??;
    Ok(FailoverFigures { without_grant_s: killed_at.elapsed().as_secs_f64() })
}

/// Starts acquires until one succeeds. Without a leader, errors are expected.
async fn acquire_until_granted<C: LockClient>(client: &C, mut lock_number: usize) -> Result<()> {
    let mut acquires = JoinSet::new();
    let mut ticks = interval(ACQUIRE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                acquires.spawn(acquire_new_lock(client.clone(), lock_number));
                lock_number += 1;
            }
            Some(result) = acquires.join_next() => {
                if result?.is_ok() {
                    return Ok(());
                }
            }
        }
    }
}

/// Acquires a lock and keeps it, because the cluster is discarded after this measurement.
async fn acquire_new_lock<C: LockClient>(mut client: C, number: usize) -> Result<()> {
    client.acquire(&lock_name(number)).await.context("an acquire failed")?;
    Ok(())
}
