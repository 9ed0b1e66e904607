//! The client and its options. Other files add its calls.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use tokio::sync::watch;

use crate::identity::Identity;
use crate::nodes::Nodes;
use crate::time::{Trust, ms};
use crate::wire::Lease;

/// What stays as it is in a path. The slash separates the parts of a name.
pub(crate) const PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// What stays as it is in a query.
pub(crate) const QUERY: &AsciiSet = &PATH.add(b'/');

/// A further parameter of a query, if it has a value.
pub(crate) fn parameter(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!("&{name}={value}")).unwrap_or_default()
}

/// How long a node may be silent before the next one is asked as well. A healthy node answers within a few
/// milliseconds; less would send requests twice whenever a disk is slow.
pub(crate) const STAGGER: Duration = Duration::from_millis(250);

/// How a client behaves.
#[derive(Debug, Clone)]
pub struct Options {
    /// `host:port` of some nodes, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// How long one call may take, not counting the wait that it asks for.
    pub deadline: Duration,
    /// Who asks, where the cluster wants to know.
    pub identity: Identity,
}

impl Default for Options {
    fn default() -> Self {
        let endpoints = [7400, 7410, 7420].map(|port| format!("127.0.0.1:{port}")).into();
        Self { endpoints, deadline: Duration::from_secs(15), identity: Identity::default() }
    }
}

/// A client of one cluster. Calls run side by side. A few have a connection each, which is kept for later calls; many
/// share one. A node that does not answer holds up no call while others serve.
///
/// Clones are cheap, and share connections and what is known of the nodes.
#[derive(Clone)]
pub struct Client {
    pub(crate) options: Arc<Options>,
    pub(crate) nodes: Arc<Nodes>,
    /// How long a renewal waits for one node before it goes to the next as well.
    pub(crate) renewal_stagger_ms: Arc<AtomicU64>,
    /// How many things are being given back.
    pub(crate) returns: Arc<watch::Sender<usize>>,
    /// Whether a request that is rejected with `not-upgraded` is retried until its deadline.
    pub(crate) waits_for_upgrade: bool,
}

/// A fresh request id. A program that gives its acquire one can repeat it after an unknown outcome, also
/// from another process.
///
/// It is a UUID of version 7: the time, then 74 random bits. Nodes keep the ids of a minute in order, and find those
/// that begin with the time much sooner.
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
    /// A client; connections are made when they are needed. Endpoints may carry `http://` or `https://`, a
    /// trailing slash and white space.
    pub fn new(options: Options) -> Self {
        let nodes = Nodes::new(&options.endpoints, options.identity.clone());
        let renewal_stagger_ms = Arc::new(AtomicU64::new(ms(STAGGER)));
        let options = Arc::new(options);
        let nodes = Arc::new(nodes);
        Self {
            options,
            nodes,
            renewal_stagger_ms,
            returns: Arc::default(),
            waits_for_upgrade: true,
        }
    }

    /// Returns a clone that reports `not-upgraded` immediately, as [`ClientError::Refused`]. By
    /// default, such a request is retried until its deadline. Use the clone for a request that has
    /// a fallback for older clusters; see [`ClientError::may_be_unsupported`].
    ///
    /// [`ClientError::Refused`]: crate::ClientError::Refused
    /// [`ClientError::may_be_unsupported`]: crate::ClientError::may_be_unsupported
    #[must_use]
    pub fn without_upgrade_wait(&self) -> Self {
        Self { waits_for_upgrade: false, ..self.clone() }
    }
}

/// Who chose the id of a request for locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdFrom {
    /// This call. No other request has the id.
    Call,
    /// The program. The request may repeat an earlier one, and the program may repeat it.
    Program,
}

impl IdFrom {
    /// Gives a request an id if it has none.
    pub(crate) fn of(request_id: &mut Option<String>) -> Self {
        if request_id.is_some() {
            return Self::Program;
        }
        *request_id = Some(self::request_id());
        Self::Call
    }

    /// How long a lease may be believed that such a request was granted.
    pub(crate) fn trust(self, sent_at: Duration, lease: &Lease) -> Trust {
        match self {
            Self::Call => Trust::of_grant(sent_at, lease),
            Self::Program => Trust::of_repeat(sent_at, lease),
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::{Uuid, Variant};

    use super::*;

    #[test]
    fn a_request_id_is_a_uuid_that_begins_with_the_time() {
        let time = UNIX_EPOCH + Duration::from_millis(1_800_000_000_123);
        let id = Uuid::parse_str(&request_id_at(time)).expect("a UUID");
        assert_eq!((id.get_version_num(), id.get_variant()), (7, Variant::RFC4122));
        assert_eq!(id.get_timestamp().map(|it| it.to_unix()), Some((1_800_000_000, 123_000_000)));
        assert_ne!(request_id_at(time), id.to_string());
    }
}
