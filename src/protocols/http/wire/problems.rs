//! The catalogue of the API's error types.

/// An error type of the API: the constant fields of an `application/problem+json` document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProblemKind {
    /// The stable code in the `type` field.
    pub(crate) name: &'static str,
    pub(crate) status: u16,
    pub(crate) title: &'static str,
}

impl ProblemKind {
    /// Whether a retry of the same request may succeed soon. The response then has `Retry-After`.
    pub(crate) fn is_temporary(self) -> bool {
        let is_busy = matches!(self.status, 429 | 503) && self != TOKENS_EXHAUSTED;
        is_busy || self == MEMBER_BEHIND || self == MEMBERS_BUSY
    }
}

/// Declares a constant for each error type, and the list from which the `OpenAPI` document is
/// built.
macro_rules! kinds {
    ($($kind:ident: $name:literal, $status:literal, $title:literal;)*) => {
        $(pub(crate) const $kind: ProblemKind = ProblemKind { name: $name, status: $status, title: $title };)*
        #[cfg(test)]
        pub(crate) const PROBLEMS: &[ProblemKind] = &[$($kind),*];
    };
}

kinds! {
    ACCESS_TOKEN_UNKNOWN: "access-token-unknown", 404, "Access token not found";
    ACCESS_TOKENS_FULL: "access-tokens-full", 429, "Too many access tokens";
    ANSWERS_FULL: "answers-full", 429, "The deduplication table is full";
    BAD_NAME: "bad-name", 400, "Invalid lock name";
    BAD_REQUEST: "bad-request", 400, "Invalid request";
    BODY_TIMEOUT: "body-timeout", 408, "Timed out reading the request body";
    BODY_TOO_LARGE: "body-too-large", 413, "The request body is too large";
    DEADLOCK: "deadlock", 409, "Waiting would deadlock";
    FORBIDDEN: "forbidden", 403, "Permission denied";
    FREEZE_UNKNOWN: "freeze-unknown", 404, "Freeze not found";
    FREEZES_FULL: "freezes-full", 429, "Too many freezes";
    FROZEN: "frozen", 409, "The lock is frozen";
    GRANT_SHARED: "grant-shared", 409, "The lock cannot be handed over";
    HEAD_TIMEOUT: "head-timeout", 408, "Timed out reading the request headers";
    HEAD_TOO_LARGE: "head-too-large", 431, "The request headers are too large";
    HELD_IN_OTHER_MODE: "held-in-other-mode", 409, "The lock is held in another mode";
    HOLDER_UNKNOWN: "holder-unknown", 404, "Named holder not found";
    HOLDERS_FULL: "holders-full", 429, "Too many holders";
    ISSUER_IN_USE: "issuer-in-use", 409, "Credentials still use the issuer";
    ISSUER_UNKNOWN: "issuer-unknown", 404, "Issuer not found";
    LEASE_GONE: "lease-gone", 410, "The lease has ended";
    LEASE_OF_ANOTHER_LOCK: "lease-of-another-lock", 409, "The lease belongs to another lock";
    LEASE_UNKNOWN: "lease-unknown", 404, "Lease not found";
    LEASE_WAITING: "lease-waiting", 409, "The lease is still waiting";
    JWT_UNDECIDED: "jwt-undecided", 503, "The JWT cannot be verified now";
    LAST_ADMIN: "last-admin", 409, "The last administrator cannot be removed";
    LEASES_FULL: "leases-full", 429, "Too many leases";
    LOCK_HELD: "lock-held", 409, "The lock is unavailable";
    MEMBER_BEHIND: "member-behind", 409, "The member has not caught up";
    MEMBER_ID_USED: "member-id-used", 409, "The node ID was already used";
    MEMBER_UNKNOWN: "member-unknown", 404, "Member not found";
    MEMBERS_BUSY: "members-busy", 409, "Another membership change is in progress";
    METHOD_NOT_ALLOWED: "method-not-allowed", 405, "Method not allowed";
    NO_LEADER: "no-leader", 503, "No leader is reachable";
    NO_VALUE: "no-value", 404, "The lock has no value";
    NOT_FOUND: "not-found", 404, "Path not found";
    NOT_HELD: "not-held", 409, "The named holder does not hold the lock";
    PLAN_UNKNOWN: "plan-unknown", 404, "Scheduled freeze not found";
    NOT_READY: "not-ready", 503, "This node is not ready";
    NOT_TRANSFERRED: "not-transferred", 409, "Leadership was not transferred";
    NOT_UPGRADED: "not-upgraded", 503, "The feature level is too low";
    OTHER_LISTENER: "other-listener", 421, "Use the administration listener";
    OVERLOADED: "overloaded", 503, "This node is overloaded";
    PERMIT_LIMIT_DIFFERS: "permit-limit-differs", 409, "The permit limit does not match";
    QUEUE_FULL: "queue-full", 429, "The queue is full";
    QUORUM_AT_RISK: "quorum-at-risk", 409, "The change would put the quorum at risk";
    QUOTA_EXCEEDED: "quota-exceeded", 429, "Quota exceeded";
    REQUEST_ID_REUSED: "request-id-reused", 422, "The request ID was used for another request";
    REVISION_GONE: "revision-gone", 410, "The revision is too old";
    SESSION_GONE: "session-gone", 410, "The session has ended";
    SESSION_LEASES_FULL: "session-leases-full", 429, "Too many leases in the session";
    SESSION_UNKNOWN: "session-unknown", 404, "Session not found";
    SESSIONS_FULL: "sessions-full", 429, "Too many sessions";
    SHUTTING_DOWN: "shutting-down", 503, "This node is shutting down";
    SUPERSEDED: "superseded", 412, "Superseded by a newer build";
    TICK_DONE: "tick-done", 409, "This tick is running or has already run";
    TICK_FAILED: "tick-failed", 409, "The run of this tick failed";
    TLS_REQUIRED: "tls-required", 400, "TLS is required";
    TOKEN_EXISTS: "token-exists", 409, "The credential already exists";
    TOKEN_STALE: "token-stale", 409, "The fencing token is stale";
    TOKEN_UNKNOWN: "token-unknown", 404, "Fencing token not found";
    TOKENS_EXHAUSTED: "tokens-exhausted", 503, "Fencing tokens are exhausted";
    UNAUTHENTICATED: "unauthenticated", 401, "Authentication required";
    UNKNOWN_OUTCOME: "unknown-outcome", 504, "The outcome is unknown";
    VALUES_FULL: "values-full", 429, "Too many values";
    WAIT_TIMEOUT: "wait-timeout", 409, "The wait timed out";
    WAITER_REMOVED: "waiter-removed", 410, "The waiter was removed";
    WRONG_CLUSTER: "wrong-cluster", 421, "This node belongs to another cluster";
}
