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
    ACCESS_TOKEN_UNKNOWN: "access-token-unknown", 404, "The access token is unknown";
    ACCESS_TOKENS_FULL: "access-tokens-full", 429, "A limit is reached";
    ANSWERS_FULL: "answers-full", 429, "A limit is reached";
    BAD_NAME: "bad-name", 400, "The lock name is not valid";
    BAD_REQUEST: "bad-request", 400, "The request is not valid";
    BODY_TIMEOUT: "body-timeout", 408, "The request body was too slow";
    BODY_TOO_LARGE: "body-too-large", 413, "The request body is too large";
    DEADLOCK: "deadlock", 409, "The wait would cause a deadlock";
    FORBIDDEN: "forbidden", 403, "Permission denied";
    FREEZE_UNKNOWN: "freeze-unknown", 404, "The freeze is unknown";
    FREEZES_FULL: "freezes-full", 429, "A limit is reached";
    FROZEN: "frozen", 409, "The lock is frozen";
    GRANT_SHARED: "grant-shared", 409, "The session holds this lock more than once";
    HEAD_TIMEOUT: "head-timeout", 408, "The head of the request was too slow";
    HEAD_TOO_LARGE: "head-too-large", 431, "The head of the request is too large";
    HELD_IN_OTHER_MODE: "held-in-other-mode", 409, "The holder has the lock in another mode";
    HOLDER_UNKNOWN: "holder-unknown", 404, "The holder is unknown";
    HOLDERS_FULL: "holders-full", 429, "A limit is reached";
    LEASE_GONE: "lease-gone", 410, "The lease ended";
    LEASE_OF_ANOTHER_LOCK: "lease-of-another-lock", 409, "The lease holds another lock";
    LEASE_UNKNOWN: "lease-unknown", 404, "The lease is unknown";
    LEASE_WAITING: "lease-waiting", 409, "The lease is not granted yet";
    LAST_ADMIN: "last-admin", 409, "The last administrator cannot be removed";
    LEASES_FULL: "leases-full", 429, "A limit is reached";
    LOCK_HELD: "lock-held", 409, "The lock is held";
    MEMBER_BEHIND: "member-behind", 409, "The member has not caught up";
    MEMBER_ID_USED: "member-id-used", 409, "The member id is already used";
    MEMBER_UNKNOWN: "member-unknown", 404, "The member is unknown";
    MEMBERS_BUSY: "members-busy", 409, "Another change of the members is in progress";
    METHOD_NOT_ALLOWED: "method-not-allowed", 405, "The path does not support this method";
    NO_LEADER: "no-leader", 503, "No leader is reachable";
    NO_VALUE: "no-value", 404, "The lock has no value";
    NOT_FOUND: "not-found", 404, "The path does not exist";
    NOT_HELD: "not-held", 409, "The holder does not have the lock";
    PLAN_UNKNOWN: "plan-unknown", 404, "The planned freeze is unknown";
    NOT_READY: "not-ready", 503, "This node is not ready";
    NOT_TRANSFERRED: "not-transferred", 409, "The leader did not transfer its leadership";
    NOT_UPGRADED: "not-upgraded", 503, "Not every node is upgraded";
    OTHER_LISTENER: "other-listener", 421, "This listener is for clients";
    OVERLOADED: "overloaded", 503, "This node has reached a limit";
    PERMIT_LIMIT_DIFFERS: "permit-limit-differs", 409, "The lock has another limit of permits";
    QUEUE_FULL: "queue-full", 429, "A limit is reached";
    QUORUM_AT_RISK: "quorum-at-risk", 409, "The change would leave too few voters";
    QUOTA_EXCEEDED: "quota-exceeded", 429, "The quota is used up";
    REQUEST_ID_REUSED: "request-id-reused", 422, "The request id belongs to another request";
    REVISION_GONE: "revision-gone", 410, "The revision is too old";
    SESSION_GONE: "session-gone", 410, "The session ended";
    SESSION_LEASES_FULL: "session-leases-full", 429, "A limit is reached";
    SESSION_UNKNOWN: "session-unknown", 404, "The session is unknown";
    SESSIONS_FULL: "sessions-full", 429, "A limit is reached";
    SHUTTING_DOWN: "shutting-down", 503, "This node is shutting down";
    SUPERSEDED: "superseded", 412, "A newer build is ahead";
    TICK_DONE: "tick-done", 409, "Another client runs or ran this tick";
    TICK_FAILED: "tick-failed", 409, "The run of this tick failed";
    TLS_REQUIRED: "tls-required", 400, "TLS is required";
    TOKEN_EXISTS: "token-exists", 409, "The token exists";
    TOKEN_STALE: "token-stale", 409, "The token does not hold the lock";
    TOKEN_UNKNOWN: "token-unknown", 404, "The token is unknown";
    TOKENS_EXHAUSTED: "tokens-exhausted", 503, "No fencing token is left";
    UNAUTHENTICATED: "unauthenticated", 401, "Authentication required";
    UNKNOWN_OUTCOME: "unknown-outcome", 504, "The outcome is unknown";
    VALUES_FULL: "values-full", 429, "A limit is reached";
    WAIT_TIMEOUT: "wait-timeout", 409, "The wait timed out";
}
