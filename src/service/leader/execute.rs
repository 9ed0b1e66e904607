//! Proposes commands on the leader, and waits for queued acquires to be granted.

use std::time::Duration;

use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::limits::LOCKS_PER_ACQUIRE_MAX;
use oarlock_core::outcome::{EndReason, Grant, LeaseEnd, Outcome, PerLock, Rejection};
use oarlock_core::query::LeaseView;
use oarlock_core::time::{LeaseTime, ms};
use tokio::sync::watch;

use crate::leader::LeaderService;
use crate::leader::admission::Admission;
use crate::leader::quota::{Grouping, Receipt};
use crate::leader::waiters::{Waiter, Wake};
use crate::replicator::{Leadership, ProposeError};
use crate::rpc::batch::{is_expired, large_acquire_size};
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};
use crate::telemetry::span_attributes;
use crate::telemetry::traces::{SpanAttribute, TraceStep};

/// A request times out by itself only if its persistent lease will wait at least this much longer.
/// Also the interval at which this is rechecked.
const OWN_TIMEOUT_SLACK: Duration = Duration::from_millis(250);

/// Maximum number of locks in the large acquires that are proposed and not yet applied.
///
/// A request for 64 locks costs as much as 64 others, and the log is applied in order. Thousands of
/// them would fill entries that take a second each, and all other clients would wait behind those.
/// Beyond this limit, they wait outside the log, where other commands overtake them.
pub(super) const PROPOSED_LOCKS_MAX: usize = 2_048;

/// The reason why a request stopped waiting in a queue.
enum WaitEnd {
    Woken(Wake),
    /// The request timed out, but its lease stays queued for another client of the same holder.
    OwnTimeout(Box<LeaseEnd>),
    /// This node has regained its quorum or its leadership, and has detached all waiters.
    Detached,
    LeaderLost,
    Draining,
}

/// The state of a batch's command after its admission.
enum BatchSlot {
    /// The command is proposed, and its outcome is still to come.
    Proposed(Receipt),
    /// The command was not admitted, and this is its result.
    Finished(Result<Outcome, ServiceError>),
}

impl WaitEnd {
    fn label(&self) -> &'static str {
        match self {
            Self::Woken(Wake::Granted(_)) => "granted",
            Self::Woken(Wake::Ended(_)) => "ended",
            Self::Woken(Wake::AttachFirst) | Self::Detached => "attach",
            Self::OwnTimeout(_) => "outwaited",
            Self::LeaderLost => "leader-lost",
            Self::Draining => "draining",
        }
    }
}

