//! The load balancer of the clients with one address, with the settings of `cluster/haproxy.cfg`.
//! It runs on their host, so it opens and closes their connections instead of copying their bytes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::UserEnv;
use super::process::UserProcess;
use super::wire::Request;
use crate::net::{API_PORT, Socket};
use crate::trace::lock;

/// The interval and the timeout of health checks, and the timeout of connecting.
const INTERVAL: Duration = Duration::from_secs(1);

/// The number of failed checks after which a node is marked down.
const FAILURES_MAX: u32 = 3;

const CONNECT_ATTEMPTS: usize = 4;

/// Clones share the state.
#[derive(Clone)]
pub(super) struct Balancer {
    env: UserEnv,
    host: u64,
    backends: Arc<Mutex<Backends>>,
}

#[derive(Default)]
struct Backends {
    /// The nodes that are up, each with a token that is cancelled when it is marked down.
    up: BTreeMap<u64, CancellationToken>,
    last_used: u64,
}

impl Balancer {
    pub(super) fn start(process: &UserProcess, env: &UserEnv) -> Self {
        let balancer = Self { env: env.clone(), host: process.number(), backends: Arc::default() };
        for node in &env.nodes {
            lock(&balancer.backends).up.insert(*node, CancellationToken::new());
            process.spawn_daemon(balancer.clone().check_health(*node));
        }
        balancer
    }

    /// Connects to the next node that is up. The caller must close the connection when the token is
    /// cancelled.
    pub(super) async fn connect(&self, port: u16) -> Option<(Socket, CancellationToken)> {
        for _ in 0..CONNECT_ATTEMPTS {
            let (node, marked_down) = self.next_backend()?;
            if let Some(socket) = self.connect_to(node, port).await {
                return Some((socket, marked_down));
            }
        }
        None
    }

    /// Connects to this node, whether it is up or not.
    pub(super) async fn connect_to(&self, node: u64, port: u16) -> Option<Socket> {
        timeout(INTERVAL, self.env.net.connect(self.host, node, port)).await.ok()?.ok()
    }

    fn next_backend(&self) -> Option<(u64, CancellationToken)> {
        let mut backends = lock(&self.backends);
        let next = backends.up.range(backends.last_used + 1..).next();
        let (node, marked_down) = next.or(backends.up.first_key_value())?;
        let chosen = (*node, marked_down.clone());
        backends.last_used = chosen.0;
        Some(chosen)
    }

    async fn check_health(self, node: u64) {
        let mut failures = 0;
        loop {
            let is_ready = matches!(timeout(INTERVAL, self.is_ready(node)).await, Ok(Ok(true)));
            failures = if is_ready { 0 } else { failures + 1 };
            if is_ready {
                lock(&self.backends).up.entry(node).or_default();
            } else if failures == FAILURES_MAX {
                self.env.coverage.reach("a node marked down by a load balancer");
                lock(&self.backends).up.remove(&node).iter().for_each(CancellationToken::cancel);
            }
            sleep(INTERVAL).await;
        }
    }

    async fn is_ready(&self, node: u64) -> io::Result<bool> {
        let mut socket = BufReader::new(self.env.net.connect(self.host, node, API_PORT).await?);
        let request = Request::http("GET /readyz", "");
        socket.write_all(request.encode("").as_bytes()).await?;
        let (response, _) = request.read_response(&mut socket).await?;
        Ok(response.is_success())
    }
}
