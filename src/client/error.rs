//! Error types of the client.

use std::{fmt, io};

use hyper::StatusCode;
use oarlock_core::command::LEVEL_OF_HOLDER_RULES;
use oarlock_text::escape::escape_line;
use oarlock_text::jwt;
use rustix::io::Errno;

use crate::wire::{Fate, Problem, ProblemExtensions};

/// Problem type that the client synthesizes when no node accepts its certificate.
const CERTIFICATE_REFUSED: &str = "certificate-refused";

/// Marks an `overloaded` response in the message of [`ClientError::Unreachable`].
pub(crate) const OVERLOADED: &str = "overloaded, retry later: ";
/// Marks a `not-upgraded` response in the message of [`ClientError::Unreachable`].
pub(crate) const NOT_UPGRADED: &str = "rejected until all nodes are upgraded: ";
/// Marks the response of a node that waits to bootstrap, join or restore, in the message of a failed
/// attempt.
pub(crate) const STARTING: &str = "still starting: ";
/// Marks the rejection of an expired ID token in the message of a failed attempt.
pub(crate) const ID_TOKEN_EXPIRED: &str = "waiting for a new ID token: ";
/// Starts the message of a call that has found another cluster at all endpoints.
pub(crate) const CLUSTER_REPLACED: &str = "the endpoints now belong to ";
/// Starts the message of [`ClientError::Unknown`] if no node accepts the client certificate.
pub(crate) const CERTIFICATE_REJECTED: &str = "the nodes rejected the client certificate: ";
/// Marks `EMFILE` and `ENFILE` in the message of a failed attempt.
const OUT_OF_DESCRIPTORS: &str = "this process is out of file descriptors";
/// Starts the message of [`ClientError::Unknown`] for a late grant.
const LATE_GRANT: &str = "the lock was granted, but lost before it could be used, so no work has \
                          started; use a longer TTL";
/// Ends the `detail` of a rejection if a guard of this process holds the lock.
pub(crate) const HELD_BY_CALLER: &str =
    "; this process holds the lock itself, and locks are not reentrant";
/// The message for status 407.
pub(crate) const PROXY_LOGIN: &str =
    "the proxy requires authentication (status 407); check the user and password in the proxy URL";
/// Precedes the operator's reason in the `detail` of `lease-gone`.
const FORCED: &str = "force-released: ";
/// Ends the `title` of a rejection that an older form of the request may avoid.
const MAY_BE_TOO_OLD: &str = " (the cluster may be too old)";

/// A failed request. The variant indicates whether the request may have been applied.
#[derive(Debug, Clone)]
pub enum ClientError {
    /// The cluster rejected the request, which changed nothing. Only after a 401 or 403 may an earlier
    /// attempt have taken effect, while the credential was still valid.
    Refused(Box<Problem>),
    /// No node, or no leader, was reachable before the deadline. The request was not applied.
    Unreachable(String),
    /// The request may or may not have been applied. Retry with the same request id, or read the
    /// state.
    Unknown(String),
    /// The request was not sent, because it would have exposed the access token in plaintext.
    Insecure(String),
    /// The response is not a valid oarlock response. Another service may be listening at the
    /// endpoint.
    Protocol(String),
}

impl ClientError {
    /// Creates the error for a client certificate that every reachable node rejected.
    pub(crate) fn certificate_rejected(detail: String) -> Self {
        let title = "The nodes rejected the client certificate";
        Self::Refused(Box::new(Problem::new(CERTIFICATE_REFUSED, title, 401, detail)))
    }

    /// Creates the error for a lock that was already lost when its grant arrived.
    pub(crate) fn late_grant(cause: &str) -> Self {
        Self::Unknown(format!("{LATE_GRANT} ({cause})"))
    }

    /// Whether an acquire failed because the lock was already lost when its grant arrived, or had
    /// expired before a node could respond.
    #[doc(hidden)]
    pub fn is_late_grant(&self) -> bool {
        match self {
            Self::Unknown(reason) => reason.starts_with(LATE_GRANT),
            Self::Refused(problem) => {
                problem.kind == "lease-gone" && problem.how.as_deref() == Some("expired")
            }
            Self::Unreachable(_) | Self::Insecure(_) | Self::Protocol(_) => false,
        }
    }

    /// Returns the error of a late grant in place of this one, for a call that has discarded such a
    /// grant, if that is the real cause. The grant has used up the time of the next attempt. Its
    /// minimum hold time or lock-delay may also be what blocks the call, and the caller must not
    /// conclude that another client does the work.
    #[doc(hidden)]
    pub fn after_late_grant(&self) -> Option<Self> {
        let is_consequence = match self {
            Self::Refused(problem) => matches!(problem.kind.as_str(), "lock-held" | "wait-timeout"),
            _ => self.is_outage() && !self.is_late_grant(),
        };
        is_consequence.then(|| Self::late_grant(&format!("the next attempt failed: {self}")))
    }

