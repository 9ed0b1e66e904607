//! Checks a running cluster: reachability, leadership, quorum, and agreement between the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use oarlock_client::ClientError;
use oarlock_client::wire::{Cluster, Stoppage, Usage};

use super::metrics::number;
use super::{Check, Finding, Verdict, clock_skew, fail, metric_alerts, pass, warn};
use crate::cli::cluster::diagnosis::{self, PLAINTEXT_ADVICE, ProbeError};
use crate::cli::cluster::feature_level::{held, level_of};
use crate::cli::cluster::global_args::{GlobalArgs, TOKEN_ADVICE};
use crate::cli::output::rejection::TLS_ADVICE;

/// Timeout for fetching a node's metrics. All nodes are queried concurrently.
const METRICS_DEADLINE: Duration = Duration::from_secs(3);

const NO_LEADER_ADVICE: &str = "unless `commits` reports a stall, a majority of the voters is down or unreachable; start \
     them. If they are lost permanently, see `oarlock restore --help`";
/// Age of the last quorum contact that causes a warning. A healthy leader has several per second.
const QUORUM_WARN_MS: u64 = 2_000;
/// Age of the last quorum contact that is a failure. With a quorum, another node would have been
/// elected by then.
const QUORUM_FAIL_MS: u64 = 10_000;
/// Replication lag that causes a warning. Such a member is down or will need a snapshot.
const LAG_WARN_ENTRIES: u64 = 10_000;

/// Ten times the usual number of entries between snapshots. Matches `OarlockNoSnapshot` in
/// `cluster/alerts.yml`.
const UNSAVED_WARN_ENTRIES: u64 = 500_000;

/// The metric whose labels contain a node's version.
const BUILD: &str = "oarlock_build{";
/// The leader's metric that counts members whose state has diverged.
const DIFFERENT: &str = "oarlock_members_different";
/// The metric that counts members for which a node rejected a process with copied data.
const CONFLICTS: &str = "oarlock_peer_conflicts";
/// The metric that is 1 if a node recently could not commit as leader.
const STALLED: &str = "oarlock_commit_stalled";
/// The metric that is 1 if the state store is unresponsive.
const HANGS: &str = "oarlock_view_hangs";

/// The cluster status and the metrics that were fetched from one address.
struct NodeReport {
    address: String,
    cluster: Result<Cluster, ProbeError>,
    /// The metrics text. Empty if the node does not serve metrics at this address.
    page: String,
}

pub(super) async fn examine(globals: &GlobalArgs) -> Vec<Check> {
    let mut responses = query(globals, globals.addresses()).await;
    // Members that are not among the endpoints are queried at their advertised address.
    let named: BTreeSet<u64> = cluster_views(&responses).map(|it| it.node_id).collect();
    let known: BTreeMap<u64, String> = cluster_views(&responses)
        .flat_map(|it| it.members.iter().map(|member| (member.id, member.api_address.clone())))
        .collect();
    let more = known
        .into_iter()
        .filter(|(id, _)| !named.contains(id) && !globals.has_gateway())
        .map(|(_, address)| address)
        .filter(|address| responses.iter().all(|it| it.address != *address))
        .collect();
    responses.extend(query(globals, more).await);

    let reachable = reachable(&responses).named("reachable");
    if cluster_views(&responses).next().is_none() {
        return vec![reachable];
    }
    let views = || responses.iter().filter_map(|it| Some((it, it.cluster.as_ref().ok()?)));
    let addresses = views().map(|(it, _)| it.address.as_str()).collect();
    let (usage, stoppages, date) = tokio::join!(
        usage(globals, &responses),
        diagnosis::stoppages(globals, views().map(|(it, view)| (it.address.as_str(), view))),
        clock_skew::examine(
            if globals.is_direct() { addresses } else { Vec::new() },
            globals.uses_tls()
        )
    );
    let mut checks = vec![
        reachable,
        identity(&responses).named("cluster"),
        leader(&responses).named("leader"),
        quorum(&responses).named("quorum"),
        grants(&stoppages).named("grants"),
        from_metrics(commits, &responses).named("commits"),
        members(&responses).named("members"),
        from_metrics(copies, &responses).named("copies"),
        from_metrics(states, &responses).named("states"),
        from_metrics(disks, &responses).named("disks"),
        from_metrics(snapshots, &responses).named("snapshots"),
        builds(&responses).named("builds"),
    ];
    checks.extend(level(globals, &responses).await.map(|it| it.named("level")));
    checks.extend(date.map(|it| it.named("date")));
    let pages: Vec<_> = views().map(|(it, view)| (view.node_id, it.page.as_str())).collect();
    checks.extend(metric_alerts::examine(&pages, &usage));
    checks
}

