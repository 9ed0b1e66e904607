//! Checks a running cluster: leadership, quorum, and agreement between the nodes.

use std::collections::BTreeSet;

use oarlock_client::wire::{Comparison, Stoppage, Usage};
use oarlock_service::restore::RESTORE_KEY;

use super::reachability::{START_VOTERS_ADVICE, reachable};
use super::reports::{
    self, DETAILS_DEADLINE, NodeReport, best_view, cluster_views, comma_separated, member_ids,
};
use super::{Check, Finding, Verdict, clock_skew, fail, metric_alerts, network, nodes, pass, warn};
use crate::cli::cluster::diagnosis;
use crate::cli::cluster::diagnosis::{NO_LEADER, is_leader};
use crate::cli::cluster::feature_level::{held, level_at};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::cluster_admin::cluster_survey::{ClusterSurvey, Mixup};
use crate::cli::commands::cluster_admin::member_health::{self, MemberHealth};
use crate::cli::commands::cluster_admin::node_reports::best_response;

const ASK_LEADER_ADVICE: &str =
    "only the leader knows this; see the checks `reachable` and `leader`";

/// The checks whose data comes from the leader.
const LEADER_CHECKS: [&str; 3] = ["grants", "states", "quotas"];

/// Age of the last quorum contact that causes a warning. A healthy leader has several per second.
const QUORUM_WARN_MS: u64 = 2_000;
/// Age of the last quorum contact that is a failure. With a quorum, another node would have been
/// elected by then.
const QUORUM_FAIL_MS: u64 = 10_000;
/// Replication lag that causes a warning. Such a member is down or will need a snapshot.
const LAG_WARN_ENTRIES: u64 = 10_000;

/// Age of a comparison of states that causes a warning. The leader repeats it every 5 s.
const COMPARISON_WARN_MS: u64 = 30_000;

/// Queries the nodes of a running cluster, and checks what they report.
pub(super) async fn examine(globals: &GlobalArgs) -> Vec<Check> {
    let (reports, mut survey) = tokio::join!(reports::fetch(globals), ClusterSurvey::take(globals));
    for report in &reports {
        if let Ok(status) = &report.cluster {
            survey.add_status(&report.address, status);
        }
    }

    // The other checks need the status of at least one node. A mixup can be why there is none.
    let mut checks = vec![reachable(&reports).named("reachable")];
    if cluster_views(&reports).next().is_none() {
        if survey.mixup().is_some() {
            checks.push(identity(&survey).named("cluster"));
        }
        return checks;
    }

    let mut views = Vec::new();
    for report in &reports {
        if let Ok(view) = &report.cluster {
            views.push((report.address.as_str(), view));
        }
    }
    let (usage, alarms, clocks, level, restore) = tokio::join!(
        usage(globals, &reports),
        diagnosis::stoppages(globals, views.iter().copied()),
        clocks(globals, &reports),
        level(globals, &reports),
        restore_freeze(globals, &reports),
    );

    checks.extend([
        identity(&survey).named("cluster"),
        leader(&reports).named("leader"),
        quorum(&reports).named("quorum"),
        grants(&alarms).named("grants"),
        members(&reports).named("members"),
        states(&reports).named("states"),
    ]);
    checks.extend(restore.map(|finding| finding.named("restore")));
    checks.extend(network::examine(&reports));
    checks.extend(nodes::examine(&reports));
    checks.extend(level.map(|finding| finding.named("level")));
    checks.push(clocks.named("date"));
    checks.extend(metric_alerts::examine(&reports, usage.as_ref()));

    // Without a leader, the warnings of these checks have one cause, and so share a line.
    if !cluster_views(&reports).any(|view| view.ready) {
        for Check { check, finding } in &mut checks {
            if LEADER_CHECKS.contains(check) && finding.verdict == Verdict::Warn {
                *finding = warn(format!("not checked: {NO_LEADER}"), "see the check `leader`");
            }
        }
    }
    checks
}

/// Fetches the usage by identity from a ready node. Returns `None` if there is none, or if the node
/// does not report it.
async fn usage(globals: &GlobalArgs, reports: &[NodeReport]) -> Option<Usage> {
    let node =
        reports.iter().find(|report| report.cluster.as_ref().is_ok_and(|view| view.ready))?;
    globals.client_at(&node.address, DETAILS_DEADLINE).usage().await.ok()
}

