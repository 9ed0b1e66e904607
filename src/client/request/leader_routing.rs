//! Routes the requests of a busy client to the leader. A follower has to forward each request,
//! which roughly doubles its cost.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::client::Client;
use crate::clock::{ms, since_boot};

/// Interval between leader lookups of a busy client.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Looks up the leader in a background task, if a lookup is due.
    pub(crate) fn follow_leader(&self) {
        let now = ms(since_boot());
        let last = &self.nodes.leader_lookup_at_ms;
        let before = last.load(Relaxed);
        let is_due = now.saturating_sub(before) >= ms(POLL_INTERVAL);
        // Only the task that wins the exchange performs the lookup.
        if self.nodes.count() < 2
            || !is_due
            || last.compare_exchange(before, now, Relaxed, Relaxed).is_err()
        {
            return;
        }
        let client = self.clone();
        tokio::spawn(async move {
            // A client without permission to read the cluster status keeps its current node.
            let Ok(cluster) = client.cluster().await else { return };
            let leader = cluster.members.iter().find(|it| Some(it.id) == cluster.leader_id);
            client.nodes.prefer_leader(leader.map(|it| it.api_address.as_str()));
        });
    }
}
