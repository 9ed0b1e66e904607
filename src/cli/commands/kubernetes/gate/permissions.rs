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
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::kubernetes::api_client::ApiServer;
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
    let (lock_results, namespace_results) = join(
        run_checks(locks.into_iter().map(|lock| check_lock(globals, client, lock))),
        run_checks(namespaces.iter().map(|namespace| check_namespace(api, namespace))),
    )
    .await;

    // An unusable credential fails every check with the same message, which is shown once.
    let mut problems = BTreeSet::new();
    problems.extend(lock_results.into_iter().flatten());
    problems.extend(namespace_results.into_iter().flatten());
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

/// Returns the problem that permanently keeps the gate from inspecting the lock, if there is one.
async fn check_lock(globals: &GlobalArgs, client: &Client, lock: &str) -> Option<String> {
    match client.inspect(lock, LINEARIZABLE).await {
        Ok(_) => None,
        Err(ClientError::Refused(problem)) if problem.kind == "forbidden" => {
            Some(format!("its oarlock credential needs the permission inspect:{lock}"))
        }
        // The cluster has access control, and the gate was given no credential.
        Err(ClientError::Refused(problem)) if problem.status == 401 && globals.is_anonymous() => {
            Some(globals.token_advice())
        }
        Err(error) => {
            // An outage is no reason to exit, because the mirror retries.
            let error = CliError::from(error);
            if error.exit_code == PERMANENT { Some(error.message) } else { None }
        }
    }
}

/// Returns the problems that permanently keep the gate from reading or patching the namespace.
async fn check_namespace(api: &ApiServer, namespace: &GatedNamespace) -> Vec<String> {
    // A dry run needs the same permission as a real patch, and changes nothing.
    let get_error = namespace.get(api).await.err();
    let dry_run_path = format!("{}?dryRun=All", namespace.path());
    let patch_error = api.patch(&dry_run_path, &json!({})).await.err();

    let mut problems = Vec::new();
    for (verb, error) in [("get", get_error), ("patch", patch_error)] {
        let Some(error) = error else { continue };
        if error.status() == Some(StatusCode::FORBIDDEN) {
            problems.push(format!(
                "its service account needs the permission to {verb} the namespace {} ({error})",
                namespace.name
            ));
        } else if error.is_permanent() {
            problems.push(error.to_string());
        }
    }
    problems
}
