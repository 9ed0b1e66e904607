//! A node stops responding, while the others can serve. No request may stay with that node
//! (reported as `hung node`).
//!
//! - The Rust client has to send each kind of call to another node, to keep renewing a short TTL,
//!   and to avoid the hung node afterwards. Each client prefers that node at first.
//! - A follower has to send the requests that it has forwarded to a hung leader to the next leader.
//!   Plain connections check that, because the retries of the Rust client would hide a failure.
//!
//! The time limits count from the moment at which a leader serves again. They apply only if that
//! leader stays until the last call has ended.
//!
//! The node then returns, and executes the copies of the requests that it was sent. By then the
//! clients hold their locks again, so the copy of a release must not end the later grant.

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::wire::{AcquireManyRequest, ClaimRequest, TtlMs};
use oarlock_client::{Client, ClientError, Connector, LockGuard};
use serde_json::json;
use tokio::task::JoinHandle;

use super::{Director, LONG_TTL, SETTLE_MS, links, links_between, lock_request};
use crate::faults::Step;
use crate::invariants::local_validity_ms;
use crate::net::{API_PORT, CLIENT_HOSTS, CLUSTER_NAME, address_of, host_of};
use crate::trace::lock;
use crate::users::connection::Connection;
use crate::users::jobs::HELD_LOCK;
use crate::users::oracle::{Hold, HoldId};
use crate::users::wire::Request;
use crate::users::{UserEnv, sleep_ms};

/// The time limit of a call of a client that knows all nodes: four hedging delays.
const CALL_MS_MAX: u64 = 1_000;

/// The time limit with one name for all nodes, for which the manual states about 3 s.
const ONE_NAME_CALL_MS_MAX: u64 = 4_000;

/// The time limit of a request at a follower, which backs off for up to 250 ms.
const FORWARDED_MS_MAX: u64 = 600;

/// The time limit of a waiter whose own node hangs. Its stream times out after 12 s.
const SILENT_WAIT_MS_MAX: u64 = 15_000;

/// Probability, per mille, that the waiter is at the hung node, which makes the episode long.
const SILENT_WAIT_PER_MILLE: u64 = 200;

/// The calls of each caller during the hang.
const CALLS: usize = 5;

/// A call that takes this long has tried the hung node first. Besides the first call, one more may
/// do so, because a busy client looks the leader up now and then, and prefers it.
const SLOW_CALL_MS: u64 = 200;
const SLOW_CALLS_MAX: usize = 2;

/// The TTLs that only a hedged renewal can keep, with all addresses and with one name.
const SHORT_TTL_MS: u64 = 600;
const ONE_NAME_SHORT_TTL_MS: u64 = 2_000;

/// Probability, per mille, that a client that holds no lock makes its first call during the hang.
const NEW_CLIENT_PER_MILLE: u64 = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hang {
    Paused,
    RequestsHeld,
    ResponsesHeld,
    /// The node accepts requests, but cannot reach the other nodes.
    CutOff,
}

/// What one caller does during the hang.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Read,
    Renew,
    /// It leaves the renewals of a short TTL to its guard.
    Hold,
    /// It sends a write that is not hedged, and so probes a node first.
    ForceRelease,
    /// It acquires and releases in turn, and starts with the acquire.
    Acquire,
    AcquireWithWait,
    /// The same, but it starts with the release.
    Release,
    ReleaseByHolderName,
}

impl Activity {
    const ALL: [Self; 8] = [
        Self::Read,
        Self::Renew,
        Self::Hold,
        Self::ForceRelease,
        Self::Acquire,
        Self::AcquireWithWait,
        Self::Release,
        Self::ReleaseByHolderName,
    ];

    /// Whether the client promises to get past this hang in time.
    fn survives(self, hang: Hang, has_election: bool) -> bool {
        match self {
            Self::Hold => !has_election,
            // It stays with a node that has passed the probe.
            Self::ForceRelease => !has_election && hang != Hang::CutOff,
            // It stays with a node that has opened its stream.
            Self::AcquireWithWait => hang != Hang::CutOff,
            _ => true,
        }
    }
}

/// Hangs a node in a way that causes no election.
pub(super) async fn hang_gateway(director: &mut Director) -> Result<(), ClientError> {
    let hangs = [Hang::Paused, Hang::RequestsHeld, Hang::ResponsesHeld, Hang::CutOff];
    let hang = *director.random.pick(&hangs);
    let may_lead = matches!(hang, Hang::RequestsHeld | Hang::ResponsesHeld);
    let is_leader = may_lead && director.random.per_mille(700);
    let node = if is_leader { director.leader } else { director.draw_followers()[0] };
    run(director, node, hang, false).await
}

