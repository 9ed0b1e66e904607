//! `oarlock update-pods`: the upgrade hook of the Helm chart. It replaces the outdated pods of the
//! `StatefulSet` `oarlock`, one at a time.
//!
//! The rolling update of Kubernetes can stop a second node while one is down, so the manifests turn
//! it off. This command follows the same rules as the script `cluster/kubernetes/update`, which
//! cannot run in a hook because the image has neither a shell nor `kubectl`:
//!
//! - A ready pod is replaced only while all pods have been ready for `minReadySeconds`.
//! - A pod that is not ready may still vote, so it is replaced only if the others form a quorum.
//! - Kubernetes reports the pods of a dead host as ready for almost a minute, so each node is also
//!   queried directly.
//! - Pods are evicted, not deleted, so the disruption budget covers a concurrent host drain.
//!
//! `helm rollback` can also lower the number of replicas by accident. The node of the removed pod
//! then still counts towards the quorum, so the hook replaces no further pod.

use std::time::Duration;

use clap::Args;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cli::cluster::probe;
use crate::cli::commands::kubernetes::api_client::{
    self, ApiServer, KubernetesArgs, KubernetesError, socket_address,
};
use crate::cli::flags::duration;
use crate::cli::output::time_format::span;
use crate::cli::{CliError, note};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of the direct readiness check of a node.
const READY_TIMEOUT: Duration = Duration::from_secs(8);
/// The port of `api_address` in the manifests.
const API_PORT: u16 = 7400;

/// Replace the outdated pods of a cluster in Kubernetes, one at a time, for the Helm chart
#[derive(Debug, Args)]
pub(crate) struct UpdatePodsArgs {
    /// Namespace of the cluster
    #[arg(long, value_parser = api_client::parse_namespace)]
    namespace: String,
    /// Fail after this long without progress
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = duration::parse)]
    patience: Duration,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
}

/// The pod of one node, as Kubernetes reports it.
#[derive(Debug)]
struct NodePod {
    name: String,
    uid: String,
    address: String,
    uses_tls: bool,
    is_ready: bool,
    is_outdated: bool,
}

/// The next action of a rolling update.
#[derive(Debug, PartialEq, Eq)]
enum UpdateStep {
    Done,
    /// Evict the pod with this index.
    Evict(usize),
    /// Wait for this obstacle to disappear.
    Wait(String),
}

