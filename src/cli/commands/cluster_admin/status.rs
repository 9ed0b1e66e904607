//! `oarlock status`: shows the cluster ID, the leader, the members with their health, and alarms that
//! block grants.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use oarlock_client::Cause;
use oarlock_client::wire::{Cluster, Level, Member, Stoppage};
use serde::Serialize;

use crate::cli::cluster::diagnosis::{
    DNS_ADVICE, NODE_DEADLINE, ProbeError, describe_starting_nodes, stoppages,
};
use crate::cli::cluster::feature_level::{held, level_at};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::cluster_admin::cluster_survey::{ClusterSurvey, Mixup};
use crate::cli::commands::cluster_admin::member_health::{self, MemberHealth, MemberState};
use crate::cli::commands::cluster_admin::member_table;
use crate::cli::commands::cluster_admin::node_reports::{
    self, NodeReport, best_response, rank, responses,
};
use crate::cli::output::error::PEER_PORT_ADVICE;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table};
use crate::cli::{CliError, note};

/// Show the cluster's ID, leader, members and alarms
///
/// The exit code is 0 if the cluster grants locks, 1 if an alarm blocks all grants, and 3 if there
/// is no leader with a quorum. It is 2 if the endpoints lead to multiple clusters, or to one that
/// rejects the ID in `OARLOCK_CLUSTER`.
///
/// Example: oarlock status --config /etc/oarlock/oarlock.toml --token-file admin.txt
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Read the endpoints and the CA from a node's configuration file [default: --endpoint and
    /// --ca]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// The cluster status according to one endpoint, and the nodes that have a fault.
#[derive(Debug, Serialize)]
struct Status {
    #[serde(flatten)]
    cluster: Cluster,
    unreachable: Vec<Unreachable>,
    /// The judgement of each member, in the order of `members`.
    health: Vec<MemberHealth>,
    #[serde(skip_serializing_if = "Option::is_none")]
    behaviour: Option<Level>,
    /// The alarms that block grants. `None` if unknown.
    stoppages: Option<Vec<Stoppage>>,
}

/// An endpoint that returned no status, or a member that another node cannot reach, with the error
/// to show in the report.
#[derive(Debug, Serialize)]
struct Unreachable {
    address: String,
    why: String,
    /// The node's state for text output: either that it does not respond, or the specific error.
    #[serde(skip)]
    state: String,
}

impl Unreachable {
    fn new(address: String, error: &ProbeError) -> Self {
        let may_be_down = error.is_unresponsive() && !error.is_unresolved();
        let state = if may_be_down { "unreachable".to_owned() } else { error.to_string() };
        Self { address, why: error.to_string(), state }
    }
}

type ByAddress<T> = Vec<(String, T)>;

/// Queries all nodes. Fails unless there is a leader that has a quorum and grants locks.
pub(crate) async fn status(globals: &GlobalArgs) -> Result<(), CliError> {
    let (reports, survey) =
        tokio::join!(node_reports::fetch(globals, NODE_DEADLINE), ClusterSurvey::take(globals));
    // A view is the cluster's status according to one node. The headline and the exit code are
    // those of the endpoints, because a client with these endpoints uses no other node.
    let (views, failures) = endpoint_results(&reports);
    check_one_cluster(survey, &views)?;

    let Some(cluster) = current_view(&reports) else {
        return Err(no_response_error(&failures));
    };
    let has_leader = cluster.leader_id.is_some();

    let responding_nodes = views.iter().map(|(address, view)| (address.as_str(), view));
    let alarms = match stoppages(globals, responding_nodes).await {
        // Without a leader, an empty list would wrongly say that nothing blocks grants. An alarm is
        // still shown, because a leader that cannot commit is not ready, but reports the reason.
        Ok(alarms) if alarms.is_empty() && !has_leader => None,
        Ok(alarms) => Some(alarms),
        Err(reason) => {
            // Without a leader, this failure is expected.
            if has_leader {
                note(&format!("Cannot determine whether the leader grants locks: {reason}."));
            }
            None
        }
    };

    let feature_level = match best_response(&reports) {
        Some((report, _)) => level_at(globals, &report.address).await,
        None => None,
    };
    let health = member_health::judge(&cluster.members, &reports, &[]);
    let unreachable = unreachable_nodes(&cluster.members, &health, &reports);
    // `behaviour` and `stoppages` are the released names in the JSON output.
    let status =
        Status { cluster, unreachable, health, behaviour: feature_level, stoppages: alarms };
    globals.draw(&status, terminal_text, text);

    // An alarm goes first, because it can be the reason why there is no leader. `with_result` keeps
    // the error out of the JSON output, which already has the status.
    if let Some([Stoppage { detail, advice, .. }, ..]) = status.stoppages.as_deref() {
        let message = format!("an alarm blocks all grants: {detail}. To fix this, {advice}");
        return Err(CliError::rejected(message).with_result());
    }
    if !has_leader {
        let message = describe_no_leader(&status.cluster, &reports, &failures);
        return Err(CliError::unreachable(message).with_result());
    }
    Ok(())
}

