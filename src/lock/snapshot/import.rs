//! Rebuilds the state and its indexes from rows, and rejects inconsistent rows.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use crate::machine::{Machine, PendingThaw};
use crate::snapshot::export::{
    InvalidSnapshotError, Lease, LockRow, Meta, ROW_VERSION, Row, RowKey, RowValue, Session,
    TombstoneChunk,
};
use crate::state::deadlines::DeadlineKind;
use crate::state::dedup::TombstoneLog;
use crate::state::history::{ArchiveRow, EndedGrants, PastGrant};
use crate::state::lock_table::{LatestBuild, LockExtras};
use crate::state::named_holder_table::HolderRow;
use crate::state::quota_usage::QuotaItem;
use crate::state::session_table::OpenedSession;
use crate::state::system_records::{Record, SystemRecords};
use crate::state::tables::LeaseEntry;
use crate::state::thaw_queue::ThawQueue;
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
        let mut parts = RowsByKind::default();
        for (key, row) in rows {
            parts.add_row(key, row)?;
        }
        parts.assemble(limits)
    }
}

/// The rows of a snapshot grouped by kind, so that the state can be rebuilt in dependency order.
#[derive(Default)]
struct RowsByKind {
    meta: Option<Meta>,
    locks: BTreeMap<LockName, LockRow>,
    leases: BTreeMap<LeaseId, Box<Lease>>,
    sessions: BTreeMap<SessionId, Session>,
    answers: BTreeMap<u64, TombstoneChunk>,
    recent: BTreeMap<u64, TombstoneChunk>,
    values: BTreeMap<LockName, Box<ValueInfo>>,
    history: BTreeMap<u64, Vec<PastGrant>>,
    archive: BTreeMap<LockName, ArchiveRow>,
    record_revision: Option<Revision>,
    records: BTreeMap<RecordKey, Record>,
    accounts: BTreeMap<QuotaItem, AccountId>,
    deferred: BTreeMap<LockName, LeaseTime>,
    builds: BTreeMap<LockName, LatestBuild>,
    thaws: BTreeMap<LockName, PendingThaw>,
    holders: BTreeMap<HolderId, HolderRow>,
    holder_delays: BTreeMap<HolderId, LeaseTime>,
    permit_limits: BTreeMap<LockName, u32>,
    minimums: BTreeMap<LockName, LeaseTime>,
    lock_delays: BTreeMap<LockName, LeaseTime>,
    ticks: BTreeMap<LockName, Box<TickRun>>,
}

fn other_kind(key: &RowKey) -> InvalidSnapshotError {
    InvalidSnapshotError(format!("{key:?} has a row of the wrong kind"))
}

