//! Sends a request under its retry policy: hedged across nodes, or to one node at a time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONNECTION;
use hyper::http::request::Builder;
use hyper::{Method, Response, StatusCode};
use oarlock_core::timing::{ATTEMPT_TIMEOUT, HEDGE_DELAY};
use serde::de::DeserializeOwned;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::call::Call;
use crate::client::Client;
use crate::clock::{deadline_after, ms};
use crate::error::{ClientError, response_error};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::classify::{classify, into_success};
use crate::request::json::{decode, is_body_of};
use crate::transport::attempt_log::AttemptLog;
use crate::transport::backoff::Backoff;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, HttpConnection, RawResponse, SendState, read_response,
};
use crate::transport::hedge::{AttemptContext, HedgeConfig, hedge, no_response_message};
use crate::transport::multiplex::can_multiplex;
use crate::transport::nodes::{Channel, Nodes};

/// Minimum hedging delay for renewals. With less, most renewals would be sent twice.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(10);
/// Hedging delays per TTL, so that a renewal can skip multiple unresponsive nodes in time.
const HEDGES_PER_TTL: u32 = 8;

/// Detects a dead reused connection. If the request is dropped without a response after its hedging
/// delay, or the connection breaks, later requests to the endpoint use new connections.
struct StallGuard<'a> {
    nodes: &'a Nodes,
    node: usize,
    /// The time from which a drop discards the connections. `None` once the request has a response.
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
        let result = request.await;

        // A broken connection counts as stalled immediately.
        self.stalled_at = if result.is_ok() { None } else { Some(Instant::now()) };
        result
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        if self.stalled_at.is_some_and(|stalled_at| Instant::now() >= stalled_at) {
            self.nodes.discard_connections(self.node);
        }
    }
}