/// Fails if the endpoints lead to the wrong cluster, or to multiple ones. The status of any of them
/// would be misleading.
fn check_one_cluster(
    mut survey: ClusterSurvey,
    views: &[(String, Cluster)],
) -> Result<(), CliError> {
    for (address, view) in views {
        survey.add_status(address, view);
    }
    match survey.mixup() {
        Some(Mixup { found, advice }) => {
            Err(CliError::usage(format!("the endpoints lead to {found}\n  {advice}")))
        }
        None => Ok(()),
    }
}

/// Returns the voters that neither reported their status nor are known to be down, if they are
/// enough to form a quorum. The responding nodes may then merely be cut off from a healthy cluster.
fn unchecked_majority(
    cluster: &Cluster,
    reports: &[NodeReport],
    failures: &[(String, ProbeError)],
) -> Vec<u64> {
    let voters: Vec<&Member> = cluster.members.iter().filter(|member| member.voter).collect();

    let mut unchecked = Vec::new();
    for voter in &voters {
        let has_responded = responses(reports).any(|(_, view)| view.node_id == voter.id);
        if !has_responded && !is_down(voter, failures) {
            unchecked.push(voter.id);
        }
    }

    if unchecked.len() > voters.len() / 2 { unchecked } else { Vec::new() }
}

/// Only a refused connection proves that a node is down. After any other error, it may be running,
/// and be unreachable only from this host.
fn is_down(member: &Member, failures: &[(String, ProbeError)]) -> bool {
    failures
        .iter()
        .any(|(address, error)| *address == member.api_address && error.is_connection_refused())
}

/// Describes a status without a leader. Nodes that are not among the endpoints may still have one.
fn describe_no_leader(
    cluster: &Cluster,
    reports: &[NodeReport],
    failures: &[(String, ProbeError)],
) -> String {
    let hung_disks = describe_hung_disks(cluster, reports);
    if member_health::hung_disks_prevent_quorum(&cluster.members, reports) {
        return format!(
            "the cluster has no leader with a quorum{hung_disks}. Check the storage and the kernel \
             log on each of these hosts; the cluster recovers when the disks do"
        );
    }

    if !cluster.ready
        && let Some((_, view)) = best_response(reports).filter(|(_, view)| view.ready)
    {
        return format!(
            "no node at the endpoints is in contact with a leader, but node {} is. Pass the \
             addresses of all nodes with --endpoint, and run `oarlock doctor`",
            view.node_id
        );
    }

    let unchecked_voters = unchecked_majority(cluster, reports, failures);
    if unchecked_voters.is_empty() {
        return format!(
            "the cluster has no leader with a quorum{hung_disks}. An election takes a few seconds; \
             if this persists, start the nodes that are down. If they are lost permanently, see \
             `oarlock restore --help`"
        );
    }

    let ids: Vec<String> = unchecked_voters.iter().map(u64::to_string).collect();
    format!(
        "the responding nodes know no leader with a quorum, but nodes {} could not be checked and \
         may have one. Run `oarlock ready` on their hosts, and start the nodes that are down. \
         Only if their hosts are lost permanently, see `oarlock restore --help`",
        ids.join(", ")
    )
}

/// Returns a clause that names the voters whose disks hang. It is empty if there are none.
fn describe_hung_disks(cluster: &Cluster, reports: &[NodeReport]) -> String {
    let ids = member_health::voters_with_hung_disk(&cluster.members, reports);
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    match ids.as_slice() {
        [] => String::new(),
        [id] => format!(", and the disk of node {id} is hung"),
        _ => format!(", and the disks of nodes {} are hung", ids.join(", ")),
    }
}

