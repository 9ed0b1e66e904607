//! `oarlock gate`: enforces freezes in a Kubernetes cluster.
//!
//! A freeze stops only the clients that acquire a lock, and Flux, Argo CD, Helm and `kubectl` never
//! do. The gate therefore copies the freezes of a lock into the annotations of a namespace, where
//! the admission policy in `cluster/kubernetes/gate/policy.yaml` reads them.
//!
//! ```text
//! oarlock --event, or poll--> gate --patch--> Namespace <--reads-- policy <-- kubectl, Helm, Flux
//!    ^                         |
//!    +------ live read --------+<-- POST /gate/NAMESPACE, from Flagger
//! ```
//!
//! The API server never calls the gate or oarlock, so their outage cannot block it. The annotations
//! then keep their last values: a failed read writes nothing, and never counts as "not frozen".
//!
//! Multiple instances run without electing one. `mirror` explains why they cannot overwrite a newer
//! state with an older one. `state` reads that state, and `watches` reports when it changes.
//! `protection` verifies that the policies are installed. `permissions` checks the credentials at
//! startup, and `server` serves the webhook, the health checks and the `metrics`.

mod metrics;
mod mirror;
mod permissions;
mod protection;
mod server;
mod state;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use hyper::StatusCode;
use oarlock_client::{Client, Options};
use serde_json::Value;
use tokio::sync::Notify;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::kubernetes::api_client::{
    self, ApiServer, KubernetesArgs, KubernetesError,
};
use crate::cli::flags::parsers;
use crate::cli::{CliError, http_server, stop_signal};

use metrics::SyncMetrics;
use protection::Labels;
use server::GateServer;

/// Upper bound of `--timeout`. The webhook must respond before its connection is closed.
const READ_DEADLINE: Duration = Duration::from_secs(3);
/// Interval between syncs without an event, and between checks of the policies. It bounds the delay
/// if a watch hangs, or if somebody has edited the annotations.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum backoff after a failed sync or watch.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of namespaces that are synced or checked concurrently.
const CONCURRENCY_MAX: usize = 16;

/// Enforce freezes in a Kubernetes cluster
///
/// Copies the freezes of locks into the annotations of namespaces. An admission policy then rejects
/// deployments to them from every tool, except those that carry the fencing token of a
/// current holder. If oarlock is unreachable, the last state stays in force. Multiple instances can
/// run at the same time.
///
/// Needs the `inspect` permission for the locks, and `get` and `patch` for the namespaces. With `get`
/// for the admission policies and their bindings, it also reports namespaces that they do not
/// protect. The manifests are in cluster/kubernetes/gate.
///
/// Example: oarlock gate --namespace shop=prod/shop --listen 0.0.0.0:8080
#[derive(Debug, Args)]
pub(crate) struct GateArgs {
    /// A namespace, and the lock under which it is deployed. Can be repeated. A namespace with
    /// multiple locks is frozen while any of them is
    #[arg(long = "namespace", required = true, value_name = "NAMESPACE=LOCK", value_parser = parse_mapping)]
    mappings: Vec<(String, String)>,
    /// Serve /metrics, /livez, /readyz and the webhook /gate/NAMESPACE at this address, without
    /// authentication. `[::]:8080` accepts both IPv4 and IPv6
    #[arg(long, value_name = "IP:PORT", value_parser = http_server::address)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
}

/// Parses a value of `--namespace` into the namespace and the lock.
fn parse_mapping(argument: &str) -> Result<(String, String), String> {
    let (namespace, lock) = argument.split_once('=').unwrap_or((argument, ""));
    if lock.is_empty() {
        return Err("expected NAMESPACE=LOCK, such as shop=prod/shop".to_owned());
    }

    // The gate also reads the holders, which a prefix does not have.
    if lock.ends_with('/') {
        let advice = "expected a lock such as prod/shop, not a prefix; a freeze of any prefix of \
                      that lock applies to the namespace";
        return Err(advice.to_owned());
    }

    // A lock name may contain `,` and `=`, so `shop=prod/shop,blog=prod/blog` would be accepted as
    // one mapping, and neither namespace would follow its freezes.
    let looks_like_list = lock.split(',').skip(1).any(|item| item.contains('='));
    if looks_like_list {
        return Err("expected one NAMESPACE=LOCK; repeat --namespace for each".to_owned());
    }
    Ok((api_client::parse_namespace(namespace)?, parsers::lock_name(lock)?))
}

