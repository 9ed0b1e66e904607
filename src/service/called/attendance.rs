//! Whether a client still waits for its answer.
//!
//! A client that hung up does not learn of its lock, which then stays closed for all others until it runs out.
//! So the surface that reads a connection says here when its client has left:
//!
//! ```text
//!  surface: `leave` ─> forwarding: a call that takes a lock is not sent yet -> refused, not done
//!                                  it was sent before -> given back if that is safe, else counted
//! ```
//! A release is sent all the same, if no later holder can lose the lock by it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use oarlock_core::command::{Change, Command, Expect, Transact};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::outcome::{Outcome, StepDone};
use tokio::sync::Notify;

use super::pauses::Pauses;
use crate::call::{Call, Reply, ReplyBody};
use crate::descriptor::Descriptor;
use crate::error::ServiceError;
use crate::observer::Observer;

/// The client at the other end of a connection. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Attendance(Arc<State>);

#[derive(Debug, Default)]
struct State {
    has_left: AtomicBool,
    has_closed_side: AtomicBool,
    /// Whether a call of the present request ends with its client.
    is_needed: AtomicBool,
    /// Whether a call of the present request took all of its time.
    has_timed_out: AtomicBool,
    /// Whether the present request may have taken a lock.
    may_hold: AtomicBool,
    /// Whether the present request may have waited while this node stood still.
    may_be_old: AtomicBool,
    /// Whether many tasks of the client share the connection.
    is_shared: AtomicBool,
    leaves: Notify,
}

impl Attendance {
    /// Begins a request, or several that are answered together.
    pub fn begin(&self) {
        let State { is_needed, has_timed_out, may_hold, may_be_old, .. } = &*self.0;
        for flag in [is_needed, has_timed_out, may_hold, may_be_old] {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Many tasks of the client share the connection. Their calls have no time in common, and a node that stood still may
    /// not have read that the client has left.
    pub fn share(&self) {
        self.0.is_shared.store(true, Ordering::Relaxed);
    }

    /// Whether many tasks of the client share the connection.
    pub fn is_shared(&self) -> bool {
        self.0.is_shared.load(Ordering::Relaxed)
    }

    /// The client reads no more answers.
    pub fn leave(&self) {
        self.0.has_left.store(true, Ordering::Release);
        self.0.leaves.notify_one();
    }

    /// The client sends no more requests. It may still read.
    pub fn close_side(&self) {
        self.0.has_closed_side.store(true, Ordering::Release);
        self.0.leaves.notify_one();
    }

    /// Waits until the client sends no more requests. One task may wait for each client.
    pub async fn side_closed(&self) {
        while !self.0.has_closed_side.load(Ordering::Acquire) && !self.has_left() {
            self.0.leaves.notified().await;
        }
    }

    /// Waits until the client reads no more answers. One task may wait for each client.
    pub async fn left(&self) {
        while !self.has_left() {
            self.0.leaves.notified().await;
        }
    }

    /// Whether the client reads no more answers. One that has closed its side may have given up long ago if its
    /// request is old.
    pub fn has_left(&self) -> bool {
        let State { has_left, has_closed_side, may_be_old, .. } = &*self.0;
        has_left.load(Ordering::Acquire)
            || (may_be_old.load(Ordering::Relaxed) && has_closed_side.load(Ordering::Acquire))
    }

    /// Whether the surface has to look for the end of the input while it answers.
    pub fn is_needed(&self) -> bool {
        self.0.is_needed.load(Ordering::Acquire)
    }

    /// Whether the present request may have waited while this node stood still.
    pub(crate) fn may_be_old(&self) -> bool {
        self.0.may_be_old.load(Ordering::Relaxed)
    }

    /// The connection broke before the client had read its last answers.
    pub fn miss_answers(&self, peer: SocketAddr, observer: &dyn Observer) {
        if self.0.may_hold.swap(false, Ordering::Relaxed) {
            observer.unheard();
            tracing::info!(
                %peer,
                "a client hung up before it read the answer to a request that may have taken a lock"
            );
        }
    }

    /// Notes that a call took all of its time. Clients have no more patience for the calls behind it.
    pub(crate) fn time_out(&self) {
        self.0.has_timed_out.store(true, Ordering::Relaxed);
    }
}

/// A call that ends with its client.
pub(crate) struct Attended<'a> {
    pub(crate) client: &'a Attendance,
    /// Whether it may have waited while this node stood still.
    may_be_old: bool,
    observer: &'a dyn Observer,
}

impl<'a> Attended<'a> {
    /// `None` if the call is made without its client, too.
    pub(crate) fn new(
        client: Option<&'a Attendance>,
        call: &Call,
        observer: &'a dyn Observer,
        pauses: &Pauses,
    ) -> Option<Self> {
        let client = client.filter(|_| ends_with_client(call))?;
        // An answer to a read does no harm.
        let may_be_old = !matches!(call, Call::Read(_)) && pauses.is_catching_up();
        client.0.may_be_old.store(may_be_old, Ordering::Relaxed);
        client.0.is_needed.store(true, Ordering::Release);
        Some(Self { client, may_be_old, observer })
    }

    /// Whether the call must not begin.
    pub(crate) fn is_over(&self) -> bool {
        let has_timed_out = &self.client.0.has_timed_out;
        let is_late = if self.client.is_shared() {
            self.may_be_old
        } else {
            has_timed_out.load(Ordering::Relaxed)
        };
        is_late || self.client.has_left()
    }

    /// Notes the end of a call that may have taken a lock, of which a client that is gone does not know. Without an
    /// answer the call was given up.
    pub(crate) fn may_hold(&self, call: &Call, answer: Option<&Result<Reply, ServiceError>>) {
        if answer.is_some() && !self.client.has_left() {
            return self.client.0.may_hold.store(true, Ordering::Relaxed);
        }
        let taking = taking(call, answer);
        if taking.is_empty() {
            return;
        }
        for _ in &taking {
            self.observer.unheard();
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
        (Call::Propose(command) | Call::InTurn { command, .. }, _) => vec![command],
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

/// Whether a call is of no use, or does harm, once its client is gone.
fn ends_with_client(call: &Call) -> bool {
    match call {
        Call::Propose(command) | Call::InTurn { command, .. } => takes_lock(command),
        Call::ProposeAll(commands) => commands.iter().any(takes_lock),
        Call::Read(_) => true,
        Call::Position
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
        | Command::HandOver(_) => true,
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
pub(crate) fn may_hold(answer: &Result<Reply, ServiceError>) -> bool {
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

/// The leases that only the answer to a call tells. With a request id, the client may ask for them again.
pub(crate) fn untold_leases(call: &Call) -> Vec<LeaseId> {
    match call {
        Call::Propose(Command::Acquire(it)) if it.request_id.is_none() => vec![it.lease_id],
        Call::Propose(Command::AcquireMany(it)) if it.request_id.is_none() => {
            it.claims.iter().map(|claim| claim.lease_id).collect()
        }
        Call::Propose(Command::AcquireAs(it)) if it.request.request_id.is_none() => {
            it.request.claims.iter().map(|claim| claim.lease_id).collect()
        }
        _ => Vec::new(),
    }
}
