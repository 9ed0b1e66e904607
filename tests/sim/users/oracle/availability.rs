//! While a job can reach a working quorum, it keeps its lock and its queue position, and gets a
//! lock that has become free.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::UserOracle;

/// The time for which a lock may be idle although a job waits for it. A waiter leaves a node that
/// is cut off after about 10 s.
const IDLE_MS_MAX: u64 = 15_000;

#[derive(Default)]
pub(super) struct Queues {
    /// Whether every job can reach a working quorum.
    is_available: bool,
    /// The waiting jobs, by owner.
    waiters: BTreeMap<String, Waiter>,
}

struct Waiter {
    lock: &'static str,
    started_at: u64,
    /// When the job has learned that it is queued.
    queued_at: Option<u64>,
}

impl UserOracle {
    pub(crate) fn expect_availability(&mut self, is_available: bool) {
        self.queues = Queues { is_available, waiters: BTreeMap::new() };
    }

    pub(crate) fn record_waiter(&mut self, lock: &'static str, owner: &str) {
        let waiter = Waiter { lock, started_at: self.now.ms(), queued_at: None };
        self.queues.waiters.insert(owner.to_owned(), waiter);
    }

    pub(crate) fn record_queued(&mut self, owner: &str) {
        if let Some(waiter) = self.queues.waiters.get_mut(owner) {
            waiter.queued_at.get_or_insert(self.now.ms());
        }
    }

    /// Checks that a job that has got its lock has overtaken no job that was queued before it
    /// started.
    pub(crate) fn check_turn(&mut self, owner: &str) {
        let Some(granted) = self.queues.waiters.remove(owner) else { return };
        if granted.queued_at.is_some() {
            self.coverage.reach("a waiter that got its lock during a partial fault");
        }
        for (other, waiter) in &self.queues.waiters {
            if waiter.lock == granted.lock
                && waiter.queued_at.is_some_and(|at| at < granted.started_at)
            {
                self.report(format!("availability: {other} lost its position to {owner}"));
            }
        }
    }

    /// Reports a failed wait or a lost lock.
    pub(crate) fn report_unavailable(&self, owner: &str, error: &dyn Display) {
        if self.queues.is_available {
            self.report(format!("availability: {owner} failed: {error}"));
        }
    }

    pub(crate) fn check_progress(&self) {
        let now = self.now.ms();
        for (owner, waiter) in &self.queues.waiters {
            if now > waiter.started_at + IDLE_MS_MAX
                && self.idle_since(waiter.lock).is_some_and(|since| now > since + IDLE_MS_MAX)
            {
                self.report(format!(
                    "availability: {owner} waits for the idle lock {}",
                    waiter.lock
                ));
            }
        }
    }
}
