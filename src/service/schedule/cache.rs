//! This node's parsed copy of the scheduled freezes.
//!
//! A freeze file sends one request for each of up to 500 schedules. If each request parsed all
//! stored schedules, applying the file would take quadratic time. The cache parses a record again
//! only after it has changed.
//!
//! Nothing invalidates the cache. Every access compares it with the state machine, so it also
//! follows changes that produce no outcome, such as an installed snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oarlock_core::ids::{LockName, RecordKey, Revision};
use oarlock_core::machine::Machine;
use oarlock_core::system_records::Record;

use crate::replicator::Replicator;
use crate::schedule::calendar::Window;
use crate::schedule::scheduled_freeze::{ScheduleStatus, ScheduledFreeze};
use crate::schedule::{is_held, key_of, read};

/// Maximum time for which the result of a calendar is reused, because the system's time zone
/// database can change.
const WINDOW_CACHED_MS_MAX: u64 = 60_000;

/// The scheduled freezes of the local state, parsed on demand.
#[derive(Default)]
pub(crate) struct ScheduleCache(Mutex<Schedules>);

impl ScheduleCache {
    /// Returns the schedules of the current state. The guard blocks other readers.
    pub(crate) fn current(&self, replicator: &dyn Replicator) -> MutexGuard<'_, Schedules> {
        let mut schedules = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let changes = replicator.with_machine(|machine| schedules.take_changes(machine));

        // Parse outside the state machine's lock, because no entry can be applied while it is held.
        for (id, record) in changes {
            schedules.remove(&id);
            if let Some(record) = record {
                schedules.insert(id, &record);
            }
        }
        schedules
    }
}

/// All scheduled freezes, with the indexes that a request to create one needs.
#[derive(Default)]
pub(crate) struct Schedules {
    by_id: BTreeMap<String, Arc<StoredSchedule>>,
    /// The holder name, the frozen name and the id of each schedule that has a holder name.
    by_holder: BTreeSet<(String, LockName, String)>,
    /// The number of schedules by the name of the identity that created them.
    count_by_creator: BTreeMap<String, usize>,
    /// The revision and the number of all system records at the last access. A deletion changes
    /// only the number.
    version: Option<(Revision, u64)>,
}

impl Schedules {
    pub(crate) fn get(&self, id: &str) -> Option<Arc<StoredSchedule>> {
        self.by_id.get(id).cloned()
    }

