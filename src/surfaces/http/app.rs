//! The state that handlers share: the service, the caller, and the ways to ask the leader.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use oarlock_client::stream::{Cause, Why};
use oarlock_client::wire::{self, Freeze};
use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, RequestId};
use oarlock_core::outcome::{Contention, Ended, Outcome, Rejection};
use oarlock_core::query::LeaseView;
use oarlock_core::time::LeaseTime;
use oarlock_observe::date::Dates;
use oarlock_observe::neighbour;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::call::{Call, Query, Reply, ReplyBody};
use oarlock_service::called::node_state::NodeState;
use oarlock_service::caller::Caller;
use oarlock_service::descriptor::Descriptor;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::{Cancellation, Request};
use oarlock_service::traces::Entrance;

use super::together::Together;
use super::wire::error::{Refusal, unexpected};
use super::wire::{contention, translate};
use crate::net::browser::Names;
use crate::net::client::Client;

/// Writes the page of `/metrics`.
pub type MetricsPage = Arc<dyn Fn(&NodeState) -> String + Send + Sync>;

/// Time between two checks whether the request of a client that hung up is queued.
const QUEUED_LOOK: Duration = Duration::from_millis(20);

/// The state that handlers share.
pub struct App<R: Replicator> {
    pub service: Arc<Service<R>>,
    pub metrics: MetricsPage,
    /// Travels with each call. A request of an identified caller has its own copy of the `App`.
    pub(super) request: Request,
    /// The other end of the connection; each connection has its own.
    pub(super) client: Client,
    /// The clock of quotas.
    pub(super) clock: Stopwatch,
    /// Whether another listener serves administration and metrics.
    pub(super) is_for_clients: bool,
    /// The names under which browsers reach this node.
    pub(super) names: Names,
    /// Whether a connection within this machine comes from a process of the node's own user.
    pub(super) is_own: fn(SocketAddr, SocketAddr) -> bool,
    /// Where the traces of requests begin.
    pub(super) entrance: Entrance,
    pub(super) dates: Arc<Dates>,
    /// Whether many tasks of the client share the connection.
    is_shared: bool,
    /// Where requests that arrived together leave their commands.
    together: Option<Arc<Together>>,
}

impl<R: Replicator> App<R> {
    /// For anonymous requests.
    pub fn new(service: Arc<Service<R>>, metrics: MetricsPage) -> Self {
        Self {
            service,
            metrics,
            request: Request::default(),
            client: Client::default(),
            clock: Stopwatch::start(),
            is_for_clients: false,
            names: Names::default(),
            is_own: neighbour::is_own,
            entrance: Entrance::default(),
            dates: Arc::default(),
            is_shared: false,
            together: None,
        }
    }

    /// For a listener whose requests are traced.
    #[must_use]
    pub fn traced(self, entrance: Entrance) -> Self {
        Self { entrance, ..self }
    }

    /// For a node that browsers reach under these names, too.
    #[must_use]
    pub fn named(self, names: Names) -> Self {
        Self { names, ..self }
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.request.caller
    }

    /// A copy for the requests of one caller.
    pub(super) fn of(&self, caller: Caller) -> Self {
        let mut app = self.clone();
        app.request.caller = caller;
        app
    }

    /// A copy for the requests of a new connection.
    pub(super) fn of_connection(&self) -> Self {
        let client = Client::new(&self.service.pauses);
        Self { request: client.request(Caller::default()), client, ..self.clone() }
    }

    /// A copy for a connection that many tasks share.
    pub(super) fn shared(&self) -> Self {
        Self { is_shared: true, ..self.clone() }
    }

    /// A copy for requests that are cancelled from the start.
    pub(super) fn cancelled(&self) -> Self {
        let cancellation = Cancellation::default();
        cancellation.cancel();
        Self { request: self.request.clone().until(&cancellation), ..self.clone() }
    }

    /// A copy for requests that arrive together.
    pub(super) fn gathering(&self, together: &Arc<Together>) -> Self {
        Self { together: Some(Arc::clone(together)), ..self.clone() }
    }

    /// For a listener beside one for administration and metrics.
    #[must_use]
    pub fn for_clients(self) -> Self {
        Self { is_for_clients: true, ..self }
    }
}

