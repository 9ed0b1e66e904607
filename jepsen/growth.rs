//! `oarlock-jepsen growth`: measures membership changes under load. A cluster grows from three to
//! five members, has every initial member replaced, and shrinks back to three.
//!
//! No request may fail once the client has retried it with the same request id, no fencing token
//! may be out of order, and no held lock may be lost. The result is the longest time without a
//! grant.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use oarlock_client::Client;
use oarlock_client::wire::{AcquireRequest, Lease, TtlMs};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::closed_loop::{ClosedLoopClients, longest_gap};
use crate::cluster::Cluster;
use crate::measure::MeasureArgs;
use crate::membership::{self, MembershipStep};
use crate::open_loop::client;
use crate::print_progress;

/// Limit for the time without a grant: the default minimum election timeout.
const GAP_MAX: Duration = Duration::from_millis(400);

/// Number of members at the start and end, and in between.
const MEMBERS_MIN: usize = 3;
const MEMBERS_MAX: usize = 5;

/// Duration of the load before the first change and after the last, so that grants surround any
/// gap.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// How many of the clients share one lock.
const CONTENDING_CLIENTS: u64 = 4;

/// Number of clients that hold locks throughout the run.
const HOLDERS: u64 = 4;
const LOCKS_PER_HOLDER: u64 = 8;
/// TTL of the long-held locks. It is much longer than `RENEW_INTERVAL`.
const HOLDER_TTL_MS: u64 = 20_000;
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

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
        let load = ClosedLoopClients::start(&cluster.endpoints(), self.clients, CONTENDING_CLIENTS);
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

/// Clients that hold and renew locks throughout the run, to detect a lost lease.
struct LeaseHolders {
    stop: Arc<AtomicBool>,
    holders: JoinSet<Result<u64, String>>,
}

impl LeaseHolders {
    async fn start(endpoints: &[String]) -> Result<Self, String> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut holders = JoinSet::new();
        for holder in 0..HOLDERS {
            let (client, mut leases) = (client(endpoints, holder), Vec::new());
            for lock in 0..LOCKS_PER_HOLDER {
                let request = AcquireRequest {
                    owner: Some(format!("keeper-{holder}")),
                    ttl_ms: TtlMs::Ms(HOLDER_TTL_MS),
                    ..AcquireRequest::default()
                };
                let taken = client.acquire(&format!("kept/{holder}/{lock}"), request).await;
                leases.push(taken.map_err(|error| format!("take a lock to keep: {error}"))?.0);
            }
            holders.spawn(renew_until_stopped(client, leases, Arc::clone(&stop)));
        }
        Ok(Self { stop, holders })
    }

    /// Stops the clients and returns the number of renewals. Fails if a renewal failed despite
    /// retries.
    async fn stop(mut self) -> Result<u64, String> {
        self.stop.store(true, Ordering::SeqCst);
        let mut renewals = 0;
        while let Some(ended) = self.holders.join_next().await {
            renewals += ended.map_err(|error| format!("a keeper failed: {error}"))??;
        }
        Ok(renewals)
    }
}

async fn renew_until_stopped(
    client: Client,
    leases: Vec<Lease>,
    stop: Arc<AtomicBool>,
) -> Result<u64, String> {
    let mut renewals = 0;
    while !stop.load(Ordering::SeqCst) {
        for lease in &leases {
            let renewed = client.renew(&lease.lease_id).await;
            let (renewed, _) =
                renewed.map_err(|error| format!("{} was lost: {error}", lease.lock))?;
            if renewed.token != lease.token {
                let (now, before) = (renewed.token, lease.token);
                return Err(format!("{} had token {before} and has {now}", lease.lock));
            }
            renewals += 1;
        }
        sleep(RENEW_INTERVAL).await;
    }
    Ok(renewals)
}
