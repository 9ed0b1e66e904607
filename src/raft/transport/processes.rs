//! Keeps two processes from acting as one node at the same time.
//!
//! If a copy of a data directory runs, both processes could vote in one term. So a process is refused while another one of
//! its node is connected and alive. Only if the other one has less, as the older of two processes after a restart, it is
//! cut off instead. A refused process that has less than its node learns that from the report, and stops. To make sure of
//! it, the leader writes an entry whenever a process was refused: the copy lacks that entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_storage::mutex::lock;
use oarlock_storage::starts::Start;
use oarlock_storage::types::LogId;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::transport::marks::{Mark, PeerReport};

/// How long a new process waits for the end of connections that the old one left.
const PATIENCE: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// A process that was not heard for this long is gone. Each connection carries a ping every second.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A process of a peer, as it describes itself.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    start: Start,
    /// The newest entry that it has for good.
    entry: Option<LogId>,
}

impl From<&PeerReport> for Process {
    fn from(report: &PeerReport) -> Self {
        Self { start: report.start, entry: report.kept.entry }
    }
}

/// A process of a released build, which counts no starts.
impl From<Mark> for Process {
    fn from(mark: Mark) -> Self {
        Self { start: Start { number: 0, process: mark.process }, entry: mark.last }
    }
}

/// A connected process.
struct Connected {
    process: Process,
    connections: usize,
    active_at: Instant,
    /// Whether it went on after the greeting, in which it may have found out that it must not.
    acts: bool,
    ended: CancellationToken,
}

/// What is known of one peer, by process.
#[derive(Default)]
struct PeerProcesses(BTreeMap<u64, Connected>);

/// The processes of all peers.
#[derive(Default)]
pub(super) struct Processes {
    connected: Mutex<BTreeMap<NodeId, PeerProcesses>>,
    /// Peers of which a process was refused, until the leader has written an entry.
    doubled: Mutex<BTreeSet<NodeId>>,
}

/// A connection of a process, until it is dropped.
pub(super) struct Joined {
    processes: Arc<Processes>,
    peer: NodeId,
    process: u64,
    ended: CancellationToken,
}

impl Drop for Joined {
    fn drop(&mut self) {
        let mut all = lock(&self.processes.connected);
        let Some(PeerProcesses(known)) = all.get_mut(&self.peer) else { return };
        // A process that was cut off is forgotten already.
        if !self.ended.is_cancelled()
            && let Some(connected) = known.get_mut(&self.process)
        {
            connected.connections -= 1;
            if connected.connections == 0 {
                known.remove(&self.process);
            }
        }
    }
}

impl Joined {
    /// The process shows that it lives, and goes on.
    pub(super) fn note_activity(&self) {
        let mut all = lock(&self.processes.connected);
        let known =
            all.get_mut(&self.peer).and_then(|PeerProcesses(known)| known.get_mut(&self.process));
        if let Some(connected) = known {
            (connected.active_at, connected.acts) = (clock::timer_now(), true);
        }
    }
}

/// Waits until a process is cut off.
pub(super) async fn ended(process: Option<&Joined>) {
    match process {
        Some(process) => process.ended.cancelled().await,
        None => std::future::pending().await,
    }
}