impl<R: Replicator> Clone for App<R> {
    fn clone(&self) -> Self {
        Self {
            service: Arc::clone(&self.service),
            metrics: Arc::clone(&self.metrics),
            request: self.request.clone(),
            client: self.client.clone(),
            clock: self.clock,
            is_for_clients: self.is_for_clients,
            names: self.names.clone(),
            is_own: self.is_own,
            entrance: self.entrance.clone(),
            dates: Arc::clone(&self.dates),
            is_shared: self.is_shared,
            together: self.together.clone(),
        }
    }
}

/// What finds a request in a queue.
#[derive(Clone, Copy)]
struct Place {
    lease_id: LeaseId,
    request_id: Option<RequestId>,
}

impl Place {
    /// The place of a call that may wait in a queue.
    fn of(call: &Call) -> Option<Self> {
        let Call::Propose(command) = call else { return None };
        let Descriptor { queueing, request_id, .. } = Descriptor::of(command);
        Some(Self { lease_id: queueing?.lease_id, request_id })
    }
}

fn request_id_of(call: &Call) -> Option<RequestId> {
    let Call::Propose(command) = call else { return None };
    Descriptor::of(command).request_id
}

impl<R: Replicator> App<R> {
    /// Asks the leader, within the usual deadline of the call. A call that waits in a queue ends with its
    /// client.
    pub(super) async fn ask(&self, call: Call) -> Result<Reply, Refusal> {
        if let Some(place) = Place::of(&call) {
            // Boxed, because most calls do not wait and need not have room for this.
            return Box::pin(self.ask_in_queue(call, place)).await;
        }
        let mut rest = None;
        let mut is_in_doubt = false;
        if let Some(together) = &self.together {
            let stopwatch = Stopwatch::start();
            match together.propose(&self.request, &call).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(error)) => {
                    let left = self.request.deadline().saturating_sub(stopwatch.time());
                    if left.is_zero() {
                        return Err(error.into());
                    }
                    rest = Some(self.request.clone().within(left));
                    is_in_doubt = !error.is_not_done();
                }
                None => {}
            }
        }
        let request = rest.as_ref().unwrap_or(&self.request);
        let request_id = if self.is_shared { request_id_of(&call) } else { None };
        let asked = tokio::select! {
            biased;
            answer = Box::pin(self.service.call_as(request, call)) => answer,
            () = self.until_queued(request_id) => return Err(Refusal::stands_in_queue()),
        };
        Ok(asked.map_err(|error| {
            if is_in_doubt && error.is_not_done() {
                return ServiceError::unknown(&error.to_string());
            }
            error
        })?)
    }

    /// Returns once a request with this id stands in a queue. The leader lets its repeat wait there, too, and on a shared
    /// connection all answers behind would wait as well.
    async fn until_queued(&self, request_id: Option<RequestId>) {
        let Some(request_id) = request_id else { return std::future::pending().await };
        while self.service.waiting_of_request(request_id).is_empty() {
            tokio::time::sleep(QUEUED_LOOK).await;
        }
    }

    async fn ask_in_queue(&self, call: Call, place: Place) -> Result<Reply, Refusal> {
        tokio::select! {
            biased;
            reply = self.service.call_as(&self.request, call) => Ok(reply?),
            never = self.leave_with_client(place) => match never {},
        }
    }

    /// Ends the connection once its client has hung up and the request is known to be queued: until
    /// then the lock may be granted at once, and the client reads the answer.
    async fn leave_with_client(&self, place: Place) -> Infallible {
        self.client.input_ended().await;
        while !self.is_queued(place).await {
            tokio::time::sleep(QUEUED_LOOK).await;
        }
        self.client.need_input();
        std::future::pending().await
    }

    /// Whether the request stands in a queue, as far as this node has applied the log.
    async fn is_queued(&self, place: Place) -> bool {
        let is_repeat = |id| !self.service.waiting_of_request(id).is_empty();
        if place.request_id.is_some_and(is_repeat) {
            return true;
        }
        let seen = self.service.stale_as(self.caller(), Query::Lease(place.lease_id)).await;
        let is_waiting =
            |reply: &Reply| matches!(&reply.body, ReplyBody::Lease(LeaseView::Waiting { .. }));
        seen.is_ok_and(|(reply, _)| is_waiting(&reply))
    }

    /// Proposes a command, and returns its outcome with the lease clock unless it was rejected.
    pub(super) async fn propose(&self, command: Command) -> Result<(Outcome, LeaseTime), Refusal> {
        let Reply { now, body } = self.ask(Call::Propose(command)).await?;
        match body {
            ReplyBody::Outcome(Outcome::Rejected(rejection)) => {
                Err(Box::pin(self.refusal(&rejection, now)).await)
            }
            ReplyBody::Outcome(outcome) => Ok((outcome, now)),
            _ => Err(unexpected()),
        }
    }

    /// Reads from the leader, or from this node with the age of its state.
    pub(super) async fn look(
        &self,
        query: Query,
        stale: bool,
    ) -> Result<(Reply, Option<wire::Staleness>), Refusal> {
        if stale {
            let (reply, age) = self.service.stale_as(self.caller(), query).await?;
            return Ok((reply, Some(translate::staleness(age))));
        }
        Ok((self.ask(Call::Read(query)).await?, None))
    }

    /// Explains to a client that does not wait yet why the lock is not available. For a closed lock it
    /// says how the last holder lost it.
    pub(super) async fn why(&self, contention: &Contention, now: LeaseTime) -> Why {
        let loss = match contention.closed_until {
            Some(until) => self.service.loss_behind(&contention.name, until).await,
            None => None,
        };
        self.estimated(contention::why(contention, now, loss.as_ref()), contention, now)
    }

    /// Explains it to a client with so many waiters ahead, from the present state of this node.
    pub(super) fn why_here(&self, contention: &Contention, ahead: u64, now: LeaseTime) -> Why {
        let closed = contention.closed_until.is_some();
        let loss = if closed { self.service.last_loss(&contention.name) } else { None };
        let why = Why { ahead, ..contention::why(contention, now, loss.as_ref()) };
        self.estimated(why, contention, now)
    }

    fn estimated(&self, why: Why, contention: &Contention, now: LeaseTime) -> Why {
        let (freezes, _) = self.service.coordination_of(self.caller(), &contention.name);
        if !freezes.is_empty() {
            let freezes: Vec<_> = freezes.iter().map(|it| translate::freeze(it, now)).collect();
            return frozen(why, &freezes);
        }
        let position = why.ahead.saturating_add(1);
        let first = contention.holders.first();
        let busy = contention.holder_count > 0 || contention.queue_length > 0;
        let estimate = self.service.hold_times.estimate_ms(&contention.name, first, position, now);
        // No request is granted before the lock reopens.
        let closed_ms = why.reopens_in_ms.unwrap_or(0);
        let estimate_ms = estimate.filter(|_| busy).map(|ms| ms.max(closed_ms));
        Why { estimate_ms, ..why }
    }

    /// The refusal of a call. For a lease that an operator ended, it has the reason.
    pub(super) async fn refusal(&self, rejection: &Rejection, now: LeaseTime) -> Refusal {
        match rejection {
            Rejection::LeaseGone(ended) => self.lease_gone(ended).await,
            other => Refusal::of_rejection(other, now),
        }
    }

    /// The refusal of a call with a lease that has ended.
    pub(super) async fn lease_gone(&self, ended: &Ended) -> Refusal {
        let refusal = Refusal::lease_gone(ended);
        match self.service.reason_of(ended).await.filter(contention::is_given) {
            Some(reason) => refusal.and(&reason),
            None => refusal,
        }
    }
}

/// Adds who froze the lock. A freeze keeps all others out, also while the lock is held, and nothing tells when its owner
/// will lift it.
fn frozen(why: Why, freezes: &[Freeze]) -> Why {
    let frozen = format!("frozen: {}", contention::frozen(freezes));
    let text = if why.cause == Cause::Free { frozen } else { format!("{frozen}; {}", why.text) };
    let cause = if why.cause == Cause::Held { Cause::Held } else { Cause::LockDelay };
    Why { cause, text, ..why }
}
