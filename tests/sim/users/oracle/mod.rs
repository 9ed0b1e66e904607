//! The oracle of the users. It reads no state of a node, and knows only what the clients saw:
//!
//! | Module | Promise |
//! |---|---|
//! | `exclusion` | Protected work never overlaps, and fencing tokens increase. |
//! | `versions` | No earlier request undoes an acknowledged write. |
//! | `availability` | A job that can reach a working quorum keeps its lock and its queue position. |
//! | `runs` | The history shows no success for a job that did not run. |
//! | `tasks` | No task disappears from a queue before it has run. |
//! | `leftovers` | In the end, nothing is held or queued for a client that has gone. |
//!
//! The first two have the limits in `late_requests`, for which the network tells when a node could
//! see a disconnect.

mod availability;
mod exclusion;
mod late_requests;
mod leftovers;
mod runs;
mod tasks;
mod versions;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

pub(super) use exclusion::{Mode, Work};

use super::wire::{Request, Response};
use crate::cluster::Cluster;
use crate::fault_coverage::FaultCoverage;
use crate::oracle::Oracle;
use crate::trace::{Now, Trace, lock};

pub(super) struct UserOracle {
    now: Now,
    trace: Trace,
    coverage: FaultCoverage,
    /// The oracle of the run, which keeps the first violation.
    run_oracle: Arc<Mutex<Oracle>>,
    holders: exclusion::Holders,
    copies: Vec<late_requests::RequestCopy>,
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
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            now: cluster.now.clone(),
            trace: cluster.common.trace.clone(),
            coverage: cluster.common.coverage.clone(),
            run_oracle: Arc::clone(&cluster.common.oracle),
            holders: exclusion::Holders::default(),
            copies: Vec::new(),
            writes: Vec::new(),
            numbers: BTreeSet::new(),
            started_runs: BTreeSet::new(),
            tasks: tasks::Tasks::default(),
            queues: availability::Queues::default(),
            leftovers: leftovers::Leftovers::default(),
            last_exchange: None,
        }
    }

    pub(super) fn report(&self, why: String) {
        lock(&self.run_oracle).report_violation(why);
    }

    /// Adds a response to the trace.
    pub(super) fn record_response(&mut self, request: &Request, response: &Response) {
        lock(&self.run_oracle).counts.answers += 1;
        let shown = || format!("{request:?} {response:?}");
        self.trace.note_as(
            "response",
            &[response.status.into()],
            response.body.len() as u64,
            shown,
        );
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
