//! Rebuilds the state and its indexes from rows, and rejects inconsistent rows.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{Machine, PendingThaw};
use crate::must_exist::MustExist;
use crate::snapshot::export::{
    InvalidSnapshotError, Lease, LockRow, Meta, ROW_VERSION, Row, RowKey, RowValue, Session,
    TombstoneChunk,
};
use crate::state::builds::LatestBuild;
use crate::state::dedup::TombstoneLog;
use crate::state::history::{ArchiveRow, EndedGrants, EndedWaits, PastGrant, WaitsRow};
use crate::state::lock_table::BuildSequence;
use crate::state::named_holder_table::HolderRow;
use crate::state::quota_usage::QuotaItem;
use crate::state::system_records::{Record, SystemRecords};
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::RequestEffect;
use crate::state::tombstone_index::{LogKind, TombstonePos};
use crate::types::command::named::HolderId;
use crate::types::feature_level::LEVEL;
use crate::types::ids::{AccountId, LeaseId, LockName, RecordKey, RequestId, Revision, SessionId};
use crate::types::limits::Limits;
use crate::types::outcome::{TickRun, ValueInfo};
use crate::types::time::LeaseTime;

impl Machine {
    /// Builds the machine from its rows, which may come in any order.
    pub fn from_rows(
        rows: impl IntoIterator<Item = (RowKey, Row)>,
    ) -> Result<Self, InvalidSnapshotError> {
        Self::from_rows_with_limits(rows, Limits::default())
    }

    /// Like [`Self::from_rows`], with custom limits. They must be those of the machine that wrote
    /// the rows.
    pub fn from_rows_with_limits(
        rows: impl IntoIterator<Item = (RowKey, Row)>,
        limits: Limits,
    ) -> Result<Self, InvalidSnapshotError> {
        let mut rows_by_kind = RowsByKind::default();
        for (key, row) in rows {
            rows_by_kind.add_row(key, row)?;
        }
        rows_by_kind.assemble(&limits)
    }
}

/// The rows of a snapshot grouped by kind, so that the state can be rebuilt in dependency order.
#[derive(Default)]
struct RowsByKind {
    meta: Option<Meta>,
    locks: BTreeMap<LockName, LockRow>,
    leases: BTreeMap<LeaseId, Box<Lease>>,
    sessions: BTreeMap<SessionId, Session>,
    with_request_id: BTreeMap<u64, TombstoneChunk>,
    without_request_id: BTreeMap<u64, TombstoneChunk>,
    values: BTreeMap<LockName, Box<ValueInfo>>,
    history: BTreeMap<u64, Vec<PastGrant>>,
    archive: BTreeMap<LockName, ArchiveRow>,
    waits: BTreeMap<LockName, WaitsRow>,
    record_revision: Option<Revision>,
    records: BTreeMap<RecordKey, Record>,
    accounts: BTreeMap<QuotaItem, AccountId>,
    deferred: BTreeMap<LockName, LeaseTime>,
    builds: BTreeMap<BuildSequence, LatestBuild>,
    thaws: BTreeMap<LockName, PendingThaw>,
    holders: BTreeMap<HolderId, HolderRow>,
    holder_delays: BTreeMap<HolderId, LeaseTime>,
    permit_limits: BTreeMap<LockName, u32>,
    minimums: BTreeMap<LockName, LeaseTime>,
    lock_delays: BTreeMap<LockName, LeaseTime>,
    ticks: BTreeMap<LockName, Box<TickRun>>,
    early_ticks: BTreeSet<LockName>,
}

fn invalid(description: impl Into<String>) -> InvalidSnapshotError {
    InvalidSnapshotError(description.into())
}

fn wrong_kind(key: &RowKey) -> InvalidSnapshotError {
    invalid(format!("{key:?} has a row of the wrong kind"))
}

