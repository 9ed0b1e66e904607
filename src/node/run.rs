//! Runs a node on a host, from its start until it has stopped, and decides when it listens.
//!
//! A node can restart before its load balancer has marked it down. If it then accepted connections
//! without being ready, its health check would fail once more, and the load balancer would close
//! those connections in the middle of their requests. A refused connection is harmless, because the
//! load balancer retries it at another node. A restarted node that serves clients with only one
//! address therefore listens only when it is ready.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_service::Service;
use oarlock_storage::identity::Identity;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::error::NodeError;
use crate::host::{ClientListeners, Host};
use crate::listeners::{Backend, serve_clients};
use crate::server::{Node, NodeParts, StartParams};
use crate::startup::FirstStart;

/// Time after which a node listens although it is not ready, so that operators can query it.
/// `cluster/haproxy.cfg` has marked it down after 3 s.
const LISTEN_DEADLINE: Duration = Duration::from_secs(4);

/// Interval between two readiness checks of a node that does not listen yet.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Receives the started node, and a token that is cancelled once the node serves clients.
pub type OnStart = Box<dyn FnOnce(&mut Node, CancellationToken) + Send>;

/// Starts a node, and serves clients until [`StartParams::stop`] is cancelled. The future is boxed,
/// so that it is compiled only in this crate.
pub fn run_on_host(
    params: StartParams,
    first_start: FirstStart,
    on_start: OnStart,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(start_and_serve(params, first_start, on_start))
}

/// Starts a node, and serves clients until it stops. `on_start` runs once the node has started.
/// After a restart, the client sockets may listen only when the node is ready; see
/// `spawn_listening`.
async fn start_and_serve(
    params: StartParams,
    first_start: FirstStart,
    on_start: OnStart,
) -> Result<(), NodeError> {
    let StartParams { config, host, metrics, traces, stop } = params.clone();

    // `ready` and `serving` are one-time signals: cancelling one announces that state. A stop also
    // ends the wait for readiness.
    let ready = stop.child_token();
    let serving = CancellationToken::new();
    let listen_task = spawn_listening(&params, &ready)?;
    let listening =
        async move { listen_task.await.map_err(|error| NodeError::Failed(error.to_string()))? };

    let Some(mut node) = Node::start(params, first_start).await? else {
        // The node was stopped, possibly because its sockets could not listen.
        return listening.await.map(drop);
    };
    let NodeParts { service, replicator, .. } = node.parts.clone();
    node.tasks.spawn(signal_when_ready(Arc::clone(&service), ready));
    // The callback can wait for `serving`, for example to notify systemd.
    on_start(&mut node, serving.clone());

    // A failure to listen stops the node, and is returned after the shutdown.
    let mut listen_result = Ok(());
    let listeners = async {
        match listening.await {
            Ok(listeners) => {
                tracing::info!(api = %config.api_address, peers = %config.peer_address, "serving");
                serving.cancel();
                Some(listeners)
            }
            Err(error) => {
                listen_result = Err(error);
                stop.cancel();
                None
            }
        }
    };
    let backend = Backend {
        service: &service,
        replicator: &replicator,
        metrics: &metrics,
        traces: &traces,
        wall_clock: host.wall_clock(),
    };
    let admin = host.admin_listener();
    node.serve(Box::pin(serve_clients(listeners, admin, &config, backend, &stop))).await?;
    listen_result
}

/// Listens now or when the node is `ready`. A task waits, because the startup can take long.
fn spawn_listening(
    params: &StartParams,
    ready: &CancellationToken,
) -> Result<JoinHandle<Result<ClientListeners, NodeError>>, NodeError> {
    let StartParams { config, host, stop, .. } = params;
    let needs_load_balancer = !config.redis_address.is_empty() || !config.surfaces.is_empty();
    if needs_load_balancer && is_restart(&**host) {
        let host = Arc::clone(host);
        let listen = move || host.listen_to_clients();
        return Ok(tokio::spawn(listen_when(listen, ready.clone(), stop.clone())));
    }

    // A wrong address must fail a first start before the node bootstraps or joins a cluster.
    let listeners = host.listen_to_clients()?;
    ready.cancel();
    Ok(tokio::spawn(std::future::ready(Ok(listeners))))
}

/// Listens when `ready` is cancelled, or after [`LISTEN_DEADLINE`]. A failure cancels `stop`.
async fn listen_when<T>(
    listen: impl FnOnce() -> Result<T, NodeError>,
    ready: CancellationToken,
    stop: CancellationToken,
) -> Result<T, NodeError> {
    let seconds = LISTEN_DEADLINE.as_secs();
    tracing::info!("refusing client connections until ready, for at most {seconds} s");
    let _ = tokio::time::timeout(LISTEN_DEADLINE, ready.cancelled()).await;
    listen().inspect_err(|_| stop.cancel())
}

/// Whether the node has run before, so that a load balancer may still consider it healthy. The
/// startup reports an unreadable data directory.
fn is_restart(host: &dyn Host) -> bool {
    let identity = host.open_data_directory().and_then(|root| Identity::load(&*root));
    matches!(identity, Ok(Some(_)))
}

async fn signal_when_ready(service: Arc<Service>, ready: CancellationToken) {
    let polling = async {
        while service.readiness().is_err() {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    };
    ready.run_until_cancelled(polling).await;
    ready.cancel();
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_listens_as_soon_as_it_is_ready() {
        let ready = CancellationToken::new();
        let mut listening = pin!(listen_when(|| Ok(()), ready.clone(), CancellationToken::new()));
        assert!(listening.as_mut().now_or_never().is_none());
        ready.cancel();
        listening.now_or_never().expect("the future is ready").expect("the sockets listen");
    }

    #[tokio::test(start_paused = true)]
    async fn unready_node_listens_after_bounded_wait() {
        let started = Instant::now();
        let never = CancellationToken::new();
        listen_when(|| Ok(()), never.clone(), never).await.expect("the sockets listen");
        assert_eq!(started.elapsed().as_secs(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn failure_to_listen_stops_node() {
        let fail = || Err::<(), _>(NodeError::Failed("the address is in use".to_owned()));
        let stop = CancellationToken::new();
        assert!(listen_when(fail, CancellationToken::new(), stop.clone()).await.is_err());
        assert!(stop.is_cancelled());
    }
}