impl Processes {
    /// Notes a connection of a process. Fails if another process of that node stays connected.
    pub(super) async fn join(
        self: &Arc<Self>,
        peer: NodeId,
        process: Process,
    ) -> Result<Joined, String> {
        let give_up_at = clock::timer_now() + PATIENCE;
        loop {
            if let Some(ended) = self.try_join(peer, process) {
                let processes = Arc::clone(self);
                return Ok(Joined { processes, peer, process: process.start.process, ended });
            }
            if clock::timer_now() >= give_up_at {
                lock(&self.doubled).insert(peer);
                return Err(format!(
                    "another process of node {peer} is connected: does a copy of its data run? Stop one of the two, \
                     empty its directory, and let it join with a token of `oarlock members add`"
                ));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn try_join(&self, peer: NodeId, process: Process) -> Option<CancellationToken> {
        let now = clock::timer_now();
        let mut all = lock(&self.connected);
        let PeerProcesses(known) = all.entry(peer).or_default();
        let own = process.start.process;
        let lives = |other: &Connected| {
            now.saturating_duration_since(other.active_at) < SILENCE_MAX
                && other.process.entry >= process.entry
        };
        if known.iter().any(|(id, other)| *id != own && lives(other)) {
            return None;
        }
        cut_off(known, |id, _| id != own);
        let connected = known.entry(own).or_insert_with(|| Connected {
            process,
            connections: 0,
            active_at: now,
            acts: false,
            ended: CancellationToken::new(),
        });
        connected.connections += 1;
        (connected.process, connected.active_at) = (process, now);
        Some(connected.ended.clone())
    }

    /// Ends the connections of processes that are not the newest start of their node or a later one.
    pub(super) fn keep_only(&self, recorded: &BTreeMap<NodeId, Start>) {
        for (peer, PeerProcesses(known)) in &mut *lock(&self.connected) {
            let Some(newest) = recorded.get(peer) else { continue };
            let is_later = |start: Start| start.number == 0 || start.number > newest.number;
            cut_off(known, |_, other| {
                !is_later(other.process.start) && other.process.start != *newest
            });
        }
    }

    /// The start of each connected peer that acts and counts its starts. The start of a copy must not be recorded: the
    /// data from which it was made would then lack it.
    pub(super) fn starts(&self) -> Vec<(NodeId, Start)> {
        let all = lock(&self.connected);
        let starts = all.iter().flat_map(|(peer, PeerProcesses(known))| {
            let acting = known.values().filter(|connected| connected.acts);
            acting.map(|connected| (*peer, connected.process.start))
        });
        starts.filter(|(_, start)| start.number > 0).collect()
    }

    /// Returns the peers of which a process was refused since the last call.
    pub(super) fn take_doubled(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut lock(&self.doubled))
    }
}

fn cut_off(known: &mut BTreeMap<u64, Connected>, is_over: impl Fn(u64, &Connected) -> bool) {
    for (_, over) in known.extract_if(.., |id, other| is_over(*id, other)) {
        over.ended.cancel();
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderIdExt;

    use super::*;

    type LeaderId = <oarlock_storage::types::TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    fn process(number: u64, process: u64, index: u64) -> Process {
        let entry = Some(LogId::new(LeaderId::new_committed(1, 1), index));
        Process { start: Start { number, process }, entry }
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_living_processes_the_one_with_less_is_out() {
        let processes = Arc::<Processes>::default();
        let first = processes.join(2, process(1, 11, 5)).await.expect("the only one");
        let _more = processes.join(2, process(1, 11, 5)).await.expect("another connection");
        assert!(processes.take_doubled().is_empty());
        for index in [4, 5] {
            let refused = processes.join(2, process(2, 12, index)).await.err().expect("refused");
            assert!(refused.contains("does a copy of its data run"), "{refused}");
        }
        assert_eq!(processes.take_doubled(), [2].into(), "the leader has to write an entry");
        let newer = processes.join(2, process(2, 13, 6)).await.expect("it has more");
        ended(Some(&first)).await;
        drop(first);
        assert_eq!(processes.starts(), [], "it may still find out that it is a copy");
        newer.note_activity();
        assert_eq!(processes.starts(), [(2, Start { number: 2, process: 13 })]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_node_is_let_in_when_its_old_connections_end_or_fall_silent() {
        let processes = Arc::<Processes>::default();
        let old = processes.join(2, process(1, 11, 5)).await.expect("the only one");
        tokio::spawn(async move {
            sleep(PATIENCE / 2).await;
            drop(old);
        });
        let vanished = processes.join(2, process(2, 12, 5)).await.expect("the old one ended");
        assert!(processes.join(2, process(3, 13, 5)).await.is_err(), "it was just heard");
        sleep(SILENCE_MAX).await;
        let _back = processes.join(2, process(3, 13, 5)).await.expect("the machine had lost power");
        ended(Some(&vanished)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_is_cut_off_once_the_cluster_knows_a_later_one_of_its_node() {
        let processes = Arc::<Processes>::default();
        let released = processes.join(1, process(0, 9, 5)).await.expect("joined");
        let [old, twin, same, next] = [(2, 4, 11), (3, 5, 12), (4, 5, 13), (5, 6, 14)];
        let mut joined = Vec::new();
        for (peer, number, id) in [old, twin, same, next] {
            joined.push(processes.join(peer, process(number, id, 5)).await.expect("joined"));
        }
        let recorded = |peer| (peer, Start { number: 5, process: 13 });
        processes.keep_only(&(1..=5).map(recorded).collect());
        let is_cut_off = |joined: &Joined| joined.ended.is_cancelled();
        assert_eq!(joined.iter().map(is_cut_off).collect::<Vec<_>>(), [true, true, false, false]);
        assert!(!is_cut_off(&released), "a released build counts no starts");
    }
}
