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
//! is `ServiceError::Unknown`. The `cancellation` module covers clients that disconnect.

use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Outcome, Rejection};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use super::cancellation::Cancellable;
use crate::Service;
use crate::accounts::Resource;
use crate::replicator::{ForwardError, Leadership, Replicator};
use crate::request::RequestContext;
use crate::rpc::command_info::{RetryPolicy, acquires_lock};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NodeId, REQUEST_DEADLINE, ResponseBody, RpcRequest, RpcResponse};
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
    call: RpcRequest,
    cancellable: Option<Cancellable<'a>>,
    has_ended: bool,
    /// The id of the caller's credential, which the leader checks again.
    credential_id: Option<String>,
    /// Whether the current attempt may have reached the leader.
    is_in_flight: bool,
    /// The latest earlier attempt that may have been applied, or may still be.
    ambiguous: Option<AmbiguousAttempt>,
    /// The original acquire, while `call` is the attach that resumes it.
    lost: Option<RpcRequest>,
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
        self.lost.as_ref().unwrap_or(&self.call)
    }

    /// Whether the next attempt must not be sent. The attach that resumes an acquire is always
    /// sent, because a lease that was granted has to be found and released.
    fn is_cancelled(&self) -> bool {
        self.lost.is_none() && self.cancellable.as_ref().is_some_and(Cancellable::is_cancelled)
    }

    /// Marks the request as finished. Returns the leases that no client can find and that must be
    /// released.
    fn end(&mut self, result: &Result<RpcResponse, ServiceError>) -> Vec<LeaseId> {
        self.has_ended = true;
        self.cancellable
            .as_ref()
            .map_or_else(Vec::new, |it| it.on_response(self.original(), result))
    }

    /// Prepares the next attempt after the response to an attempt in `term` was lost. Returns false
    /// if the request must not be retried.
    fn prepare_retry(&mut self, term: u64, sent_to: Option<NodeId>) -> bool {
        self.ambiguous = Some(AmbiguousAttempt { term, sent_to });
        match RequestInfo::of(&self.call).retry_policy() {
            RetryPolicy::Idempotent => true,
            RetryPolicy::Resume(lease_id) => {
                let attach = RpcRequest::Propose(Operation::Attach { lease_id }.into());
                self.lost = Some(std::mem::replace(&mut self.call, attach));
                true
            }
            RetryPolicy::Never => false,
        }
    }

    /// Interprets a response received in `term`.
    ///
    /// Returns `None` if a different leader in a later term does not have the lease of a resumed
    /// acquire. The acquire was then never applied, and must be sent again.
    fn on_response(
        &mut self,
        reply: RpcResponse,
        term: u64,
        sent_to: Option<NodeId>,
    ) -> Option<Result<RpcResponse, ServiceError>> {
        let Some(ambiguous) = self.ambiguous else { return Some(Ok(reply)) };
        let no_lease = ResponseBody::Outcome(Outcome::Rejected(Rejection::LeaseUnknown));
        let Some(lost) = self.lost.take_if(|_| reply.body == no_lease) else {
            return Some(self.after_ambiguous_attempt(reply, ambiguous.may_still_reach(sent_to)));
        };
        if ambiguous.term >= term || ambiguous.may_still_reach(sent_to) {
            return Some(Err(ServiceError::unknown(
                "the leader became unavailable before it responded",
            )));
        }
        self.call = lost;
        self.ambiguous = None;
        None
    }

    /// Interprets the response to a retry that follows an ambiguous attempt.
    ///
    /// If the earlier attempt can still reach the same leader, it may yet acquire the lock. A
    /// rejected acquire is then not final, and is returned as `ServiceError::Unknown`.
    fn after_ambiguous_attempt(
        &self,
        mut reply: RpcResponse,
        may_still_arrive: bool,
    ) -> Result<RpcResponse, ServiceError> {
        let is_ambiguous =
            |command, outcome: &Outcome| may_still_arrive && may_be_granted_later(command, outcome);
        let ambiguous_error = || {
            ServiceError::unknown("an earlier attempt is still in flight and may acquire the lock")
        };
        match (&self.call, &mut reply.body) {
            (RpcRequest::Propose(command), ResponseBody::Outcome(outcome))
                if is_ambiguous(command, outcome) =>
            {
                return Err(ambiguous_error());
            }
            (RpcRequest::ProposeAll(commands), ResponseBody::Outcomes(results)) => {
                for (command, result) in commands.iter().zip(results) {
                    match result {
                        Ok(outcome) if is_ambiguous(command, outcome) => {
                            *result = Err(ambiguous_error());
                        }
                        Ok(_) => {}
                        Err(error) => *result = Err(self.final_error(error.clone())),
                    }
                }
            }
            _ => {}
        }
        Ok(reply)
    }

    /// Returns the error to report for the last attempt. "Not applied" becomes "unknown" if an
    /// earlier attempt of a write was ambiguous.
    fn final_error(&self, error: ServiceError) -> ServiceError {
        if self.ambiguous.is_some() && self.changes_state() && error.is_not_done() {
            return ServiceError::unknown(&error.to_string());
        }
        error
    }

    /// Returns the error to report when the gateway stops waiting for a response.
    fn timeout_error(&self, why: &str) -> ServiceError {
        if self.changes_state() && (self.is_in_flight || self.ambiguous.is_some()) {
            return ServiceError::unknown(why);
        }
        ServiceError::NoLeader
    }

    fn changes_state(&self) -> bool {
        RequestInfo::of(&self.call).changes_state()
    }
}

