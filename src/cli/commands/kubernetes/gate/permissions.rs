//! Checks at startup that the gate has its permissions in oarlock and in Kubernetes.
//!
//! An outage or a namespace that does not exist is not a reason to exit, because the other
//! namespaces still need the gate. The mirror of the namespace retries, and logs the error.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use hyper::StatusCode;
use oarlock_client::{Client, ClientError};
use serde_json::json;
use tokio::time::sleep;

use super::{CONCURRENCY_MAX, GatedNamespace};
use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::kubernetes::api_client::{ApiServer, KubernetesError};
use crate::cli::output::rejection::PERMANENT;

/// Time after which the remaining checks are skipped. During an outage, the timeouts of many
/// namespaces would otherwise add up until the liveness probe fails.
const DEADLINE: Duration = Duration::from_secs(20);

/// Fails with one line for each missing permission or unusable credential.
pub(super) async fn check(
    globals: &GlobalArgs,
    client: &Client,
    api: &ApiServer,
    namespaces: &[GatedNamespace],
) -> Result<(), CliError> {
    let locks: BTreeSet<&String> =
        namespaces.iter().flat_map(|namespace| &namespace.locks).collect();
    let (of_oarlock, of_kubernetes) = join(
        run_checks(locks.into_iter().map(|lock| check_lock(globals, client, lock))),
        run_checks(namespaces.iter().map(|namespace| check_namespace(api, namespace))),
    )
    .await;
    let problems: BTreeSet<String> =
        of_oarlock.into_iter().flatten().chain(of_kubernetes.into_iter().flatten()).collect();
    if problems.is_empty() {
        return Ok(());
    }
    let lines = problems.into_iter().collect::<Vec<_>>().join("\n  ");
    Err(CliError::usage(format!("the gate cannot start:\n  {lines}")))
}

/// Returns the results of the checks that finish within [`DEADLINE`].
async fn run_checks<T>(checks: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let results = stream::iter(checks).buffer_unordered(CONCURRENCY_MAX);
    results.take_until(sleep(DEADLINE)).collect().await
}

async fn check_lock(globals: &GlobalArgs, client: &Client, lock: &str) -> Option<String> {
    match client.inspect(lock, false).await.err()? {
        ClientError::Refused(problem) if problem.kind == "forbidden" => {
            Some(format!("its oarlock credential needs the permission inspect:{lock}"))
        }
        ClientError::Refused(problem) if problem.status == 401 && globals.is_anonymous() => {
            Some(globals.token_advice())
        }
        error => {
            let failure = CliError::from(error);
            (failure.exit_code == PERMANENT).then_some(failure.message)
        }
    }
}

async fn check_namespace(api: &ApiServer, namespace: &GatedNamespace) -> Vec<String> {
    let read_error = namespace.get(api).await.err();
    let dry_run = format!("{}?dryRun=All", namespace.path());
    let write_error = api.patch(&dry_run, &json!({})).await.err();
    let describe = |verb: &str, error: KubernetesError| match error.status() {
        Some(StatusCode::FORBIDDEN) => Some(format!(
            "its service account needs the permission to {verb} the namespace {} ({error})",
            namespace.name
        )),
        _ => error.is_permanent().then(|| error.to_string()),
    };
    let errors = [("get", read_error), ("patch", write_error)];
    errors.into_iter().filter_map(|(verb, error)| describe(verb, error?)).collect()
}
