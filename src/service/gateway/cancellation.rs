//! What the cancellation of a request does to its calls.
//!
//! A client that has left does not learn of its lock, which then stays closed to all others until it expires. Two rules
//! prevent that:
//!
//! 1. The service sends no call that takes a lock after a cancel.
//! 2. After the answer to a cancelled call, it releases the leases that only this answer names, and counts other grants.
//!
//! All other calls go on, also a release if no later holder can lose the lock by it.

use oarlock_core::command::{Command, Mutation, Precondition, Txn};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::named::HolderAction;
use oarlock_core::outcome::{Outcome, TxnOpResult};

use crate::request::{Cancellation, RequestContext};
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use crate::telemetry::observer::Observer;

/// The cancellation of a call that takes a lock.
pub(super) struct Cancellable<'a> {
    cancellation: &'a Cancellation,
    observer: &'a dyn Observer,
}

impl<'a> Cancellable<'a> {
    /// `None` if the call goes on after a cancel.
    pub(super) fn new(
        request: &'a RequestContext,
        call: &RpcRequest,
        observer: &'a dyn Observer,
    ) -> Option<Self> {
        let cancellation = request.cancellation()?;
        stops_at_cancel(call).then_some(Self { cancellation, observer })
    }

    /// Rule 1: whether the call must not be sent.
    pub(super) fn is_cancelled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Rule 2: returns the leases to release after this answer.
    pub(super) fn on_response(
        &self,
        call: &RpcRequest,
        response: &Result<RpcResponse, ServiceError>,
    ) -> Vec<LeaseId> {
        if !may_hold(response) {
            return Vec::new();
        }
        if !self.is_cancelled() {
            self.cancellation.set_may_hold();
            return Vec::new();
        }
        let leases = leases_only_in_response(call);
        if leases.is_empty() {
            self.count(call, Some(response));
        }
        leases
    }

    /// Reports the locks that a call may have taken for a client that will not know of them.
    pub(super) fn count(
        &self,
        call: &RpcRequest,
        response: Option<&Result<RpcResponse, ServiceError>>,
    ) {
        let acquiring_commands = acquiring_commands(call, response);
        if acquiring_commands.is_empty() {
            return;
        }
        for _ in &acquiring_commands {
            self.observer.grant_unread();
        }
        let locks: Vec<&str> = acquiring_commands.into_iter().flat_map(names).collect();
        tracing::info!(
            ?locks,
            "a client hung up while the leader had its request, and may hold a lock that it does not know of"
        );
    }
}

/// The commands of a call that may have taken a lock.
pub(crate) fn acquiring_commands<'a>(
    call: &'a RpcRequest,
    response: Option<&Result<RpcResponse, ServiceError>>,
) -> Vec<&'a Command> {
    match (call, response) {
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

fn names(command: &Command) -> impl Iterator<Item = &str> {
    CommandInfo::of(command).locks().map(LockName::as_str)
}

/// Whether a call must not be sent after a cancel.
pub(super) fn stops_at_cancel(call: &RpcRequest) -> bool {
    match call {
        // A later job may have taken a lock under the same name by then.
        RpcRequest::Propose(Command::ReleaseHolder(_)) => true,
        RpcRequest::Propose(Command::HolderRequest(request)) => {
            matches!(request.action, HolderAction::Release(_))
        }
        RpcRequest::Propose(command) | RpcRequest::LatchedTxn { command, .. } => {
            acquires_lock(command)
        }
        RpcRequest::ProposeAll(commands) => commands.iter().any(acquires_lock),
        RpcRequest::Read(_)
        | RpcRequest::Position
        | RpcRequest::Alarms
        | RpcRequest::StateHashes
        | RpcRequest::ClientQuery(_)
        | RpcRequest::TransferLeader(_)
        | RpcRequest::Members(_)
        | RpcRequest::Tokens(_)
        | RpcRequest::Schedules(_) => false,
    }
}

pub(crate) fn acquires_lock(command: &Command) -> bool {
    match command {
        Command::Acquire(_)
        | Command::AcquireMany(_)
        | Command::AcquireWithOptions(_)
        | Command::AcquireExtended(_)
        | Command::AcquireOnce(_)
        | Command::HandOver(_)
        | Command::HandOverTo(_)
        | Command::TransactAs(_) => true,
        Command::Transact(transact) => !only_releases(transact),
        _ => false,
    }
}

/// Whether a transaction only releases locks, each from the holder that the client knew.
fn only_releases(transact: &Txn) -> bool {
    transact.steps.iter().all(|step| match step.change {
        Mutation::Nothing => true,
        Mutation::Release => matches!(step.expect, Precondition::Is(_) | Precondition::Seen { .. }),
        Mutation::Put(_) | Mutation::Write { .. } => false,
    })
}

/// Whether a lock may be held because of a call with this answer.
fn may_hold(response: &Result<RpcResponse, ServiceError>) -> bool {
    match response.as_ref().map(|reply| &reply.body) {
        Ok(ResponseBody::Outcome(outcome)) => is_grant(outcome),
        Ok(ResponseBody::Outcomes(all)) => all.iter().any(may_grant),
        Ok(_) => false,
        Err(error) => !error.is_not_done(),
    }
}

/// Whether a lock may be held because of a command with this result.
fn may_grant(result: &Result<Outcome, ServiceError>) -> bool {
    result.as_ref().map_or_else(|error| !error.is_not_done(), is_grant)
}

fn is_grant(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Granted(_) | Outcome::GrantedMany(_) => true,
        Outcome::Transacted(steps) => steps.iter().any(|it| matches!(it, TxnOpResult::Granted(_))),
        _ => false,
    }
}

/// The leases that only the answer to a call names. With a request id, the client may ask for them again. So may any client
/// with the name of the holder of a kept lease, which may also be the lease of an earlier job.
fn leases_only_in_response(call: &RpcRequest) -> Vec<LeaseId> {
    let RpcRequest::Propose(command) = call else { return Vec::new() };
    match (command, CommandInfo::of(command)) {
        (Command::Acquire(it), CommandInfo { request_id: None, .. }) => vec![it.lease_id],
        (_, CommandInfo { request_id: None, persistent_holder: None, claims, .. }) => {
            claims.iter().map(|claim| claim.lease_id).collect()
        }
        _ => Vec::new(),
    }
}
