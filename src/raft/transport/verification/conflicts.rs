//! Tracks rejected processes that an operator has to stop, for the log, `doctor` and an alert.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use oarlock_core::timing::is_shorter;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use tokio::time::Instant;

use crate::clock;
use crate::transport::frame::SILENCE_MAX;

/// A conflict ends when its process is accepted, or has not been seen for this long.
const RETENTION: Duration = Duration::from_mins(1);

/// A duplicate is reported only after it has been rejected for this long. A node that restarts
/// after a power loss looks like a duplicate until its old connections time out.
const DUPLICATE_GRACE: Duration = Duration::from_secs(15);
const _: () = assert!(is_shorter(SILENCE_MAX, DUPLICATE_GRACE));

/// Maximum number of tracked processes. One is enough to raise the alert.
const PROCESSES_MAX: usize = 256;

/// Why a process is rejected.
#[derive(Clone, Copy)]
enum Cause {
    /// It has committed different entries than this node.
    Diverged,
    /// Another process already acts as the same member.
    Duplicate,
}

/// The record of a peer process that this node rejects as a cluster member, for example because it
/// runs on a copied data directory. It is kept to tell the operator which process to stop.
struct Conflict {
    first_seen: Instant,
    last_seen: Instant,
    is_reported: bool,
    is_diverged: bool,
}

impl Conflict {
    fn is_recent(&self, now: Instant) -> bool {
        now - self.last_seen < RETENTION
    }
}

/// The peer processes that this node recently rejected as members, by member ID and process ID. The
/// log, `oarlock doctor` and an alert report them, so that an operator stops them.
#[derive(Default)]
pub(in crate::transport) struct Conflicts(Mutex<BTreeMap<(NodeId, u64), Conflict>>);

impl Conflicts {
    /// Records a process whose committed history differs from this node's.
    pub(in crate::transport) fn diverged(&self, peer: NodeId, process: u64) {
        if self.record(peer, process, Cause::Diverged) {
            tracing::error!(
                peer,
                "a process that claims to be node {peer} has committed other entries than this \
                 node, and is rejected. One side runs on copied data directories: stop the copies \
                 (\"Copied and reverted disks\" in docs/operations/membership.md)"
            );
        }
    }

    /// Records a process that contradicts the processes at the members' addresses.
    pub(in crate::transport) fn duplicate(&self, peer: NodeId, process: u64) {
        if self.record(peer, process, Cause::Duplicate) {
            tracing::error!(
                peer,
                "a process that claims to be node {peer} keeps connecting, and is rejected. It \
                 appears to run on a copied data directory: stop it (\"Copied and reverted disks\" \
                 in docs/operations/membership.md)"
            );
        }
    }

    /// Records that a process was rejected. Returns true if the conflict has to be reported now.
    fn record(&self, peer: NodeId, process: u64, cause: Cause) -> bool {
        let now = clock::timer_now();
        let mut conflicts = lock(&self.0);

        // Bound the table. The reported conflicts stay, because they keep the alert raised. If they
        // fill the table, a further one would add nothing to that alert.
        conflicts.retain(|_, conflict| conflict.is_recent(now));
        if conflicts.len() >= PROCESSES_MAX {
            conflicts.retain(|_, conflict| conflict.is_reported);
        }
        if conflicts.len() >= PROCESSES_MAX {
            return false;
        }

        let conflict = conflicts.entry((peer, process)).or_insert(Conflict {
            first_seen: now,
            last_seen: now,
            is_reported: false,
            is_diverged: false,
        });
        conflict.last_seen = now;
        let is_diverged = matches!(cause, Cause::Diverged);
        conflict.is_diverged |= is_diverged;

        // A process that has committed other entries (diverged) is a conflict at once.
        let is_certain = is_diverged || now - conflict.first_seen >= DUPLICATE_GRACE;
        if !is_certain || conflict.is_reported {
            return false;
        }
        conflict.is_reported = true;
        true
    }

    /// Ends the conflict with a process, because both sides have accepted a new handshake.
    pub(in crate::transport) fn resolve(&self, peer: NodeId, process: u64) {
        let conflict = lock(&self.0).remove(&(peer, process));
        if conflict.is_some_and(|conflict| conflict.is_reported) {
            tracing::info!(peer, "node {peer} no longer contradicts this node, and is admitted");
        }
    }

    /// Returns the processes of a member that were recently rejected for a diverged history.
    pub(super) fn diverged_processes(&self, peer: NodeId) -> Vec<u64> {
        let now = clock::timer_now();
        lock(&self.0)
            .range((peer, 0)..=(peer, u64::MAX))
            .filter(|(_, conflict)| conflict.is_diverged && conflict.is_recent(now))
            .map(|((_, process), _)| *process)
            .collect()
    }

    /// Returns the members that have a reported conflict.
    pub(super) fn recent(&self) -> Vec<NodeId> {
        let now = clock::timer_now();
        let members: BTreeSet<NodeId> = lock(&self.0)
            .iter()
            .filter(|(_, conflict)| conflict.is_reported && conflict.is_recent(now))
            .map(|((peer, _), _)| *peer)
            .collect();
        members.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn divergence_is_reported_at_once_and_duplicate_only_if_it_persists() {
        let conflicts = Conflicts::default();
        conflicts.diverged(1, 10);
        conflicts.duplicate(2, 20);
        conflicts.duplicate(3, 30);
        assert_eq!(conflicts.recent(), [1]);
        advance(DUPLICATE_GRACE).await;
        conflicts.duplicate(2, 20);
        conflicts.duplicate(3, 31);
        assert_eq!(conflicts.recent(), [1, 2], "node 3 has only restarted again");
        advance(RETENTION).await;
        assert_eq!(conflicts.recent(), [0; 0]);
    }
}
