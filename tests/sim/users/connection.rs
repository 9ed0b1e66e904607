//! The connection of a client with one address. After a timeout the client closes it, and its next
//! request opens another, which the load balancer usually sends to another node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::balancer::Balancer;
use super::wire::{Request, Response};
use super::{UserEnv, sleep_ms};
use crate::net::{Delivery, REDIS_PORT, Socket};
use crate::random::Random;
use crate::trace::lock;

/// The delay before the retry of a failed request.
const BACKOFF_MS: u64 = 150;

/// Probability, per mille, that a client that gives up a request resets its connection.
const RESET_PER_MILLE: u64 = 300;

/// Probability, per mille, that a client does not use the load balancer.
const DIRECT_PER_MILLE: u64 = 300;

pub(super) struct Connection {
    pub(super) env: UserEnv,
    balancer: Balancer,
    timeout: Duration,
    /// The probability, per mille, that the client closes a connection that it could reuse.
    close_per_mille: u64,
    /// The probability, per mille, that it closes its sending side after a request, as `nc -N` does.
    half_close_per_mille: u64,
    route: Route,
    random: Random,
    token: String,
    open: Option<OpenConnection>,
    /// The last request, if it got no response.
    abandoned: Option<(Request, Delivery)>,
    /// The node that has received the last request.
    pub(super) last_node: u64,
}

/// How a client chooses the node of a new connection. Without the load balancer, no health check
/// closes its connection to a node without a quorum, so it sees the errors at the end of a request's
/// deadline.
#[derive(Clone, Copy)]
enum Route {
    Balancer,
    RandomNode,
    Node(u64),
}

struct OpenConnection {
    socket: BufReader<Socket>,
    port: u16,
    marked_down: CancellationToken,
}

impl OpenConnection {
    /// Like redis-py and Go, the client notices that an idle connection was closed.
    fn is_usable(&mut self) -> bool {
        !self.marked_down.is_cancelled() && self.socket.fill_buf().now_or_never().is_none()
    }
}

/// The reason why a request has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendError {
    NotSent,
    Unknown,
}

impl Connection {
    pub(super) fn new(env: &UserEnv, balancer: &Balancer, random: &mut Random) -> Self {
        Self {
            env: env.clone(),
            balancer: balancer.clone(),
            timeout: Duration::from_millis(*random.pick(&env.timeouts_ms)),
            close_per_mille: *random.pick(&[0, 200, 1_000]),
            half_close_per_mille: *random.pick(&env.half_close_rates),
            route: if random.per_mille(DIRECT_PER_MILLE) {
                Route::RandomNode
            } else {
                Route::Balancer
            },
            random: random.fork(),
            token: String::new(),
            open: None,
            abandoned: None,
            last_node: 0,
        }
    }

