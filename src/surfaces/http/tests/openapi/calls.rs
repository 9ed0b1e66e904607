//! Every call of the API as the description tells it: where, with what, and how it may be refused.
//! What each body looks like comes from the wire types; what is here is checked against the routes
//! and the kinds of problems.

/// One method on one path.
pub(super) struct Call {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) id: &'static str,
    pub(super) group: &'static str,
    pub(super) summary: &'static str,
    pub(super) query: &'static [&'static str],
    pub(super) body: Body,
    /// The schema of a 200, or a content type.
    pub(super) answer: &'static str,
    /// Its own problems; those that any call of its sort may have are added.
    pub(super) problems: &'static [&'static str],
    pub(super) sort: Sort,
}

/// What a call carries.
#[derive(PartialEq, Eq)]
pub(super) enum Body {
    None,
    /// Nothing, or `{}`.
    Empty,
    Schema(&'static str),
    /// A body of this schema. The request id may also come as a header.
    Once(&'static str),
}

/// Where a call is answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    /// By this node alone.
    Here,
    /// By the leader, unless a stale answer will do.
    Read,
    /// By the leader, through the log.
    Write,
}

const TEXT: &str = "text/plain";
const EVENTS: &str = "text/event-stream";
const FULL: &[&str] = &[
    "lock-held",
    "wait-timeout",
    "permit-limit-differs",
    "lease-gone",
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

/// Problems of an acquire that names its locks in the body.
const FULL_NAMES: &[&str] = &[
    "bad-name",
    "lock-held",
    "wait-timeout",
    "permit-limit-differs",
    "lease-gone",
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
pub(super) const CALLS: &[Call] = &[
    Call { method: "post", path: "/v1/locks/{name}", id: "acquire", group: "locks", summary: "Take a lock, or wait for it", query: &[], body: Body::Once("AcquireRequest"), answer: "Lease", problems: FULL, sort: Sort::Write },
    Call { method: "get", path: "/v1/locks/{name}", id: "inspect", group: "locks", summary: "Who holds a lock, and who waits", query: &["consistency"], body: Body::None, answer: "InspectedLock", problems: &[], sort: Sort::Read },
    Call { method: "delete", path: "/v1/locks/{name}", id: "force-release", group: "locks", summary: "Take a lock from its holder", query: &["token", "all", "reason", "lock_delay_ms"], body: Body::Empty, answer: "ForceReleased", problems: &[], sort: Sort::Write },
    Call { method: "get", path: "/v1/locks", id: "list", group: "locks", summary: "List locks", query: &["prefix", "limit", "cursor", "consistency"], body: Body::None, answer: "ListedLocks", problems: &[], sort: Sort::Read },
    Call { method: "get", path: "/v1/overview", id: "overview", group: "locks", summary: "Count locks and waiters, and list the locks that need attention first", query: &["prefix", "find", "skip", "limit"], body: Body::None, answer: "Overview", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "post", path: "/v1/locks", id: "acquire-many", group: "locks", summary: "Take several locks in one decision, or wait for all of them", query: &[], body: Body::Once("AcquireManyRequest"), answer: "Leases", problems: FULL_NAMES, sort: Sort::Write },
    Call { method: "post", path: "/v1/freezes", id: "freeze", group: "freezes", summary: "Keep new clients away from a lock, or from all below a prefix", query: &[], body: Body::Once("FreezeRequest"), answer: "FrozenOrPlanned", problems: &["bad-name", "freezes-full", "request-id-reused", "answers-full", "leases-full", "lease-gone", "tokens-exhausted", "sessions-full", "session-leases-full", "not-upgraded"], sort: Sort::Write },
    Call { method: "get", path: "/v1/freezes", id: "freezes", group: "freezes", summary: "What is frozen, by whom and why", query: &["prefix", "lock", "consistency"], body: Body::None, answer: "Freezes", problems: &["bad-name", "not-upgraded"], sort: Sort::Read },
    Call { method: "delete", path: "/v1/freezes/{id}", id: "remove-planned-freeze", group: "freezes", summary: "Remove a planned freeze, and lift it if it is in force", query: &[], body: Body::Empty, answer: "PlanRemoved", problems: &["plan-unknown", "not-upgraded"], sort: Sort::Write },
    Call { method: "post", path: "/v1/freezes/lift", id: "lift-freeze", group: "freezes", summary: "End the freezes of others", query: &[], body: Body::Schema("LiftRequest"), answer: "Lifted", problems: &["bad-name"], sort: Sort::Write },
    Call { method: "post", path: "/v1/leases/{id}/hand-over", id: "hand-over", group: "leases", summary: "Give a lock to another client, without a gap and with a new token", query: &[], body: Body::Once("HandOverRequest"), answer: "Lease", problems: &["lease-gone", "lease-unknown", "lease-waiting", "grant-shared", "session-gone", "session-unknown", "request-id-reused", "session-leases-full", "answers-full", "deadlock", "tokens-exhausted", "sessions-full", "held-in-other-mode", "not-upgraded"], sort: Sort::Write },
    Call { method: "get", path: "/v1/watch", id: "watch", group: "watch", summary: "What happens to locks, as it happens", query: &["prefix", "from_revision"], body: Body::None, answer: EVENTS, problems: &["bad-request", "revision-gone", "overloaded", "shutting-down"], sort: Sort::Here },
    Call { method: "get", path: "/v1/hold/{name}", id: "hold", group: "watch", summary: "Hold a lock for as long as the connection lives", query: &["owner", "grace_ms", "wait_ms", "mode", "permits", "limit", "request_id", "as", "held"], body: Body::None, answer: EVENTS, problems: &["bad-name", "bad-request", "overloaded", "shutting-down"], sort: Sort::Here },
    Call { method: "post", path: "/v1/leases/{id}/renew", id: "renew", group: "leases", summary: "Keep a lease", query: &[], body: Body::Empty, answer: "Lease", problems: &["lease-gone", "lease-unknown", "lease-waiting"], sort: Sort::Write },
    Call { method: "delete", path: "/v1/leases/{id}", id: "release", group: "leases", summary: "Release a lease, or leave the queue", query: &[], body: Body::Empty, answer: "Released", problems: &["lease-gone", "lease-unknown"], sort: Sort::Write },
    Call { method: "get", path: "/v1/leases/{id}", id: "look", group: "leases", summary: "Look at a lease", query: &["consistency"], body: Body::None, answer: "AgedLeaseState", problems: &["lease-gone", "lease-unknown"], sort: Sort::Read },
    Call { method: "patch", path: "/v1/leases/{id}", id: "edit-lease", group: "leases", summary: "Change the end or the reason of a lock or a freeze", query: &[], body: Body::Schema("EditLeaseRequest"), answer: "Lease", problems: &["lease-gone", "lease-unknown", "lease-waiting", "not-upgraded"], sort: Sort::Write },
    Call { method: "post", path: "/v1/freezes/edit", id: "edit-freeze", group: "freezes", summary: "Change the end or the reason of the freeze of any client", query: &[], body: Body::Schema("EditFreezeRequest"), answer: "Freeze", problems: &["bad-name", "freeze-unknown", "not-upgraded"], sort: Sort::Write },
    Call { method: "get", path: "/v1/holders", id: "look-at-holder", group: "holders", summary: "What a holder with a name holds and waits for", query: &["as"], body: Body::None, answer: "NamedHolder", problems: &["holder-unknown", "not-upgraded"], sort: Sort::Read },
    Call { method: "post", path: "/v1/holders/renew", id: "renew-holder", group: "holders", summary: "Keep a holder and its locks", query: &[], body: Body::Once("RenewHolderRequest"), answer: "NamedHolder", problems: &["bad-name", "request-id-reused", "holder-unknown", "not-held", "not-upgraded"], sort: Sort::Write },
    Call { method: "post", path: "/v1/holders/release", id: "release-holder", group: "holders", summary: "Release one lock of a holder, or all that it has", query: &[], body: Body::Once("ReleaseHolderRequest"), answer: "HolderReleased", problems: &["bad-name", "request-id-reused", "not-upgraded"], sort: Sort::Write },
    Call { method: "get", path: "/v1/whoami", id: "whoami", group: "holders", summary: "The name and the rights of the access token or certificate of the caller", query: &[], body: Body::None, answer: "WhoAmI", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "post", path: "/v1/sessions", id: "open-session", group: "sessions", summary: "Open a session", query: &[], body: Body::Once("SessionRequest"), answer: "Session", problems: &["session-gone", "request-id-reused", "sessions-full", "answers-full"], sort: Sort::Write },
    Call { method: "post", path: "/v1/sessions/{id}/renew", id: "renew-session", group: "sessions", summary: "Keep a session and all its leases", query: &[], body: Body::Empty, answer: "Session", problems: &["session-gone", "session-unknown"], sort: Sort::Write },
    Call { method: "delete", path: "/v1/sessions/{id}", id: "close-session", group: "sessions", summary: "Close a session and end its leases", query: &[], body: Body::Empty, answer: "SessionClosed", problems: &["session-gone", "session-unknown"], sort: Sort::Write },
    Call { method: "get", path: "/v1/sessions/{id}", id: "look-at-session", group: "sessions", summary: "Look at a session", query: &["consistency"], body: Body::None, answer: "AgedSession", problems: &["session-gone", "session-unknown"], sort: Sort::Read },
    Call { method: "get", path: "/v1/values/{name}", id: "value", group: "values", summary: "Read the value of a lock", query: &["consistency"], body: Body::None, answer: "AgedValue", problems: &["no-value"], sort: Sort::Read },
    Call { method: "put", path: "/v1/values/{name}", id: "set-value", group: "values", summary: "Write the value of a lock that one holds, or delete it with null", query: &[], body: Body::Schema("ValueRequest"), answer: "Value|ValueDeleted", problems: &["lease-gone", "lease-unknown", "lease-waiting", "lease-of-another-lock", "values-full"], sort: Sort::Write },
    Call { method: "delete", path: "/v1/values/{name}", id: "delete-value", group: "values", summary: "Delete the value of a lock that is not held", query: &[], body: Body::Empty, answer: "ValueDeleted", problems: &["lock-held"], sort: Sort::Write },
    Call { method: "get", path: "/v1/history/{name}", id: "history", group: "history", summary: "Who held a lock, the newest first", query: &["limit", "before", "consistency", "as"], body: Body::None, answer: "AgedHistory", problems: &[], sort: Sort::Read },
    Call { method: "get", path: "/v1/history", id: "grant", group: "history", summary: "Which grant had a token, or the newest grants of many locks", query: &["token", "consistency", "prefix", "lock", "after"], body: Body::None, answer: "AgedPastGrant|AgedRecentGrants", problems: &["bad-name", "token-unknown"], sort: Sort::Read },
    Call { method: "post", path: "/v1/fence", id: "fence", group: "fence", summary: "Ask whether a token is held now", query: &[], body: Body::Schema("FenceRequest"), answer: "Fence", problems: &["bad-name", "token-stale"], sort: Sort::Read },
    Call { method: "get", path: "/v1/cluster", id: "cluster", group: "cluster", summary: "Members and leader, as this node sees them", query: &[], body: Body::None, answer: "Cluster", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "get", path: "/v1/cluster/stoppages", id: "stoppages", group: "cluster", summary: "Why the leader grants nothing", query: &[], body: Body::None, answer: "Stoppages", problems: &[], sort: Sort::Read },
    Call { method: "post", path: "/v1/cluster/leader", id: "transfer-leader", group: "cluster", summary: "Hand leadership to another member", query: &[], body: Body::Schema("LeaderRequest"), answer: "Leader", problems: &["member-unknown", "not-transferred"], sort: Sort::Write },
    Call { method: "get", path: "/v1/members", id: "members", group: "members", summary: "The members, as this node sees them", query: &[], body: Body::None, answer: "Members", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "post", path: "/v1/members", id: "invite", group: "members", summary: "Invite one machine to join", query: &[], body: Body::Schema("InvitationRequest"), answer: "Invitation", problems: &["member-id-used"], sort: Sort::Write },
    Call { method: "delete", path: "/v1/members/{id}", id: "remove-member", group: "members", summary: "Remove a member for good", query: &["force"], body: Body::Empty, answer: "MembersChanged", problems: &["member-unknown", "members-busy", "quorum-at-risk"], sort: Sort::Write },
    Call { method: "post", path: "/v1/members/{id}/promote", id: "promote-member", group: "members", summary: "Make a member that has caught up a voter", query: &[], body: Body::Empty, answer: "MembersChanged", problems: &["member-unknown", "member-behind", "members-busy"], sort: Sort::Write },
    Call { method: "post", path: "/v1/members/{id}/replace", id: "replace-member", group: "members", summary: "Make one member a voter and remove the other, in one change", query: &[], body: Body::Schema("ReplaceRequest"), answer: "MembersChanged", problems: &["member-unknown", "member-behind", "members-busy", "quorum-at-risk"], sort: Sort::Write },
    Call { method: "get", path: "/v1/tokens", id: "access-tokens", group: "tokens", summary: "The access tokens and their rights, as this node knows them, without secrets", query: &[], body: Body::None, answer: "AccessTokens", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "post", path: "/v1/tokens", id: "create-access-token", group: "tokens", summary: "Make an access token", query: &[], body: Body::Schema("AccessTokenRequest"), answer: "AccessToken", problems: &["access-tokens-full", "not-upgraded", "token-exists"], sort: Sort::Write },
    Call { method: "post", path: "/v1/tokens/init", id: "first-access-token", group: "tokens", summary: "Make the first access token, on the machine of a node", query: &[], body: Body::Schema("FirstTokenRequest"), answer: "AccessToken", problems: &["access-tokens-full"], sort: Sort::Write },
    Call { method: "delete", path: "/v1/tokens/{id}", id: "revoke-access-token", group: "tokens", summary: "Revoke an access token", query: &[], body: Body::Empty, answer: "AccessTokenRevoked", problems: &["access-token-unknown", "last-admin"], sort: Sort::Write },
    Call { method: "get", path: "/v1/cluster/level", id: "level", group: "cluster", summary: "The behaviour level, and which members hold it", query: &[], body: Body::None, answer: "Level", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "get", path: "/v1/backup", id: "backup-progress", group: "cluster", summary: "How far this node is with the copy that a backup waits for", query: &[], body: Body::None, answer: "BackupProgress", problems: &["bad-request"], sort: Sort::Here },
    Call { method: "post", path: "/v1/backup", id: "backup", group: "cluster", summary: "A consistent copy of the whole state, as a file", query: &[], body: Body::Empty, answer: "application/octet-stream", problems: &["overloaded"], sort: Sort::Read },
    Call { method: "get", path: "/livez", id: "alive", group: "cluster", summary: "Whether the process runs", query: &[], body: Body::None, answer: TEXT, problems: &[], sort: Sort::Here },
    Call { method: "get", path: "/readyz", id: "ready", group: "cluster", summary: "Whether the node serves", query: &[], body: Body::None, answer: TEXT, problems: &["not-ready"], sort: Sort::Here },
    Call { method: "get", path: "/metrics", id: "metrics", group: "cluster", summary: "Metrics for Prometheus", query: &[], body: Body::None, answer: "application/openmetrics-text", problems: &[], sort: Sort::Here },
    Call { method: "get", path: "/openapi.json", id: "description", group: "cluster", summary: "This description", query: &[], body: Body::None, answer: "application/json", problems: &[], sort: Sort::Here },
    Call { method: "get", path: "/", id: "index", group: "cluster", summary: "The calls in one screen, or a page for browsers", query: &[], body: Body::None, answer: TEXT, problems: &[], sort: Sort::Here },
    Call { method: "get", path: "/page/{file}", id: "page-file", group: "cluster", summary: "A file of the page for browsers", query: &[], body: Body::None, answer: "*/*", problems: &["not-found"], sort: Sort::Here },
];
