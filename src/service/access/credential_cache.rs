//! The credentials of the cluster as one node knows them.
//!
//! They are records of the replicated state. The cache reads a record again only after it
//! changed, so a call pays for a few atomic loads, and a new token for no other one. The standard
//! lock here is never held across an await.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use oarlock_core::ids::{RecordKey, RecordValue, Revision};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use tokio::sync::watch;

use crate::access::caller::Identity;
use crate::auth::credential::{Credential, RECORDS};
use crate::auth::index::CredentialIndex;
use crate::replicator::Replicator;

/// All credentials at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Credentials {
    pub(crate) index: CredentialIndex,
    pub(crate) identities: BTreeMap<String, Arc<Identity>>,
    /// When credentials expire, with their ids.
    pub(crate) expiries: BTreeSet<(LeaseTime, String)>,
    /// The revision of the records that were read; `None` before the first read.
    revision: Option<Revision>,
}

/// The records of credentials that a cache has to read.
struct StaleRecords {
    /// `None` for one that was deleted.
    records: Vec<(RecordKey, Option<RecordValue>)>,
    /// Whether these are all records, because the state cannot tell which ones changed.
    are_all: bool,
    revision: Revision,
}

impl StaleRecords {
    /// Only copies the records, because reading their texts would hold up log entries.
    fn since(seen: Option<Revision>, machine: &Machine) -> Self {
        let changed = seen.and_then(|seen| machine.records_changed_since(seen));
        let are_all = changed.is_none();
        let keys: Vec<&RecordKey> = match changed {
            Some(keys) => keys.filter(|key| key.as_str().starts_with(RECORDS)).collect(),
            None => machine.cluster_records(RECORDS).map(|(key, _)| key).collect(),
        };
        let value = |key| machine.cluster_record(key).map(|record| record.value.clone());
        let records = keys.into_iter().map(|key| (key.clone(), value(key))).collect();
        Self { records, are_all, revision: machine.record_revision() }
    }
}

impl Credentials {
    fn read(&mut self, stale: &StaleRecords) {
        let former = if stale.are_all { std::mem::take(self).identities } else { BTreeMap::new() };
        for (key, value) in &stale.records {
            let id = key.as_str().strip_prefix(RECORDS).unwrap_or_default();
            let before = self.identities.remove(id).or_else(|| former.get(id).cloned());
            if let Some(at) = before.as_ref().and_then(|it| it.credential.expires_at) {
                self.expiries.remove(&(at, id.to_owned()));
            }
            let text = value.as_ref().map(RecordValue::as_bytes);
            let Some(credential) = self.index.set(key.as_str(), text) else { continue };
            self.expiries.extend(credential.expires_at.map(|at| (at, id.to_owned())));
            let usage = before.map(|identity| Arc::clone(&identity.usage)).unwrap_or_default();
            self.identities.insert(id.to_owned(), Arc::new(Identity { credential, usage }));
        }
        self.revision = Some(stale.revision);
    }
}

pub(crate) struct CredentialCache<R> {
    replicator: Arc<R>,
    /// Whether callers need a credential even if the cluster has none yet.
    always_required: bool,
    required: AtomicBool,
    /// Counts changes of records, from 1; `seen` is the count at the last refresh.
    changes: AtomicU64,
    seen: AtomicU64,
    current: RwLock<Arc<Credentials>>,
    /// Wakes streams, whose credential may be revoked.
    changed_tx: watch::Sender<()>,
    /// Revision of the records at the last look for a snapshot.
    revision: AtomicU64,
    /// Their number at that look, because a deletion gives no revision.
    count: AtomicU64,
}

/// The revision and the number of all records. Every change of a record changes one of them.
fn revision_and_count(machine: &Machine) -> (u64, u64) {
    (machine.record_revision().0, machine.fills().records.used)
}

impl<R: Replicator> CredentialCache<R> {
    pub(crate) fn new(replicator: Arc<R>, always_required: bool) -> Self {
        let (revision, count) = replicator.with_machine(revision_and_count);
        Self {
            replicator,
            always_required,
            required: AtomicBool::new(always_required),
            changes: AtomicU64::new(1),
            seen: AtomicU64::new(0),
            current: RwLock::default(),
            changed_tx: watch::Sender::new(()),
            revision: AtomicU64::new(revision),
            count: AtomicU64::new(count),
        }
    }

    /// Whether callers need a credential: always, or as soon as the cluster has one.
    pub(crate) fn is_required(&self) -> bool {
        self.refresh();
        self.required.load(Ordering::Acquire)
    }

    pub(crate) fn current(&self) -> Arc<Credentials> {
        self.refresh();
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The credentials, also with what a snapshot has just brought.
    pub(crate) fn latest(&self) -> Arc<Credentials> {
        self.detect_snapshot();
        self.current()
    }

    /// The credential with that id, even if it has expired.
    pub(crate) fn credential(&self, id: &str) -> Option<Arc<Credential>> {
        self.current().identities.get(id).map(|it| Arc::clone(&it.credential))
    }

    /// The first expiry of a credential after that time.
    pub(crate) fn next_expiry(&self, after: LeaseTime) -> Option<LeaseTime> {
        let current = self.current();
        let later = (LeaseTime(after.0.saturating_add(1)), String::new());
        current.expiries.range(later..).next().map(|(at, _)| *at)
    }

    /// Called with the outcomes of every applied entry.
    pub(crate) fn applied(&self, outcomes: &[Outcome]) {
        if outcomes.iter().any(|outcome| matches!(outcome, Outcome::RecordPut(_))) {
            self.mark_changed();
        }
    }

    /// Notices records that came with a snapshot, which reports no outcomes.
    pub(crate) fn detect_snapshot(&self) {
        let (revision, count) = self.replicator.with_machine(revision_and_count);
        let former_revision = self.revision.swap(revision, Ordering::AcqRel);
        let former_count = self.count.swap(count, Ordering::AcqRel);
        if (former_revision, former_count) != (revision, count) {
            self.mark_changed();
        }
    }

    fn mark_changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.wake_streams();
    }

    /// Makes every stream check whether its credential is still valid.
    pub(crate) fn wake_streams(&self) {
        self.changed_tx.send_replace(());
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed_tx.subscribe()
    }

    /// Reads the records that changed. Concurrent callers wait for one of them to do it.
    fn refresh(&self) {
        if self.seen.load(Ordering::Acquire) == self.changes.load(Ordering::Acquire) {
            return;
        }
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let changes = self.changes.load(Ordering::Acquire);
        if self.seen.load(Ordering::Acquire) == changes {
            return;
        }
        let stale = self.replicator.with_machine(|it| StaleRecords::since(current.revision, it));
        // This copies the credentials only if a caller looks at them right now.
        Arc::make_mut(&mut current).read(&stale);
        self.required.store(self.always_required || !current.index.is_empty(), Ordering::Release);
        self.seen.store(changes, Ordering::Release);
    }
}
