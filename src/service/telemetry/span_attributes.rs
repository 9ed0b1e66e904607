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
pub(crate) fn of_call(call: &RpcRequest, record: impl Fn(SpanAttribute<'_>)) -> bool {
    match call {
        RpcRequest::Propose(command) | RpcRequest::LatchedTxn { command, .. } => {
            of_command(command, record)
        }
        _ => false,
    }
}

pub(crate) fn of_command(command: &Command, record: impl Fn(SpanAttribute<'_>)) -> bool {
    let descriptor = CommandInfo::of(command);
    record(SpanAttribute::Command(descriptor.label));
    let locks = descriptor.claims.len() + descriptor.steps.len();
    if locks > 0 {
        record(SpanAttribute::Locks(locks));
    }
    descriptor.lock.map(|name| record(SpanAttribute::Lock(name))).is_some()
}

/// Records the outcome in a response, and its lock unless `is_named` is set.
pub(crate) fn of_reply(reply: &RpcResponse, is_named: bool, record: impl Fn(SpanAttribute<'_>)) {
    if let ResponseBody::Outcome(outcome) = &reply.body {
        of_outcome(outcome, is_named, record);
    }
}

pub(crate) fn of_proposal(
    outcome: &Result<Outcome, ProposeError>,
    is_named: bool,
    record: impl Fn(SpanAttribute<'_>),
) {
    match outcome {
        Ok(outcome) => of_outcome(outcome, is_named, record),
        Err(ProposeError::NotDone(_)) => record(SpanAttribute::Outcome("not-done")),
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
        Ok(reply) => of_reply(reply, false, record),
        Err(ForwardError::NotSent(_)) => record(SpanAttribute::Outcome("not-sent")),
        Err(ForwardError::Broken(_) | ForwardError::Remote(ServiceError::Unknown(_))) => {
            record(SpanAttribute::Outcome("unknown"));
        }
        Err(ForwardError::Remote(_)) => record(SpanAttribute::Outcome("refused")),
    }
}

fn of_outcome(outcome: &Outcome, is_named: bool, record: impl Fn(SpanAttribute<'_>)) {
    record(SpanAttribute::Outcome(labels::outcome(outcome)));
    if !is_named && let Some(name) = lock_in(outcome) {
        record(SpanAttribute::Lock(name));
    }
}

fn lock_in(outcome: &Outcome) -> Option<&LockName> {
    match outcome {
        Outcome::Granted(grant) | Outcome::Renewed(grant) => Some(&grant.name),
        Outcome::Released(ended) | Outcome::Rejected(Rejection::LeaseGone(ended)) => {
            Some(&ended.name)
        }
        _ => None,
    }
}
