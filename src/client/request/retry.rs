//! Sends a request under its retry policy: hedged across nodes, or to one node at a time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, Response};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::clock::ms;
use crate::error::{ClientError, response_error};
use crate::request::api_request::{HttpCall, RetryPolicy};
use crate::request::classify::{classify, is_unauthenticated};
use crate::request::json::read;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, HttpConnection, Purpose, RawResponse, SendState, read_response,
};
use crate::transport::hedge::{
    AttemptContext, AttemptLog, Backoff, HEDGE_DELAY, HedgeConfig, after, hedge, silent_since,
};
use crate::transport::multiplex::takes;
use crate::transport::nodes::Nodes;

/// Minimum hedging delay for renewals. With less, most renewals would be sent twice.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(10);
/// Hedging delays per TTL, so that a renewal can skip multiple unresponsive nodes in time.
const HEDGES_PER_TTL: u32 = 8;
/// A node finishes each request within 10 s, so an attempt without a response for this long has
/// failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum number of retries after a 401: one with a reloaded identity, one with the last accepted
/// JWT, and one in case a new JWT ends that fallback immediately.
const IDENTITY_RETRIES_MAX: usize = 3;

/// Detects a dead reused connection. If the request is dropped without a response after its hedging
/// delay, or the connection breaks, later requests to the endpoint use new connections.
struct StallGuard<'a> {
    nodes: &'a Nodes,
    node: usize,
    /// `None` once the request has a response.
    stalled_at: Option<Instant>,
}

impl<'a> StallGuard<'a> {
    fn new(nodes: &'a Nodes, node: usize, hedge_delay: Duration) -> Self {
        Self { nodes, node, stalled_at: Some(after(hedge_delay)) }
    }

    async fn watch<T>(
        mut self,
        request: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let reply = request.await;
        self.stalled_at = reply.is_err().then(Instant::now);
        reply
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        if self.stalled_at.is_some_and(|at| Instant::now() >= at) {
            self.nodes.discard_connections(self.node);
        }
    }
}