impl RowsByKind {
    fn add_row(&mut self, key: RowKey, row: Row) -> Result<(), InvalidSnapshotError> {
        if row.version != ROW_VERSION {
            return Err(InvalidSnapshotError(format!(
                "a row has version {}, but this binary supports version {ROW_VERSION}",
                row.version
            )));
        }
        let twice = match (key, row.value) {
            (RowKey::Meta, RowValue::Meta(meta)) => self.meta.replace(meta).is_some(),
            (RowKey::Lock(name), RowValue::Lock(row)) => self.locks.insert(name, row).is_some(),
            (RowKey::Lease(id), RowValue::Lease(row)) => self.leases.insert(id, row).is_some(),
            (RowKey::Session(id), RowValue::Session(row)) => {
                self.sessions.insert(id, row).is_some()
            }
            (RowKey::Answers(no), RowValue::Chunk(row)) => self.answers.insert(no, row).is_some(),
            (RowKey::Recent(no), RowValue::Chunk(row)) => self.recent.insert(no, row).is_some(),
            (RowKey::Value(name), RowValue::Value(row)) => self.values.insert(name, row).is_some(),
            (RowKey::History(no), RowValue::History(row)) => self.history.insert(no, row).is_some(),
            (RowKey::RecordRevision, RowValue::RecordRevision(row)) => {
                self.record_revision.replace(row).is_some()
            }
            (RowKey::Record(key), RowValue::Record(row)) => {
                self.records.insert(key, *row).is_some()
            }
            (key, RowValue::Account(row)) => {
                let counted = key.counted().ok_or_else(|| other_kind(&key))?;
                self.accounts.insert(counted, row).is_some()
            }
            (RowKey::PutOff(name), RowValue::PutOff(row)) => {
                self.deferred.insert(name, row).is_some()
            }
            (RowKey::Build(name), RowValue::Build(row)) => self.builds.insert(name, row).is_some(),
            (RowKey::Thaw(name), RowValue::Thaw(row)) => self.thaws.insert(name, row).is_some(),
            (RowKey::Holder(id), RowValue::Holder(row)) => self.holders.insert(*id, row).is_some(),
            (RowKey::HolderDelay(id), RowValue::LockDelay(row)) => {
                self.holder_delays.insert(*id, row).is_some()
            }
            (RowKey::PermitLimit(name), RowValue::PermitLimit(row)) => {
                self.permit_limits.insert(name, row).is_some()
            }
            (RowKey::Minimum(name), RowValue::Minimum(row)) => {
                self.minimums.insert(name, row).is_some()
            }
            (RowKey::Archive(name), RowValue::Archive(row)) => {
                self.archive.insert(name, row).is_some()
            }
            (RowKey::LockDelay(name), RowValue::LockDelay(row)) => {
                self.lock_delays.insert(name, row).is_some()
            }
            (RowKey::Tick(name), RowValue::Tick(row)) => self.ticks.insert(name, row).is_some(),
            (key, _) => return Err(other_kind(&key)),
        };
        if twice { Err(InvalidSnapshotError("duplicate row key".to_string())) } else { Ok(()) }
    }

    fn assemble(self, limits: Limits) -> Result<Machine, InvalidSnapshotError> {
        let meta = self
            .meta
            .ok_or_else(|| InvalidSnapshotError("the lease clock row is missing".to_string()))?;
        if meta.level > LEVEL {
            return Err(InvalidSnapshotError(format!(
                "it was written at feature level {}, but this binary supports levels up to {LEVEL}",
                meta.level
            )));
        }
        let mut machine = Machine::with_limits(limits);
        machine.level = meta.level;
        machine.clock = meta.clock;
        machine.token_last = meta.token_last;
        machine.revision = meta.revision;
        machine.dirty.meta = Some(meta);
        for (name, row) in self.locks {
            if let Some(closed_until) = row.closed_until {
                machine.deadlines.add(closed_until, DeadlineKind::Lock(name.clone()));
                machine.closed_count = machine.closed_count.saturating_add(1);
            }
            let slot_id = machine.table.locks.find_or_insert(&name).lock;
            if let Some(lock) = machine.table.locks.at_mut(slot_id) {
                lock.record_token(row.last_token);
                lock.revision = row.revision;
                lock.update_extras(|extras| extras.closed_until = row.closed_until);
            }
        }
        machine.restore_values_and_builds(self.values, self.builds)?;
        machine
            .restore_field(self.permit_limits, |extras, limit| extras.new_limit = Some(limit))?;
        machine.restore_field(self.minimums, |extras, until| extras.minimum_until = Some(until))?;
        machine
            .restore_field(self.lock_delays, |extras, until| extras.delay_until = Some(until))?;
        machine.restore_ticks(self.ticks)?;
        machine.thaws = ThawQueue::new(self.thaws);
        machine.history = EndedGrants::from_rows(self.history, self.archive).map_err(|number| {
            InvalidSnapshotError(format!("the history is corrupt at chunk {number}"))
        })?;
        let kept = self.records;
        let revision = self.record_revision.unwrap_or_default();
        if let Some((key, _)) = kept.iter().find(|(_, record)| record.revision > revision) {
            return Err(InvalidSnapshotError(format!(
                "record {key} has a revision that was never issued"
            )));
        }
        machine.records = SystemRecords::new(kept, revision);
        for (session_id, session) in self.sessions {
            machine.restore_session(session_id, session)?;
        }
        machine.restore_leases(self.holders, self.leases)?;
        machine.restore_holder_delays(self.holder_delays)?;
        if let Some(item) = self.accounts.keys().find(|item| !machine.exists(item)) {
            return Err(InvalidSnapshotError(format!(
                "{item:?} counts toward a quota but does not exist"
            )));
        }
        machine.accounts = machine.recount(self.accounts.into_iter());
        machine.restore_deferred(self.deferred)?;
        if let Some((name, _)) = machine.table.locks.iter().find(|(_, lock)| lock.is_idle()) {
            return Err(InvalidSnapshotError(format!("lock {name} is stored but has no state")));
        }
        machine.restore_log(LogKind::Answers, self.answers)?;
        machine.restore_log(LogKind::Recent, self.recent)?;
        Ok(machine)
    }
}

