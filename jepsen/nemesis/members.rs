//! Fault: replaces a member, often the leader. A new node with an empty disk joins with a join
//! token. It is either promoted before the old member is removed, or both happen in one
//! replacement.
//!
//! Other faults are active meanwhile, so each request is retried until it has taken effect. Those
//! faults do not target the processes and disks of the two nodes, but do affect their links. The
//! removed node must detect its removal and exit. Afterwards the number of voters must be
//! unchanged, and all of them must report the same membership.

use oarlock_prove::random::Rng;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::membership::{self, MembershipStep};

/// A membership change that is in progress in a background task.
pub(crate) struct MembershipChange {
    task: JoinHandle<Result<(), String>>,
    leaving: usize,
    /// Length of the leaving node's log before the change.
    logged: usize,
}

/// The node ids of a membership change, and the addresses to which its requests are sent.
struct ChangeRequest {
    apis: Vec<String>,
    new: u64,
    old: u64,
}

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, MembershipChange), String> {
    let members = cluster.members();
    let leader = cluster.leader_if_known().await;
    let one = members[usize::try_from(rng.below(members.len() as u64)).unwrap_or(0)];
    let leaving = leader.filter(|_| rng.below(2) == 0).unwrap_or(one);
    let role = if Some(leaving) == leader { "leader" } else { "follower" };
    let apis: Vec<String> = members.iter().map(|node| cluster.endpoints()[*node].clone()).collect();
    let invitation = membership::invite(&apis).await?;
    let (old, new) = (cluster.id(leaving), invitation.node_id);
    let (steps, how): (&[MembershipStep], _) = if rng.below(2) == 0 {
        (
            &[MembershipStep::Joined, MembershipStep::Promoted, MembershipStep::Removed],
            "joins, and then the",
        )
    } else {
        (&[MembershipStep::Joined, MembershipStep::Replaced], "joins in the place of the")
    };
    let logged = cluster.log_length(leaving);
    cluster.begin_removal(leaving);
    let joining = cluster.add_machine(new, invitation.join_token)?;
    let away = if steps.len() == 3 { " goes" } else { "" };
    let request = ChangeRequest { apis, new, old };
    let task = tokio::spawn(async move { request.run_steps(steps).await });
    let what = format!("node {new} at machine {joining} {how} {role}, node {old}{away}");
    Ok((what, MembershipChange { task, leaving, logged }))
}

/// Waits until the change is complete and all members report it. All other faults are healed by
/// now.
pub(super) async fn heal(
    cluster: &mut Cluster,
    change: &mut MembershipChange,
) -> Result<(), String> {
    let MembershipChange { task, leaving, logged } = change;
    let joined = task.await;
    joined.map_err(|error| format!("the change of the members ended: {error}"))??;
    // If another fault killed the node, it detects its removal when it restarts.
    cluster.launch_if_killed(*leaving)?;
    membership::check_removed_node_exited(cluster, *leaving, *logged).await?;
    cluster.finish_membership_change()?;
    membership::wait_for_member_lists(cluster).await
}

impl ChangeRequest {
    async fn run_steps(&self, steps: &[MembershipStep]) -> Result<(), String> {
        for &step in steps {
            let (new, old) = (self.new, self.old);
            let what = format!("{step:?} (node {new}, and {old} goes)");
            membership::retry_on_each_node(&what, &self.apis, |client| async move {
                step.request(&client, new, old).await.map(|done| done.then_some(()))
            })
            .await?;
        }
        Ok(())
    }
}
