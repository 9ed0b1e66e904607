//! Checks a running cluster: which nodes answer, and whether they agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use oarlock_client::wire::{Cluster, Stoppage};

use super::metrics::number;
use super::{Check, Finding, dates, fail, limits, pass, warn};
use crate::cli::cluster::diagnosis::{self, CLEAR_ADVICE, NoAnswer};
use crate::cli::cluster::feature_level::{held, level_of};
use crate::cli::cluster::global_args::{TOKEN_ADVICE, Target};
use crate::cli::output::rejection::TLS_ADVICE;

/// Longest time for the metrics of a node; all nodes are asked at once.
const METRICS_DEADLINE: Duration = Duration::from_secs(3);

const NO_LEADER_ADVICE: &str = "a majority of the voters must run and reach each other: start what is down; if a majority is \
                                lost for good, see `oarlock restore --help`";
/// A majority answers its leader several times a second.
const QUORUM_WARN_MS: u64 = 2_000;
/// After this time another node would lead if there were a majority.
const QUORUM_FAIL_MS: u64 = 10_000;
/// A member that is this far behind is down, or will need a snapshot.
const LAG_WARN_ENTRIES: u64 = 10_000;

/// Ten times the usual distance between two snapshots. As `OarlockNoSnapshot` in `cluster/alerts.yml`.
const UNSAVED_WARN_ENTRIES: u64 = 500_000;

/// The metric that names the version of a node.
const BUILD: &str = "oarlock_build{";
/// The metric of a leader that counts members with another state.
const DIFFERENT: &str = "oarlock_members_different";
/// The metric that counts members for which a node rejected a process with copied data.
const CONFLICTS: &str = "oarlock_peer_conflicts";
/// The metric that is 1 if a node recently could not commit as leader.
const STALLED: &str = "oarlock_commit_stalled";
/// The metric that is 1 if the view of the state hangs.
const HANGS: &str = "oarlock_view_hangs";

/// The answers of one address.
struct NodeAnswer {
    address: String,
    cluster: Result<Cluster, NoAnswer>,
    /// The page of metrics; empty if the node does not show them here.
    page: String,
}

pub(super) async fn examine(target: &Target) -> Vec<Check> {
    let mut asked = ask(target, target.addresses()).await;
    // Members that are missing from the endpoints are asked at the address that they advertise.
    let named: BTreeSet<u64> = answers(&asked).map(|it| it.node_id).collect();
    let known: BTreeMap<u64, String> = answers(&asked)
        .flat_map(|it| it.members.iter().map(|member| (member.id, member.api_address.clone())))
        .collect();
    let more = known
        .into_iter()
        .filter(|(id, _)| !named.contains(id))
        .map(|(_, address)| address)
        .filter(|address| asked.iter().all(|it| it.address != *address))
        .collect();
    asked.extend(ask(target, more).await);

    let reachable = reachable(&asked).named("reachable");
    if answers(&asked).next().is_none() {
        return vec![reachable];
    }
    let views = || asked.iter().filter_map(|it| Some((it, it.cluster.as_ref().ok()?)));
    let (stoppages, date) = tokio::join!(
        diagnosis::stoppages(target, views().map(|(it, view)| (it.address.as_str(), view))),
        dates::examine(views().map(|(it, _)| it.address.as_str()).collect(), target.speaks_tls())
    );
    let mut checks = vec![
        reachable,
        identity(&asked).named("cluster"),
        leader(&asked).named("leader"),
        quorum(&asked).named("quorum"),
        grants(&stoppages).named("grants"),
        commits(&asked).named("commits"),
        members(&asked).named("members"),
        copies(&asked).named("copies"),
        states(&asked).named("states"),
        disks(&asked).named("disks"),
        snapshots(&asked).named("snapshots"),
        builds(&asked).named("builds"),
    ];
    checks.extend(level(target, &asked).await.map(|it| it.named("level")));
    checks.extend(date.map(|it| it.named("date")));
    let pages: Vec<_> = views().map(|(it, view)| (view.node_id, it.page.as_str())).collect();
    checks.extend(limits::examine(&pages));
    checks
}