    /// Whether the request got no final response, but a later one for the same lock may.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Unknown(_)) && !self.is_cluster_replaced()
    }

    /// Whether the call has failed because all endpoints belong to another cluster than the one
    /// that the client was using; see [`Client::cluster_id`](crate::Client::cluster_id).
    pub fn is_cluster_replaced(&self) -> bool {
        let (Self::Unreachable(reason) | Self::Unknown(reason)) = self else { return false };
        reason.starts_with(CLUSTER_REPLACED)
    }

    /// Removes the promise that nothing was applied, because an earlier request of the call may
    /// have been.
    pub(crate) fn after_ambiguous_attempt(self) -> Self {
        match self {
            Self::Unreachable(reason) => Self::Unknown(reason),
            Self::Refused(problem) if problem.kind == CERTIFICATE_REFUSED => {
                Self::Unknown(format!("{CERTIFICATE_REJECTED}{}", problem.detail))
            }
            error => error,
        }
    }

    /// Whether a node kept rejecting the request until the deadline because it or the cluster is
    /// overloaded.
    pub fn is_overloaded(&self) -> bool {
        matches!(self, Self::Unreachable(reason) if reason.contains(OVERLOADED))
    }

    /// Whether a node kept rejecting the request until the deadline because some member does not
    /// support the feature.
    pub fn is_not_upgraded(&self) -> bool {
        matches!(self, Self::Unreachable(reason) if reason.contains(NOT_UPGRADED))
    }

    /// If a node kept rejecting the request because it waits to bootstrap, join or restore, returns
    /// the message from that node's reason on. The errors of further endpoints follow the reason.
    #[doc(hidden)]
    pub fn starting_reason(&self) -> Option<&str> {
        let Self::Unreachable(message) = self else { return None };
        message.split_once(STARTING).map(|(_, reason)| reason)
    }

    /// Whether the nodes kept rejecting the request until the deadline because the ID token of
    /// [`Identity::with_audience`](crate::Identity::with_audience) has expired and GitHub issues no
    /// new one. Locks that are already held are not affected.
    pub fn is_id_token_expired(&self) -> bool {
        matches!(self, Self::Unreachable(reason) if reason.contains(ID_TOKEN_EXPIRED))
    }

    /// Whether the client could not connect because the process has no free file descriptor. The
    /// cluster may be healthy.
    pub fn is_out_of_descriptors(&self) -> bool {
        let (Self::Unreachable(reason) | Self::Unknown(reason)) = self else { return false };
        reason.contains(OUT_OF_DESCRIPTORS)
    }

    /// Whether an acquire was rejected or timed out while a [`LockGuard`](crate::LockGuard) of this
    /// process held the lock. Locks are not reentrant.
    pub fn is_held_by_caller(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.detail.ends_with(HELD_BY_CALLER))
    }

    /// The operator's reason, if a renewal or release failed because the lock was force-released.
    pub fn force_reason(&self) -> Option<&str> {
        let Self::Refused(problem) = self else { return None };
        force_reason(problem)
    }

    /// Whether the cluster may be too old for the request or for one of its fields. Nothing was
    /// applied, so the caller can send an older form of the request.
    ///
    /// An old node rejects an unknown field with `bad-request`, and a new node in a cluster with
    /// old members responds with `not-upgraded`. The result is false if the node reports a feature
    /// level that supports the request. Such a cluster could grant the older form of an invalid
    /// request, with another meaning. The result is also false for an error that the application
    /// has built itself.
    ///
    /// Level 7 supports most requests. Level 8 is required by a request with a
    /// [pipeline](crate::wire::Terms::pipeline), and by
    /// [`Client::report_failure`](crate::Client::report_failure) and
    /// [`Client::release_kept`](crate::Client::release_kept), whose paths an old node rejects with
    /// `not-found`.
    pub fn may_be_unsupported(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.title.ends_with(MAY_BE_TOO_OLD))
    }

    /// Whether retries cannot succeed with the current client certificate, whatever the outcome.
    pub(crate) fn is_certificate_rejected(&self) -> bool {
        match self {
            Self::Refused(problem) => problem.kind == CERTIFICATE_REFUSED,
            Self::Unknown(reason) => reason.starts_with(CERTIFICATE_REJECTED),
            Self::Unreachable(_) | Self::Insecure(_) | Self::Protocol(_) => false,
        }
    }

    /// Whether the nodes rejected the client's access token or certificate.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.status == 401)
            || self.is_certificate_rejected()
    }
}

