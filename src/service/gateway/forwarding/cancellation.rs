//! Handles requests whose client has disconnected.
//!
//! A write that takes effect after its client has gone can end the grant of a later holder, or
//! acquire a lock that nobody releases. Two rules prevent this:
//!
//! 1. After a cancellation, the gateway sends no write, unless its [`DisconnectPolicy`] is
//!    `Continue`. It also drops the running attempt of a command by name.
//! 2. When a cancelled request is granted anyway, the gateway releases the leases that no client
//!    could find again. Other grants are counted as undelivered.

use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::outcome::{Outcome, TxnOpResult};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::pause_detector::{ProcessPauseDetector, wait_for_socket_poll};
use crate::request::{Cancellation, RequestContext};
use crate::rpc::command_info::{CommandInfo, acquires_lock};
use crate::rpc::disconnect_policy::DisconnectPolicy;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use crate::rpc::request_info::RequestInfo;
use crate::telemetry::observer::{LateWriteReason, Observer};

/// Handles a client's disconnect during one write.
#[derive(Clone, Copy)]
pub(crate) struct Cancellable<'a> {
    pub(super) cancellation: &'a Cancellation,
    pauses: &'a ProcessPauseDetector,
    observer: &'a dyn Observer,
}

impl<'a> Cancellable<'a> {
    /// Returns `None` if the request is not affected by a cancellation.
    pub(crate) fn new(
        context: &'a RequestContext,
        request: &RpcRequest,
        pauses: &'a ProcessPauseDetector,
        observer: &'a dyn Observer,
    ) -> Option<Self> {
        let cancellation = context.cancellation()?;
        let stops = request.disconnect_policy() != DisconnectPolicy::Continue;
        stops.then_some(Self { cancellation, pauses, observer })
    }

    /// Returns a time up to which the protocol has seen any disconnect of the client. After a pause,
    /// an EOF may be unread in the socket.
    pub(crate) async fn last_connected_at(self) -> Instant {
        // The time is read first, so that it precedes a pause that starts during the check.
        let started_at = Instant::now();
        if self.pauses.is_catching_up() {
            Box::pin(wait_for_socket_poll()).await;
        } else if self.has_waited_during_pause() {
            // The runtime knows of the EOF, so the connection's reader needs only one turn.
            yield_now().await;
        }
        started_at
    }

    fn has_waited_during_pause(self) -> bool {
        self.pauses.has_paused_since(*self.cancellation.before_request())
    }

    /// Counts a write that the cancellation has stopped.
    pub(crate) fn count_stopped(&self, is_in_flight: bool) {
        let reason = if is_in_flight {
            LateWriteReason::Interrupted
        } else if self.has_waited_during_pause() {
            LateWriteReason::Paused
        } else {
            LateWriteReason::Disconnected
        };
        self.observer.late_write(reason);
    }

    /// Returns the leases that must be released after this response, because their client has
    /// disconnected and can never learn their ids.
    pub(crate) fn on_response(
        &self,
        request: &RpcRequest,
        response: &Result<RpcResponse, ServiceError>,
    ) -> Vec<LeaseId> {
        // The request has certainly acquired nothing.
        if !RequestInfo::of(request).commands.iter().any(acquires_lock) || !may_hold(response) {
            return Vec::new();
        }

        // The client is still connected, but it may disconnect before it reads the response. Record
        // the possible grant, so that the protocol can report it as undelivered in that case.
        if !self.cancellation.is_cancelled() {
            self.cancellation.record_possible_grant();
            return Vec::new();
        }

        // A grant that the client can find again, for example by its request id, must not be
        // released on its behalf. It is only counted and logged.
        let leases = leases_only_in_response(request);
        if leases.is_empty() {
            self.count(request, Some(response));
        }
        leases
    }

    /// Counts and logs the locks that may have been granted to a disconnected client.
    pub(crate) fn count(
        &self,
        request: &RpcRequest,
        response: Option<&Result<RpcResponse, ServiceError>>,
    ) {
        let acquiring_commands = acquiring_commands(request, response);
        if acquiring_commands.is_empty() {
            return;
        }

        for _ in &acquiring_commands {
            self.observer.grant_unread();
        }

        let locks: Vec<&str> = acquiring_commands.into_iter().flat_map(lock_names).collect();
        tracing::info!(
            locks = locks.join(", "),
            "client disconnected while the leader was processing its request, and may hold a lock \
             without knowing"
        );
    }
}