impl Drop for PendingRequest<'_> {
    /// A protocol drops the future when its client disconnects, which may leave a grant
    /// undelivered. Requests that wait are not counted, because they detach from the queue
    /// themselves.
    fn drop(&mut self) {
        let may_be_done = !self.has_ended && (self.is_in_flight || self.ambiguous.is_some());
        if let Some(cancellable) = &self.cancellable
            && may_be_done
            && RequestInfo::of(self.original()).wait().is_none()
        {
            cancellable.count(self.original(), None);
        }
    }
}

impl<R: Replicator> Service<R> {
    /// Sends a typed request to the leader and decodes the response.
    pub async fn send<T>(
        &self,
        request: &RequestContext,
        typed: impl Into<TypedRequest<T>>,
    ) -> Result<RpcResponse<T>, ServiceError> {
        let TypedRequest { call, decoder } = typed.into();
        decoder.of(self.call_as(request, call).await?)
    }

    /// Sends a request to the leader on behalf of the context's caller. A protocol may drop the
    /// future when its client disconnects.
    pub fn call_as(
        &self,
        request: &RequestContext,
        call: RpcRequest,
    ) -> impl Future<Output = Result<RpcResponse, ServiceError>> {
        let deadline = request.deadline() + RequestInfo::of(&call).extra_time();
        self.audited(request, call, deadline)
    }

    /// Sends an anonymous request, which fails if authentication is enabled. `deadline` includes
    /// any wait in a queue.
    pub async fn call(
        &self,
        call: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        self.audited(&RequestContext::default(), call, deadline).await
    }

    /// Step 1, audit: executes a request and reports it to the audit log.
    async fn audited(
        &self,
        request: &RequestContext,
        call: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        let audit = self.audit(&request.caller, &call);
        let result = if request.caller.can_only_continue() {
            Box::pin(self.call_with_expired_jwt(request, call, deadline)).await
        } else {
            self.call_with_deadline(request, call, deadline).await
        };
        if let Some(audit) = audit {
            audit.end(&result);
        }
        result
    }

