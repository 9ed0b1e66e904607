//! Transfers of leadership in quick succession: the first to a named node, the others to the
//! follower with the most complete log.

use std::time::Duration;

use oarlock_jepsen::random::Chance;

use crate::cluster::Cluster;

/// A transfer may be rejected right after an election.
const TRY_PAUSE: Duration = Duration::from_millis(200);
const TRIES_MAX: usize = 25;

pub(super) async fn begin(
    cluster: &Cluster,
    chance: &mut Chance,
) -> Result<(String, Vec<usize>), String> {
    let times = 1 + chance.below(3);
    for time in 0..times {
        let members = cluster.members();
        let one = usize::try_from(chance.below(members.len() as u64)).unwrap_or(0);
        hand_over(cluster, (time == 0).then(|| members[one])).await?;
    }
    Ok((format!("leadership handed over {times} times"), Vec::new()))
}

/// Transfers leadership to this node, or to any. Done when another node leads.
async fn hand_over(cluster: &Cluster, to: Option<usize>) -> Result<(), String> {
    let mut why = "no node leads".to_owned();
    for _ in 0..TRIES_MAX {
        if let Some(leader) = cluster.leader_if_known().await {
            // A transfer from the leader to itself would be no fault.
            let to = to.filter(|to| *to != leader).map(|to| cluster.id(to));
            match cluster.client(leader).transfer_leader(to).await {
                Ok(now) if now.leader_id != cluster.id(leader) => return Ok(()),
                Ok(now) => why = format!("{now:?}"),
                Err(error) => why = error.to_string(),
            }
        }
        tokio::time::sleep(TRY_PAUSE).await;
    }
    Err(format!("leadership was not handed over: {why}"))
}