async fn ask(target: &Target, addresses: Vec<String>) -> Vec<NodeAnswer> {
    let asking = addresses.into_iter().map(|address| async {
        let cluster = diagnosis::ask(target, &address).await;
        let page = match &cluster {
            Ok(_) => target.client_at(&address, METRICS_DEADLINE).metrics().await.ok(),
            Err(_) => None,
        };
        NodeAnswer { address, cluster, page: page.unwrap_or_default() }
    });
    join_all(asking).await
}

fn answers(asked: &[NodeAnswer]) -> impl Iterator<Item = &Cluster> {
    asked.iter().filter_map(|it| it.cluster.as_ref().ok())
}

/// The labels of a build: version, protocol, level.
fn build(page: &str) -> Option<String> {
    let line = page.lines().find_map(|line| line.strip_prefix(BUILD))?;
    Some(line.split('}').next()?.replace('"', "").replace(',', ", "))
}

/// Whether the leader grants locks. It names its reasons itself.
fn grants(stoppages: &Result<Vec<Stoppage>, String>) -> Finding {
    match stoppages.as_deref() {
        Ok([]) => pass("the leader grants locks"),
        Ok(all) => {
            let joined =
                |part: fn(&Stoppage) -> &str| all.iter().map(part).collect::<Vec<_>>().join("; ");
            let found = format!("the leader refuses to grant: {}", joined(|it| &it.detail));
            fail(found, joined(|it| &it.advice))
        }
        Err(why) => warn(
            format!("it is unknown whether the leader grants locks: {why}"),
            "mend the other findings or finish the upgrade, and look again",
        ),
    }
}

/// Warns while an operator holds the behaviour level. The builds are equal then, and the upgrade is not finished.
async fn level(target: &Target, asked: &[NodeAnswer]) -> Option<Finding> {
    let view = answers(asked).max_by_key(|it| it.leader_id == Some(it.node_id))?;
    let line = held(&level_of(target, view).await?)?;
    Some(warn(line.trim_end(), "until then the way back is open, and newer features are refused"))
}

fn disks(asked: &[NodeAnswer]) -> Finding {
    let nodes = asked.iter().filter(|it| number(&it.page, "oarlock_disk_low") == Some(1));
    let low: Vec<&str> = nodes.map(|it| it.address.as_str()).collect();
    if low.is_empty() {
        return pass("no node reports a full disk");
    }
    warn(
        format!("nearly full: {}", low.join(", ")),
        "as a leader such a node grants nothing: free twice reserve_bytes on its disk",
    )
}

/// Members that applied the same entries have the same state, unless a disk or a build was wrong.
fn states(asked: &[NodeAnswer]) -> Finding {
    match asked.iter().filter_map(|it| number(&it.page, DIFFERENT)).max() {
        None | Some(0) => pass("no member differs from the leader"),
        Some(count) => fail(
            format!("{count} members have another state than the leader"),
            "the log of the leader names them: replace them one by one; if it grants nothing, see `Members \
             whose states differ` in docs/backup.md",
        ),
    }
}

/// Returns the addresses of the nodes at which a metric is above zero.
fn reporting(asked: &[NodeAnswer], metric: &str) -> Option<String> {
    let nodes = asked.iter().filter(|it| number(&it.page, metric).is_some_and(|value| value > 0));
    let addresses: Vec<&str> = nodes.map(|it| it.address.as_str()).collect();
    (!addresses.is_empty()).then(|| addresses.join(", "))
}

fn copies(asked: &[NodeAnswer]) -> Finding {
    match reporting(asked, CONFLICTS) {
        None => pass("no process with copied data connects"),
        Some(nodes) => fail(
            format!("{nodes} rejected a process that runs on a copy of a data directory"),
            "their logs name its member id and address: stop the copies, and see `Copied and reverted disks` in \
             docs/members.md",
        ),
    }
}

/// A stalled leader steps down within seconds, but its machine still has the fault.
fn commits(asked: &[NodeAnswer]) -> Finding {
    match reporting(asked, STALLED) {
        None => pass("no leader has stalled"),
        Some(nodes) => warn(
            format!(
                "{nodes} could not commit as leader in the last five minutes, although its heartbeats arrived"
            ),
            "check the MTU of its network, and the disks with `oarlock doctor --config FILE`",
        ),
    }
}