    /// Uses this access token from now on.
    pub(super) fn set_token(&mut self, token: String) {
        self.token = token;
        self.close();
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Makes the client reuse its connection whenever it can.
    pub(super) fn keep_open(&mut self) {
        self.close_per_mille = 0;
        self.half_close_per_mille = 0;
    }

    pub(super) fn use_balancer(&mut self) {
        self.route = Route::Balancer;
    }

    pub(super) fn use_node(&mut self, node: u64) {
        self.route = Route::Node(node);
    }

    /// Returns true with a probability of `rate` per mille.
    pub(super) fn draws(&mut self, rate: u64) -> bool {
        self.random.per_mille(rate)
    }

    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Sends a request that depends on the state of the previous request's connection.
    pub(super) async fn send_without_reconnect(
        &mut self,
        request: &Request,
    ) -> Result<Response, SendError> {
        if !self.open.as_mut().is_some_and(OpenConnection::is_usable) {
            return Err(SendError::NotSent);
        }
        self.send(request).await
    }

    pub(super) async fn send(&mut self, request: &Request) -> Result<Response, SendError> {
        let is_aimed_at = self.env.aims_at_any_write && !request.is_read();
        let write_receiver = Arc::clone(&self.env.write_receiver);
        let on_send = |node, delivery: Delivery| {
            delivery.set_write_by_name(false);
            if is_aimed_at {
                *lock(&write_receiver) = Some(node);
            }
        };
        self.send_observed(request, on_send).await
    }

    /// Sends a write that will probably be rejected, and is therefore not worth a fault.
    pub(super) async fn send_in_vain(&mut self, request: &Request) -> Result<Response, SendError> {
        self.send_observed(request, |_, delivery| delivery.set_write_by_name(false)).await
    }

    /// Sends a write that has only a name, at which the run may aim a fault. Calls `on_send` just
    /// before it writes the request.
    pub(super) async fn send_by_name(
        &mut self,
        request: &Request,
        on_send: impl FnOnce(Delivery),
    ) -> Result<Response, SendError> {
        let write_receiver = Arc::clone(&self.env.write_receiver);
        let on_send = |node, delivery: Delivery| {
            delivery.set_write_by_name(true);
            *lock(&write_receiver) = Some(node);
            on_send(delivery);
        };
        self.send_observed(request, on_send).await
    }

    /// Sends a write and exits without reading its reply. A process that has left an earlier reply
    /// unread `resets` its connection. Returns the record of the request, if it was sent.
    pub(super) async fn send_and_exit(
        &mut self,
        request: &Request,
        resets: bool,
    ) -> Option<Delivery> {
        let (mut open, delivery) = self.open_for(request).await?;
        *lock(&self.env.write_receiver) = Some(self.last_node);
        open.socket.write_all(request.encode(&self.token).as_bytes()).await.ok()?;
        if resets {
            open.socket.into_inner().reset();
        }
        Some(delivery)
    }

    async fn open_for(&mut self, request: &Request) -> Option<(OpenConnection, Delivery)> {
        let started_at = self.env.now.ms();
        let Some(open) = self.reuse_or_connect(request.port()).await else {
            self.env.oracle().check_error(started_at, &format_args!("no node accepts {request:?}"));
            return None;
        };
        let delivery = open.socket.get_ref().delivery()?;
        self.last_node = open.socket.get_ref().remote_host;
        Some((open, delivery))
    }

    async fn send_observed(
        &mut self,
        request: &Request,
        on_send: impl FnOnce(u64, Delivery),
    ) -> Result<Response, SendError> {
        let (mut open, delivery) = self.open_for(request).await.ok_or(SendError::NotSent)?;
        on_send(self.last_node, delivery.clone());
        if let Some((first, first_delivery)) = self.abandoned.take()
            && first == *request
            && !request.is_read()
            && first_delivery.disconnect_visible_at().is_none()
        {
            self.env.coverage.reach("a retry that raced with its first copy");
        }

        let sent_at = self.env.now.ms();
        let half_closes = self.random.per_mille(self.half_close_per_mille);
        let Ok((response, stays_open)) = self.exchange(&mut open, request, half_closes).await
        else {
            self.env.oracle().check_error(sent_at, &format_args!("no response to {request:?}"));
            self.abandoned = Some((request.clone(), delivery));
            if self.random.per_mille(RESET_PER_MILLE) {
                open.socket.into_inner().reset();
            }
            return Err(SendError::Unknown);
        };
        self.env.oracle().record_response(request, &response);
        // After a stall, a node cannot tell a half-close from a client that has gone.
        let meets_stall = self.env.ordinary.is_some_and(|it| it.may_meet_stall(sent_at));
        if !(half_closes && meets_stall) || request.is_read() {
            self.env.oracle().check_response(request, &response, self.last_node, sent_at);
        }
        if stays_open && !half_closes && !self.random.per_mille(self.close_per_mille) {
            self.open = Some(open);
        }
        Ok(response)
    }

    /// Sends a request until `is_final` accepts its response.
    pub(super) async fn send_until(
        &mut self,
        request: &Request,
        is_final: impl Fn(&Response) -> bool,
    ) -> Response {
        loop {
            match self.send(request).await {
                Ok(response) if is_final(&response) => return response,
                _ => Self::back_off().await,
            }
        }
    }

    /// Posts a body until that succeeds.
    pub(super) async fn post(&mut self, path: &str, body: serde_json::Value) -> Response {
        self.send_until(&Request::http(format!("POST {path}"), body), Response::is_success).await
    }

    pub(super) async fn back_off() {
        sleep_ms(BACKOFF_MS).await;
    }

    async fn reuse_or_connect(&mut self, port: u16) -> Option<OpenConnection> {
        if let Some(mut open) = self.open.take()
            && open.port == port
            && open.is_usable()
        {
            return Some(open);
        }

        let node = match self.route {
            Route::Balancer => None,
            Route::RandomNode => Some(*self.random.pick(&self.env.nodes)),
            Route::Node(node) => Some(node),
        };
        let (socket, marked_down) = match node {
            Some(node) => (self.balancer.connect_to(node, port).await?, CancellationToken::new()),
            None => self.balancer.connect(port).await?,
        };
        let mut open = OpenConnection { socket: BufReader::new(socket), port, marked_down };
        if port == REDIS_PORT && !self.token.is_empty() {
            // After a rejection, the next command reports that it is not authenticated.
            let half_closes = false;
            self.exchange(&mut open, &Request::redis(&["AUTH", &self.token]), half_closes)
                .await
                .ok()?;
        }
        Some(open)
    }

    async fn exchange(
        &self,
        open: &mut OpenConnection,
        request: &Request,
        half_closes: bool,
    ) -> io::Result<(Response, bool)> {
        let exchanging = async {
            open.socket.write_all(request.encode(&self.token).as_bytes()).await?;
            if half_closes {
                open.socket.shutdown().await?;
            }
            request.read_response(&mut open.socket).await
        };
        let result = open.marked_down.run_until_cancelled(timeout(self.timeout, exchanging)).await;
        result.ok_or(io::ErrorKind::ConnectionReset)??
    }
}
