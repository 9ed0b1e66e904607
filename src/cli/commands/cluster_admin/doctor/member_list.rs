//! Compares the `members` setting and the data directory of this host with the running cluster.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use oarlock_client::wire::Member;
use oarlock_client::{Client, Identity, Options};
use oarlock_node::config::Config;
use tokio::time::timeout;

use super::disk::DISK_DEADLINE;
use super::reports::{DETAILS_DEADLINE, comma_separated};
use super::{Finding, fail, pass, warn};
use crate::cli::cluster::probe;

const UPDATE_ADVICE: &str = "update `members` on all nodes; see \"Update the member lists\" in \
                             docs/operations/membership.md";

/// Compares the setting `members`, on which a restore relies, with the members of the cluster.
/// Returns `None` if there is nothing to compare, as before the first start of a cluster.
/// `identity` has the caller's credentials, or the reason why they cannot be loaded.
pub(super) async fn examine(
    config: &Config,
    identity: Result<Identity, String>,
) -> Option<Finding> {
    if config.members.is_empty() {
        return None;
    }

    // A call to a hung disk cannot be cancelled. Other checks report every problem of the disk.
    let node_config = config.clone();
    let task = tokio::task::spawn_blocking(move || oarlock_node::is_first_start(&node_config));
    // An empty data directory means either a new cluster or a lost disk.
    let is_first_start = matches!(timeout(DISK_DEADLINE, task).await, Ok(Ok(Ok(true))));
    if is_first_start {
        return lost_disk(config).await;
    }

    Some(match fetch_members(config, identity).await {
        Ok(members) => compare(config, &members),
        Err(reason) => warn(
            format!("not checked: cannot read the members of the cluster: {reason}"),
            "run the doctor again while the cluster is running, with --ca and --token-file if it \
             needs them",
        ),
    })
}

/// Fails if a node without data would be rejected by the running cluster. Returns `None`, which
/// omits the check, if the node will join, or if no other member is ready.
async fn lost_disk(config: &Config) -> Option<Finding> {
    // With a join token, the node joins as a new member, which needs no data.
    if std::env::var_os("OARLOCK_JOIN_TOKEN").is_some() {
        return None;
    }

    // Readiness needs no credentials. A cluster forms only after all initial members have stored
    // their identity, so a ready node belongs to a cluster that this node has to join.
    let uses_tls = !config.tls_cert.is_empty();
    let probes = config.other_members().map(async |member| {
        let is_ready = probe::is_ready(&member.api_address, uses_tls, DETAILS_DEADLINE).await;
        is_ready.then_some(&member.api_address)
    });
    let ready_address = join_all(probes).await.into_iter().flatten().next()?;

    Some(fail(
        format!(
            "{} has no data, but the cluster is already running at {ready_address}",
            config.data_dir.display()
        ),
        "the node starts only with OARLOCK_JOIN_TOKEN; if its service has one, set it for the doctor \
         too. Otherwise, unless data_dir is wrong or its disk is not mounted, see \"Replace a lost node\" in docs/operations/membership.md",
    ))
}

async fn fetch_members(
    config: &Config,
    identity: Result<Identity, String>,
) -> Result<Vec<Member>, String> {
    let identity = identity?;
    let endpoints = config.members.iter().map(|member| member.api_address.clone()).collect();
    let client = Client::new(Options { endpoints, deadline: DETAILS_DEADLINE, identity });
    let status = client.cluster().await.map_err(|error| error.to_string())?;

    // A node that was removed or is cut off may know an old membership.
    if !status.ready {
        return Err(format!("node {} is not ready", status.node_id));
    }
    Ok(status.members)
}

/// Compares the peer addresses, by which a restore finds the nodes. Of the listed ids, only the
/// lowest must belong to a member, because `oarlock restore` expects to run on that node.
fn compare(config: &Config, members: &[Member]) -> Finding {
    let listed: BTreeSet<_> = config.members.iter().map(|member| &member.peer_address).collect();
    let actual: BTreeSet<_> = members.iter().map(|member| &member.peer_address).collect();

    let mut problems = Vec::new();
    let former = &listed - &actual;
    if !former.is_empty() {
        let addresses = comma_separated(&former);
        problems.push(format!("no member is at {addresses}, but a restore would wait for one"));
    }
    let unlisted = &actual - &listed;
    if !unlisted.is_empty() {
        problems.push(format!("the members at {} are missing", comma_separated(&unlisted)));
    }
    if let Some(lowest_id) = config.members.iter().map(|member| member.id).min()
        && members.iter().all(|member| member.id != lowest_id)
    {
        problems.push(format!("node {lowest_id} is no member, but a restore would need it"));
    }

    if !problems.is_empty() {
        return warn(format!("`members` is out of date: {}", problems.join("; ")), UPDATE_ADVICE);
    }

    // A running node has its id from its data directory, which a restore empties.
    if config.members.iter().all(|member| member.id != config.node_id) {
        return warn(
            format!("`node_id` is {}, which is not in `members`", config.node_id),
            "set `node_id` to the ID that this host has in `oarlock members list`, or it cannot \
             take part in a restore",
        );
    }
    pass(format!("`members` has the addresses of all {} members", members.len()))
}
