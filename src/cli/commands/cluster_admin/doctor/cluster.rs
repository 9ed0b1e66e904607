//! Checks a running cluster: reachability, leadership, quorum, and agreement between the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use oarlock_client::ClientError;
use oarlock_client::wire::{Cluster, Stoppage, Usage};

use super::metrics::number;
use super::{Check, Finding, Verdict, clock_skew, fail, metric_alerts, pass, warn};
use crate::cli::cluster::diagnosis::{self, NOT_A_NODE_ADVICE, PLAINTEXT_ADVICE, ProbeError};
use crate::cli::cluster::feature_level::{held, level_of};
use crate::cli::cluster::global_args::{GlobalArgs, TOKEN_ADVICE};
use crate::cli::output::error::INSECURE_ADVICE;
use crate::cli::output::rejection::TLS_ADVICE;

/// Timeout for fetching a node's metrics. All nodes are queried concurrently.
const METRICS_DEADLINE: Duration = Duration::from_secs(3);

const NO_LEADER_ADVICE: &str = "unless `commits` reports a stall, a majority of the voters is down or unreachable; start \
     them. If they are lost permanently, see `oarlock restore --help`";
const NO_QUORUM_ADVICE: &str =
    "without a quorum, no lock is granted and no lease expires; start the nodes that are down";

/// Age of the last quorum contact that causes a warning. A healthy leader has several per second.
const QUORUM_WARN_MS: u64 = 2_000;
/// Age of the last quorum contact that is a failure. With a quorum, another node would have been
/// elected by then.
const QUORUM_FAIL_MS: u64 = 10_000;
/// Replication lag that causes a warning. Such a member is down or will need a snapshot.
const LAG_WARN_ENTRIES: u64 = 10_000;

/// Ten times the usual number of entries between snapshots. Matches `OarlockNoSnapshot` in
/// `cluster/alerts.yml`.
const SNAPSHOT_WARN_ENTRIES: u64 = 500_000;

/// The metric whose labels contain a node's version.
const BUILD_METRIC: &str = "oarlock_build{";
/// The leader's metric that counts members whose state has diverged.
const DIVERGED_METRIC: &str = "oarlock_members_different";
/// The metric that counts members for which a node rejected a process with copied data.
const CONFLICTS_METRIC: &str = "oarlock_peer_conflicts";
/// The metric that is 1 if a node recently could not commit as leader.
const STALLED_METRIC: &str = "oarlock_commit_stalled";
/// The metric that is 1 if the state store is unresponsive.
const STORE_HANGS_METRIC: &str = "oarlock_view_hangs";

/// The cluster status and the metrics that were fetched from one address.
struct NodeReport {
    /// The queried address, or a description of a member whose address another node has taken.
    address: String,
    cluster: Result<Cluster, ProbeError>,
    /// The metrics text. Empty if the node does not serve metrics at this address.
    metrics: String,
}

pub(super) async fn examine(globals: &GlobalArgs) -> Vec<Check> {
    let mut reports = query(globals, globals.addresses()).await;

    // The other members are queried at their advertised address, unless the endpoints lead through
    // a gateway (a reverse proxy), which must not be bypassed.
    if !globals.has_gateway() {
        let addresses = unqueried_members(&reports);
        reports.extend(query(globals, addresses).await);
        let displaced = displaced_members(&reports);
        reports.extend(displaced);
    }

    // All other checks need the status of at least one node.
    let mut checks = vec![reachable(&reports).named("reachable")];
    if cluster_views(&reports).next().is_none() {
        return checks;
    }

    let mut views = Vec::new();
    let mut node_metrics = Vec::new();
    for report in &reports {
        if let Ok(view) = &report.cluster {
            views.push((report.address.as_str(), view));
            node_metrics.push((view.node_id, report.metrics.as_str()));
        }
    }

    // The clock check connects directly, and would bypass a proxy or gateway.
    let clock_addresses = if globals.is_direct() {
        views.iter().map(|(address, _)| *address).collect()
    } else {
        Vec::new()
    };
    let (usage, alarms, clock_skew) = tokio::join!(
        usage(globals, &reports),
        diagnosis::stoppages(globals, views.iter().copied()),
        clock_skew::examine(clock_addresses, globals.uses_tls())
    );

    checks.extend([
        identity(&reports).named("cluster"),
        leader(&reports).named("leader"),
        quorum(&reports).named("quorum"),
        grants(&alarms).named("grants"),
        from_metrics(commits, &reports).named("commits"),
        members(&reports).named("members"),
        from_metrics(copies, &reports).named("copies"),
        from_metrics(states, &reports).named("states"),
        from_metrics(disks, &reports).named("disks"),
        from_metrics(snapshots, &reports).named("snapshots"),
        builds(&reports).named("builds"),
    ]);
    // The first of these checks is omitted unless a pin keeps the feature level from rising, and
    // the second if no clock could be read.
    checks.extend(level(globals, &reports).await.map(|finding| finding.named("level")));
    checks.extend(clock_skew.map(|finding| finding.named("date")));
    checks.extend(metric_alerts::examine(&node_metrics, &usage));
    checks
}

