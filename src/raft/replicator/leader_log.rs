//! Logs who leads and why: one line for each leader, one when no leader with a majority is in reach,
//! and one when there is one again.

use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_service::replicator::Leadership;
use oarlock_storage::mutex::lock;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::RaftReplicator;
use crate::clock;

/// Age of the last contact up to which a leader is in reach, as for `/readyz`.
const IN_REACH: Duration = Duration::from_secs(3);

/// An election ends within this time.
const ELECTED: Duration = Duration::from_secs(5);

/// A node that has just started waits this long for a leader: the other nodes may still be starting.
const STARTED: Duration = Duration::from_secs(10);

/// A leader and its term.
type Leader = (NodeId, u64);

/// What the log said last.
struct LeaderLog {
    leader: Option<Leader>,
    /// Since when no leader with a majority is in reach.
    lost_at: Option<Instant>,
    /// The newest contact with such a leader. A deposed leader falls back to an older one.
    reached_at: Instant,
    is_loss_logged: bool,
    patience: Duration,
}

impl LeaderLog {
    fn new(started_at: Instant) -> Self {
        Self {
            leader: None,
            lost_at: Some(started_at),
            reached_at: started_at,
            is_loss_logged: false,
            patience: STARTED,
        }
    }

    /// Says why there is another leader. `offers` are the last ones that offered their role. `None` if
    /// the leader is known.
    fn news(&mut self, leader: Leader, offers: [Option<Leader>; 2]) -> Option<String> {
        let before = self.leader.replace(leader);
        if before == Some(leader) {
            return None;
        }
        let (id, term) = leader;
        // The newest leader that this node knows offered its role, and not an earlier one.
        let is_cause = |(from, at): &Leader| {
            *from != id && *at < term && before.is_none_or(|(_, known)| known <= *at)
        };
        Some(match (offers.into_iter().flatten().find(is_cause), before) {
            (Some((from, _)), _) => format!("node {from} handed leadership over"),
            (_, Some((last, _))) if last != id => format!("elected, because node {last} was lost"),
            (_, Some(_)) => "elected again".to_owned(),
            (_, None) => "the first that this node knows of since its start".to_owned(),
        })
    }

    /// Compares the age of the last contact with a leader that has a majority. Returns a line that is
    /// due: how long there was none, and whether there is one again.
    fn touch(&mut self, age: Option<Duration>, now: Instant) -> Option<(Duration, bool)> {
        // A new leader begins without an age.
        let contact_at = now.checked_sub(age.unwrap_or_default()).unwrap_or(now);
        if age.is_some_and(|age| age <= IN_REACH) {
            self.reached_at = contact_at;
            let lost_at = self.lost_at.take();
            self.patience = ELECTED;
            if !std::mem::take(&mut self.is_loss_logged) {
                return None;
            }
            return lost_at.map(|at| (now.saturating_duration_since(at), true));
        }
        let lost_at = *self.lost_at.get_or_insert(contact_at.max(self.reached_at));
        let lasted = now.saturating_duration_since(lost_at);
        if self.is_loss_logged || lasted < self.patience {
            return None;
        }
        self.is_loss_logged = true;
        Some((lasted, false))
    }
}

impl RaftReplicator {
    /// Time since this node knew of a leader with a majority. A node that catches up knows of one.
    pub fn contact_age(&self) -> Option<Duration> {
        self.quorum_age().or_else(|| lock(&self.beacons).contact_age(clock::now()))
    }

    /// Never returns.
    pub(super) async fn log_leaders(&self) {
        let mut leadership = self.leadership.subscribe();
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut logged = LeaderLog::new(clock::now());
        loop {
            let Leadership { leader_id, term, serving_here } = *leadership.borrow_and_update();
            // A node that won an election leads once it serves.
            let leader = leader_id.filter(|id| *id != self.node_id || serving_here);
            let offers = self.peers.local.last_offers();
            let contact_age = self.contact_age();
            // After a start, the stored vote names a leader that may be gone.
            let is_confirmed = logged.leader.is_some() || contact_age.is_some();
            if let Some(leader) = leader
                && is_confirmed
                && let Some(why) = logged.news((leader, term), offers)
            {
                tracing::info!(leader, term, "node {leader} leads: {why}");
            }
            match logged.touch(contact_age, clock::now()) {
                Some((lasted, false)) => tracing::warn!(
                    "no leader with a majority is in reach for {} s: this node grants and releases no lock. If a majority \
                     is lost for good, see `oarlock restore --help`",
                    lasted.as_secs()
                ),
                Some((lasted, true)) => tracing::info!(
                    "a leader with a majority is in reach again, after {} s",
                    lasted.as_secs()
                ),
                None => {}
            }
            tokio::select! {
                // Never fails: `self` owns the sender.
                _ = leadership.changed() => {}
                _ = ticks.tick() => {}
            }
        }
    }

    /// Logs why Raft ended, unless it was asked to.
    pub(super) fn log_end(&self) {
        let watched = self.raft.metrics();
        let metrics = watched.borrow_watched();
        if let Err(error) = &metrics.running_state
            && !matches!(error, Fatal::Stopped)
        {
            tracing::error!(%error, "Raft cannot go on");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leader_is_told_once_with_the_reason() {
        let mut logged = LeaderLog::new(clock::now());
        let mut news = |leader, offer| logged.news(leader, [None, offer]).unwrap_or_default();
        assert!(news((1, 1), None).contains("first"));
        assert_eq!(news((1, 1), None), "");
        assert_eq!(news((2, 2), Some((1, 1))), "node 1 handed leadership over");
        assert_eq!(news((2, 2), Some((1, 1))), "");
        assert_eq!(news((3, 4), Some((1, 1))), "elected, because node 2 was lost");
        assert_eq!(news((3, 6), Some((1, 1))), "elected again");
    }

    #[test]
    fn a_lost_majority_is_told_once_and_so_is_its_return() {
        let started = clock::now();
        let at = |s| started + Duration::from_secs(s);
        let mut logged = LeaderLog::new(started);
        let (fresh, old) = (Some(Duration::ZERO), Some(Duration::from_secs(4)));
        assert_eq!(logged.touch(None, at(5)), None, "the others start as well");
        assert_eq!(logged.touch(fresh, at(6)), None);
        assert_eq!(logged.touch(Some(Duration::from_secs(2)), at(8)), None, "an election");
        assert_eq!(logged.touch(None, at(9)), None, "a new leader");
        assert_eq!(logged.touch(fresh, at(10)), None);
        assert_eq!(logged.touch(old, at(14)), None);
        assert_eq!(logged.touch(old, at(15)), Some((ELECTED, false)));
        assert_eq!(logged.touch(old, at(20)), None);
        assert_eq!(logged.touch(fresh, at(30)), Some((Duration::from_secs(20), true)));
        assert_eq!(logged.touch(fresh, at(31)), None);
        let before_loss = Some(Duration::from_secs(22));
        assert_eq!(logged.touch(before_loss, at(32)), None, "deposed right after its return");
        let mut alone = LeaderLog::new(started);
        assert_eq!(alone.touch(None, at(10)), Some((STARTED, false)));
    }
}
