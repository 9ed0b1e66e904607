//! Operations on what the state records apart from its locks: tombstones, the history and the
//! system records.

use crate::machine::Machine;
use crate::state::history::PastGrant;
use crate::state::tombstone::Tombstone;
use crate::types::command::RecordPrecondition;
use crate::types::ids::{LockName, RecordKey, RecordValue};
use crate::types::outcome::CommandResult;
use crate::types::past_wait::PastWait;

impl Machine {
    /// Stores a tombstone, which lets a retry find the result of its request (P7).
    #[inline]
    pub(crate) fn store_tombstone(&mut self, tombstone: Tombstone) {
        self.dedup.insert_tombstone(tombstone, &self.limits, &mut self.dirty);
    }

    /// Appends an ended grant to the history.
    #[inline]
    pub(crate) fn store_past_grant(&mut self, grant: PastGrant) {
        let rules = self.rules();
        let mut on_evict = |name: &LockName| {
            // The history of a freeze does not affect the locks that it has covered.
            if name.frozen().is_none() {
                self.overview_index.record_change(name);
            }
        };
        self.history.record(
            grant,
            self.token_last,
            rules,
            &self.limits,
            &mut self.dirty,
            &mut on_evict,
        );

        // The index refers to grants by chunk numbers, which restart if the ring was empty.
        if self.history.ring.len == 1 {
            self.overview_index.discard();
        }
    }

    /// Adds a wait that ended without a grant to the history.
    pub(crate) fn store_past_wait(&mut self, wait: PastWait) {
        self.ended_waits.record(wait, &self.limits, &mut self.dirty);
    }

    /// Writes or deletes a system record if the precondition holds.
    pub(crate) fn put_record(
        &mut self,
        key: &RecordKey,
        value: Option<&RecordValue>,
        precondition: RecordPrecondition,
    ) -> CommandResult {
        self.records.put(key, value, precondition, self.limits.records_max, &mut self.dirty)
    }

    /// Deletes the system records that describe the nodes of the cluster.
    pub(crate) fn forget_node_records(&mut self) {
        self.records.forget(&mut self.dirty);
    }
}