/// Rule 1: whether a disconnect drops the running attempt of the request.
///
/// A command by name can wait at the leader, for example behind a busy key, while its retry and the
/// next acquire overtake it. Dropping the attempt ends every such wait. An attempt that has nothing to
/// wait for is unaffected, because its first poll takes it to the log.
///
/// A request with several steps continues, because it would end between two of them. Nothing overtakes
/// it: a force release does not wait, and changes of members, credentials and schedules take effect in
/// the order of their arrival.
pub(crate) fn is_interruptible(request: &RpcRequest) -> bool {
    let has_several_steps = matches!(
        RequestInfo::of(request).commands,
        [] | [Command { operation: Operation::ForceRelease { .. }, .. }]
    );
    request.disconnect_policy() == DisconnectPolicy::StopInFlight && !has_several_steps
}

/// Returns the commands of a request that may have acquired a lock. The response to a single
/// command is not examined, because the caller has already ruled out one that certainly granted
/// nothing. `response` is `None` if the result is not available.
pub(crate) fn acquiring_commands<'a>(
    request: &'a RpcRequest,
    response: Option<&Result<RpcResponse, ServiceError>>,
) -> Vec<&'a Command> {
    // If a batch has a result for each command, those that granted nothing are left out. Without
    // results, any acquiring command may have succeeded.
    match (request, response) {
        (RpcRequest::Propose(command) | RpcRequest::LatchedTxn { command, .. }, _)
            if acquires_lock(command) =>
        {
            vec![command]
        }
        (
            RpcRequest::ProposeAll(commands),
            Some(Ok(RpcResponse { body: ResponseBody::Outcomes(all), .. })),
        ) => {
            let each = commands.iter().zip(all);
            let acquiring_commands =
                each.filter(|(command, result)| acquires_lock(command) && may_grant(result));
            acquiring_commands.map(|(command, _)| command).collect()
        }
        (RpcRequest::ProposeAll(commands), _) => {
            commands.iter().filter(|command| acquires_lock(command)).collect()
        }
        _ => Vec::new(),
    }
}

fn lock_names(command: &Command) -> impl Iterator<Item = &str> {
    CommandInfo::of(command).locks().map(LockName::as_str)
}

/// Whether a request with this response may have acquired a lock.
fn may_hold(response: &Result<RpcResponse, ServiceError>) -> bool {
    match response {
        Ok(response) => match &response.body {
            ResponseBody::Outcome(outcome) => is_grant(outcome),
            ResponseBody::Outcomes(results) => results.iter().any(may_grant),
            _ => false,
        },
        // If the outcome is unknown, the lock may have been granted.
        Err(error) => !error.is_not_applied(),
    }
}

/// Whether a command with this result may have acquired a lock.
fn may_grant(result: &Result<Outcome, ServiceError>) -> bool {
    match result {
        Ok(outcome) => is_grant(outcome),
        Err(error) => !error.is_not_applied(),
    }
}

fn is_grant(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Granted(_) => true,
        Outcome::Transacted(results) => {
            results.iter().any(|result| matches!(result, TxnOpResult::Granted(_)))
        }
        _ => false,
    }
}

/// Returns the leases that a client can learn about only from this request's response.
///
/// With a request id, the client can retry and receive the same leases. A persistent lease is
/// available to any client with the holder's name, and may even belong to an earlier job. Neither
/// kind may be released on the client's behalf.
fn leases_only_in_response(request: &RpcRequest) -> Vec<LeaseId> {
    let RpcRequest::Propose(command) = request else { return Vec::new() };
    let Operation::Acquire(acquire) = &command.operation else { return Vec::new() };

    let can_be_found_again =
        acquire.request_id.is_some() || CommandInfo::of(command).persistent_holder.is_some();
    if can_be_found_again {
        return Vec::new();
    }

    acquire.claims().iter().map(|claim| claim.lease_id).collect()
}
