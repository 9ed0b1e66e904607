//! The history of a run: each client operation with its timing and outcome, and the injected
//! faults.
//!
//! An operation is a request and its response. It succeeded, definitely failed, or has an unknown
//! outcome. Times are taken from this host's monotonic clock, relative to the start of the
//! workload. The history only records; the [checker](crate::checker) interprets it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The mode in which a lock is requested, which determines the grants that can coexist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Exclusive,
    Shared,
    /// `count` permits of a semaphore that has `limit` permits in total.
    Permits {
        count: u32,
        limit: u32,
    },
}

/// One lock in an acquire request, with the requested mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockClaim {
    pub lock: String,
    pub mode: Mode,
}

/// The request of a recorded operation.
///
/// `request` is a number that represents the request id of an acquire, so duplicates share it.
/// Together with the lock name it identifies a lease, which keeps lease ids out of the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Acquires all of these locks atomically.
    Acquire {
        request: u64,
        lock_requests: Vec<LockClaim>,
        wait_ms: u64,
        /// `None` if the leases belong to a session.
        ttl_ms: Option<u64>,
        session: Option<u64>,
    },
    Renew {
        request: u64,
        lock: String,
        ttl_ms: u64,
    },
    Release {
        request: u64,
        lock: String,
    },
    OpenSession {
        session: u64,
        ttl_ms: u64,
    },
    RenewSession {
        session: u64,
        ttl_ms: u64,
    },
    CloseSession {
        session: u64,
    },
    /// A linearizable read of a lock's holders and waiters.
    Read {
        lock: String,
    },
    /// Checks whether a fencing token is currently held.
    Fence {
        lock: String,
        token: u64,
    },
    SetValue {
        request: u64,
        lock: String,
        value: u64,
    },
    GetValue {
        lock: String,
    },
}

/// The response to a successful operation, reduced to the fields that the checker needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// `tokens` has one fencing token per lock, in request order. The client may rely on the leases
    /// until `local_deadline`.
    Granted {
        tokens: Vec<u64>,
        waited_ms: u64,
        local_deadline: Duration,
    },
    Renewed {
        local_deadline: Duration,
    },
    Done,
    LockState(LockState),
    /// The value of a lock and the token under which it was written. `None` if the lock has no
    /// value.
    Value(Option<(u64, u64)>),
}

/// The holders and waiters of a lock, as returned by a read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockState {
    /// Token and request number of each holder. The number is 0 for clients outside this workload.
    pub holders: Vec<(u64, u64)>,
    /// Whether `holders` lists all holders, rather than a truncated list.
    pub complete: bool,
    /// Request numbers of the waiters, in queue order.
    pub waiters: Vec<u64>,
    /// An upper bound on all tokens granted so far, according to the response.
    pub token_ceiling: u64,
}

/// Prefix of the reason in [`Outcome::Unknown`] if a response arrived but could not be parsed.
pub const UNPARSABLE_RESPONSE: &str = "not an oarlock response";

/// All results of [`Operation::kind`].
pub const KINDS: [&str; 11] = [
    "acquire",
    "acquire-many",
    "renew",
    "release",
    "open-session",
    "renew-session",
    "close-session",
    "look",
    "fence",
    "set-value",
    "get-value",
];

/// A definite failure of an operation: the request had no effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rejection {
    /// The stable code of the problem, such as `lock-held`.
    pub kind: String,
    /// Tokens of the holders that the rejection listed.
    pub holders: Vec<u64>,
}

impl Rejection {
    /// Whether the rejection means that the lease, session or token is no longer held.
    pub fn is_gone(&self) -> bool {
        matches!(
            self.kind.as_str(),
            "lease-gone" | "lease-unknown" | "session-gone" | "session-unknown" | "token-stale"
        )
    }
}

/// The outcome of an operation. After `Unknown`, the request may or may not have been applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Ok(Response),
    Failed(Rejection),
    Unknown(String),
}

impl Outcome {
    pub(crate) fn is_ok(&self) -> bool {
        matches!(self, Self::Ok(_))
    }

    pub(crate) fn is_failed(&self) -> bool {
        matches!(self, Self::Failed(_))
    }

    pub(crate) fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// One request of one client, with its invocation time, return time and outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// Number of the client. Each client has at most one operation in flight.
    pub client: u64,
    pub call: Call,
    pub called_at: Duration,
    pub returned_at: Duration,
    pub outcome: Outcome,
}

/// A write that the fenced resource rejected although the writer's local lease deadline had not
/// passed. It proves that another client was granted the lock too early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencedWrite {
    pub lock: String,
    pub token: u64,
    pub highest: u64,
    pub at: Duration,
}

/// An injected fault, with its description and the interval in which it was active.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub what: String,
    pub started_at: Duration,
    pub ended_at: Duration,
}

/// The complete history of a run: the input of the checker and the report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    pub operations: Vec<Operation>,
    pub fenced_writes: Vec<FencedWrite>,
    /// Number of writes that the fenced resource accepted, and number that it rejected for a stale
    /// token.
    pub writes: (usize, usize),
    /// When the clients were told to stop. They start no new work afterwards, so later gaps between
    /// grants are not outages.
    pub stopped_at: Option<Duration>,
    pub faults: Vec<Fault>,
}

