//! `oarlock members`: lists the members and changes them. Waits until a change is possible, and reports the
//! progress on standard error.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Subcommand;
use futures_util::future::join_all;
use oarlock_client::wire::{InvitationRequest, Members, MembersChanged};
use oarlock_client::{Client, ClientError};
use oarlock_service::members::{INVITATION_MS_MAX, INVITATION_MS_MIN};

use crate::cli::cluster::global_args::Target;
use crate::cli::commands::{status, tables};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::time_format::span_ms;
use crate::cli::{Failure, note};

/// Pause before a change is tried again.
const AGAIN: Duration = Duration::from_millis(500);

/// Longest wait of a removal for another change.
const REMOVAL_MAX: Duration = Duration::from_secs(30);

/// Longest wait for the answer of the leader; another node knows the members, but not how far they are behind.
const LEADER_DEADLINE: Duration = Duration::from_secs(3);

/// What is done about members.
#[derive(Debug, Subcommand)]
pub(crate) enum OfMembers {
    /// Show every member, whether it votes, and how far it is behind
    List,
    /// Invite one machine: print the token with which it joins, once
    Add {
        /// Id of the new node, higher than every id ever used [default: the next one]
        #[arg(long, value_name = "N")]
        id: Option<u64>,
        /// Let the token expire after this long, at most 24h
        #[arg(long, default_value = "15m", value_parser = time::between(INVITATION_MS_MIN, INVITATION_MS_MAX))]
        ttl: Duration,
    },
    /// Make a learner a voter, once it has caught up
    Promote {
        /// Id of the member
        id: u64,
        /// Give up after this long
        #[arg(long, default_value = "10m", value_parser = time::parse)]
        within: Duration,
    },
    /// Remove a member for good: it stops, and its id is never used again
    Remove {
        /// Id of the member
        id: u64,
        /// Remove it even if fewer than three voters are left, or too few of them answer
        #[arg(long)]
        force: bool,
    },
    /// Remove one member and make another one a voter, in one change
    ///
    /// Example: oarlock members replace 2 4
    Replace {
        /// Id of the member to remove
        old: u64,
        /// Id of the member that takes its place; it has to join first
        new: u64,
        /// Give up after this long
        #[arg(long, default_value = "10m", value_parser = time::parse)]
        within: Duration,
    },
}

pub(crate) async fn run(target: &Target, of: OfMembers) -> Result<(), Failure> {
    let client = target.client();
    match of {
        OfMembers::List => {
            let mut members = as_the_leader_knows(target, &client).await?;
            // A leader that lost its majority goes on to name itself.
            if members.leader_id.is_some() && !is_led(target, &client).await {
                members.leader_id = None;
            }
            target.draw(&members, tables::members, table);
            if members.leader_id.is_none() {
                note("no leader with a majority: this list may be old; see `oarlock status`");
            }
        }
        OfMembers::Add { id, ttl } => {
            let request = InvitationRequest { node_id: id, ttl_ms: Some(ms(ttl)) };
            let invitation = client.invite(&request).await?;
            target.show(&invitation, |it| {
                format!(
                    "node {} may join within {}. On its machine, with node_id = {} in its \
                     configuration, or the number that it had before it lost its disk:\n\n  \
                     OARLOCK_JOIN_TOKEN={} oarlock serve --config node{}.toml\n\n\
                     This token is shown once and lets one node join: keep it secret.\n",
                    it.node_id,
                    span_ms(it.expires_in_ms),
                    it.node_id,
                    it.join_token,
                    it.node_id
                )
            });
        }
        OfMembers::Promote { id, within } => {
            let promoted = waiting(within, || client.promote(id)).await?;
            target.show(&promoted, changed);
        }
        OfMembers::Remove { id, force } => {
            let removed = waiting(REMOVAL_MAX, || client.remove_member(id, force)).await;
            if let Err(failure) = removed {
                return Err(may_be_forced(&client, id, force, failure).await);
            }
            target.show(&removed?, changed);
        }
        OfMembers::Replace { old, new, within } => {
            let replaced = waiting(within, || client.replace_member(old, new)).await?;
            target.show(&replaced, changed);
        }
    }
    Ok(())
}

/// The members as the leader knows them, else as the first node that answers does.
async fn as_the_leader_knows(target: &Target, client: &Client) -> Result<Members, ClientError> {
    let found = client.members().await?;
    let is_the_leaders = |it: &Members| it.members.iter().any(|it| it.lag_entries.is_some());
    if is_the_leaders(&found) {
        return Ok(found);
    }
    let leader = found.members.iter().find(|member| Some(member.id) == found.leader_id);
    // The leader may have another address here than among the nodes.
    let mut addresses = target.addresses();
    addresses.extend(leader.map(|leader| leader.api_address.clone()));
    let asking = addresses
        .iter()
        .map(async |address| target.client_at(address, LEADER_DEADLINE).members().await.ok());
    let answers = join_all(asking).await.into_iter().flatten();
    Ok(answers.into_iter().find(is_the_leaders).unwrap_or(found))
}

/// Whether a leader has a majority. One node in touch with it is enough; without that, all are asked.
async fn is_led(target: &Target, client: &Client) -> bool {
    client.cluster().await.is_ok_and(|cluster| cluster.ready) || status::has_leader(target).await
}

/// Points to --force, unless the member is the last voter, which no force removes.
async fn may_be_forced(client: &Client, id: u64, force: bool, failure: Failure) -> Failure {
    if failure.kind() != Some("quorum-at-risk") {
        return failure;
    }
    let members = client.members().await.map(|it| it.members).unwrap_or_default();
    let is_left = members.iter().any(|member| member.voter && member.id != id);
    if force || !is_left {
        return failure.saying(format!("node {id} is the last voter, and stays")).for_good();
    }
    failure.saying(format!(
        "without node {id} too few voters are left, or too few of them answer, to survive the loss of another: \
         add and promote a member first, or add --force"
    ))
}

/// Repeats a change until it is done, refused for good, or `within` ran out.
async fn waiting<T, F>(within: Duration, ask: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut said = String::new();
    let asking = async {
        loop {
            match ask().await {
                Err(ClientError::Refused(problem)) if is_passing(&problem.kind) => {
                    if said != problem.detail {
                        note(&format!("waiting: {}", problem.detail));
                        said.clone_from(&problem.detail);
                    }
                    tokio::time::sleep(AGAIN).await;
                }
                answer => return answer,
            }
        }
    };
    match tokio::time::timeout(within, asking).await {
        Ok(answer) => Ok(answer?),
        Err(_) if said.is_empty() => {
            Err(Failure::unknown("no answer in time; look with `oarlock members list`"))
        }
        Err(_) => Err(Failure::refused(format!("gave up waiting: {said}"))),
    }
}

fn is_passing(kind: &str) -> bool {
    matches!(kind, "member-behind" | "members-busy")
}

fn changed(changed: &MembersChanged) -> String {
    match changed.is_now.as_str() {
        "voter" => format!("node {} votes now\n", changed.node_id),
        _ => format!("node {} is removed for good\n", changed.node_id),
    }
}

fn table(members: &Members) -> String {
    let mut text = format!("{:>6}  {:<8} {:<24} {:<24} BEHIND\n", "ID", "ROLE", "API", "PEERS");
    for member in &members.members {
        let role = match (members.leader_id == Some(member.id), member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let behind = member.lag_entries.map_or("-".to_owned(), |lag| lag.to_string());
        let _ = writeln!(
            text,
            "{:>6}  {role:<8} {:<24} {:<24} {behind}",
            member.id, member.api_address, member.peer_address
        );
    }
    text
}
