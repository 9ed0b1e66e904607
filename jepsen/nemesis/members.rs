//! Changes of the members: a machine with an empty disk joins by invitation, and a member leaves,
//! often the leader. The member is removed after the other was promoted, or both happen in one
//! replacement.
//!
//! Other faults happen at the same time, so each request is repeated at one node after the other
//! until it has taken effect. Those faults spare the processes and disks of the two machines, but
//! not their links. The removed node must learn of its removal and stop by itself. In the end there
//! are as many voters as before, and all of them know the members.

use oarlock_jepsen::random::Chance;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::membership::{self, Step};

/// A change of the members under way.
pub(crate) struct Change {
    asking: JoinHandle<Result<(), String>>,
    leaving: usize,
    /// Length of the leaving node's log before the change.
    logged: usize,
}

/// Requests the change.
struct Asks {
    apis: Vec<String>,
    new: u64,
    old: u64,
}

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, Change), String> {
    let members = cluster.members();
    let leader = cluster.leader_if_known().await;
    let one = members[usize::try_from(chance.below(members.len() as u64)).unwrap_or(0)];
    let leaving = leader.filter(|_| chance.below(2) == 0).unwrap_or(one);
    let role = if Some(leaving) == leader { "leader" } else { "follower" };
    let apis: Vec<String> = members.iter().map(|node| cluster.endpoints()[*node].clone()).collect();
    let invitation = membership::invite(&apis).await?;
    let (old, new) = (cluster.id(leaving), invitation.node_id);
    let (steps, how): (&[Step], _) = if chance.below(2) == 0 {
        (&[Step::Joined, Step::Promoted, Step::Removed], "joins, and then the")
    } else {
        (&[Step::Joined, Step::Replaced], "joins in the place of the")
    };
    let logged = cluster.log_length(leaving);
    cluster.begin_removal(leaving);
    let joining = cluster.add_machine(new, invitation.join_token)?;
    let away = if steps.len() == 3 { " goes" } else { "" };
    let asks = Asks { apis, new, old };
    let asking = tokio::spawn(async move { asks.for_all(steps).await });
    let what = format!("node {new} at machine {joining} {how} {role}, node {old}{away}");
    Ok((what, Change { asking, leaving, logged }))
}

/// Waits until the change is complete and all members know it. All other faults have ended by now.
pub(super) async fn end(cluster: &mut Cluster, change: &mut Change) -> Result<(), String> {
    let Change { asking, leaving, logged } = change;
    let asked = asking.await;
    asked.map_err(|error| format!("the change of the members ended: {error}"))??;
    // If another fault killed the node, it learns of its removal at the next start.
    cluster.launch_if_killed(*leaving)?;
    membership::has_learnt(cluster, *leaving, *logged).await?;
    cluster.settle()?;
    membership::all_know(cluster).await
}

impl Asks {
    async fn for_all(&self, steps: &[Step]) -> Result<(), String> {
        for &step in steps {
            let (new, old) = (self.new, self.old);
            let what = format!("{step:?} (node {new}, and {old} goes)");
            membership::again(&what, &self.apis, |client| async move {
                step.ask(&client, new, old).await.map(|done| done.then_some(()))
            })
            .await?;
        }
        Ok(())
    }
}