pub(super) async fn hang_leader(director: &mut Director) -> Result<(), ClientError> {
    let hang = *director.random.pick(&[Hang::Paused, Hang::CutOff]);
    run(director, director.leader, hang, true).await
}

async fn run(
    director: &mut Director,
    node: u64,
    hang: Hang,
    has_election: bool,
) -> Result<(), ClientError> {
    let others = director.nodes_except(&[node]);
    let mut callers = draw_callers(director, node, hang, has_election);
    join_all(callers.iter_mut().map(Caller::prepare)).await.into_iter().try_for_each(|it| it)?;
    let forwarded = if has_election { prepare_forwarded(director).await } else { Vec::new() };
    let waiter = Waiter::start(director, node).await?;

    let clients = [CLIENT_HOSTS.start];
    let step = match hang {
        Hang::Paused => Step::Pause { node },
        Hang::RequestsHeld => Step::Cut(links(&clients, &[node])),
        Hang::ResponsesHeld => Step::Cut(links(&[node], &clients)),
        Hang::CutOff => Step::Cut(links_between(&[node], &others)),
    };
    director.cluster.step(step).await;

    let (env, cluster) = (&director.env, &director.cluster);
    let calls = CallLog { env: env.clone(), calls: Mutex::default() };
    let candidates = if has_election { others } else { vec![director.leader] };
    let ((leadership, serving_since), ..) = tokio::join!(
        biased;
        async { (cluster.wait_for_leader(&candidates).await, env.now.ms()) },
        join_all(callers.iter_mut().map(|caller| caller.call_repeatedly(&calls))),
        join_all(forwarded.into_iter().map(|request| send_forwarded(request, &calls))),
        waiter.finish(&calls),
    );
    if leadership.is_some() && cluster.leadership_among(&candidates).await == leadership {
        env.coverage.reach("calls timed beside a hung node");
        if let Err(why) = calls.check(serving_since) {
            env.oracle().report(format!("hung node: node {node} is {hang:?}, and {why}"));
        }
    }

    cluster.heal().await;
    sleep_ms(SETTLE_MS).await;
    join_all(callers.iter_mut().map(Caller::release)).await.into_iter().try_for_each(|it| it)
}

/// Returns two callers for each activity. One has a client of its own, and the other shares a
/// client, which is then busy enough to multiplex its requests. Two more have one name for all
/// nodes.
fn draw_callers(director: &mut Director, node: u64, hang: Hang, has_election: bool) -> Vec<Caller> {
    let nodes = [vec![node], director.nodes_except(&[node])].concat();
    let mut activities = Activity::ALL.to_vec();
    activities.retain(|activity| activity.survives(hang, has_election));

    let mut callers = Vec::new();
    let busy_client = director.client_of(&nodes);
    for &activity in &activities {
        let client = director.client_of(&nodes);
        let is_new = director.random.per_mille(NEW_CLIENT_PER_MILLE);
        callers.push(Caller { is_new, ..Caller::new(director, client, activity, false) });
        callers.push(Caller::new(director, busy_client.clone(), activity, false));
    }

    let renewing = if has_election { Activity::Renew } else { Activity::Hold };
    for activity in [renewing, *director.random.pick(&activities)] {
        let connector = in_order(director.connector.clone(), nodes.clone());
        let client = director.client_with(vec![format!("{CLUSTER_NAME}:{API_PORT}")], connector);
        callers.push(Caller::new(director, client, activity, true));
    }
    callers
}

/// Leads the addresses of the cluster's name to the nodes in this order.
fn in_order(connector: Connector, nodes: Vec<u64>) -> Connector {
    Arc::new(move |address| {
        connector(address_of(nodes[host_of(address) as usize - 1], address.port()))
    })
}

/// A call that was made during the hang.
struct TimedCall {
    caller: String,
    started_at: u64,
    ended_at: u64,
    limit_ms: u64,
    error: Option<String>,
}

struct CallLog {
    env: UserEnv,
    calls: Mutex<Vec<TimedCall>>,
}

impl CallLog {
    async fn time<E: Display>(
        &self,
        caller: String,
        limit_ms: u64,
        call: impl Future<Output = Result<(), E>>,
    ) {
        let started_at = self.env.now.ms();
        let error = call.await.err().map(|error| error.to_string());
        let ended_at = self.env.now.ms();
        lock(&self.calls).push(TimedCall { caller, started_at, ended_at, limit_ms, error });
    }

