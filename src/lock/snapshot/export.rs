//! Converts the whole state to rows. `parts` builds it from them.
//!
//! All replicated state has rows. What follows from other rows (queues, holders, deadlines,
//! indexes) has none and is rebuilt. Rows are persisted and sent in snapshots. Each row carries a
//! version, and a build rejects versions that it does not know.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::changes::Changes;
use crate::end_index::LogKind;
use crate::history::{ArchiveRow, PastGrant};
use crate::ids::{AccountId, LockName, Revision, Token};
use crate::level::LEVEL;
use crate::locks::{Lock, Newest, Rare};
use crate::machine::{Machine, Thaw};
use crate::outcome::{TickRun, ValueInfo};
use crate::records::Record;
use crate::time::LeaseTime;
use crate::usage::Counted;

pub use crate::holder_table::HolderRow;
pub use crate::lease::Lease;
pub use crate::requests::Answer;
pub use crate::row_key::{Meta, RowKey};
pub use crate::session_table::Session;

/// The version of the rows that this build writes, and the only one that it reads.
pub const ROW_VERSION: u8 = 1;

/// One row.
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
    Chunk(Vec<Answer>),
    /// Of [`RowKey::Value`].
    Value(Box<ValueInfo>),
    /// Of [`RowKey::History`].
    History(Vec<PastGrant>),
    /// Of [`RowKey::RecordRevision`].
    RecordRevision(Revision),
    /// Of [`RowKey::Record`].
    Record(Box<Record>),
    /// Of [`RowKey::LeaseAccount`], [`RowKey::SessionAccount`], [`RowKey::ClosedAccount`],
    /// [`RowKey::ValueAccount`], [`RowKey::HolderAccount`] and [`RowKey::TickAccount`].
    Account(AccountId),
    /// Of [`RowKey::PutOff`]: since when.
    PutOff(LeaseTime),
    /// Of [`RowKey::Build`].
    Build(Newest),
    /// Of [`RowKey::Thaw`].
    Thaw(Thaw),
    /// Of [`RowKey::Holder`].
    Holder(HolderRow),
    /// Of [`RowKey::PermitLimit`].
    PermitLimit(u32),
    /// Of [`RowKey::Minimum`]: when that hold is over.
    Minimum(LeaseTime),
    /// Of [`RowKey::Archive`].
    Archive(ArchiveRow),
    /// Of [`RowKey::LockDelay`]: when that delay is over.
    LockDelay(LeaseTime),
    /// Of [`RowKey::Tick`].
    Tick(Box<TickRun>),
}

/// The part of a lock that does not follow from its leases. Persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRow {
    pub(crate) last_token: Option<Token>,
    pub(crate) revision: Revision,
    pub(crate) closed_until: Option<LeaseTime>,
}

/// The rows are not the image of a machine. The text says what is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadImage(pub String);

impl fmt::Display for BadImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the rows are not a valid image: {}", self.0)
    }
}

impl core::error::Error for BadImage {}

/// Whether a newer build wrote some of these rows, so that this one cannot judge them.
pub fn is_newer(rows: &[(RowKey, Row)]) -> bool {
    rows.iter().any(|(_, row)| match &row.value {
        RowValue::Meta(meta) => meta.level > LEVEL,
        _ => row.version > ROW_VERSION,
    })
}

impl Machine {
    /// The rows that changed since the last call, in key order. `None` marks a deletion, possibly
    /// of a row that was never written.
    pub fn take_changes(&mut self) -> Vec<(RowKey, Option<Row>)> {
        let mut changes = Vec::new();
        let meta = self.meta();
        if self.changes.meta.replace(meta) != Some(meta) {
            changes.push((RowKey::Meta, Some(row(RowValue::Meta(meta)))));
        }
        changes.extend(self.take_some_changes(usize::MAX));
        changes
    }

    /// Takes at most `at_most` changed rows, and never the row of the clock. If a store applies the
    /// results of several such calls in order, and then that of [`Self::take_changes`], it has the
    /// state at that last call, whatever was applied in between.
    pub fn take_some_changes(&mut self, at_most: usize) -> Vec<(RowKey, Option<Row>)> {
        let locks = self.changes.locks.take(at_most);
        let left = at_most.saturating_sub(locks.len());
        let leases = self.changes.leases.take(left);
        let others = self.changes.take(left.saturating_sub(leases.len()));
        let locks = locks.into_iter().map(|(name, place)| {
            let lock = place.and_then(|place| self.table.locks.at(place));
            (RowKey::Lock(name), lock.map(|lock| row(lock_row(lock))))
        });
        let leases = leases.into_iter().map(|(lease_id, place)| {
            let lease = place.and_then(|place| self.table.leases.at(place));
            (RowKey::Lease(lease_id), lease.map(|lease| row(lease_row(lease))))
        });
        let others = others.into_iter().map(|key| (key.clone(), self.row_value(&key).map(row)));
        locks.chain(leases).chain(others).collect()
    }

    /// Marks every row as changed, for a store that has to begin anew.
    pub fn mark_all(&mut self) {
        let mut changes = Changes::default();
        for (name, _) in self.table.locks.iter() {
            if let Some(place) = self.table.locks.find(name) {
                changes.locks.changed(place, name);
            }
        }
        for (lease_id, _) in self.table.leases.iter() {
            if let Some(place) = self.table.leases.find(lease_id) {
                changes.leases.changed(place, &lease_id);
            }
        }
        for key in self.other_keys() {
            changes.changed(key);
        }
        self.changes = changes;
    }