async fn query(globals: &GlobalArgs, addresses: Vec<String>) -> Vec<NodeReport> {
    let requests = addresses.into_iter().map(|address| async {
        let cluster = diagnosis::query(globals, &address).await;
        let page = match &cluster {
            Ok(_) => globals.client_at(&address, METRICS_DEADLINE).metrics().await.ok(),
            Err(_) => None,
        };
        NodeReport { address, cluster, page: page.unwrap_or_default() }
    });
    join_all(requests).await
}

/// Runs a check that looks for a fault in the metrics. Finding none proves nothing about a node
/// whose metrics could not be read, so the check then warns instead of passing.
fn from_metrics(check: fn(&[NodeReport]) -> Finding, responses: &[NodeReport]) -> Finding {
    let finding = check(responses);
    let unread: Vec<&str> = responses
        .iter()
        .filter(|node| node.cluster.is_ok() && node.page.is_empty())
        .map(|node| node.address.as_str())
        .collect();
    if finding.verdict != Verdict::Pass || unread.is_empty() {
        return finding;
    }
    warn(
        format!("not checked: cannot read the metrics of {}", unread.join(", ")),
        "use the admin_address of each node as an endpoint, and an access token with the `inspect` \
         permission",
    )
}

/// Fetches the usage by identity. It is empty if no node reports it, as in an older release.
async fn usage(globals: &GlobalArgs, responses: &[NodeReport]) -> Usage {
    let ready = responses.iter().find(|it| it.cluster.as_ref().is_ok_and(|view| view.ready));
    let Some(node) = ready else { return Usage::default() };
    globals.client_at(&node.address, METRICS_DEADLINE).usage().await.unwrap_or_default()
}

fn cluster_views(responses: &[NodeReport]) -> impl Iterator<Item = &Cluster> {
    responses.iter().filter_map(|it| it.cluster.as_ref().ok())
}

/// Returns the labels of the build metric: version, protocol and feature level.
fn build(page: &str) -> Option<String> {
    let line = page.lines().find_map(|line| line.strip_prefix(BUILD))?;
    Some(line.split('}').next()?.replace('"', "").replace(',', ", "))
}

/// Reports the leader's alarms (stoppages), which come with their own description and advice.
fn grants(stoppages: &Result<Vec<Stoppage>, String>) -> Finding {
    match stoppages.as_deref() {
        Ok([]) => pass("the leader grants locks"),
        Ok(all) => {
            let joined =
                |part: fn(&Stoppage) -> &str| all.iter().map(part).collect::<Vec<_>>().join("; ");
            let found = format!("an alarm blocks all grants: {}", joined(|it| &it.detail));
            fail(found, joined(|it| &it.advice))
        }
        Err(why) => warn(
            format!("cannot determine whether the leader grants locks: {why}"),
            "fix the other findings or finish the upgrade, then run the doctor again",
        ),
    }
}

/// Warns if the feature level is pinned. All nodes then run the same release, but the upgrade is
/// incomplete.
async fn level(globals: &GlobalArgs, responses: &[NodeReport]) -> Option<Finding> {
    let view = cluster_views(responses).max_by_key(|it| it.leader_id == Some(it.node_id))?;
    let line = held(&level_of(globals, view).await?)?;
    Some(warn(
        line.trim_end(),
        "while the level is pinned, a rollback is possible and newer features are rejected",
    ))
}

fn disks(responses: &[NodeReport]) -> Finding {
    let nodes = responses.iter().filter(|it| number(&it.page, "oarlock_disk_low") == Some(1));
    let low: Vec<&str> = nodes.map(|it| it.address.as_str()).collect();
    if low.is_empty() {
        return pass("no node reports a full disk");
    }
    warn(
        format!("nearly full: {}", low.join(", ")),
        "a node with a nearly full disk grants no locks as leader; free twice reserve_bytes on \
         that disk",
    )
}

