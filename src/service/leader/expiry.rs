//! Expires leases, sessions and lock-delays (P4): the leader proposes `Advance` when one falls due,
//! and applying that entry ends it. The same command lets in waiters that an earlier command left, and
//! forgets old answers. So that the lease clock does not stand still in the log, the leader also
//! proposes it every second while a deadline is pending, and every minute while a token has an expiry.

use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_core::command::Command;
use oarlock_core::machine::Machine;
use oarlock_core::time::LeaseTime;
use tokio::time::Sleep;

use crate::leader::LeaderService;
use crate::replicator::Replicator;

/// How often the clock is logged while a deadline is pending.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the clock is logged while only tokens and remembered builds have an expiry. A change of leaders may lengthen
/// their life by this, and an idle cluster writes only so often.
const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_mins(1);
/// Time between two looks at the deadlines if alarms cause them, so that a busy queue costs one look a
/// pause.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// How long old answers may be kept after their time, so that many are forgotten together.
const FORGET_SLACK_MS: u64 = 1_000;
/// Shortest sleep.
const SLEEP_MIN: Duration = Duration::from_millis(1);
/// Shortest sleep while the lease clock stands still: the node has lost leadership and does not
/// know it.
const STOPPED_CLOCK_SLEEP_MIN: Duration = Duration::from_millis(20);
/// Pause after an `Advance` that failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl<R: Replicator> LeaderService<R> {
    /// Expires what is due, completes removals of members, removes ended records and keeps planned freezes while this
    /// node leads. Never returns before replication stops.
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
            }
        }
    }

    async fn expire_while_serving(&self) {
        let mut last_now = None;
        // Whether the last look found answers to forget, so that the rest goes at once.
        let mut is_forgetting = false;
        loop {
            // From here on every event wakes the task, so none is lost between the look and the
            // sleep.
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
            // Followers know only the time of the last entry, and reject an expired token by that.
            let token_due = self.access.credentials.next_expiry(applied);
            let due = due.into_iter().chain(token_due).chain(next_eviction_at).min();
            let every = tick.or(token_due.map(|_| IDLE_ADVANCE_INTERVAL));
            let now = self.replicator.lease_now();
            let idle = Duration::from_millis(now.ms_since(applied));
            if due.is_some_and(|due| due <= now) || every.is_some_and(|every| idle >= every) {
                is_forgetting = true;
                // The outcome is empty; what expired is reported by events.
                if self.replicator.propose(Command::Advance).await.is_err() {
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

    /// Sleeps until the next deadline, the next tick or the alarm. An alarm does not wake before
    /// `next_look`.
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
