//! Accepts at most one process per member at a time.
//!
//! Each node keeps a control connection to every member, so it knows which process answers at each
//! address. That process is the *incumbent*. It remains so until dialing its address fails or
//! reaches another process. No timer and nothing that a newcomer says can displace it, so a pause
//! of this node or of the whole cluster does not open a window for clones.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::incarnation::Incarnation;
use oarlock_storage::mutex::lock;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::rule;
use crate::clock;

/// Time that a restarted peer waits for this node to redial its address and find it there.
const REDIAL_WAIT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The process whose connections are currently accepted for a member.
struct ActingProcess {
    incarnation: Incarnation,
    connections: usize,
    /// Whether the process has accepted this node, too. Until then it may still find out that it is
    /// a copy, so its incarnation must not be recorded.
    is_confirmed: bool,
    displaced: CancellationToken,
}

/// The mutex-protected table of which process represents each cluster member. Peer verification
/// uses it to reject a second process with the same node ID, such as one started from a copied
/// disk.
#[derive(Default)]
struct ProcessTable {
    /// The process that answers at each member's address. Absent if the address is silent.
    incumbents: BTreeMap<NodeId, Incarnation>,
    acting: BTreeMap<NodeId, ActingProcess>,
}

/// Tracks which process answers at each member's address (the incumbent) and which was accepted, so
/// that two processes never act as the same Raft member at once.
#[derive(Default)]
pub(in crate::transport) struct Processes(Mutex<ProcessTable>);

/// Counts one connection of an accepted process until it is dropped.
pub(in crate::transport) struct ConnectionGuard {
    processes: Arc<Processes>,
    peer: NodeId,
    pub(in crate::transport) process: u64,
    displaced: CancellationToken,
}

impl ConnectionGuard {
    /// Records that the peer has accepted this node.
    pub(in crate::transport) fn confirm(&self) {
        let mut table = lock(&self.processes.0);
        if let Some(acting) = self.acting(&mut table) {
            acting.is_confirmed = true;
        }
    }

    /// Returns the table's entry for this connection's process. After the process was displaced,
    /// the member's entry belongs to its successor.
    fn acting<'a>(&self, table: &'a mut ProcessTable) -> Option<&'a mut ActingProcess> {
        if self.displaced.is_cancelled() {
            return None;
        }
        debug_assert_eq!(
            table.acting.get(&self.peer).map(|acting| acting.incarnation.process),
            Some(self.process),
            "a process must act as its member until it is displaced or disconnects"
        );
        table.acting.get_mut(&self.peer)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut table = lock(&self.processes.0);
        if let Some(acting) = self.acting(&mut table) {
            acting.connections -= 1;
            if acting.connections == 0 {
                table.acting.remove(&self.peer);
            }
        }
    }
}

/// Waits until another process takes the place of a connection's process.
pub(in crate::transport) async fn displaced(guard: Option<&ConnectionGuard>) {
    match guard {
        Some(guard) => guard.displaced.cancelled().await,
        None => std::future::pending().await,
    }
}

impl Processes {
    /// Records the process that answered at a member's address. A welcome carries no incarnation
    /// number (zero), so it does not overwrite the number from an earlier report.
    pub(in crate::transport) fn set_incumbent(&self, peer: NodeId, incarnation: Incarnation) {
        let mut table = lock(&self.0);
        let incumbent = table.incumbents.entry(peer).or_insert(incarnation);
        if incumbent.process != incarnation.process || incarnation.number > 0 {
            *incumbent = incarnation;
        }
    }

    /// Records that no process of the member answers at its address.
    pub(in crate::transport) fn clear_incumbent(&self, peer: NodeId) {
        lock(&self.0).incumbents.remove(&peer);
    }

    pub(in crate::transport) fn is_incumbent(&self, peer: NodeId, process: u64) -> bool {
        let table = lock(&self.0);
        table.incumbents.get(&peer).is_some_and(|incumbent| incumbent.process == process)
    }

