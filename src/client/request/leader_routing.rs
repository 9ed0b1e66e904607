//! Routes the requests of a busy client to the leader. A follower has to forward each request,
//! which roughly doubles its cost.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::client::Client;
use crate::clock::{ms, since_boot};

/// Interval between leader lookups of a busy client.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Looks up the leader in a background task, at most once per `POLL_INTERVAL`, so that later
    /// requests go to it directly. A follower would have to forward each of them.
    pub(crate) fn follow_leader(&self) {
        // With one endpoint, there is no other node to prefer.
        if self.nodes.count() < 2 {
            return;
        }

        let now_ms = ms(since_boot());
        let lookup_at_ms = &self.nodes.leader_lookup_at_ms;
        let last_lookup_ms = lookup_at_ms.load(Relaxed);
        if now_ms.saturating_sub(last_lookup_ms) < ms(POLL_INTERVAL) {
            return;
        }

        // Many tasks get here concurrently. Only the one that wins the exchange performs the
        // lookup.
        if lookup_at_ms.compare_exchange(last_lookup_ms, now_ms, Relaxed, Relaxed).is_err() {
            return;
        }

        let client = self.clone();
        tokio::spawn(async move {
            // A client without permission to read the cluster status keeps its current node.
            let Ok(cluster) = client.cluster().await else { return };
            let leader = cluster.members.iter().find(|member| Some(member.id) == cluster.leader_id);
            client.nodes.prefer_leader(leader.map(|leader| leader.api_address.as_str()));
        });
    }
}
