//! Checks at startup that the gate has its permissions in oarlock and in Kubernetes.
//!
//! An outage or a namespace that does not exist is not a reason to exit, because the other
//! namespaces still need the gate. The mirror of the namespace retries, and logs the error.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use hyper::StatusCode;
use oarlock_client::{Client, ClientError};
use serde_json::json;

use super::GatedNamespace;
use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::kubernetes::{ApiServer, KubernetesError};
use crate::cli::output::rejection::PERMANENT;

/// Fails with one line for each missing permission or unusable credential.
pub(super) async fn check(
    globals: &GlobalArgs,
    client: &Client,
    api: &ApiServer,
    namespaces: &[GatedNamespace],
) -> Result<(), CliError> {
    let locks = namespaces.iter().flat_map(|namespace| &namespace.locks);
    let (of_oarlock, of_kubernetes) = join(
        join_all(locks.map(|lock| check_lock(globals, client, lock))),
        join_all(namespaces.iter().map(|namespace| check_namespace(api, namespace))),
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
            (failure.code == PERMANENT).then_some(failure.text)
        }
    }
}

async fn check_namespace(api: &ApiServer, namespace: &GatedNamespace) -> Vec<String> {
    let mut connection = match api.connect().await {
        Ok(connection) => connection,
        Err(error) => return error.is_permanent().then(|| error.to_string()).into_iter().collect(),
    };
    let path = namespace.path();
    let read_error = connection.get(&path).await.err();
    let write_error = connection.patch(&format!("{path}?dryRun=All"), &json!({})).await.err();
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
