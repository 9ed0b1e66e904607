//! Error types of the client.

use std::fmt;

use hyper::StatusCode;
use oarlock_text::escape::escape_line;
use oarlock_text::jwt;

use crate::cause::{Cause, Reason};
use crate::wire::{Fate, Problem};

/// Problem type that the client synthesizes when no node accepts its certificate.
const CERTIFICATE_REFUSED: &str = "certificate-refused";
/// The message for status 407.
pub(crate) const PROXY_LOGIN: &str =
    "the proxy requires authentication (status 407); check the user and password in the proxy URL";

/// A failed request. The variant indicates whether the request may have been applied.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ClientError {
    /// The cluster rejected the request, which changed nothing. Only after a 401 or 403 may an earlier
    /// attempt have taken effect, while the credential was still valid.
    Refused(Box<Problem>),
    /// No node, or no leader, was reachable before the deadline. The request was not applied.
    Unreachable(Reason),
    /// The request may or may not have been applied. Retry with the same request id, or read the
    /// state.
    Unknown(Reason),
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
    pub(crate) fn late_grant(explanation: &str) -> Self {
        Self::Unknown(Self::late_grant_reason(explanation))
    }

    pub(crate) fn late_grant_reason(explanation: &str) -> Reason {
        let message = format!(
            "the lock was granted, but lost before it could be used, so no work has started; use a \
             longer TTL ({explanation})"
        );
        Reason::new(Cause::LateGrant, message)
    }

    /// Why the request has no final response. `None` for a rejection, and for a wrong setting.
    pub fn reason(&self) -> Option<&Reason> {
        match self {
            Self::Unreachable(reason) | Self::Unknown(reason) => Some(reason),
            Self::Refused(_) | Self::Insecure(_) | Self::Protocol(_) => None,
        }
    }

    /// Whether the request has no final response, and an attempt has failed for this cause.
    pub fn has_cause(&self, cause: Cause) -> bool {
        self.reason().is_some_and(|reason| reason.has_cause(cause))
    }

    /// The message of this error with its causes, to become part of another error.
    pub(crate) fn to_reason(&self) -> Reason {
        match self.reason() {
            Some(reason) => reason.clone().reword(|_| self.to_string()),
            None => self.to_string().into(),
        }
    }

    /// Whether the request got no final response, but a later one for the same lock may.
    pub(crate) fn is_outage(&self) -> bool {
        self.reason().is_some()
    }

    fn was_prevented_by(&self, cause: Cause) -> bool {
        matches!(self, Self::Unreachable(reason) if reason.has_cause(cause))
    }

    /// Whether the call has reached its deadline while another cluster responded instead of the
    /// client's own; see [`Client::cluster_id`](crate::Client::cluster_id).
    pub fn is_cluster_replaced(&self) -> bool {
        self.has_cause(Cause::ClusterReplaced)
    }

    /// Whether a node kept rejecting the request until the deadline because it or the cluster is
    /// overloaded.
    pub fn is_overloaded(&self) -> bool {
        self.was_prevented_by(Cause::Overloaded)
    }

    /// Whether the nodes kept rejecting the request until the deadline because the ID token of
    /// [`Identity::with_audience`](crate::Identity::with_audience) has expired and GitHub issues no
    /// new one. Locks that are already held are not affected.
    pub fn is_id_token_expired(&self) -> bool {
        self.was_prevented_by(Cause::CredentialOutdated)
    }

    /// Whether the client could not connect because the process has no free file descriptor. The
    /// cluster may be healthy.
    pub fn is_out_of_descriptors(&self) -> bool {
        self.has_cause(Cause::Exhausted)
    }

    /// Whether an acquire was rejected or timed out while a [`LockGuard`](crate::LockGuard) of this
    /// process held the lock. Locks are not reentrant.
    pub fn is_held_by_caller(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.is_held_by_caller)
    }

    /// The operator's reason, if a renewal or release failed because the lock was force-released.
    pub fn force_reason(&self) -> Option<&str> {
        let Self::Refused(problem) = self else { return None };
        problem.force_reason()
    }

    /// Whether the nodes kept rejecting the request until the deadline because it needs a higher
    /// feature level than the cluster has. Nothing was applied.
    pub fn may_be_unsupported(&self) -> bool {
        self.was_prevented_by(Cause::NotUpgraded)
    }

    /// Whether retries cannot succeed with the current client certificate, whatever the outcome.
    pub(crate) fn is_certificate_rejected(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.kind == CERTIFICATE_REFUSED)
            || self.has_cause(Cause::CertificateRejected)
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
            // Escape control characters: `detail` can quote the text of another client.
            Self::Refused(problem) => f.write_str(&escape_line(&problem.detail)),
            // A node did respond, and its reason already says why it could not serve the request.
            Self::Unreachable(reason) if self.is_overloaded() || self.may_be_unsupported() => {
                reason.fmt(f)
            }
            // The problem is in this process, so the message must not blame the nodes.
            Self::Unreachable(reason) if self.is_out_of_descriptors() => {
                write!(f, "{reason}; close unused files, or raise the limit with `ulimit -n`")
            }
            Self::Unreachable(reason) => {
                write!(f, "no node could serve the request in time: {reason}")
            }
            Self::Unknown(reason) => write!(f, "the outcome is unknown: {reason}"),
            Self::Insecure(reason) => write!(
                f,
                "{reason}. Use TLS (https://, --ca, `Identity::with_tls`), or allow plaintext on a \
                 private network (--insecure, `Identity::insecure`)"
            ),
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

/// Converts an unsuccessful response to an error. The response may quote the request, so JWTs in it
/// are masked.
pub(crate) fn response_error(status: StatusCode, body: &[u8]) -> ClientError {
    let text = String::from_utf8_lossy(body);
    let masked = jwt::mask(&text);
    let body = masked.as_bytes();

    match serde_json::from_slice::<Problem>(body) {
        // The node cannot tell whether the request was applied, so this is not a rejection.
        Ok(problem) if status.is_server_error() && problem.outcome == Fate::Unknown => {
            ClientError::Unknown(problem.detail.into())
        }
        Ok(problem) => ClientError::Refused(Box::new(problem)),
        // The proxy has not forwarded the request.
        Err(_) if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            ClientError::Unreachable(PROXY_LOGIN.into())
        }
        // The response is not from a node. Its start helps the user to identify the service.
        Err(_) => {
            let excerpt = String::from_utf8_lossy(&body[..body.len().min(120)]);
            ClientError::Protocol(format!("status {status}: {excerpt}"))
        }
    }
}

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
    fn force_reason_is_exact_but_escaped_in_messages() {
        let reason = "##[error]a\u{202e}";
        let message = r"it was force-released: #\#[error]a\u{202e}";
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