impl RowsByKind {
    /// Adds a row, unless its version is unknown, its value does not suit its key, or its key is
    /// taken.
    fn add_row(&mut self, key: RowKey, row: Row) -> Result<(), InvalidSnapshotError> {
        if row.version != ROW_VERSION {
            return Err(invalid(format!(
                "a row has version {}, but this binary supports version {ROW_VERSION}",
                row.version
            )));
        }

        let is_duplicate = match (key, row.value) {
            (RowKey::Meta, RowValue::Meta(meta)) => self.meta.replace(meta).is_some(),
            (RowKey::Lock(name), RowValue::Lock(row)) => self.locks.insert(name, row).is_some(),
            (RowKey::Lease(id), RowValue::Lease(row)) => self.leases.insert(id, row).is_some(),
            (RowKey::Session(id), RowValue::Session(row)) => {
                self.sessions.insert(id, row).is_some()
            }
            (RowKey::RequestTombstones(number), RowValue::Chunk(row)) => {
                self.with_request_id.insert(number, row).is_some()
            }
            (RowKey::PlainTombstones(number), RowValue::Chunk(row)) => {
                self.without_request_id.insert(number, row).is_some()
            }
            (RowKey::Value(name), RowValue::Value(row)) => self.values.insert(name, row).is_some(),
            (RowKey::History(number), RowValue::History(row)) => {
                self.history.insert(number, row).is_some()
            }
            (RowKey::RecordRevision, RowValue::RecordRevision(row)) => {
                self.record_revision.replace(row).is_some()
            }
            (RowKey::Record(key), RowValue::Record(row)) => {
                self.records.insert(key, *row).is_some()
            }
            // Several kinds of key name an item that counts towards an account's quota.
            (key, RowValue::Account(row)) => {
                let item = key.counted().ok_or_else(|| wrong_kind(&key))?;
                self.accounts.insert(item, row).is_some()
            }
            (RowKey::DeferredGrants(name), RowValue::DeferredGrants(row)) => {
                self.deferred.insert(name, row).is_some()
            }
            (RowKey::Build(name), RowValue::Build(row)) => {
                self.builds.insert(BuildSequence { name, pipeline: None }, row).is_some()
            }
            (RowKey::PipelineBuild(sequence), RowValue::Build(row))
                if sequence.pipeline.is_some() =>
            {
                self.builds.insert(*sequence, row).is_some()
            }
            (RowKey::Thaw(name), RowValue::Thaw(row)) => self.thaws.insert(name, row).is_some(),
            (RowKey::Holder(id), RowValue::Holder(row)) => self.holders.insert(*id, row).is_some(),
            (RowKey::HolderDelay(id), RowValue::LockDelay(row)) => {
                self.holder_delays.insert(*id, row).is_some()
            }
            (RowKey::PermitLimit(name), RowValue::PermitLimit(row)) => {
                self.permit_limits.insert(name, row).is_some()
            }
            (RowKey::MinHold(name), RowValue::MinHold(row)) => {
                self.minimums.insert(name, row).is_some()
            }
            (RowKey::Archive(name), RowValue::Archive(row)) => {
                self.archive.insert(name, row).is_some()
            }
            (RowKey::LockDelay(name), RowValue::LockDelay(row)) => {
                self.lock_delays.insert(name, row).is_some()
            }
            (RowKey::Tick(name), RowValue::Tick(row)) => self.ticks.insert(name, row).is_some(),
            (RowKey::EarlyTick(name), RowValue::EarlyTick) => !self.early_ticks.insert(name),
            (RowKey::Waits(name), RowValue::Waits(row)) => self.waits.insert(name, row).is_some(),
            (key, _) => return Err(wrong_kind(&key)),
        };
        if is_duplicate { Err(invalid("duplicate row key")) } else { Ok(()) }
    }

