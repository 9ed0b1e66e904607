//! Serializes the state as key-value rows, either completely or only the dirty ones.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::slab::SlotId;
use crate::machine::{Machine, PendingThaw};
use crate::must_exist::MustExist;
use crate::state::builds::LatestBuild;
use crate::state::history::{ArchiveRow, PastGrant, WaitsRow};
use crate::state::lock_table::{BuildSequence, Lock, LockExtras};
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
    /// Of [`RowKey::RequestTombstones`] and [`RowKey::PlainTombstones`].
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
    /// [`RowKey::ValueAccount`], [`RowKey::HolderAccount`], [`RowKey::TickAccount`],
    /// [`RowKey::BuildAccount`] and [`RowKey::PipelineBuildAccount`].
    Account(AccountId),
    /// Of [`RowKey::DeferredGrants`]: the time at which the grants were deferred.
    DeferredGrants(LeaseTime),
    /// Of [`RowKey::Build`] and [`RowKey::PipelineBuild`].
    Build(LatestBuild),
    /// Of [`RowKey::Thaw`].
    Thaw(PendingThaw),
    /// Of [`RowKey::Holder`].
    Holder(HolderRow),
    /// Of [`RowKey::PermitLimit`].
    PermitLimit(u32),
    /// Of [`RowKey::MinHold`]: when that hold is over.
    MinHold(LeaseTime),
    /// Of [`RowKey::Archive`].
    Archive(ArchiveRow),
    /// Of [`RowKey::LockDelay`] and [`RowKey::HolderDelay`]: when that delay is over.
    LockDelay(LeaseTime),
    /// Of [`RowKey::Tick`].
    Tick(Box<TickRun>),
    /// Of [`RowKey::EarlyTick`], which has no content.
    EarlyTick,
    /// Of [`RowKey::Waits`].
    Waits(WaitsRow),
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
        let mut changes = Vec::new();
        if let Some(meta) = self.take_dirty_meta() {
            changes.push((RowKey::Meta, Some(row(RowValue::Meta(meta)))));
        }
        changes.extend(self.take_some_changes(usize::MAX));
        changes
    }

    /// Drains at most `at_most` dirty rows, and never the [`Meta`] row.
    ///
    /// Log entries may be applied between calls. A store that writes the results in order, followed
    /// by the result of [`Self::take_changes`], has exactly the state at that last call.
    pub fn take_some_changes(&mut self, at_most: usize) -> Vec<(RowKey, Option<Row>)> {
        let dirty = self.take_dirty_keys(at_most);

        // A deleted item has no slot.
        let locks = dirty.locks.into_iter().map(|(name, lock_slot)| {
            let lock = lock_slot.and_then(|lock_slot| self.locks().at(lock_slot).must_exist());
            (RowKey::Lock(name), lock.map(|lock| row(lock_row(lock))))
        });
        let leases = dirty.leases.into_iter().map(|(lease_id, lease_slot)| {
            let lease = lease_slot.and_then(|lease_slot| self.leases().at(lease_slot).must_exist());
            (RowKey::Lease(lease_id), lease.map(|lease| row(lease_row(lease))))
        });
        let others = dirty.others.into_iter().map(|key| {
            let value = self.row_value(&key);
            (key, value.map(row))
        });
        let mut changes: Vec<_> = locks.chain(leases).chain(others).collect();

        // In key order, the archive lies among the other rows.
        let archive = dirty.archive.into_iter().map(|(name, slot_id)| {
            let value = slot_id.and_then(|slot_id| self.archive_row(slot_id).must_exist());
            (RowKey::Archive(name), value.map(row))
        });
        let mut archive = archive.peekable();
        if let Some((first_key, _)) = archive.peek() {
            let position = changes.partition_point(|(key, _)| key < first_key);
            changes.splice(position..position, archive);
        }
        changes
    }

    fn archive_row(&self, slot_id: SlotId) -> Option<RowValue> {
        self.history().archive.row_at(slot_id).cloned().map(RowValue::Archive)
    }

    /// Returns all rows of the state, in key order.
    pub fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let meta = (RowKey::Meta, RowValue::Meta(self.meta()));
        let locks =
            self.locks().iter().map(|(name, lock)| (RowKey::Lock(name.clone()), lock_row(lock)));
        let leases = self.leases().iter().map(|(id, lease)| (RowKey::Lease(id), lease_row(lease)));
        let others = self.other_keys().filter_map(|key| {
            let value = self.row_value(&key).must_exist()?;
            Some((key, value))
        });

        let values = core::iter::once(meta).chain(locks).chain(leases).chain(others);
        values.map(|(key, value)| (key, row(value)))
    }

    /// Returns the keys of all rows other than `Meta`, locks and leases, in order.
    pub(crate) fn other_keys(&self) -> impl Iterator<Item = RowKey> {
        // The row `RecordRevision` exists only after the first write of a system record.
        let has_record_revision = self.records().revision > Revision(0);
        let holders = self.named_holders();
        let delayed_holders = holders.iter().filter(|(_, holder)| holder.delay_until.is_some());

        // These locks have grants that are deferred to an `Advance`. Their index is ordered by
        // time, and the rows by name.
        let mut deferred: Vec<LockName> =
            self.deadlines().deferred.iter().map(|(_, name)| name.clone()).collect();
        deferred.sort_unstable();

        // The list follows the variants of `RowKey`. Each release has appended its own, so the
        // accounts appear in five places. The groups are boxed, because the compiler would generate
        // a chain of this length again for every caller.
        let groups: [Box<dyn Iterator<Item = RowKey> + Send>; _] = [
            Box::new(self.sessions().open.keys().copied().map(RowKey::Session)),
            Box::new(self.chunk_keys(LogKind::RequestTombstones)),
            Box::new(self.chunk_keys(LogKind::PlainTombstones)),
            Box::new(self.names_with(|lock| lock.extras().value.is_some()).map(RowKey::Value)),
            Box::new(self.history().ring.numbered().map(|(number, _)| RowKey::History(number))),
            Box::new(has_record_revision.then_some(RowKey::RecordRevision).into_iter()),
            Box::new(self.records().by_key.keys().cloned().map(RowKey::Record)),
            Box::new(self.account_keys(|item| {
                !matches!(item, QuotaItem::Holder(_) | QuotaItem::Tick(_) | QuotaItem::Build(_))
            })),
            Box::new(deferred.into_iter().map(RowKey::DeferredGrants)),
            Box::new(self.names_with(|lock| lock.newest_build(None).is_some()).map(RowKey::Build)),
            Box::new(self.thaws().by_prefix.keys().cloned().map(RowKey::Thaw)),
            Box::new(holders.keys().map(|id| RowKey::Holder(id.clone().into()))),
            Box::new(self.account_keys(|item| matches!(item, QuotaItem::Holder(_)))),
            Box::new(
                self.names_with(|lock| lock.extras().new_limit.is_some()).map(RowKey::PermitLimit),
            ),
            Box::new(
                self.names_with(|lock| lock.extras().minimum_until.is_some()).map(RowKey::MinHold),
            ),
            Box::new(
                self.history().archive.iter_from("").map(|(name, _)| RowKey::Archive(name.clone())),
            ),
            Box::new(
                self.names_with(|lock| lock.extras().delay_until.is_some()).map(RowKey::LockDelay),
            ),
            Box::new(self.names_with(|lock| lock.extras().tick.is_some()).map(RowKey::Tick)),
            Box::new(self.account_keys(|item| matches!(item, QuotaItem::Tick(_)))),
            Box::new(delayed_holders.map(|(id, _)| RowKey::HolderDelay(id.clone().into()))),
            Box::new(self.account_keys(
                |item| matches!(item, QuotaItem::Build(sequence) if sequence.pipeline.is_none()),
            )),
            Box::new(self.pipeline_build_keys()),
            Box::new(self.account_keys(
                |item| matches!(item, QuotaItem::Build(sequence) if sequence.pipeline.is_some()),
            )),
            Box::new(self.names_with(|lock| lock.extras().is_tick_early).map(RowKey::EarlyTick)),
            Box::new(self.ended_waits().iter_from("").map(|(name, _)| RowKey::Waits(name.clone()))),
        ];
        groups.into_iter().flatten()
    }

    fn pipeline_build_keys(&self) -> impl Iterator<Item = RowKey> {
        self.locks().iter().flat_map(|(name, lock)| {
            let pipelines = lock.stored_builds().filter_map(|(pipeline, _)| pipeline);
            pipelines.map(|pipeline| RowKey::of_build(BuildSequence::new(name, Some(pipeline))))
        })
    }

    fn chunk_keys(&self, kind: LogKind) -> impl Iterator<Item = RowKey> {
        self.dedup().log(kind).numbered().map(move |(number, _)| kind.row_key(number))
    }

    fn account_keys(&self, is_selected: fn(&QuotaItem) -> bool) -> impl Iterator<Item = RowKey> {
        let items = self.accounts().charged.keys();
        items.filter(move |item| is_selected(item)).map(RowKey::account_of)
    }

    fn names_with(&self, has_row: fn(&Lock) -> bool) -> impl Iterator<Item = LockName> {
        self.locks().iter().filter(move |(_, lock)| has_row(lock)).map(|(name, _)| name.clone())
    }

    /// Returns the current content of a row, or `None` if the state has no such row.
    fn row_value(&self, key: &RowKey) -> Option<RowValue> {
        match key {
            RowKey::Meta => Some(RowValue::Meta(self.meta())),
            RowKey::Lease(id) => self.leases().get(id).map(|lease| lease_row(lease)),
            RowKey::Session(id) => self.sessions().get(*id).cloned().map(RowValue::Session),
            RowKey::Holder(id) => Some(RowValue::Holder(self.named_holders().get(id)?.row)),
            RowKey::HolderDelay(id) => {
                self.named_holders().get(id)?.delay_until.map(RowValue::LockDelay)
            }
            RowKey::Thaw(prefix) => self.thaws().by_prefix.get(prefix).cloned().map(RowValue::Thaw),

            RowKey::Lock(name) => self.locks().get(name).map(lock_row),
            RowKey::Value(name) => self.extras_of(name)?.value.clone().map(RowValue::Value),
            RowKey::Build(name) => self.locks().get(name)?.newest_build(None).map(RowValue::Build),
            RowKey::PipelineBuild(sequence) => {
                let lock = self.locks().get(&sequence.name)?;
                lock.newest_build(sequence.pipeline.as_ref()).map(RowValue::Build)
            }
            RowKey::EarlyTick(name) => {
                self.extras_of(name)?.is_tick_early.then_some(RowValue::EarlyTick)
            }
            RowKey::Tick(name) => self.extras_of(name)?.tick.clone().map(RowValue::Tick),
            RowKey::PermitLimit(name) => self.extras_of(name)?.new_limit.map(RowValue::PermitLimit),
            RowKey::MinHold(name) => self.extras_of(name)?.minimum_until.map(RowValue::MinHold),
            RowKey::LockDelay(name) => self.extras_of(name)?.delay_until.map(RowValue::LockDelay),
            RowKey::DeferredGrants(name) => {
                self.extras_of(name)?.deferred_at.map(RowValue::DeferredGrants)
            }

            // Tombstones, the history and system records.
            RowKey::RequestTombstones(number) => {
                self.dedup().with_request_id.chunk(*number).cloned().map(RowValue::Chunk)
            }
            RowKey::PlainTombstones(number) => {
                self.dedup().without_request_id.chunk(*number).cloned().map(RowValue::Chunk)
            }
            RowKey::History(number) => {
                self.history().ring.chunk(*number).cloned().map(RowValue::History)
            }
            RowKey::Archive(name) => self.archive_row(self.history().archive.find(name)?),
            RowKey::Waits(name) => self.ended_waits().row(name).cloned().map(RowValue::Waits),
            RowKey::Record(key) => {
                Some(RowValue::Record(Box::new(self.cluster_record(key)?.clone())))
            }
            RowKey::RecordRevision => {
                // This row exists only after the first write of a system record.
                let revision = self.records().revision;
                if revision > Revision(0) { Some(RowValue::RecordRevision(revision)) } else { None }
            }

            // Each of these rows names the account whose quota pays for one item.
            RowKey::LeaseAccount(_)
            | RowKey::SessionAccount(_)
            | RowKey::ClosedAccount(_)
            | RowKey::ValueAccount(_)
            | RowKey::HolderAccount(_)
            | RowKey::TickAccount(_)
            | RowKey::BuildAccount(_)
            | RowKey::PipelineBuildAccount(_) => {
                self.charged_to(&key.counted().must_exist()?).map(RowValue::Account)
            }
        }
    }

    fn extras_of(&self, name: &LockName) -> Option<&LockExtras> {
        self.locks().get(name).map(Lock::extras)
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
