//! Finds the leader, forwards a request to it, and retries after failures (P9).
//!
//! The hard case is a lost response: the leader may or may not have applied the request, and a
//! blind retry could acquire a lock twice or undo a later change. Each failed attempt is therefore
//! classified.
//!
//! If the attempt was **definitely not applied**, for example because the node was not the leader,
//! the request is retried, at the next leader if there is one.
//!
//! If the attempt is **ambiguous**, the request's [`RetryPolicy`] decides:
//!
//! - An idempotent request is sent again.
//! - An acquire without a request id is resumed by attaching to its lease id. If the leader of a
//!   later term does not have the lease, the acquire was not applied and is sent again. That does
//!   not hold if the new leader is the same node as before, since the first attempt may still be
//!   unread on an older connection.
//! - Any other request fails with `ServiceError::Unknown`.
//!
//! Every request ends by its deadline. If the leader may have received a write by then, the error
//! is `ServiceError::Unknown`. The `cancellation` module covers clients that
//! disconnect, and [`batching`] combines the commands of one connection.

pub mod batching;
pub(crate) mod cancellation;
mod closed_clients;

use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::timing::REQUEST_DEADLINE;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use crate::Service;
use crate::gateway::forwarding::cancellation::{Cancellable, is_interruptible};
use crate::identity::accounts::Resource;
use crate::replicator::{ForwardError, Leadership};
use crate::request::RequestContext;
use crate::rpc::command_info::{RetryPolicy, acquires_lock};
use crate::rpc::disconnect_policy::DisconnectPolicy;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    MembershipResponse, NodeId, ResponseBody, RpcRequest, RpcResponse, TransferResult,
};
use crate::rpc::request_info::RequestInfo;
use crate::rpc::typed::TypedRequest;
use crate::telemetry::span_attributes;
use crate::telemetry::traces::{self, SpanAttribute, TraceStep};

/// Bounds of the backoff between two attempts. The backoff is a quarter of the time since the
/// request arrived or the leader changed. A new leader is elected a moment before it serves, so a
/// backoff that carried over from the lost leader would outlast the failover.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

const DEADLINE_EXCEEDED: &str = "no response within the deadline";
const CLIENT_CLOSED: &str = "the client closed its side of the connection before the response";
const EARLIER_ATTEMPT_IN_FLIGHT: &str =
    "an earlier attempt is still in flight and may acquire the lock";

/// Whether a delayed copy of a rejected command could still acquire the lock. The state machine
/// retains ended leases and used ids, but does not record a rejection because a lock was held.
fn may_be_granted_later(command: &Command, outcome: &Outcome) -> bool {
    let Outcome::Rejected(rejection) = outcome else { return false };
    let is_final = matches!(
        rejection,
        Rejection::LeaseGone(_)
            | Rejection::RequestIdReused
            | Rejection::ClaimsInvalid
            | Rejection::TransactInvalid
    );
    acquires_lock(command) && !is_final
}

/// The state of a client request while the gateway node forwards it to the leader and retries it,
/// including whether an earlier attempt may have been applied.
struct PendingRequest<'a> {
    request: RpcRequest,
    cancellable: Option<Cancellable<'a>>,
    has_ended: bool,
    /// The id of the caller's credential, which the leader checks again.
    credential_id: Option<String>,
    /// Whether the current attempt may have reached the leader.
    is_in_flight: bool,
    /// The time of the latest check that the client is connected. `None` if the request continues
    /// after a disconnect.
    connected_at: Option<Instant>,
    /// The latest earlier attempt that may have been applied, or may still be.
    ambiguous: Option<AmbiguousAttempt>,
    /// The original acquire, while `request` is the attach that resumes it.
    resumed: Option<RpcRequest>,
}

/// An attempt whose response was lost, so that it may or may not have been applied.
#[derive(Clone, Copy)]
struct AmbiguousAttempt {
    /// The latest term known when the attempt was sent.
    term: u64,
    /// The node that it was sent to, or `None` for the local node.
    sent_to: Option<NodeId>,
}

impl AmbiguousAttempt {
    /// Whether `leader` may still have this attempt on an older connection, and execute it after a
    /// later attempt.
    fn may_still_reach(self, leader: Option<NodeId>) -> bool {
        leader.is_some() && self.sent_to == leader
    }
}

