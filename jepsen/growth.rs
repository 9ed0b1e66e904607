//! `oarlock-jepsen growth`: measures membership changes under load. A cluster grows from three to
//! five members, has every initial member replaced, and shrinks back to three.
//!
//! No request may fail once the client has retried it with the same request id, no fencing token
//! may be out of order, and no held lock may be lost. The result is the longest time without a
//! grant.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use crate::closed_loop::{ClosedLoopClients, longest_gap};
use crate::cluster::Cluster;
use crate::lease_holders::LeaseHolders;
use crate::measure::MeasureArgs;
use crate::membership::{self, MembershipStep};
use crate::print_progress;

/// Limit for the time without a grant: the default minimum election timeout.
const GAP_MAX: Duration = Duration::from_millis(400);

/// Number of members at the start and end, and in between.
const MEMBERS_MIN: usize = 3;
const MEMBERS_MAX: usize = 5;

/// Duration of the load before the first change and after the last, so that grants surround any
/// gap.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct GrowthArgs {
    /// Clients that take and release locks; four of them take turns at one
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: u64,
    #[command(flatten)]
    common: MeasureArgs,
}

/// A membership change, with its description and the time that it took.
struct CompletedChange {
    what: String,
    from: Instant,
    to: Instant,
}

impl GrowthArgs {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let mut cluster = self.common.cluster(MEMBERS_MIN, MEMBERS_MAX - MEMBERS_MIN + 1).await?;
        let kept = LeaseHolders::start(&cluster.endpoints()).await?;
        let load = ClosedLoopClients::start(&cluster.endpoints(), self.clients);
        sleep(QUIET_PERIOD).await;
        let changed = change_all(&mut cluster).await;
        sleep(QUIET_PERIOD).await;
        // Stop the clients before checking `changed`, because their error is more informative.
        let grants = load.stop().await?;
        let renewals = kept.stop().await?;
        self.check(&changed?, &grants, renewals)
    }

    fn check(
        &self,
        done: &[CompletedChange],
        grants: &[Instant],
        renewals: u64,
    ) -> Result<String, String> {
        let (Some(first), Some(last)) = (done.first(), done.last()) else {
            return Err("nothing was changed".to_owned());
        };
        let shown: Vec<String> = done
            .iter()
            .map(|change| {
                format!("{}: {:.0?}", change.what, longest_gap(grants, change.from, change.to))
            })
            .collect();
        let longest = longest_gap(grants, first.from, last.to);
        let summary = format!(
            "{} changes of the members under {} clients in {:.1?}, {} grants and {renewals} renewals, \
             no call failed, no token out of order, no lock lost: longest time without a grant \
             {longest:.0?}, at most {GAP_MAX:?} are meant ({})",
            done.len(),
            self.clients,
            last.to - first.from,
            grants.len(),
            shown.join(", "),
        );
        self.common.verdict(longest <= GAP_MAX, summary)
    }
}

/// Grows the cluster to five members, replaces the initial three, and shrinks it to three. Each
/// replacement or removal targets the leader if possible.
async fn change_all(cluster: &mut Cluster) -> Result<Vec<CompletedChange>, String> {
    let mut done = Vec::new();
    let first: Vec<u64> = cluster.members().iter().map(|node| cluster.id(*node)).collect();
    while cluster.members().len() < MEMBERS_MAX {
        done.push(add(cluster).await?);
    }
    loop {
        let is_first = |node: &usize| first.contains(&cluster.id(*node));
        let left: Vec<usize> = cluster.members().into_iter().filter(is_first).collect();
        let Some(leaving) = leader_or_first(cluster, &left).await else { break };
        done.push(replace(cluster, leaving).await?);
    }
    while cluster.members().len() > MEMBERS_MIN {
        let members = cluster.members();
        let leaving = leader_or_first(cluster, &members).await.ok_or("there is no member")?;
        done.push(remove(cluster, leaving).await?);
    }
    Ok(done)
}

async fn leader_or_first(cluster: &Cluster, among: &[usize]) -> Option<usize> {
    let leader = cluster.leader_if_known().await.filter(|leader| among.contains(leader));
    leader.or(among.first().copied())
}

/// The API addresses of the members, except one that is being removed.
fn apis(cluster: &Cluster) -> Vec<String> {
    cluster.members().iter().map(|node| cluster.endpoints()[*node].clone()).collect()
}

async fn send_request(
    cluster: &Cluster,
    step: MembershipStep,
    new: u64,
    old: u64,
) -> Result<(), String> {
    let what = format!("{step:?} (node {new} comes, node {old} goes)");
    membership::retry_on_each_node(&what, &apis(cluster), |client| async move {
        step.request(&client, new, old).await.map(|done| done.then_some(()))
    })
    .await
}

async fn join_new(cluster: &mut Cluster) -> Result<u64, String> {
    let invitation = membership::invite(&apis(cluster)).await?;
    let new = invitation.node_id;
    cluster.add_machine(new, invitation.join_token)?;
    send_request(cluster, MembershipStep::Joined, new, 0).await?;
    Ok(new)
}

async fn add(cluster: &mut Cluster) -> Result<CompletedChange, String> {
    let from = Instant::now();
    let new = join_new(cluster).await?;
    send_request(cluster, MembershipStep::Promoted, new, 0).await?;
    cluster.finish_membership_change()?;
    ended(cluster, format!("node {new} comes"), from).await
}

async fn replace(cluster: &mut Cluster, leaving: usize) -> Result<CompletedChange, String> {
    let (from, old) = (Instant::now(), cluster.id(leaving));
    let role = role(cluster, leaving).await;
    let logged = cluster.log_length(leaving);
    cluster.begin_removal(leaving);
    let new = join_new(cluster).await?;
    send_request(cluster, MembershipStep::Replaced, new, old).await?;
    membership::check_removed_node_exited(cluster, leaving, logged).await?;
    cluster.finish_membership_change()?;
    ended(cluster, format!("node {new} replaces {old}{role}"), from).await
}

async fn remove(cluster: &mut Cluster, leaving: usize) -> Result<CompletedChange, String> {
    let (from, old) = (Instant::now(), cluster.id(leaving));
    let role = role(cluster, leaving).await;
    let logged = cluster.log_length(leaving);
    cluster.begin_removal(leaving);
    send_request(cluster, MembershipStep::Removed, 0, old).await?;
    membership::check_removed_node_exited(cluster, leaving, logged).await?;
    cluster.finish_membership_change()?;
    ended(cluster, format!("node {old}{role} goes"), from).await
}

async fn role(cluster: &Cluster, leaving: usize) -> &'static str {
    if cluster.leader_if_known().await == Some(leaving) { ", the leader," } else { "" }
}

/// Waits until all members report the new membership.
async fn ended(cluster: &Cluster, what: String, from: Instant) -> Result<CompletedChange, String> {
    membership::wait_for_member_lists(cluster).await?;
    print_progress(&what);
    Ok(CompletedChange { what, from, to: Instant::now() })
}