/// Checks for state divergence. Members that applied the same entries can differ only through a
/// disk fault or a bug.
fn states(responses: &[NodeReport]) -> Finding {
    match responses.iter().filter_map(|it| number(&it.page, DIFFERENT)).max() {
        None | Some(0) => pass("no member differs from the leader"),
        Some(count) => fail(
            format!("members whose state differs from the leader's: {count}"),
            "the leader's log lists them; replace them one at a time. If no locks are granted, see \
             \"Members whose states differ\" in docs/operations/backup.md",
        ),
    }
}

/// Returns the addresses of the nodes at which a metric is above zero.
fn reporting(responses: &[NodeReport], metric: &str) -> Option<String> {
    let nodes =
        responses.iter().filter(|it| number(&it.page, metric).is_some_and(|value| value > 0));
    let addresses: Vec<&str> = nodes.map(|it| it.address.as_str()).collect();
    (!addresses.is_empty()).then(|| addresses.join(", "))
}

fn copies(responses: &[NodeReport]) -> Finding {
    match reporting(responses, CONFLICTS) {
        None => pass("no connections from nodes with copied data"),
        Some(nodes) => fail(
            format!("{nodes} rejected a process that runs on a copy of a data directory"),
            "their logs show its node ID and address; stop the copies, and see \"Copied and \
             reverted disks\" in docs/operations/membership.md",
        ),
    }
}

/// A stalled leader steps down within seconds, but its machine still has the fault.
fn commits(responses: &[NodeReport]) -> Finding {
    match reporting(responses, STALLED) {
        None => pass("no leader has stalled"),
        Some(nodes) => warn(
            format!(
                "{nodes} could not commit as leader in the last five minutes, although its heartbeats arrived"
            ),
            "check the MTU of its network, and the disks with `oarlock doctor --config FILE`",
        ),
    }
}

/// Checks that snapshots are being taken. Without them, the log grows until the disk is full.
fn snapshots(responses: &[NodeReport]) -> Finding {
    let unsaved = |it: &Cluster| it.last_log_index.saturating_sub(it.snapshot_index);
    let without = cluster_views(responses).find(|it| unsaved(it) > UNSAVED_WARN_ENTRIES);
    if let Some(node) = without {
        let id = node.node_id;
        let entries = unsaved(node);
        warn(
            format!("node {id} has {entries} log entries since its last snapshot"),
            "unless the node is very busy, snapshots are failing and its log will fill the disk; \
             check its log output and its disk, and restart it",
        )
    } else if let Some(NodeReport { address, .. }) =
        responses.iter().find(|it| number(&it.page, HANGS) == Some(1))
    {
        warn(
            format!("the state store (sled) on {address} is not responding, and is kept in memory"),
            "locks and snapshots still work; restart that node when convenient",
        )
    } else {
        pass("all nodes have a recent snapshot")
    }
}