impl Client {
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.send(Method::GET, path, Bytes::new(), RetryPolicy::Hedged).await
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        repeat: RetryPolicy,
    ) -> Result<T, ClientError> {
        let (status, body) = self.execute(&HttpCall::new(method, path, body, repeat)).await?;
        read(status, &body)
    }

    /// Sends a renewal, with a hedging delay short enough to reach another node well before the
    /// lease expires.
    pub(crate) async fn keep_alive<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<T, ClientError> {
        let hedge_delay = Duration::from_millis(self.renewal_hedge_ms.load(Relaxed));
        let call = HttpCall::new(Method::POST, path, Bytes::new(), RetryPolicy::Hedged);
        let (status, body) = self.execute(&HttpCall { hedge_delay, ..call }).await?;
        read(status, &body)
    }

    /// Lowers the hedging delay of renewals to suit the shortest TTL that this client has seen.
    pub(crate) fn observe_ttl(&self, ttl_ms: Option<u64>) {
        let Some(ttl_ms) = ttl_ms else { return };
        let hedge_delay = Duration::from_millis(ttl_ms) / HEDGES_PER_TTL;
        let delay_ms = ms(hedge_delay.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY));
        if delay_ms < self.renewal_hedge_ms.load(Relaxed) {
            self.renewal_hedge_ms.fetch_min(delay_ms, Relaxed);
        }
    }

    /// Caps the hedging delay so that multiple nodes are tried before the deadline.
    pub(crate) fn hedge_config(
        &self,
        until: Instant,
        hedge_delay: Duration,
        idle_timeout: Duration,
        changes: bool,
    ) -> HedgeConfig {
        let hedge_delay = hedge_delay.min(self.options.deadline / 4);
        HedgeConfig { until, hedge_delay, idle_timeout, changes }
    }

    pub(crate) async fn execute(&self, call: &HttpCall<'_>) -> Result<RawResponse, ClientError> {
        self.retry_unauthenticated(|| self.execute_once(call), is_unauthenticated).await
    }

    /// Runs a request, and runs it again with another identity if the nodes reject the current one.
    pub(crate) async fn retry_unauthenticated<F: Future>(
        &self,
        request: impl Fn() -> F,
        is_rejected: impl Fn(&F::Output) -> bool,
    ) -> F::Output {
        self.nodes.refresh_identity_if_due();
        let mut retries = 0..IDENTITY_RETRIES_MAX;
        loop {
            let identity = self.nodes.credentials.number();
            let result = request().await;
            if !is_rejected(&result)
                || retries.next().is_none()
                || !self.nodes.replace_rejected_identity(identity).await
            {
                return result;
            }
        }
    }

    async fn execute_once(&self, call: &HttpCall<'_>) -> Result<RawResponse, ClientError> {
        if call.repeat != RetryPolicy::Hedged {
            return Box::pin(self.send_sequentially(call)).await;
        }
        self.send_hedged(call).await.map(|(reply, _)| reply)
    }

    /// Sends a hedged request. Also returns whether another copy of it may still take effect.
    pub(crate) async fn send_hedged(
        &self,
        call: &HttpCall<'_>,
    ) -> Result<(RawResponse, bool), ClientError> {
        let until = after(self.options.deadline);
        let _admission_guard = self.nodes.requests.admit(call.lane, until).await?;
        let hedge_config = self.hedge_config(until, call.hedge_delay, IDLE_TIMEOUT, call.changes());
        let mut report = AttemptLog::default();
        let attempt = |turn| self.attempt_request(call, turn);
        let (_, reply) = hedge(&self.nodes, hedge_config, &mut report, attempt).await?;
        Ok((reply, report.ambiguous))
    }

    pub(crate) async fn attempt_request(
        &self,
        call: &HttpCall<'_>,
        turn: AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        // A hedged attempt avoids the multiplexed connection, which may be dead as well.
        if !turn.is_hedged
            && call.may_share.load(Relaxed)
            && let Some(reply) = self.send_multiplexed(call, turn.node, &turn.sent).await
        {
            let reply = reply.and_then(|it| self.classify(it));
            call.may_share.store(reply.is_ok(), Relaxed);
            return reply;
        }
        self.within_budget(call, &turn, self.exchange(call, &turn)).await
    }

    /// Runs an attempt once the request's lane has a connection to spare.
    pub(crate) async fn within_budget<T>(
        &self,
        call: &HttpCall<'_>,
        turn: &AttemptContext,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        // Short hedging delays must not cut off a TLS handshake or a slow commit.
        let hedge_delay = turn.is_hedged.then_some(HEDGE_DELAY);
        self.nodes.budget(turn.node).run(call.lane, hedge_delay, Box::pin(attempt)).await
    }

    /// Sends a request on a dedicated connection, and reads the whole response.
    pub(crate) async fn exchange(
        &self,
        call: &HttpCall<'_>,
        turn: &AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        let (connection, response) = self.begin(call, Purpose::Responses, turn).await?;
        let reply = read_response(response).await?;
        self.nodes.keep(turn.node, connection);
        self.classify(reply)
    }

    /// Sends a request over the node's multiplexed connection. Returns `None` if there is no such
    /// connection, or if the request is not eligible for it.
    pub(crate) async fn send_multiplexed(
        &self,
        call: &HttpCall<'_>,
        node: usize,
        sent: &SendState,
    ) -> Option<Result<RawResponse, AttemptError>> {
        if !takes(&call.method, call.path, &call.body) {
            return None;
        }
        let shared = self.nodes.shared(node)?;
        let answered =
            shared.send(&call.method, call.path, &call.body, call.waits_briefly, sent)?;
        self.follow_leader();
        Some(StallGuard::new(&self.nodes, node, call.hedge_delay).watch(answered).await)
    }

    /// Sends an idempotent request, over a pooled connection if there is one, and reads the
    /// response head.
    pub(crate) async fn begin(
        &self,
        call: &HttpCall<'_>,
        purpose: Purpose,
        turn: &AttemptContext,
    ) -> Result<(HttpConnection, Response<Incoming>), AttemptError> {
        let idle = if turn.is_hedged { None } else { self.nodes.take(turn.node, purpose) };
        if let Some(mut idle) = idle {
            let stall_guard = StallGuard::new(&self.nodes, turn.node, call.hedge_delay);
            match stall_guard.watch(idle.send(call.head(), &call.body, &turn.sent)).await {
                Ok(response) => return Ok((idle, response)),
                // Nodes close idle connections, so this does not indicate a node failure.
                Err(_closed) => turn.sent.lose(),
            }
        }
        turn.sent.note_new_connection();
        let mut connection = self.nodes.open(turn.node, turn.nth, purpose).await?;
        let response = connection.send(call.head(), &call.body, &turn.sent).await?;
        Ok((connection, response))
    }

    /// Returns a connection to a node that has just passed a liveness probe.
    pub(crate) async fn live_connection(
        &self,
        lane: Lane,
        until: Instant,
        report: &mut AttemptLog,
    ) -> Result<(usize, HttpConnection), ClientError> {
        let hedge_config = self.hedge_config(until, HEDGE_DELAY, IDLE_TIMEOUT, false);
        let probe = HttpCall::new(Method::GET, "/livez", Bytes::new(), RetryPolicy::Hedged);
        let call = HttpCall { lane, ..probe };
        let attempt = |turn| self.probe(&call, turn);
        hedge(&self.nodes, hedge_config, report, attempt).await
    }

    async fn probe(
        &self,
        call: &HttpCall<'_>,
        turn: AttemptContext,
    ) -> Result<HttpConnection, AttemptError> {
        let begun = self.begin(call, Purpose::Responses, &turn);
        let (connection, response) = self.within_budget(call, &turn, begun).await?;
        classify(read_response(response).await?)?;
        Ok(connection)
    }

    async fn send_sequentially(&self, call: &HttpCall<'_>) -> Result<RawResponse, ClientError> {
        let until = after(self.options.deadline);
        let _admission_guard = self.nodes.requests.admit(call.lane, until).await?;
        let mut report = AttemptLog::default();
        let mut backoff = Backoff::new();
        let hedge_config = self.hedge_config(until, HEDGE_DELAY, IDLE_TIMEOUT, call.changes());
        while !hedge_config.is_too_late(&report, Instant::now()) {
            let (node, mut connection) =
                self.live_connection(call.lane, until, &mut report).await?;
            let began = Instant::now();
            let sent = SendState::default();
            let asked = async {
                read_response(connection.send(call.head(), &call.body, &sent).await?).await
            };
            let reply = match timeout_at(until, asked).await {
                Ok(reply) => reply.and_then(|it| self.classify(it)),
                Err(_) => Err(AttemptError::Ambiguous(silent_since(began))),
            };
            match reply {
                Ok(reply) => {
                    self.nodes.keep(node, connection);
                    return Ok(reply);
                }
                Err(AttemptError::Busy((status, body))) if !report.ambiguous => {
                    return Err(response_error(status, &body));
                }
                Err(lost) => {
                    let is_ambiguous = matches!(lost, AttemptError::Ambiguous(_));
                    report.add(node, lost.to_string());
                    report.ambiguous |= is_ambiguous && call.changes();
                    if is_ambiguous && call.repeat == RetryPolicy::Never {
                        return Err(report.error(&self.nodes));
                    }
                }
            }
            self.nodes.put_last(node);
            backoff.after_failure(&self.nodes).await;
        }
        Err(report.error(&self.nodes))
    }
}
