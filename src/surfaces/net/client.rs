//! The state that a connection shares with its present request.
//!
//! A client may close its sending side and still read the answer, as `nc -N` and `busybox nc` do. The end
//! of its input therefore ends a request only if the request is for a client that stays: a place in a
//! queue, a watch, a hold. Every other request is answered.
//!
//! ```text
//!  reader: end of input -> `hang_up` -> wakes a call that waits -> once that is queued: `require`
//!  reader: `is_missed` -> drops the request and its connection
//! ```
//! TCP does not tell a client that closed its sending side from one that is gone. The first kind closes it
//! together with the request. A client that closes it later, by [`GIVES_UP_AFTER`], has given up: it gets no
//! lock any more (`service::attendance`). Neither does one whose request waited while this node stood still.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use oarlock_service::called::attendance::Attendance;
use tokio::sync::Notify;

/// A client that closes its side so long after its last bytes reads no answer. The shortest timeout of common
/// clients is 100 ms; tools that read on close their side within a few milliseconds.
pub(crate) const GIVES_UP_AFTER: Duration = Duration::from_millis(75);

/// The client is not needed: the request is answered in any case.
const OPTIONAL: u8 = 0;
/// The request may need its client later.
const WATCHED: u8 = 1;
/// The request ends with its client.
const REQUIRED: u8 = 2;

/// The client of one connection. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Request phase counter: even while idle, odd while serving a request.
    phase: AtomicU64,
    need: AtomicU8,
    has_hung_up: AtomicBool,
    hangs_up: Notify,
    is_sending: AtomicBool,
    attendance: Attendance,
}

impl Client {
    /// Begins or ends a request.
    pub(crate) fn next_phase(&self) {
        self.0.need.store(OPTIONAL, Ordering::Release);
        if self.0.phase.fetch_add(1, Ordering::AcqRel).is_multiple_of(2) {
            self.0.attendance.begin();
        }
    }

    /// The request phase: even while idle, odd while serving a request.
    pub(crate) fn phase(&self) -> u64 {
        self.0.phase.load(Ordering::Acquire)
    }

    /// Whether a request is being served.
    pub(crate) fn is_served(&self) -> bool {
        self.phase() % 2 == 1
    }

    /// Has the reader look for the end of the input while the present request is served.
    pub(crate) fn watch(&self) {
        self.0.need.fetch_max(WATCHED, Ordering::AcqRel);
    }

    /// The present request ends with its client.
    pub(crate) fn require(&self) {
        self.0.need.store(REQUIRED, Ordering::Release);
    }

    /// Whether the reader has to look for the end of the input.
    pub(crate) fn is_watched(&self) -> bool {
        self.0.need.load(Ordering::Acquire) != OPTIONAL || self.0.attendance.is_needed()
    }

    /// What the service learns of the client.
    pub(crate) fn attendance(&self) -> &Attendance {
        &self.0.attendance
    }

    /// Notes the end of the input.
    pub(crate) fn hang_up(&self) {
        self.0.has_hung_up.store(true, Ordering::Release);
        self.0.hangs_up.notify_waiters();
    }

    pub(crate) fn has_hung_up(&self) -> bool {
        self.0.has_hung_up.load(Ordering::Acquire)
    }

    /// Whether the present request has lost the client that it needs.
    pub(crate) fn is_missed(&self) -> bool {
        self.has_hung_up() && self.0.need.load(Ordering::Acquire) == REQUIRED
    }

    /// Notes that the last answer was given before the whole request was read.
    pub(crate) fn interrupt(&self) {
        self.0.is_sending.store(true, Ordering::Release);
    }

    /// Whether the client may still be sending a request that is answered.
    pub(crate) fn is_sending(&self) -> bool {
        self.0.is_sending.load(Ordering::Acquire)
    }

    /// Returns at the end of the input.
    pub(crate) async fn hung_up(&self) {
        // Created before the check, so that it notices a client that hangs up after the check.
        let hangs_up = self.0.hangs_up.notified();
        if !self.has_hung_up() {
            hangs_up.await;
        }
    }
}
