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

/// Declares a constant for each error type, and the lists from which the `OpenAPI` document and
/// `docs/api/errors.md` are built.
///
/// The doc comment of a type is its row on that page: the meaning, and then what a client should
/// do. Its links are relative to the page.
macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $kind:ident: $name:literal, $status:literal, $title:literal;)*) => {
        $(pub(crate) const $kind: ProblemKind = ProblemKind { name: $name, status: $status, title: $title };)*
        #[cfg(test)]
        pub(crate) const PROBLEMS: &[ProblemKind] = &[$($kind),*];
        #[cfg(test)]
        pub(crate) const DESCRIPTIONS: &[(ProblemKind, &str)] = &[$(($kind, concat!($($doc),+))),*];
    };
}

kinds! {
    /// No access token has this ID. List them with `GET /v1/tokens`.
    ACCESS_TOKEN_UNKNOWN: "access-token-unknown", 404, "Access token not found";
    /// The cluster has too many access tokens. Revoke unused ones.
    ACCESS_TOKENS_FULL: "access-tokens-full", 429, "Too many access tokens";
    /// The request deduplication table is full. Retry later, or omit the request ID.
    ANSWERS_FULL: "answers-full", 429, "The deduplication table is full";
    /// The [lock name](../reference/locks.md#lock-names) is invalid. Change or escape the name.
    BAD_NAME: "bad-name", 400, "Invalid lock name";
    /// A field, parameter or header is invalid, or the request is not valid HTTP. Correct what
    /// `detail` names.
    BAD_REQUEST: "bad-request", 400, "Invalid request";
    /// The body arrived too slowly. Retry.
    BODY_TIMEOUT: "body-timeout", 408, "Timed out reading the request body";
    /// The body exceeds its [limit](../reference/limits.md). Send less.
    BODY_TOO_LARGE: "body-too-large", 413, "The request body is too large";
    /// Waiting would cause a [deadlock](../reference/locks.md#deadlocks). Release your locks, or
    /// acquire all locks in one request.
    DEADLOCK: "deadlock", 409, "Waiting would deadlock";
    /// The identity lacks the permission that `detail` names. Ask an administrator for it.
    FORBIDDEN: "forbidden", 403, "Permission denied";
    /// No active freeze has exactly this name or token. List them with `GET /v1/freezes`.
    FREEZE_UNKNOWN: "freeze-unknown", 404, "Freeze not found";
    /// There are too many freezes or scheduled freezes. Lift or delete some.
    FREEZES_FULL: "freezes-full", 429, "Too many freezes";
    /// A freeze covers the lock. Wait with `wait_ms`, or bypass it with `under` or `override`.
    FROZEN: "frozen", 409, "The lock is frozen";
    /// The session or holder has the lock through several leases. Release the others before the
    /// hand-over.
    GRANT_SHARED: "grant-shared", 409, "The lock cannot be handed over";
    /// The request line and headers arrived too slowly. Retry.
    HEAD_TIMEOUT: "head-timeout", 408, "Timed out reading the request headers";
    /// The request line and headers exceed [their size limit](../reference/limits.md#sizes), or
    /// there are more than 100 headers. Send less.
    HEAD_TOO_LARGE: "head-too-large", 431, "The request headers are too large";
    /// The holder has the lock in a weaker mode, and would wait for itself. Release the lock first.
    HELD_IN_OTHER_MODE: "held-in-other-mode", 409, "The lock is held in another mode";
    /// Your identity has no [holder](endpoints.md#named-holders) with this name. Stop using its
    /// locks.
    HOLDER_UNKNOWN: "holder-unknown", 404, "Named holder not found";
    /// The lock has too many shared holders. Retry later.
    HOLDERS_FULL: "holders-full", 429, "Too many holders";
    /// Credentials still refer to the issuer. Revoke them first.
    ISSUER_IN_USE: "issuer-in-use", 409, "Credentials still use the issuer";
    /// No issuer has this name. List them with `GET /v1/issuers`.
    ISSUER_UNKNOWN: "issuer-unknown", 404, "Issuer not found";
    /// The lease has ended. `how` says why, and a force release has a `reason`. Stop working.
    /// Acquire again with a new request ID.
    LEASE_GONE: "lease-gone", 410, "The lease has ended";
    /// The lease does not hold the lock in the path. Use that lock's lease.
    LEASE_OF_ANOTHER_LOCK: "lease-of-another-lock", 409, "The lease belongs to another lock";
    /// The lease never existed, or ended long ago. Stop working.
    LEASE_UNKNOWN: "lease-unknown", 404, "Lease not found";
    /// The lease has not been granted yet. Wait for the grant.
    LEASE_WAITING: "lease-waiting", 409, "The lease is still waiting";
    /// The leader has yet to fetch the key of the JWT, or this node cannot tell whether it has
    /// expired, because the voters' clocks disagree or too few voters have responded. Retry, at any
    /// node. See [`auth_error`](#the-field-auth_error).
    JWT_UNDECIDED: "jwt-undecided", 503, "The JWT cannot be verified now";
    /// The request would remove the last credential with the `admin` permission, or a change of
    /// identities would leave only some that expire soon. Create another admin credential first.
    LAST_ADMIN: "last-admin", 409, "The last administrator cannot be removed";
    /// The cluster has too many leases. Retry later.
    LEASES_FULL: "leases-full", 429, "Too many leases";
    /// Another client holds the lock or waits for it, or the lock is in a lock-delay. Wait with
    /// `wait_ms`. If the outcome is `unknown`,
    /// [continue the request](writing-a-client.md#multiplexed-connections).
    LOCK_HELD: "lock-held", 409, "The lock is unavailable";
    /// The learner has not caught up, or does not respond. Check that it runs, and retry later.
    MEMBER_BEHIND: "member-behind", 409, "The member has not caught up";
    /// The node ID has been used before. Omit `node_id`.
    MEMBER_ID_USED: "member-id-used", 409, "The node ID was already used";
    /// No member, or no voter, has this ID. List them with `GET /v1/members`.
    MEMBER_UNKNOWN: "member-unknown", 404, "Member not found";
    /// Another membership change is in progress. Retry later.
    MEMBERS_BUSY: "members-busy", 409, "Another membership change is in progress";
    /// The path does not support the method. Use a method from the `Allow` header.
    METHOD_NOT_ALLOWED: "method-not-allowed", 405, "Method not allowed";
    /// No leader is reachable. Retry, at any node.
    NO_LEADER: "no-leader", 503, "No leader is reachable";
    /// The lock has no value. Treat it as empty.
    NO_VALUE: "no-value", 404, "The lock has no value";
    /// The path does not exist. See the [endpoints](endpoints.md).
    NOT_FOUND: "not-found", 404, "Path not found";
    /// The holder does not have the lock. Stop, or acquire without `held`.
    NOT_HELD: "not-held", 409, "The named holder does not hold the lock";
    /// No scheduled freeze has this ID. List them with `GET /v1/freezes`.
    PLAN_UNKNOWN: "plan-unknown", 404, "Scheduled freeze not found";
    /// The node has not caught up, has lost its quorum, or is starting. Use another node.
    NOT_READY: "not-ready", 503, "This node is not ready";
    /// The target of a leader transfer does not respond, or did not take over in time. Check `GET
    /// /v1/cluster`, and that node.
    NOT_TRANSFERRED: "not-transferred", 409, "Leadership was not transferred";
    /// The request needs a higher feature level than the cluster's, which is in `feature_level`.
    /// Upgrade all nodes, and remove `behaviour_level_max`. Never retry without the option that
    /// needs the level, because you could get a lock that the user did not ask for.
    NOT_UPGRADED: "not-upgraded", 503, "The feature level is too low";
    /// Another listener of this node serves the endpoint. Use the address that `detail` describes.
    OTHER_LISTENER: "other-listener", 421, "Use the administration listener";
    /// The node has reached a limit, such as its connection limit. Retry later, or use another
    /// node.
    OVERLOADED: "overloaded", 503, "This node is overloaded";
    /// The lock's permits have another `limit`. Use the same limit, or add `wait_ms`.
    PERMIT_LIMIT_DIFFERS: "permit-limit-differs", 409, "The permit limit does not match";
    /// The lock has too many waiters. Retry later.
    QUEUE_FULL: "queue-full", 429, "The queue is full";
    /// Fewer than three voters would remain, or too few respond. Add a member first, or remove the
    /// member with `force=true`.
    QUORUM_AT_RISK: "quorum-at-risk", 409, "The change would put the quorum at risk";
    /// The identity has reached a quota, or its [share](../reference/quotas.md#the-share-rule) of a
    /// nearly full resource. With [`retry_after_ms`](#the-field-retry_after_ms), retry. Otherwise
    /// release something, or ask for a higher quota.
    QUOTA_EXCEEDED: "quota-exceeded", 429, "Quota exceeded";
    /// A different request had this [request ID](writing-a-client.md#request-ids). Use a new ID for
    /// each request.
    REQUEST_ID_REUSED: "request-id-reused", 422, "The request ID was used for another request";
    /// The node no longer retains these events. Read the locks, and watch from there.
    REVISION_GONE: "revision-gone", 410, "The revision is too old";
    /// The session and its leases have ended. Stop working, and open a new session.
    SESSION_GONE: "session-gone", 410, "The session has ended";
    /// The session or holder has too many leases. Use a second one.
    SESSION_LEASES_FULL: "session-leases-full", 429, "Too many leases in the session";
    /// The session never existed, or ended long ago. Stop working, and open a new session.
    SESSION_UNKNOWN: "session-unknown", 404, "Session not found";
    /// The cluster has too many sessions and named holders. Retry later.
    SESSIONS_FULL: "sessions-full", 429, "Too many sessions";
    /// The node is stopping. Use another node. If the outcome is `unknown`, keep the request ID.
    SHUTTING_DOWN: "shutting-down", 503, "This node is shutting down";
    /// A newer build of the same pipeline was granted the lock or waits for it. That build includes
    /// this change, so do not retry. For a rollback, omit `build`.
    SUPERSEDED: "superseded", 412, "Superseded by a newer build";
    /// This [tick](endpoints.md#scheduled-jobs) is running or has succeeded. There is nothing to
    /// do.
    TICK_DONE: "tick-done", 409, "This tick is running or has already run";
    /// The run of this tick has reported a failure, lost its lock, or handed it over. To rerun the
    /// job, acquire the lock without `once`.
    TICK_FAILED: "tick-failed", 409, "The run of this tick failed";
    /// A plaintext request reached a TLS port. Use `https://`.
    TLS_REQUIRED: "tls-required", 400, "TLS is required";
    /// This identity already has a credential for certificates or for JWTs. Revoke it first.
    TOKEN_EXISTS: "token-exists", 409, "The credential already exists";
    /// The fencing token does not hold the lock. Reject the write.
    TOKEN_STALE: "token-stale", 409, "The fencing token is stale";
    /// No retained grant has this fencing token. Search the audit log.
    TOKEN_UNKNOWN: "token-unknown", 404, "Fencing token not found";
    /// Fencing tokens have reached 2^53. Create a new cluster, and reset the tokens that your
    /// resources store.
    TOKENS_EXHAUSTED: "tokens-exhausted", 503, "Fencing tokens are exhausted";
    /// A JWT has failed the check that `detail` names. Or the access token is missing, unknown,
    /// expired or revoked, or has lost a permission since the connection authenticated. The outcome
    /// is `unknown` if that happened during a wait. Send a valid token. See
    /// [`auth_error`](#the-field-auth_error).
    UNAUTHENTICATED: "unauthenticated", 401, "Authentication required";
    /// The leader's response was lost, so the request may have taken effect. Retry with the same
    /// request ID, or [name the grant](../operations/failure-modes.md#late-requests).
    UNKNOWN_OUTCOME: "unknown-outcome", 504, "The outcome is unknown";
    /// Too many locks have a value. Delete unused values.
    VALUES_FULL: "values-full", 429, "Too many values";
    /// The wait timed out, and the request has left the queue. Acquire again with a new request ID.
    WAIT_TIMEOUT: "wait-timeout", 409, "The wait timed out";
    /// An operator removed the request from the queue, with this `reason`. Report it. Do not queue
    /// again automatically.
    WAITER_REMOVED: "waiter-removed", 410, "The waiter was removed";
    /// The request has the [ID of another cluster](writing-a-client.md#the-cluster-id). Try another
    /// endpoint, and correct this one.
    WRONG_CLUSTER: "wrong-cluster", 421, "This node belongs to another cluster";
}
