//! What a leader does so that no member comes back with less than it had, and unnoticed.
//!
//! It records the newest start of each member in the state: a process that started from older data lacks that start, also
//! when all who remember the member have restarted. And it tells the followers what is on its own disk, because it
//! acknowledges that to no other node.

use std::time::Duration;

use oarlock_core::command::{Command, Expected};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::outcome::Outcome;
use oarlock_service::call::NodeId;
use oarlock_service::members::STARTED;
use oarlock_service::replicator::Replicator;
use oarlock_storage::starts::Start;

use super::RaftReplicator;

/// Pause after a record that could not be written, as when the cluster keeps too many.
const AGAIN: Duration = Duration::from_secs(5);

/// Shortest time between two reports to the followers.
const REPORT_PAUSE: Duration = Duration::from_millis(10);

impl RaftReplicator {
    /// Records the starts of the members while this node leads. Never returns.
    pub(super) async fn record_starts(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if !self.leadership.borrow().serving_here {
                continue;
            }
            for (member, start) in self.peers.local.admission.starts_to_record(self.node_id) {
                if !self.is_member(member) {
                    continue;
                }
                if let Err(why) = self.record_start(member, start).await {
                    tracing::warn!(member, why, "the start of a member is not recorded yet");
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.members().iter().any(|member| member.id == id)
    }

    async fn record_start(&self, member: NodeId, start: Start) -> Result<(), String> {
        let key = RecordKey::new(&format!("{STARTED}{member}")).map_err(|invalid| invalid.0)?;
        let text = format!("{} {:016x}", start.number, start.process);
        let value = RecordValue::new(text.as_bytes()).map_err(|invalid| invalid.0)?;
        let put = Command::PutRecord { key, value: Some(value), expected: Expected::Anything };
        match self.propose(put).await {
            // After an error the next heartbeat tries again, here or at the next leader.
            Ok(Outcome::RecordPut(_)) | Err(_) => Ok(()),
            Ok(other) => Err(format!("{other:?}")),
        }
    }

    /// Tells the followers what is on the disk of this node while it leads. Never returns.
    pub(super) async fn report_disk(&self) {
        let mut applied = self.machine.applied();
        let mut reported = None;
        loop {
            // The disk may take longer than the majority, so look again without a new entry.
            let grown = tokio::time::timeout(self.heartbeat_interval, applied.changed()).await;
            if matches!(grown, Ok(Err(_))) {
                return std::future::pending().await;
            }
            if !self.leadership.borrow().serving_here {
                reported = None;
                continue;
            }
            let kept = self.peers.local.admission.durable_mark();
            if reported.replace(kept) != Some(kept) {
                self.peers.report();
                tokio::time::sleep(REPORT_PAUSE).await;
            }
        }
    }
}
