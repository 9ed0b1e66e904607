//! Compares the state of this leader with those of the other members.
//!
//! Members that applied the same entries have the same rows. Each one knows the sum of its rows at some
//! entries. If two sums of one entry differ, a disk or a memory is damaged, or an earlier build stored
//! a wrong state, and a member may have forgotten who holds a lock. A leader grants nothing unless a
//! majority agrees with it, and gives way to a member with which a majority agrees.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use oarlock_service::call::{Call, NodeId, Reply, ReplyBody};
use oarlock_service::stoppage::Stoppage;
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::StateHash;

use super::RaftReplicator;

/// Time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(10);

/// A member that has not answered by then is compared the next time.
const ANSWER_DEADLINE: Duration = Duration::from_millis(200);

/// A new leader waits so long at most until it can compare its state with a majority. Usually that takes
/// one round trip.
const FIRST_DEADLINE: Duration = Duration::from_millis(300);

/// Pause before members are asked again that had no sum of a common entry.
const PAUSE: Duration = Duration::from_millis(20);

/// What the last comparison found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Members whose state differs from that of this leader.
    pub(super) different: BTreeSet<NodeId>,
    /// Whether no majority agrees with this leader, although some members could be compared.
    pub(super) is_doubtful: bool,
    /// A member with which a majority agrees.
    better: Option<NodeId>,
}

type Sums = BTreeMap<NodeId, Vec<StateHash>>;

/// Whether two members have the same state at the newest entry of which both know the sum; `None` if
/// there is none.
fn agree(one: &[StateHash], other: &[StateHash]) -> Option<bool> {
    let sum_at = |index| other.iter().rev().find(|(at, _)| *at == index).map(|(_, sum)| *sum);
    one.iter().rev().find_map(|(index, sum)| Some(sum_at(*index)? == *sum))
}

/// Judges the state of the member `own`. `voters` are those of the cluster.
fn judge(own: NodeId, sums: &Sums, voters: &BTreeSet<NodeId>) -> Verdict {
    let compare = |one: NodeId, other: NodeId| agree(sums.get(&one)?, sums.get(&other)?);
    let supporters = |of: NodeId| {
        voters.iter().filter(|id| **id == of || compare(of, **id) == Some(true)).count()
    };
    let different: BTreeSet<NodeId> =
        sums.keys().copied().filter(|id| *id != own && compare(own, *id) == Some(false)).collect();
    let needed = voters.len() / 2 + 1;
    let is_doubtful = !different.is_empty() && supporters(own) < needed;
    let mut others = different.iter().copied().filter(|id| voters.contains(id));
    let better = others.find(|id| is_doubtful && supporters(*id) >= needed);
    Verdict { different, is_doubtful, better }
}

/// Whether a member has another state than `own`. Then the others have to decide.
fn any_differs(own: NodeId, sums: &Sums) -> bool {
    sums.values().any(|other| agree(&sums[&own], other) == Some(false))
}

/// Whether a member that differed could not be compared this time. Its silence proves nothing.
fn is_silent(before: &Verdict, own: NodeId, sums: &Sums, voters: &BTreeSet<NodeId>) -> bool {
    let compared = |id| sums.get(id).and_then(|other| agree(&sums[&own], other));
    before.different.iter().any(|id| voters.contains(id) && compared(id).is_none())
}

