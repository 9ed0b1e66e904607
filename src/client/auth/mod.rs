//! The credentials that the client presents, and their replacement while it runs.
//!
//! Access tokens, JWTs and certificates expire, often sooner than a lock is released. A client that
//! kept its first credential would lose its locks at that moment.
//!
//! - `identity` is the value that an application configures: one token and one set of TLS settings.
//! - `credentials` holds the current identity of a client, and reloads it every few seconds and
//!   after a rejection. Each change starts a new *generation*. A connection records the generation
//!   that opened it, so that the pool can discard connections with an earlier credential.
//! - `id_token` refreshes the ID token of a GitHub Actions job on a thread.
//! - `jwt_fallback` presents the last accepted JWT while the cluster lacks the key of a newer JWT.

pub(crate) mod credentials;
pub(crate) mod id_token;
pub(crate) mod identity;
pub(crate) mod jwt_fallback;