    /// Step 2, deadline: authorizes a request and ends it at its deadline. A request that waits
    /// also ends when its credential is revoked or this node loses contact with the quorum.
    pub(super) async fn call_with_deadline(
        &self,
        request: &RequestContext,
        call: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        let caller = &request.caller;
        self.access.authorize(caller, &call)?;
        if self.shutdown.borrow().rejects(&call) {
            return Err(ServiceError::ShuttingDown);
        }
        let is_named = span_attributes::of_call(&call, traces::record);
        let waits = RequestInfo::of(&call).wait().is_some();
        let is_too_late = request.is_overdue()
            && (matches!(call, RpcRequest::Read(_)) || RequestInfo::of(&call).stops_at_cancel());
        let mut pending = PendingRequest {
            cancellable: Cancellable::new(request, &call, self.observer()),
            call,
            has_ended: false,
            credential_id: caller.id(),
            is_in_flight: false,
            ambiguous: None,
            lost: None,
        };
        if is_too_late || pending.is_cancelled() {
            return Err(ServiceError::NoLeader);
        }
        let in_time = if waits {
            let _waiting_guard = caller.admit(Resource::Waiting, self.leader.calls_waiting())?;
            tokio::select! {
                biased;
                result = timeout(deadline, self.retry_at_leader(&mut pending)) => result.map_err(|_| DEADLINE_EXCEEDED),
                () = self.access.revoked(caller) => return Err(ServiceError::Revoked),
                // Let the client move to a node that can still reach the quorum.
                why = self.contact_lost() => Err(why),
            }
        } else {
            timeout(deadline, self.retry_at_leader(&mut pending))
                .await
                .map_err(|_| DEADLINE_EXCEEDED)
        };
        let result = in_time.unwrap_or_else(|why| {
            request.mark_overdue();
            Err(pending.timeout_error(why))
        });
        let leases = pending.end(&result);
        if !leases.is_empty() {
            return self.release_undelivered(request, leases, &pending).await;
        }
        let mut reply = result?;
        span_attributes::of_reply(&reply, is_named, traces::record);
        caller.redact(&mut reply);
        Ok(reply)
    }