impl PendingRequest<'_> {
    /// Returns the request as the client sent it.
    fn original(&self) -> &RpcRequest {
        self.resumed.as_ref().unwrap_or(&self.request)
    }

    /// Whether the next attempt must not be sent. The attach that resumes an acquire is always
    /// sent, because a lease that was granted has to be found and released.
    fn is_cancelled(&self) -> bool {
        self.resumed.is_none() && self.cancellable.is_some_and(|it| it.cancellation.is_cancelled())
    }

    /// Returns the error of a request that a disconnect has stopped, and counts it.
    fn stop(&self) -> ServiceError {
        if let Some(cancellable) = &self.cancellable {
            cancellable.count_stopped(self.is_in_flight);
        }
        self.error_without_response(CLIENT_CLOSED)
    }

    /// Checks that the next attempt may be sent. The client may have disconnected meanwhile.
    async fn check_client(&mut self) -> Result<(), ServiceError> {
        if let Some(cancellable) = self.cancellable {
            self.connected_at = Some(cancellable.last_connected_at().await);
        }
        if self.is_cancelled() { Err(self.stop()) } else { Ok(()) }
    }

    /// Marks the request as finished. Returns the leases that no client can find and that must be
    /// released.
    fn end(&mut self, result: &Result<RpcResponse, ServiceError>) -> Vec<LeaseId> {
        debug_assert!(!self.has_ended, "a request ends only once");
        debug_assert!(
            self.ambiguous.is_none()
                || !self.changes_state()
                || !result.as_ref().is_err_and(ServiceError::is_not_applied),
            "an earlier attempt may be applied, so the result must not be {result:?}"
        );
        debug_assert!(
            !matches!(result, Err(ServiceError::NotLeader(_))),
            "the gateway retries at the next leader"
        );
        self.has_ended = true;
        match &self.cancellable {
            Some(cancellable) => cancellable.on_response(self.original(), result),
            None => Vec::new(),
        }
    }

    /// Prepares the next attempt after the response to an attempt in `term` was lost. Returns false
    /// if the request must not be retried.
    fn prepare_retry(&mut self, term: u64, sent_to: Option<NodeId>) -> bool {
        self.ambiguous = Some(AmbiguousAttempt { term, sent_to });
        match RequestInfo::of(&self.request).retry_policy() {
            RetryPolicy::Idempotent => true,
            RetryPolicy::Resume(lease_id) => {
                debug_assert!(self.resumed.is_none(), "an attach is retried as it is");
                let attach = RpcRequest::Propose(Operation::Attach { lease_id }.into());
                self.resumed = Some(std::mem::replace(&mut self.request, attach));
                true
            }
            RetryPolicy::Never => false,
        }
    }

    /// Interprets a response received in the Raft term `term`. An acquire whose response was lost
    /// is resumed: the next attempt attaches to its lease id, to find out whether it was applied.
    /// Returns `None` if a different leader in a later term does not have that lease. The acquire
    /// was then never applied, and must be sent again.
    fn on_response(
        &mut self,
        response: RpcResponse,
        term: u64,
        sent_to: Option<NodeId>,
    ) -> Option<Result<RpcResponse, ServiceError>> {
        debug_assert!(
            self.resumed.is_none() || self.ambiguous.is_some(),
            "only a lost response leads to an attach"
        );
        // Without an earlier attempt in doubt, the response is final.
        let Some(ambiguous) = self.ambiguous else { return Some(Ok(response)) };
        let may_still_arrive = ambiguous.may_still_reach(sent_to);

        let is_lease_unknown = matches!(
            response.body,
            ResponseBody::Outcome(Outcome::Rejected(Rejection::LeaseUnknown))
        );
        let Some(acquire) = self.resumed.take_if(|_| is_lease_unknown) else {
            return Some(self.after_ambiguous_attempt(response, may_still_arrive));
        };

        // The leader does not have the lease of the resumed acquire. That proves nothing in the
        // same term, or at the same node, where the first attempt can still be applied.
        if ambiguous.term >= term || may_still_arrive {
            return Some(Err(ServiceError::unknown(
                "the leader became unavailable before it responded",
            )));
        }
        self.request = acquire;
        self.ambiguous = None;
        None
    }

    /// Interprets the response to a retry that follows an ambiguous attempt.
    ///
    /// If the earlier attempt can still reach the same leader, it may yet acquire the lock. A
    /// rejected acquire is then not final, and is returned as `ServiceError::Unknown`.
    fn after_ambiguous_attempt(
        &self,
        mut response: RpcResponse,
        may_still_arrive: bool,
    ) -> Result<RpcResponse, ServiceError> {
        match (&self.request, &mut response.body) {
            (RpcRequest::Propose(command), ResponseBody::Outcome(outcome))
                if may_still_arrive && may_be_granted_later(command, outcome) =>
            {
                return Err(ServiceError::unknown(EARLIER_ATTEMPT_IN_FLIGHT));
            }
            // The earlier attempt may be the cause of the rejection, for example as the running
            // change that makes the leader busy.
            (_, ResponseBody::Members(MembershipResponse::Rejected(_))) => {
                return Err(ServiceError::unknown(
                    "the response to a membership change was lost, and its retry was rejected",
                ));
            }
            // Each command of a batch is judged separately.
            (RpcRequest::ProposeAll(commands), ResponseBody::Outcomes(results)) => {
                debug_assert_eq!(commands.len(), results.len(), "each command has a result");
                for (command, result) in commands.iter().zip(results) {
                    match result {
                        Ok(outcome)
                            if may_still_arrive && may_be_granted_later(command, outcome) =>
                        {
                            *result = Err(ServiceError::unknown(EARLIER_ATTEMPT_IN_FLIGHT));
                        }
                        Ok(_) => {}
                        // An error must not claim that a command was not applied, because the
                        // earlier attempt may have applied it.
                        Err(error) => *result = Err(self.final_error(error.clone())),
                    }
                }
            }
            _ => {}
        }
        Ok(response)
    }

    /// Returns the error to report for the last attempt. "Not applied" becomes "unknown" if an
    /// earlier attempt of a write was ambiguous.
    fn final_error(&self, error: ServiceError) -> ServiceError {
        if self.ambiguous.is_some() && self.changes_state() {
            return error.after_ambiguous_attempt();
        }
        error
    }

    /// Returns the error to report when the gateway stops waiting for a response. `NoLeader` is the
    /// error that means "not applied".
    fn error_without_response(&self, reason: &str) -> ServiceError {
        if self.changes_state() && self.may_have_reached_leader() {
            return ServiceError::unknown(reason);
        }
        ServiceError::NoLeader
    }

    fn may_have_reached_leader(&self) -> bool {
        self.is_in_flight || self.ambiguous.is_some()
    }

    fn changes_state(&self) -> bool {
        RequestInfo::of(&self.request).changes_state()
    }
}

