//! `oarlock members`: lists and changes the cluster membership. A change is retried until it is
//! possible, with progress on stderr.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Subcommand;
use futures_util::future::join_all;
use oarlock_client::wire::{Invitation, InvitationRequest, Members, MembersChanged};
use oarlock_client::{Client, ClientError};
use oarlock_service::members::{INVITATION_MS_MAX, INVITATION_MS_MIN};
use tokio::time::timeout;

use crate::cli::cluster::diagnosis::{NODE_DEADLINE, ProbeError};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::probe;
use crate::cli::commands::cluster_admin::member_health;
use crate::cli::commands::cluster_admin::member_table::{self, MemberList};
use crate::cli::commands::cluster_admin::node_reports::{self, NodeReport, best_response};
use crate::cli::flags::duration::{self, ms};
use crate::cli::output::time_format::span_ms;
use crate::cli::{CliError, note};

/// Time between two attempts of a membership change.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that a removal waits for another membership change to finish.
const REMOVAL_MAX: Duration = Duration::from_secs(30);

/// Timeout for querying the leader. Other nodes also list the members, but without their
/// replication lag.
const LEADER_DEADLINE: Duration = Duration::from_secs(3);

/// Subcommands of `oarlock members`.
#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// List the members, with their roles and replication lag, and mark unreachable ones
    List,
    /// Create a join token for a new node
    ///
    /// The join token is printed once and admits one node, which joins as a learner. Make the node
    /// a voter with `oarlock members promote` or `oarlock members replace`.
    ///
    /// Example: oarlock members add --ttl 1h
    Add {
        /// ID of the new node; must be higher than all IDs used so far [default: the next ID]
        #[arg(long, value_name = "N")]
        id: Option<u64>,
        /// Lifetime of the join token, at most 24h
        #[arg(long, default_value = "15m", value_parser = duration::between(INVITATION_MS_MIN, INVITATION_MS_MAX))]
        ttl: Duration,
    },
    /// Promote a learner to a voter, once it has caught up
    ///
    /// Example: oarlock members promote 4
    Promote {
        /// ID of the learner
        id: u64,
        /// Maximum time to wait for the change
        #[arg(long, default_value = "10m", value_parser = duration::parse)]
        within: Duration,
    },
    /// Remove a member permanently
    ///
    /// The node shuts down, and its ID can never be used again.
    ///
    /// Example: oarlock members remove 2
    Remove {
        /// ID of the member
        id: u64,
        /// Remove the member even if fewer than three voters remain, or too few of them are
        /// reachable
        #[arg(long)]
        force: bool,
    },
    /// Remove a member and promote a learner in a single change
    ///
    /// Example: oarlock members replace 2 4
    Replace {
        /// ID of the member to remove
        old: u64,
        /// ID of the replacement, which must have joined the cluster
        new: u64,
        /// Maximum time to wait for the change
        #[arg(long, default_value = "10m", value_parser = duration::parse)]
        within: Duration,
    },
}

/// Runs a subcommand of `oarlock members`.
pub(crate) async fn run(globals: &GlobalArgs, command: MembersCommand) -> Result<(), CliError> {
    let client = globals.client();
    match command {
        MembersCommand::List => list(globals, &client).await?,
        MembersCommand::Add { id, ttl } => {
            let request = InvitationRequest { node_id: id, ttl_ms: Some(ms(ttl)) };
            let invitation = client.invite(&request).await?;
            globals.show(&invitation, describe_join_token);
        }
        MembersCommand::Promote { id, within } => {
            let change = retry_change(within, || client.promote(id)).await?;
            globals.show(&change, describe_change);
        }
        // A change is retried while a learner catches up or another change is in progress. A
        // removal waits only for the latter, so it has a short fixed limit instead of `--within`.
        MembersCommand::Remove { id, force } => {
            match retry_change(REMOVAL_MAX, || client.remove_member(id, force)).await {
                Ok(change) => globals.show(&change, describe_change),
                Err(error) => return Err(explain_failed_removal(&client, id, force, error).await),
            }
        }
        MembersCommand::Replace { old, new, within } => {
            let change = retry_change(within, || client.replace_member(old, new)).await?;
            globals.show(&change, describe_change);
            // A restore bootstraps from `members`, where only the lowest ID can seed the cluster.
            note(&format!(
                "if node {old} had the lowest ID, or node {new} has another address, update \
                 `members` on all nodes and `node_id` on node {new}, or a restore would wait for \
                 node {old}"
            ));
        }
    }
    Ok(())
}