    /// Releases the leases granted to a cancelled request, since no client has their ids.
    fn release_undelivered<'a>(
        &'a self,
        request: &'a RequestContext,
        leases: Vec<LeaseId>,
        pending: &'a PendingRequest<'_>,
    ) -> BoxFuture<'a, Result<RpcResponse, ServiceError>> {
        Box::pin(async move {
            let request = RequestContext::new(request.caller.clone());
            for lease_id in leases {
                let release = RpcRequest::Propose(Operation::Release { lease_id }.into());
                let released = self.call_as(&request, release).await;
                if let (Err(error), Some(cancellable)) = (released, &pending.cancellable) {
                    cancellable.count(pending.original(), None);
                    return Err(ServiceError::unknown(&error.to_string()));
                }
            }
            Err(ServiceError::NoLeader)
        })
    }

    /// Step 3, retry: sends the request to the current leader, local or remote, until it gets a
    /// final result.
    async fn retry_at_leader(
        &self,
        pending: &mut PendingRequest<'_>,
    ) -> Result<RpcResponse, ServiceError> {
        let mut leadership = self.replicator.leadership();
        // The leader and term of the last failed attempt, and when attempts began to fail there.
        let mut failing: Option<((NodeId, u64), Instant)> = None;
        let mut give_up_at = None;
        loop {
            let known = self.leader_in(&leadership.borrow_and_update());
            let leader = match known {
                Some(leader) => Some(leader),
                None if pending.ambiguous.is_some() => {
                    Box::pin(self.find_leader(pending.original(), &mut leadership)).await
                }
                // No leader has received the request, so there is no queue position worth keeping
                // for a long wait.
                None => {
                    let until =
                        *give_up_at.get_or_insert_with(|| Instant::now() + REQUEST_DEADLINE);
                    let found =
                        timeout_at(until, self.find_leader(pending.original(), &mut leadership));
                    Box::pin(found).await.map_err(|_| ServiceError::NoLeader)?
                }
            };
            let Some(leader) = leader else {
                return Err(pending.final_error(ServiceError::ShuttingDown));
            };
            if known.is_none() || failing.is_some() {
                // The client may have disconnected during the wait. Yield so that the protocol's
                // task can cancel the request first.
                yield_now().await;
            }
            if pending.is_cancelled() {
                return Err(pending.final_error(ServiceError::NoLeader));
            }
            // The leader may have changed during the yield. If an attempt at the former leader
            // carried the new term, the new leader could not prove that it was never applied.
            let current = *leadership.borrow();
            if self.leader_in(&current) != Some(leader) {
                continue;
            }
            let term = current.term;
            let sent_to = Some(leader).filter(|leader| *leader != self.node_id);
            pending.is_in_flight = true;
            let result = if leader == self.node_id {
                let credential_id = pending.credential_id.as_deref();
                self.leader.serve_as(credential_id, &pending.call).await
            } else {
                Box::pin(self.forward(leader, pending, &mut leadership)).await
            };
            match result {
                Ok(reply) => {
                    if let Some(result) = pending.on_response(reply, term, sent_to) {
                        return result;
                    }
                }
                // The attempt was not applied, so any request can be retried.
                Err(ServiceError::NotLeader(_) | ServiceError::NoLeader) => {}
                Err(ServiceError::Unknown(why)) => {
                    if !pending.prepare_retry(term, sent_to) {
                        return Err(ServiceError::Unknown(why));
                    }
                }
                // Another attempt would fail in the same way.
                Err(error) => return Err(pending.final_error(error)),
            }
            pending.is_in_flight = false;
            if self.shutdown.borrow().rejects(pending.original()) {
                return Err(pending.final_error(ServiceError::ShuttingDown));
            }
            let now = Instant::now();
            failing.take_if(|(at, _)| *at != (leader, term));
            let (_, since) = *failing.get_or_insert(((leader, term), now));
            let backoff = ((now - since) / 4).clamp(BACKOFF_MIN, BACKOFF_MAX);
            // A new leader ends the backoff early.
            let _ = timeout(backoff, leadership.changed()).await;
        }
    }

    /// Waits until a leader is known. `None` if this node shuts down and rejects `call` first.
    async fn find_leader(
        &self,
        call: &RpcRequest,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Option<NodeId> {
        let mut shutdown = self.shutdown.subscribe();
        tokio::select! {
            biased;
            known = leadership.wait_for(|now| self.leader_in(now).is_some()) => {
                known.ok().and_then(|now| self.leader_in(&now))
            }
            _ = shutdown.wait_for(|phase| phase.rejects(call)) => None,
        }
    }

    /// Returns the node to send requests to. The local node counts only once it is serving, which
    /// is slightly later than its election.
    fn leader_in(&self, now: &Leadership) -> Option<NodeId> {
        if now.serving_here {
            return Some(self.node_id);
        }
        now.leader_id.filter(|&id| id != self.node_id)
    }

    /// Forwards one attempt to a peer. `NoLeader` means that the attempt was not applied.
    async fn forward(
        &self,
        leader: NodeId,
        pending: &PendingRequest<'_>,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Result<RpcResponse, ServiceError> {
        let attempt = async {
            let span = span_attributes::step(TraceStep::Forward, &self.leadership);
            span.record(SpanAttribute::Leader(leader));
            let credential_id = pending.credential_id.clone();
            let call = pending.call.clone();
            let result = self.replicator.forward(leader, credential_id, call).await;
            span_attributes::of_forward_result(&result, |fact| span.record(fact));
            result
        };
        if RequestInfo::of(&pending.call).retry_policy() == RetryPolicy::Never {
            return attempt.await.map_err(remote_error);
        }
        // A hung leader may keep the connection open, so the attempt is abandoned when a new leader
        // appears.
        let waits = RequestInfo::of(pending.original()).wait().is_some();
        let mut shutdown = self.shutdown.subscribe();
        tokio::select! {
            biased;
            result = attempt => result.map_err(remote_error),
            _ = leadership.wait_for(|now| self.leader_in(now).is_some_and(|id| id != leader)) => {
                Err(ServiceError::unknown("the leader changed before it responded"))
            }
            _ = shutdown.wait_for(|phase| phase.is_stopping() && waits) => {
                Err(ServiceError::Leaving)
            }
        }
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
        ForwardError::Broken(why) => ServiceError::Unknown(why),
        ForwardError::Remote(error @ ServiceError::Leaving) => {
            ServiceError::Unknown(error.to_string())
        }
        ForwardError::Remote(error) => error,
    }
}
