//! The table of operations for the `OpenAPI` document: path, parameters, body and error types.
//!
//! The body schemas are derived from the wire types, and the summaries come from the route table.
//! Tests check this table against the routes and the catalogue of error types.

/// An `OpenAPI` operation: one method on one path.
pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) id: &'static str,
    pub(super) group: &'static str,
    pub(super) query: &'static [&'static str],
    pub(super) body: Body,
    /// The schema name of the 200 response, or its content type.
    pub(super) response: &'static str,
    /// The error types specific to this operation. The generator adds the general ones.
    pub(super) problems: &'static [&'static str],
    pub(super) executor: Executor,
}

/// The request body of an operation.
#[derive(PartialEq, Eq)]
pub(super) enum Body {
    None,
    /// An empty body or `{}`.
    Empty,
    Schema(&'static str),
    /// A body of this schema, whose request id may also be sent as `Idempotency-Key`.
    Once(&'static str),
}

/// The node that executes an operation, which determines its general error types.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Executor {
    /// The node that received the request.
    Local,
    /// The leader, or a node that has caught up with it, unless the client requests a stale read.
    Read,
    /// The leader, through the log.
    Write,
}

const TEXT: &str = "text/plain";
const EVENTS: &str = "text/event-stream";
const ACQUIRE_ERRORS: &[&str] = &[
    "lock-held",
    "wait-timeout",
    "permit-limit-differs",
    "lease-gone",
    "waiter-removed",
    "session-gone",
    "session-unknown",
    "request-id-reused",
    "queue-full",
    "holders-full",
    "tick-done",
    "tick-failed",
    "leases-full",
    "session-leases-full",
    "answers-full",
    "tokens-exhausted",
    "deadlock",
    "frozen",
    "not-held",
    "held-in-other-mode",
    "sessions-full",
    "superseded",
    "values-full",
    "not-upgraded",
];

/// The error types of an acquire that has its lock names in the body.
const MULTI_LOCK_ERRORS: &[&str] = &[
    "bad-name",
    "lock-held",
    "wait-timeout",
    "permit-limit-differs",
    "lease-gone",
    "waiter-removed",
    "session-gone",
    "session-unknown",
    "request-id-reused",
    "queue-full",
    "holders-full",
    "tick-done",
    "tick-failed",
    "leases-full",
    "session-leases-full",
    "answers-full",
    "tokens-exhausted",
    "deadlock",
    "frozen",
    "not-held",
    "held-in-other-mode",
    "sessions-full",
    "superseded",
    "values-full",
    "not-upgraded",
];

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        method: "post", path: "/v1/locks/{name}", id: "acquire", group: "locks", query: &[],
        body: Body::Once("AcquireRequest"), response: "Lease", problems: ACQUIRE_ERRORS,
        executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/locks/{name}", id: "inspect", group: "locks",
        query: &["consistency"], body: Body::None, response: "Lock", problems: &[],
        executor: Executor::Read,
    },
    Operation {
        method: "delete", path: "/v1/locks/{name}", id: "force-release", group: "locks",
        query: &["token", "all", "waiter", "reason", "lock_delay_ms"], body: Body::Empty,
        response: "ForceReleased", problems: &["not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/locks", id: "list", group: "locks",
        query: &["prefix", "limit", "cursor", "consistency"], body: Body::None,
        response: "Locks", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/overview", id: "overview", group: "locks",
        query: &["prefix", "find", "state", "sort", "runs", "skip", "limit", "consistency"],
        body: Body::None, response: "Overview", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/metrics", id: "lock-metrics", group: "locks", query: &["prefix"],
        body: Body::None, response: "application/openmetrics-text", problems: &[],
        executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/locks", id: "acquire-many", group: "locks", query: &[],
        body: Body::Once("AcquireManyRequest"), response: "Leases", problems: MULTI_LOCK_ERRORS,
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/freezes", id: "freeze", group: "freezes", query: &[],
        body: Body::Once("FreezeRequest"), response: "FrozenOrPlanned", problems: &["bad-name",
        "freezes-full", "request-id-reused", "answers-full", "leases-full", "lease-gone",
        "tokens-exhausted", "sessions-full", "session-leases-full", "not-upgraded"],
        executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/freezes", id: "freezes", group: "freezes",
        query: &["prefix", "lock", "consistency"], body: Body::None, response: "Freezes",
        problems: &["bad-name", "not-upgraded"], executor: Executor::Read,
    },
    Operation {
        method: "delete", path: "/v1/freezes/{id}", id: "remove-planned-freeze", group: "freezes",
        query: &[], body: Body::Empty, response: "PlanRemoved",
        problems: &["plan-unknown", "not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/freezes/lift", id: "lift-freeze", group: "freezes", query: &[],
        body: Body::Schema("LiftRequest"), response: "Lifted", problems: &["bad-name"],
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/leases/{id}/hand-over", id: "hand-over", group: "leases",
        query: &[], body: Body::Once("HandOverRequest"), response: "Lease",
        problems: &["lease-gone", "waiter-removed", "lease-unknown", "lease-waiting",
        "grant-shared", "session-gone", "session-unknown", "request-id-reused",
        "session-leases-full", "answers-full", "deadlock", "tokens-exhausted", "sessions-full",
        "held-in-other-mode", "not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/watch", id: "watch", group: "watch",
        query: &["prefix", "from_revision"], body: Body::None, response: EVENTS,
        problems: &["bad-request", "revision-gone", "overloaded", "shutting-down"],
        executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/v1/hold/{name}", id: "hold", group: "watch", query: &["owner",
        "grace_ms", "wait_ms", "mode", "permits", "limit", "request_id", "as", "held"],
        body: Body::None, response: EVENTS,
        problems: &["bad-name", "bad-request", "overloaded", "shutting-down"],
        executor: Executor::Local,
    },
    Operation {
        method: "post", path: "/v1/leases/{id}/renew", id: "renew", group: "leases", query: &[],
        body: Body::Empty, response: "Lease",
        problems: &["lease-gone", "waiter-removed", "lease-unknown", "lease-waiting"],
        executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/leases/{id}", id: "release", group: "leases", query: &[],
        body: Body::Empty, response: "Released",
        problems: &["lease-gone", "waiter-removed", "lease-unknown"], executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/failures", id: "report-failure", group: "leases", query: &[],
        body: Body::Schema("FailureRequest"), response: "FailureResponse",
        problems: &["not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/leases/{id}/keep-on-loss", id: "keep-on-loss", group: "leases",
        query: &[], body: Body::Empty, response: "KeptOnLoss",
        problems: &["lease-gone", "waiter-removed", "lease-unknown", "lease-waiting"],
        executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/kept/{name}", id: "list-kept", group: "leases", query: &[],
        body: Body::None, response: "Leases", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "delete", path: "/v1/kept/{name}", id: "release-kept", group: "leases",
        query: &["request_id"], body: Body::Empty, response: "KeptReleased",
        problems: &["request-id-reused", "not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/leases/{id}", id: "look", group: "leases",
        query: &["consistency"], body: Body::None, response: "AgedLeaseState",
        problems: &["lease-gone", "waiter-removed", "lease-unknown"], executor: Executor::Read,
    },
    Operation {
        method: "patch", path: "/v1/leases/{id}", id: "edit-lease", group: "leases", query: &[],
        body: Body::Schema("EditLeaseRequest"), response: "Lease", problems: &["lease-gone",
        "waiter-removed", "lease-unknown", "lease-waiting", "not-upgraded"],
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/freezes/edit", id: "edit-freeze", group: "freezes", query: &[],
        body: Body::Schema("EditFreezeRequest"), response: "Freeze",
        problems: &["bad-name", "freeze-unknown", "not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/holders", id: "look-at-holder", group: "holders", query: &["as"],
        body: Body::None, response: "NamedHolder", problems: &["holder-unknown", "not-upgraded"],
        executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/holders/renew", id: "renew-holder", group: "holders", query: &[],
        body: Body::Once("RenewHolderRequest"), response: "NamedHolder",
        problems: &["bad-name", "request-id-reused", "holder-unknown", "not-held", "not-upgraded"],
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/holders/release", id: "release-holder", group: "holders",
        query: &[], body: Body::Once("ReleaseHolderRequest"), response: "HolderReleased",
        problems: &["bad-name", "request-id-reused", "not-upgraded"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/whoami", id: "whoami", group: "holders", query: &["consistency"],
        body: Body::None, response: "AgedWhoAmI", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/sessions", id: "open-session", group: "sessions", query: &[],
        body: Body::Once("SessionRequest"), response: "Session",
        problems: &["session-gone", "request-id-reused", "sessions-full", "answers-full"],
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/sessions/{id}/renew", id: "renew-session", group: "sessions",
        query: &[], body: Body::Empty, response: "Session",
        problems: &["session-gone", "session-unknown"], executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/sessions/{id}", id: "close-session", group: "sessions",
        query: &[], body: Body::Empty, response: "SessionClosed",
        problems: &["session-gone", "session-unknown"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/sessions/{id}", id: "look-at-session", group: "sessions",
        query: &["consistency"], body: Body::None, response: "AgedSession",
        problems: &["session-gone", "session-unknown"], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/values/{name}", id: "value", group: "values",
        query: &["consistency"], body: Body::None, response: "AgedValue", problems: &["no-value"],
        executor: Executor::Read,
    },
    Operation {
        method: "put", path: "/v1/values/{name}", id: "set-value", group: "values", query: &[],
        body: Body::Schema("ValueRequest"), response: "Value|ValueDeleted",
        problems: &["lease-gone", "waiter-removed", "lease-unknown", "lease-waiting",
        "lease-of-another-lock", "values-full"], executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/values/{name}", id: "delete-value", group: "values",
        query: &[], body: Body::Empty, response: "ValueDeleted", problems: &["lock-held"],
        executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/history/{name}", id: "history", group: "history",
        query: &["limit", "before", "consistency", "as"], body: Body::None, response: "AgedHistory",
        problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/history", id: "grant", group: "history",
        query: &["token", "consistency", "prefix", "lock", "after", "since_ms"], body: Body::None,
        response: "AgedPastGrant|AgedRecentGrants", problems: &["bad-name", "token-unknown"],
        executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/fence", id: "fence", group: "fence", query: &[],
        body: Body::Schema("FenceRequest"), response: "Fence",
        problems: &["bad-name", "token-stale"], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/cluster", id: "cluster", group: "cluster", query: &[],
        body: Body::None, response: "Cluster", problems: &["bad-request"],
        executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/v1/cluster/stoppages", id: "stoppages", group: "cluster", query: &[],
        body: Body::None, response: "Stoppages", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/cluster/leader", id: "transfer-leader", group: "cluster",
        query: &[], body: Body::Schema("LeaderRequest"), response: "Leader",
        problems: &["member-unknown", "not-transferred"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/members", id: "members", group: "members", query: &[],
        body: Body::None, response: "Members", problems: &["bad-request"],
        executor: Executor::Local,
    },
    Operation {
        method: "post", path: "/v1/members", id: "invite", group: "members", query: &[],
        body: Body::Schema("InvitationRequest"), response: "Invitation",
        problems: &["member-id-used"], executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/members/{id}", id: "remove-member", group: "members",
        query: &["force"], body: Body::Empty, response: "MembersChanged",
        problems: &["member-unknown", "members-busy", "quorum-at-risk"], executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/members/{id}/promote", id: "promote-member", group: "members",
        query: &[], body: Body::Empty, response: "MembersChanged",
        problems: &["member-unknown", "member-behind", "members-busy"], executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/members/{id}/replace", id: "replace-member", group: "members",
        query: &[], body: Body::Schema("ReplaceRequest"), response: "MembersChanged",
        problems: &["member-unknown", "member-behind", "members-busy", "quorum-at-risk"],
        executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/usage", id: "usage", group: "tokens", query: &["consistency"],
        body: Body::None, response: "AgedUsage", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "get", path: "/v1/identities", id: "identities", group: "tokens", query: &["consistency"],
        body: Body::None, response: "AgedIdentities", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/identities", id: "change-identities", group: "tokens",
        query: &[], body: Body::Schema("IdentitiesRequest"), response: "IdentitiesChanged",
        problems: &["not-upgraded", "last-admin"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/tokens", id: "access-tokens", group: "tokens", query: &["consistency"],
        body: Body::None, response: "AgedAccessTokens", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/tokens", id: "create-access-token", group: "tokens", query: &[],
        body: Body::Schema("AccessTokenRequest"), response: "AccessToken",
        problems: &["access-tokens-full", "not-upgraded", "token-exists"],
        executor: Executor::Write,
    },
    Operation {
        method: "post", path: "/v1/tokens/init", id: "first-access-token", group: "tokens",
        query: &[], body: Body::Schema("FirstTokenRequest"), response: "AccessToken",
        problems: &["access-tokens-full"], executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/tokens/{id}", id: "revoke-access-token", group: "tokens",
        query: &[], body: Body::Empty, response: "AccessTokenRevoked",
        problems: &["access-token-unknown", "last-admin"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/issuers", id: "issuers", group: "tokens", query: &["consistency"],
        body: Body::None, response: "AgedIssuers", problems: &[], executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/issuers", id: "put-issuer", group: "tokens", query: &[],
        body: Body::Schema("IssuerRequest"), response: "IssuerChanged", problems: &["not-upgraded"],
        executor: Executor::Write,
    },
    Operation {
        method: "delete", path: "/v1/issuers/{id}", id: "remove-issuer", group: "tokens",
        query: &[], body: Body::Empty, response: "IssuerChanged",
        problems: &["not-upgraded", "issuer-unknown", "issuer-in-use"], executor: Executor::Write,
    },
    Operation {
        method: "get", path: "/v1/cluster/level", id: "level", group: "cluster", query: &[],
        body: Body::None, response: "Level", problems: &["bad-request"], executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/v1/backup", id: "backup-progress", group: "cluster", query: &[],
        body: Body::None, response: "BackupProgress", problems: &["bad-request"],
        executor: Executor::Local,
    },
    Operation {
        method: "post", path: "/v1/backup", id: "backup", group: "cluster", query: &[],
        body: Body::Empty, response: "application/octet-stream", problems: &["overloaded"],
        executor: Executor::Read,
    },
    Operation {
        method: "post", path: "/v1/backup/confirm", id: "confirm-backup", group: "cluster",
        query: &[], body: Body::Empty, response: "Nothing", problems: &["bad-request"],
        executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/livez", id: "alive", group: "cluster", query: &[], body: Body::None,
        response: TEXT, problems: &[], executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/readyz", id: "ready", group: "cluster", query: &[], body: Body::None,
        response: TEXT, problems: &["not-ready"], executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/metrics", id: "metrics", group: "cluster", query: &[],
        body: Body::None, response: "application/openmetrics-text", problems: &[],
        executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/openapi.json", id: "description", group: "cluster", query: &[],
        body: Body::None, response: "application/json", problems: &[], executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/", id: "index", group: "cluster", query: &[], body: Body::None,
        response: TEXT, problems: &[], executor: Executor::Local,
    },
    Operation {
        method: "get", path: "/page/{file}", id: "page-file", group: "cluster", query: &[],
        body: Body::None, response: "*/*", problems: &["not-found"], executor: Executor::Local,
    },
];
