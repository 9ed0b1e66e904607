//! Serializes the state as key-value rows, either completely or only the dirty ones.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::machine::{Machine, PendingThaw};
use crate::state::dirty_rows::DirtyRows;
use crate::state::history::{ArchiveRow, PastGrant};
use crate::state::lock_table::{LatestBuild, Lock, LockExtras};
use crate::state::quota_usage::QuotaItem;
use crate::state::system_records::Record;
use crate::state::tombstone_index::LogKind;
use crate::types::feature_level::LEVEL;
use crate::types::ids::{AccountId, LockName, Revision, Token};
use crate::types::outcome::{TickRun, ValueInfo};
use crate::types::time::LeaseTime;

pub use crate::state::lease::Lease;
pub use crate::state::named_holder_table::HolderRow;
pub use crate::state::row_key::{Meta, RowKey};
pub use crate::state::session_table::Session;
pub use crate::state::tombstone::TombstoneChunk;

/// The row format version that this binary writes, and the only one that it reads.
pub const ROW_VERSION: u8 = 1;

/// The versioned value of one key-value row of the serialized state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// [`ROW_VERSION`]. The first field, so that a reader checks it before it decodes anything
    /// else.
    pub version: u8,
    /// The content of the row. Its variant matches the key's.
    pub value: RowValue,
}

/// The content of a row. Persisted: append variants, never reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowValue {
    /// Of [`RowKey::Meta`].
    Meta(Meta),
    /// Of [`RowKey::Lock`].
    Lock(LockRow),
    /// Of [`RowKey::Lease`].
    Lease(Box<Lease>),
    /// Of [`RowKey::Session`].
    Session(Session),
    /// Of [`RowKey::Answers`] and [`RowKey::Recent`].
    Chunk(TombstoneChunk),
    /// Of [`RowKey::Value`].
    Value(Box<ValueInfo>),
    /// Of [`RowKey::History`].
    History(Vec<PastGrant>),
    /// Of [`RowKey::RecordRevision`].
    RecordRevision(Revision),
    /// Of [`RowKey::Record`].
    Record(Box<Record>),
    /// Of [`RowKey::LeaseAccount`], [`RowKey::SessionAccount`], [`RowKey::ClosedAccount`],
    /// [`RowKey::ValueAccount`], [`RowKey::HolderAccount`], [`RowKey::TickAccount`] and
    /// [`RowKey::BuildAccount`].
    Account(AccountId),
    /// Of [`RowKey::PutOff`]: the time at which the grants were deferred.
    PutOff(LeaseTime),
    /// Of [`RowKey::Build`].
    Build(LatestBuild),
    /// Of [`RowKey::Thaw`].
    Thaw(PendingThaw),
    /// Of [`RowKey::Holder`].
    Holder(HolderRow),
    /// Of [`RowKey::PermitLimit`].
    PermitLimit(u32),
    /// Of [`RowKey::Minimum`]: when that hold is over.
    Minimum(LeaseTime),
    /// Of [`RowKey::Archive`].
    Archive(ArchiveRow),
    /// Of [`RowKey::LockDelay`] and [`RowKey::HolderDelay`]: when that delay is over.
    LockDelay(LeaseTime),
    /// Of [`RowKey::Tick`].
    Tick(Box<TickRun>),
}

/// The persisted fields of a lock that cannot be derived from its leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRow {
    pub(crate) last_token: Option<Token>,
    pub(crate) revision: Revision,
    pub(crate) closed_until: Option<LeaseTime>,
}

/// The rows do not form a valid state. The string describes the inconsistency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidSnapshotError(pub String);

impl fmt::Display for InvalidSnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the stored state is invalid: {}", self.0)
    }
}

impl core::error::Error for InvalidSnapshotError {}

/// Whether any of these rows was written by a newer release, so that this binary cannot validate
/// them.
pub fn is_newer(rows: &[(RowKey, Row)]) -> bool {
    rows.iter().any(|(_, row)| match &row.value {
        RowValue::Meta(meta) => meta.level > LEVEL,
        _ => row.version > ROW_VERSION,
    })
}

impl Machine {
    /// Drains all dirty rows, in key order. `None` marks a deletion, possibly of a row that was
    /// never written.
    pub fn take_changes(&mut self) -> Vec<(RowKey, Option<Row>)> {
        let mut dirty = Vec::new();
        let meta = self.meta();
        if self.dirty.meta.replace(meta) != Some(meta) {
            dirty.push((RowKey::Meta, Some(row(RowValue::Meta(meta)))));
        }
        dirty.extend(self.take_some_changes(usize::MAX));
        dirty
    }

