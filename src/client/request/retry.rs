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
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::classify::{classify, is_unauthenticated};
use crate::request::json::decode;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, ConnectionPurpose, HttpConnection, RawResponse, SendState, read_response,
};
use crate::transport::hedge::{
    AttemptContext, AttemptLog, Backoff, HEDGE_DELAY, HedgeConfig, deadline_after, hedge,
    no_response_message,
};
use crate::transport::multiplex::can_multiplex;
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
        Self { nodes, node, stalled_at: Some(deadline_after(hedge_delay)) }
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
        retry_policy: RetryPolicy,
    ) -> Result<T, ClientError> {
        let (status, body) =
            self.execute(&ApiRequest::new(method, path, body, retry_policy)).await?;
        decode(status, &body)
    }

    /// Sends a renewal, with a hedging delay short enough to reach another node well before the
    /// lease expires.
    pub(crate) async fn keep_alive<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<T, ClientError> {
        let hedge_delay = Duration::from_millis(self.renewal_hedge_ms.load(Relaxed));
        let request = ApiRequest::new(Method::POST, path, Bytes::new(), RetryPolicy::Hedged);
        let (status, body) = self.execute(&ApiRequest { hedge_delay, ..request }).await?;
        decode(status, &body)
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
        deadline: Instant,
        hedge_delay: Duration,
        idle_timeout: Duration,
        is_write: bool,
    ) -> HedgeConfig {
        let hedge_delay = hedge_delay.min(self.options.deadline / 4);
        HedgeConfig { deadline, hedge_delay, idle_timeout, is_write }
    }

    pub(crate) async fn execute(
        &self,
        request: &ApiRequest<'_>,
    ) -> Result<RawResponse, ClientError> {
        self.retry_unauthenticated(|| self.execute_once(request), is_unauthenticated).await
    }

    /// Runs a request, and runs it again with another identity if the nodes reject the current one.
    pub(crate) async fn retry_unauthenticated<F: Future>(
        &self,
        send: impl Fn() -> F,
        is_rejected: impl Fn(&F::Output) -> bool,
    ) -> F::Output {
        self.nodes.refresh_identity_if_due();
        let mut retries = 0..IDENTITY_RETRIES_MAX;
        loop {
            let generation = self.nodes.credentials.generation();
            let result = send().await;
            if !is_rejected(&result)
                || retries.next().is_none()
                || !self.nodes.replace_rejected_identity(generation).await
            {
                return result;
            }
        }
    }

    async fn execute_once(&self, request: &ApiRequest<'_>) -> Result<RawResponse, ClientError> {
        if request.retry_policy != RetryPolicy::Hedged {
            return Box::pin(self.send_sequentially(request)).await;
        }
        self.send_hedged(request).await.map(|(reply, _)| reply)
    }

    /// Sends a hedged request. Also returns whether another copy of it may still take effect.
    pub(crate) async fn send_hedged(
        &self,
        request: &ApiRequest<'_>,
    ) -> Result<(RawResponse, bool), ClientError> {
        let deadline = deadline_after(self.options.deadline);
        let _admission_guard = self.nodes.request_budget.admit(request.lane, deadline).await?;
        let hedge_config =
            self.hedge_config(deadline, request.hedge_delay, IDLE_TIMEOUT, request.is_write());
        let mut attempt_log = AttemptLog::default();
        let attempt = |context| self.attempt_request(request, context);
        let (_, reply) = hedge(&self.nodes, hedge_config, &mut attempt_log, attempt).await?;
        Ok((reply, attempt_log.is_ambiguous))
    }

    pub(crate) async fn attempt_request(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        // A hedged attempt avoids the multiplexed connection, which may be dead as well.
        if !context.is_hedged
            && request.may_multiplex.load(Relaxed)
            && let Some(reply) =
                self.send_multiplexed(request, context.node, &context.send_state).await
        {
            let reply = reply.and_then(|it| self.classify(it));
            request.may_multiplex.store(reply.is_ok(), Relaxed);
            return reply;
        }
        self.within_budget(request, &context, self.exchange(request, &context)).await
    }

    /// Runs an attempt once the request's lane has a connection to spare.
    pub(crate) async fn within_budget<T>(
        &self,
        request: &ApiRequest<'_>,
        context: &AttemptContext,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        // Short hedging delays must not cut off a TLS handshake or a slow commit.
        let hedge_delay = context.is_hedged.then_some(HEDGE_DELAY);
        self.nodes.budget(context.node).run(request.lane, hedge_delay, Box::pin(attempt)).await
    }

    /// Sends a request on a dedicated connection, and reads the whole response.
    pub(crate) async fn exchange(
        &self,
        request: &ApiRequest<'_>,
        context: &AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        let (connection, response) =
            self.send_and_read_head(request, ConnectionPurpose::Responses, context).await?;
        let reply = read_response(response).await?;
        self.nodes.return_to_pool(context.node, connection);
        self.classify(reply)
    }

    /// Sends a request over the node's multiplexed connection. Returns `None` if there is no such
    /// connection, or if the request is not eligible for it.
    pub(crate) async fn send_multiplexed(
        &self,
        request: &ApiRequest<'_>,
        node: usize,
        send_state: &SendState,
    ) -> Option<Result<RawResponse, AttemptError>> {
        if !can_multiplex(&request.method, request.path, &request.body) {
            return None;
        }
        let connection = self.nodes.multiplexed_connection(node)?;
        let answered = connection.send(
            &request.method,
            request.path,
            &request.body,
            request.waits_briefly,
            send_state,
        )?;
        self.follow_leader();
        Some(StallGuard::new(&self.nodes, node, request.hedge_delay).watch(answered).await)
    }

    /// Sends an idempotent request, over a pooled connection if there is one, and reads the
    /// response head.
    pub(crate) async fn send_and_read_head(
        &self,
        request: &ApiRequest<'_>,
        purpose: ConnectionPurpose,
        context: &AttemptContext,
    ) -> Result<(HttpConnection, Response<Incoming>), AttemptError> {
        let idle =
            if context.is_hedged { None } else { self.nodes.take_from_pool(context.node, purpose) };
        if let Some(mut idle) = idle {
            let stall_guard = StallGuard::new(&self.nodes, context.node, request.hedge_delay);
            match stall_guard
                .watch(idle.send(request.head(), &request.body, &context.send_state))
                .await
            {
                Ok(response) => return Ok((idle, response)),
                // Nodes close idle connections, so this does not indicate a node failure.
                Err(_closed) => context.send_state.record_lost(),
            }
        }
        context.send_state.record_new_connection();
        let mut connection =
            self.nodes.open(context.node, context.attempts_in_flight, purpose).await?;
        let response = connection.send(request.head(), &request.body, &context.send_state).await?;
        Ok((connection, response))
    }

    /// Returns a connection to a node that has just passed a liveness probe.
    pub(crate) async fn live_connection(
        &self,
        lane: Lane,
        deadline: Instant,
        attempt_log: &mut AttemptLog,
    ) -> Result<(usize, HttpConnection), ClientError> {
        let hedge_config = self.hedge_config(deadline, HEDGE_DELAY, IDLE_TIMEOUT, false);
        let probe = ApiRequest::new(Method::GET, "/livez", Bytes::new(), RetryPolicy::Hedged);
        let request = ApiRequest { lane, ..probe };
        let attempt = |context| self.probe(&request, context);
        hedge(&self.nodes, hedge_config, attempt_log, attempt).await
    }

    async fn probe(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<HttpConnection, AttemptError> {
        let begun = self.send_and_read_head(request, ConnectionPurpose::Responses, &context);
        let (connection, response) = self.within_budget(request, &context, begun).await?;
        classify(read_response(response).await?)?;
        Ok(connection)
    }

    async fn send_sequentially(
        &self,
        request: &ApiRequest<'_>,
    ) -> Result<RawResponse, ClientError> {
        let deadline = deadline_after(self.options.deadline);
        let _admission_guard = self.nodes.request_budget.admit(request.lane, deadline).await?;
        let mut attempt_log = AttemptLog::default();
        let mut backoff = Backoff::new();
        let hedge_config =
            self.hedge_config(deadline, HEDGE_DELAY, IDLE_TIMEOUT, request.is_write());
        while !hedge_config.is_too_late(&attempt_log, Instant::now()) {
            let (node, mut connection) =
                self.live_connection(request.lane, deadline, &mut attempt_log).await?;
            let began = Instant::now();
            let send_state = SendState::default();
            let asked = async {
                read_response(connection.send(request.head(), &request.body, &send_state).await?)
                    .await
            };
            let reply = match timeout_at(deadline, asked).await {
                Ok(reply) => reply.and_then(|it| self.classify(it)),
                Err(_) => Err(AttemptError::Ambiguous(no_response_message(began))),
            };
            match reply {
                Ok(reply) => {
                    self.nodes.return_to_pool(node, connection);
                    return Ok(reply);
                }
                Err(AttemptError::Busy((status, body))) if !attempt_log.is_ambiguous => {
                    return Err(response_error(status, &body));
                }
                Err(lost) => {
                    let is_ambiguous = matches!(lost, AttemptError::Ambiguous(_));
                    attempt_log.add(node, lost.to_string());
                    attempt_log.is_ambiguous |= is_ambiguous && request.is_write();
                    if is_ambiguous && request.retry_policy == RetryPolicy::Never {
                        return Err(attempt_log.error(&self.nodes));
                    }
                }
            }
            self.nodes.demote(node);
            backoff.after_failure(&self.nodes).await;
        }
        Err(attempt_log.error(&self.nodes))
    }
}
