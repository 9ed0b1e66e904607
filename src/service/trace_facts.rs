//! What the steps of a call report to its trace: fixed words, lock names, node ids and terms. Never
//! a lease id, which is the right to release the lock.

use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection};
use tokio::sync::watch;

use crate::call::{Call, Reply, ReplyBody};
use crate::descriptor::Descriptor;
use crate::error::ServiceError;
use crate::labels;
use crate::replicator::{ForwardError, Leadership, ProposeError};
use crate::traces::{self, Fact, Span, TraceStep};

/// Opens a span for a step of a call, with the current term.
pub(super) fn step(step: TraceStep, leadership: &watch::Receiver<Leadership>) -> Span {
    let span = traces::step(step);
    if span.is_open() {
        span.record(Fact::Term(leadership.borrow().term));
    }
    span
}

/// Reports the command of a call. Returns whether that named the lock, which is reported once.
pub(super) fn of_call(call: &Call, record: impl Fn(Fact<'_>)) -> bool {
    match call {
        Call::Propose(command) | Call::InTurn { command, .. } => of_command(command, record),
        _ => false,
    }
}

pub(super) fn of_command(command: &Command, record: impl Fn(Fact<'_>)) -> bool {
    let descriptor = Descriptor::of(command);
    record(Fact::Command(descriptor.label));
    let locks = descriptor.claims.len() + descriptor.steps.len();
    if locks > 0 {
        record(Fact::Locks(locks));
    }
    descriptor.lock.map(|name| record(Fact::Lock(name))).is_some()
}

/// Reports the outcome in a reply, and the lock unless it `is_named` already.
pub(super) fn of_reply(reply: &Reply, is_named: bool, record: impl Fn(Fact<'_>)) {
    if let ReplyBody::Outcome(outcome) = &reply.body {
        of_outcome(outcome, is_named, record);
    }
}

pub(super) fn of_proposal(
    outcome: &Result<Outcome, ProposeError>,
    is_named: bool,
    record: impl Fn(Fact<'_>),
) {
    match outcome {
        Ok(outcome) => of_outcome(outcome, is_named, record),
        Err(ProposeError::NotDone(_)) => record(Fact::Outcome("not-done")),
        Err(ProposeError::NotLeader(_)) => record(Fact::Outcome("not-leader")),
        Err(ProposeError::Unknown(_)) => record(Fact::Outcome("unknown")),
    }
}

/// Reports what the leader answered to a forwarded call.
pub(super) fn of_answer(answer: &Result<Reply, ForwardError>, record: impl Fn(Fact<'_>)) {
    match answer {
        Ok(reply) => of_reply(reply, false, record),
        Err(ForwardError::NotSent(_)) => record(Fact::Outcome("not-sent")),
        Err(ForwardError::Broken(_) | ForwardError::Remote(ServiceError::Unknown(_))) => {
            record(Fact::Outcome("unknown"));
        }
        Err(ForwardError::Remote(_)) => record(Fact::Outcome("refused")),
    }
}

fn of_outcome(outcome: &Outcome, is_named: bool, record: impl Fn(Fact<'_>)) {
    record(Fact::Outcome(labels::outcome(outcome)));
    if !is_named && let Some(name) = lock_in(outcome) {
        record(Fact::Lock(name));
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
