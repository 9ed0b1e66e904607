//! Finds long waits and long holds in the list of locks, and reports each once, and once more each day that it lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::Lock;

use super::message::{self, Notice, TOGETHER_MAX};
use super::{Notify, OWN};
use crate::cli::Failure;
use crate::cli::flags::time::ms;
use crate::cli::output::time_format::now_ms;

/// Locks in one page of the list.
const PAGE: u32 = 1_000;
const DAY_MS: u64 = 86_400_000;
/// The clocks of two machines that post differ by less. A notice from this time before the last look may come twice.
const CLOCKS_APART_MS: u64 = 5_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum LongSubject {
    /// A grant, by its token.
    Hold(u64),
    /// The queue of a lock.
    Queue(String),
}

/// What was long at the last look, with the number of notices about it.
pub(super) struct Long {
    notified: BTreeMap<LongSubject, u64>,
    /// Before the first look: when the former instance looked.
    looked_ms: Option<u64>,
}

/// How many notices are due about something that lasts for this long.
fn due(lasts_ms: u64, limit: Option<Duration>) -> u64 {
    let over_ms = limit.and_then(|limit| lasts_ms.checked_sub(ms(limit)));
    over_ms.map_or(0, |over_ms| 1 + over_ms / DAY_MS)
}

impl Long {
    pub(super) fn new(looked_ms: Option<u64>) -> Self {
        Self { notified: BTreeMap::new(), looked_ms }
    }

    /// The notices that are due now.
    pub(super) async fn look(
        &mut self,
        client: &Client,
        notify: &Notify,
        own: &str,
    ) -> Result<Vec<Notice>, Failure> {
        if notify.waiting.is_none() && notify.held.is_none() {
            return Ok(Vec::new());
        }
        let mut look =
            Look { former: self, notified: BTreeMap::new(), notices: Vec::new(), others: 0 };
        let mut cursor = None;
        loop {
            let page = client.list(&notify.prefix, PAGE, cursor.as_deref()).await?;
            let others = page.locks.iter().filter(|it| it.lock != own && !it.lock.starts_with(OWN));
            others.for_each(|lock| look.at(lock, notify, now_ms()));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        let Look { notified, mut notices, others, .. } = look;
        if others > 0 {
            notices.push(message::of_others(others, &notify.prefix));
        }
        *self = Self { notified, looked_ms: None };
        Ok(notices)
    }
}

struct Look<'a> {
    former: &'a Long,
    notified: BTreeMap<LongSubject, u64>,
    notices: Vec<Notice>,
    /// Notices that do not fit into the message.
    others: usize,
}

impl Look<'_> {
    fn at(&mut self, lock: &Lock, notify: &Notify, now_ms: u64) {
        for holder in &lock.holders {
            let notice = || message::of_hold(&lock.lock, holder);
            self.note(LongSubject::Hold(holder.token), holder.held_ms, notify.held, now_ms, notice);
        }
        if let Some(waiter) = lock.waiters.iter().max_by_key(|waiter| waiter.waiting_ms) {
            let notice = || message::of_wait(&lock.lock, waiter, lock.holders.first());
            let key = LongSubject::Queue(lock.lock.clone());
            self.note(key, waiter.waiting_ms, notify.waiting, now_ms, notice);
        }
    }

    /// Makes a notice if one more is due than the former look knew of.
    fn note(
        &mut self,
        key: LongSubject,
        lasts_ms: u64,
        limit: Option<Duration>,
        now_ms: u64,
        notice: impl FnOnce() -> Notice,
    ) {
        let due_now = due(lasts_ms, limit);
        if due_now == 0 {
            return;
        }
        let notified = match self.former.looked_ms {
            Some(looked_ms) => {
                let since_ms = now_ms.saturating_sub(looked_ms).saturating_add(CLOCKS_APART_MS);
                lasts_ms.checked_sub(since_ms).map_or(0, |lasted_ms| due(lasted_ms, limit))
            }
            None => self.former.notified.get(&key).copied().unwrap_or_default(),
        };
        self.notified.insert(key, due_now);
        if due_now > notified {
            if self.notices.len() + 1 < TOGETHER_MAX {
                self.notices.push(notice());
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

    /// The number of notices about one hold at a look.
    fn notices(former: &Long, held_ms: u64, now_ms: u64) -> (Long, usize) {
        let mut look = Look { former, notified: BTreeMap::new(), notices: Vec::new(), others: 0 };
        look.note(LongSubject::Hold(7), held_ms, LIMIT, now_ms, Notice::default);
        (Long { notified: look.notified, looked_ms: None }, look.notices.len())
    }

    #[test]
    fn a_long_hold_is_told_once_and_then_once_a_day() {
        let (mut long, mut notified) = (Long::new(None), Vec::new());
        for hours in 20..80 {
            let (next, count) = notices(&long, hours * 60 * MINUTE_MS, 0);
            long = next;
            if count > 0 {
                notified.push(hours);
            }
        }
        assert_eq!(notified, [24, 48, 72]);
    }

    #[test]
    fn the_next_instance_tells_what_became_long_after_the_last_look_of_the_former_one() {
        let after = Long::new(Some(10 * MINUTE_MS));
        let at = |held_ms| notices(&after, DAY_MS + held_ms, 15 * MINUTE_MS).1;
        assert_eq!(at(4 * MINUTE_MS), 1, "it became long a minute after the look");
        assert_eq!(at(6 * MINUTE_MS), 0, "the former instance told it");
    }
}