impl Drop for PendingRequest<'_> {
    /// A protocol drops the future when its client disconnects, which may leave a grant
    /// undelivered. Requests that wait are not counted, because they detach from the queue
    /// themselves.
    fn drop(&mut self) {
        let may_be_applied = !self.has_ended && self.may_have_reached_leader();
        if let Some(cancellable) = &self.cancellable
            && may_be_applied
            && RequestInfo::of(self.original()).wait().is_none()
        {
            cancellable.count(self.original(), None);
        }
    }
}

/// The backoff between the attempts of one request. See [`BACKOFF_MIN`].
struct Backoff {
    /// The leader and term of the last failed attempt.
    leader: NodeId,
    term: u64,
    /// When attempts began to fail there.
    failing_since: Instant,
}

impl Backoff {
    /// Records a failed attempt, and returns the time to wait before the next one.
    fn after_failure(backoff: &mut Option<Self>, leader: NodeId, term: u64) -> Duration {
        let now = Instant::now();
        let failing_since = match backoff {
            Some(last) if last.leader == leader && last.term == term => last.failing_since,
            _ => now,
        };
        *backoff = Some(Self { leader, term, failing_since });
        ((now - failing_since) / 4).clamp(BACKOFF_MIN, BACKOFF_MAX)
    }
}

impl Service {
    /// Sends a typed request to the leader and decodes the response.
    pub async fn send<T>(
        &self,
        context: &RequestContext,
        typed: impl Into<TypedRequest<T>>,
    ) -> Result<RpcResponse<T>, ServiceError> {
        let TypedRequest { request, decoder } = typed.into();
        decoder.of(self.call_as(context, request).await?)
    }

    /// Sends a request to the leader on behalf of the context's caller. A protocol may drop the
    /// future when its client disconnects.
    pub fn call_as(
        &self,
        context: &RequestContext,
        request: RpcRequest,
    ) -> impl Future<Output = Result<RpcResponse, ServiceError>> {
        let deadline = context.deadline() + RequestInfo::of(&request).extra_time();
        self.audited(context, request, deadline)
    }