/// Replaces the outdated pods of the nodes one at a time, so that the cluster keeps its quorum.
pub(crate) async fn run(args: UpdatePodsArgs) -> Result<(), CliError> {
    let api = ApiServer::new(args.kubernetes)?;
    let mut last_progress_at = Instant::now();
    let mut last_obstacle = String::new();

    while last_progress_at.elapsed() < args.patience {
        // An outage of the API, or an eviction that the disruption budget denies, can pass.
        let step = match advance(&api, &args.namespace).await {
            Ok(step) => step,
            Err(error) if error.is_permanent() => return Err(CliError::usage(error.to_string())),
            Err(error) => UpdateStep::Wait(error.to_string()),
        };

        match step {
            UpdateStep::Done => {
                note("all pods are up to date and ready");
                return Ok(());
            }
            // `advance` has evicted a pod. The time limit applies to each pod anew.
            UpdateStep::Evict(_) => last_progress_at = Instant::now(),
            // An obstacle is logged when it appears, not at every poll.
            UpdateStep::Wait(obstacle) if obstacle != last_obstacle => {
                note(&format!("waiting: {obstacle}"));
                last_obstacle = obstacle;
            }
            UpdateStep::Wait(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }

    Err(CliError::rejected(format!(
        "no progress for {}: {last_obstacle}; check `kubectl describe pod` and `kubectl logs`, and \
         then run `helm rollback`, or `helm upgrade` with corrected values",
        span(args.patience)
    )))
}

/// Reads the pods, and evicts one if that is safe. Returns the step that it took.
async fn advance(api: &ApiServer, namespace: &str) -> Result<UpdateStep, KubernetesError> {
    let namespace_path = format!("/api/v1/namespaces/{namespace}");
    let set_path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/oarlock");
    let stateful_set = api.get(&set_path).await?;

    // Counting pods says nothing about the quorum while the pods differ from the voters. A join
    // secret shows that a ready pod may not vote yet. The volume of a removed pod shows that its
    // node may still vote. "Not found" is therefore the good case.
    for (object_path, remedy) in signs_of_membership_change(&stateful_set) {
        match api.get(&format!("{namespace_path}/{object_path}")).await {
            Ok(_) => return Ok(UpdateStep::Wait(remedy)),
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {}
            Err(error) => return Err(error),
        }
    }

    let list_path =
        format!("{namespace_path}/pods?labelSelector=app.kubernetes.io%2Fname%3Doarlock");
    let pods = node_pods(&stateful_set, &api.get(&list_path).await?);
    let step = next_step(&stateful_set, &pods);
    let UpdateStep::Evict(index) = step else { return Ok(step) };

    // The step relies on the pods that Kubernetes reports as ready, but it reports those of a dead
    // host as ready for almost a minute.
    for pod in pods.iter().filter(|pod| pod.is_ready) {
        if !probe::is_ready(&pod.address, pod.uses_tls, READY_TIMEOUT).await {
            return Ok(UpdateStep::Wait(format!("{} is not ready at {}", pod.name, pod.address)));
        }
    }

    // A new pod has the same name. The uid keeps it from being evicted in place of the listed one.
    let NodePod { name, uid, .. } = &pods[index];
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": { "name": name },
        "deleteOptions": { "preconditions": { "uid": uid } },
    });
    api.post(&format!("{namespace_path}/pods/{name}/eviction"), &eviction).await?;
    note(&format!("{name} is being replaced"));
    Ok(step)
}

/// Returns the objects that exist while the pods may differ from the voters, each with the remedy.
/// The hook has no credential with which it could list the members.
fn signs_of_membership_change(stateful_set: &Value) -> [(String, String); 2] {
    let join_remedy = "a pod that joins is ready before it votes: replace or promote it, then \
                       delete secret/oarlock-join";

    // Kubernetes keeps the volume of a pod that a lower number of replicas has removed. The pods
    // are numbered from 1.
    let ordinal = stateful_set["spec"]["replicas"].as_u64().unwrap_or_default() + 1;
    let removal_remedy = format!(
        "the pod oarlock-{ordinal} is gone, but its node may still vote: raise the replicas again, \
         or run `oarlock members remove` and delete pvc/data-oarlock-{ordinal}"
    );

    [
        ("secrets/oarlock-join".to_owned(), join_remedy.to_owned()),
        (format!("persistentvolumeclaims/data-oarlock-{ordinal}"), removal_remedy),
    ]
}

/// Returns the pods of a list that are not terminating.
fn node_pods(stateful_set: &Value, pod_list: &Value) -> Vec<NodePod> {
    let mut pods = Vec::new();
    for pod in elements(&pod_list["items"]) {
        // A terminating pod can still be reported as ready, but is about to leave the quorum.
        let metadata = &pod["metadata"];
        if !metadata["deletionTimestamp"].is_null() {
            continue;
        }

        let ip = pod["status"]["podIP"].as_str().unwrap_or_default();
        let is_ready = elements(&pod["status"]["conditions"])
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        // This label names the version of the pod template from which the pod was created.
        let revision = &metadata["labels"]["controller-revision-hash"];
        pods.push(NodePod {
            name: metadata["name"].as_str().unwrap_or_default().to_owned(),
            uid: metadata["uid"].as_str().unwrap_or_default().to_owned(),
            address: socket_address(ip, API_PORT),
            uses_tls: oarlock_container(pod)["readinessProbe"]["httpGet"]["scheme"] == "HTTPS",
            is_ready,
            is_outdated: *revision != stateful_set["status"]["updateRevision"],
        });
    }
    pods
}