/// Running totals of a history, for progress output while the workload is active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub operations: usize,
    pub grants: usize,
    pub unknown: usize,
    /// Grants that clients abandoned, so that they expire.
    pub left: usize,
}

/// Records operations and faults from concurrent tasks while a workload runs.
#[derive(Default)]
pub struct History {
    records: Mutex<Records>,
    grants: AtomicUsize,
    unknown: AtomicUsize,
    abandoned: AtomicUsize,
}

impl History {
    /// Locks the records. The mutex is never held across an await.
    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record_operation(&self, operation: Operation) {
        match &operation.outcome {
            Outcome::Ok(Response::Granted { .. }) => self.grants.fetch_add(1, Ordering::Relaxed),
            Outcome::Unknown(_) => self.unknown.fetch_add(1, Ordering::Relaxed),
            Outcome::Ok(_) | Outcome::Failed(_) => 0,
        };
        self.records().operations.push(operation);
    }

    /// Counts a grant that its client abandons, so that it expires.
    pub(crate) fn record_abandoned_grant(&self) {
        self.abandoned.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_fenced_write(&self, write: FencedWrite) {
        self.records().fenced_writes.push(write);
    }

    /// Counts a write to the fenced resource.
    pub(crate) fn record_write(&self, is_accepted: bool) {
        let (accepted, rejected) = &mut self.records().writes;
        if is_accepted {
            *accepted += 1;
        } else {
            *rejected += 1;
        }
    }

    pub fn fault(&self, fault: Fault) {
        self.records().faults.push(fault);
    }

    pub(crate) fn record_stop(&self, at: Duration) {
        self.records().stopped_at = Some(at);
    }

    pub fn granted(&self) -> usize {
        self.grants.load(Ordering::Relaxed)
    }

    pub fn counts(&self) -> Counts {
        Counts {
            operations: self.records().operations.len(),
            grants: self.granted(),
            unknown: self.unknown.load(Ordering::Relaxed),
            left: self.abandoned.load(Ordering::Relaxed),
        }
    }

    /// When a client last received a grant.
    pub fn last_grant_at(&self) -> Option<Duration> {
        let records = self.records();
        let mut newest_first = records.operations.iter().rev();
        newest_first.find(|operation| operation.is_grant()).map(|operation| operation.returned_at)
    }

    pub fn take(&self) -> Records {
        std::mem::take(&mut *self.records())
    }
}

impl Operation {
    pub fn is_grant(&self) -> bool {
        matches!(self.outcome, Outcome::Ok(Response::Granted { .. }))
    }

    pub(crate) fn latency(&self) -> Duration {
        self.returned_at.saturating_sub(self.called_at)
    }

    /// The name of the operation's kind, one of [`KINDS`].
    pub fn kind(&self) -> &'static str {
        match &self.call {
            Call::Acquire { lock_requests, .. } if lock_requests.len() > 1 => "acquire-many",
            Call::Acquire { .. } => "acquire",
            Call::Renew { .. } => "renew",
            Call::Release { .. } => "release",
            Call::OpenSession { .. } => "open-session",
            Call::RenewSession { .. } => "renew-session",
            Call::CloseSession { .. } => "close-session",
            Call::Read { .. } => "look",
            Call::Fence { .. } => "fence",
            Call::SetValue { .. } => "set-value",
            Call::GetValue { .. } => "get-value",
        }
    }
}

impl Records {
    pub fn grants(&self) -> usize {
        self.operations.iter().filter(|operation| operation.is_grant()).count()
    }

    pub fn unknown(&self) -> usize {
        self.operations.iter().filter(|operation| operation.outcome.is_unknown()).count()
    }

    pub fn reads(&self) -> usize {
        self.operations.iter().filter(|operation| operation.kind() == "look").count()
    }

    /// The longest time without a grant, between the first grant and the stop of the workload.
    pub fn longest_gap(&self) -> Duration {
        // Clients start no new work after the stop, so a later grant is treated as one at the stop.
        let stopped_at = self.stopped_at.unwrap_or(Duration::MAX);
        let grants = self.operations.iter().filter(|operation| operation.is_grant());
        let mut times: Vec<Duration> =
            grants.map(|grant| grant.returned_at.min(stopped_at)).collect();

        // Count the interval between the last grant and the stop as a gap too.
        times.extend(self.stopped_at);
        times.sort_unstable();

        times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or_default()
    }

    /// The time from the start of the workload until its last operation returned.
    pub fn duration(&self) -> Duration {
        self.operations.iter().map(|operation| operation.returned_at).max().unwrap_or_default()
    }

    /// The operations in the order of their invocation.
    pub(crate) fn operations_by_invocation(&self) -> Vec<&Operation> {
        let mut operations: Vec<&Operation> = self.operations.iter().collect();
        operations.sort_by_key(|operation| operation.called_at);
        operations
    }
}