    /// Returns all schedules, ordered by id.
    pub(crate) fn all(&self) -> Vec<Arc<StoredSchedule>> {
        self.by_id.values().cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn count_made_by(&self, identity: &str) -> usize {
        self.count_by_creator.get(identity).copied().unwrap_or(0)
    }

    /// Returns the stored schedule that `schedule` [replaces](ScheduledFreeze::replaces).
    pub(crate) fn replaced_by(&self, schedule: &ScheduledFreeze) -> Option<Arc<StoredSchedule>> {
        // Only a schedule of a named holder can replace another.
        let holder_name = schedule.holder()?;

        // Different identities can use the same holder name, so there may be multiple candidates.
        let lower_bound = (holder_name.to_owned(), schedule.covers.clone(), String::new());
        self.by_holder
            .range(lower_bound..)
            .take_while(|(holder, covers, _)| holder == holder_name && *covers == schedule.covers)
            .filter_map(|(_, _, id)| self.get(id))
            .find(|stored| schedule.replaces(&stored.plan))
    }

    /// Advances `version`, and returns the id and the record of each schedule that differs from
    /// the cache. The record is `None` after a deletion.
    fn take_changes(&mut self, machine: &Machine) -> Vec<(String, Option<Record>)> {
        // The number of records is part of the version, because a deletion does not change the
        // revision.
        let record_count = machine.fills().records.used;
        let version = (machine.record_revision(), record_count);
        let cached_version = self.version.replace(version);
        if cached_version == Some(version) {
            return Vec::new();
        }

        // Collect the schedules that may have changed. `records_changed_since` includes the
        // deletions at `revision` itself.
        let prefix = key_of("");
        let changed_keys =
            cached_version.and_then(|(revision, _)| machine.records_changed_since(revision));
        let candidate_ids: BTreeSet<&str> = if let Some(keys) = changed_keys {
            keys.filter_map(|key| key.as_str().strip_prefix(&prefix)).collect()
        } else {
            // The state machine lists only recent changes, and none from before a snapshot. Any
            // stored schedule may be new, and any cached one may have been deleted.
            let records = machine.cluster_records(&prefix);
            let stored_ids = records.filter_map(|(key, _)| key.as_str().strip_prefix(&prefix));
            stored_ids.chain(self.by_id.keys().map(String::as_str)).collect()
        };

        let mut changes = Vec::new();
        for id in candidate_ids {
            let key = RecordKey::new(&key_of(id)).ok();
            let record = key.and_then(|key| machine.cluster_record(&key));
            let cached_revision = self.by_id.get(id).map(|stored| stored.revision);
            if record.map(|record| record.revision) != cached_revision {
                changes.push((id.to_owned(), record.cloned()));
            }
        }
        changes
    }

    /// Adds a schedule to all indexes, unless its record is malformed.
    fn insert(&mut self, id: String, record: &Record) {
        let Some(plan) = read(record) else { return };

        if let Some(holder) = plan.holder() {
            self.by_holder.insert((holder.to_owned(), plan.covers.clone(), id.clone()));
        }
        if let Some(creator) = &plan.maker {
            *self.count_by_creator.entry(creator.clone()).or_default() += 1;
        }

        let stored =
            StoredSchedule { plan, revision: record.revision, cached_window: Mutex::default() };
        self.by_id.insert(id, Arc::new(stored));
    }

    /// Removes a schedule from all indexes, if it is cached.
    fn remove(&mut self, id: &str) {
        let Some(stored) = self.by_id.remove(id) else { return };
        let plan = &stored.plan;

        if let Some(holder) = plan.holder() {
            self.by_holder.remove(&(holder.to_owned(), plan.covers.clone(), id.to_owned()));
        }
        // An identity without schedules has no entry.
        if let Some(creator) = &plan.maker
            && let Some(count) = self.count_by_creator.remove(creator)
            && count > 1
        {
            self.count_by_creator.insert(creator.clone(), count - 1);
        }
    }
}

/// A scheduled freeze as parsed from one revision of its record.
pub(crate) struct StoredSchedule {
    pub(crate) plan: ScheduledFreeze,
    pub(crate) revision: Revision,
    cached_window: Mutex<CachedWindow>,
}

/// The result of evaluating the calendar of a schedule.
#[derive(Default)]
struct CachedWindow {
    /// The wall clock times for which the result holds.
    valid_ms: Range<u64>,
    /// The window that contains all of these times, if any.
    window: Option<Window>,
}

impl StoredSchedule {
    /// Returns the status at `now_ms`. Metrics need it for every schedule, so the calendar is not
    /// evaluated again until a window starts or ends.
    pub(crate) fn status(&self, replicator: &dyn Replicator, now_ms: u64) -> ScheduleStatus {
        let current_window = self.current_window(now_ms);
        self.plan.status_in(current_window, now_ms, |lease_id| is_held(replicator, lease_id))
    }

    fn current_window(&self, now_ms: u64) -> Option<Window> {
        let mut cached = self.cached_window.lock().unwrap_or_else(PoisonError::into_inner);
        if !cached.valid_ms.contains(&now_ms) {
            let next_change_ms = self.plan.next_change(now_ms).unwrap_or(u64::MAX);
            let until_ms = next_change_ms.min(now_ms.saturating_add(WINDOW_CACHED_MS_MAX));
            let window = self.plan.current_window(now_ms);
            *cached = CachedWindow { valid_ms: now_ms..until_ms, window };
        }
        cached.window
    }
}