impl LeaderService {
    /// Step 6 of a request's path (see the crate's documentation): proposes a command and, if its
    /// lease is queued, waits until the lease is granted or ends.
    ///
    /// The waiter is registered before the proposal, because the event that wakes it can arrive
    /// before the proposal's outcome. It has two ids, which differ only for a retry: that of the
    /// awaited lease, and the one in this request.
    ///
    /// `estimate_ms` is the first estimate of the wait. A metric compares it with the actual wait.
    pub(super) async fn execute(&self, command: &Command) -> Result<RpcResponse, ServiceError> {
        let CommandInfo { lock, queueing, persistent_holder, .. } = CommandInfo::of(command);
        // The clients of a named holder share one persistent lease, which may wait for longer than
        // this request does. The request then needs a deadline of its own.
        let own_deadline = queueing
            .filter(|_| persistent_holder.is_some())
            .map(|wait| self.replicator.lease_now().plus_ms(ms(wait.at_most)));
        // Subscribe now, because the wait must also see a change during the proposal.
        let mut leadership = self.replicator.leadership();
        let mut registered = match queueing {
            Some(queueing) => Some(self.register_waiter(queueing.lease_id, queueing.lease_id)?),
            None => None,
        };

        // The first round proposes the command. Later ones attach to the lease that it has queued.
        let mut attach = None;
        let mut estimate_ms = None;
        loop {
            let outcome = match self.propose(attach.as_ref().unwrap_or(command)).await {
                Ok(outcome) => outcome,
                // Once the request is queued, an error must not claim that it was not applied (P9
                // in `docs/guarantees.md`).
                Err(error) if attach.is_some() => return Err(as_unknown(&error)),
                Err(error) => return Err(error.into()),
            };
            let queued = match outcome {
                // All leases of an acquire are granted atomically, so waiting for the first is
                // sufficient.
                Outcome::Queued(positions) if !positions.is_empty() => positions[0].clone(),
                outcome => {
                    settle_if_registered(registered);
                    return self.respond(outcome).await;
                }
            };

            let (lease_id, position) = (queued.lease_id, queued.position);
            attach = Some(Command::from(Operation::Attach { lease_id }));
            if let Some(name) = lock {
                estimate_ms = estimate_ms.or_else(|| self.estimate_local_ms(name, position));
            }

            let mut waiter = match registered.take() {
                Some(waiter) if waiter.lease_id == lease_id => waiter,
                // A retry waits under the lease id of the original request. That lease may have had
                // events before this waiter was registered, or been detached when the original
                // connection closed. Attaching again handles both cases.
                other => {
                    settle_if_registered(other);
                    let request_lease_id = queueing.map_or(lease_id, |queueing| queueing.lease_id);
                    registered = Some(self.register_queued_waiter(lease_id, request_lease_id)?);
                    continue;
                }
            };

            match self.wait(&mut waiter, command, position, &mut leadership, own_deadline).await {
                WaitEnd::Woken(Wake::Granted(grant)) => {
                    waiter.settle();
                    if let Some(estimate_ms) = estimate_ms {
                        self.observer.estimated(estimate_ms, grant.waited_ms);
                    }
                    return self.respond(Outcome::granted(grant)).await;
                }
                WaitEnd::Woken(Wake::Ended(ended)) => {
                    waiter.settle();
                    // `reject` also counts the rejection in the metrics.
                    return Ok(self.reject(lease_gone(ended)));
                }
                WaitEnd::OwnTimeout(ended) => {
                    // Only this request has timed out, and the lease stays queued. Dropping the
                    // waiter detaches the lease unless another request waits for it here.
                    drop(waiter);
                    return Ok(self.reject(lease_gone(*ended)));
                }
                // The lease is detached, or the event lacks part of the result, so the next round
                // attaches.
                WaitEnd::Woken(Wake::AttachFirst) => {
                    waiter.register_again();
                    registered = Some(waiter);
                }
                // The leader has regained its quorum and detached all leases. No event has used up
                // the registration, so the next round only has to attach.
                WaitEnd::Detached => registered = Some(waiter),
                WaitEnd::LeaderLost => {
                    waiter.settle();
                    return Err(ServiceError::unknown(LEADER_LOST));
                }
                // Dropping the waiter detaches the lease, and the client resumes at another node.
                WaitEnd::Draining => return Err(ServiceError::Leaving),
            }
        }
    }