    /// Drains at most `at_most` dirty rows, and never the [`Meta`] row.
    ///
    /// Log entries may be applied between calls. A store that writes the results in order, followed
    /// by the result of [`Self::take_changes`], has exactly the state at that last call.
    pub fn take_some_changes(&mut self, at_most: usize) -> Vec<(RowKey, Option<Row>)> {
        let locks = self.dirty.locks.take(at_most);
        let left = at_most.saturating_sub(locks.len());
        let leases = self.dirty.leases.take(left);
        let others = self.dirty.take(left.saturating_sub(leases.len()));
        let locks = locks.into_iter().map(|(name, slot_id)| {
            let lock = slot_id.and_then(|slot_id| self.table.locks.at(slot_id));
            (RowKey::Lock(name), lock.map(|lock| row(lock_row(lock))))
        });
        let leases = leases.into_iter().map(|(lease_id, slot_id)| {
            let lease = slot_id.and_then(|slot_id| self.table.leases.at(slot_id));
            (RowKey::Lease(lease_id), lease.map(|lease| row(lease_row(lease))))
        });
        let others = others.into_iter().map(|key| (key.clone(), self.row_value(&key).map(row)));
        locks.chain(leases).chain(others).collect()
    }

    /// Marks every row as dirty, to populate an empty store.
    pub fn mark_all(&mut self) {
        let mut dirty = DirtyRows::default();
        for (name, _) in self.table.locks.iter() {
            if let Some(slot_id) = self.table.locks.find(name) {
                dirty.locks.changed(slot_id, name);
            }
        }
        for (lease_id, _) in self.table.leases.iter() {
            if let Some(slot_id) = self.table.leases.find(lease_id) {
                dirty.leases.changed(slot_id, &lease_id);
            }
        }
        for key in self.other_keys() {
            dirty.changed(key);
        }
        self.dirty = dirty;
    }

    /// Returns the number of dirty rows, excluding the [`Meta`] row.
    pub fn changed_row_count(&self) -> usize {
        self.dirty.len()
    }

