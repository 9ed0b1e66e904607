//! Tests of TLS, authentication, permissions and the audit log.

mod audit;
mod tls_auth;