    /// Proposes a batch of commands in order, with one result per command. None of them waits in a
    /// queue.
    pub(super) async fn execute_all(
        &self,
        credential_id: Option<&str>,
        commands: &[Command],
    ) -> Result<RpcResponse, ServiceError> {
        // A command that is not admitted fails alone, and the others are still proposed. A receipt
        // counts a command against the quotas of the caller (`payer`) until it is applied.
        let payer = self.payer(credential_id);
        let mut admitted = Vec::with_capacity(commands.len());
        let mut slots = Vec::with_capacity(commands.len());
        for command in commands {
            let slot = match self.admit(credential_id, payer.as_ref(), command, Grouping::Batched) {
                Ok(Admission::Admitted { command, receipt }) => {
                    admitted.push(command.into_owned());
                    BatchSlot::Proposed(receipt)
                }
                Ok(Admission::Rejected(rejection)) => BatchSlot::Finished(Ok(rejection)),
                Err(error) => BatchSlot::Finished(Err(error)),
            };
            slots.push(slot);
        }

        // The batch's transactions queue behind read-modify-write transactions on the same locks,
        // so that conflicts do not starve those.
        let _latch_guard = self.wait_for_latches(commands).await;
        let mut proposed = self.propose_in_order(admitted).await.into_iter();

        // Merge the two kinds of result into the order of the request.
        let mut results = Vec::with_capacity(commands.len());
        for (command, slot) in commands.iter().zip(slots) {
            let result = match slot {
                BatchSlot::Finished(result) => result,
                BatchSlot::Proposed(receipt) => match (proposed.next(), &payer) {
                    (Some(Ok(outcome)), Some(payer)) => {
                        self.settle(payer, command, receipt, outcome)
                    }
                    (Some(result), _) => result,
                    // The replicator returns one result for each command.
                    (None, _) => Err(ServiceError::unknown("the command produced no outcome")),
                },
            };
            results.push(result);
        }

        debug_assert!(proposed.next().is_none(), "each proposed command has a slot");

        // If nothing was applied, the gateway can retry the whole batch at the next leader.
        if results.iter().all(|result| matches!(result, Err(ServiceError::NotLeader(_)))) {
            return Err(ServiceError::NotLeader(self.leadership.borrow().leader_id));
        }
        Ok(self.response(ResponseBody::Outcomes(results)))
    }

    /// Appends commands to the Raft log in order, and returns one result for each.
    pub(super) async fn propose_in_order(
        &self,
        commands: Vec<Command>,
    ) -> Vec<Result<Outcome, ServiceError>> {
        let _span = span_attributes::step(TraceStep::Propose, &self.leadership);
        let results = self.replicator.propose_all(commands).await;

        for outcome in results.iter().flatten() {
            self.observer.outcome(outcome);
        }
        results.into_iter().map(|result| result.map_err(ServiceError::from)).collect()
    }

    /// Step 7, propose: appends the command to the Raft log and returns its outcome once it is
    /// applied.
    async fn propose(&self, command: &Command) -> Result<Outcome, ProposeError> {
        let span = span_attributes::step(TraceStep::Propose, &self.leadership);
        let has_lock_name =
            span_attributes::of_command(command, |attribute| span.record(attribute));
        let _permits = match large_acquire_size(command) {
            Some(locks) => {
                let locks = u32::try_from(locks.min(LOCKS_PER_ACQUIRE_MAX)).unwrap_or(1);
                // Boxed, because few requests need it. The semaphore is never closed.
                Box::pin(self.proposed_locks.acquire_many(locks)).await.ok()
            }
            None => None,
        };
        let result = self.replicator.propose(command.clone()).await;
        span_attributes::of_proposal(&result, has_lock_name, |attribute| span.record(attribute));

        let outcome = result?;
        self.observer.outcome(&outcome);
        Ok(outcome)
    }