impl Machine {
    fn restore_values_and_builds(
        &mut self,
        values: BTreeMap<LockName, Box<ValueInfo>>,
        builds: BTreeMap<LockName, LatestBuild>,
    ) -> Result<(), InvalidSnapshotError> {
        self.value_count = values.len();
        self.build_count = builds.len();
        for (name, value) in values {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(InvalidSnapshotError(format!(
                    "a value refers to the missing lock {name}"
                )));
            };
            lock.update_extras(|extras| extras.value = Some(value));
        }
        for (name, newest) in builds {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(InvalidSnapshotError(format!(
                    "a build number refers to the missing lock {name}"
                )));
            };
            lock.change_builds(|builds| builds.newest = Some(newest));
            self.deadlines.add(newest.kept_until, DeadlineKind::Build(name));
        }
        Ok(())
    }

    fn restore_ticks(
        &mut self,
        ticks: BTreeMap<LockName, Box<TickRun>>,
    ) -> Result<(), InvalidSnapshotError> {
        self.tick_count = ticks.len();
        for (name, run) in &ticks {
            self.deadlines.add(run.kept_until, DeadlineKind::Tick(name.clone()));
        }
        self.restore_field(ticks, |extras, run| extras.tick = Some(run))
    }

    /// Sets one field of each lock that has a row for it.
    fn restore_field<T>(
        &mut self,
        rows: BTreeMap<LockName, T>,
        set: fn(&mut LockExtras, T),
    ) -> Result<(), InvalidSnapshotError> {
        for (name, row) in rows {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(InvalidSnapshotError(format!(
                    "a row refers to the missing lock {name}"
                )));
            };
            lock.update_extras(|extras| set(extras, row));
        }
        Ok(())
    }

    fn restore_deferred(
        &mut self,
        deferred: BTreeMap<LockName, LeaseTime>,
    ) -> Result<(), InvalidSnapshotError> {
        for (name, since) in deferred {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(InvalidSnapshotError(format!(
                    "deferred grants refer to the missing lock {name}"
                )));
            };
            lock.update_extras(|extras| extras.deferred_at = Some(since));
            self.deadlines.deferred.insert((since, name));
        }
        Ok(())
    }

    fn restore_session(
        &mut self,
        session_id: SessionId,
        session: Session,
    ) -> Result<(), InvalidSnapshotError> {
        self.check_new_request(session.request_id)?;
        self.dedup.begin_session(session.request_id, session_id);
        self.deadlines.add(session.deadline, DeadlineKind::Session(session_id));
        let opened = OpenedSession { session, leases: BTreeSet::new() };
        self.sessions.open.insert(session_id, opened);
        Ok(())
    }

    fn restore_leases(
        &mut self,
        holders: BTreeMap<HolderId, HolderRow>,
        leases: BTreeMap<LeaseId, Box<Lease>>,
    ) -> Result<(), InvalidSnapshotError> {
        for (id, row) in &holders {
            self.table.named.entry(id.clone()).or_default().row = *row;
        }
        for (lease_id, lease) in leases {
            if lease.link().is_some_and(|link| !holders.contains_key(&link.holder)) {
                return Err(InvalidSnapshotError(format!(
                    "lease {lease_id:?} refers to a missing named holder"
                )));
            }
            self.restore_lease(lease_id, *lease)?;
        }
        for id in holders.into_keys() {
            if self.table.named.get(&id).is_none_or(|holder| holder.len() == 0) {
                return Err(InvalidSnapshotError(format!("named holder {} has no lease", id.name)));
            }
            self.index_holder(&id);
        }
        Ok(())
    }

    fn restore_holder_delays(
        &mut self,
        delays: BTreeMap<HolderId, LeaseTime>,
    ) -> Result<(), InvalidSnapshotError> {
        for (id, until) in delays {
            let Some(holder) = self.table.named.get_mut(&id) else {
                return Err(InvalidSnapshotError(format!(
                    "a lock-delay refers to the missing named holder {}",
                    id.name
                )));
            };
            holder.delay_until = Some(until);
        }
        Ok(())
    }

    fn restore_lease(
        &mut self,
        lease_id: LeaseId,
        mut lease: Lease,
    ) -> Result<(), InvalidSnapshotError> {
        // All leases of a lock share one allocation for its name.
        if self.table.locks.find(&lease.name).is_none() {
            return Err(InvalidSnapshotError(format!(
                "lease {lease_id:?} refers to the missing lock {}",
                lease.name
            )));
        }
        let lookup = self.table.locks.find_or_insert(&lease.name);
        lease.name = lookup.name;
        self.check_new_request(lease.request_id())?;
        if let Some(session_id) = lease.session_id()
            && !self.sessions.join(session_id, lease_id)
        {
            return Err(InvalidSnapshotError(format!(
                "lease {lease_id:?} refers to a missing session"
            )));
        }
        if lease.token() > Some(self.token_last) {
            return Err(InvalidSnapshotError(format!(
                "lease {lease_id:?} has a fencing token above the ceiling"
            )));
        }
        if !self.table.insert(lease_id, LeaseEntry { lock: lookup.lock, lease }) {
            return Err(InvalidSnapshotError(format!(
                "lease {lease_id:?} conflicts with the holders or the queue of its lock"
            )));
        }
        if let Some(slot_id) = self.table.leases.find(lease_id) {
            self.deadlines.follow(&self.table.leases, slot_id);
        }
        Ok(())
    }

    fn check_new_request(&self, request_id: Option<RequestId>) -> Result<(), InvalidSnapshotError> {
        match self.by_request(request_id) {
            Some(_) => Err(InvalidSnapshotError("duplicate request ID".to_string())),
            None => Ok(()),
        }
    }

    fn restore_log(
        &mut self,
        kind: LogKind,
        chunks: BTreeMap<u64, TombstoneChunk>,
    ) -> Result<(), InvalidSnapshotError> {
        let log = TombstoneLog::from_rows(chunks).map_err(|number| {
            InvalidSnapshotError(format!("{kind:?} is corrupt at chunk {number}"))
        })?;
        let chunks = (log.first..).take(log.kept.len());
        *self.dedup.log_mut(kind) = log;
        for chunk in chunks {
            let Some(tombstones) = self.dedup.log(kind).chunk(chunk).cloned() else { break };
            for (tombstone, offset) in tombstones.iter().zip(0..=u8::MAX) {
                if tombstone.request_id().is_some() != (kind == LogKind::Answers) {
                    return Err(other_kind(&kind.row_key(chunk)));
                }
                self.check_new_request(tombstone.request_id())?;
                let is_taken = match tombstone.effect() {
                    RequestEffect::Created(subject) => self.is_known(subject),
                    RequestEffect::HolderResult(request_id) => self.is_lease_id(request_id),
                };
                if is_taken {
                    return Err(InvalidSnapshotError(
                        "a tombstone is duplicated, or its lease or session still exists"
                            .to_string(),
                    ));
                }
                self.dedup.index_tombstone(TombstonePos::new(kind, chunk, offset));
            }
        }
        Ok(())
    }
}
