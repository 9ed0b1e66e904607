//! Detects waits and holds that exceed `--waiting` or `--held`. Each is reported once, and again
//! for every further day that it lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use oarlock_client::wire::Lock;
use oarlock_client::{Client, ListOptions};

use super::message::{self, BATCH_MAX, Notification};
use super::{NotifyArgs, is_notifier_lock};
use crate::cli::CliError;
use crate::cli::flags::duration::ms;
use crate::cli::output::time_format::now_ms;

/// Page size of the lock list.
const PAGE_SIZE: u32 = 1_000;
const DAY_MS: u64 = 86_400_000;
/// Assumed maximum clock skew between instances. A notification that became due within this time
/// before the last scan may be posted twice.
const CLOCK_SKEW_MS: u64 = 5_000;

/// Identifies a hold or a wait queue that has exceeded the `--held` or `--waiting` threshold of
/// `oarlock notify`, so that later scans do not report it again too soon.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ThresholdSubject {
    /// A grant, identified by its fencing token.
    Hold(u64),
    /// The queue of a lock.
    Queue(String),
}

/// Tracks how many notifications have been posted for each long wait or hold, as of the last scan.
pub(super) struct ThresholdTracker {
    due_counts: BTreeMap<ThresholdSubject, u64>,
    /// The time of the previous instance's last scan. Set only until this instance's first scan.
    inherited_scan_at_ms: Option<u64>,
}

impl ThresholdTracker {
    pub(super) fn new(inherited_scan_at_ms: Option<u64>) -> Self {
        Self { due_counts: BTreeMap::new(), inherited_scan_at_ms }
    }

    /// Scans the lock list, and returns the notifications that have become due.
    pub(super) async fn scan(
        &mut self,
        client: &Client,
        args: &NotifyArgs,
        own_lock_name: &str,
    ) -> Result<Vec<Notification>, CliError> {
        // Without a threshold, nothing can become due, so the list need not be read.
        if args.waiting.is_none() && args.held.is_none() {
            return Ok(Vec::new());
        }

        let mut scan = ThresholdScan::new(self);
        let mut cursor = None;
        loop {
            let page = client
                .list(
                    &args.prefix,
                    ListOptions {
                        limit: Some(PAGE_SIZE),
                        cursor: cursor.as_deref(),
                        ..ListOptions::default()
                    },
                )
                .await?;
            for lock in &page.locks {
                // A notifier's own lock is held and waited for permanently, which is no problem.
                if !is_notifier_lock(&lock.lock, own_lock_name) {
                    scan.check_lock(lock, args, now_ms());
                }
            }
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }

        let ThresholdScan { due_counts, mut notifications, omitted_count, .. } = scan;
        if omitted_count > 0 {
            notifications.push(message::of_omitted(omitted_count, &args.prefix));
        }

        // The counts say how many notifications each wait and hold has had. Only a complete scan
        // replaces them, which also drops those that ended. With counts of its own, this instance
        // no longer needs the time of its predecessor's last scan.
        *self = Self { due_counts, inherited_scan_at_ms: None };
        Ok(notifications)
    }
}

/// The working state of one periodic scan in which `oarlock notify` checks the lock list for long
/// holds and waits. It collects a notification for each that is due to be reported.
struct ThresholdScan<'a> {
    previous: &'a ThresholdTracker,
    due_counts: BTreeMap<ThresholdSubject, u64>,
    notifications: Vec<Notification>,
    /// The number of notifications that did not fit into the message.
    omitted_count: usize,
}

impl<'a> ThresholdScan<'a> {
    fn new(previous: &'a ThresholdTracker) -> Self {
        Self { previous, due_counts: BTreeMap::new(), notifications: Vec::new(), omitted_count: 0 }
    }