/// Lists the endpoints that returned no status, and then the other members that have a fault and
/// that the best-informed node cannot reach. `health` is in the order of `members`.
fn unreachable_nodes(
    members: &[Member],
    health: &[MemberHealth],
    reports: &[NodeReport],
) -> Vec<Unreachable> {
    let (_, mut failures) = endpoint_results(reports);
    if let Some((witness, view)) = best_response(reports) {
        for (member, health) in members.iter().zip(health) {
            let is_listed = failures.iter().any(|(address, _)| *address == member.api_address);
            // A member with a hung disk is reachable, although it leaves heartbeats unanswered.
            let has_fault = !matches!(health.state, MemberState::Ok | MemberState::DiskHung);
            if witness.silent.contains(&member.id) && has_fault && !is_listed {
                let reason = format!("node {} cannot reach it", view.node_id);
                failures
                    .push((member.api_address.clone(), ProbeError::Unresponsive(reason.into())));
            }
        }
    }
    failures.into_iter().map(|(address, error)| Unreachable::new(address, &error)).collect()
}

/// Returns the status of each responding endpoint, and the errors of the others, each with its
/// address.
fn endpoint_results(reports: &[NodeReport]) -> (ByAddress<Cluster>, ByAddress<ProbeError>) {
    let mut views = Vec::new();
    let mut failures = Vec::new();
    for report in reports.iter().filter(|report| report.is_endpoint) {
        match report.cluster.clone() {
            Ok(view) => views.push((report.address.clone(), view)),
            Err(error) => failures.push((report.address.clone(), error)),
        }
    }
    (views, failures)
}

/// Returns the status to show, or `None` if no endpoint has responded.
fn current_view(reports: &[NodeReport]) -> Option<Cluster> {
    let (views, failures) = endpoint_results(reports);
    let mut view = best_view(views.into_iter().map(|(_, view)| view).collect(), &failures)?;
    // A leader may still be ready, but it can commit nothing.
    if member_health::hung_disks_prevent_quorum(&view.members, reports) {
        view.leader_id = None;
    }
    Some(view)
}

/// Selects the leader's status, which includes replication lag, or otherwise that of a node in
/// contact with the leader. Returns `None` if there are no views.
fn best_view(views: Vec<Cluster>, failures: &[(String, ProbeError)]) -> Option<Cluster> {
    let mut view = views.into_iter().max_by_key(rank)?;

    // Nodes keep reporting a leader for some seconds after it fails. The leader is therefore
    // cleared if it is down itself, or if too many voters are down for a quorum.
    let voters = view.members.iter().filter(|member| member.voter);
    let (down, not_down): (Vec<_>, Vec<_>) = voters.partition(|voter| is_down(voter, failures));
    let is_leader_down = down.iter().any(|voter| Some(voter.id) == view.leader_id);
    let is_quorum_down = down.len() >= not_down.len();
    if !view.ready || is_leader_down || is_quorum_down {
        view.leader_id = None;
    }
    Some(view)
}