    /// Sends an anonymous request, which fails if authentication is enabled. `deadline` includes
    /// any wait in a queue.
    pub async fn call(
        &self,
        request: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        self.audited(&RequestContext::default(), request, deadline).await
    }

    /// Step 1, audit: executes a request and reports it to the audit log.
    async fn audited(
        &self,
        context: &RequestContext,
        request: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        let audit = self.audit(&context.caller, &request);

        // An expired JWT is rare, so its path is boxed to keep this future small.
        let result = if context.caller.can_only_continue() {
            Box::pin(self.call_with_expired_jwt(context, request, deadline)).await
        } else {
            self.call_with_deadline(context, request, deadline).await
        };

        if let Some(audit) = audit {
            audit.end(&result);
        }
        result
    }

    /// Authorizes a request and ends it at its deadline (step 2 of "The path of a request" in
    /// `lib.rs`). A request that waits also ends when its credential is revoked or this node loses
    /// contact with the quorum.
    pub(super) async fn call_with_deadline(
        &self,
        context: &RequestContext,
        request: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        let caller = &context.caller;
        self.access.authorize(caller, &request)?;
        if self.shutdown.borrow().rejects(&request) {
            return Err(ServiceError::ShuttingDown);
        }

        // Describe the request in its trace span. If it names no lock, the response may.
        let has_lock_name = span_attributes::of_call(&request, traces::record);
        let may_wait = RequestInfo::of(&request).wait().is_some();

        // A series is several calls whose responses the client awaits together. After one call has
        // timed out, the client no longer waits for the others. Only a write with the policy
        // `Continue`, such as a release by id, is still sent. Reads have that policy too, so they
        // need a separate test.
        let is_too_late = context.has_missed_deadline()
            && (matches!(request, RpcRequest::Read(_))
                || request.disconnect_policy() != DisconnectPolicy::Continue);
        let mut pending = PendingRequest {
            cancellable: Cancellable::new(context, &request, &self.pauses, self.observer()),
            request,
            has_ended: false,
            credential_id: caller.id(),
            is_in_flight: false,
            connected_at: None,
            ambiguous: None,
            resumed: None,
        };
        if pending.is_cancelled() {
            return Err(pending.stop());
        }
        // A client does not try other nodes while it waits, so a node that is cut off accepts no
        // wait.
        let cannot_wait = may_wait && self.is_cut_off();
        // Nothing has been sent, and `NoLeader` is the error that means "not applied".
        if is_too_late || cannot_wait {
            return Err(ServiceError::NoLeader);
        }

        // The outer error is the reason why the gateway has stopped waiting for the leader.
        let completed = if may_wait {
            let _waiting_guard = caller.charge(Resource::Waiting, self.leader.calls_waiting())?;
            tokio::select! {
                biased;
                result = timeout(deadline, self.retry_at_leader(&mut pending)) => {
                    result.map_err(|_| DEADLINE_EXCEEDED)
                }
                () = self.access.revoked(caller) => return Err(ServiceError::Revoked),
                // Let the client move to a node that can still reach the quorum.
                reason = self.contact_lost() => Err(reason),
            }
        } else {
            timeout(deadline, self.retry_until_interrupted(&mut pending))
                .await
                .map_err(|_| DEADLINE_EXCEEDED)
        };
        let result = completed.unwrap_or_else(|reason| {
            context.record_missed_deadline();
            // If this node is not ready, as after the loss of its quorum, that is the cause.
            Err(pending.error_without_response(self.readiness().err().unwrap_or(reason)))
        });

        // If the client has disconnected meanwhile, nobody else could release what it was granted.
        let undelivered = pending.end(&result);
        if !undelivered.is_empty() {
            return self.release_undelivered(context, undelivered, &pending).await;
        }

        let mut response = result?;
        span_attributes::of_reply(&response, has_lock_name, traces::record);
        caller.redact(&mut response);
        Ok(response)
    }