impl RaftReplicator {
    /// Compares the states again and again while this node leads.
    pub(super) async fn keep_comparing(&self) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if self.leadership.borrow().serving_here {
                self.compare(|voters| voters).await;
            }
        }
    }

    /// Compares the states before a new leader serves. Ends when a majority is compared, or when waiting
    /// longer would cost clients more than it tells.
    pub(super) async fn compare_first(&self) {
        *lock(&self.verdict) = Verdict::default();
        let compared = async {
            while !self.compare(|voters| voters / 2 + 1).await {
                tokio::time::sleep(PAUSE).await;
            }
        };
        // The caller goes on after the deadline, too.
        let _ = tokio::time::timeout(FIRST_DEADLINE, compared).await;
    }

    /// Compares the states of as many voters as `enough` says, this leader among them. Returns whether a
    /// majority is compared. A member that is down or runs an older build cannot be, and counts.
    async fn compare(&self, enough: impl Fn(usize) -> usize) -> bool {
        let voters: BTreeSet<NodeId> =
            self.members().iter().filter(|member| member.voter).map(|member| member.id).collect();
        let mut sums = Sums::from([(self.node_id, self.machine.sums())]);
        let others = voters.iter().copied().filter(|id| *id != self.node_id);
        let mut asked: FuturesUnordered<_> = others.map(|id| self.sums_of(id)).collect();
        while (sums.len() < enough(voters.len()) || any_differs(self.node_id, &sums))
            && let Some((id, found)) = asked.next().await
        {
            sums.extend(found.map(|found| (id, found)));
        }
        drop(asked);
        let own = &sums[&self.node_id];
        let waits = sums.values().any(|other| agree(own, other).is_none());
        let before = lock(&self.verdict).clone();
        if !is_silent(&before, self.node_id, &sums, &voters) {
            self.conclude(judge(self.node_id, &sums, &voters)).await;
        }
        !waits
    }

    async fn sums_of(&self, id: NodeId) -> (NodeId, Option<Vec<StateHash>>) {
        let request = self.peers.forward(id, None, Call::StateSums);
        let answer = tokio::time::timeout(ANSWER_DEADLINE, request).await;
        let found = match answer {
            Ok(Ok(Reply { body: ReplyBody::StateSums(found), .. })) => Some(found),
            Ok(Ok(_) | Err(_)) | Err(_) => None,
        };
        (id, found)
    }

    async fn conclude(&self, verdict: Verdict) {
        let before = std::mem::replace(&mut *lock(&self.verdict), verdict.clone());
        if before == verdict {
            return;
        }
        let Verdict { different, is_doubtful, better } = verdict;
        if different.is_empty() {
            tracing::info!("the states of the members agree again");
        } else if !is_doubtful {
            tracing::error!(
                ?different,
                "members have another state than the majority: replace them"
            );
        } else if let Some(to) = better {
            tracing::error!(
                to,
                "this leader has another state than the majority: it gives way; replace it"
            );
            // The offer fails only if this node is stopping.
            let _ = self.offer(to).await;
        } else {
            tracing::error!(?different, "{}", Stoppage::StatesDiffer.detail());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(sums: [&[StateHash]; 3]) -> Verdict {
        let sums = (1..).zip(sums.map(<[StateHash]>::to_vec)).collect();
        judge(1, &sums, &BTreeSet::from([1, 2, 3]))
    }

    #[test]
    fn a_leader_serves_unless_no_majority_agrees_with_it() {
        let same: &[StateHash] = &[(1_024, 5), (1_100, 6)];
        let other: &[StateHash] = &[(1_024, 7)];
        let third: &[StateHash] = &[(1_024, 8), (1_030, 6)];
        assert_eq!(verdict([same, same, same]), Verdict::default());
        assert_eq!(verdict([same, same, &[]]), Verdict::default());
        assert_eq!(verdict([same, &[], &[]]), Verdict::default(), "they may run an older build");
        assert_eq!(verdict([same, &[(9, 1)], &[]]), Verdict::default(), "no common entry");
        let one = Verdict { different: BTreeSet::from([3]), ..Verdict::default() };
        assert_eq!(verdict([same, same, other]), one);
        let outvoted =
            Verdict { different: BTreeSet::from([2, 3]), is_doubtful: true, better: Some(2) };
        assert_eq!(verdict([same, other, other]), outvoted);
        assert_eq!(verdict([same, other, third]), Verdict { better: None, ..outvoted });
        let alone = Verdict { different: BTreeSet::from([2]), is_doubtful: true, better: None };
        assert_eq!(verdict([same, other, &[]]), alone, "the third one may be down");
    }

    #[test]
    fn the_silence_of_a_member_that_differed_changes_no_verdict() {
        let voters = BTreeSet::from([1, 2, 3]);
        let before = Verdict { different: BTreeSet::from([2]), is_doubtful: true, better: None };
        let own = (1, vec![(1_024, 5)]);
        let silent = |sums: Sums| is_silent(&before, 1, &sums, &voters);
        assert!(silent(Sums::from([own.clone()])));
        assert!(silent(Sums::from([own.clone(), (2, vec![(9, 5)])])), "no common entry");
        assert!(!silent(Sums::from([own.clone(), (2, vec![(1_024, 5)])])), "it was replaced");
        assert!(any_differs(1, &Sums::from([own.clone(), (2, vec![(1_024, 7)])])));
        assert!(!any_differs(1, &Sums::from([own, (2, vec![(1_024, 5)])])));
    }
}