/// Prints the members, with a note if the list may be stale.
async fn list(globals: &GlobalArgs, client: &Client) -> Result<(), CliError> {
    let (members, reports) = tokio::join!(
        members_from_leader(globals, client),
        node_reports::fetch(globals, NODE_DEADLINE)
    );
    let mut members = members?;
    members.health = member_health::judge(&members.members, &reports, &members.silent);

    // A leader that has lost its quorum still reports itself as the leader.
    let has_quorum = match members.leader_id {
        Some(_) => has_quorum(globals, &reports).await,
        None => Some(false),
    };
    if has_quorum == Some(false) {
        members.leader_id = None;
    }

    globals.draw(&members, member_table::draw, pipe_table);
    match has_quorum {
        Some(true) => {}
        Some(false) => {
            note("no leader with a quorum, so this list may be stale; see `oarlock status`");
        }
        None => note(
            "cannot check that this list is current; run `oarlock status`, which requires the \
             `inspect` permission",
        ),
    }
    Ok(())
}

/// Fetches the member list from the leader, falling back to the first node that responds.
async fn members_from_leader(
    globals: &GlobalArgs,
    client: &Client,
) -> Result<MemberList, ClientError> {
    let first_response = fetch_members(client).await?;
    if is_from_leader(&first_response) {
        return Ok(first_response);
    }

    // The leader may be reachable from here at a different address than the one it advertises, so
    // all endpoints are queried too.
    let mut addresses = globals.addresses();
    let MemberList { members, leader_id, .. } = &first_response;
    if !globals.has_gateway()
        && let Some(leader) = members.iter().find(|member| Some(member.id) == *leader_id)
    {
        addresses.push(leader.api_address.clone());
    }

    let requests = addresses.iter().map(async |address| {
        fetch_members(&globals.client_at(address, LEADER_DEADLINE)).await.ok()
    });
    let mut responses = join_all(requests).await.into_iter().flatten();
    Ok(responses.find(is_from_leader).unwrap_or(first_response))
}

async fn fetch_members(client: &Client) -> Result<MemberList, ClientError> {
    let Members { leader_id, members, silent } = client.members().await?;
    Ok(MemberList { leader_id, members, silent: silent.unwrap_or_default(), health: Vec::new() })
}

/// Only the leader reports the replication lag.
fn is_from_leader(response: &MemberList) -> bool {
    response.members.iter().any(|member| member.lag_entries.is_some())
}

/// Returns whether there is a leader with a quorum, or `None` if no node could be checked. One
/// ready node proves that.
async fn has_quorum(globals: &GlobalArgs, reports: &[NodeReport]) -> Option<bool> {
    if let Some((_, view)) = best_response(reports) {
        return Some(view.ready);
    }

    // The `admin` permission lists the members, but does not include the cluster status.
    let is_denied = reports.iter().any(|report| {
        matches!(&report.cluster, Err(ProbeError::Rejected(problem)) if problem.status == 403)
    });
    if is_denied { is_any_node_ready(globals).await } else { None }
}

/// Probes `/readyz`, which needs no permission. Returns `None` if no node responds.
async fn is_any_node_ready(globals: &GlobalArgs) -> Option<bool> {
    // A probe connects directly, and would bypass the proxy or gateway.
    if !globals.is_direct() {
        return None;
    }

    let addresses = globals.addresses();
    let probes = addresses.iter().map(|address| is_node_ready(address, globals.uses_tls()));
    let results: Vec<bool> = join_all(probes).await.into_iter().flatten().collect();
    if results.is_empty() {
        return None;
    }
    Some(results.contains(&true))
}

/// Returns `None` if there is no response, or one that a node's `/readyz` does not send.
async fn is_node_ready(address: &str, uses_tls: bool) -> Option<bool> {
    let request = probe::get(address, "/readyz", uses_tls);
    let Ok(Ok(response)) = timeout(NODE_DEADLINE, request).await else { return None };
    match response.status().as_u16() {
        200 => Some(true),
        503 => Some(false),
        _ => None,
    }
}

/// Suggests `--force` for a removal that would endanger the quorum, unless the member is the last
/// voter, which cannot be removed at all. Returns any other error unchanged.
async fn explain_failed_removal(
    client: &Client,
    id: u64,
    force: bool,
    error: CliError,
) -> CliError {
    if error.kind() != Some("quorum-at-risk") {
        return error;
    }

    // Without the list, the two cases cannot be told apart, and the node's message has to do.
    let Ok(Members { members, .. }) = client.members().await else { return error };

    // With `--force`, the node rejects only the removal of the last voter.
    let has_other_voter = members.iter().any(|member| member.voter && member.id != id);
    if force || !has_other_voter {
        let message = format!("node {id} is the last voter and cannot be removed");
        return error.with_message(message).permanent();
    }
    error.with_message(format!(
        "removing node {id} would leave too few reachable voters to survive another failure; add \
         and promote a member first, or use --force"
    ))
}