impl fmt::Display for ClientError {
    /// Formats the error as a message for the user.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Escape control characters: `detail` can quote the reason that an operator gave for a
            // force release verbatim, and older nodes escape less.
            Self::Refused(problem) => f.write_str(&escape_line(&problem.detail)),
            // A node did respond, and its reason already says why it could not serve the request.
            Self::Unreachable(reason)
                if self.is_overloaded() || self.is_not_upgraded() || self.is_cluster_replaced() =>
            {
                f.write_str(reason)
            }
            // The problem is in this process, so the message must not blame the nodes.
            Self::Unreachable(reason) if self.is_out_of_descriptors() => {
                write!(f, "{reason}; close unused files, or raise the limit with `ulimit -n`")
            }
            Self::Unreachable(reason) => {
                write!(f, "no node could serve the request in time: {reason}")
            }
            Self::Unknown(reason) => write!(f, "the outcome is unknown: {reason}"),
            Self::Insecure(reason) => f.write_str(reason),
            Self::Protocol(reason) => {
                write!(
                    f,
                    "unexpected response; check that the endpoint is an oarlock node: {reason}"
                )
            }
        }
    }
}

impl std::error::Error for ClientError {}

/// Describes why a lookup or a connection failed.
pub(crate) fn describe_io_error(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        // The fault is in this process, so the message must not blame the node.
        Some(Errno::MFILE | Errno::NFILE) => format!("{OUT_OF_DESCRIPTORS}: {error}"),
        _ => error.to_string(),
    }
}

/// Returns the reason of a force release. [`Problem`] cannot gain a field, so the reason is read
/// from `detail`, where nodes of all releases put it.
pub(crate) fn force_reason(problem: &Problem) -> Option<&str> {
    if problem.how.as_deref() != Some("forced") {
        return None;
    }

    // The lock name comes first, and may contain any text, including the marker.
    let quoted_lock = format!("`{}`", problem.lock.as_deref().unwrap_or_default());
    let after_lock = match problem.detail.split_once(&quoted_lock) {
        Some((_, after_lock)) => after_lock,
        None => &problem.detail,
    };
    after_lock.split_once(FORCED).map(|(_, reason)| reason)
}

/// The `detail` of `lease-gone` after a force release.
pub(crate) fn forced_detail(lock: &str, reason: &str) -> String {
    format!("the lease on `{lock}` ended: it was {FORCED}{reason}")
}

/// Keeps [`force_reason`] exact if a node has escaped the reason in `detail`, or words it
/// differently.
fn with_force_reason(mut problem: Problem, body: &[u8]) -> Problem {
    if problem.kind == "lease-gone"
        && let Ok(fields) = serde_json::from_slice::<serde_json::Value>(body)
        && let Some(reason) = fields["reason"].as_str()
        && force_reason(&problem) != Some(reason)
    {
        problem.detail = forced_detail(problem.lock.as_deref().unwrap_or_default(), reason);
    }
    problem
}

/// Whether a current node reports the cluster's feature level with this type of error.
pub(crate) fn has_feature_level(problem: &Problem) -> bool {
    matches!(problem.kind.as_str(), "bad-request" | "not-upgraded")
}

/// Marks a rejection for [`ClientError::may_be_unsupported`] if the node reports no feature level,
/// or one that is too low. Neither [`ClientError`] nor [`Problem`] can gain a field, so the mark is
/// in the title, which is text for people.
fn mark_if_cluster_is_old(mut problem: Problem, body: &[u8], required_level: u16) -> Problem {
    // Up to level 7, callers handle an unknown path themselves, and have no older form to send.
    let is_new_path = problem.kind == "not-found" && required_level > LEVEL_OF_HOLDER_RULES;
    if !has_feature_level(&problem) && !is_new_path {
        return problem;
    }

    let extensions: ProblemExtensions = serde_json::from_slice(body).unwrap_or_default();
    if extensions.feature_level.is_none_or(|level| level < required_level) {
        problem.title.push_str(MAY_BE_TOO_OLD);
    }
    problem
}

/// Converts an unsuccessful response to an error, for a request that feature level 7 supports.
pub(crate) fn response_error(status: StatusCode, body: &[u8]) -> ClientError {
    response_error_at(LEVEL_OF_HOLDER_RULES, status, body)
}

