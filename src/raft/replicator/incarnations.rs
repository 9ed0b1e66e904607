//! Publishes the information with which peers detect a member that restarts from older data.
//!
//! The leader records each member's latest incarnation in the replicated state. A process that
//! started from an older copy of the disk is missing that incarnation, and is detected even after
//! all peers that remembered the member have restarted.
//!
//! The leader also reports its own durable state to the followers. They could not track it
//! otherwise, because a leader acknowledges its writes to no other node.

use std::time::Duration;

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::outcome::Outcome;
use oarlock_service::members::STARTED;
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::incarnation::Incarnation;

use super::{RaftReplicator, ticks_every};

/// Delay after a record was rejected, for example because the cluster has too many records.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum interval between two reports to the followers.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

impl RaftReplicator {
    /// Records the members' incarnations while this node is the leader. Never returns.
    ///
    /// A copied or reverted data directory is detected because it lacks the recorded incarnation.
    pub(super) async fn record_incarnations(&self) {
        let mut ticks = ticks_every(self.heartbeat_interval);
        loop {
            ticks.tick().await;
            if !self.leadership.borrow().serving_here {
                continue;
            }

            let unrecorded = self.peers.local.verifier.incarnations_to_record(self.node_id);
            for (member, incarnation) in unrecorded {
                // The handshake also accepts a node that is not in the membership.
                if !self.is_member(member) {
                    continue;
                }

                if let Err(reason) = self.record_incarnation(member, incarnation).await {
                    tracing::warn!(
                        member,
                        why = reason,
                        "cannot record a member's restart in the log; retrying"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.members().iter().any(|member| member.id == id)
    }

    /// Proposes the record of one incarnation. Fails only if an immediate retry would not help.
    async fn record_incarnation(
        &self,
        member: NodeId,
        incarnation: Incarnation,
    ) -> Result<(), String> {
        let key = RecordKey::new(&format!("{STARTED}{member}")).map_err(|invalid| invalid.0)?;
        let text = format!("{} {:016x}", incarnation.number, incarnation.process);
        let value = RecordValue::new(text.as_bytes()).map_err(|invalid| invalid.0)?;
        let put = Command::from(Operation::PutRecord {
            key,
            value: Some(value),
            precondition: RecordPrecondition::Anything,
        });
        match self.propose(put).await {
            // After an error, this leader or the next one retries at the next heartbeat.
            Ok(Outcome::RecordPut(_)) | Err(_) => Ok(()),
            Ok(_) => Err("the state machine rejected the record".to_owned()),
        }
    }

    /// Reports this node's durable state to the followers while it is the leader. Never returns.
    ///
    /// The followers remember the synced vote and committed entry, to detect a later rollback of
    /// this node's disk. They need a report, because a leader acknowledges its writes to nobody.
    pub(super) async fn report_disk(&self) {
        let mut applied = self.machine.applied();
        let mut reported_mark = None;
        loop {
            // The leader's own fsync may finish after the quorum's, so also poll without a new
            // entry.
            let changed = tokio::time::timeout(self.heartbeat_interval, applied.changed()).await;
            let is_machine_closed = matches!(changed, Ok(Err(_)));
            // The node is stopping. The caller treats a return as the end of Raft, so only wait.
            if is_machine_closed {
                return std::future::pending().await;
            }

            // Each leadership starts with a report, even if the disk has not changed.
            if !self.leadership.borrow().serving_here {
                reported_mark = None;
                continue;
            }

            let mark = self.peers.local.verifier.durable_mark();
            if reported_mark != Some(mark) {
                reported_mark = Some(mark);
                self.peers.report();
                // Limit the rate of reports, because the mark changes with every entry.
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        }
    }
}
