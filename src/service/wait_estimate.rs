//! Estimates how long a wait for a lock takes: the rest of a usual hold time, plus a usual hold
//! time for each waiter in front.
//!
//! The usual hold time is the median of the last ones, so one stuck job does not spoil it. The
//! estimate is for people and dashboards, and nothing depends on it. It counts shared holders one
//! after the other, so it is too long for readers rather than too short.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use oarlock_core::ids::LockName;
use oarlock_core::outcome::Holder;
use oarlock_core::time::LeaseTime;

/// Hold times kept for each lock.
const HOLDS_MAX: usize = 16;
/// Locks with hold times. Beyond it, the lock that was added first is forgotten.
const LOCKS_MAX: usize = 10_000;

#[derive(Debug, Default)]
struct Recent {
    held_ms: HashMap<LockName, VecDeque<u64>>,
    /// The locks in the order in which they were added.
    order: VecDeque<LockName>,
}

/// Recent hold times. The standard lock is never held across an await.
#[derive(Debug, Default)]
pub struct HoldTimes(Mutex<Recent>);

impl HoldTimes {
    /// Adds the hold time of a grant that ended.
    pub(super) fn add(&self, name: &LockName, held_ms: u64) {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(held) = recent.held_ms.get_mut(name.as_str()) {
            if held.len() == HOLDS_MAX {
                held.pop_front();
            }
            held.push_back(held_ms);
            return;
        }
        if recent.order.len() == LOCKS_MAX
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.held_ms.remove(oldest.as_str());
        }
        recent.order.push_back(name.clone());
        recent.held_ms.insert(name.clone(), VecDeque::from([held_ms]));
    }

    /// The median of the recent hold times.
    pub(super) fn median_ms(&self, name: &LockName) -> Option<u64> {
        let mut held: Vec<u64> = {
            let recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            recent.held_ms.get(name.as_str())?.iter().copied().collect()
        };
        held.sort_unstable();
        held.get(held.len() / 2).copied()
    }

    /// Estimates the wait at `position`, where 1 is next. `None` without hold times of the lock.
    pub fn estimate_ms(
        &self,
        name: &LockName,
        holder: Option<&Holder>,
        position: u64,
        now: LeaseTime,
    ) -> Option<u64> {
        let usual = self.median_ms(name)?;
        let left = holder.map_or(0, |it| usual.saturating_sub(now.ms_since(it.granted_at)));
        Some(left.saturating_add(position.saturating_sub(1).saturating_mul(usual)))
    }
}