    /// Accepts a connection of a process, or returns `None` if the process is a duplicate.
    ///
    /// `known_incarnations` are those that the process knows, and `own` is this node's.
    pub(in crate::transport) async fn register(
        self: &Arc<Self>,
        peer: NodeId,
        incarnation: Incarnation,
        known_incarnations: &[(NodeId, Incarnation)],
        own: (NodeId, Incarnation),
    ) -> Option<ConnectionGuard> {
        let deadline = clock::timer_now() + REDIAL_WAIT;
        loop {
            if let Some(displaced) = self.try_register(peer, incarnation, known_incarnations, own) {
                return Some(ConnectionGuard {
                    processes: Arc::clone(self),
                    peer,
                    process: incarnation.process,
                    displaced,
                });
            }

            if clock::timer_now() >= deadline {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Counts a connection of the process if it may act as the member now. Returns the token that
    /// is cancelled when the process is displaced.
    fn try_register(
        &self,
        peer: NodeId,
        incarnation: Incarnation,
        known_incarnations: &[(NodeId, Incarnation)],
        own: (NodeId, Incarnation),
    ) -> Option<CancellationToken> {
        let mut table = lock(&self.0);

        // This node (`own`) does not dial itself, but it is the incumbent at its own address.
        let mut incumbents = table.incumbents.clone();
        incumbents.extend([own]);
        if !rule::may_act(peer, incarnation, known_incarnations, &incumbents) {
            return None;
        }

        // Only the incumbent displaces an accepted process. If the member has an incumbent,
        // `may_act` has admitted no other process. Of two processes that are both not at the
        // member's address, the first one stays.
        if let Some(rival) = table.acting.get(&peer)
            && rival.incarnation.process != incarnation.process
        {
            if !incumbents.contains_key(&peer) {
                return None;
            }
            rival.displaced.cancel();
            table.acting.remove(&peer);
        }

        // A new process is unconfirmed until it has accepted this node too.
        let acting = table.acting.entry(peer).or_insert_with(|| ActingProcess {
            incarnation,
            connections: 0,
            is_confirmed: false,
            displaced: CancellationToken::new(),
        });
        debug_assert_eq!(
            acting.incarnation.process, incarnation.process,
            "at most one process may act as a member"
        );
        debug_assert!(!acting.displaced.is_cancelled(), "a displaced process must leave the table");
        acting.connections += 1;
        Some(acting.displaced.clone())
    }

    /// Closes the connections of each process that a recorded incarnation supersedes.
    pub(super) fn disconnect_superseded(&self, recorded: &BTreeMap<NodeId, Incarnation>) {
        lock(&self.0).acting.retain(|peer, acting| {
            if let Some(latest) = recorded.get(peer)
                && rule::supersedes(*latest, acting.incarnation)
            {
                acting.displaced.cancel();
            }
            !acting.displaced.is_cancelled()
        });
    }

    /// Returns the incarnation of each process with which both sides completed the handshake.
    pub(super) fn confirmed(&self) -> Vec<(NodeId, Incarnation)> {
        lock(&self.0)
            .acting
            .iter()
            .filter(|(_, acting)| acting.is_confirmed)
            .map(|(peer, acting)| (*peer, acting.incarnation))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: (NodeId, Incarnation) = (3, incarnation(1, 30));

    const fn incarnation(number: u64, process: u64) -> Incarnation {
        Incarnation { number, process }
    }

    async fn register(
        processes: &Arc<Processes>,
        incarnation: Incarnation,
    ) -> Option<ConnectionGuard> {
        processes.register(2, incarnation, &[], OWN).await
    }

    #[tokio::test(start_paused = true)]
    async fn incumbent_is_not_displaced_however_long_it_was_silent() {
        let processes = Arc::<Processes>::default();
        processes.set_incumbent(2, incarnation(1, 20));
        let original = register(&processes, incarnation(1, 20)).await.expect("the incumbent");
        sleep(Duration::from_hours(1)).await;
        assert!(register(&processes, incarnation(2, 21)).await.is_none());
        assert!(!original.displaced.is_cancelled());
        drop(original);
        assert!(
            register(&processes, incarnation(2, 21)).await.is_none(),
            "the original may reconnect"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_process_displaces_its_predecessor_once_it_answers_at_the_address() {
        let processes = Arc::<Processes>::default();
        processes.set_incumbent(2, incarnation(1, 20));
        let old = register(&processes, incarnation(1, 20)).await.expect("the incumbent");
        let redial = async {
            sleep(REDIAL_WAIT / 2).await;
            processes.set_incumbent(2, incarnation(0, 21));
        };
        let (new, ()) = tokio::join!(register(&processes, incarnation(2, 21)), redial);
        let new = new.expect("the new process is the incumbent");
        displaced(Some(&old)).await;
        drop(old);
        assert_eq!(processes.confirmed(), [], "the new process may still be a copy");
        new.confirm();
        assert_eq!(processes.confirmed(), [(2, incarnation(2, 21))]);
    }

    #[tokio::test(start_paused = true)]
    async fn first_process_from_another_address_stays_while_the_address_is_silent() {
        let processes = Arc::<Processes>::default();
        let moved =
            register(&processes, incarnation(2, 21)).await.expect("the member may have moved");
        assert!(register(&processes, incarnation(2, 22)).await.is_none());
        drop(moved);
        assert!(register(&processes, incarnation(2, 22)).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn process_from_another_address_must_not_supersede_an_incumbent() {
        let processes = Arc::<Processes>::default();
        processes.set_incumbent(1, incarnation(4, 10));
        processes.set_incumbent(1, incarnation(0, 10));
        let starting_node = incarnation(2, 21);
        for clone in [(1, incarnation(5, 11)), (1, incarnation(4, 11)), (3, incarnation(2, 31))] {
            assert!(
                processes.register(2, starting_node, &[clone], OWN).await.is_none(),
                "{clone:?}"
            );
        }
        let outdated = [(1, incarnation(3, 9)), (1, incarnation(4, 10)), OWN];
        assert!(processes.register(2, starting_node, &outdated, OWN).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn recorded_incarnation_disconnects_earlier_and_sibling_processes() {
        let processes = Arc::<Processes>::default();
        let cases = [(0, 9, false), (4, 11, true), (5, 12, true), (5, 13, false), (6, 14, false)];
        for (number, process, is_displaced) in cases {
            let guard = register(&processes, incarnation(number, process))
                .await
                .expect("the process is accepted");
            processes.disconnect_superseded(&[(2, incarnation(5, 13))].into());
            assert_eq!(guard.displaced.is_cancelled(), is_displaced, "start {number}");
        }
    }
}
