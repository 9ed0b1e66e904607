//! A request as the service sees it: who sent it, how long its calls may take, and whether it is cancelled.
//!
//! A surface makes one, and passes it with each call. `called::cancelled` has what a cancel does to these calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::access::caller::Caller;
use crate::rpc::messages::REQUEST_DEADLINE;

/// What travels with the calls of one request.
#[derive(Debug)]
pub struct RequestContext {
    pub caller: Caller,
    /// How long each call may take, not counting the wait in a queue that it asks for.
    deadline: Duration,
    cancellation: Option<Cancellation>,
    /// For a series of calls: whether one of them has missed its deadline.
    is_overdue: Option<AtomicBool>,
}

impl RequestContext {
    /// A request with the usual deadline, which cannot be cancelled.
    pub fn new(caller: Caller) -> Self {
        Self { caller, deadline: REQUEST_DEADLINE, cancellation: None, is_overdue: None }
    }

    /// This request with another deadline for each call.
    #[must_use]
    pub fn within(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// This request, which ends with that cancellation.
    #[must_use]
    pub fn until(self, cancellation: &Cancellation) -> Self {
        Self { cancellation: Some(cancellation.clone()), ..self }
    }

    /// A request of the same caller that goes on after a cancel of this one.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self::new(self.caller.clone()).within(self.deadline)
    }

    /// Begins a series of calls whose answers the client awaits together. Once one of them misses its deadline, later
    /// reads and acquires fail at once: the client would not wait for a deadline of each.
    pub fn begin_series(&mut self) {
        self.is_overdue = Some(AtomicBool::new(false));
    }

    /// How long each call may take, not counting the wait in a queue that it asks for.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(crate) fn cancellation(&self) -> Option<&Cancellation> {
        self.cancellation.as_ref()
    }

    pub(crate) fn mark_overdue(&self) {
        if let Some(is_overdue) = &self.is_overdue {
            is_overdue.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue.as_ref().is_some_and(|it| it.load(Ordering::Relaxed))
    }
}

impl Default for RequestContext {
    /// A request of an anonymous caller.
    fn default() -> Self {
        Self::new(Caller::default())
    }
}

impl Clone for RequestContext {
    /// The copy is part of no series.
    fn clone(&self) -> Self {
        Self { cancellation: self.cancellation.clone(), ..self.detached() }
    }
}

/// Ends the requests of a client that reads no more answers. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Cancellation(Arc<CancellationFlags>);

#[derive(Debug, Default)]
struct CancellationFlags {
    is_cancelled: AtomicBool,
    may_hold: AtomicBool,
}

impl Cancellation {
    /// Cancels for good.
    pub fn cancel(&self) {
        self.0.is_cancelled.store(true, Ordering::Release);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.is_cancelled.load(Ordering::Acquire)
    }

    /// Notes that an answer may name a new lock.
    pub(crate) fn set_may_hold(&self) {
        self.0.may_hold.store(true, Ordering::Relaxed);
    }

    /// Whether an answer since the last call of this function may have named a new lock. If the client did not read that
    /// answer, it may hold a lock without knowing.
    pub fn take_may_hold(&self) -> bool {
        self.0.may_hold.swap(false, Ordering::Relaxed)
    }
}
