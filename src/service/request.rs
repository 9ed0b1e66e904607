//! The context of a client request: its caller, deadline and cancellation.
//!
//! A protocol creates one context per client request and passes it with each service call that the
//! request needs. `gateway::forwarding::cancellation` describes the effects of a cancellation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_core::ids::Token;
use oarlock_core::timing::REQUEST_DEADLINE;
use tokio::sync::SetOnce;

use crate::access::caller::Caller;
use crate::pause_detector::Checkpoint;

/// The caller, deadline and cancellation that apply to the service calls of one client request.
#[derive(Debug)]
pub struct RequestContext {
    pub caller: Caller,
    /// Time limit of each call, excluding any wait in a lock's queue.
    deadline: Duration,
    cancellation: Option<Cancellation>,
    /// Set during a series of calls. Becomes true when one of them misses its deadline.
    has_missed_deadline: Option<AtomicBool>,
}

impl RequestContext {
    /// Creates a context with the default deadline and no cancellation.
    pub fn new(caller: Caller) -> Self {
        Self { caller, deadline: REQUEST_DEADLINE, cancellation: None, has_missed_deadline: None }
    }

    /// Sets the time limit of each call.
    #[must_use]
    pub fn within(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// Attaches a cancellation.
    #[must_use]
    pub fn until(self, cancellation: &Cancellation) -> Self {
        Self { cancellation: Some(cancellation.clone()), ..self }
    }

    /// Returns a context with the same caller and deadline that is not cancelled with this one.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self::new(self.caller.clone()).within(self.deadline)
    }

    /// Starts a series of calls whose responses the client awaits together. After one call misses
    /// its deadline, later calls fail immediately, because the client would not wait for each of
    /// them to time out. Only the writes that continue after a disconnect are still sent.
    pub fn begin_series(&mut self) {
        self.has_missed_deadline = Some(AtomicBool::new(false));
    }

    /// Returns the time limit of each call, excluding any wait in a lock's queue.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Whether the client has disconnected.
    pub fn is_cancelled(&self) -> bool {
        self.cancellation.as_ref().is_some_and(Cancellation::is_cancelled)
    }

    /// Returns a fencing token that is older than the disconnect, if the client has disconnected.
    pub(crate) fn token_at_disconnect(&self) -> Option<Token> {
        self.cancellation.as_ref()?.0.token_at_disconnect.get().copied()
    }

    pub(crate) fn cancellation(&self) -> Option<&Cancellation> {
        self.cancellation.as_ref()
    }

    pub(crate) fn record_missed_deadline(&self) {
        if let Some(has_missed_deadline) = &self.has_missed_deadline {
            has_missed_deadline.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_missed_deadline(&self) -> bool {
        self.has_missed_deadline.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

impl Default for RequestContext {
    /// Creates a context for an anonymous caller.
    fn default() -> Self {
        Self::new(Caller::default())
    }
}

impl Clone for RequestContext {
    /// The clone does not belong to the original's series.
    fn clone(&self) -> Self {
        Self { cancellation: self.cancellation.clone(), ..self.detached() }
    }
}

/// Signals that a client has stopped reading responses. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Cancellation(Arc<CancellationFlags>);

/// The flags that a client connection shares with its running request: whether the request was
/// canceled, as after a disconnect, and whether a response may contain a new grant.
#[derive(Debug, Default)]
struct CancellationFlags {
    /// Set by the cancellation, to a fencing token that is older than the disconnect.
    token_at_disconnect: SetOnce<Token>,
    /// A moment before the arrival of the client's latest request.
    before_request: Mutex<Checkpoint>,
    has_possible_grant: AtomicBool,
}

impl Cancellation {
    /// Cancels the client's requests. This cannot be undone.
    pub fn cancel(&self) {
        self.cancel_after(Checkpoint::default());
    }

    /// Like [`Self::cancel`], for a client that was still connected at `checkpoint`.
    pub fn cancel_after(&self, checkpoint: Checkpoint) {
        // Only the first cancellation counts.
        let _ = self.0.token_at_disconnect.set(checkpoint.token());
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.token_at_disconnect.initialized()
    }

    /// Completes when the requests are cancelled.
    pub(crate) async fn cancelled(&self) {
        self.0.token_at_disconnect.wait().await;
    }

    /// Gives access to a moment before the arrival of the client's latest request.
    pub fn before_request(&self) -> MutexGuard<'_, Checkpoint> {
        self.0.before_request.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a response may contain a new grant. If the connection breaks before the client
    /// has read it, the protocol finds that with [`Self::take_possible_grant`], and reports it.
    pub(crate) fn record_possible_grant(&self) {
        self.0.has_possible_grant.store(true, Ordering::Relaxed);
    }

    /// Returns whether a response since the previous call may have contained a new grant, and
    /// resets the flag. A client that did not read that response may hold a lock without knowing
    /// it.
    pub fn take_possible_grant(&self) -> bool {
        self.0.has_possible_grant.swap(false, Ordering::Relaxed)
    }
}
