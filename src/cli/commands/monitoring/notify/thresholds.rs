//! Detects waits and holds that exceed `--waiting` or `--held`. Each is reported once, and again
//! for every further day that it lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::Lock;

use super::message::{self, BATCH_MAX, Notification};
use super::{LOCK_PREFIX, NotifyArgs};
use crate::cli::CliError;
use crate::cli::flags::duration::ms;
use crate::cli::output::time_format::now_ms;

/// Page size of the lock list.
const PAGE: u32 = 1_000;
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
    notified: BTreeMap<ThresholdSubject, u64>,
    /// The time of the previous instance's last scan. Set only until this instance's first scan.
    looked_ms: Option<u64>,
}

/// Returns the total number of notifications that are due for a wait or hold of this duration.
fn due(lasts_ms: u64, limit: Option<Duration>) -> u64 {
    let over_ms = limit.and_then(|limit| lasts_ms.checked_sub(ms(limit)));
    over_ms.map_or(0, |over_ms| 1 + over_ms / DAY_MS)
}

impl ThresholdTracker {
    pub(super) fn new(looked_ms: Option<u64>) -> Self {
        Self { notified: BTreeMap::new(), looked_ms }
    }

    /// Scans the lock list, and returns the notifications that have become due.
    pub(super) async fn scan(
        &mut self,
        client: &Client,
        notify: &NotifyArgs,
        own: &str,
    ) -> Result<Vec<Notification>, CliError> {
        if notify.waiting.is_none() && notify.held.is_none() {
            return Ok(Vec::new());
        }
        let mut scan = ThresholdScan {
            former: self,
            notified: BTreeMap::new(),
            notifications: Vec::new(),
            others: 0,
        };
        let mut cursor = None;
        loop {
            let page = client.list(&notify.prefix, PAGE, cursor.as_deref()).await?;
            let others =
                page.locks.iter().filter(|it| it.lock != own && !it.lock.starts_with(LOCK_PREFIX));
            others.for_each(|lock| scan.at(lock, notify, now_ms()));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        let ThresholdScan { notified, mut notifications, others, .. } = scan;
        if others > 0 {
            notifications.push(message::of_others(others, &notify.prefix));
        }
        *self = Self { notified, looked_ms: None };
        Ok(notifications)
    }
}

/// The working state of one periodic scan in which `oarlock notify` checks the lock list for long
/// holds and waits. It collects a notification for each that is due to be reported.
struct ThresholdScan<'a> {
    former: &'a ThresholdTracker,
    notified: BTreeMap<ThresholdSubject, u64>,
    notifications: Vec<Notification>,
    /// The number of notifications that did not fit into the message.
    others: usize,
}

impl ThresholdScan<'_> {
    fn at(&mut self, lock: &Lock, notify: &NotifyArgs, now_ms: u64) {
        for holder in &lock.holders {
            let notification = || message::of_hold(&lock.lock, holder);
            self.note(
                ThresholdSubject::Hold(holder.token),
                holder.held_ms,
                notify.held,
                now_ms,
                notification,
            );
        }
        if let Some(waiter) = lock.waiters.iter().max_by_key(|waiter| waiter.waiting_ms) {
            let notification = || message::of_wait(&lock.lock, waiter, lock.holders.first());
            let key = ThresholdSubject::Queue(lock.lock.clone());
            self.note(key, waiter.waiting_ms, notify.waiting, now_ms, notification);
        }
    }

    /// Creates a notification if more are due now than at the previous scan.
    fn note(
        &mut self,
        key: ThresholdSubject,
        lasts_ms: u64,
        limit: Option<Duration>,
        now_ms: u64,
        notification: impl FnOnce() -> Notification,
    ) {
        let due_now = due(lasts_ms, limit);
        if due_now == 0 {
            return;
        }
        let notified = match self.former.looked_ms {
            Some(looked_ms) => {
                let since_ms = now_ms.saturating_sub(looked_ms).saturating_add(CLOCK_SKEW_MS);
                lasts_ms.checked_sub(since_ms).map_or(0, |lasted_ms| due(lasted_ms, limit))
            }
            None => self.former.notified.get(&key).copied().unwrap_or_default(),
        };
        self.notified.insert(key, due_now);
        if due_now > notified {
            if self.notifications.len() + 1 < BATCH_MAX {
                self.notifications.push(notification());
            } else {
                self.others += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Option<Duration> = Some(Duration::from_hours(24));
    const MINUTE_MS: u64 = 60_000;

    /// Runs a scan with one hold, and returns the new tracker and the number of notifications.
    fn notifications(
        former: &ThresholdTracker,
        held_ms: u64,
        now_ms: u64,
    ) -> (ThresholdTracker, usize) {
        let mut scan = ThresholdScan {
            former,
            notified: BTreeMap::new(),
            notifications: Vec::new(),
            others: 0,
        };
        scan.note(ThresholdSubject::Hold(7), held_ms, LIMIT, now_ms, Notification::default);
        (ThresholdTracker { notified: scan.notified, looked_ms: None }, scan.notifications.len())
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
        assert_eq!(at(4 * MINUTE_MS), 1, "it became long a minute after the look");
        assert_eq!(at(6 * MINUTE_MS), 0, "the former instance told it");
    }
}
