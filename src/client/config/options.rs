//! The options with which a client is created.

use std::fmt;
use std::time::Duration;

use oarlock_text::jwt;

use crate::auth::identity::Identity;

/// Configuration with which an application creates a [`Client`](crate::Client): the cluster's
/// endpoints, the request deadline and the credentials.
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
        let endpoints: Vec<_> = self.endpoints.iter().map(|endpoint| jwt::mask(endpoint)).collect();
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
