//! What the cancellation of a request does to its calls.
//!
//! A client that has left does not learn of its lock, which then stays closed to all others until it expires. Two rules
//! prevent that:
//!
//! 1. The service sends no call that takes a lock after a cancel.
//! 2. After the answer to a cancelled call, it releases the leases that only this answer names, and counts other grants.
//!
//! All other calls go on, also a release if no later holder can lose the lock by it.

use oarlock_core::command::{Change, Command, Expect, Transact};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::named::HolderAction;
use oarlock_core::outcome::{Outcome, StepDone};

use crate::call::{Call, Reply, ReplyBody};
use crate::descriptor::Descriptor;
use crate::error::ServiceError;
use crate::observer::Observer;
use crate::request::{Cancellation, Request};

/// The cancellation of a call that takes a lock.
pub(super) struct Cancellable<'a> {
    cancellation: &'a Cancellation,
    observer: &'a dyn Observer,
}

impl<'a> Cancellable<'a> {
    /// `None` if the call goes on after a cancel.
    pub(super) fn new(
        request: &'a Request,
        call: &Call,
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
    pub(super) fn answered(
        &self,
        call: &Call,
        answer: &Result<Reply, ServiceError>,
    ) -> Vec<LeaseId> {
        if !may_hold(answer) {
            return Vec::new();
        }
        if !self.is_cancelled() {
            self.cancellation.set_may_hold();
            return Vec::new();
        }
        let leases = leases_only_in_answer(call);
        if leases.is_empty() {
            self.count(call, Some(answer));
        }
        leases
    }

    /// Reports the locks that a call may have taken for a client that will not know of them.
    pub(super) fn count(&self, call: &Call, answer: Option<&Result<Reply, ServiceError>>) {
        let taking = taking(call, answer);
        if taking.is_empty() {
            return;
        }
        for _ in &taking {
            self.observer.grant_unread();
        }
        let locks: Vec<&str> = taking.into_iter().flat_map(names).collect();
        tracing::info!(
            ?locks,
            "a client hung up while the leader had its request, and may hold a lock that it does not know of"
        );
    }
}

/// The commands of a call that may have taken a lock.
pub(crate) fn taking<'a>(
    call: &'a Call,
    answer: Option<&Result<Reply, ServiceError>>,
) -> Vec<&'a Command> {
    match (call, answer) {
        (Call::Propose(command) | Call::InTurn { command, .. }, _) if takes_lock(command) => {
            vec![command]
        }
        (Call::ProposeAll(commands), Some(Ok(Reply { body: ReplyBody::Outcomes(all), .. }))) => {
            let each = commands.iter().zip(all);
            let taking = each.filter(|(command, result)| takes_lock(command) && may_grant(result));
            taking.map(|(command, _)| command).collect()
        }
        (Call::ProposeAll(commands), _) => {
            commands.iter().filter(|command| takes_lock(command)).collect()
        }
        _ => Vec::new(),
    }
}

fn names(command: &Command) -> impl Iterator<Item = &str> {
    Descriptor::of(command).locks().map(LockName::as_str)
}

/// Whether a call must not be sent after a cancel.
pub(super) fn stops_at_cancel(call: &Call) -> bool {
    match call {
        // A later job may have taken a lock under the same name by then.
        Call::Propose(Command::ReleaseHolder(_)) => true,
        Call::Propose(Command::HolderRequest(request)) => {
            matches!(request.action, HolderAction::Release(_))
        }
        Call::Propose(command) | Call::InTurn { command, .. } => takes_lock(command),
        Call::ProposeAll(commands) => commands.iter().any(takes_lock),
        Call::Read(_)
        | Call::Position
        | Call::Stoppages
        | Call::StateSums
        | Call::OfClients(_)
        | Call::TransferLeader(_)
        | Call::Members(_)
        | Call::Tokens(_)
        | Call::Plans(_) => false,
    }
}

pub(crate) fn takes_lock(command: &Command) -> bool {
    match command {
        Command::Acquire(_)
        | Command::AcquireMany(_)
        | Command::AcquireAs(_)
        | Command::AcquireWith(_)
        | Command::AcquireOnce(_)
        | Command::HandOver(_)
        | Command::HandOverTo(_)
        | Command::TransactAs(_) => true,
        Command::Transact(transact) => !gives_back(transact),
        _ => false,
    }
}

/// Whether a transaction only releases locks, each from the holder that the client knew.
fn gives_back(transact: &Transact) -> bool {
    transact.steps.iter().all(|step| match step.change {
        Change::Nothing => true,
        Change::Release => matches!(step.expect, Expect::Is(_) | Expect::Seen { .. }),
        Change::Put(_) | Change::Write { .. } => false,
    })
}

/// Whether a lock may be held because of a call with this answer.
fn may_hold(answer: &Result<Reply, ServiceError>) -> bool {
    match answer.as_ref().map(|reply| &reply.body) {
        Ok(ReplyBody::Outcome(outcome)) => is_grant(outcome),
        Ok(ReplyBody::Outcomes(all)) => all.iter().any(may_grant),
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
        Outcome::Transacted(steps) => steps.iter().any(|it| matches!(it, StepDone::Granted(_))),
        _ => false,
    }
}

/// The leases that only the answer to a call names. With a request id, the client may ask for them again. So may any client
/// with the name of the holder of a kept lease, which may also be the lease of an earlier job.
fn leases_only_in_answer(call: &Call) -> Vec<LeaseId> {
    let Call::Propose(command) = call else { return Vec::new() };
    match (command, Descriptor::of(command)) {
        (Command::Acquire(it), Descriptor { request_id: None, .. }) => vec![it.lease_id],
        (_, Descriptor { request_id: None, keeper: None, claims, .. }) => {
            claims.iter().map(|claim| claim.lease_id).collect()
        }
        _ => Vec::new(),
    }
}