/// Retries a membership change for up to `time_limit` while its rejection is transient: a learner
/// is still catching up, or another change is in progress.
async fn retry_change<T, F>(time_limit: Duration, send: impl Fn() -> F) -> Result<T, CliError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut last_rejection = String::new();
    let mut is_in_flight = true;
    let attempts = async {
        loop {
            let problem = match send().await {
                Err(ClientError::Refused(problem)) if is_transient(&problem.kind) => problem,
                response => return response,
            };

            // A wait can take minutes, so the reason is printed only when it changes.
            if last_rejection != problem.detail {
                note(&format!("waiting: {}", problem.detail));
                last_rejection.clone_from(&problem.detail);
            }

            is_in_flight = false;
            tokio::time::sleep(RETRY_INTERVAL).await;
            is_in_flight = true;
        }
    };

    match timeout(time_limit, attempts).await {
        Ok(response) => Ok(response?),
        // The leader may still apply this attempt, even if it has rejected all earlier ones.
        Err(_) if is_in_flight => {
            let mut message = "timed out, and the change may have been applied; check with \
                               `oarlock members list`"
                .to_owned();
            if !last_rejection.is_empty() {
                message =
                    format!("{message}\n  The previous attempt was rejected: {last_rejection}");
            }
            Err(CliError::unknown(message))
        }
        // The time ran out between attempts, and all of them were rejected.
        Err(_) => Err(CliError::rejected(format!("timed out waiting: {last_rejection}"))),
    }
}

/// Whether a rejection ends by itself: the learner catches up, or another change finishes.
fn is_transient(kind: &str) -> bool {
    matches!(kind, "member-behind" | "members-busy")
}

fn describe_join_token(invitation: &Invitation) -> String {
    let Invitation { node_id, join_token, expires_in_ms, .. } = invitation;
    format!(
        "node {node_id} can join within {}. With TLS, install all files that `oarlock pki node \
         {node_id}` creates, including node-{node_id}.toml as /etc/oarlock/oarlock.toml. Without \
         TLS, write that file with node_id = {node_id}. Then start the node with the join \
         token:\n\n  \
         OARLOCK_JOIN_TOKEN={join_token} oarlock serve --config /etc/oarlock/oarlock.toml\n\n\
         With systemd, put the variable in /etc/oarlock/environment and start the service.\n\
         This join token is shown only once, and admits one node. Keep it secret.\n",
        span_ms(*expires_in_ms)
    )
}

fn describe_change(change: &MembersChanged) -> String {
    match change.is_now.as_str() {
        "voter" => format!("node {} is now a voter\n", change.node_id),
        _ => format!("node {} was removed permanently\n", change.node_id),
    }
}

fn pipe_table(list: &MemberList) -> String {
    let mut text = format!("{:>6}  {:<8} {:<24} {:<24} BEHIND\n", "ID", "ROLE", "API", "PEERS");
    for (member, health) in list.members.iter().zip(&list.health) {
        let (_, role) = member_table::role(member, list.leader_id);
        let lag = match member.lag_entries {
            Some(entries) => entries.to_string(),
            None => "-".to_owned(),
        };
        // The mark comes last, so that scripts find the other columns in their places.
        let mark = health.detail.as_ref().map_or_default(|mark| format!("  {mark}"));
        let _ = writeln!(
            text,
            "{:>6}  {role:<8} {:<24} {:<24} {lag}{mark}",
            member.id, member.api_address, member.peer_address
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Retries a change that is rejected `rejections` times, and then gets no response. Returns the
    /// exit code after a time limit that ends between the times of the second and third attempt.
    async fn exit_code_after(rejections: u32) -> u8 {
        let attempts = Cell::new(0);
        let send = || async {
            attempts.set(attempts.get() + 1);
            if attempts.get() > rejections {
                std::future::pending::<()>().await;
            }
            let problem = serde_json::json!({
                "type": "members-busy", "title": "", "status": 409, "detail": "busy",
                "outcome": "not_done",
            });
            Err::<(), _>(ClientError::Refused(
                serde_json::from_value(problem).expect("the JSON fits the type"),
            ))
        };
        retry_change(RETRY_INTERVAL * 3 / 2, send)
            .await
            .expect_err("the retries time out")
            .exit_code
    }

    #[tokio::test(start_paused = true)]
    async fn membership_timeout_is_unknown_while_attempt_is_in_flight() {
        let unknown = CliError::unknown("").exit_code;
        assert_eq!(exit_code_after(0).await, unknown);
        assert_eq!(exit_code_after(1).await, unknown);
        assert_eq!(exit_code_after(2).await, CliError::rejected("").exit_code);
    }

    #[test]
    fn join_command_uses_configuration_that_pki_installs() {
        let fields = serde_json::json!({
            "node_id": 4, "join_token": "secret", "expires_in_ms": 900_000,
        });
        let text = describe_join_token(&serde_json::from_value(fields).expect("the JSON fits"));
        let command =
            "OARLOCK_JOIN_TOKEN=secret oarlock serve --config /etc/oarlock/oarlock.toml\n";
        assert!(text.contains(command), "{text}");
        assert!(text.contains("node-4.toml as /etc/oarlock/oarlock.toml"), "{text}");
    }
}
