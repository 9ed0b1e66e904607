//! `oarlock status`: shows the leader, the members, unresponsive nodes, and alarms that block
//! grants.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use oarlock_client::wire::{Cluster, Level, Member, Stoppage};
use oarlock_service::rpc::error::ServiceError;
use serde::Serialize;

use crate::cli::cluster::diagnosis::{NODE_DEADLINE, ProbeError, query_all, stoppages};
use crate::cli::cluster::feature_level::{held, level_of};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::cluster_admin::member_table;
use crate::cli::output::error::{PEER_PORT_ADVICE, is_peer_port};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Fit, Table};
use crate::cli::{CliError, note};

/// Show the cluster's leader, members and alarms
///
/// The exit code is 0 if the cluster grants locks, 1 if an alarm blocks all grants, and 3 if there
/// is no leader with a quorum.
///
/// Example: oarlock status --config /etc/oarlock/oarlock.toml --token-file admin.txt
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Read the endpoints and the CA from a node's configuration file [default: --endpoint and
    /// --ca]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// The cluster status according to one node, and the endpoints that returned none.
#[derive(Debug, Serialize)]
struct Status {
    #[serde(flatten)]
    cluster: Cluster,
    unreachable: Vec<Unreachable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    behaviour: Option<Level>,
    /// The alarms that block grants. `None` if unknown, as with a node of an earlier release.
    stoppages: Option<Vec<Stoppage>>,
}

/// A node from which `oarlock status` could not get a status, with the error to show in the report.
#[derive(Debug, Serialize)]
struct Unreachable {
    address: String,
    why: String,
    /// The node's state for text output: either that it does not respond, or the specific error.
    #[serde(skip)]
    state: String,
}

impl Unreachable {
    fn new(address: String, reason: &ProbeError) -> Self {
        let why = reason.to_string();
        let state = if reason.is_unresponsive() { "unreachable".to_owned() } else { why.clone() };
        Self { address, why, state }
    }
}

/// Queries all endpoints. Fails unless there is a leader that has a quorum and grants locks.
pub(crate) async fn status(globals: &GlobalArgs) -> Result<(), CliError> {
    let (views, mut missed) = views(globals).await;
    missed.extend(silent_members(globals, &views, &missed).await);
    let responding = views.iter().map(|(address, cluster)| (address.as_str(), cluster));
    let best = best(views.iter().map(|(_, cluster)| cluster.clone()).collect(), &missed);
    let Some(cluster) = best else { return Err(no_response(&missed)) };
    let serves = cluster.leader_id.is_some();
    let unchecked = unchecked_majority(&cluster, &views, &missed);
    let reported = stoppages(globals, responding).await;
    if serves && let Err(why) = &reported {
        note(&format!("Cannot determine whether the leader grants locks: {why}."));
    }
    // A leader that cannot commit is not ready, so it does not count as serving.
    let stoppages = reported.ok().filter(|all| serves || !all.is_empty());
    let unreachable =
        missed.into_iter().map(|(address, reason)| Unreachable::new(address, &reason)).collect();
    let behaviour = level_of(globals, &cluster).await;
    let status = Status { cluster, unreachable, behaviour, stoppages };
    globals.draw(&status, drawn, text);
    if let Some(Stoppage { detail, advice, .. }) = status.stoppages.iter().flatten().next() {
        let text = format!("an alarm blocks all grants: {detail}. To fix this, {advice}");
        return Err(CliError::rejected(text).with_result());
    }
    if serves {
        return Ok(());
    }
    Err(CliError::unreachable(no_leader(&unchecked)).with_result())
}

/// Returns the voters that neither reported their status nor are known to be down, if they are
/// enough to form a quorum. The responding nodes may then merely be cut off from a healthy cluster.
fn unchecked_majority(
    cluster: &Cluster,
    views: &[(String, Cluster)],
    missed: &[(String, ProbeError)],
) -> Vec<u64> {
    let voters: Vec<&Member> = cluster.members.iter().filter(|member| member.voter).collect();
    let mut unchecked = Vec::new();
    for voter in &voters {
        let has_responded = views.iter().any(|(_, view)| view.node_id == voter.id);
        if !has_responded && !is_down(voter, missed) {
            unchecked.push(voter.id);
        }
    }
    if unchecked.len() > voters.len() / 2 { unchecked } else { Vec::new() }
}

fn is_down(member: &Member, missed: &[(String, ProbeError)]) -> bool {
    missed
        .iter()
        .any(|(address, reason)| *address == member.api_address && reason.is_connection_refused())
}

/// Describes a status without a leader. `unchecked` are voters that may have a quorum.
fn no_leader(unchecked: &[u64]) -> String {
    if unchecked.is_empty() {
        return "the cluster has no leader with a quorum. An election takes a few seconds; if this \
                persists, start the nodes that are down. If they are lost permanently, see \
                `oarlock restore --help`"
            .to_owned();
    }
    let ids: Vec<String> = unchecked.iter().map(u64::to_string).collect();
    format!(
        "the responding nodes know no leader with a quorum, but nodes {} could not be checked and \
         may have one. Run `oarlock ready` on their hosts, and start the nodes that are down. \
         Only if their hosts are lost permanently, see `oarlock restore --help`",
        ids.join(", ")
    )
}