async fn clocks(globals: &GlobalArgs, reports: &[NodeReport]) -> Finding {
    if !globals.is_direct() {
        return warn(
            "not checked: the clocks of the nodes cannot be read through a proxy or gateway",
            "run the doctor on a host that reaches the nodes directly",
        );
    }
    let responding = reports.iter().filter(|report| report.cluster.is_ok());
    let addresses = responding.map(|report| report.address.as_str()).collect();
    let finding = clock_skew::examine(addresses, globals.uses_tls()).await;
    reports::unless_incomplete(finding, reports, |report| report.leads_to_one_node)
}

/// Checks that all nodes belong to one bootstrapped cluster.
fn identity(survey: &ClusterSurvey) -> Finding {
    if let Some(Mixup { found, advice }) = survey.mixup() {
        return fail(found, advice);
    }
    match survey.cluster_id() {
        Some(cluster_id) => pass(cluster_id),
        None => fail(
            "no cluster has been bootstrapped",
            "start all initial members, and check their logs",
        ),
    }
}

/// Checks that all nodes follow the same leader, and are in contact with it.
fn leader(reports: &[NodeReport]) -> Finding {
    let leader_ids: BTreeSet<u64> =
        cluster_views(reports).filter_map(|view| view.leader_id).collect();
    let Some(leader_id) = leader_ids.first() else {
        return fail("no responding node knows a leader", advice_without_leader(reports));
    };

    // A partitioned node keeps reporting its last known leader. Only a node that is `ready` is in
    // contact with one.
    if !cluster_views(reports).any(|view| view.ready) {
        let observation = format!(
            "no responding node is in contact with a leader; last known leader: node {}",
            comma_separated(&leader_ids)
        );
        return fail(observation, advice_without_leader(reports));
    }
    if leader_ids.len() > 1 {
        let opinions: Vec<String> = cluster_views(reports)
            .filter_map(|view| Some(format!("node {} names {}", view.node_id, view.leader_id?)))
            .collect();
        return warn(
            format!("the nodes report different leaders: {}", opinions.join(", ")),
            "an election may be in progress; run the doctor again, and see the check `links` if \
             this persists",
        );
    }

    let unready_ids: Vec<String> = cluster_views(reports)
        .filter(|view| !view.ready)
        .map(|view| view.node_id.to_string())
        .collect();
    if !unready_ids.is_empty() {
        return warn(
            format!("node {leader_id}; not ready: node {}", unready_ids.join(", ")),
            "those nodes have lost contact with the leader or are far behind; see the check `links`, \
             and their logs",
        );
    }
    pass(format!("node {leader_id}"))
}

/// Returns the most likely remedy for a cluster without a working leader.
fn advice_without_leader(reports: &[NodeReport]) -> &'static str {
    if best_view(reports)
        .is_some_and(|view| member_health::hung_disks_prevent_quorum(&view.members, reports))
    {
        return "too many disks are hung for a quorum; see the check `disks`";
    }
    if nodes::has_stalled_leader(reports) {
        return "the leader cannot commit; see the check `commits`";
    }

    let members = best_view(reports).into_iter().flat_map(|view| &view.members);
    let (responding, missing): (Vec<_>, Vec<_>) = members
        .filter(|member| member.voter)
        .partition(|voter| cluster_views(reports).any(|view| view.node_id == voter.id));
    if responding.len() > missing.len() {
        return "a majority of the voters is running; see the check `links`, and their logs";
    }
    START_VOTERS_ADVICE
}

/// Checks the most recent contact of any node with a quorum.
fn quorum(reports: &[NodeReport]) -> Finding {
    let Some(age_ms) = cluster_views(reports).filter_map(|view| view.quorum_age_ms).min() else {
        return fail(
            "no responding node is in contact with a quorum",
            advice_without_leader(reports),
        );
    };

    let observation = format!("last contact with a quorum {age_ms} ms ago");
    if age_ms > QUORUM_FAIL_MS {
        fail(observation, advice_without_leader(reports))
    } else if age_ms > QUORUM_WARN_MS {
        warn(
            observation,
            "the disks or the network may be slow; run `oarlock doctor --config FILE` on each host",
        )
    } else {
        pass(observation)
    }
}