    /// Releases the leases granted to a cancelled request, since no client has their ids.
    fn release_undelivered<'a>(
        &'a self,
        context: &'a RequestContext,
        leases: Vec<LeaseId>,
        pending: &'a PendingRequest<'_>,
    ) -> BoxFuture<'a, Result<RpcResponse, ServiceError>> {
        Box::pin(async move {
            // The original context is cancelled, and may have used up its deadline.
            let context = RequestContext::new(context.caller.clone());
            for lease_id in leases {
                let release = RpcRequest::Propose(Operation::Release { lease_id }.into());
                // If a release fails despite its retries, the outcome of the request is unknown,
                // and the remaining leases are left held. With `None` for the response, `count`
                // reports every acquire of the request as possibly held. Only a cancellable request
                // has undelivered leases.
                if let Err(error) = self.call_as(&context, release).await
                    && let Some(cancellable) = &pending.cancellable
                {
                    cancellable.count(pending.original(), None);
                    return Err(ServiceError::unknown(&error.to_string()));
                }
            }

            // A client that has only half-closed its connection still reads this. The acquire has had
            // effects, such as the end of the grant that it took over, so it is not "not applied".
            Err(ServiceError::unknown(CLIENT_CLOSED))
        })
    }

    /// Like [`Self::retry_at_leader`], but drops the running attempt if a disconnect requires that. A
    /// request that may wait in a queue does not need this, because its protocol drops it.
    async fn retry_until_interrupted(
        &self,
        pending: &mut PendingRequest<'_>,
    ) -> Result<RpcResponse, ServiceError> {
        let Some(client) = pending.cancellable.filter(|_| is_interruptible(&pending.request))
        else {
            return self.retry_at_leader(pending).await;
        };
        tokio::select! {
            biased;
            result = self.retry_at_leader(pending) => result,
            () = client.cancellation.cancelled() => Err(pending.stop()),
        }
    }

    /// Sends the request to the current leader, local or remote, until it gets a final result (step
    /// 3 of "The path of a request" in `lib.rs`).
    async fn retry_at_leader(
        &self,
        pending: &mut PendingRequest<'_>,
    ) -> Result<RpcResponse, ServiceError> {
        let mut leadership = self.replicator.leadership();
        let mut backoff = None;
        let mut give_up_at = None;
        loop {
            let known_leader = self.leader_in(&leadership.borrow_and_update());
            let leader = match known_leader {
                Some(leader) => Some(leader),
                // An earlier attempt may have been applied or queued, so wait for a leader until
                // the request's own deadline.
                None if pending.ambiguous.is_some() => {
                    Box::pin(self.find_leader(pending.original(), &mut leadership)).await
                }
                // No leader has received the request, so there is no queue position worth keeping
                // for a long wait.
                None => {
                    let limit =
                        *give_up_at.get_or_insert_with(|| Instant::now() + REQUEST_DEADLINE);
                    let search =
                        timeout_at(limit, self.find_leader(pending.original(), &mut leadership));
                    Box::pin(search).await.map_err(|_| ServiceError::NoLeader)?
                }
            };
            // The search ends without a leader only if this node is stopping.
            let Some(leader) = leader else {
                return Err(pending.final_error(ServiceError::ShuttingDown));
            };

            if known_leader.is_none() || backoff.is_some() {
                // The client may have disconnected during the wait. Yield so that the protocol's
                // task can cancel the request first.
                yield_now().await;
            }
            pending.check_client().await?;

            // The leader may have changed during the yield. The attempt must be recorded with its
            // own leader's term, because only a later term can prove that it was never applied.
            let current = *leadership.borrow();
            if self.leader_in(&current) != Some(leader) {
                continue;
            }

            debug_assert!(
                pending.ambiguous.is_none()
                    || RequestInfo::of(&pending.request).retry_policy() == RetryPolicy::Idempotent,
                "only an idempotent request may follow an attempt whose response was lost"
            );
            let term = current.term;
            // If the response is lost, a peer may still have the attempt on an old connection, and
            // execute it after the retry. A local attempt (`None`) leaves no such copy.
            let sent_to = if leader == self.node_id { None } else { Some(leader) };
            // If this future times out or is dropped during the attempt, the flag shows that a
            // write may have been applied. The flag no longer matters once a result is returned.
            pending.is_in_flight = true;
            let result = if leader == self.node_id {
                let credential_id = pending.credential_id.as_deref();
                self.leader.serve_as(credential_id, &pending.request).await
            } else {
                Box::pin(self.forward(leader, pending, &mut leadership)).await
            };

            match result {
                Ok(response) => {
                    if let Some(result) = pending.on_response(response, term, sent_to) {
                        return result;
                    }
                }
                // The attempt was not applied, so any request can be retried.
                Err(ServiceError::NotLeader(_) | ServiceError::NoLeader) => {}
                // The attempt may have been applied, so it is retried only if a duplicate is safe.
                Err(ServiceError::Unknown(reason)) => {
                    if !pending.prepare_retry(term, sent_to) {
                        return Err(ServiceError::Unknown(reason));
                    }
                }
                // Another attempt would fail in the same way.
                Err(error) => return Err(pending.final_error(error)),
            }
            pending.is_in_flight = false;

            if self.shutdown.borrow().rejects(pending.original()) {
                return Err(pending.final_error(ServiceError::ShuttingDown));
            }
            // A new leader ends the backoff early.
            let delay = Backoff::after_failure(&mut backoff, leader, term);
            let _ = timeout(delay, leadership.changed()).await;
        }
    }

    /// Waits until a leader is known. `None` if this node shuts down and rejects `request` first.
    async fn find_leader(
        &self,
        request: &RpcRequest,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Option<NodeId> {
        let mut shutdown = self.shutdown.subscribe();
        tokio::select! {
            biased;
            known = leadership.wait_for(|current| self.leader_in(current).is_some()) => {
                // An error means that replication has stopped.
                known.ok().and_then(|current| self.leader_in(&current))
            }
            _ = shutdown.wait_for(|phase| phase.rejects(request)) => None,
        }
    }

    /// Returns the node to send requests to. The local node counts only once it is serving, which
    /// is slightly later than its election.
    fn leader_in(&self, leadership: &Leadership) -> Option<NodeId> {
        if leadership.serving_here {
            return Some(self.node_id);
        }
        leadership.leader_id.filter(|&id| id != self.node_id)
    }

    /// Forwards one attempt to a peer. `NoLeader` means that the attempt was not applied.
    async fn forward(
        &self,
        leader: NodeId,
        pending: &PendingRequest<'_>,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Result<RpcResponse, ServiceError> {
        let attempt = self.send_to(leader, pending);

        // A request that cannot be retried has only this chance of a definite result.
        if RequestInfo::of(&pending.request).retry_policy() == RetryPolicy::Never {
            let mut response = attempt.await?;
            // A former leader that accepts no connections never hears from its successor, and
            // takes its transfer for a failure.
            if let ResponseBody::Transfer(result @ TransferResult::NotInTime) = &mut response.body
                && let Some(successor) = leadership.borrow().leader_id.filter(|id| *id != leader)
            {
                *result = TransferResult::To(successor);
            }
            return Ok(response);
        }

        // A hung leader may keep the connection open, so the attempt is abandoned when a new leader
        // appears. A request that waits in a queue also ends at shutdown, so that its client can
        // resume at another node.
        // The original request decides, because a retry may have replaced it with an attach.
        let may_wait = RequestInfo::of(pending.original()).wait().is_some();
        let has_other_leader =
            |current: &Leadership| self.leader_in(current).is_some_and(|id| id != leader);
        let mut shutdown = self.shutdown.subscribe();
        tokio::select! {
            biased;
            result = attempt => result,
            _ = leadership.wait_for(has_other_leader) => {
                Err(ServiceError::unknown("the leader changed before it responded"))
            }
            _ = shutdown.wait_for(|phase| phase.is_stopping() && may_wait) => {
                Err(ServiceError::Leaving)
            }
        }
    }

    /// Sends a request to a peer, and records it in the trace.
    async fn send_to(
        &self,
        leader: NodeId,
        pending: &PendingRequest<'_>,
    ) -> Result<RpcResponse, ServiceError> {
        let span = span_attributes::step(TraceStep::Forward, &self.leadership);
        span.record(SpanAttribute::Leader(leader));
        let credential_id = pending.credential_id.clone();
        let (request, since) = (pending.request.clone(), pending.connected_at);
        let result = self.replicator.forward_since(leader, credential_id, request, since).await;
        span_attributes::of_forward_result(&result, |attribute| span.record(attribute));
        result.map_err(remote_error)
    }
}

/// Classifies a transport or peer error for the retry loop.
fn remote_error(error: ForwardError) -> ServiceError {
    match error {
        // A leader that shuts down transfers its leadership, so the request can go to the next
        // leader.
        ForwardError::NotSent(_) | ForwardError::Remote(ServiceError::ShuttingDown) => {
            ServiceError::NoLeader
        }
        ForwardError::Broken(reason) => ServiceError::Unknown(reason),
        // The request may be queued at a leader that shuts down. It resumes at the next one.
        ForwardError::Remote(error @ ServiceError::Leaving) => {
            ServiceError::Unknown(error.to_string())
        }
        ForwardError::Remote(error) => error,
    }
}