    /// How many rows the next [`Self::take_changes`] returns, without the clock's.
    pub fn changed_row_count(&self) -> usize {
        self.changes.len()
    }

    /// The rows of the whole state, in key order.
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

    /// The keys of all rows but the clock's and those of locks and leases, in order.
    fn other_keys(&self) -> impl Iterator<Item = RowKey> {
        let chunks =
            |kind: LogKind| self.memory.log(kind).numbered().map(move |(no, _)| kind.row_key(no));
        let sessions = self.sessions.open.keys().copied().map(RowKey::Session);
        let accounts = self.accounts.charged.keys().map(RowKey::account_of);
        let is_of_holder = |key: &RowKey| matches!(key, RowKey::HolderAccount(_));
        let is_of_tick = |key: &RowKey| matches!(key, RowKey::TickAccount(_));
        let has_build = |rare: &Rare| rare.builds.as_ref().is_some_and(|it| it.newest.is_some());
        let mut put_off: Vec<LockName> =
            self.deadlines.put_off.iter().map(|(_, name)| name.clone()).collect();
        put_off.sort_unstable();
        sessions
            .chain(chunks(LogKind::Answers))
            .chain(chunks(LogKind::Recent))
            .chain(self.names_with(|rare| rare.value.is_some()).map(RowKey::Value))
            .chain(self.history.ring.numbered().map(|(number, _)| RowKey::History(number)))
            .chain((self.records.revision > Revision(0)).then_some(RowKey::RecordRevision))
            .chain(self.records.kept.keys().cloned().map(RowKey::Record))
            .chain(accounts.clone().filter(move |key| !is_of_holder(key) && !is_of_tick(key)))
            .chain(put_off.into_iter().map(RowKey::PutOff))
            .chain(self.names_with(has_build).map(RowKey::Build))
            .chain(self.thaws.kept.keys().cloned().map(RowKey::Thaw))
            .chain(self.table.named.keys().map(|id| RowKey::Holder(id.clone().into())))
            .chain(accounts.clone().filter(is_of_holder))
            .chain(self.names_with(|rare| rare.new_limit.is_some()).map(RowKey::PermitLimit))
            .chain(self.names_with(|rare| rare.minimum_until.is_some()).map(RowKey::Minimum))
            .chain(self.history.archive.all().map(|(name, _)| RowKey::Archive(name.clone())))
            .chain(self.names_with(|rare| rare.delay_until.is_some()).map(RowKey::LockDelay))
            .chain(self.names_with(|rare| rare.tick.is_some()).map(RowKey::Tick))
            .chain(accounts.filter(is_of_tick))
    }

    fn names_with(&self, has: fn(&Rare) -> bool) -> impl Iterator<Item = LockName> {
        let locks = self.table.locks.iter();
        locks.filter(move |(_, lock)| has(lock.rare())).map(|(name, _)| name.clone())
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
            self.memory.log(kind).chunk(number).cloned().map(RowValue::Chunk)
        };
        let account =
            |counted: Counted| self.accounts.charged.get(&counted).copied().map(RowValue::Account);
        match key {
            RowKey::Meta => Some(RowValue::Meta(self.meta())),
            RowKey::Lock(name) => self.table.locks.get(name).map(lock_row),
            RowKey::Lease(id) => self.table.leases.get(id).map(|lease| lease_row(lease)),
            RowKey::Session(id) => self.sessions.get(*id).cloned().map(RowValue::Session),
            RowKey::Answers(number) => chunk(LogKind::Answers, *number),
            RowKey::Recent(number) => chunk(LogKind::Recent, *number),
            RowKey::Value(name) => {
                self.table.locks.get(name)?.rare().value.clone().map(RowValue::Value)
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
            RowKey::LeaseAccount(lease_id) => account(Counted::Lease(*lease_id)),
            RowKey::SessionAccount(session_id) => account(Counted::Session(*session_id)),
            RowKey::ClosedAccount(name) => account(Counted::Closed(name.clone())),
            RowKey::ValueAccount(name) => account(Counted::Value(name.clone())),
            RowKey::HolderAccount(id) => account(Counted::Holder(id.clone())),
            RowKey::Holder(id) => self.table.named.get(id).map(|it| RowValue::Holder(it.row)),
            RowKey::PermitLimit(name) => {
                self.table.locks.get(name)?.rare().new_limit.map(RowValue::PermitLimit)
            }
            RowKey::Minimum(name) => {
                self.table.locks.get(name)?.rare().minimum_until.map(RowValue::Minimum)
            }
            RowKey::LockDelay(name) => self.lock_delay_until(name).map(RowValue::LockDelay),
            RowKey::Tick(name) => {
                self.table.locks.get(name)?.rare().tick.clone().map(RowValue::Tick)
            }
            RowKey::TickAccount(name) => account(Counted::Tick(name.clone())),
            RowKey::PutOff(name) => {
                self.table.locks.get(name)?.rare().put_off_at.map(RowValue::PutOff)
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
        closed_until: lock.rare().closed_until,
    })
}