/// Converts an unsuccessful response to an error, for a request that needs `required_level`. The
/// response may quote the request, so JWTs in it are masked.
pub(crate) fn response_error_at(
    required_level: u16,
    status: StatusCode,
    body: &[u8],
) -> ClientError {
    let text = String::from_utf8_lossy(body);
    let masked = jwt::mask(&text);
    let body = masked.as_bytes();

    match serde_json::from_slice::<Problem>(body) {
        // The node cannot tell whether the request was applied, so this is not a rejection.
        Ok(problem) if status.is_server_error() && problem.outcome == Fate::Unknown => {
            ClientError::Unknown(problem.detail)
        }
        // A definite rejection. Note whether an outdated cluster may be the cause, and keep the
        // operator's exact reason if the lease was force-released.
        Ok(problem) => {
            let problem = mark_if_cluster_is_old(problem, body, required_level);
            ClientError::Refused(Box::new(with_force_reason(problem, body)))
        }
        // The proxy has not forwarded the request.
        Err(_) if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            ClientError::Unreachable(PROXY_LOGIN.to_owned())
        }
        // The response is not from a node. Its start helps the user to identify the service.
        Err(_) => {
            let excerpt = String::from_utf8_lossy(&body[..body.len().min(120)]);
            ClientError::Protocol(format!("status {status}: {excerpt}"))
        }
    }
}

/// Error of [`Client::acquire_locks`](crate::Client::acquire_locks). Converts to [`ClientError`]
/// with `?`. It adds the details of a rejection, such as the freezes that block the lock.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AcquireError {
    /// The underlying error.
    pub error: ClientError,
    /// Additional fields of a rejection, such as the freezes that cover the lock. Empty for other
    /// errors.
    pub extensions: ProblemExtensions,
}

impl AcquireError {
    /// Attaches the additional fields found in the body of the error response.
    pub(crate) fn new(error: ClientError, body: &[u8]) -> Self {
        Self { error, extensions: serde_json::from_slice(body).unwrap_or_default() }
    }
}

impl From<ClientError> for AcquireError {
    fn from(error: ClientError) -> Self {
        Self { error, extensions: ProblemExtensions::default() }
    }
}

impl From<AcquireError> for ClientError {
    fn from(failure: AcquireError) -> Self {
        failure.error
    }
}

impl fmt::Display for AcquireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl std::error::Error for AcquireError {}

/// An access token, certificate, key or proxy URL is invalid. Contains the error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadIdentity(pub String);

impl fmt::Display for BadIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadIdentity {}

/// The client could not get an ID token from GitHub Actions. The message contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdTokenError {
    message: String,
    is_transient: bool,
}

impl IdTokenError {
    pub(crate) fn transient(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_transient: true }
    }

    pub(crate) fn permanent(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_transient: false }
    }

    /// Whether GitHub was unavailable, so that a later attempt may succeed. Otherwise the job's
    /// configuration is wrong.
    pub fn is_transient(&self) -> bool {
        self.is_transient
    }
}

impl fmt::Display for IdTokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for IdTokenError {}

impl From<IdTokenError> for BadIdentity {
    fn from(error: IdTokenError) -> Self {
        Self(error.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::keep_alive::Loss;

    #[test]
    fn request_may_be_unsupported_only_if_feature_level_is_missing_or_too_low() {
        let may_be_unsupported = |kind: &str, status: StatusCode, level: Option<u16>| {
            let body = serde_json::json!({
                "type": kind, "title": "t", "status": status.as_u16(), "outcome": "not_done",
                "detail": "d", "feature_level": level,
            });
            let error = response_error(status, body.to_string().as_bytes());
            assert_eq!(error.to_string(), "d");
            error.may_be_unsupported()
        };

        let levels = [None, Some(6), Some(7), Some(8)];
        for (kind, status, expected) in [
            ("bad-request", StatusCode::BAD_REQUEST, [true, true, false, false]),
            ("not-upgraded", StatusCode::SERVICE_UNAVAILABLE, [true, true, false, false]),
            ("bad-name", StatusCode::BAD_REQUEST, [false; 4]),
        ] {
            let actual = levels.map(|level| may_be_unsupported(kind, status, level));
            assert_eq!(actual, expected, "{kind}");
        }
    }

    #[test]
    fn force_reason_is_exact_but_escaped_in_messages() {
        let reason = "##[error]a\u{202e}";
        let message = forced_detail("a", r"#\#[error]a\u{202e}");
        let body = serde_json::json!({
            "type": "lease-gone", "title": "", "status": 410, "outcome": "not_done",
            "detail": message, "lock": "a", "how": "forced", "reason": reason,
        });
        let error = response_error(StatusCode::GONE, body.to_string().as_bytes());
        assert_eq!(error.force_reason(), Some(reason));
        assert_eq!(error.to_string(), message);
        let ClientError::Refused(problem) = error else { panic!("not a rejection") };
        assert_eq!(Loss::Ended(problem).to_string(), message);
    }
}