/// Fetches the status and the metrics from all addresses concurrently.
async fn query(globals: &GlobalArgs, addresses: Vec<String>) -> Vec<NodeReport> {
    join_all(addresses.into_iter().map(|address| query_node(globals, address))).await
}

async fn query_node(globals: &GlobalArgs, address: String) -> NodeReport {
    let cluster = diagnosis::query(globals, &address).await;
    let metrics = if cluster.is_ok() {
        globals.client_at(&address, METRICS_DEADLINE).metrics().await.unwrap_or_default()
    } else {
        String::new()
    };
    NodeReport { address, cluster, metrics }
}

/// Returns the advertised addresses of the members that have no report yet.
fn unqueried_members(reports: &[NodeReport]) -> Vec<String> {
    let mut addresses_by_id = BTreeMap::new();
    for view in cluster_views(reports) {
        for member in &view.members {
            addresses_by_id.insert(member.id, &member.api_address);
        }
    }

    let mut addresses = Vec::new();
    for (id, address) in addresses_by_id {
        // A node may have responded at another address. One that failed has not reported its id.
        let has_responded = cluster_views(reports).any(|view| view.node_id == id);
        let was_queried = reports.iter().any(|report| report.address == *address);
        if !has_responded && !was_queried {
            addresses.push(address.clone());
        }
    }
    addresses
}

/// Returns a failed report for each member at whose address another node responded, such as the
/// replacement of a lost node. Otherwise, that response would hide that the member is down.
fn displaced_members(reports: &[NodeReport]) -> Vec<NodeReport> {
    // Prefer the leader, because another node may still list a member that was removed.
    let Some(best_view) = cluster_views(reports).max_by_key(|view| (view.ready, is_leader(view)))
    else {
        return Vec::new();
    };

    let mut displaced = Vec::new();
    for member in &best_view.members {
        if cluster_views(reports).any(|view| view.node_id == member.id) {
            continue;
        }
        let at_address = reports.iter().find(|report| report.address == member.api_address);
        if let Some(NodeReport { address, cluster: Ok(other), .. }) = at_address {
            let reason = format!("node {} responds at {address}", other.node_id);
            displaced.push(NodeReport {
                address: format!("node {} ({reason})", member.id),
                cluster: Err(ProbeError::Unresponsive(reason)),
                metrics: String::new(),
            });
        }
    }
    displaced
}

/// Runs a check that looks for a fault in the metrics. Finding none proves nothing about a node
/// whose metrics could not be read, so the check then warns instead of passing.
fn from_metrics(check: fn(&[NodeReport]) -> Finding, reports: &[NodeReport]) -> Finding {
    let finding = check(reports);
    let without_metrics =
        addresses_where(reports, |report| report.cluster.is_ok() && report.metrics.is_empty());
    if finding.verdict != Verdict::Pass || without_metrics.is_empty() {
        return finding;
    }

    warn(
        format!("not checked: cannot read the metrics of {}", without_metrics.join(", ")),
        "use the admin_address of each node as an endpoint, and an access token with the `inspect` \
         permission",
    )
}