/// Warns if the freeze of a restore blocks all grants. A caller that may not list it gets no finding.
async fn restore_freeze(globals: &GlobalArgs, reports: &[NodeReport]) -> Option<Finding> {
    let (report, _) = best_response(reports).filter(|(_, status)| status.ready)?;
    let listing = globals.client_at(&report.address, DETAILS_DEADLINE).freezes("").await.ok()?;
    listing.freezes.iter().any(|freeze| freeze.metadata.contains_key(RESTORE_KEY)).then(|| {
        warn(
            "the cluster was restored, and grants no lock yet",
            "make sure that the jobs of the old cluster have ended, and run `oarlock thaw --restore`",
        )
    })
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
            "fix the other findings, then run the doctor again",
        ),
    }
}

/// Checks the health and the replication lag of all members, and the number of voters.
fn members(reports: &[NodeReport]) -> Finding {
    let Some(view) = best_view(reports) else { return fail("unknown", "no node responds") };

    let voters = view.members.iter().filter(|member| member.voter).count();
    let learners = view.members.len() - voters;
    let summary = format!("{voters} voters, {learners} learners");

    let mut faults = Vec::new();
    for MemberHealth { node_id, detail, .. } in member_health::judge(&view.members, reports, &[]) {
        faults.extend(detail.map(|mark| format!("node {node_id}: {mark}")));
    }
    if !faults.is_empty() {
        return warn(
            format!("{summary}; {}", faults.join("; ")),
            "stop no other voter until those nodes have recovered; see the checks `reachable`, \
             `links` and `disks`, and their logs",
        );
    }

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

    // Only the leader tracks the lag.
    if !is_leader(view) {
        return warn(format!("{summary}; their lag was not checked"), ASK_LEADER_ADVICE);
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

/// Checks for state divergence. Members that applied the same entries can differ only through a
/// disk fault or a bug.
fn states(reports: &[NodeReport]) -> Finding {
    let comparisons = comparisons_of_leader(reports);
    let nodes_where = |condition: fn(&Comparison) -> bool| -> BTreeSet<u64> {
        let voters = comparisons.into_iter().flatten();
        voters.filter(|voter| condition(voter)).map(|voter| voter.node_id).collect()
    };

    // `comparisons` has the result of the leader's latest comparison with each voter.
    let different = nodes_where(|voter| voter.differs);
    if !different.is_empty() {
        let members = comma_separated(&different);
        return fail(
            format!("members whose state differs from the leader's: node {members}"),
            "replace them one at a time. If no locks are granted, see \"Members whose states \
             differ\" in docs/operations/backup.md",
        );
    }

    if comparisons.is_none() {
        return warn(
            "not checked: no leader reports when it has compared the states",
            "see the checks `reachable` and `leader`",
        );
    }
    let uncompared = nodes_where(|voter| voter.age_ms.is_none_or(|age| age > COMPARISON_WARN_MS));
    if !uncompared.is_empty() {
        return warn(
            format!(
                "not checked: the leader has not compared its state with node {} in the last {} s",
                comma_separated(&uncompared),
                COMPARISON_WARN_MS / 1_000
            ),
            "this is normal for a few seconds after an election or a promotion; otherwise, see the \
             checks `links` and `members`",
        );
    }
    if member_ids(reports).len() == 1 {
        return pass("there is no other member to compare");
    }
    pass("no voter differs from the leader")
}

fn comparisons_of_leader(reports: &[NodeReport]) -> Option<&Vec<Comparison>> {
    let leader = best_view(reports).filter(|view| is_leader(view))?;
    let mut all_diagnostics = reports.iter().filter_map(|report| report.diagnostics.as_ref());
    all_diagnostics.find(|diagnostics| diagnostics.node_id == leader.node_id)?.comparisons.as_ref()
}

/// Warns if the feature level is pinned. All nodes then run the same release, but the upgrade is
/// incomplete. Otherwise, there is no finding.
async fn level(globals: &GlobalArgs, reports: &[NodeReport]) -> Option<Finding> {
    let (report, _) = best_response(reports)?;
    let Some(level) = level_at(globals, &report.address).await else {
        return Some(warn(
            "not checked: cannot read the feature level",
            "fix the other findings, then run the doctor again",
        ));
    };

    let pin_notice = held(&level)?;
    Some(warn(
        pin_notice.trim_end(),
        "while the level is pinned, a rollback is possible and newer features are rejected",
    ))
}

#[cfg(test)]
mod tests {
    use oarlock_client::wire::Diagnostics;

    use super::super::reports::tests::node;
    use super::*;
    use crate::cli::commands::cluster_admin::node_reports::tests::with_hung_disk;

    #[test]
    fn hung_disks_of_quorum_are_the_advice_without_leader() {
        let reports = [1, 2].map(|id| with_hung_disk(node(id, |view| view.ready = false)));
        assert!(advice_without_leader(&reports).contains("`disks`"));
        assert!(members(&reports).found.contains("node 2: disk hung"));
    }

    #[test]
    fn healthy_cluster_passes_all_checks() {
        let responses: Vec<NodeReport> = (1..=3).map(|id| node(id, |_| ())).collect();
        for finding in [reachable, leader, quorum, members].map(|check| check(&responses)) {
            assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
        }
    }

    #[test]
    fn each_cluster_fault_gets_expected_verdict() {
        let checked = |check: fn(&[NodeReport]) -> Finding, responses: &[NodeReport]| {
            check(responses).verdict
        };
        assert_eq!(identity(&ClusterSurvey::default()).verdict, Verdict::Fail);
        assert_eq!(checked(leader, &[node(1, |status| status.leader_id = None)]), Verdict::Fail);
        let other = node(2, |status| status.leader_id = Some(2));
        assert_eq!(checked(leader, &[node(1, |_| ()), other]), Verdict::Warn);
        assert_eq!(checked(leader, &[node(1, |status| status.ready = false)]), Verdict::Fail);
        let lost = [node(1, |_| ()), node(2, |status| status.ready = false)];
        assert_eq!(checked(leader, &lost), Verdict::Warn);
        assert_eq!(
            checked(quorum, &[node(1, |status| status.quorum_age_ms = None)]),
            Verdict::Fail
        );
        assert_eq!(
            checked(quorum, &[node(1, |status| status.quorum_age_ms = Some(9_000))]),
            Verdict::Warn
        );
        assert_eq!(
            checked(quorum, &[node(1, |status| status.quorum_age_ms = Some(90_000))]),
            Verdict::Fail
        );
        assert_eq!(
            checked(members, &[node(1, |status| status.members.truncate(2))]),
            Verdict::Warn
        );
        let behind = node(1, |status| status.members[2].lag_entries = Some(20_000));
        assert_eq!(checked(members, &[behind]), Verdict::Warn);
        assert_eq!(checked(members, &[node(2, |_| ())]), Verdict::Warn, "the lag is unknown");
        assert_eq!(grants(&Err("no answer".to_owned())).verdict, Verdict::Warn);
    }

    #[test]
    fn advice_without_leader_depends_on_the_running_voters() {
        assert_eq!(advice_without_leader(&[node(1, |_| ())]), START_VOTERS_ADVICE);
        assert!(advice_without_leader(&[node(1, |_| ()), node(2, |_| ())]).contains("`links`"));
    }

    #[test]
    fn states_pass_only_after_a_recent_comparison_with_every_voter() {
        let compared = |age_ms, differs| {
            let mut voter = Comparison::default();
            (voter.node_id, voter.age_ms, voter.differs) = (2, age_ms, differs);
            let mut diagnostics = Diagnostics::default();
            (diagnostics.node_id, diagnostics.comparisons) = (1, Some(vec![voter]));
            states(&[NodeReport { diagnostics: Some(diagnostics), ..node(1, |_| ()) }])
        };
        assert_eq!(compared(Some(4_000), false).verdict, Verdict::Pass);
        assert_eq!(compared(Some(40_000), false).verdict, Verdict::Warn);
        assert_eq!(compared(None, false).verdict, Verdict::Warn);
        assert!(compared(Some(40_000), true).found.ends_with("differs from the leader's: node 2"));
    }
}
