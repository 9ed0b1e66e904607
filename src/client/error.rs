//! What a caller may conclude from a failed call, and why an identity cannot be used.

use std::fmt;

use hyper::StatusCode;

use crate::wire::{Fate, Problem, ProblemExtensions};

/// The type of the problem that a client makes itself when no node accepts its certificate.
const CERTIFICATE_REFUSED: &str = "certificate-refused";

/// Begins the reason of a node that answered `overloaded`, in [`ClientError::Unreachable`].
pub(crate) const OVERLOADED: &str = "refused for now: ";
/// Begins the reason of a node that answered `not-upgraded`, in [`ClientError::Unreachable`].
pub(crate) const NOT_UPGRADED: &str = "refused until all nodes are upgraded: ";

/// Why a call brought no result.
#[derive(Debug, Clone)]
pub enum ClientError {
    /// The cluster answered no, and why. Nothing changed.
    Refused(Box<Problem>),
    /// No node, or no leader, could be reached by the deadline. Nothing was done.
    Unreachable(String),
    /// It may or may not have happened. Repeat with the same request id, or look.
    Unknown(String),
    /// It would have given the access token away, and was not sent. Nothing was done.
    Insecure(String),
    /// The answer is not one of oarlock's: is something else listening there?
    Protocol(String),
}

impl ClientError {
    /// Every node that could be asked refuses the certificate of this client.
    pub(crate) fn uncertified(detail: String) -> Self {
        let title = "The nodes refuse the client certificate";
        Self::Refused(Box::new(Problem::new(CERTIFICATE_REFUSED, title, 401, detail)))
    }

    /// Whether a node was reached, and refused the call until the deadline because it or the cluster is at a limit.
    pub fn is_overloaded(&self) -> bool {
        matches!(self, Self::Unreachable(why) if why.contains(OVERLOADED))
    }

    /// Whether a node was reached, and refused the call until the deadline because not every member knows its feature.
    pub fn is_not_upgraded(&self) -> bool {
        matches!(self, Self::Unreachable(why) if why.contains(NOT_UPGRADED))
    }

    /// Whether the cluster may be too old for a field of the request. An old node responds with
    /// `bad-request`, and a new node in a cluster with old members with `not-upgraded`. Nothing was
    /// applied, so the caller can send an older form of the request.
    pub fn may_be_unsupported(&self) -> bool {
        matches!(self, Self::Refused(it) if ["bad-request", "not-upgraded"].contains(&it.kind.as_str()))
    }

    /// Whether no repetition can succeed with the certificate that this client has.
    pub(crate) fn is_uncertified(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.kind == CERTIFICATE_REFUSED)
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(problem) => f.write_str(&problem.detail),
            Self::Unreachable(why) if self.is_overloaded() || self.is_not_upgraded() => {
                f.write_str(why)
            }
            Self::Unreachable(why) => write!(f, "no node could answer in time: {why}"),
            Self::Unknown(why) => write!(f, "the outcome is unknown: {why}"),
            Self::Insecure(why) => f.write_str(why),
            Self::Protocol(why) => write!(f, "not an answer of oarlock: {why}"),
        }
    }
}

impl std::error::Error for ClientError {}

/// The error that an answer without success means.
pub(crate) fn refusal(status: StatusCode, body: &[u8]) -> ClientError {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) if status.is_server_error() && problem.outcome == Fate::Unknown => {
            ClientError::Unknown(problem.detail)
        }
        Ok(problem) => ClientError::Refused(Box::new(problem)),
        Err(_) => {
            let start = String::from_utf8_lossy(&body[..body.len().min(120)]).into_owned();
            ClientError::Protocol(format!("status {status}: {start}"))
        }
    }
}

/// Why [`Client::acquire_locks`](crate::Client::acquire_locks) brought no locks. `?` makes a [`ClientError`] of it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AcquireError {
    /// What the caller may conclude.
    pub error: ClientError,
    /// Further fields of a refusal, such as the freezes that cover the lock. Empty for other errors.
    pub extensions: ProblemExtensions,
}

impl AcquireError {
    /// Adds the further fields in the body of the answer that caused the error.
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
    fn from(failed: AcquireError) -> Self {
        failed.error
    }
}

impl fmt::Display for AcquireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl std::error::Error for AcquireError {}

/// Why something cannot prove an identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadIdentity(pub String);

impl fmt::Display for BadIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadIdentity {}