/// Returns the members that are not among the endpoints, and that a responding node cannot reach.
async fn silent_members(
    globals: &GlobalArgs,
    views: &[(String, Cluster)],
    missed: &[(String, ProbeError)],
) -> Vec<(String, ProbeError)> {
    let Some((address, view)) = views.iter().max_by_key(|(_, view)| rank(view)) else {
        return Vec::new();
    };
    let unresponsive =
        globals.client_at(address, NODE_DEADLINE).silent_members().await.unwrap_or_default();
    let unlisted = view.members.iter().filter(|member| {
        unresponsive.contains(&member.id)
            && views.iter().all(|(_, view)| view.node_id != member.id)
            && missed.iter().all(|(address, _)| *address != member.api_address)
    });
    let reason = ProbeError::Unresponsive(format!("node {} cannot reach it", view.node_id));
    unlisted.map(|member| (member.api_address.clone(), reason.clone())).collect()
}

/// Orders views by how current they are: the leader's, then those of other ready nodes.
fn rank(view: &Cluster) -> (bool, bool) {
    (view.ready, view.ready && view.leader_id == Some(view.node_id))
}

/// Returns whether any responding node is in contact with a leader that has a quorum, or `None` if
/// no node returned its status.
pub(crate) async fn has_leader(globals: &GlobalArgs) -> Option<bool> {
    let (views, missed) = views(globals).await;
    let views = views.into_iter().map(|(_, cluster)| cluster).collect();
    best(views, &missed).map(|cluster| cluster.leader_id.is_some())
}

/// Returns the status of each responding node, and the errors of the others.
async fn views(globals: &GlobalArgs) -> (Vec<(String, Cluster)>, Vec<(String, ProbeError)>) {
    let mut views = Vec::new();
    let mut missed = Vec::new();
    for (address, response) in query_all(globals, globals.addresses()).await {
        match response {
            Ok(cluster) => views.push((address, cluster)),
            Err(reason) => missed.push((address, reason)),
        }
    }
    (views, missed)
}

/// Selects the leader's status, which includes replication lag, or otherwise that of a node in
/// contact with the leader.
///
/// Nodes keep reporting a leader for some seconds after it fails. The leader is therefore cleared
/// if it is down itself, or if too many voters are down for a quorum.
fn best(views: Vec<Cluster>, missed: &[(String, ProbeError)]) -> Option<Cluster> {
    let mut best = views.into_iter().max_by_key(rank)?;
    let voters = best.members.iter().filter(|member| member.voter);
    let (down, up): (Vec<_>, Vec<_>) = voters.partition(|voter| is_down(voter, missed));
    let leads = !down.iter().any(|voter| Some(voter.id) == best.leader_id);
    if !best.ready || !leads || up.len() <= down.len() {
        best.leader_id = None;
    }
    Some(best)
}

