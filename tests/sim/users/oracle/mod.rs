//! The oracle of the users. It checks what each client is told and believes, at that moment, against
//! the log, which `holds` summarizes:
//!
//! | Module | Promise |
//! |---|---|
//! | `beliefs` | A grant is in the log, and lasts until its client's local deadline. |
//! | `exclusion` | Protected work never overlaps. |
//! | `rejections` | "Held" and "not applied" are true. |
//! | `effects` | A write is applied as often as its responses allow. |
//! | `calls` | The retries of the Rust client never apply one call twice. |
//! | `overwrites` | No write of a shared key is late, or is applied twice. |
//! | `versions` | No earlier request undoes an acknowledged write. |
//! | `availability` | A job that can reach a working quorum keeps its lock and its queue position. |
//! | `reads` | A read or a watch shows the holders that the log has. |
//! | `ordinary` | Without a fault, no request fails or takes a needless step. |
//! | `runs` | The history shows no success for a job that did not run. |
//! | `tasks` | No task disappears from a queue before it has run. |
//! | `leftovers` | Nothing is held or queued for a client that has finished or gone. |
//!
//! `beliefs`, `exclusion`, `overwrites` and `versions` have the limits in `late_requests`, for which the network
//! tells when a node could see a disconnect.

mod availability;
mod beliefs;
mod calls;
mod effects;
mod exclusion;
mod holds;
mod late_requests;
mod leftovers;
mod ordinary;
mod overwrites;
mod reads;
mod rejections;
mod runs;
mod tasks;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

pub(super) use exclusion::Work;
pub(super) use holds::{Hold, HoldId};

use super::wire::{Request, Response, UNDOCUMENTED_ERROR};
use crate::cluster::Cluster;
use crate::fault_coverage::FaultCoverage;
use crate::faults::ordinary::Conditions;
use crate::invariants::Entry;
use crate::oracle::Oracle;
use crate::trace::{Now, Trace, lock};

pub(super) struct UserOracle {
    now: Now,
    trace: Trace,
    coverage: FaultCoverage,
    /// The oracle of the run, which keeps the first violation.
    run_oracle: Arc<Mutex<Oracle>>,
    /// Set if the run has these conditions instead of faults.
    ordinary: Option<Conditions>,
    /// Whether jitter has made a write miss its deadline.
    has_late_write: bool,
    holds: holds::Holds,
    beliefs: BTreeMap<HoldId, beliefs::Belief>,
    workers: exclusion::Workers,
    /// The lock and the id of each poller whose acquire was not applied.
    rejected: BTreeSet<(String, String)>,
    /// The owners of the jobs whose acquire has failed as not applied, and when.
    rejected_jobs: BTreeMap<String, u64>,
    /// The timeout of each job's client, by owner.
    timeouts_ms: BTreeMap<String, u64>,
    /// The reasons of the force releases that are in the log, or were reported as not applied.
    used_reasons: BTreeSet<String>,
    counters: BTreeMap<String, effects::Counter>,
    overwrites: overwrites::Overwrites,
    by_name: late_requests::RequestCopies,
    /// The copies of each write that may have been applied, by register and version.
    attempts: BTreeMap<(String, u64), u64>,
    writes: Vec<versions::AcknowledgedWrite>,
    /// The numbers that clients have drawn, by key.
    numbers: BTreeSet<(&'static str, u64)>,
    /// The fencing tokens with which a scheduled job has started to work.
    started_runs: BTreeSet<u64>,
    tasks: tasks::Tasks,
    queues: availability::Queues,
    leftovers: leftovers::Leftovers,
    /// It shows what a client retries if the run does not end.
    last_exchange: Option<(Request, Response)>,
}

impl UserOracle {
    /// Creates an oracle that receives the log of the cluster.
    pub(super) fn start(cluster: &Cluster, ordinary: Option<Conditions>) -> Arc<Mutex<Self>> {
        let oracle = Arc::new(Mutex::new(Self::new(cluster, ordinary)));
        let observer = Arc::downgrade(&oracle);
        lock(&cluster.common.oracle).observe_entries(Box::new(move |entry| {
            observer.upgrade().map_or(Ok(()), |oracle| lock(&oracle).applied(entry))
        }));
        oracle
    }

    fn new(cluster: &Cluster, ordinary: Option<Conditions>) -> Self {
        Self {
            now: cluster.now.clone(),
            trace: cluster.common.trace.clone(),
            coverage: cluster.common.coverage.clone(),
            run_oracle: Arc::clone(&cluster.common.oracle),
            ordinary,
            has_late_write: false,
            holds: holds::Holds::default(),
            beliefs: BTreeMap::new(),
            workers: exclusion::Workers::default(),
            rejected: BTreeSet::new(),
            rejected_jobs: BTreeMap::new(),
            timeouts_ms: BTreeMap::new(),
            used_reasons: BTreeSet::new(),
            counters: BTreeMap::new(),
            overwrites: overwrites::Overwrites::default(),
            by_name: late_requests::RequestCopies::default(),
            attempts: BTreeMap::new(),
            writes: Vec::new(),
            numbers: BTreeSet::new(),
            started_runs: BTreeSet::new(),
            tasks: tasks::Tasks::default(),
            queues: availability::Queues::default(),
            leftovers: leftovers::Leftovers::default(),
            last_exchange: None,
        }
    }

    /// Checks the next entry of the log. The oracle of the run is locked, so this must not call
    /// [`Self::report`].
    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let changes = self.holds.apply(entry);
        for admitted in &changes.admitted {
            self.check_not_rejected(admitted)?;
            self.check_not_finished(&admitted.0, &admitted.1)?;
            self.check_single_lease(&admitted.0, &admitted.1)?;
        }
        for id in changes.ended {
            self.check_end(id)?;
        }
        self.check_commands(entry)?;
        self.check_overwrites(entry)?;
        self.check_counters(entry)
    }

    pub(super) fn report(&self, why: String) {
        lock(&self.run_oracle).report_violation(why);
    }

    /// Adds a response to the trace, and checks that a client can interpret it.
    pub(super) fn record_response(&mut self, request: &Request, response: &Response) {
        lock(&self.run_oracle).counts.answers += 1;
        let shown = || format!("{request:?} {response:?}");
        self.trace.note_as(
            "response",
            &[response.status.into()],
            response.body.len() as u64,
            shown,
        );
        let denies_unknown_outcome = response.status == 504 && !response.is_unknown();
        if response.status == UNDOCUMENTED_ERROR || denies_unknown_outcome {
            self.report(format!("response: {response:?} is no documented reply to {request:?}"));
        }
        self.last_exchange = Some((request.clone(), response.clone()));
    }

    /// Reports why the run has not ended.
    pub(super) fn report_unfinished(&self) {
        self.report(match self.leftovers.first() {
            Some(lock) => format!("leftover: {lock}"),
            None => format!("progress: no rest; the last exchange was {:?}", self.last_exchange),
        });
    }
}
