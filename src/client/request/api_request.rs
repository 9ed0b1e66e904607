//! A request of the HTTP API, and the policy for sending it more than once.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::http::request::Builder;
use oarlock_core::timing::HEDGE_DELAY;
use tokio::time::Instant;

use crate::request::classify::is_decision;
use crate::request::json::is_acquire_body;
use crate::transport::budget::Lane;
use crate::transport::connection::{AttemptError, BodyCheck, RawResponse, request_head};
use crate::transport::nodes::Channel;

/// Specifies whether and how a request may be sent more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Idempotent: may be sent to multiple nodes concurrently, and takes effect once.
    Hedged,
    /// May be retried after a lost response. Concurrent copies would distort each other's
    /// responses, so attempts are sequential, each after a liveness probe.
    Sequential,
    /// Never retried after an ambiguous attempt, because a duplicate would take effect again.
    Never,
}

/// One HTTP API request of the client, with the policy that determines whether and when it may be
/// retried or hedged at another node.
pub(crate) struct ApiRequest<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) body: Bytes,
    pub(crate) retry_policy: RetryPolicy,
    pub(crate) lane: Lane,
    pub(crate) hedge_delay: Duration,
    /// Whether the request may use the multiplexed connection. False for long waits, and after an
    /// attempt has failed on that connection.
    pub(crate) may_multiplex: AtomicBool,
    /// Whether the request waits for its lock on the multiplexed connection, for as long as the
    /// node allows.
    pub(crate) waits_briefly: bool,
    /// For an acquire that may wait: the end of its wait. A rate rejection is retried until then,
    /// instead of until the request timeout.
    pub(crate) wait_ends_at: Option<Instant>,
    /// Tells a node's successful response from a gateway's page, if the headers do not. The default
    /// is for an acquire.
    pub(crate) is_success_body: BodyCheck,
    pub(crate) is_acquire: bool,
    pub(crate) channel: Channel,
}

impl<'a> ApiRequest<'a> {
    pub(crate) fn new(
        method: Method,
        path: &'a str,
        body: Bytes,
        retry_policy: RetryPolicy,
    ) -> Self {
        Self {
            lane: Lane::of(&method, path),
            method,
            path,
            body,
            retry_policy,
            hedge_delay: HEDGE_DELAY,
            may_multiplex: true.into(),
            waits_briefly: false,
            wait_ends_at: None,
            is_success_body: is_acquire_body,
            is_acquire: false,
            channel: Channel::Calls,
        }
    }

    pub(crate) fn acquire(path: &'a str, body: Bytes) -> Self {
        Self { is_acquire: true, ..Self::new(Method::POST, path, body, RetryPolicy::Hedged) }
    }

    /// Makes the 429 of a full queue or a similar limit the final response to an acquire, although
    /// another copy may be unresolved. The caller confirms it like any other rejection.
    pub(crate) fn accept_decision(
        &self,
        result: Result<RawResponse, AttemptError>,
    ) -> Result<RawResponse, AttemptError> {
        match result {
            Err(AttemptError::Busy((status, body)))
                if self.is_acquire
                    && serde_json::from_slice(&body).is_ok_and(|problem| is_decision(&problem)) =>
            {
                Ok((status, body))
            }
            result => result,
        }
    }

    pub(crate) fn head(&self) -> Builder {
        request_head(&self.method, self.path)
    }

    pub(crate) fn is_write(&self) -> bool {
        self.method != Method::GET
    }

    /// Whether a node responds to this request about itself without a leader.
    pub(crate) fn is_local(&self) -> bool {
        !self.is_write()
            && matches!(
                self.path,
                "/livez" | "/metrics" | "/v1/cluster" | "/v1/cluster/level" | "/v1/members"
            )
    }
}