/// The terminal version of [`text`], with the members in a table.
fn drawn(status: &Status, screen: &Screen) -> String {
    let cluster = &status.cluster;
    let rows = cluster.members.iter().map(|member| {
        let missed = status.unreachable.iter().find(|it| it.address == member.api_address);
        let state = match (missed, member.lag_entries) {
            (Some(missed), _) => (Style::Alarm, missed.state.clone()),
            (None, None) => (Style::Plain, String::new()),
            (None, Some(0)) => (Style::Good, "up to date".to_owned()),
            (None, Some(lag)) => (Style::Warning, format!("{lag} entries behind")),
        };
        let role = member_table::role(member, cluster.leader_id);
        [
            (Style::Plain, member.id.to_string()),
            role,
            (Style::Plain, member.api_address.clone()),
            state,
        ]
    });
    let columns = [
        ("NODE", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("STATE", Fit::Lines(usize::MAX)),
    ];
    let text = text(status);
    let mut lines = text.lines();
    let style = if cluster.leader_id.is_some() { Style::Good } else { Style::Alarm };
    let head = screen.paragraph(style, lines.next().unwrap_or_default(), usize::MAX);
    let rest = lines
        .skip(cluster.members.len())
        .map(|line| screen.paragraph(Style::Warning, line.trim(), usize::MAX));
    head + &Table::new(columns, rows).draw(screen) + &rest.collect::<String>()
}

/// Builds the error for when no node returned a status. Errors that the caller has to fix take
/// precedence.
fn no_response(missed: &[(String, ProbeError)]) -> CliError {
    match missed.iter().find(|(_, reason)| !reason.is_unresponsive()) {
        Some((_, reason @ (ProbeError::NeedsToken(_) | ProbeError::Rejected(_)))) => {
            CliError::usage(reason.to_string())
        }
        Some((address, reason)) => CliError::usage(format!("{address}: {reason}")),
        None => {
            // A node without a quorum responds, but cannot check a token that it does not know.
            let unverified = ServiceError::Unverified.to_string();
            let is_unverified = |reason: &ProbeError| reason.to_string().contains(&unverified);
            if let Some((address, _)) = missed.iter().find(|(_, reason)| is_unverified(reason)) {
                return CliError::unreachable(format!("{address}: {unverified}"));
            }
            let tried: Vec<String> =
                missed.iter().map(|(address, reason)| reason.label(address)).collect();
            let advice = if missed.iter().all(|(_, reason)| is_peer_port(&reason.to_string())) {
                PEER_PORT_ADVICE
            } else {
                "check --endpoint, and that the nodes are running"
            };
            CliError::unreachable(format!("no node responds at {}; {advice}", tried.join(", ")))
        }
    }
}

fn text(status: &Status) -> String {
    let Status { cluster, unreachable, behaviour, stoppages } = status;
    let leader = cluster
        .leader_id
        .map_or_else(|| "no leader with a quorum".to_owned(), |id| format!("leader node {id}"));
    let mut text = format!("{leader}, term {}, applied {}\n", cluster.term, cluster.applied_index);
    for member in &cluster.members {
        let missed = unreachable.iter().find(|it| it.address == member.api_address);
        let state = match (missed, member.lag_entries) {
            (Some(missed), _) => format!("  {}", missed.state),
            (None, None | Some(0)) => String::new(),
            (None, Some(lag)) => format!("  {lag} entries behind"),
        };
        let _ = writeln!(text, "  node {}  {}{state}", member.id, member.api_address);
    }
    let is_member = |address: &str| cluster.members.iter().any(|it| it.api_address == address);
    for missed in unreachable.iter().filter(|it| !is_member(&it.address)) {
        let _ = writeln!(text, "  {}  {}", missed.address, missed.state);
    }
    text.extend(behaviour.as_ref().and_then(held));
    for stoppage in stoppages.iter().flatten() {
        let _ = writeln!(text, "NO GRANTS: {}", stoppage.detail);
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        serde_json::from_value(cluster).expect("a cluster")
    }

    #[test]
    fn status_prefers_leader_and_marks_unreachable_nodes() {
        let cluster = best(vec![view(2, true), view(1, true)], &[]).expect("two views");
        assert_eq!(cluster.node_id, 1);
        let bad = ProbeError::BadCertificate("its certificate has expired".to_owned());
        let unreachable = vec![
            Unreachable::new("n3:1".to_owned(), &ProbeError::Unresponsive("no answer".to_owned())),
            Unreachable::new("n2:1".to_owned(), &bad),
            Unreachable::new(
                "elsewhere:1".to_owned(),
                &ProbeError::NotListening("refused".to_owned()),
            ),
        ];
        let shown = text(&Status { cluster, unreachable, behaviour: None, stoppages: None });
        let expected = "leader node 1, term 4, applied 9\n  node 1  n1:1\n  node 2  n2:1  its \
                        certificate has expired\n  node 3  n3:1  unreachable\n  elsewhere:1  unreachable\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn status_reports_no_leader_without_quorum() {
        let gone = |id: u64| (format!("n{id}:1"), ProbeError::NotListening("refused".to_owned()));
        let unresponsive =
            ("n1:1".to_owned(), ProbeError::Unresponsive("no answer from here".to_owned()));
        let leader = |views: Vec<Cluster>, missed: &[_]| best(views, missed)?.leader_id;
        assert_eq!(leader(vec![view(1, false), view(2, false)], &[]), None);
        assert_eq!(leader(vec![view(2, true), view(3, true)], &[gone(1)]), None, "it just died");
        assert_eq!(leader(vec![view(1, true)], &[gone(2), gone(3)]), None, "the others just died");
        assert_eq!(leader(vec![view(1, true), view(2, true)], &[gone(3)]), Some(1));
        assert_eq!(leader(vec![view(2, true), view(3, true)], &[unresponsive]), Some(1));
        let cluster = best(vec![view(2, false)], &[]).expect("a view");
        let shown =
            text(&Status { cluster, unreachable: Vec::new(), behaviour: None, stoppages: None });
        assert!(shown.starts_with("no leader with a quorum, term 4"), "{shown}");
    }

    #[test]
    fn leader_that_this_host_cannot_resolve_is_not_reported_as_down() {
        let unresolved = ProbeError::NotListening("cannot resolve the host name".to_owned());
        let cluster = best(vec![view(2, true)], &[("n1:1".to_owned(), unresolved)]);
        assert_eq!(cluster.expect("a view").leader_id, Some(1));
    }

    #[test]
    fn voters_that_could_not_be_checked_are_not_reported_as_lost() {
        let isolated = view(1, false);
        let views = [("n1:1".to_owned(), isolated.clone())];
        let message = |reason: ProbeError| {
            let missed = [("n2:1".to_owned(), reason.clone()), ("n3:1".to_owned(), reason)];
            no_leader(&unchecked_majority(&isolated, &views, &missed))
        };
        let expired = message(ProbeError::BadCertificate("its certificate has expired".to_owned()));
        assert!(expired.contains("nodes 2, 3 could not be checked"), "{expired}");
        assert!(!expired.contains("the cluster has no leader"), "{expired}");
        assert!(message(ProbeError::NotListening("refused".to_owned())).contains("has no leader"));
    }
}