    /// Returns all rows of the state, in key order.
    pub fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let locks = self.table.locks.iter();
        let leases = self.table.leases.iter();
        let others = self.other_keys().filter_map(|key| Some((key.clone(), self.row_value(&key)?)));
        core::iter::once((RowKey::Meta, RowValue::Meta(self.meta())))
            .chain(locks.map(|(name, lock)| (RowKey::Lock(name.clone()), lock_row(lock))))
            .chain(leases.map(|(id, lease)| (RowKey::Lease(id), lease_row(lease))))
            .chain(others)
            .map(|(key, value)| (key, row(value)))
    }

    /// Returns the keys of all rows other than `Meta`, locks and leases, in order.
    fn other_keys(&self) -> impl Iterator<Item = RowKey> {
        let chunks =
            |kind: LogKind| self.dedup.log(kind).numbered().map(move |(no, _)| kind.row_key(no));
        let sessions = self.sessions.open.keys().copied().map(RowKey::Session);
        let accounts = self.accounts.charged.keys().map(RowKey::account_of);
        let is_of_holder = |key: &RowKey| matches!(key, RowKey::HolderAccount(_));
        let is_of_tick = |key: &RowKey| matches!(key, RowKey::TickAccount(_));
        let is_of_build = |key: &RowKey| matches!(key, RowKey::BuildAccount(_));
        let is_early =
            move |key: &RowKey| !is_of_holder(key) && !is_of_tick(key) && !is_of_build(key);
        let has_build =
            |extras: &LockExtras| extras.builds.as_ref().is_some_and(|it| it.newest.is_some());
        let mut deferred: Vec<LockName> =
            self.deadlines.deferred.iter().map(|(_, name)| name.clone()).collect();
        deferred.sort_unstable();
        let delayed = self.table.named.iter().filter(|(_, holder)| holder.delay_until.is_some());
        sessions
            .chain(chunks(LogKind::Answers))
            .chain(chunks(LogKind::Recent))
            .chain(self.names_with(|extras| extras.value.is_some()).map(RowKey::Value))
            .chain(self.history.ring.numbered().map(|(number, _)| RowKey::History(number)))
            .chain((self.records.revision > Revision(0)).then_some(RowKey::RecordRevision))
            .chain(self.records.kept.keys().cloned().map(RowKey::Record))
            .chain(accounts.clone().filter(is_early))
            .chain(deferred.into_iter().map(RowKey::PutOff))
            .chain(self.names_with(has_build).map(RowKey::Build))
            .chain(self.thaws.kept.keys().cloned().map(RowKey::Thaw))
            .chain(self.table.named.keys().map(|id| RowKey::Holder(id.clone().into())))
            .chain(accounts.clone().filter(is_of_holder))
            .chain(self.names_with(|extras| extras.new_limit.is_some()).map(RowKey::PermitLimit))
            .chain(self.names_with(|extras| extras.minimum_until.is_some()).map(RowKey::Minimum))
            .chain(self.history.archive.all().map(|(name, _)| RowKey::Archive(name.clone())))
            .chain(self.names_with(|extras| extras.delay_until.is_some()).map(RowKey::LockDelay))
            .chain(self.names_with(|extras| extras.tick.is_some()).map(RowKey::Tick))
            .chain(accounts.clone().filter(is_of_tick))
            .chain(delayed.map(|(id, _)| RowKey::HolderDelay(id.clone().into())))
            .chain(accounts.filter(is_of_build))
    }

    fn names_with(&self, has: fn(&LockExtras) -> bool) -> impl Iterator<Item = LockName> {
        let locks = self.table.locks.iter();
        locks.filter(move |(_, lock)| has(lock.extras())).map(|(name, _)| name.clone())
    }

    fn meta(&self) -> Meta {
        Meta {
            level: self.level,
            clock: self.clock,
            token_last: self.token_last,
            revision: self.revision,
        }
    }

    fn row_value(&self, key: &RowKey) -> Option<RowValue> {
        let chunk = |kind: LogKind, number| {
            self.dedup.log(kind).chunk(number).cloned().map(RowValue::Chunk)
        };
        let account = |counted: QuotaItem| {
            self.accounts.charged.get(&counted).copied().map(RowValue::Account)
        };
        match key {
            RowKey::Meta => Some(RowValue::Meta(self.meta())),
            RowKey::Lock(name) => self.table.locks.get(name).map(lock_row),
            RowKey::Lease(id) => self.table.leases.get(id).map(|lease| lease_row(lease)),
            RowKey::Session(id) => self.sessions.get(*id).cloned().map(RowValue::Session),
            RowKey::Answers(number) => chunk(LogKind::Answers, *number),
            RowKey::Recent(number) => chunk(LogKind::Recent, *number),
            RowKey::Value(name) => {
                self.table.locks.get(name)?.extras().value.clone().map(RowValue::Value)
            }
            RowKey::History(number) => {
                self.history.ring.chunk(*number).cloned().map(RowValue::History)
            }
            RowKey::Archive(name) => self.history.archive.row(name).cloned().map(RowValue::Archive),
            RowKey::RecordRevision => {
                let given = Some(self.records.revision).filter(|last| *last > Revision(0));
                given.map(RowValue::RecordRevision)
            }
            RowKey::Record(key) => {
                Some(RowValue::Record(Box::new(self.cluster_record(key)?.clone())))
            }
            RowKey::LeaseAccount(lease_id) => account(QuotaItem::Lease(*lease_id)),
            RowKey::SessionAccount(session_id) => account(QuotaItem::Session(*session_id)),
            RowKey::ClosedAccount(name) => account(QuotaItem::Closed(name.clone())),
            RowKey::ValueAccount(name) => account(QuotaItem::Value(name.clone())),
            RowKey::HolderAccount(id) => account(QuotaItem::Holder(id.clone())),
            RowKey::Holder(id) => self.table.named.get(id).map(|it| RowValue::Holder(it.row)),
            RowKey::HolderDelay(id) => {
                self.table.named.get(id)?.delay_until.map(RowValue::LockDelay)
            }
            RowKey::PermitLimit(name) => {
                self.table.locks.get(name)?.extras().new_limit.map(RowValue::PermitLimit)
            }
            RowKey::Minimum(name) => {
                self.table.locks.get(name)?.extras().minimum_until.map(RowValue::Minimum)
            }
            RowKey::LockDelay(name) => self.lock_delay_until(name).map(RowValue::LockDelay),
            RowKey::Tick(name) => {
                self.table.locks.get(name)?.extras().tick.clone().map(RowValue::Tick)
            }
            RowKey::TickAccount(name) => account(QuotaItem::Tick(name.clone())),
            RowKey::BuildAccount(name) => account(QuotaItem::Build(name.clone())),
            RowKey::PutOff(name) => {
                self.table.locks.get(name)?.extras().deferred_at.map(RowValue::PutOff)
            }
            RowKey::Build(name) => self.table.locks.get(name)?.newest_build().map(RowValue::Build),
            RowKey::Thaw(covered) => self.thaws.kept.get(covered).cloned().map(RowValue::Thaw),
        }
    }
}

fn row(value: RowValue) -> Row {
    Row { version: ROW_VERSION, value }
}

fn lease_row(lease: &Lease) -> RowValue {
    RowValue::Lease(Box::new(lease.clone()))
}

fn lock_row(lock: &Lock) -> RowValue {
    RowValue::Lock(LockRow {
        last_token: lock.last_token(),
        revision: lock.revision,
        closed_until: lock.extras().closed_until,
    })
}