fn reachable(responses: &[NodeReport]) -> Finding {
    let missed: Vec<(&String, &ProbeError)> =
        responses.iter().filter_map(|it| Some((&it.address, it.cluster.as_ref().err()?))).collect();
    // A node that denies the request has responded.
    let is_denial = |reason: &ProbeError| match reason {
        ProbeError::NeedsToken(_) => true,
        ProbeError::Rejected(problem) => matches!(problem.status, 401 | 403),
        _ => false,
    };
    let silent = missed.iter().filter(|(_, reason)| !is_denial(reason)).count();
    let found = format!("{} of {} nodes respond", responses.len() - silent, responses.len());
    let is_down = |reason: &ProbeError| reason.is_unresponsive() && !is_at_limit(reason);
    let Some((address, reason)) = missed.iter().max_by_key(|(_, reason)| !is_down(reason)) else {
        return pass(found);
    };
    let unresponsive = || {
        let unresponsive: Vec<String> = missed
            .iter()
            .filter(|(_, reason)| is_down(reason))
            .map(|(address, reason)| reason.label(address))
            .collect();
        format!("unreachable: {}", unresponsive.join(", "))
    };
    let (why, advice) = match reason {
        reason if is_at_limit(reason) => (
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
        ProbeError::BadCertificate(why) => (
            format!("{address} is running, but {why}"),
            "issue that node a certificate from this CA for the name in --endpoint (`oarlock pki \
             node`); no restart is needed",
        ),
        ProbeError::NotListening(_) | ProbeError::Unresponsive(_)
            if missed.len() == responses.len() =>
        {
            (unresponsive(), "check --endpoint, and that the nodes are running")
        }
        ProbeError::NotListening(_) | ProbeError::Unresponsive(_)
            if cluster_views(responses).all(|it| !it.ready) =>
        {
            (unresponsive(), NO_LEADER_ADVICE)
        }
        ProbeError::NotListening(_) | ProbeError::Unresponsive(_) => (
            unresponsive(),
            "start those nodes. To replace a lost node, join a new one (`oarlock members add`) and \
             run `oarlock members replace OLD NEW`. Delete removed nodes from --endpoint and \
             OARLOCK_ENDPOINTS",
        ),
    };
    let found = format!("{found}; {why}");
    if missed.len() == responses.len() { fail(found, advice) } else { warn(found, advice) }
}

/// Whether a node responded only that it is overloaded. It serves its status from memory, so the
/// connection limit is the only possible cause.
fn is_at_limit(reason: &ProbeError) -> bool {
    matches!(reason, ProbeError::Unresponsive(why) if ClientError::Unreachable(why.clone()).is_overloaded())
}

fn comma_separated(items: &BTreeSet<impl ToString>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn identity(responses: &[NodeReport]) -> Finding {
    let ids: BTreeSet<&str> =
        cluster_views(responses).filter_map(|it| it.cluster_id.as_deref()).collect();
    match ids.len() {
        0 => fail(
            "no cluster has been bootstrapped",
            "start all initial members, and check their logs",
        ),
        1 => pass(ids.into_iter().collect::<String>()),
        _ => fail(
            format!("{} clusters: {}", ids.len(), comma_separated(&ids)),
            "the endpoints belong to different clusters; correct --endpoint or OARLOCK_ENDPOINTS",
        ),
    }
}

fn leader(responses: &[NodeReport]) -> Finding {
    let leaders: BTreeSet<u64> = cluster_views(responses).filter_map(|it| it.leader_id).collect();
    let unready: Vec<String> =
        cluster_views(responses).filter(|it| !it.ready).map(|it| it.node_id.to_string()).collect();
    // A partitioned node keeps reporting its last known leader.
    let none_is_ready = cluster_views(responses).all(|it| !it.ready);
    let mut ids = leaders.iter();
    match (ids.next(), ids.next()) {
        (Some(_), _) if none_is_ready => fail(
            format!(
                "no responding node is in contact with a leader; last known leader: node {}",
                comma_separated(&leaders)
            ),
            NO_LEADER_ADVICE,
        ),
        (None, _) => fail("no responding node knows a leader", NO_LEADER_ADVICE),
        (Some(_), Some(_)) => warn(
            format!("the nodes report different leaders: {}", comma_separated(&leaders)),
            "an election may be in progress; run the doctor again, and check the network between \
             the nodes if this persists",
        ),
        (Some(leader), None) if unready.is_empty() => pass(format!("node {leader}")),
        (Some(leader), None) => warn(
            format!("node {leader}; not ready: node {}", unready.join(", ")),
            "those nodes have lost contact with the leader or are far behind; check their logs, \
             clocks and network",
        ),
    }
}

fn quorum(responses: &[NodeReport]) -> Finding {
    let age = cluster_views(responses).filter_map(|it| it.quorum_age_ms).min();
    match age {
        None => fail(
            "no responding node is in contact with a quorum",
            "without a quorum, no lock is granted and no lease expires; start the nodes that are \
             down",
        ),
        Some(age) if age > QUORUM_FAIL_MS => fail(
            format!("last contact with a quorum {age} ms ago"),
            "without a quorum, no lock is granted and no lease expires; start the nodes that are \
             down",
        ),
        Some(age) if age > QUORUM_WARN_MS => warn(
            format!("last contact with a quorum {age} ms ago"),
            "the disks or the network may be slow; run `oarlock doctor --config FILE` on each host",
        ),
        Some(age) => pass(format!("last contact with a quorum {age} ms ago")),
    }
}

fn members(responses: &[NodeReport]) -> Finding {
    // Prefer the leader, which tracks replication lag. Any node can list the members.
    let leads = cluster_views(responses).find(|it| it.leader_id == Some(it.node_id));
    let Some(view) = leads.or_else(|| cluster_views(responses).next()) else {
        return fail("unknown", "no node responds");
    };
    let voters = view.members.iter().filter(|member| member.voter).count();
    let learners = view.members.len() - voters;
    let behind: Vec<String> = view
        .members
        .iter()
        .filter(|member| member.lag_entries.is_some_and(|lag| lag > LAG_WARN_ENTRIES))
        .map(|member| format!("node {}", member.id))
        .collect();
    let found = format!("{voters} voters, {learners} learners");
    if voters < 3 {
        warn(
            found,
            "the cluster cannot survive the loss of a voter; add members until there are three \
             voters",
        )
    } else if voters % 2 == 0 {
        warn(
            found,
            "an even number of voters tolerates no more failures than one voter fewer; add a voter",
        )
    } else if behind.is_empty() {
        pass(found)
    } else {
        warn(
            format!("{found}; far behind: {}", behind.join(", ")),
            "check that those nodes are running, and that their disks and network keep up",
        )
    }
}

fn builds(responses: &[NodeReport]) -> Finding {
    let mut builds: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for node in responses {
        if let (Some(build), Ok(cluster)) = (build(&node.page), &node.cluster) {
            builds.entry(build).or_default().insert(cluster.node_id);
        }
    }
    let unresponsive = responses.iter().any(|it| it.cluster.is_ok() && build(&it.page).is_none());
    let named = builds.iter().map(|(build, nodes)| {
        let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
        if builds.len() == 1 {
            build.clone()
        } else {
            format!("node {}: {build}", nodes.join(", "))
        }
    });
    let list = named.collect::<Vec<_>>().join("; ");
    match builds.len() {
        _ if unresponsive => warn(
            list,
            "a node does not report its version; use an access token with the `inspect` \
             permission, use its admin_address as the endpoint, or upgrade it",
        ),
        1 => pass(list),
        _ => warn(list, "finish the upgrade; mixed releases should run for hours, not days"),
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
        let page = "# EOF\noarlock_build{version=\"1\",protocol=\"3\"} 1\n";
        NodeReport {
            address: format!("n{node_id}:7400"),
            cluster: Ok(cluster),
            page: page.to_owned(),
        }
    }

    fn unresponsive() -> NodeReport {
        failed_with(ProbeError::Unresponsive("no answer".to_owned()))
    }

    fn failed_with(reason: ProbeError) -> NodeReport {
        let (address, cluster) = ("gone:7400".to_owned(), Err(reason));
        NodeReport { address, cluster, page: String::new() }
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
        let page = "# TYPE oarlock_members_different gauge\noarlock_members_different 2\n";
        let other = NodeReport { page: page.to_owned(), ..node(1, |_| ()) };
        assert_eq!(checked(states, &[node(2, |_| ()), other]), Verdict::Fail);
        assert_eq!(checked(states, &[node(1, |_| ()), node(2, |_| ())]), Verdict::Pass);
        let reports = |metric| NodeReport { page: format!("{metric} 1"), ..node(1, |_| ()) };
        assert_eq!(checked(copies, &[node(2, |_| ()), reports(CONFLICTS)]), Verdict::Fail);
        assert_eq!(checked(commits, &[node(2, |_| ()), reports(STALLED)]), Verdict::Warn);
        let grown = node(1, |it| it.last_log_index = 600_000);
        assert_eq!(checked(snapshots, &[grown]), Verdict::Warn);
        let hung = NodeReport { page: format!("{HANGS} 1"), ..node(1, |_| ()) };
        assert_eq!(checked(snapshots, &[node(2, |_| ()), hung]), Verdict::Warn);
        let upgraded = NodeReport { page: format!("{BUILD}version=2}} 1"), ..node(2, |_| ()) };
        let mixed = builds(&[node(1, |_| ()), upgraded, node(3, |_| ())]);
        let found = "node 1, 3: version=1, protocol=3; node 2: version=2";
        assert_eq!((mixed.verdict, mixed.found.as_str()), (Verdict::Warn, found));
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
