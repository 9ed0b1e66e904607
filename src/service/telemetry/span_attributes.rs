//! Selects the span attributes for each step of a request.
//!
//! Spans contain only constant labels, lock names, node ids and terms. They never contain a lease
//! id, which would let a reader of the trace release the lock.

use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection};
use tokio::sync::watch;

use crate::replicator::{ForwardError, Leadership, ProposeError};
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use crate::telemetry::labels;
use crate::telemetry::traces::{self, Span, SpanAttribute, TraceStep};

/// Opens a span for one step of a request and records the current term.
pub(crate) fn step(step: TraceStep, leadership: &watch::Receiver<Leadership>) -> Span {
    let span = traces::step(step);
    if span.is_open() {
        span.record(SpanAttribute::Term(leadership.borrow().term));
    }
    span
}

/// Records the command of a request. Returns whether the lock name was recorded, so that it is not
/// recorded again from the response.
pub(crate) fn of_call(request: &RpcRequest, record: impl Fn(SpanAttribute<'_>)) -> bool {
    match request {
        RpcRequest::Propose(command) | RpcRequest::LatchedTxn { command, .. } => {
            of_command(command, record)
        }
        _ => false,
    }
}

/// Records the label and the locks of a command. Returns whether a lock name was recorded.
pub(crate) fn of_command(command: &Command, record: impl Fn(SpanAttribute<'_>)) -> bool {
    let info = CommandInfo::of(command);
    record(SpanAttribute::Command(info.label));

    let lock_count = info.claims.len() + info.steps.len();
    if lock_count > 0 {
        record(SpanAttribute::Locks(lock_count));
    }

    // A command such as a release has only a lease id. The name then comes from its outcome.
    let Some(name) = info.only_lock() else { return false };
    record(SpanAttribute::Lock(name));
    true
}

/// Records the outcome in a response, and its lock unless the span already has a lock name.
pub(crate) fn of_reply(
    response: &RpcResponse,
    has_lock_name: bool,
    record: impl Fn(SpanAttribute<'_>),
) {
    if let ResponseBody::Outcome(outcome) = &response.body {
        of_outcome(outcome, has_lock_name, record);
    }
}

/// Records the result of a proposal, and its lock unless the span already has a lock name.
pub(crate) fn of_proposal(
    result: &Result<Outcome, ProposeError>,
    has_lock_name: bool,
    record: impl Fn(SpanAttribute<'_>),
) {
    match result {
        Ok(outcome) => of_outcome(outcome, has_lock_name, record),
        Err(ProposeError::NotApplied(_)) => record(SpanAttribute::Outcome("not-done")),
        Err(ProposeError::NotLeader(_)) => record(SpanAttribute::Outcome("not-leader")),
        Err(ProposeError::Unknown(_)) => record(SpanAttribute::Outcome("unknown")),
    }
}

/// Records the leader's response to a forwarded request.
pub(crate) fn of_forward_result(
    result: &Result<RpcResponse, ForwardError>,
    record: impl Fn(SpanAttribute<'_>),
) {
    match result {
        Ok(response) => {
            let has_lock_name = false;
            of_reply(response, has_lock_name, record);
        }
        Err(ForwardError::NotSent(_)) => record(SpanAttribute::Outcome("not-sent")),
        Err(ForwardError::Broken(_) | ForwardError::Remote(ServiceError::Unknown(_))) => {
            record(SpanAttribute::Outcome("unknown"));
        }
        Err(ForwardError::Remote(_)) => record(SpanAttribute::Outcome("refused")),
    }
}

fn of_outcome(outcome: &Outcome, has_lock_name: bool, record: impl Fn(SpanAttribute<'_>)) {
    record(SpanAttribute::Outcome(labels::outcome(outcome)));
    if !has_lock_name && let Some(name) = lock_in(outcome) {
        record(SpanAttribute::Lock(name));
    }
}

fn lock_in(outcome: &Outcome) -> Option<&LockName> {
    match outcome {
        Outcome::Granted(grants) if grants.len() == 1 => Some(&grants[0].name),
        Outcome::Renewed(grant) => Some(&grant.name),
        Outcome::Released(ended) | Outcome::Rejected(Rejection::LeaseGone(ended)) => {
            Some(&ended.name)
        }
        _ => None,
    }
}