/// Fetches the usage by identity from a ready node. It is empty if there is none, or if the node
/// does not report it, as in an older release.
async fn usage(globals: &GlobalArgs, reports: &[NodeReport]) -> Usage {
    let ready_node =
        reports.iter().find(|report| report.cluster.as_ref().is_ok_and(|view| view.ready));
    let Some(node) = ready_node else { return Usage::default() };
    globals.client_at(&node.address, METRICS_DEADLINE).usage().await.unwrap_or_default()
}

/// Returns the status of each node that has responded.
fn cluster_views(reports: &[NodeReport]) -> impl Iterator<Item = &Cluster> {
    reports.iter().filter_map(|report| report.cluster.as_ref().ok())
}

fn addresses_where(reports: &[NodeReport], condition: impl Fn(&NodeReport) -> bool) -> Vec<&str> {
    reports.iter().filter(|report| condition(report)).map(|report| &*report.address).collect()
}

/// Returns the addresses of the nodes at which a metric is above zero.
fn nodes_reporting<'a>(reports: &'a [NodeReport], metric: &str) -> Vec<&'a str> {
    addresses_where(reports, |report| {
        number(&report.metrics, metric).is_some_and(|value| value > 0)
    })
}

fn is_leader(view: &Cluster) -> bool {
    view.leader_id == Some(view.node_id)
}

/// Returns the labels of the build metric: version, protocol and feature level.
fn build_labels(metrics: &str) -> Option<String> {
    let line = metrics.lines().find_map(|line| line.strip_prefix(BUILD_METRIC))?;
    let labels = line.split('}').next()?;
    Some(labels.replace('"', "").replace(',', ", "))
}

/// Reports the leader's alarms (stoppages), which come with their own description and advice.
fn grants(alarms: &Result<Vec<Stoppage>, String>) -> Finding {
    match alarms.as_deref() {
        Ok([]) => pass("the leader grants locks"),
        Ok(alarms) => {
            let details: Vec<&str> = alarms.iter().map(|alarm| alarm.detail.as_str()).collect();
            let advice: Vec<&str> = alarms.iter().map(|alarm| alarm.advice.as_str()).collect();
            fail(format!("an alarm blocks all grants: {}", details.join("; ")), advice.join("; "))
        }
        Err(reason) => warn(
            format!("cannot determine whether the leader grants locks: {reason}"),
            "fix the other findings or finish the upgrade, then run the doctor again",
        ),
    }
}

/// Warns if the feature level is pinned. All nodes then run the same release, but the upgrade is
/// incomplete.
async fn level(globals: &GlobalArgs, reports: &[NodeReport]) -> Option<Finding> {
    // Prefer the leader. A node of an earlier release does not report the level.
    let view = cluster_views(reports).max_by_key(|view| is_leader(view))?;
    let level = level_of(globals, view).await?;

    // There is no finding unless a pin keeps the level from rising.
    let pin_notice = held(&level)?;
    Some(warn(
        pin_notice.trim_end(),
        "while the level is pinned, a rollback is possible and newer features are rejected",
    ))
}

fn disks(reports: &[NodeReport]) -> Finding {
    let nearly_full =
        addresses_where(reports, |report| number(&report.metrics, "oarlock_disk_low") == Some(1));
    if nearly_full.is_empty() {
        return pass("no node reports a full disk");
    }
    warn(
        format!("nearly full: {}", nearly_full.join(", ")),
        "a node with a nearly full disk grants no locks as leader; free twice reserve_bytes on \
         that disk",
    )
}

/// Checks for state divergence. Members that applied the same entries can differ only through a
/// disk fault or a bug.
fn states(reports: &[NodeReport]) -> Finding {
    // Only the leader compares the states, so the maximum is its count.
    match reports.iter().filter_map(|report| number(&report.metrics, DIVERGED_METRIC)).max() {
        None | Some(0) => pass("no member differs from the leader"),
        Some(count) => fail(
            format!("members whose state differs from the leader's: {count}"),
            "the leader's log lists them; replace them one at a time. If no locks are granted, see \
             \"Members whose states differ\" in docs/operations/backup.md",
        ),
    }
}