/// Without snapshots the log of a node grows until its disk is full.
fn snapshots(asked: &[NodeAnswer]) -> Finding {
    let unsaved = |it: &Cluster| it.last_log_index.saturating_sub(it.snapshot_index);
    let without = answers(asked).find(|it| unsaved(it) > UNSAVED_WARN_ENTRIES);
    if let Some(node) = without {
        let id = node.node_id;
        let entries = unsaved(node);
        warn(
            format!("node {id} has {entries} log entries since its newest snapshot"),
            "unless it is very busy, its log grows until the disk is full: look at its log and its disk, and restart it",
        )
    } else if let Some(NodeAnswer { address, .. }) =
        asked.iter().find(|it| number(&it.page, HANGS) == Some(1))
    {
        warn(
            format!("sled hangs on {address}, so it keeps the view of its state in memory"),
            "locks and snapshots go on: restart that node when it suits you",
        )
    } else {
        pass("no log goes far beyond the newest snapshot")
    }
}

fn reachable(asked: &[NodeAnswer]) -> Finding {
    let missed: Vec<(&String, &NoAnswer)> =
        asked.iter().filter_map(|it| Some((&it.address, it.cluster.as_ref().err()?))).collect();
    let found = format!("{} of {} nodes answer", asked.len() - missed.len(), asked.len());
    let Some((address, reason)) = missed.iter().max_by_key(|(_, reason)| !reason.is_silence())
    else {
        return pass(found);
    };
    let silent = || {
        let silent: Vec<&str> = missed
            .iter()
            .filter(|(_, reason)| reason.is_silence())
            .map(|(address, _)| address.as_str())
            .collect();
        format!("silent: {}", silent.join(", "))
    };
    let (why, advice) = match reason {
        NoAnswer::NeedsToken(_) => (format!("{address} asks for a token"), TOKEN_ADVICE),
        NoAnswer::Refused(problem) => {
            (format!("{address}: {}", problem.detail), "use a token with the right `inspect`")
        }
        NoAnswer::SpeaksTls => (format!("{address} speaks TLS"), TLS_ADVICE),
        NoAnswer::SpeaksClear => (format!("{address} does not speak TLS"), CLEAR_ADVICE),
        NoAnswer::BadCertificate(why) => (
            format!("{address} runs, and {why}"),
            "give that node a certificate of this authority for the name in --endpoint (`oarlock pki node`); it \
             is used without a restart",
        ),
        NoAnswer::Gone(_) | NoAnswer::Silent(_) if missed.len() == asked.len() => {
            (silent(), "check --endpoint, and whether the nodes run")
        }
        NoAnswer::Gone(_) | NoAnswer::Silent(_) if answers(asked).all(|it| !it.ready) => {
            (silent(), NO_LEADER_ADVICE)
        }
        NoAnswer::Gone(_) | NoAnswer::Silent(_) => (
            silent(),
            "start those nodes; for one that is lost, let a new machine join (`oarlock members add`) and run `oarlock \
             members replace OLD NEW`; take removed ones out of --endpoint and OARLOCK_ENDPOINTS",
        ),
    };
    let found = format!("{found}; {why}");
    if missed.len() == asked.len() { fail(found, advice) } else { warn(found, advice) }
}

fn identity(asked: &[NodeAnswer]) -> Finding {
    let ids: BTreeSet<&str> = answers(asked).filter_map(|it| it.cluster_id.as_deref()).collect();
    match ids.len() {
        0 => fail("no cluster was formed", "start all first members: see their logs"),
        1 => pass(ids.into_iter().collect::<String>()),
        _ => fail(
            format!("{} clusters: {ids:?}", ids.len()),
            "the endpoints belong to different clusters: correct them",
        ),
    }
}

