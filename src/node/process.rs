//! Runs a node as a process of the operating system: with a locked data directory, sockets for
//! clients, signals and systemd.

use std::pin::Pin;
use std::sync::Arc;

use oarlock_observe::metrics::Metrics;
use oarlock_service::telemetry::traces::Traces;
use oarlock_storage::disk::DirectoryLock;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::error::{NodeError, context};
use crate::listeners::{Backend, Listeners, TlsConfig, serve_clients};
use crate::server::{Node, NodeParts, StartParams};
use crate::startup::FirstStart;
use crate::system_host::SystemHost;
use crate::{break_glass, systemd};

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

async fn run_all(
    config: Config,
    first_start: FirstStart,
    traces: &Traces,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    #[cfg(feature = "proof")]
    oarlock_storage::disk::faults::obey(std::env::var_os("OARLOCK_FAULTS"))
        .map_err(context("read the failpoint file"))?;
    let _directory_lock =
        DirectoryLock::take(&config.data_dir).map_err(context("open the data directory"))?;
    let (listeners, peer_listener) = Listeners::bind(&config).await?;
    let tls_config = TlsConfig::read(&config)?;
    let api_tls = tls_config.api.clone();
    let metrics = Metrics::new();
    let host = SystemHost::new(&config, tls_config, peer_listener, Arc::clone(&metrics));

    let params = StartParams {
        config: config.clone(),
        host: Arc::new(host),
        metrics: Arc::clone(&metrics),
        traces: traces.clone(),
        stop: stop.clone(),
    };
    let Some(mut node) = Node::start(params, first_start).await? else { return Ok(()) };
    break_glass::install(&mut node, &config);
    let NodeParts { service, replicator, .. } = node.parts.clone();
    node.tasks.spawn(systemd::report_start(Arc::clone(&service), Arc::clone(&replicator)));

    let backend = Backend { service: &service, replicator: &replicator, metrics: &metrics, traces };
    node.serve(Box::pin(serve_clients(listeners, api_tls, &config, backend, &stop))).await
}
