//! P5, as the users of a queue see it: a task whose push was acknowledged has run, or is still in a
//! list. No late request is an excuse, because a worker removes only a task that it has run.

use std::collections::BTreeSet;

use super::UserOracle;

#[derive(Default)]
pub(super) struct Tasks {
    queued: BTreeSet<u64>,
    /// A task can finish before its producer has the acknowledgement.
    finished: BTreeSet<u64>,
}

impl UserOracle {
    pub(crate) fn record_queued_task(&mut self, number: u64) {
        self.tasks.queued.insert(number);
    }

    pub(crate) fn record_finished_task(&mut self, number: u64) {
        self.coverage.reach("a task taken with a blocking command");
        self.tasks.finished.insert(number);
    }

    pub(crate) fn has_queued_tasks(&self) -> bool {
        !self.tasks.queued.is_empty()
    }

    /// Checks the tasks that are in the lists after all clients have stopped.
    pub(crate) fn check_tasks(&self, listed: &[u64]) {
        for number in self.tasks.queued.difference(&self.tasks.finished) {
            if !listed.contains(number) {
                self.report(format!("lost write: task {number} has not run, and is in no list"));
            }
        }
    }
}
