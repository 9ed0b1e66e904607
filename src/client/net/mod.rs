//! Addresses, DNS, proxies and TLS settings: what the client needs to know to reach a host.
//!
//! Nothing here decides whether an access token may be sent to an address. `transport::socket` does
//! that, when it opens a connection with these parts.

pub(crate) mod dial;
pub(crate) mod dns;
pub(crate) mod endpoint;
pub(crate) mod pinned_cert;
pub(crate) mod proxy;
pub(crate) mod tls;
pub(crate) mod url;