    /// Builds the state from the rows, mostly through the operations that commands use.
    fn assemble(self, limits: &Limits) -> Result<Machine, InvalidSnapshotError> {
        let meta = self.meta.ok_or_else(|| invalid("the lease clock row is missing"))?;
        // The state depends on rules that this binary does not have.
        if meta.level > LEVEL {
            return Err(invalid(format!(
                "it was written at feature level {}, but this binary supports levels up to {LEVEL}",
                meta.level
            )));
        }
        let mut machine = Machine::with_meta(meta, limits);

        // Locks come first, because most other rows refer to one.
        machine.import_locks(self.locks);
        machine.import_parts(self.values, "a value refers", Machine::store_value)?;
        machine.import_builds(self.builds)?;
        machine.import_parts(self.permit_limits, "a row refers", Machine::store_permit_limit)?;
        machine.import_parts(self.minimums, "a row refers", Machine::store_min_hold)?;
        machine.import_parts(self.lock_delays, "a row refers", Machine::store_lock_delay)?;
        machine.import_parts(self.ticks, "a row refers", Machine::store_tick)?;
        machine.import_early_ticks(self.early_ticks)?;

        // These rows refer to no others.
        for (prefix, thaw) in self.thaws {
            machine.store_thaw(prefix, thaw);
        }
        let history = EndedGrants::from_rows(self.history, self.archive)
            .map_err(|number| invalid(format!("the history is corrupt at chunk {number}")))?;
        machine.load_history(history, EndedWaits::from_rows(self.waits));
        machine.import_records(self.records, self.record_revision.unwrap_or_default())?;

        // A lease needs its session or named holder, and `accounts` says to whose quota each lease,
        // session or other item counts, so those must exist.
        for (session_id, session) in self.sessions {
            machine.check_new_request(session.request_id)?;
            machine.add_session(session_id, session);
        }
        machine.import_holders_and_leases(self.holders, self.leases)?;
        machine.import_holder_delays(self.holder_delays)?;
        if let Some(item) = self.accounts.keys().find(|item| !machine.exists(item)) {
            return Err(invalid(format!("{item:?} counts toward a quota but does not exist")));
        }
        machine.load_accounts(self.accounts.into_iter());

        // A mark in `deferred` needs only its lock, but must precede the check for idle locks,
        // because a marked lock is not idle. Nothing would ever remove an idle one.
        machine.import_parts(self.deferred, "deferred grants refer", Machine::defer_grants)?;
        if let Some((name, _)) = machine.locks().iter().find(|(_, lock)| lock.is_idle()) {
            return Err(invalid(format!("lock {name} is stored but has no state")));
        }

        // Tombstones come last, because they must not have the id of anything that is live.
        machine.import_tombstones(LogKind::RequestTombstones, self.with_request_id)?;
        machine.import_tombstones(LogKind::PlainTombstones, self.without_request_id)?;

        // The operations above have marked their rows as changed, but they equal the imported rows.
        machine.mark_all_clean();
        Ok(machine)
    }
}

impl Machine {
    fn import_locks(&mut self, locks: BTreeMap<LockName, LockRow>) {
        for (name, row) in locks {
            let lock_slot = self.load_lock(&name, row.last_token, row.revision);
            if let Some(until) = row.closed_until {
                self.set_closed_until(lock_slot, &name, until);
            }
        }
    }

    /// Stores one optional part of each lock that has a row for it. `referrer` starts the error
    /// message for a row whose lock is missing.
    fn import_parts<T>(
        &mut self,
        rows: BTreeMap<LockName, T>,
        referrer: &str,
        store: fn(&mut Self, SlotId, &LockName, T),
    ) -> Result<(), InvalidSnapshotError> {
        for (name, row) in rows {
            let Some(lock_slot) = self.locks().find(&name) else {
                return Err(invalid(format!("{referrer} to the missing lock {name}")));
            };
            store(self, lock_slot, &name, row);
        }
        Ok(())
    }

    /// Stores the build numbers. Their accounts are imported later.
    fn import_builds(
        &mut self,
        builds: BTreeMap<BuildSequence, LatestBuild>,
    ) -> Result<(), InvalidSnapshotError> {
        for (sequence, latest) in builds {
            let Some(lock_slot) = self.locks().find(&sequence.name) else {
                let name = sequence.name;
                return Err(invalid(format!("a build number refers to the missing lock {name}")));
            };
            self.store_build(lock_slot, &sequence, latest, None);
        }
        Ok(())
    }

    fn import_early_ticks(
        &mut self,
        names: BTreeSet<LockName>,
    ) -> Result<(), InvalidSnapshotError> {
        for name in names {
            let lock_slot = self.last_tick(&name).and(self.locks().find(&name));
            let Some(lock_slot) = lock_slot else {
                return Err(invalid(format!("a row refers to the missing tick of {name}")));
            };
            self.set_tick_early(lock_slot, &name, true);
        }
        Ok(())
    }

    fn import_records(
        &mut self,
        records: BTreeMap<RecordKey, Record>,
        last_revision: Revision,
    ) -> Result<(), InvalidSnapshotError> {
        // A later write would reuse such a revision, which defeats compare-and-set.
        if let Some((key, _)) = records.iter().find(|(_, record)| record.revision > last_revision) {
            return Err(invalid(format!("record {key} has a revision that was never issued")));
        }
        self.load_records(SystemRecords::new(records, last_revision));
        Ok(())
    }