    fn check_lock(&mut self, lock: &Lock, args: &NotifyArgs, now_ms: u64) {
        for holder in &lock.holders {
            let subject = ThresholdSubject::Hold(holder.token);
            self.check(subject, holder.held_ms, args.held, now_ms, || {
                message::of_hold(&lock.lock, holder)
            });
        }

        // A queue is reported as a whole, by its longest wait.
        if let Some(waiter) = lock.waiters.iter().max_by_key(|waiter| waiter.waiting_ms) {
            let subject = ThresholdSubject::Queue(lock.lock.clone());
            self.check(subject, waiter.waiting_ms, args.waiting, now_ms, || {
                message::of_wait(&lock.lock, waiter, lock.holders.first())
            });
        }
    }

    /// Creates a notification if more are due now than at the previous scan. A wait or hold is due
    /// one notification when it reaches the threshold, and one more for each further day.
    fn check(
        &mut self,
        subject: ThresholdSubject,
        duration_ms: u64,
        threshold: Option<Duration>,
        now_ms: u64,
        build_notification: impl FnOnce() -> Notification,
    ) {
        // Waits and holds below the threshold are not tracked.
        let due_now = due_count(duration_ms, threshold);
        if due_now == 0 {
            return;
        }

        // After a restart or failover, the previous notifier has left no counts, only the time of
        // its last scan. The duration at that time shows how many notifications it has posted. The
        // margin for clock skew errs towards posting twice. A wait or hold that began after that
        // scan has had none.
        let due_before = if let Some(scanned_at_ms) = self.previous.inherited_scan_at_ms {
            let since_scan_ms = now_ms.saturating_sub(scanned_at_ms).saturating_add(CLOCK_SKEW_MS);
            match duration_ms.checked_sub(since_scan_ms) {
                Some(duration_at_scan_ms) => due_count(duration_at_scan_ms, threshold),
                None => 0,
            }
        } else {
            self.previous.due_counts.get(&subject).copied().unwrap_or_default()
        };
        self.due_counts.insert(subject, due_now);
        if due_now <= due_before {
            return;
        }

        // The last place in the message is reserved for the number of omitted notifications.
        if self.notifications.len() + 1 < BATCH_MAX {
            self.notifications.push(build_notification());
        } else {
            self.omitted_count += 1;
        }
    }
}

/// Returns the total number of notifications that are due for a wait or hold of this duration: one
/// at the threshold, and one for each further day.
fn due_count(duration_ms: u64, threshold: Option<Duration>) -> u64 {
    let Some(threshold) = threshold else { return 0 };
    let Some(excess_ms) = duration_ms.checked_sub(ms(threshold)) else { return 0 };
    1 + excess_ms / DAY_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Option<Duration> = Some(Duration::from_hours(24));
    const MINUTE_MS: u64 = 60_000;

    /// Runs a scan with one hold, and returns the new tracker and the number of notifications.
    fn notifications(
        previous: &ThresholdTracker,
        held_ms: u64,
        now_ms: u64,
    ) -> (ThresholdTracker, usize) {
        let mut scan = ThresholdScan::new(previous);
        scan.check(ThresholdSubject::Hold(7), held_ms, LIMIT, now_ms, Notification::default);
        let tracker = ThresholdTracker { due_counts: scan.due_counts, inherited_scan_at_ms: None };
        (tracker, scan.notifications.len())
    }

    #[test]
    fn long_hold_is_reported_once_and_then_daily() {
        let (mut long, mut notified) = (ThresholdTracker::new(None), Vec::new());
        for hours in 20..80 {
            let (next, count) = notifications(&long, hours * 60 * MINUTE_MS, 0);
            long = next;
            if count > 0 {
                notified.push(hours);
            }
        }
        assert_eq!(notified, [24, 48, 72]);
    }

    #[test]
    fn successor_reports_only_thresholds_crossed_since_last_scan() {
        let after = ThresholdTracker::new(Some(10 * MINUTE_MS));
        let at = |held_ms| notifications(&after, DAY_MS + held_ms, 15 * MINUTE_MS).1;
        assert_eq!(at(4 * MINUTE_MS), 1, "the hold reached the threshold after the last scan");
        assert_eq!(at(6 * MINUTE_MS), 0, "the previous instance has reported the hold");
    }
}