fn leader(asked: &[NodeAnswer]) -> Finding {
    let leaders: BTreeSet<u64> = answers(asked).filter_map(|it| it.leader_id).collect();
    let unready: Vec<String> =
        answers(asked).filter(|it| !it.ready).map(|it| it.node_id.to_string()).collect();
    // A node that is cut off keeps naming the last leader that it knew.
    let none_is_ready = answers(asked).all(|it| !it.ready);
    let mut ids = leaders.iter();
    match (ids.next(), ids.next()) {
        (Some(_), _) if none_is_ready => fail(
            format!("no node is in touch with a leader; the last that they knew: {leaders:?}"),
            NO_LEADER_ADVICE,
        ),
        (None, _) => fail("there is no leader", NO_LEADER_ADVICE),
        (Some(_), Some(_)) => warn(
            format!("the nodes name different ones: {leaders:?}"),
            "an election may be under way: look again; else look at the network between them",
        ),
        (Some(leader), None) if unready.is_empty() => pass(format!("node {leader}")),
        (Some(leader), None) => warn(
            format!("node {leader}, and not ready: node {}", unready.join(", ")),
            "they are out of touch or far behind: look at their logs, clocks and network",
        ),
    }
}

fn quorum(asked: &[NodeAnswer]) -> Finding {
    let age = answers(asked).filter_map(|it| it.quorum_age_ms).min();
    match age {
        None => fail(
            "no node knows of a majority",
            "until a majority is back nothing is granted, and no lease ends: start what is down",
        ),
        Some(age) if age > QUORUM_FAIL_MS => fail(
            format!("a majority answered {age} ms ago"),
            "until a majority is back nothing is granted, and no lease ends: start what is down",
        ),
        Some(age) if age > QUORUM_WARN_MS => warn(
            format!("a majority answered {age} ms ago"),
            "slow disks or a slow network: see `oarlock doctor --config` on the machines",
        ),
        Some(age) => pass(format!("a majority answered {age} ms ago")),
    }
}

fn members(asked: &[NodeAnswer]) -> Finding {
    // The leader knows how far the others are behind. Every node knows the members.
    let leads = answers(asked).find(|it| it.leader_id == Some(it.node_id));
    let Some(view) = leads.or_else(|| answers(asked).next()) else {
        return fail("unknown", "no node answers");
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
        warn(found, "the loss of one stops the cluster: add members up to three")
    } else if voters % 2 == 0 {
        warn(found, "an even number survives no more losses than one less: add one")
    } else if behind.is_empty() {
        pass(found)
    } else {
        warn(format!("{found}; far behind: {}", behind.join(", ")), "are they up, and fast?")
    }
}

