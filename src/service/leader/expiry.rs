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

/// Interval of `Advance` while a deadline is pending.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of `Advance` while only tokens and build numbers can expire. A leader change can extend
/// their lifetime by this much; in return, an idle cluster rarely writes.
const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between deadline scans triggered by events, which bounds their cost on a busy
/// queue.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Deduplication entries are evicted up to this much later than necessary, to batch evictions.
const EVICTION_SLACK_MS: u64 = 1_000;
/// Minimum sleep between scans.
const SLEEP_MIN: Duration = Duration::from_millis(1);
/// Minimum sleep while the lease clock is stopped, which means that this node has lost its
/// leadership and has not noticed yet.
const STOPPED_CLOCK_SLEEP_MIN: Duration = Duration::from_millis(20);
/// Delay after a failed `Advance`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The part of the state that decides when the leader proposes the next `Advance`.
struct PendingWork {
    /// The earliest deadline or deferred grant.
    next_due: Option<LeaseTime>,
    /// The earliest time at which deduplication entries can be evicted.
    next_eviction_at: Option<LeaseTime>,
    /// The interval of the periodic `Advance`, or `None` if nothing is pending.
    advance_interval: Option<Duration>,
    /// The lease time of the last applied entry.
    last_entry_at: LeaseTime,
}

impl PendingWork {
    fn of(machine: &Machine) -> Self {
        let advance_interval = if !machine.has_pending() {
            None
        } else if machine.has_only_build_deadlines() {
            Some(IDLE_ADVANCE_INTERVAL)
        } else {
            Some(ADVANCE_INTERVAL)
        };
        Self {
            next_due: machine.next_due(),
            next_eviction_at: machine.next_eviction_at(),
            advance_interval,
            last_entry_at: machine.now(),
        }
    }
}

impl LeaderService {
    /// Runs the leader's background tasks during each term in which this node is the leader.
    /// Returns only when replication stops.
    pub(crate) async fn run_tasks(&self) {
        let mut leadership = self.replicator.leadership();
        loop {
            let term = match leadership.wait_for(|state| state.serving_here).await {
                Ok(state) => state.term,
                Err(_) => return,
            };
            self.observer.leadership_began();

            // The end of the term cancels all tasks, and the next term starts them again.
            tokio::select! {
                biased;
                _ = leadership.wait_for(|state| !state.serving_here || state.term != term) => {}
                () = self.expire_while_serving() => {}
                () = self.finish_removals() => {}
                () = self.collect_expired_records() => {}
                () = self.run_scheduler() => {}
                () = self.refresh_keys() => {}
            }
        }
    }

    /// Proposes `Advance` whenever a deadline has passed or the periodic one is due. Never returns.
    /// The state machine has no clock, so only a log entry such as `Advance` makes leases expire.
    /// The periodic one bounds the time that is lost when a new leader resumes the clock from the
    /// last entry.
    async fn expire_while_serving(&self) {
        let mut previous_now = None;
        // Old deduplication entries are evicted late by some slack, to batch them. Once an eviction
        // is in progress, its remainder proceeds without the slack.
        let mut is_evicting = false;
        loop {
            // This does not sleep. It clears the planned wakeup, so that every new deadline wakes
            // the task and none is lost between the scan and the sleep.
            self.expiry_timer.sleep_until(None);
            // A wakeup takes effect only after this timer, which limits the rate of scans.
            let next_scan = tokio::time::sleep(SCAN_INTERVAL_MIN);
            let pending = self.replicator.with_machine(PendingWork::of);

            // One `Advance` evicts a bounded amount. The eviction is complete when nothing is left
            // that was due at the last entry.
            is_evicting &= pending.next_eviction_at.is_some_and(|at| at <= pending.last_entry_at);
            let slack_ms = if is_evicting { 0 } else { EVICTION_SLACK_MS };
            let eviction_due = pending.next_eviction_at.map(|at| at.plus_ms(slack_ms));

            // Followers judge the expiry of access tokens by the time of the last entry, so an
            // expiry needs an entry.
            let token_due = self.access.credentials.next_expiry(pending.last_entry_at);
            let next_due = [pending.next_due, token_due, eviction_due].into_iter().flatten().min();
            // The state machine does not know that tokens expire, so it asks for no periodic
            // `Advance` on their behalf. Without one, a leader change would extend their life.
            let advance_interval = match pending.advance_interval {
                None if token_due.is_some() => Some(IDLE_ADVANCE_INTERVAL),
                interval => interval,
            };

            let now = self.replicator.lease_now();
            let idle_time = Duration::from_millis(now.ms_since(pending.last_entry_at));
            let has_deadline_passed = next_due.is_some_and(|due| due <= now);
            let has_interval_passed =
                advance_interval.is_some_and(|interval| idle_time >= interval);
            if has_deadline_passed || has_interval_passed {
                // Any `Advance` may start an eviction. The next round checks whether one remains.
                is_evicting = true;
                // `Advance` has no outcome; expiries are reported as events.
                if self.replicator.propose(Operation::Advance.into()).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                continue;
            }

            // The lease clock stops if this node loses its leadership. A close deadline then never
            // arrives, and the task would spin.
            let is_clock_stopped = previous_now == Some(now);
            previous_now = Some(now);
            let sleep_min = if is_clock_stopped { STOPPED_CLOCK_SLEEP_MIN } else { SLEEP_MIN };
            let until_advance = advance_interval.map(|interval| interval.saturating_sub(idle_time));
            self.sleep(next_due, until_advance, now, sleep_min, next_scan).await;
        }
    }

    /// Sleeps until the next deadline, the next periodic `Advance`, or until an event with an
    /// earlier deadline wakes the timer. A wakeup is delayed until `next_scan`, the earliest time
    /// for the caller's next scan of the deadlines.
    async fn sleep(
        &self,
        next_due: Option<LeaseTime>,
        until_advance: Option<Duration>,
        now: LeaseTime,
        sleep_min: Duration,
        next_scan: Sleep,
    ) {
        // This only records `next_due`, so that an event with a later deadline does not wake the
        // task.
        self.expiry_timer.sleep_until(next_due);

        // If nothing is pending, there is no timeout, and only a wakeup ends the sleep.
        let until_due = next_due.map(|due| Duration::from_micros(due.0.saturating_sub(now.0)));
        let duration = [until_due, until_advance].into_iter().flatten().min();
        let timeout = duration.map(|duration| tokio::time::sleep(duration.max(sleep_min)));

        // `sleep_min` and `next_scan` bound the rate of the caller's scans, even on a busy queue.
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(timeout) => {}
            () = async { self.expiry_timer.woken().await; next_scan.await } => {}
        }
    }
}
