//! The operations that only `snapshot` needs: draining the dirty rows, and loading the parts of the
//! state that no command stores as a whole.

use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::dedup::TombstoneLog;
use crate::state::dirty_rows::DirtyRows;
use crate::state::history::{EndedGrants, EndedWaits};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::{Meta, RowKey};
use crate::state::system_records::SystemRecords;
use crate::state::tables::LeaseEntry;
use crate::state::tombstone_index::{LogKind, TombstonePos};
use crate::types::ids::{AccountId, LeaseId, LockName, Revision, Token};
use crate::types::limits::Limits;

/// The keys of drained dirty rows, each list in key order. An item of a slab has its slot, or `None`
/// if it was deleted.
pub(crate) struct DirtyKeys {
    pub(crate) locks: Vec<(LockName, Option<SlotId>)>,
    pub(crate) leases: Vec<(LeaseId, Option<SlotId>)>,
    pub(crate) archive: Vec<(LockName, Option<SlotId>)>,
    pub(crate) others: Vec<RowKey>,
}

impl Machine {
    /// Marks every row as dirty, to populate an empty store.
    pub fn mark_all(&mut self) {
        let mut dirty = DirtyRows::default();
        for (name, _) in self.table.locks.iter() {
            if let Some(lock_slot) = self.table.locks.find(name).must_exist() {
                dirty.locks.changed(lock_slot, name);
            }
        }
        for (lease_id, _) in self.table.leases.iter() {
            if let Some(lease_slot) = self.table.leases.find(lease_id).must_exist() {
                dirty.leases.changed(lease_slot, &lease_id);
            }
        }
        for key in self.other_keys() {
            if let RowKey::Archive(name) = &key
                && let Some(slot_id) = self.history.archive.find(name).must_exist()
            {
                dirty.archive.changed(slot_id, name);
            } else {
                dirty.changed(key);
            }
        }
        self.dirty = dirty;
    }

    /// Marks every row as clean, because the store already has exactly this state.
    pub(crate) fn mark_all_clean(&mut self) {
        self.dirty = DirtyRows::default();
        self.dirty.meta = Some(self.meta());
    }

    /// Returns the number of dirty rows, excluding the [`Meta`] row. A row that was deleted and
    /// created again may count twice.
    pub fn changed_row_count(&self) -> usize {
        self.dirty.len()
    }

    /// Drains at most `at_most` dirty rows other than [`Meta`].
    pub(crate) fn take_dirty_keys(&mut self, at_most: usize) -> DirtyKeys {
        let locks = self.dirty.locks.take(at_most, |name| self.table.locks.find(name));
        let remaining = at_most.saturating_sub(locks.len());
        let leases = self.dirty.leases.take(remaining, |id| self.table.leases.find(*id));
        let remaining = remaining.saturating_sub(leases.len());
        let others = self.dirty.take(remaining);
        let remaining = remaining.saturating_sub(others.len());
        let archive = self.dirty.archive.take(remaining, |name| self.history.archive.find(name));
        DirtyKeys { locks, leases, archive, others }
    }

    /// Returns the [`Meta`] row if it has changed since the last call.
    pub(crate) fn take_dirty_meta(&mut self) -> Option<Meta> {
        let meta = self.meta();
        let flushed = self.dirty.meta.replace(meta);
        if flushed == Some(meta) { None } else { Some(meta) }
    }

    pub(crate) fn meta(&self) -> Meta {
        let Self { level, clock, token_last, revision, .. } = *self;
        Meta { level, clock, token_last, revision }
    }

    /// Creates a state that has only the fields of the [`Meta`] row.
    pub(crate) fn with_meta(meta: Meta, limits: &Limits) -> Self {
        let Meta { level, clock, token_last, revision } = meta;
        Self { limits: *limits, clock, level, token_last, revision, ..Self::default() }
    }

    /// Inserts a lock without leases, and returns its slot.
    pub(crate) fn load_lock(
        &mut self,
        name: &LockName,
        last_token: Option<Token>,
        revision: Revision,
    ) -> SlotId {
        let lock_slot = self.table.locks.find_or_insert(name).lock;
        if let Some(lock) = self.lock_mut(lock_slot) {
            lock.record_token(last_token);
            lock.revision = revision;
        }
        lock_slot
    }

    /// Inserts a lease. Returns `false` if it conflicts with the holders or the queue of its lock.
    /// Unlike [`Self::add_lease`], this marks no row, because there may be millions of leases.
    pub(crate) fn load_lease(&mut self, lease_id: LeaseId, lease: LeaseEntry) -> bool {
        self.index_lease(lease_id, lease).is_some()
    }

    pub(crate) fn load_history(&mut self, history: EndedGrants, ended_waits: EndedWaits) {
        self.history = history;
        self.ended_waits = ended_waits;
    }

    pub(crate) fn load_records(&mut self, records: SystemRecords) {
        self.records = records;
    }

    /// Replaces all accounts. The charged items must exist.
    pub(crate) fn load_accounts(&mut self, charges: impl Iterator<Item = (QuotaItem, AccountId)>) {
        self.accounts = self.recount(charges);
    }

    /// Replaces a log of tombstones. Lookups find a tombstone only after
    /// [`Self::index_loaded_tombstone`], so that the caller can check it against the earlier ones.
    pub(crate) fn load_tombstones(&mut self, kind: LogKind, log: TombstoneLog) {
        *self.dedup.log_mut(kind) = log;
    }

    pub(crate) fn index_loaded_tombstone(&mut self, position: TombstonePos) {
        self.dedup.index_tombstone(position);
    }

    /// Makes all later fencing tokens higher than `floor`.
    pub(crate) fn raise_token_ceiling(&mut self, floor: Token) {
        self.token_last = self.token_last.max(floor);
    }

    /// Leaves a gap in the revisions of events.
    pub(crate) fn skip_revisions(&mut self, gap: u64) {
        self.revision = Revision(self.revision.0.saturating_add(gap));
    }
}