fn builds(asked: &[NodeAnswer]) -> Finding {
    let mut builds: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for node in asked {
        if let (Some(build), Ok(cluster)) = (build(&node.page), &node.cluster) {
            builds.entry(build).or_default().insert(cluster.node_id);
        }
    }
    let silent = asked.iter().any(|it| it.cluster.is_ok() && build(&it.page).is_none());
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
        _ if silent => warn(
            list,
            "a node does not tell what it is: give the token the right inspect, ask where its metrics are \
             (admin_address), or upgrade it",
        ),
        1 => pass(list),
        _ => warn(list, "finish the upgrade: nodes of different builds are for hours, not days"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::doctor::Verdict;

    fn node(node_id: u64, change: impl FnOnce(&mut Cluster)) -> NodeAnswer {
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
        NodeAnswer {
            address: format!("n{node_id}:7400"),
            cluster: Ok(cluster),
            page: page.to_owned(),
        }
    }

    fn silent() -> NodeAnswer {
        unheard(NoAnswer::Silent("no answer".to_owned()))
    }

    fn unheard(reason: NoAnswer) -> NodeAnswer {
        let (address, cluster) = ("gone:7400".to_owned(), Err(reason));
        NodeAnswer { address, cluster, page: String::new() }
    }

    #[test]
    fn a_healthy_cluster_passes_everything() {
        let asked: Vec<NodeAnswer> = (1..=3).map(|id| node(id, |_| ())).collect();
        let all =
            [reachable, identity, leader, quorum, commits, members, copies, snapshots, builds];
        for finding in all.map(|check| check(&asked)) {
            assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
        }
        assert_eq!(builds(&asked).found, "version=1, protocol=3");
    }

    #[test]
    fn what_is_wrong_is_found() {
        let judged =
            |check: fn(&[NodeAnswer]) -> Finding, asked: &[NodeAnswer]| check(asked).verdict;
        assert_eq!(judged(reachable, &[silent()]), Verdict::Fail);
        assert_eq!(judged(reachable, &[node(1, |_| ()), silent()]), Verdict::Warn);
        for (reason, advice) in [
            (NoAnswer::NeedsToken(String::new()), "--token-file"),
            (NoAnswer::SpeaksTls, "--ca"),
            (NoAnswer::BadCertificate("its certificate has expired".to_owned()), "pki node"),
        ] {
            let finding = reachable(&[silent(), unheard(reason)]);
            assert!(finding.advice.as_ref().is_some_and(|it| it.contains(advice)), "{finding:?}");
        }
        let stranger = node(2, |it| it.cluster_id = Some("d".to_owned()));
        assert_eq!(judged(identity, &[node(1, |_| ()), stranger]), Verdict::Fail);
        assert_eq!(judged(leader, &[node(1, |it| it.leader_id = None)]), Verdict::Fail);
        let other = node(2, |it| it.leader_id = Some(2));
        assert_eq!(judged(leader, &[node(1, |_| ()), other]), Verdict::Warn);
        assert_eq!(judged(leader, &[node(1, |it| it.ready = false)]), Verdict::Fail);
        let lost = [node(1, |_| ()), node(2, |it| it.ready = false)];
        assert_eq!(judged(leader, &lost), Verdict::Warn);
        assert_eq!(judged(quorum, &[node(1, |it| it.quorum_age_ms = None)]), Verdict::Fail);
        assert_eq!(judged(quorum, &[node(1, |it| it.quorum_age_ms = Some(9_000))]), Verdict::Warn);
        assert_eq!(judged(quorum, &[node(1, |it| it.quorum_age_ms = Some(90_000))]), Verdict::Fail);
        assert_eq!(judged(members, &[node(1, |it| it.members.truncate(2))]), Verdict::Warn);
        let behind = node(1, |it| it.members[2].lag_entries = Some(20_000));
        assert_eq!(judged(members, &[behind]), Verdict::Warn);
        let page = "# TYPE oarlock_members_different gauge\noarlock_members_different 2\n";
        let other = NodeAnswer { page: page.to_owned(), ..node(1, |_| ()) };
        assert_eq!(judged(states, &[node(2, |_| ()), other]), Verdict::Fail);
        assert_eq!(judged(states, &[node(1, |_| ()), node(2, |_| ())]), Verdict::Pass);
        let reports = |metric| NodeAnswer { page: format!("{metric} 1"), ..node(1, |_| ()) };
        assert_eq!(judged(copies, &[node(2, |_| ()), reports(CONFLICTS)]), Verdict::Fail);
        assert_eq!(judged(commits, &[node(2, |_| ()), reports(STALLED)]), Verdict::Warn);
        let grown = node(1, |it| it.last_log_index = 600_000);
        assert_eq!(judged(snapshots, &[grown]), Verdict::Warn);
        let hung = NodeAnswer { page: format!("{HANGS} 1"), ..node(1, |_| ()) };
        assert_eq!(judged(snapshots, &[node(2, |_| ()), hung]), Verdict::Warn);
        let upgraded = NodeAnswer { page: format!("{BUILD}version=2}} 1"), ..node(2, |_| ()) };
        let mixed = builds(&[node(1, |_| ()), upgraded, node(3, |_| ())]);
        let found = "node 1, 3: version=1, protocol=3; node 2: version=2";
        assert_eq!((mixed.verdict, mixed.found.as_str()), (Verdict::Warn, found));
    }

    #[test]
    fn the_advice_for_a_silent_node_is_one_that_the_cluster_takes() {
        let advice = |ready| reachable(&[node(1, |it| it.ready = ready), silent()]).advice;
        assert!(advice(true).is_some_and(|it| it.contains("members replace")));
        assert!(advice(false).is_some_and(|it| it.contains("restore") && !it.contains("members")));
        assert_eq!(grants(&Err("no answer".to_owned())).verdict, Verdict::Warn);
    }
}