    /// Adds the named holders and all leases of a snapshot. Locks and sessions must have been
    /// imported, because the leases refer to them.
    fn import_holders_and_leases(
        &mut self,
        holders: BTreeMap<HolderId, HolderRow>,
        leases: BTreeMap<LeaseId, Box<Lease>>,
    ) -> Result<(), InvalidSnapshotError> {
        // A holder indexes its leases, so it has to exist before them.
        for id in holders.keys() {
            self.add_holder(id);
        }
        for (lease_id, lease) in leases {
            self.import_lease(lease_id, *lease)?;
        }

        // The deadline of a holder depends on its leases, so its row is stored after them.
        for (id, row) in holders {
            // A named holder ends with its last lease, so such a row is corrupt.
            if self.named_holders().get(&id).is_none_or(|holder| holder.len() == 0) {
                return Err(invalid(format!("named holder {} has no lease", id.name)));
            }
            self.store_holder(&id, row);
        }
        Ok(())
    }

    fn import_holder_delays(
        &mut self,
        delays: BTreeMap<HolderId, LeaseTime>,
    ) -> Result<(), InvalidSnapshotError> {
        for (id, until) in delays {
            if !self.store_holder_delay(&id, until) {
                let name = id.name;
                return Err(invalid(format!(
                    "a lock-delay refers to the missing named holder {name}"
                )));
            }
        }
        Ok(())
    }

    /// Adds a stored lease, unless it contradicts the other rows. Locks, sessions and named holders
    /// must have been imported, so a lock that has to be created here was missing.
    fn import_lease(
        &mut self,
        lease_id: LeaseId,
        mut lease: Lease,
    ) -> Result<(), InvalidSnapshotError> {
        if lease.link().is_some_and(|link| !self.named_holders().contains_key(&link.holder)) {
            return Err(invalid(format!("lease {lease_id:?} refers to a missing named holder")));
        }

        // All leases of a lock share one allocation for its name.
        let lookup = self.find_or_insert_lock(&lease.name);
        if lookup.is_new {
            let name = lease.name;
            return Err(invalid(format!("lease {lease_id:?} refers to the missing lock {name}")));
        }
        lease.name = lookup.name;

        self.check_new_request(lease.request_id())?;
        if lease.session_id().is_some_and(|session_id| self.sessions().get(session_id).is_none()) {
            return Err(invalid(format!("lease {lease_id:?} refers to a missing session")));
        }
        // New fencing tokens continue from the ceiling, so this one would be granted a second time
        // (P2 in `docs/guarantees.md`).
        if lease.token() > Some(self.token_ceiling()) {
            return Err(invalid(format!(
                "lease {lease_id:?} has a fencing token above the ceiling"
            )));
        }

        if !self.load_lease(lease_id, LeaseEntry { lock: lookup.lock, lease }) {
            return Err(invalid(format!(
                "lease {lease_id:?} conflicts with the holders or the queue of its lock"
            )));
        }
        Ok(())
    }

    /// Rejects a request id that an earlier row has too.
    fn check_new_request(&self, request_id: Option<RequestId>) -> Result<(), InvalidSnapshotError> {
        if self.by_request(request_id).is_some() {
            return Err(invalid("duplicate request ID"));
        }
        Ok(())
    }

    /// Loads and indexes one log of tombstones, which record how leases and sessions ended.
    fn import_tombstones(
        &mut self,
        kind: LogKind,
        chunks: BTreeMap<u64, TombstoneChunk>,
    ) -> Result<(), InvalidSnapshotError> {
        let log = TombstoneLog::from_rows(chunks)
            .map_err(|number| invalid(format!("{kind:?} is corrupt at chunk {number}")))?;
        let numbers = (log.first..).take(log.chunks.len());
        self.load_tombstones(kind, log);

        // Index one tombstone at a time, so that each is checked against all earlier ones.
        for number in numbers {
            let Some(chunk) = self.dedup().log(kind).chunk(number).must_exist().cloned() else {
                break;
            };
            // An offset fits into 8 bits, because `from_rows` rejects a larger chunk.
            for (tombstone, offset) in chunk.iter().zip(0..=u8::MAX) {
                if tombstone.request_id().is_some() != (kind == LogKind::RequestTombstones) {
                    return Err(wrong_kind(&kind.row_key(number)));
                }
                self.check_new_request(tombstone.request_id())?;

                let is_id_taken = match tombstone.effect() {
                    RequestEffect::Created(subject) => self.is_known(subject),
                    // An operation on a named holder creates no lease. Its request id identifies
                    // its result, and shares one namespace with lease ids.
                    RequestEffect::HolderResult(request_id) => self.is_lease_id(request_id),
                };
                if is_id_taken {
                    return Err(invalid(
                        "a tombstone is duplicated, or its lease or session still exists",
                    ));
                }
                self.index_loaded_tombstone(TombstonePos::new(kind, number, offset));
            }
        }
        Ok(())
    }
}
