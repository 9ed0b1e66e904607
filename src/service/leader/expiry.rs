//! Expires leases, sessions and lock-delays (P4).
//!
//! The state machine has no clock: time advances only through the timestamps of log entries. When a
//! deadline passes, the leader therefore proposes `Advance`, and applying that entry performs the
//! expiry on every node. `Advance` also makes deferred grants and evicts old deduplication entries.
//!
//! A new leader resumes the lease clock from the last entry, so any time since then is lost. To
//! bound that loss, the leader also proposes `Advance` every second while a deadline is pending,
//! and every minute while only a token or a build number can expire.

use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_core::command::Operation;
use oarlock_core::machine::Machine;
use oarlock_core::time::LeaseTime;
use tokio::time::Sleep;

use crate::leader::LeaderService;
use crate::replicator::Replicator;

/// Interval of `Advance` while a deadline is pending.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of `Advance` while only tokens and build numbers can expire. A leader change can extend
/// their lifetime by this much; in return, an idle cluster rarely writes.
const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between deadline scans triggered by events, which bounds their cost on a busy
/// queue.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Deduplication entries are evicted up to this much later than necessary, to batch evictions.
const FORGET_SLACK_MS: u64 = 1_000;
/// Minimum sleep between scans.
const SLEEP_MIN: Duration = Duration::from_millis(1);
/// Minimum sleep while the lease clock is stopped, which means that this node has lost its
/// leadership and has not noticed yet.
const STOPPED_CLOCK_SLEEP_MIN: Duration = Duration::from_millis(20);
/// Delay after a failed `Advance`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl<R: Replicator> LeaderService<R> {
    /// Runs the leader's background tasks during each term in which this node is the leader.
    /// Returns only when replication stops.
    pub(crate) async fn expire(&self) {
        let mut leadership = self.replicator.leadership();
        loop {
            let serving = leadership.wait_for(|now| now.serving_here).await.map(|now| now.term);
            let Ok(term) = serving else { return };
            self.observer.leadership_began();
            tokio::select! {
                biased;
                _ = leadership.wait_for(|now| !now.serving_here || now.term != term) => {}
                () = self.expire_while_serving() => {}
                () = self.finish_removals() => {}
                () = self.collect_expired_records() => {}
                () = self.run_scheduler() => {}
                () = self.refresh_keys() => {}
            }
        }
    }

    async fn expire_while_serving(&self) {
        let mut last_now = None;
        // Whether an eviction is in progress. Its remainder then proceeds without the slack.
        let mut is_forgetting = false;
        loop {
            // From here on, every event wakes the task, so that no wakeup is lost between the scan
            // and the sleep.
            self.expiry_timer.sleep_until(None);
            let next_scan = tokio::time::sleep(SCAN_INTERVAL_MIN);
            let (due, next_eviction_at, tick, applied) =
                self.replicator.with_machine(|machine: &Machine| {
                    let tick = match (machine.has_pending(), machine.has_only_build_deadlines()) {
                        (true, false) => Some(ADVANCE_INTERVAL),
                        (true, true) => Some(IDLE_ADVANCE_INTERVAL),
                        (false, _) => None,
                    };
                    (machine.next_due(), machine.next_eviction_at(), tick, machine.now())
                });
            is_forgetting = next_eviction_at.is_some_and(|at| is_forgetting && at <= applied);
            let slack_ms = if is_forgetting { 0 } else { FORGET_SLACK_MS };
            let next_eviction_at = next_eviction_at.map(|at| at.plus_ms(slack_ms));
            // Followers judge token expiry by the time of the last entry, so an expiry needs an
            // entry.
            let token_due = self.access.credentials.next_expiry(applied);
            let due = due.into_iter().chain(token_due).chain(next_eviction_at).min();
            let every = tick.or(token_due.map(|_| IDLE_ADVANCE_INTERVAL));
            let now = self.replicator.lease_now();
            let idle = Duration::from_millis(now.ms_since(applied));
            if due.is_some_and(|due| due <= now) || every.is_some_and(|every| idle >= every) {
                is_forgetting = true;
                // `Advance` has no outcome; expiries are reported as events.
                if self.replicator.propose(Operation::Advance.into()).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                continue;
            }
            let is_clock_stopped = last_now.replace(now) == Some(now);
            let least = if is_clock_stopped { STOPPED_CLOCK_SLEEP_MIN } else { SLEEP_MIN };
            let tick = every.map(|every| every.saturating_sub(idle));
            self.sleep(due, tick, now, least, next_scan).await;
        }
    }

    /// Sleeps until the next deadline or periodic `Advance`, or until the timer is woken. A wakeup
    /// is delayed until `next_scan`.
    async fn sleep(
        &self,
        due: Option<LeaseTime>,
        tick: Option<Duration>,
        now: LeaseTime,
        least: Duration,
        next_scan: Sleep,
    ) {
        let until_due = due.map(|due| Duration::from_micros(due.0.saturating_sub(now.0)));
        self.expiry_timer.sleep_until(due);
        let pause = until_due.into_iter().chain(tick).min();
        let sleeping = pause.map(|pause| tokio::time::sleep(pause.max(least)));
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(sleeping) => {}
            () = async { self.expiry_timer.woken().await; next_scan.await } => {}
        }
    }
}