/// A Kubernetes namespace in which the gate enforces the freezes of some locks.
#[derive(Default)]
struct GatedNamespace {
    name: String,
    locks: BTreeSet<String>,
    /// Signals that the freezes or the holders of the locks may have changed.
    changed: Notify,
    /// The labels at the last read, or `None` before the first. Empty if the namespace is missing.
    labels: Mutex<Option<Labels>>,
    metrics: SyncMetrics,
}

impl GatedNamespace {
    /// Returns the path of the Namespace object in the Kubernetes API.
    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}", self.name)
    }

    /// Reads the Namespace object, and stores its labels.
    async fn get(&self, api: &ApiServer) -> Result<Value, KubernetesError> {
        let result = api.get(&self.path()).await;
        let labels = match &result {
            Ok(object) => {
                serde_json::from_value(object["metadata"]["labels"].clone()).unwrap_or_default()
            }
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Labels::new(),
            // Any other error says nothing about the labels, so the last known ones stay.
            Err(_) => return result,
        };
        *self.labels.lock().unwrap_or_else(PoisonError::into_inner) = Some(labels);
        result
    }

    fn labels(&self) -> Option<Labels> {
        self.labels.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Runs the gate until a signal.
pub(crate) async fn run(globals: &GlobalArgs, args: GateArgs) -> Result<(), CliError> {
    let api = ApiServer::new(args.kubernetes)?;
    let options = globals.client_options();
    let client = Client::new(Options { deadline: options.deadline.min(READ_DEADLINE), ..options });
    let namespaces = group_by_namespace(args.mappings);

    let serve = async {
        // Fail at the start if a permission is missing, because the loops would retry it forever.
        permissions::check(globals, &client, &api, &namespaces).await?;
        if let Some(address) = args.listen {
            let server = GateServer { client: client.clone(), namespaces: Arc::clone(&namespaces) };
            http_server::start("--listen", address, server).await?;
        }

        // These loops retry every error, so only a signal stops a gate that has started.
        tokio::join!(
            watches::run(&client, &namespaces),
            mirror::run(&client, &api, &namespaces),
            protection::run(&api, &namespaces),
        );
        Ok(())
    };
    tokio::select! {
        biased;
        () = stop_signal() => Ok(()),
        result = serve => result,
    }
}

/// Merges the mappings of each namespace, because only one mirror may write its annotations.
fn group_by_namespace(mappings: Vec<(String, String)>) -> Arc<[GatedNamespace]> {
    let mut locks_by_name = BTreeMap::<String, BTreeSet<String>>::new();
    for (name, lock) in mappings {
        locks_by_name.entry(name).or_default().insert(lock);
    }
    locks_by_name
        .into_iter()
        .map(|(name, locks)| GatedNamespace { name, locks, ..GatedNamespace::default() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_mapping_needs_a_namespace_and_one_lock() {
        assert_eq!(parse_mapping("shop=prod/a=b"), Ok(("shop".to_owned(), "prod/a=b".to_owned())));
        for (given, advice) in [
            ("shop", "NAMESPACE=LOCK"),
            ("shop=", "NAMESPACE=LOCK"),
            ("shop=prod/", "not a prefix"),
            ("shop=prod/shop,blog=prod/blog", "repeat --namespace"),
            ("prod/shop=shop", "name of a namespace"),
            ("Shop=prod/shop", "name of a namespace"),
            ("=prod/shop", "name of a namespace"),
        ] {
            assert!(parse_mapping(given).expect_err(given).contains(advice), "{given}");
        }
    }
}
