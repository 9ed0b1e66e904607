//! Stretches an election when syncing a vote is slow.
//!
//! An election needs four syncs in sequence: the candidate and then its voters persist the vote,
//! and the winner and then its followers persist that it has won. Raft does nothing else during
//! such a sync. Once they take longer than the election timeout, some timer always fires before the
//! first heartbeat arrives, and no election ever completes.
//!
//! A node therefore measures each sync of its own vote. During that sync and for three times as
//! long afterwards, it neither starts another election nor supports one with a pre-vote. On a
//! healthy disk the pause lasts a few milliseconds. It ends early when a leader serves.
//!
//! A sync that took minutes shows that the disk was stalled, not how fast it is now. The pause
//! prevents the very election that would measure the disk again, so it has an upper bound.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_core::timing::DISK_WAIT_MAX;
use oarlock_storage::mutex::lock;
use tokio::time::sleep;

use super::RaftReplicator;
use crate::clock;

/// Length of the pause after a vote is synced, as a multiple of the time that the sync took.
const PAUSE_SYNCS: u32 = 3;

impl RaftReplicator {
    /// Pauses elections around each sync of this node's vote. Never returns.
    ///
    /// An election needs several syncs in sequence. On slow disks, a new candidate would otherwise
    /// interrupt each election before it completes.
    pub(super) async fn pause_elections_during_vote_syncs(&self) {
        let mut is_saving = self.is_saving_vote.clone();
        while is_saving.wait_for(|is_saving| *is_saving).await.is_ok() {
            let started_at = clock::timer_now();
            self.set_elections_paused(true);

            // An error means that the log is closed, which ends the loop as well.
            let _ = is_saving.wait_for(|is_saving| !is_saving).await;
            let sync_time = clock::timer_now() - started_at;
            self.record_vote_sync(sync_time);

            // Stay paused while the peers sync their votes, at most until a leader is established.
            // Resume elections even if another sync has started. That sync can finish before the
            // loop condition reads the flag again, and nothing else would end the pause.
            tokio::select! {
                biased;
                Ok(_) = is_saving.wait_for(|is_saving| *is_saving) => {}
                () = sleep(DISK_WAIT_MAX.min(PAUSE_SYNCS * sync_time)) => {}
                () = self.leader_established() => {}
            }
            self.set_elections_paused(false);
        }

        // The log is closed, so the node is stopping.
        std::future::pending::<()>().await;
    }

    /// Stops or resumes both the granting of pre-votes and this node's own campaigns.
    fn set_elections_paused(&self, is_paused: bool) {
        self.peers.local.are_elections_paused.store(is_paused, Ordering::Relaxed);
        self.update_election_blocks(|blocks| blocks.is_waiting_for_disks = is_paused);
    }

    /// Stores the duration of a vote's sync, and warns at the first of a series of slow ones.
    fn record_vote_sync(&self, sync_time: Duration) {
        let bounded_time = sync_time.min(DISK_WAIT_MAX);
        let previous_time = std::mem::replace(&mut *lock(&self.vote_sync_time), bounded_time);

        // The four syncs of an election should fit into one leader lease.
        let slow_threshold = self.leader_lease / 4;
        if sync_time > slow_threshold && previous_time <= slow_threshold {
            tracing::warn!(
                "fsync of a vote took {} ms, which slows down elections; measure the disk with \
                 `oarlock doctor --config FILE`",
                sync_time.as_millis()
            );
        }
    }

    /// Waits for a status message from a leader of the current term.
    async fn leader_established(&self) {
        loop {
            sleep(self.heartbeat_interval).await;
            let term = self.leadership.borrow().term;
            if lock(&self.staleness_tracker).term() >= term {
                return;
            }
        }
    }
}