/// The terminal version of [`text`], with the members in a table.
fn terminal_text(status: &Status, screen: &Screen) -> String {
    let cluster = &status.cluster;
    let style = if cluster.leader_id.is_some() { Style::Good } else { Style::Alarm };
    // `usize::MAX` is the limit of lines: the text is wrapped, but never truncated.
    let mut output = screen.paragraph(style, &headline(cluster), usize::MAX);

    let rows = cluster.members.iter().zip(&status.health).map(|(member, health)| {
        [
            (Style::Plain, member.id.to_string()),
            member_table::role(member, cluster.leader_id),
            (Style::Plain, member.api_address.clone()),
            state_cell(member, health),
        ]
    });
    let columns = [
        ("NODE", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("STATE", Fit::Lines(usize::MAX)),
    ];
    output += &Table::new(columns, rows).draw(screen);

    // In the plain text, the headline and one line for each member come before the warnings.
    for line in text(status).lines().skip(1 + cluster.members.len()) {
        output += &screen.paragraph(Style::Warning, line.trim(), usize::MAX);
    }
    output
}

fn state_cell(member: &Member, health: &MemberHealth) -> Cell {
    if let Some(mark) = &health.detail {
        return (Style::Alarm, mark.clone());
    }
    match member.lag_entries {
        // Only the leader knows the lag.
        None => (Style::Plain, String::new()),
        Some(0) => (Style::Good, "up to date".to_owned()),
        Some(lag) => (Style::Warning, format!("{lag} entries behind")),
    }
}

/// Builds the error for when no node returned a status.
fn no_response_error(failures: &[(String, ProbeError)]) -> CliError {
    // One foreign response must not hide that the other nodes are down, so it counts as a
    // configuration error only if all responses are foreign.
    let are_all_foreign = failures.iter().all(|(_, error)| error.is_foreign_response());
    let configuration_error = failures.iter().find(|(_, error)| {
        if error.is_foreign_response() {
            return are_all_foreign;
        }
        !error.is_unresponsive() && !error.is_starting()
    });

    // A configuration error takes precedence, because the caller has to fix it. An error about the
    // credential applies to the whole cluster, so it needs no address.
    if let Some((address, error)) = configuration_error {
        return match error {
            ProbeError::NeedsToken(_) | ProbeError::Rejected(_) | ProbeError::Insecure(_) => {
                CliError::usage(error.to_string())
            }
            _ => CliError::usage(format!("{address}: {error}")),
        };
    }

    // A node without a quorum responds, but cannot check a token that it does not know.
    for (address, error) in failures {
        if let Some(detail) = error.detail(Cause::Unavailable) {
            return CliError::unreachable(format!("{address}: {detail}"));
        }
    }

    let errors: Vec<_> =
        failures.iter().map(|(address, error)| (address.as_str(), error)).collect();
    if let Some(description) = describe_starting_nodes(&errors) {
        return CliError::unreachable(format!("no node serves requests yet: {description}"));
    }

    let addresses: Vec<String> =
        failures.iter().map(|(address, error)| error.label(address)).collect();
    // The endpoints may name the port for traffic between nodes, instead of that of the API.
    let advice = if failures.iter().all(|(_, error)| error.detail(Cause::NotHttp).is_some()) {
        PEER_PORT_ADVICE
    } else if failures.iter().all(|(_, error)| error.is_unresolved()) {
        DNS_ADVICE
    } else {
        "check --endpoint, and that the nodes are running"
    };
    CliError::unreachable(format!("no node responds at {}; {advice}", addresses.join(", ")))
}

fn headline(cluster: &Cluster) -> String {
    let leader = match cluster.leader_id {
        Some(id) => format!("leader node {id}"),
        None => "no leader with a quorum".to_owned(),
    };
    let mut headline =
        format!("{leader}, term {}, applied {}", cluster.term, cluster.applied_index);
    if let Some(id) = &cluster.cluster_id {
        let _ = write!(headline, ", cluster {id}");
    }
    headline
}

/// Formats the status as plain text: a headline, one line for each member, and then the warnings.
fn text(status: &Status) -> String {
    let members = &status.cluster.members;
    let mut text = headline(&status.cluster) + "\n";

    for (member, health) in members.iter().zip(&status.health) {
        let state = if let Some(mark) = &health.detail {
            format!("  {mark}")
        } else if let Some(lag @ 1..) = member.lag_entries {
            format!("  {lag} entries behind")
        } else {
            String::new()
        };
        let _ = writeln!(text, "  node {}  {}{state}", member.id, member.api_address);
    }

    // An endpoint may be an address that no member advertises.
    for node in &status.unreachable {
        if !members.iter().any(|member| member.api_address == node.address) {
            let _ = writeln!(text, "  {}  {}", node.address, node.state);
        }
    }

    // `behaviour` is the cluster's feature level. `held` names the members that keep it from
    // rising, if there are any.
    if let Some(pin_notice) = status.behaviour.as_ref().and_then(held) {
        text += &pin_notice;
    }
    for alarm in status.stoppages.iter().flatten() {
        let _ = writeln!(text, "NO GRANTS: {}", alarm.detail);
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::commands::cluster_admin::node_reports::tests::with_hung_disk;

    fn view(node_id: u64, ready: bool) -> Cluster {
        let member = |id: u64| {
            json!({
                "id": id, "api_address": format!("n{id}:1"), "peer_address": "p", "voter": true,
                "lag_entries": (node_id == 1).then_some(0),
            })
        };
        let cluster = json!({
            "cluster_id": "c", "node_id": node_id, "leader_id": 1, "term": 4, "last_log_index": 9,
            "members": [member(1), member(2), member(3)], "applied_index": 9, "snapshot_index": 0,
            "quorum_age_ms": 1, "ready": ready,
        });
        serde_json::from_value(cluster).expect("the JSON fits the type")
    }

    fn responding(cluster: Cluster, silent: &[u64]) -> NodeReport {
        let address = format!("n{}:1", cluster.node_id);
        NodeReport::new(address, Ok(Cluster { silent: Some(silent.to_vec()), ..cluster }))
    }

    fn status_of(reports: &[NodeReport]) -> Status {
        let cluster = current_view(reports).expect("a view is chosen");
        let health = member_health::judge(&cluster.members, reports, &[]);
        let unreachable = unreachable_nodes(&cluster.members, &health, reports);
        Status { cluster, unreachable, health, behaviour: None, stoppages: None }
    }

    #[test]
    fn status_prefers_leader_and_marks_unreachable_nodes() {
        let cluster = best_view(vec![view(2, true), view(1, true)], &[]).expect("a view is chosen");
        assert_eq!(cluster.node_id, 1);

        let failed = |address: &str, error| NodeReport::new(address.to_owned(), Err(error));
        let shown = text(&status_of(&[
            responding(cluster, &[3]),
            failed("n3:1", ProbeError::Unresponsive("no answer".into())),
            failed("n2:1", ProbeError::BadCertificate("its certificate has expired".to_owned())),
            failed(
                "elsewhere:1",
                ProbeError::NotListening(
                    "refused".to_owned(),
                    std::io::ErrorKind::ConnectionRefused,
                ),
            ),
        ]));
        let expected = "leader node 1, term 4, applied 9, cluster c\n  node 1  n1:1\n  node 2  n2:1  \
                        its certificate has expired\n  node 3  n3:1  unreachable\n  \
                        elsewhere:1  unreachable\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn replacement_at_address_of_lost_member_is_not_marked_unreachable() {
        let mut cluster = view(1, true);
        cluster.members[2].api_address = "n2:1".to_owned();
        let shown = text(&status_of(&[responding(cluster, &[2])]));
        assert!(shown.ends_with("  node 2  n2:1  unreachable\n  node 3  n2:1\n"), "{shown}");
    }

    #[test]
    fn status_reports_no_leader_without_quorum() {
        let gone = |id: u64| {
            (
                format!("n{id}:1"),
                ProbeError::NotListening(
                    "refused".to_owned(),
                    std::io::ErrorKind::ConnectionRefused,
                ),
            )
        };
        let unresponsive =
            ("n1:1".to_owned(), ProbeError::Unresponsive("no answer from here".into()));
        let leader = |views: Vec<Cluster>, failures: &[_]| best_view(views, failures)?.leader_id;
        assert_eq!(leader(vec![view(1, false), view(2, false)], &[]), None);
        assert_eq!(
            leader(vec![view(2, true), view(3, true)], &[gone(1)]),
            None,
            "the leader just died"
        );
        assert_eq!(leader(vec![view(1, true)], &[gone(2), gone(3)]), None, "the others just died");
        assert_eq!(leader(vec![view(1, true), view(2, true)], &[gone(3)]), Some(1));
        assert_eq!(leader(vec![view(2, true), view(3, true)], &[unresponsive]), Some(1));
        let shown = text(&status_of(&[responding(view(2, false), &[])]));
        assert!(shown.starts_with("no leader with a quorum, term 4"), "{shown}");
    }

    #[test]
    fn follower_with_hung_disk_is_marked_but_not_unreachable() {
        let hung = with_hung_disk(responding(view(2, true), &[]));
        let status = status_of(&[responding(view(1, true), &[2]), hung]);
        assert!(text(&status).contains("  node 2  n2:1  disk hung\n"), "{status:?}");
        assert!(status.cluster.leader_id.is_some() && status.unreachable.is_empty(), "{status:?}");
    }

    #[test]
    fn hung_disks_of_quorum_are_named_without_advice_to_start_or_restore() {
        for ready in [false, true] {
            let report = |id| responding(view(id, ready), &[]);
            let reports = [report(1), with_hung_disk(report(2)), with_hung_disk(report(3))];
            let cluster = status_of(&reports).cluster;
            assert_eq!(cluster.leader_id, None);
            let message = describe_no_leader(&cluster, &reports, &[]);
            assert!(message.contains("the disks of nodes 2, 3 are hung"), "{message}");
            assert!(!message.contains("start") && !message.contains("restore"), "{message}");
        }
    }

    #[test]
    fn leader_that_this_host_cannot_resolve_is_not_reported_as_down() {
        let unresolved = ProbeError::Unresolved("the DNS lookup of n1 failed".to_owned());
        let cluster = best_view(vec![view(2, true)], &[("n1:1".to_owned(), unresolved)]);
        assert_eq!(cluster.expect("a view is chosen").leader_id, Some(1));
    }

    #[test]
    fn voters_that_could_not_be_checked_are_not_reported_as_lost() {
        let isolated = view(1, false);
        let reports = [responding(isolated.clone(), &[2, 3])];
        let message = |reason: ProbeError| {
            let missed = [("n2:1".to_owned(), reason.clone()), ("n3:1".to_owned(), reason)];
            describe_no_leader(&isolated, &reports, &missed)
        };
        let expired = message(ProbeError::BadCertificate("its certificate has expired".to_owned()));
        assert!(expired.contains("nodes 2, 3 could not be checked"), "{expired}");
        assert!(!expired.contains("the cluster has no leader"), "{expired}");
        assert!(
            message(ProbeError::NotListening(
                "refused".to_owned(),
                std::io::ErrorKind::ConnectionRefused
            ))
            .contains("has no leader")
        );
    }
}