/// Finds the container by name, because a service mesh may have inserted another before it.
fn oarlock_container(pod: &Value) -> &Value {
    let mut containers = elements(&pod["spec"]["containers"]);
    containers.find(|container| container["name"] == "oarlock").unwrap_or(&Value::Null)
}

/// Iterates over a JSON array. A missing array counts as empty.
fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Decides the next step from the state that Kubernetes reports.
fn next_step(stateful_set: &Value, pods: &[NodePod]) -> UpdateStep {
    // The status still describes the previous version, so the old pods would look up to date.
    let status = &stateful_set["status"];
    if status["observedGeneration"] != stateful_set["metadata"]["generation"] {
        return UpdateStep::Wait("Kubernetes has not read the new StatefulSet".to_owned());
    }

    // An outdated pod that is not ready may never become ready, as after a failed upgrade, so it is
    // replaced first. It may still vote, so the ready pods must form a quorum without it.
    let replicas = stateful_set["spec"]["replicas"].as_u64().unwrap_or_default();
    let ready_count = pods.iter().filter(|pod| pod.is_ready).count() as u64;
    let has_quorum = 2 * ready_count > replicas;
    if has_quorum && let Some(index) = pods.iter().rposition(|pod| pod.is_outdated && !pod.is_ready)
    {
        return UpdateStep::Evict(index);
    }

    // A healthy pod is replaced only while no other one is down. A pod counts as available once it
    // has been ready for `minReadySeconds`.
    let available_count = status["availableReplicas"].as_u64().unwrap_or_default();
    if ready_count != replicas || available_count != replicas {
        return UpdateStep::Wait(format!(
            "not all {replicas} pods have been ready for a while ({ready_count} are ready)"
        ));
    }

    match pods.iter().rposition(|pod| pod.is_outdated) {
        Some(index) => UpdateStep::Evict(index),
        None => UpdateStep::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the step for three pods. Each word is a revision, with `!` if the pod is not ready
    /// and `-` if it is terminating.
    fn step(pods: &str, available: u64, observed_generation: u64) -> UpdateStep {
        let set = json!({
            "metadata": { "generation": 2 },
            "spec": { "replicas": 3 },
            "status": {
                "observedGeneration": observed_generation,
                "availableReplicas": available,
                "updateRevision": "new",
            },
        });
        let pod = |word: &str| {
            let status = if word.ends_with('!') { "False" } else { "True" };
            json!({
                "metadata": {
                    "labels": { "controller-revision-hash": word.trim_end_matches(['!', '-']) },
                    "deletionTimestamp": word.ends_with('-').then_some("now"),
                },
                "status": { "conditions": [{ "type": "Ready", "status": status }] },
            })
        };
        let list = json!({ "items": pods.split(' ').map(pod).collect::<Vec<_>>() });
        next_step(&set, &node_pods(&set, &list))
    }

    #[test]
    fn update_pods_evicts_only_if_a_quorum_remains() {
        assert_eq!(step("old old old", 3, 2), UpdateStep::Evict(2));
        assert_eq!(step("old old new", 3, 2), UpdateStep::Evict(1));
        assert_eq!(step("old! old old", 2, 2), UpdateStep::Evict(0));
        assert_eq!(step("new new new", 3, 2), UpdateStep::Done);
        for (pods, available, observed_generation) in [
            ("new new new", 3, 1),
            ("old old old-", 3, 2),
            ("old old new!", 2, 2),
            ("old old new", 2, 2),
            ("old! old! old", 1, 2),
            ("new new new!", 2, 2),
        ] {
            let step = step(pods, available, observed_generation);
            assert!(matches!(step, UpdateStep::Wait(_)), "{pods}: {step:?}");
        }
    }
}
