//! Runs a node as a process of the operating system: with a locked data directory, sockets for
//! clients, signals and systemd.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use oarlock_observe::metrics::Metrics;
use oarlock_service::Service;
use oarlock_service::telemetry::traces::Traces;
use oarlock_storage::disk::DirectoryLock;
use oarlock_storage::identity::Identity;
use tokio_util::sync::CancellationToken;

use crate::client_sockets::{ClientSockets, InternalListeners};
use crate::config::Config;
use crate::error::{NodeError, context};
use crate::host::Host as _;
use crate::listeners::{Backend, TlsConfig, serve_clients};
use crate::server::{Node, NodeParts, StartParams};
use crate::startup::FirstStart;
use crate::system_host::SystemHost;
use crate::{break_glass, systemd};

/// Interval between two readiness checks of a node that does not listen yet.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a node until `stop` is cancelled. The future is boxed, so that it is compiled only in this
/// crate.
pub fn run(
    config: Config,
    first_start: FirstStart,
    traces: &Traces,
    stop: CancellationToken,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + '_>> {
    Box::pin(run_all(config, first_start, traces, stop))
}

/// Starts a node in this process, and serves clients until it stops.
async fn run_all(
    config: Config,
    first_start: FirstStart,
    traces: &Traces,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    // Builds with this feature let tests inject disk faults.
    #[cfg(feature = "proof")]
    oarlock_storage::disk::faults::obey(std::env::var_os("OARLOCK_FAULTS"))
        .map_err(context("read the failpoint file"))?;

    let _directory_lock =
        DirectoryLock::take(&config.data_dir).map_err(context("open the data directory"))?;
    let (sockets, InternalListeners { peer, admin }) = ClientSockets::bind(&config).await?;
    let tls_config = TlsConfig::read(&config)?;
    let api_tls = tls_config.api.clone();
    let metrics = Metrics::new();
    let host = SystemHost::new(&config, tls_config, peer, Arc::clone(&metrics));

    // A stop also ends the wait for readiness. A task waits, because the startup can take long.
    let ready = stop.child_token();
    // A load balancer may still consider a restarted node healthy, so such a node listens only when
    // it is ready. Until then connections are refused, and retried at another node.
    let listen_task = if sockets.needs_load_balancer && is_restart(&host) {
        tokio::spawn(sockets.listen_when(ready.clone(), stop.clone()))
    } else {
        // A wrong address must fail a first start before the node bootstraps or joins a cluster.
        let listeners = sockets.listen()?;
        // `ready` and `serving` are one-time signals: cancelling one announces that state.
        ready.cancel();
        tokio::spawn(std::future::ready(Ok(listeners)))
    };
    let listening =
        async move { listen_task.await.map_err(|error| NodeError::Failed(error.to_string()))? };

    let params = StartParams {
        config: config.clone(),
        host: Arc::new(host),
        metrics: Arc::clone(&metrics),
        traces: traces.clone(),
        stop: stop.clone(),
    };
    let Some(mut node) = Node::start(params, first_start).await? else {
        // The node was stopped, possibly because its sockets could not listen.
        return listening.await.map(drop);
    };
    break_glass::install(&mut node, &config);
    let NodeParts { service, replicator, .. } = node.parts.clone();
    node.tasks.spawn(signal_when_ready(Arc::clone(&service), ready));
    let serving = CancellationToken::new();
    let reporting =
        systemd::report_start(Arc::clone(&service), Arc::clone(&replicator), serving.clone());
    node.tasks.spawn(reporting);

    let backend = Backend { service: &service, replicator: &replicator, metrics: &metrics, traces };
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
    node.serve(Box::pin(serve_clients(listeners, admin, api_tls, &config, backend, &stop))).await?;
    listen_result
}

/// Whether the node has run before, so that a load balancer may still consider it healthy. The
/// startup reports an unreadable data directory.
fn is_restart(host: &SystemHost) -> bool {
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
