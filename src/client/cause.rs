//! The typed causes of a request without a final response. Code decides by a [`Cause`], and never by
//! the text of a message.

use std::{fmt, io};

use oarlock_text::jwt;
use rustix::io::Errno;
use rustls::AlertDescription;

/// A kind of failure that calls for its own reaction. The attempts of one request can fail for
/// different causes, and an ordinary connection error or timeout has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A node was reached, but could not serve the request, for example for lack of a quorum.
    Unavailable,
    /// A node or the cluster is overloaded.
    Overloaded,
    /// A node waits to bootstrap, join or restore.
    Starting,
    /// The request needs a higher feature level than the cluster has.
    NotUpgraded,
    /// The ID token has expired, and the client has no new one yet.
    CredentialOutdated,
    /// No node accepts the client certificate.
    CertificateRejected,
    /// The certificate of a node failed verification.
    UntrustedNode,
    /// An endpoint does not speak HTTP, like the port for traffic between nodes.
    NotHttp,
    /// A node of another cluster responded.
    WrongCluster,
    /// Only another cluster has responded lately.
    ClusterReplaced,
    /// This process has no free file descriptor. The nodes are not at fault.
    Exhausted,
    /// The lock was granted, but already lost when the grant arrived.
    LateGrant,
}

/// Why a request has no final response: a message for people, and its causes for programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    message: String,
    /// Each cause, with the part of the message that describes it.
    causes: Vec<(Cause, String)>,
}

impl Reason {
    /// Creates a reason with one cause.
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        let Self { message, .. } = Self::from(message.into());
        Self { causes: vec![(cause, message.clone())], message }
    }

    /// Whether any attempt of the request has failed for this cause.
    pub fn has_cause(&self, cause: Cause) -> bool {
        self.detail(cause).is_some()
    }

    /// The description of the first failure with this cause.
    pub fn detail(&self, cause: Cause) -> Option<&str> {
        let (_, detail) = self.causes.iter().find(|(other, _)| *other == cause)?;
        Some(detail)
    }

    /// Replaces the message with one that contains it, and keeps the causes.
    pub(crate) fn reword(self, reword: impl FnOnce(&str) -> String) -> Self {
        Self { causes: self.causes, ..Self::from(reword(&self.message)) }
    }

    /// Adds the causes of another reason, whose text the message already has.
    pub(crate) fn with_causes_of(mut self, other: &Self) -> Self {
        self.causes.extend_from_slice(&other.causes);
        self
    }

    /// Describes why a lookup, a connection or a TLS handshake has failed.
    pub(crate) fn of_io_error(error: &io::Error) -> Self {
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            let message = format!("this process is out of file descriptors: {error}");
            return Self::new(Cause::Exhausted, message);
        }

        match error.get_ref().and_then(|source| source.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(problem)) => {
                Self::new(Cause::UntrustedNode, problem.to_string()).reword(|_| error.to_string())
            }
            Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
                Self::new(Cause::NotHttp, error.to_string())
            }
            Some(_) | None => error.to_string().into(),
        }
    }
}

impl From<String> for Reason {
    /// Creates a reason without a cause. JWTs are masked: a response may quote the request, and a
    /// JWT may have been given as an endpoint.
    fn from(message: String) -> Self {
        Self { message: jwt::mask(&message).into_owned(), causes: Vec::new() }
    }
}

impl From<&str> for Reason {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Reason {}
