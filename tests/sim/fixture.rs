//! A cluster of three nodes for tests with a fixed sequence of events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::command::{Acquire, Claim, Claims, Command, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_service::replicator::Replicator as _;
use oarlock_service::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use tokio::sync::oneshot;

use crate::clients::{ConnectionKind, serve};
use crate::cluster::Cluster;
use crate::fault_coverage::FaultCoverage;
use crate::invariants::{ClientResponse, LABEL_KEY, Observation};
use crate::net::Net;
use crate::node::Common;
use crate::oracle::Oracle;
use crate::random::Random;
use crate::trace::{Now, Trace, lock};

/// Generous time limit for any step of these tests.
pub(crate) const TIMEOUT_MS: u64 = 60_000;

pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    oracle: Arc<Mutex<Oracle>>,
}

impl Fixture {
    /// Starts three nodes. `builds` overrides the feature level that individual nodes advertise.
    pub(crate) fn new(builds: &[(u64, u16)]) -> Self {
        Self::seeded(1, builds)
    }

    pub(crate) fn seeded(seed: u64, builds: &[(u64, u16)]) -> Self {
        let (now, coverage) = (Now::default(), FaultCoverage::default());
        let trace = Trace::new(now.clone(), false);
        let oracle = Oracle::new(now.clone(), trace.clone(), &coverage);
        let mut random = Random::new(seed);
        let common = Common {
            members: vec![1, 2, 3],
            net: Net::new(now.clone(), trace.clone(), random.fork(), coverage.clone()),
            trace,
            oracle: Arc::clone(&oracle),
            coverage,
            snapshot_log_entries: 100,
            segment_bytes: 16 * 1024,
            builds: Arc::new(Mutex::new(builds.iter().copied().collect())),
            auth_required: false,
        };
        Self { cluster: Cluster::new(common, &[], now, random), oracle }
    }

    /// Runs, with the leader proposing continuously, until the condition holds. Returns false after
    /// `ms`.
    pub(crate) fn runs_until(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..ms {
            self.cluster.tick();
            self.cluster.propose();
            if condition(self) {
                return true;
            }
        }
        false
    }

    /// Sends a command to node 1 and returns its outcome.
    #[track_caller]
    pub(crate) fn run(&mut self, command: &Command) -> Outcome {
        let response = self.start(command);
        self.outcome(&response)
    }

    /// Proposes a command at node 1 without waiting for its outcome.
    pub(crate) fn start(&self, command: &Command) -> Arc<Mutex<Option<RpcResponse>>> {
        let answer = Arc::new(Mutex::new(None));
        let (handle, service) = self.cluster.listeners.service(1).expect("node 1 runs");
        let (request, answered) = (RpcRequest::Propose(command.clone()), Arc::clone(&answer));
        handle.spawn(async move {
            let reply = service.call(request, Duration::from_millis(TIMEOUT_MS)).await;
            *lock(&answered) = Some(reply.expect("the request is answered"));
        });
        answer
    }

    /// Sends an acquire to node 1, and returns a function that closes its connection.
    pub(crate) fn start_closable(&self, acquire: Acquire) -> impl FnOnce() + use<> {
        let (label, lease_id) = (acquire.owner.as_str().to_owned(), acquire.claims()[0].lease_id);
        let (handle, service) = self.cluster.listeners.service(1).expect("node 1 runs");
        let (close, hangup) = oneshot::channel();
        let request = RpcRequest::Propose(acquire.into());
        handle.spawn(
            async move { serve(&service, ConnectionKind::Dedicated, request, hangup).await },
        );

        let (oracle, now) = (Arc::clone(&self.oracle), self.cluster.now.clone());
        move || {
            let (sent_at, what) = (now.ms(), Observation::Closing { label });
            let closing = ClientResponse {
                client: 0,
                sent_at,
                responded_at: sent_at,
                about: Vec::new(),
                what,
            };
            lock(&oracle).on_response(&closing);
            close.send(lease_id).expect("the request still waits");
        }
    }

    /// Runs the cluster until a command from [`Self::start`] has its outcome.
    #[track_caller]
    pub(crate) fn outcome(&mut self, response: &Mutex<Option<RpcResponse>>) -> Outcome {
        assert!(self.runs_until(TIMEOUT_MS, |_| lock(response).is_some()), "no response");
        let reply = lock(response).take();
        match reply.map(|reply| reply.body) {
            Some(ResponseBody::Outcome(outcome)) => outcome,
            other => panic!("unexpected response {other:?}"),
        }
    }

    /// The waiters of [`waiting_acquire`], as a node sees them.
    pub(crate) fn queue(&self, node: u64) -> Vec<LeaseId> {
        self.cluster.process(node).machine.with(|machine| machine.queue(&lock_name()))
    }

    pub(crate) fn term(&self, node: u64) -> u64 {
        self.cluster.process(node).replicator.leadership().borrow().term
    }

    pub(crate) fn violation(&self) -> Option<String> {
        lock(&self.oracle).violation()
    }
}

fn lock_name() -> LockName {
    LockName::new("deploy").expect("the name is valid")
}

/// An acquire with this lease id. All of them wait for the same lock.
pub(crate) fn waiting_acquire(id: u128) -> Acquire {
    let claim = Claim {
        lease_id: LeaseId(id),
        name: lock_name(),
        mode: Mode::Exclusive,
        lock_delay: LockDelay::NONE,
    };
    let owner = Owner::new(&format!("runner-{id}")).expect("the owner is valid");
    let label = BTreeMap::from([(LABEL_KEY.to_owned(), owner.as_str().to_owned())]);
    let lifetime = LeaseLifetime::Ttl(Ttl::new(600_000).expect("the TTL is valid"));
    Acquire {
        wait: Wait::new(600_000).expect("the wait is valid"),
        grace: Grace::new(1_000).expect("the grace is valid"),
        metadata: Metadata::try_from(label).expect("the metadata is valid"),
        ..Acquire::new(Claims::One(claim), owner, lifetime)
    }
}