    /// Checks the calls, given the time since which a leader has served without interruption.
    fn check(&self, serving_since: u64) -> Result<(), String> {
        let calls = lock(&self.calls);
        let took_ms =
            |call: &TimedCall| call.ended_at.saturating_sub(call.started_at.max(serving_since));
        for call in calls.iter() {
            let TimedCall { caller, limit_ms, .. } = call;
            if took_ms(call) > *limit_ms {
                return Err(format!("{caller} took {} ms, not {limit_ms}", took_ms(call)));
            }
            if let Some(error) = &call.error {
                return Err(format!("{caller} failed: {error}"));
            }

            // A client with one name cannot choose the node of a new connection.
            let is_slow =
                |other: &&TimedCall| other.caller == *caller && took_ms(other) >= SLOW_CALL_MS;
            if *limit_ms == CALL_MS_MAX && calls.iter().filter(is_slow).count() > SLOW_CALLS_MAX {
                return Err(format!("{caller} keeps trying that node first"));
            }
        }
        Ok(())
    }
}

/// A task with one activity, and with a lock that no other task uses.
struct Caller {
    env: UserEnv,
    client: Client,
    activity: Activity,
    has_one_name: bool,
    /// Whether its client opens no connection before the hang, unless it needs a lock.
    is_new: bool,
    /// The name of its lock, which is also its owner and its holder name.
    name: String,
    hold: Option<HoldId>,
    guard: Option<LockGuard>,
}

impl Caller {
    fn new(
        director: &mut Director,
        client: Client,
        activity: Activity,
        has_one_name: bool,
    ) -> Self {
        let (env, name) = (director.env.clone(), director.unique_name("caller"));
        Self { env, client, activity, has_one_name, is_new: false, name, hold: None, guard: None }
    }

    fn ttl_ms(&self) -> u64 {
        match self.activity {
            Activity::Hold if self.has_one_name => ONE_NAME_SHORT_TTL_MS,
            Activity::Hold => SHORT_TTL_MS,
            _ => LONG_TTL.as_millis() as u64,
        }
    }

    /// Opens the connections of the client, and acquires the lock if the activity needs it.
    async fn prepare(&mut self) -> Result<(), ClientError> {
        let needs_lock = matches!(
            self.activity,
            Activity::Renew | Activity::Hold | Activity::Release | Activity::ReleaseByHolderName
        );
        if self.is_new && !needs_lock {
            return Ok(());
        }

        // A busy client opens its multiplexed connection beside the first call.
        self.read().await?;
        if needs_lock { self.acquire().await } else { self.read().await }
    }

    async fn call_repeatedly(&mut self, calls: &CallLog) {
        let (name, activity) = (&self.name, self.activity);
        let caller = format!("{name} ({activity:?}, one name: {})", self.has_one_name);
        let limit_ms = if self.has_one_name { ONE_NAME_CALL_MS_MAX } else { CALL_MS_MAX };
        if let Some(guard) = self.guard.as_ref().filter(|_| activity == Activity::Hold) {
            let lost = tokio::time::timeout(Duration::from_millis(self.ttl_ms()), guard.lost());
            let result = lost.await.map_or(Ok(()), Err);
            return calls.time(caller, limit_ms, std::future::ready(result)).await;
        }

        // A caller that starts with a release makes one call less, and so ends with an acquire.
        let is_releasing = matches!(activity, Activity::Release | Activity::ReleaseByHolderName);
        for number in usize::from(is_releasing)..CALLS {
            calls.time(caller.clone(), limit_ms, Box::pin(self.call(number))).await;
        }
    }

    async fn call(&mut self, number: usize) -> Result<(), ClientError> {
        match (self.activity, &self.guard) {
            (Activity::Read, _) => self.read().await,
            (Activity::Renew, Some(guard)) => {
                self.client.renew(&guard.leases()[0].lease_id).await.map(drop)
            }
            (Activity::ForceRelease, _) => {
                let reason = format!("call-{}-{number}", self.name);
                self.client.force_release("stuck", None, &reason, None).await.map(drop)
            }
            _ if self.hold.is_some() => self.release().await,
            _ => self.acquire().await,
        }
    }

    async fn read(&self) -> Result<(), ClientError> {
        self.client.inspect(HELD_LOCK, false).await.map(drop)
    }

