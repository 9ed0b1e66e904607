//! Fault: transfers leadership up to three times in quick succession. The first transfer targets a
//! random member, and the others the follower with the most complete log.

use std::time::Duration;

use oarlock_prove::random::Rng;

use crate::cluster::Cluster;

/// Delay between attempts. A transfer may be rejected right after an election.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
const ATTEMPTS_MAX: usize = 25;

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let times = 1 + rng.below(3);
    for time in 0..times {
        let members = cluster.members();
        let one = usize::try_from(rng.below(members.len() as u64)).unwrap_or(0);
        hand_over(cluster, (time == 0).then(|| members[one])).await?;
    }
    Ok((format!("leadership handed over {times} times"), Vec::new()))
}

/// Transfers leadership to the machine `to`, or to any member. Returns once another node is leader.
async fn hand_over(cluster: &Cluster, to: Option<usize>) -> Result<(), String> {
    let mut why = "no node leads".to_owned();
    for _ in 0..ATTEMPTS_MAX {
        if let Some(leader) = cluster.leader_if_known().await {
            // A transfer from the leader to itself would be no fault.
            let to = to.filter(|to| *to != leader).map(|to| cluster.id(to));
            match cluster.client(leader).transfer_leader(to).await {
                Ok(now) if now.leader_id != cluster.id(leader) => return Ok(()),
                Ok(now) => why = format!("{now:?}"),
                Err(error) => why = error.to_string(),
            }
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    Err(format!("leadership was not handed over: {why}"))
}
