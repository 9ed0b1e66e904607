//! Tells a new leader where the log of a follower ends.
//!
//! If a follower lacks even one entry, openraft searches its whole log for the last common one, at a
//! round trip per step, unless the conflict comes with a hint. The response to an append has no room for
//! that. But the same node has just responded to the request for its vote, with the end of its log.
//!
//! A hint is only advice. openraft counts an entry as replicated once an append has confirmed it.

use std::sync::Mutex;

use oarlock_storage::mutex::lock;
use oarlock_storage::types::{LogId, TypeConfig, Vote};
use openraft::raft::ConflictHint;

/// The end of one peer's log at this node's latest election.
#[derive(Default)]
pub(super) struct LogEndAtElection(Mutex<Option<Observation>>);

#[derive(Clone, Copy)]
struct Observation {
    term: u64,
    /// `None` if the log was empty.
    last_log_id: Option<LogId>,
}

impl LogEndAtElection {
    /// Records the peer's response to this node's request for `vote`.
    pub(super) fn record(&self, vote: Vote, last_log_id: Option<LogId>) {
        *lock(&self.0) = Some(Observation { term: vote.leader_id().term, last_log_id });
    }

    /// Returns the hint for the leader with this vote. Since an earlier election, other leaders may have
    /// extended the log, and an old position could cause a needless snapshot.
    pub(super) fn hint(&self, vote: Vote) -> Option<ConflictHint<TypeConfig>> {
        let observation = lock(&self.0).filter(|it| it.term == vote.leader_id().term)?;
        Some(ConflictHint::new(observation.last_log_id.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderIdExt as _;

    use super::*;

    #[test]
    fn hint_is_valid_only_in_the_term_of_its_election() {
        type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;
        let last = LogId::new(LeaderId::new_committed(4, 2), 70);
        let log_end = LogEndAtElection::default();
        log_end.record(Vote::new(5, 1), Some(last));

        assert_eq!(log_end.hint(Vote::new_committed(5, 1)), Some(ConflictHint::new(vec![last])));
        assert_eq!(log_end.hint(Vote::new_committed(7, 1)), None);
    }
}