    /// Acquires the lock, and tells the oracle that the caller relies on it for its first TTL.
    async fn acquire(&mut self) -> Result<(), ClientError> {
        let (sent_at, ttl_ms) = (self.env.now.ms(), self.ttl_ms());
        let token = if self.activity == Activity::ReleaseByHolderName {
            let request = AcquireManyRequest {
                locks: vec![ClaimRequest { name: self.name.clone(), ..ClaimRequest::default() }],
                owner: Some(self.name.clone()),
                ttl_ms: TtlMs::Ms(ttl_ms),
                ..AcquireManyRequest::default()
            };
            let holder = self.client.holder(&self.name);
            holder.acquire_locks(request.into(), |_| {}).await?.0.leases[0].token
        } else {
            let may_wait = self.activity == Activity::AcquireWithWait;
            let request = lock_request(&self.client, &self.name).ttl(Duration::from_millis(ttl_ms));
            let guard =
                request.wait(if may_wait { LONG_TTL } else { Duration::ZERO }).acquire().await?;
            self.guard.insert(guard).token()
        };

        let mut oracle = self.env.oracle();
        let is_granted = |hold: &Hold| hold.grant.token.0 == token;
        self.hold = oracle.accept_grant(&self.name, &self.name, sent_at, is_granted);
        if let Some(hold) = self.hold {
            oracle.believe(hold, sent_at + local_validity_ms(ttl_ms));
        }
        Ok(())
    }

    /// Releases the lock, if the caller has it.
    async fn release(&mut self) -> Result<(), ClientError> {
        let Some(hold) = self.hold.take() else { return Ok(()) };
        self.env.oracle().start_release(hold, false);
        match self.guard.take() {
            // An election that the episode has not planned can outlast a short TTL.
            Some(guard) if !guard.is_held() => Ok(()),
            Some(guard) => guard.release().await,
            None => self.client.holder(&self.name).release(Some(&self.name)).await.map(drop),
        }
    }
}

/// Returns requests that a gateway may retry, each with a connection to a follower.
async fn prepare_forwarded(director: &mut Director) -> Vec<(Connection, Request)> {
    let name = director.unique_name("forwarded");
    let body = json!({"owner": name, "ttl_ms": 10_000, "mode": "shared"});
    let acquire = Request::http(format!("POST /v1/locks/{name}"), &body);
    let mut connection = director.connection_to(director.leader);
    let path = format!("/v1/locks/{name}");
    let renewed = connection.post(&path, body.clone()).await.text("/lease_id");
    let released = connection.post(&path, body).await.text("/lease_id");

    let requests = [
        acquire,
        Request::http(format!("POST /v1/leases/{renewed}/renew"), ""),
        Request::http(format!("DELETE /v1/leases/{released}"), ""),
        Request::http(format!("GET {path}"), ""),
        // A follower serves this one itself, after it has asked the leader for its position.
        Request::http(format!("GET /v1/overview?prefix={name}"), ""),
    ];
    let with_connection = |request| {
        let follower = director.draw_followers()[0];
        (director.connection_to(follower), request)
    };
    requests.map(with_connection).into()
}

async fn send_forwarded((mut connection, request): (Connection, Request), calls: &CallLog) {
    // The outcome of an acquire may be unknown, so any response will do.
    let sending = async { connection.send(&request).await.map(drop).map_err(|_| "no response") };
    calls.time(format!("{request:?} at a follower"), FORWARDED_MS_MAX, sending).await;
}

/// A client that is queued when the node hangs, and the lock for which it waits.
struct Waiter {
    holder: LockGuard,
    waiting: JoinHandle<Result<LockGuard, ClientError>>,
    limit_ms: u64,
}

impl Waiter {
    async fn start(director: &mut Director, hung_node: u64) -> Result<Self, ClientError> {
        let name = director.unique_name("awaited");
        let mut nodes = director.nodes_except(&[hung_node]);
        let holder = lock_request(&director.client_of(&nodes), &name).acquire().await?;

        let is_at_hung_node = director.random.per_mille(SILENT_WAIT_PER_MILLE);
        let limit_ms = if is_at_hung_node { SILENT_WAIT_MS_MAX } else { CALL_MS_MAX };
        nodes.insert(if is_at_hung_node { 0 } else { nodes.len() }, hung_node);
        let request = lock_request(&director.client_of(&nodes), &name).owner("waiter");
        let waiting = tokio::spawn(request.wait(LONG_TTL).acquire());
        sleep_ms(100).await;
        Ok(Self { holder, waiting, limit_ms })
    }

    /// Frees the lock, which the waiter then has to get in time.
    async fn finish(self, calls: &CallLog) {
        calls.time("the holder".to_owned(), CALL_MS_MAX, self.holder.release()).await;
        let granted = async { self.waiting.await.expect("the task succeeds")?.release().await };
        calls.time("the waiter".to_owned(), self.limit_ms, granted).await;
    }
}