fn copies(reports: &[NodeReport]) -> Finding {
    let nodes = nodes_reporting(reports, CONFLICTS_METRIC);
    if nodes.is_empty() {
        return pass("no connections from nodes with copied data");
    }
    fail(
        format!("{} rejected a process that runs on a copy of a data directory", nodes.join(", ")),
        "their logs show its node ID and address; stop the copies, and see \"Copied and reverted \
         disks\" in docs/operations/membership.md",
    )
}

/// A stalled leader steps down within seconds, but its machine still has the fault.
fn commits(reports: &[NodeReport]) -> Finding {
    let nodes = nodes_reporting(reports, STALLED_METRIC);
    if nodes.is_empty() {
        return pass("no leader has stalled");
    }
    warn(
        format!(
            "{} could not commit as leader in the last five minutes, although its heartbeats \
             arrived",
            nodes.join(", ")
        ),
        "check the MTU of its network, and the disks with `oarlock doctor --config FILE`",
    )
}

/// Checks that snapshots are being taken. Without them, the log grows until the disk is full.
fn snapshots(reports: &[NodeReport]) -> Finding {
    for view in cluster_views(reports) {
        let entries = view.last_log_index.saturating_sub(view.snapshot_index);
        if entries > SNAPSHOT_WARN_ENTRIES {
            return warn(
                format!("node {} has {entries} log entries since its last snapshot", view.node_id),
                "unless the node is very busy, snapshots are failing and its log will fill the \
                 disk; check its log output and its disk, and restart it",
            );
        }
    }

    // The metric is 1 while a node's on-disk state store hangs. That is only a warning, because the
    // node continues with its state in memory.
    for NodeReport { address, metrics, .. } in reports {
        if number(metrics, STORE_HANGS_METRIC) == Some(1) {
            return warn(
                format!(
                    "the state store (sled) on {address} is not responding, and is kept in memory"
                ),
                "locks and snapshots still work; restart that node when convenient",
            );
        }
    }
    pass("all nodes have a recent snapshot")
}

/// Warns if a node did not return its status, and fails if none did.
fn reachable(reports: &[NodeReport]) -> Finding {
    let mut failures = Vec::new();
    for report in reports {
        if let Err(error) = &report.cluster {
            failures.push((report.address.as_str(), error));
        }
    }

    let summary = describe_response_count(reports);
    if failures.is_empty() {
        return pass(summary);
    }

    // An error that has a specific remedy takes precedence, but one foreign response must not hide
    // that other nodes are down.
    let are_all_foreign = failures.iter().all(|(_, error)| error.is_foreign_response());
    let specific_problem = failures
        .iter()
        .rev()
        .filter(|(_, error)| are_all_foreign || !error.is_foreign_response())
        .find_map(|(address, error)| explain_failure(address, error));
    let (problem, advice) = specific_problem.unwrap_or_else(|| {
        let addresses: Vec<String> =
            failures.iter().map(|(address, error)| error.label(address)).collect();
        (format!("unreachable: {}", addresses.join(", ")), advice_for_down_nodes(reports))
    });

    let observation = format!("{summary}; {problem}");
    if failures.len() == reports.len() {
        fail(observation, advice)
    } else {
        warn(observation, advice)
    }
}

/// Says how many of the queried nodes respond. A node that rejects the request or the TLS settings
/// has responded.
fn describe_response_count(reports: &[NodeReport]) -> String {
    let mut responding = 0_usize;
    let mut queried = 0_usize;
    for report in reports {
        match &report.cluster {
            // No request was sent, so nothing is known about this node.
            Err(ProbeError::Insecure(_)) => continue,
            Err(
                ProbeError::Unresolved(_)
                | ProbeError::NotListening(_)
                | ProbeError::Unresponsive(_)
                | ProbeError::UnexpectedResponse(_),
            ) => {}
            Ok(_) | Err(_) => responding += 1,
        }
        queried += 1;
    }

    if queried == 0 {
        return "no node was queried".to_owned();
    }
    format!("{responding} of {queried} nodes respond")
}