impl Client {
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.send(Method::GET, path, Bytes::new(), RetryPolicy::Hedged).await
    }

    /// Sends a request under this retry policy, and decodes the response.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        retry_policy: RetryPolicy,
    ) -> Result<T, ClientError> {
        let mut request = ApiRequest::new(method, path, body, retry_policy);
        request.is_success_body = is_body_of::<T>;
        let (status, response_body) = self.execute(&self.call(), &request).await?;
        decode(status, &response_body)
    }

    /// Sends a renewal, with a hedging delay short enough to reach another node well before the
    /// lease expires. Returns the decoded response and its body.
    pub(crate) async fn send_renewal<T: DeserializeOwned>(
        &self,
        call: &Call,
        path: &str,
    ) -> Result<(T, Bytes), ClientError> {
        let mut request = ApiRequest::new(Method::POST, path, Bytes::new(), RetryPolicy::Hedged);
        request.hedge_delay = Duration::from_millis(self.renewal_hedge_ms.load(Relaxed));
        request.is_success_body = is_body_of::<T>;
        request.channel = Channel::Renewals;

        let (status, body) = self.execute(call, &request).await?;
        Ok((decode(status, &body)?, body))
    }

    /// Lowers the hedging delay of renewals to suit the shortest TTL that this client has seen.
    pub(crate) fn observe_ttl(&self, ttl_ms: Option<u64>) {
        // A lease without a TTL cannot expire during a slow renewal.
        let Some(ttl_ms) = ttl_ms else { return };
        let hedge_delay = Duration::from_millis(ttl_ms) / HEDGES_PER_TTL;
        let hedge_delay_ms = ms(hedge_delay.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY));

        // The delay rarely changes, so most calls need no write to the value that all tasks share.
        if hedge_delay_ms < self.renewal_hedge_ms.load(Relaxed) {
            self.renewal_hedge_ms.fetch_min(hedge_delay_ms, Relaxed);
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
        HedgeConfig {
            deadline,
            hedge_delay,
            idle_timeout,
            resend_interval: None,
            is_write,
            is_local: false,
            wait_ends_at: None,
        }
    }

    /// Sends a request under its retry policy, and returns its successful response.
    pub(crate) async fn execute(
        &self,
        call: &Call,
        request: &ApiRequest<'_>,
    ) -> Result<RawResponse, ClientError> {
        let send = || async move {
            if request.retry_policy == RetryPolicy::Hedged {
                return self.send_hedged(call, request).await;
            }
            // The box keeps this rare case from enlarging the future of every request.
            Box::pin(self.send_sequentially(call, request)).await
        };
        self.send_authenticated(call, send).await
    }

    /// Sends a request to the preferred node, and copies to further nodes while it is slow
    /// (hedging). Returns its successful response.
    pub(crate) async fn send_hedged(
        &self,
        call: &Call,
        request: &ApiRequest<'_>,
    ) -> Result<RawResponse, ClientError> {
        let deadline = call.request_deadline(Duration::ZERO);
        let _permit = self.wait_for_permit(request.lane, deadline).await?;

        let mut hedge_config =
            self.hedge_config(deadline, request.hedge_delay, ATTEMPT_TIMEOUT, request.is_write());
        // An acquire retries a rate rejection until its wait ends. A local request, such as
        // `/livez`, needs no leader, so its response or silence says nothing about the quorum.
        hedge_config.wait_ends_at = request.wait_ends_at;
        hedge_config.is_local = request.is_local();
        if request.lane == Lane::Holding {
            hedge_config.resend_interval = Some(call.resend_interval);
        }

        let mut attempt_log = AttemptLog::new(call);
        let (_node, response) = hedge(&self.nodes, hedge_config, &mut attempt_log, |context| {
            self.attempt_request(request, context)
        })
        .await?;
        into_success(response)
    }

    /// Waits until the budget of concurrent requests allows another one in this lane.
    async fn wait_for_permit(
        &self,
        lane: Lane,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, ClientError> {
        let result = self.nodes.request_budget.wait_for_permit(lane, deadline).await;
        result.map_err(|reason| ClientError::Unreachable(self.nodes.binding.explain(reason.into())))
    }

    /// Sends a request to one node, on its multiplexed connection if possible. Otherwise it waits
    /// until the limit on connections allows a dedicated one.
    pub(crate) async fn attempt_request(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        // A hedged attempt is sent because the first one is unanswered. It avoids the shared,
        // multiplexed connection, which may be dead as well.
        let may_multiplex = !context.is_hedged && request.may_multiplex.load(Relaxed);
        if may_multiplex
            && let Some(result) =
                self.send_multiplexed(request, context.node, &context.send_state).await
        {
            let result =
                request.accept_decision(result.and_then(|response| self.classify(response)));

            // After its process was paused, a node rejects acquires on multiplexed connections for
            // a while. All nodes may do so at once, so after a failure, further attempts use
            // dedicated connections.
            request.may_multiplex.store(result.is_ok(), Relaxed);
            return result;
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
        // The budget evicts a hedged attempt after a few hedging delays. It gets the default delay,
        // because the short one of a renewal would cut off a TLS handshake or a slow commit.
        let hedge_delay = if context.is_hedged { Some(HEDGE_DELAY) } else { None };
        let budget = self.nodes.budget(context.node);
        budget.run(request.lane, hedge_delay, &context.send_state, Box::pin(attempt)).await
    }

    /// Sends a request on a dedicated connection, and reads the whole response.
    pub(crate) async fn exchange(
        &self,
        request: &ApiRequest<'_>,
        context: &AttemptContext,
    ) -> Result<RawResponse, AttemptError> {
        let (connection, response) =
            self.send_and_read_head(request, || request.head(), context).await?;
        let response = connection.read(response, request.is_success_body).await?;
        self.nodes.return_to_pool(context.node, connection);
        request.accept_decision(self.classify(response))
    }

    /// Sends a request over the node's multiplexed connection. Returns `None` if there is no such
    /// connection, or if the request is not eligible for it. Nothing was sent then, and the caller
    /// uses a dedicated connection.
    pub(crate) async fn send_multiplexed(
        &self,
        request: &ApiRequest<'_>,
        node: usize,
        send_state: &SendState,
    ) -> Option<Result<RawResponse, AttemptError>> {
        if !can_multiplex(&request.method, request.path, &request.body) {
            return None;
        }

        // The connection exists only after several requests were in flight at once, and it can
        // close at any time. In both cases nothing was sent.
        let connection = self.nodes.multiplexed_connection(node, request.channel)?;
        let response = connection.send(
            &request.method,
            request.path,
            &request.body,
            request.waits_briefly,
            send_state,
        )?;

        // A client with this much traffic also gains from sending it directly to the leader.
        self.follow_leader();

        let stall_guard = StallGuard::new(&self.nodes, node, request.hedge_delay);
        Some(
            stall_guard
                .watch(response)
                .await
                .inspect(|_| self.nodes.binding.record_node_response()),
        )
    }

    /// Sends an idempotent request, over a pooled connection if there is one, and reads the
    /// response head. If the pooled connection breaks, the request is sent again on a new one, and
    /// `record_lost` notes that the first copy may still take effect.
    pub(crate) async fn send_and_read_head(
        &self,
        request: &ApiRequest<'_>,
        head: impl Fn() -> Builder,
        context: &AttemptContext,
    ) -> Result<(HttpConnection, Response<Incoming>), AttemptError> {
        // A hedged attempt avoids the pool. The first attempt may be unanswered because a load
        // balancer has silently dropped all pooled connections.
        if !context.is_hedged
            && let Some(mut pooled) = self.nodes.take_from_pool(context.node)
        {
            let stall_guard = StallGuard::new(&self.nodes, context.node, request.hedge_delay);
            let sending = pooled.send(head(), &request.body, &context.send_state);
            match stall_guard.watch(sending).await {
                Ok(response) => return Ok((pooled, response)),
                Err(foreign @ AttemptError::Foreign { .. }) => return Err(foreign),
                // Nodes close idle connections, so this does not indicate a node failure.
                Err(_closed) => context.send_state.record_lost(),
            }
        }

        // A new connection gets more time before a second attempt at this node. Each attempt in
        // flight makes `open` skip one of the addresses to which the host name resolves.
        context.send_state.record_new_connection();
        let mut connection = self.nodes.open(context.node, context.attempts_in_flight).await?;
        let response = connection.send(head(), &request.body, &context.send_state).await?;
        Ok((connection, response))
    }

    /// Returns a connection to a node that has just passed a liveness probe.
    pub(crate) async fn live_connection(
        &self,
        lane: Lane,
        deadline: Instant,
        attempt_log: &mut AttemptLog<'_>,
    ) -> Result<(usize, HttpConnection), ClientError> {
        // The probe opens the connection for the caller's request, and so uses that request's lane.
        let mut request = ApiRequest::new(Method::GET, "/livez", Bytes::new(), RetryPolicy::Hedged);
        request.lane = lane;

        let mut hedge_config =
            self.hedge_config(deadline, HEDGE_DELAY, ATTEMPT_TIMEOUT, request.is_write());
        hedge_config.is_local = request.is_local();
        hedge(&self.nodes, hedge_config, attempt_log, |context| self.probe(&request, context)).await
    }

    /// Sends a liveness probe to one node, and returns its connection instead of pooling it.
    async fn probe(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<HttpConnection, AttemptError> {
        let sending = self.send_and_read_head(request, || request.head(), &context);
        let (connection, response) = self.within_budget(request, &context, sending).await?;

        // A gateway may serve `/livez` itself, or not route it at all. Unless it is a server error
        // or the rejection of the cluster ID, any response shows that the connection works.
        let status = response.status();
        let is_closing = response.headers().get(CONNECTION).is_some_and(|value| value == "close");
        if status.is_server_error() || status == StatusCode::MISDIRECTED_REQUEST {
            classify(connection.read(response, request.is_success_body).await?)?;
        } else {
            read_response(response).await?;
        }

        // A starting node serves one request on each connection, and so do some gateways.
        if is_closing {
            drop(connection);
            let opening = self.nodes.open(context.node, context.attempts_in_flight);
            return self.within_budget(request, &context, opening).await;
        }
        Ok(connection)
    }

    /// Sends a request to one node at a time. After a lost response, it is repeated unless its
    /// policy is `Never`.
    ///
    /// This is for writes whose duplicate gets a different response than the original. For example,
    /// a second copy of a request to close a session reports zero leases. If the copies were
    /// concurrent, that response could arrive first.
    async fn send_sequentially(
        &self,
        call: &Call,
        request: &ApiRequest<'_>,
    ) -> Result<RawResponse, ClientError> {
        let deadline = call.request_deadline(Duration::ZERO);

        // Limit the concurrent requests of this kind (lane), so that a burst cannot starve
        // renewals.
        let _permit = self.wait_for_permit(request.lane, deadline).await?;

        let mut attempt_log = AttemptLog::new(call);
        let mut backoff = Backoff::new();
        let hedge_config =
            self.hedge_config(deadline, HEDGE_DELAY, ATTEMPT_TIMEOUT, request.is_write());

        // Stop shortly before the deadline: it would cut a write off, and make its outcome unknown.
        while !hedge_config.is_too_late(&attempt_log, Instant::now()) {
            // Probe first, because a request to a dead node would have an unknown outcome.
            let (node, mut connection) =
                self.live_connection(request.lane, deadline, &mut attempt_log).await?;
            let error = match self.attempt_on(&mut connection, request, deadline).await {
                // Another membership change is in progress. It can be this request's earlier
                // attempt, so the rejection does not show that nothing was applied.
                Ok(response) if call.may_be_applied() && is_members_busy(&response) => {
                    AttemptError::Busy(response)
                }
                Ok(response) => {
                    self.nodes.return_to_pool(node, connection);
                    return into_success(response);
                }
                Err(error) => error,
            };

            // A 429 for the request rate is retried after a pause, if there is time. The node is
            // healthy, so it keeps its rank.
            if let AttemptError::Busy(response) = &error
                && hedge_config.retries_after_pause(&mut attempt_log, node, response)
            {
                continue;
            }

            // `Busy` is a 429: a limit is reached. Returning it tells the caller that nothing was
            // applied, so it is final only if no earlier attempt can have taken effect.
            if let AttemptError::Busy((status, body)) = &error
                && !call.may_be_applied()
            {
                return Err(response_error(*status, body));
            }

            // The node may have received the request. That matters only for a write.
            let is_ambiguous = error.is_ambiguous() && request.is_write();
            attempt_log.add(node, error.into_reason());
            if is_ambiguous {
                call.record_unresolved();

                // The request may have been applied, and a retry would take effect again.
                if request.retry_policy == RetryPolicy::Never {
                    return Err(attempt_log.error(&self.nodes));
                }
            }

            self.nodes.demote(node);
            backoff.after_failure(&self.nodes).await;
        }
        Err(attempt_log.error(&self.nodes))
    }

    /// Sends a request on this connection, and waits for the whole response until the deadline.
    async fn attempt_on(
        &self,
        connection: &mut HttpConnection,
        request: &ApiRequest<'_>,
        deadline: Instant,
    ) -> Result<RawResponse, AttemptError> {
        let started_at = Instant::now();
        let send_state = SendState::default();
        let exchange = async {
            let response = connection.send(request.head(), &request.body, &send_state).await?;
            connection.read(response, request.is_success_body).await
        };

        match timeout_at(deadline, exchange).await {
            Ok(response) => self.classify(response?),
            Err(_elapsed) => {
                // The silence may mean a lost quorum, which error messages then mention. The node
                // may have received the request, so the outcome is unknown.
                self.nodes.quorum_hint.record_silence();
                Err(AttemptError::Ambiguous(no_response_message(started_at)))
            }
        }
    }
}

/// Whether a response rejects a membership change because another one is in progress.
fn is_members_busy((status, body): &RawResponse) -> bool {
    matches!(response_error(*status, body), ClientError::Refused(problem) if problem.kind == "members-busy")
}