    fn register_waiter(
        &self,
        lease_id: LeaseId,
        request_lease_id: LeaseId,
    ) -> Result<Waiter<'_>, ServiceError> {
        let limit = self.waiters_max;
        let replicator = self.replicator.as_ref();
        self.waiters.register(replicator, lease_id, request_lease_id, limit).ok_or_else(|| {
            ServiceError::Overloaded(format!(
                "{limit} requests are waiting for locks; try another node"
            ))
        })
    }

    /// Registers a waiter for a lease that is already queued. The request has taken effect, so a
    /// failure is reported as an unknown outcome.
    fn register_queued_waiter(
        &self,
        lease_id: LeaseId,
        request_lease_id: LeaseId,
    ) -> Result<Waiter<'_>, ServiceError> {
        self.register_waiter(lease_id, request_lease_id).map_err(|_full| {
            self.replicator.propose_detached(Operation::Detach { lease_id }.into());
            ServiceError::unknown(
                "the request is queued, but too many requests are waiting on this node",
            )
        })
    }

    /// Estimates the wait of a lease at this queue position from the local state.
    fn estimate_local_ms(&self, name: &LockName, position: u64) -> Option<u64> {
        // Without recent hold times there is no estimate, so the state need not be read.
        self.hold_times.median_ms(name)?;

        let view = self.replicator.with_machine(|machine| machine.lock(name, 1, 0));
        let now = self.replicator.lease_now();
        self.hold_times.estimate_ms(name, view.holders.first(), position, now)
    }

    /// Waits until the waiter is woken or detached, or this node can no longer serve it.
    ///
    /// A leader that regains its quorum detaches all waiters and signals a leadership change,
    /// although it still serves. The result is then `Detached`, and the caller attaches again.
    ///
    /// `command` and `position` only describe the wait in its trace span.
    async fn wait(
        &self,
        waiter: &mut Waiter<'_>,
        command: &Command,
        position: u64,
        leadership: &mut watch::Receiver<Leadership>,
        own_deadline: Option<LeaseTime>,
    ) -> WaitEnd {
        let span = span_attributes::step(TraceStep::Wait, &self.leadership);
        span.record(SpanAttribute::Position(position));
        if span.is_open()
            && let Some(name) = CommandInfo::of(command).only_lock()
        {
            span.record(SpanAttribute::Lock(name));
        }

        let mut shutdown = self.shutdown.clone();
        let lease_id = waiter.lease_id;
        // Only a request that shares its lease with other clients has its own deadline. For any
        // other, the state machine reports the timeout as an event.
        let own_timeout = async {
            match own_deadline {
                // Boxed, because few requests need it.
                Some(deadline) => Box::pin(self.own_timeout(lease_id, deadline)).await,
                None => std::future::pending().await,
            }
        };
        // The order is fixed, so that a grant that has already arrived wins over a leadership
        // change, a shutdown or a timeout.
        let end = tokio::select! {
            biased;
            wake = waiter.woken() => wake.map_or(WaitEnd::LeaderLost, WaitEnd::Woken),
            changed = leadership.changed() => {
                let is_serving = changed.is_ok() && leadership.borrow_and_update().serving_here;
                if is_serving { WaitEnd::Detached } else { WaitEnd::LeaderLost }
            }
            _ = shutdown.wait_for(|phase| phase.is_stopping()) => WaitEnd::Draining,
            ended = own_timeout => WaitEnd::OwnTimeout(ended),
        };

        span.record(SpanAttribute::Outcome(end.label()));
        end
    }

    /// Returns once `deadline` has passed while the lease still has longer to wait.
    ///
    /// The clients of a named holder share one persistent lease, which waits as long as the most
    /// patient of them. The state machine reports only that timeout, so the leader times out the
    /// others.
    async fn own_timeout(&self, lease_id: LeaseId, deadline: LeaseTime) -> Box<LeaseEnd> {
        let remaining = Duration::from_millis(deadline.ms_since(self.replicator.lease_now()));
        tokio::time::sleep(remaining).await;

        // If the lease is granted, ends or is about to time out itself, its event ends the wait,
        // and the caller drops this future. Another client may still extend the wait, so keep
        // checking.
        loop {
            let (view, waits_until) = self
                .replicator
                .with_machine(|machine| (machine.lease(lease_id), machine.waits_until(lease_id)));
            if let LeaseView::Waiting { name, .. } = view
                && waits_until > Some(deadline.plus_ms(ms(OWN_TIMEOUT_SLACK)))
            {
                let end_reason = EndReason::WaitTimeout;
                return Box::new(LeaseEnd {
                    lease_id,
                    name,
                    token: None,
                    end_reason,
                    ended_at: deadline,
                });
            }
            tokio::time::sleep(OWN_TIMEOUT_SLACK).await;
        }
    }

    /// Builds the response for an outcome. A grant that has expired in the meantime is reported as
    /// `LeaseGone`.
    async fn respond(&self, outcome: Outcome) -> Result<RpcResponse, ServiceError> {
        let now = self.replicator.lease_now();
        match outcome {
            Outcome::Granted(grants) if grants.iter().any(|grant| is_expired(grant, now)) => {
                // The refresh is boxed, because few responses need it.
                let refreshed = Box::pin(self.refresh_grants(grants)).await?;
                Ok(self.response(ResponseBody::Outcome(refreshed)))
            }
            outcome => Ok(RpcResponse { now, body: ResponseBody::Outcome(outcome) }),
        }
    }

    /// Applies [`Self::refresh_grant`] to all grants of a request. If any has ended, the request
    /// has.
    async fn refresh_grants(&self, mut grants: PerLock<Grant>) -> Result<Outcome, ServiceError> {
        for grant in grants.iter_mut() {
            match self.refresh_grant(grant.clone()).await? {
                GrantStatus::Held(current) => *grant = current,
                GrantStatus::Ended(ended) => return Ok(lease_gone(ended)),
            }
        }
        Ok(Outcome::Granted(grants))
    }

    /// Determines the current status of a grant whose deadline has passed.
    ///
    /// The client may have renewed the lease in the meantime. Otherwise the expiry must be
    /// committed before the caller is told, because other clients see the lock as held until then.
    async fn refresh_grant(&self, grant: Grant) -> Result<GrantStatus, ServiceError> {
        let mut advance_guard = None;
        loop {
            let now = self.replicator.lease_now();
            // Among the grants of one request, only some may have passed their deadline.
            if !is_expired(&grant, now) {
                return Ok(GrantStatus::Held(grant));
            }

            match self.replicator.with_machine(|machine| machine.lease(grant.lease_id)) {
                LeaseView::Held(current) if !is_expired(&current, now) => {
                    return Ok(GrantStatus::Held(current));
                }
                LeaseView::Ended(ended) => return Ok(GrantStatus::Ended(ended)),
                // One `Advance` of the lease clock expires many leases, so callers propose it one
                // at a time and recheck first.
                LeaseView::Held(_) if advance_guard.is_none() => {
                    advance_guard = Some(self.advance_mutex.lock().await);
                }
                LeaseView::Held(_) => {
                    // The request was granted, so no error may claim that it was not applied.
                    let advance = Command::from(Operation::Advance);
                    self.propose(&advance).await.map_err(|error| as_unknown(&error))?;
                }
                // The lease's tombstone has been evicted, so it ended long ago. A granted lease
                // never waits again, so a waiter with its id is another lease.
                LeaseView::Waiting { .. } | LeaseView::Unknown => {
                    return Ok(GrantStatus::Ended(LeaseEnd {
                        lease_id: grant.lease_id,
                        name: grant.name,
                        token: Some(grant.token),
                        end_reason: EndReason::Expired,
                        ended_at: grant.deadline.unwrap_or(now),
                    }));
                }
            }
        }
    }
}

/// Whether a grant is still held, although the lease deadline in its outcome has passed.
///
/// A response can be built long after the grant, for example for a deduplicated retry. The lease
/// has then either been renewed or ended, and the client must not be told that it holds a lock
/// that it has lost.
enum GrantStatus {
    Held(Grant),
    Ended(LeaseEnd),
}

const LEADER_LOST: &str = "the leader became unavailable while the request was waiting";

fn lease_gone(ended: LeaseEnd) -> Outcome {
    Outcome::Rejected(Rejection::LeaseGone(ended))
}

/// Unregisters a waiter without detaching its lease, which is not in a queue.
fn settle_if_registered(waiter: Option<Waiter<'_>>) {
    if let Some(waiter) = waiter {
        waiter.settle();
    }
}

/// Converts a failed proposal into an unknown outcome, for a request that is already queued or
/// granted.
fn as_unknown(error: &ProposeError) -> ServiceError {
    ServiceError::unknown(match error {
        ProposeError::NotApplied(reason) | ProposeError::Unknown(reason) => reason,
        ProposeError::NotLeader(_) => LEADER_LOST,
    })
}