/// Returns the problem and the advice for a node that did not return its status, or `None` if the
/// error shows only that the node may be down.
fn explain_failure(address: &str, error: &ProbeError) -> Option<(String, &'static str)> {
    // A node at its connection limit is classified as `Unresponsive`, so that case goes first.
    let explanation = match error {
        _ if is_at_connection_limit(error) => (
            format!("{address} is running, but rejects new connections at its connection limit"),
            "run `oarlock usage` at another node or at admin_address to find the largest user, and \
             set a quota with `oarlock tokens edit NAME --connections N`, or raise connections_max",
        ),
        ProbeError::NeedsToken(_) => (format!("{address} requires an access token"), TOKEN_ADVICE),
        ProbeError::Rejected(problem) => (
            format!("{address}: {}", problem.detail),
            "use an access token with the `inspect` permission",
        ),
        ProbeError::TlsRequired => (format!("{address} requires TLS"), TLS_ADVICE),
        ProbeError::PlaintextOnly => (format!("{address} does not use TLS"), PLAINTEXT_ADVICE),
        ProbeError::BadCertificate(reason) => (
            format!("{address} is running, but {reason}"),
            "issue that node a certificate from this CA for the name in --endpoint (`oarlock pki \
             node`); no restart is needed",
        ),
        ProbeError::Insecure(cause) => (cause.clone(), INSECURE_ADVICE),
        ProbeError::UnexpectedResponse(reason) => {
            (format!("{address}: unexpected response ({reason})"), NOT_A_NODE_ADVICE)
        }
        ProbeError::Unresolved(_) | ProbeError::NotListening(_) | ProbeError::Unresponsive(_) => {
            return None;
        }
    };
    Some(explanation)
}

fn advice_for_down_nodes(reports: &[NodeReport]) -> &'static str {
    // Nodes that this host cannot resolve may be running.
    let mut errors = reports.iter().filter_map(|report| report.cluster.as_ref().err());
    if errors.all(ProbeError::is_unresolved) {
        return diagnosis::DNS_ADVICE;
    }

    if cluster_views(reports).next().is_none() {
        return "check --endpoint, and that the nodes are running";
    }

    // Replacing a node needs a quorum.
    if !cluster_views(reports).any(|view| view.ready) {
        return NO_LEADER_ADVICE;
    }
    "start those nodes. To replace a lost node, join a new one (`oarlock members add`) and run \
     `oarlock members replace OLD NEW`. Delete removed nodes from --endpoint and OARLOCK_ENDPOINTS"
}

/// Whether a node responded only that it is overloaded. It serves its status from memory, so the
/// connection limit is the only possible cause.
fn is_at_connection_limit(error: &ProbeError) -> bool {
    let ProbeError::Unresponsive(message) = error else { return false };
    ClientError::Unreachable(message.clone()).is_overloaded()
}

