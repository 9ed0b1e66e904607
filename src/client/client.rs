//! The client and its options. The request methods are implemented in the other modules.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oarlock_text::jwt;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use tokio::sync::watch;

use crate::auth::identity::Identity;
use crate::lease_deadline::{Trust, ms};
use crate::transport::nodes::Nodes;
use crate::transport::wait_budget::WaitQueue;
use crate::wire::{Lease, Problem};

/// Characters to percent-encode in a path. The slash separates the segments of a lock name and is
/// not encoded.
pub(crate) const PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// Characters to percent-encode in a query value.
pub(crate) const QUERY: &AsciiSet = &PATH.add(b'/');

/// Formats `&name=value`, or an empty string if there is no value.
pub(crate) fn parameter(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!("&{name}={value}")).unwrap_or_default()
}

/// Time without a response after which the request is also sent to the next node. A healthy node
/// responds within a few milliseconds, but a shorter delay would duplicate requests whenever a disk
/// is slow.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Configuration with which an application creates a [`Client`]: the cluster's endpoints, the
/// request deadline and the credentials.
#[derive(Clone)]
pub struct Options {
    /// `host:port` or the URL of some nodes, in the order in which they are tried; see
    /// [`Endpoint`](crate::Endpoint).
    pub endpoints: Vec<String>,
    /// Time limit of one request, including retries but excluding any requested wait for a lock.
    pub deadline: Duration,
    /// Credentials, TLS settings and the proxy, if the cluster requires them.
    pub identity: Identity,
}

impl fmt::Debug for Options {
    /// Masks a JWT that was given as an endpoint.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints: Vec<_> = self.endpoints.iter().map(|it| jwt::mask(it)).collect();
        f.debug_struct("Options")
            .field("endpoints", &endpoints)
            .field("deadline", &self.deadline)
            .field("identity", &self.identity)
            .finish()
    }
}

impl Default for Options {
    fn default() -> Self {
        let endpoints = [7400, 7410, 7420].map(|port| format!("127.0.0.1:{port}")).into();
        Self { endpoints, deadline: Duration::from_secs(15), identity: Identity::default() }
    }
}

/// A client of one cluster.
///
/// Requests run concurrently. Under light load each uses a pooled connection; under heavy load they
/// are multiplexed on one. An unresponsive node does not block requests while other nodes are
/// available.
///
/// Clones are cheap, and share connections and node health.
#[derive(Clone)]
pub struct Client {
    pub(crate) options: Arc<Options>,
    pub(crate) nodes: Arc<Nodes>,
    /// Current hedging delay for renewals.
    pub(crate) renewal_hedge_ms: Arc<AtomicU64>,
    /// Number of releases and cancellations in progress; see [`Client::given_back`].
    pub(crate) returns: Arc<watch::Sender<usize>>,
    /// Whether a request that is rejected with `not-upgraded` is retried until its deadline.
    pub(crate) waits_for_upgrade: bool,
    /// The budget of wait connections, which all clients of the process share.
    pub(crate) waits: Arc<WaitQueue>,
    /// Set by a test cluster, so that guards notice a force release before their next renewal.
    pub(crate) revoked: Option<watch::Receiver<Revocations>>,
}

/// The `lease-gone` errors of force-released grants, by fencing token.
pub(crate) type Revocations = BTreeMap<u64, Problem>;

/// Generates a request id. An application that sets one on its acquire can safely retry after an
/// unknown outcome, even from another process.
///
/// The id is a version 7 UUID: a timestamp followed by 74 random bits. Nodes keep the last minute's
/// ids sorted, and look up time-ordered ids much faster than random ones.
pub fn request_id() -> String {
    #[expect(clippy::disallowed_methods, reason = "the time only sorts ids; any value is correct")]
    request_id_at(SystemTime::now())
}

fn request_id_at(time: SystemTime) -> String {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut bytes = uuid::Uuid::new_v4().into_bytes();
    bytes[..6].copy_from_slice(&ms(since_epoch).to_be_bytes()[2..]);
    uuid::Builder::from_bytes(bytes).with_version(uuid::Version::SortRand).into_uuid().to_string()
}

impl Client {
    /// Creates a client, which connects lazily. An `https://` endpoint uses the system's trust
    /// store unless the identity has a CA.
    pub fn new(options: Options) -> Self {
        let nodes = Nodes::new(&options.endpoints, options.identity.clone());
        let renewal_hedge_ms = Arc::new(AtomicU64::new(ms(HEDGE_DELAY)));
        let options = Arc::new(options);
        let nodes = Arc::new(nodes);
        Self {
            options,
            nodes,
            renewal_hedge_ms,
            returns: Arc::default(),
            waits_for_upgrade: true,
            waits: WaitQueue::of_process(),
            revoked: None,
        }
    }

    /// Returns a clone that reports `not-upgraded` immediately, as [`ClientError::Refused`]. By
    /// default, such a request is retried until its deadline. Use the clone for a request that has
    /// a fallback for older clusters. The clone still retries if the node reports a feature level
    /// that needs no fallback; see [`ClientError::may_be_unsupported`].
    ///
    /// [`ClientError::Refused`]: crate::ClientError::Refused
    /// [`ClientError::may_be_unsupported`]: crate::ClientError::may_be_unsupported
    #[must_use]
    pub fn without_upgrade_wait(&self) -> Self {
        Self { waits_for_upgrade: false, ..self.clone() }
    }

    /// Returns the last JWT that the cluster has accepted from this client. A child process can
    /// pass it to [`Identity::with_former_jwt`].
    ///
    /// Until a request has succeeded, this is the former JWT of the client's identity if it has one,
    /// and otherwise its first JWT. Returns `None` if the client does not authenticate with a JWT.
    ///
    /// [`Identity::with_former_jwt`]: crate::Identity::with_former_jwt
    pub fn last_accepted_jwt(&self) -> Option<String> {
        self.nodes.credentials.last_accepted_jwt()
    }
}

/// Whether the client generated the request ID of an acquire or the application supplied it. The
/// cleanup after a canceled acquire depends on it, because the application may retry with its own
/// ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdSource {
    /// Generated for this call, so no earlier request has it.
    Call,
    /// Supplied by the application. The request may be a retry, and may be retried later.
    Program,
    /// That of a cancelled acquire, which is sent again to learn its lease ids.
    Cleanup,
}

impl IdSource {
    /// Generates a request id if there is none, and returns the origin of the id.
    pub(crate) fn of(request_id: &mut Option<String>) -> Self {
        if request_id.is_some() {
            return Self::Program;
        }
        *request_id = Some(self::request_id());
        Self::Call
    }

    /// Computes the local deadline of a lease that was granted to such a request.
    pub(crate) fn trust(self, sent_at: Duration, lease: &Lease) -> Trust {
        match self {
            Self::Call => Trust::of_grant(sent_at, lease),
            Self::Program | Self::Cleanup => Trust::of_retry(sent_at, lease),
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::{Uuid, Variant};

    use super::*;

    #[test]
    fn request_id_is_uuid_v7_with_timestamp() {
        let time = UNIX_EPOCH + Duration::from_millis(1_800_000_000_123);
        let id = Uuid::parse_str(&request_id_at(time)).expect("a UUID");
        assert_eq!((id.get_version_num(), id.get_variant()), (7, Variant::RFC4122));
        assert_eq!(id.get_timestamp().map(|it| it.to_unix()), Some((1_800_000_000, 123_000_000)));
        assert_ne!(request_id_at(time), id.to_string());
    }
}
