//! Estimates the wait for a lock: the remainder of the current holder's typical hold time, plus one
//! typical hold time per waiter ahead.
//!
//! The typical hold time is the median of recent holds, so one stuck job does not distort it. The
//! estimate is only displayed; no decision depends on it. Shared holders are counted as if they ran
//! sequentially, so the estimate for readers errs on the long side.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use oarlock_core::ids::LockName;
use oarlock_core::outcome::Holder;
use oarlock_core::time::LeaseTime;

/// Number of hold times retained per lock.
const HOLDS_MAX: usize = 16;
/// Maximum number of tracked locks. Beyond it, the lock that was added first is evicted.
const LOCKS_MAX: usize = 10_000;

/// The durations of the latest holds of each lock, from which a node estimates how long a waiter
/// has to wait.
#[derive(Debug, Default)]
struct RecentHolds {
    /// The hold times of each lock in milliseconds, oldest first.
    by_lock: HashMap<LockName, VecDeque<u64>>,
    /// The locks in the order in which they were added.
    eviction_order: VecDeque<LockName>,
}

/// Recent hold times per lock. The mutex is never held across an await.
#[derive(Debug, Default)]
pub struct HoldTimes(Mutex<RecentHolds>);

impl HoldTimes {
    /// Records the hold time of an ended grant.
    pub(super) fn add(&self, name: &LockName, held_ms: u64) {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(hold_times_ms) = recent.by_lock.get_mut(name.as_str()) {
            if hold_times_ms.len() == HOLDS_MAX {
                hold_times_ms.pop_front();
            }
            hold_times_ms.push_back(held_ms);
            return;
        }

        // The lock is not tracked yet, and may have to replace another.
        if recent.eviction_order.len() == LOCKS_MAX
            && let Some(oldest) = recent.eviction_order.pop_front()
        {
            recent.by_lock.remove(oldest.as_str());
        }
        recent.eviction_order.push_back(name.clone());
        recent.by_lock.insert(name.clone(), VecDeque::from([held_ms]));
    }

    /// The median of the recent hold times, or `None` if the lock has no recorded holds.
    pub(super) fn median_ms(&self, name: &LockName) -> Option<u64> {
        let mut hold_times_ms: Vec<u64> = {
            let recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            recent.by_lock.get(name.as_str())?.iter().copied().collect()
        };

        hold_times_ms.sort_unstable();
        hold_times_ms.get(hold_times_ms.len() / 2).copied()
    }

    /// Estimates the wait at `position`, where 1 is next. `None` if the lock has no recorded holds.
    pub fn estimate_ms(
        &self,
        name: &LockName,
        holder: Option<&Holder>,
        position: u64,
        now: LeaseTime,
    ) -> Option<u64> {
        let typical_hold_ms = self.median_ms(name)?;

        let holder_left_ms = match holder {
            Some(holder) => typical_hold_ms.saturating_sub(now.ms_since(holder.granted_at)),
            None => 0,
        };
        let waiters_ahead = position.saturating_sub(1);
        Some(holder_left_ms.saturating_add(waiters_ahead.saturating_mul(typical_hold_ms)))
    }
}