fn comma_separated(items: &BTreeSet<impl ToString>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Checks that all nodes belong to one bootstrapped cluster.
fn identity(reports: &[NodeReport]) -> Finding {
    let cluster_ids: BTreeSet<&str> =
        cluster_views(reports).filter_map(|view| view.cluster_id.as_deref()).collect();
    match cluster_ids.len() {
        0 => fail(
            "no cluster has been bootstrapped",
            "start all initial members, and check their logs",
        ),
        1 => pass(comma_separated(&cluster_ids)),
        count => fail(
            format!("{count} clusters: {}", comma_separated(&cluster_ids)),
            "the endpoints belong to different clusters; correct --endpoint or OARLOCK_ENDPOINTS",
        ),
    }
}

/// Checks that all nodes follow the same leader, and are in contact with it.
fn leader(reports: &[NodeReport]) -> Finding {
    let leader_ids: BTreeSet<u64> =
        cluster_views(reports).filter_map(|view| view.leader_id).collect();
    let Some(leader_id) = leader_ids.first() else {
        return fail("no responding node knows a leader", NO_LEADER_ADVICE);
    };

    // A partitioned node keeps reporting its last known leader. Only a node that is `ready` is in
    // contact with one.
    if !cluster_views(reports).any(|view| view.ready) {
        let observation = format!(
            "no responding node is in contact with a leader; last known leader: node {}",
            comma_separated(&leader_ids)
        );
        return fail(observation, NO_LEADER_ADVICE);
    }
    if leader_ids.len() > 1 {
        return warn(
            format!("the nodes report different leaders: {}", comma_separated(&leader_ids)),
            "an election may be in progress; run the doctor again, and check the network between \
             the nodes if this persists",
        );
    }

    let unready_ids: Vec<String> = cluster_views(reports)
        .filter(|view| !view.ready)
        .map(|view| view.node_id.to_string())
        .collect();
    if !unready_ids.is_empty() {
        return warn(
            format!("node {leader_id}; not ready: node {}", unready_ids.join(", ")),
            "those nodes have lost contact with the leader or are far behind; check their logs, \
             clocks and network",
        );
    }
    pass(format!("node {leader_id}"))
}

/// Checks the most recent contact of any node with a quorum.
fn quorum(reports: &[NodeReport]) -> Finding {
    let Some(age_ms) = cluster_views(reports).filter_map(|view| view.quorum_age_ms).min() else {
        return fail("no responding node is in contact with a quorum", NO_QUORUM_ADVICE);
    };

    let observation = format!("last contact with a quorum {age_ms} ms ago");
    if age_ms > QUORUM_FAIL_MS {
        fail(observation, NO_QUORUM_ADVICE)
    } else if age_ms > QUORUM_WARN_MS {
        warn(
            observation,
            "the disks or the network may be slow; run `oarlock doctor --config FILE` on each host",
        )
    } else {
        pass(observation)
    }
}

/// Checks the number of voters, and the replication lag of all members.
fn members(reports: &[NodeReport]) -> Finding {
    // Prefer the leader, which tracks replication lag. Any node can list the members.
    let leader_view = cluster_views(reports).find(|view| is_leader(view));
    let Some(view) = leader_view.or_else(|| cluster_views(reports).next()) else {
        return fail("unknown", "no node responds");
    };

    let voters = view.members.iter().filter(|member| member.voter).count();
    let learners = view.members.len() - voters;
    let summary = format!("{voters} voters, {learners} learners");
    if voters < 3 {
        return warn(
            summary,
            "the cluster cannot survive the loss of a voter; add members until there are three \
             voters",
        );
    }
    if voters % 2 == 0 {
        return warn(
            summary,
            "an even number of voters tolerates no more failures than one voter fewer; add a voter",
        );
    }

    let lagging_nodes: Vec<String> = view
        .members
        .iter()
        .filter(|member| member.lag_entries.is_some_and(|lag| lag > LAG_WARN_ENTRIES))
        .map(|member| format!("node {}", member.id))
        .collect();
    if !lagging_nodes.is_empty() {
        return warn(
            format!("{summary}; far behind: {}", lagging_nodes.join(", ")),
            "check that those nodes are running, and that their disks and network keep up",
        );
    }
    pass(summary)
}

/// Checks that all responding nodes run the same release.
fn builds(reports: &[NodeReport]) -> Finding {
    let mut nodes_by_build: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    let mut has_unknown_build = false;
    for report in reports {
        // The check `reachable` reports the nodes that have not responded.
        let Ok(view) = &report.cluster else { continue };
        // A build is a release of oarlock. Its version is only in the metrics, which the caller may
        // be unable to read.
        if let Some(build) = build_labels(&report.metrics) {
            nodes_by_build.entry(build).or_default().insert(view.node_id);
        } else {
            has_unknown_build = true;
        }
    }

    let is_uniform = nodes_by_build.len() == 1;
    let mut descriptions = Vec::new();
    for (build, node_ids) in nodes_by_build {
        if is_uniform {
            descriptions.push(build);
        } else {
            descriptions.push(format!("node {}: {build}", comma_separated(&node_ids)));
        }
    }

    let observation = descriptions.join("; ");
    if has_unknown_build {
        warn(
            observation,
            "a node does not report its version; use an access token with the `inspect` \
             permission, use its admin_address as the endpoint, or upgrade it",
        )
    } else if is_uniform {
        pass(observation)
    } else {
        warn(observation, "finish the upgrade; mixed releases should run for hours, not days")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64, change: impl FnOnce(&mut Cluster)) -> NodeReport {
        let member = |id: u64| oarlock_client::wire::Member {
            id,
            api_address: format!("n{id}:7400"),
            peer_address: format!("n{id}:7401"),
            voter: true,
            lag_entries: None,
        };
        let mut cluster = Cluster {
            cluster_id: Some("c".to_owned()),
            node_id,
            leader_id: Some(1),
            term: 1,
            members: (1..=3).map(member).collect(),
            last_log_index: 9,
            applied_index: 9,
            snapshot_index: 0,
            quorum_age_ms: Some(40),
            ready: true,
        };
        change(&mut cluster);
        let metrics = "# EOF\noarlock_build{version=\"1\",protocol=\"3\"} 1\n";
        NodeReport {
            address: format!("n{node_id}:7400"),
            cluster: Ok(cluster),
            metrics: metrics.to_owned(),
        }
    }

    fn unresponsive() -> NodeReport {
        failed_with(ProbeError::Unresponsive("no answer".to_owned()))
    }

    fn failed_with(reason: ProbeError) -> NodeReport {
        let (address, cluster) = ("gone:7400".to_owned(), Err(reason));
        NodeReport { address, cluster, metrics: String::new() }
    }

    #[test]
    fn healthy_cluster_passes_all_checks() {
        let responses: Vec<NodeReport> = (1..=3).map(|id| node(id, |_| ())).collect();
        let all =
            [reachable, identity, leader, quorum, commits, members, copies, snapshots, builds];
        for finding in all.map(|check| check(&responses)) {
            assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
        }
        assert_eq!(builds(&responses).found, "version=1, protocol=3");
    }

    #[test]
    fn each_cluster_fault_gets_expected_verdict() {
        let checked = |check: fn(&[NodeReport]) -> Finding, responses: &[NodeReport]| {
            check(responses).verdict
        };
        assert_eq!(checked(reachable, &[unresponsive()]), Verdict::Fail);
        assert_eq!(checked(reachable, &[node(1, |_| ()), unresponsive()]), Verdict::Warn);
        for (reason, advice) in [
            (ProbeError::NeedsToken(String::new()), "--token-file"),
            (ProbeError::TlsRequired, "--ca"),
            (ProbeError::BadCertificate("its certificate has expired".to_owned()), "pki node"),
        ] {
            let finding = reachable(&[unresponsive(), failed_with(reason)]);
            assert!(finding.advice.as_ref().is_some_and(|it| it.contains(advice)), "{finding:?}");
        }
        let stranger = node(2, |it| it.cluster_id = Some("d".to_owned()));
        assert_eq!(checked(identity, &[node(1, |_| ()), stranger]), Verdict::Fail);
        assert_eq!(checked(leader, &[node(1, |it| it.leader_id = None)]), Verdict::Fail);
        let other = node(2, |it| it.leader_id = Some(2));
        assert_eq!(checked(leader, &[node(1, |_| ()), other]), Verdict::Warn);
        assert_eq!(checked(leader, &[node(1, |it| it.ready = false)]), Verdict::Fail);
        let lost = [node(1, |_| ()), node(2, |it| it.ready = false)];
        assert_eq!(checked(leader, &lost), Verdict::Warn);
        assert_eq!(checked(quorum, &[node(1, |it| it.quorum_age_ms = None)]), Verdict::Fail);
        assert_eq!(checked(quorum, &[node(1, |it| it.quorum_age_ms = Some(9_000))]), Verdict::Warn);
        assert_eq!(
            checked(quorum, &[node(1, |it| it.quorum_age_ms = Some(90_000))]),
            Verdict::Fail
        );
        assert_eq!(checked(members, &[node(1, |it| it.members.truncate(2))]), Verdict::Warn);
        let behind = node(1, |it| it.members[2].lag_entries = Some(20_000));
        assert_eq!(checked(members, &[behind]), Verdict::Warn);
        let metrics = "# TYPE oarlock_members_different gauge\noarlock_members_different 2\n";
        let other = NodeReport { metrics: metrics.to_owned(), ..node(1, |_| ()) };
        assert_eq!(checked(states, &[node(2, |_| ()), other]), Verdict::Fail);
        assert_eq!(checked(states, &[node(1, |_| ()), node(2, |_| ())]), Verdict::Pass);
        let reports = |metric| NodeReport { metrics: format!("{metric} 1"), ..node(1, |_| ()) };
        assert_eq!(checked(copies, &[node(2, |_| ()), reports(CONFLICTS_METRIC)]), Verdict::Fail);
        assert_eq!(checked(commits, &[node(2, |_| ()), reports(STALLED_METRIC)]), Verdict::Warn);
        let grown = node(1, |it| it.last_log_index = 600_000);
        assert_eq!(checked(snapshots, &[grown]), Verdict::Warn);
        let hung = NodeReport { metrics: format!("{STORE_HANGS_METRIC} 1"), ..node(1, |_| ()) };
        assert_eq!(checked(snapshots, &[node(2, |_| ()), hung]), Verdict::Warn);
        let upgraded =
            NodeReport { metrics: format!("{BUILD_METRIC}version=2}} 1"), ..node(2, |_| ()) };
        let mixed = builds(&[node(1, |_| ()), upgraded, node(3, |_| ())]);
        let found = "node 1, 3: version=1, protocol=3; node 2: version=2";
        assert_eq!((mixed.verdict, mixed.found.as_str()), (Verdict::Warn, found));
    }

    #[test]
    fn member_is_unreachable_if_another_node_responds_at_its_address() {
        let replacement = NodeReport { address: "n2:7400".to_owned(), ..node(4, |_| ()) };
        let mut reports = vec![node(1, |_| ()), replacement, node(3, |_| ())];
        let displaced = displaced_members(&reports);
        reports.extend(displaced);
        let finding = reachable(&reports);
        let expected = "3 of 4 nodes respond; unreachable: node 2 (node 4 responds at n2:7400)";
        assert_eq!((finding.verdict, finding.found.as_str()), (Verdict::Warn, expected));

        // A member that responds at another address is not lost.
        reports.push(NodeReport { address: "moved:7400".to_owned(), ..node(2, |_| ()) });
        assert!(displaced_members(&reports).is_empty());
    }

    #[test]
    fn node_that_requires_tls_counts_as_responding() {
        let found = reachable(&[failed_with(ProbeError::TlsRequired), unresponsive()]).found;
        assert_eq!(found, "1 of 2 nodes respond; gone:7400 requires TLS");
    }

    #[test]
    fn advice_for_unresponsive_node_depends_on_quorum() {
        let advice = |ready| reachable(&[node(1, |it| it.ready = ready), unresponsive()]).advice;
        assert!(advice(true).is_some_and(|it| it.contains("members replace")));
        assert!(advice(false).is_some_and(|it| it.contains("restore") && !it.contains("members")));
        assert_eq!(grants(&Err("no answer".to_owned())).verdict, Verdict::Warn);
    }

    #[test]
    fn node_at_connection_limit_is_not_reported_as_unreachable() {
        let why = "n1:7400: overloaded, retry later: this node has too many open connections";
        let cluster = Err(ProbeError::Unresponsive(why.to_owned()));
        let found = reachable(&[NodeReport { cluster, ..node(1, |_| ()) }]).found;
        assert!(found.contains("n1:7400 is running, but rejects new connections"), "{found}");
    }
}
