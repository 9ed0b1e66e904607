//! Detects diverged replicas by comparing state hashes.
//!
//! Members that applied the same entries must have the same rows, and each member keeps the hash of
//! its rows at some recent log indexes. Different hashes at one index mean corrupt memory, a
//! corrupt disk, or a wrong state that an earlier release stored. A diverged member may have lost a
//! holder, and would grant that lock again.
//!
//! If any member differs from the leader, the leader grants locks only while a quorum agrees with
//! it. Otherwise it raises the `states-differ` alarm, and transfers leadership if a quorum agrees
//! with another member.
//!
//! Members also send *summaries*, which cover only the counters of the state, but are never late.
//! They can reveal a difference, but equal summaries do not count as a comparison.
//!
//! A member that cannot be compared raises no alarm. The leader reports when it last compared each
//! voter, so that a missing comparison is not mistaken for agreement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use oarlock_service::replicator::Comparison;
use oarlock_service::rpc::alarm::Alarm;
use oarlock_service::rpc::messages::{NodeId, ResponseBody, RpcRequest, RpcResponse};
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::{SUMMARY_FLAG, StateHash};
use tokio::time::Instant;

use super::RaftReplicator;
use crate::clock;
use crate::convert::id_list;

/// The age at which the comparison with a voter is repeated.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(5);

/// Interval between two checks while the comparison with some voter is missing or too old.
const INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a new leader retries a check in which a member had no hash at a common index.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The result of comparing the leader's state hashes with those of the other voters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HashCheckResult {
    /// Members whose state differs from the leader's.
    pub(super) different: BTreeSet<NodeId>,
    /// Whether some member differs and no quorum agrees with the leader.
    pub(super) lacks_quorum: bool,
    /// The differing members with which a quorum agrees. One of them should be the leader.
    successors: Vec<NodeId>,
}

/// The leader's latest comparison with one voter.
#[derive(Clone, Copy)]
pub(super) struct LastComparison {
    /// The key of the compared hashes, which grows with their log index.
    key: u64,
    at: Instant,
}

/// The recent hashes of the leader and of each member that has responded, oldest first.
type MemberHashes = BTreeMap<NodeId, Vec<StateHash>>;

/// The voters for whose hashes a check waits, as long as none of them differs from the leader.
#[derive(Clone, Copy)]
enum CheckScope {
    AllVoters,
    Quorum,
}

/// Compares two members at the latest index for which both have a hash. Returns `None` if there is
/// no such index, or if one of them has not responded.
fn agree(hashes: &MemberHashes, first: NodeId, second: NodeId) -> Option<bool> {
    compare(hashes, first, second).map(|(_, is_equal)| is_equal)
}

/// Like [`agree`], but also returns the key of the compared hashes.
fn compare(hashes: &MemberHashes, first: NodeId, second: NodeId) -> Option<(u64, bool)> {
    let first_hashes = hashes.get(&first)?;
    let second_hashes = hashes.get(&second)?;

    first_hashes.iter().rev().find_map(|&(key, hash)| {
        let position = second_hashes.binary_search_by_key(&key, |&(key, _)| key).ok()?;
        Some((key, second_hashes[position].1 == hash))
    })
}

/// Returns whether a quorum of the voters is known to have the state of `member`.
fn quorum_agrees_with(member: NodeId, hashes: &MemberHashes, voters: &BTreeSet<NodeId>) -> bool {
    let agreeing = voters
        .iter()
        .filter(|&&voter| voter == member || agree(hashes, member, voter) == Some(true));
    agreeing.count() > voters.len() / 2
}

/// Evaluates the collected hashes from the point of view of the leader.
fn evaluate(leader: NodeId, hashes: &MemberHashes, voters: &BTreeSet<NodeId>) -> HashCheckResult {
    let different: BTreeSet<NodeId> = hashes
        .keys()
        .copied()
        .filter(|&id| id != leader && agree(hashes, leader, id) == Some(false))
        .collect();

    // Missing hashes alone raise no alarm, because the members may be down.
    if different.is_empty() || quorum_agrees_with(leader, hashes, voters) {
        return HashCheckResult { different, lacks_quorum: false, successors: Vec::new() };
    }

    let successors = different
        .iter()
        .copied()
        .filter(|&id| voters.contains(&id) && quorum_agrees_with(id, hashes, voters))
        .collect();
    HashCheckResult { different, lacks_quorum: true, successors }
}

/// Returns whether any member differs from the leader, in which case all voters have to be queried.
fn any_differs(leader: NodeId, hashes: &MemberHashes) -> bool {
    hashes.keys().any(|&id| agree(hashes, leader, id) == Some(false))
}

/// What a state hash covers.
#[derive(Clone, Copy)]
enum HashKind {
    /// All rows, at a checkpoint of the state store.
    Rows,
    /// Only the state's counters.
    Summary,
}

/// Selects the hashes of one kind.
fn select(responses: &MemberHashes, kind: HashKind) -> MemberHashes {
    let mut selected = responses.clone();
    for hashes in selected.values_mut() {
        hashes.retain(|(key, _)| match kind {
            HashKind::Rows => key & SUMMARY_FLAG == 0,
            HashKind::Summary => key & SUMMARY_FLAG != 0,
        });
    }
    selected
}

/// Returns the hashes that decide a check: those of the rows, unless only the summaries differ.
fn deciding_hashes(leader: NodeId, responses: &MemberHashes) -> MemberHashes {
    let rows = select(responses, HashKind::Rows);
    let summaries = select(responses, HashKind::Summary);
    if any_differs(leader, &summaries) && !any_differs(leader, &rows) { summaries } else { rows }
}

/// Like [`evaluate`], but a voter that differed in the previous check still counts as different
/// until it can be compared again.
fn reevaluate(
    previous: HashCheckResult,
    leader: NodeId,
    hashes: &MemberHashes,
    voters: &BTreeSet<NodeId>,
) -> HashCheckResult {
    let mut unverified = previous.different.clone();
    unverified.retain(|&id| voters.contains(&id) && agree(hashes, leader, id).is_none());

    // While that voter cannot be compared, the result changes only if another voter differs, or if
    // a quorum agrees with the leader.
    let mut result = evaluate(leader, hashes, voters);
    let is_conclusive = result.lacks_quorum || quorum_agrees_with(leader, hashes, voters);
    if !unverified.is_empty() && !is_conclusive {
        return previous;
    }
    result.different.extend(unverified);
    result
}

impl RaftReplicator {
    /// Checks the hashes periodically while this node is the leader. Never returns.
    pub(super) async fn check_hashes_periodically(&self) {
        let mut leadership = self.leadership.subscribe();
        let is_due = |voter: &Comparison| voter.age.is_none_or(|age| age >= COMPARISON_AGE_MAX);
        loop {
            // A new leader has waited only for a quorum, and compares the other voters at once.
            let _ = tokio::time::timeout(INTERVAL, leadership.changed()).await;
            if self.comparisons().is_some_and(|voters| voters.iter().any(is_due)) {
                self.check_hashes(CheckScope::AllVoters).await;
            }
        }
    }

    /// Returns the latest comparison with each other voter, or `None` unless this node is the
    /// leader. A follower may still have the results from its time as the leader.
    pub(super) fn comparisons(&self) -> Option<Vec<Comparison>> {
        if !self.leadership.borrow().serving_here {
            return None;
        }
        let other_voters = self.voter_ids().into_iter().filter(|&id| id != self.node_id);
        let different = lock(&self.hash_check).different.clone();
        let last_comparisons = lock(&self.last_comparisons);
        let age_of = |last: &LastComparison| clock::now().saturating_duration_since(last.at);
        let comparisons = other_voters.map(|node_id| Comparison {
            node_id,
            age: last_comparisons.get(&node_id).map(age_of),
            differs: different.contains(&node_id),
        });
        Some(comparisons.collect())
    }

    /// Checks the hashes before a new leader serves. Returns when a quorum was compared, which
    /// usually takes one round trip.
    pub(super) async fn check_hashes_before_serving(&self) {
        // Discard the result of an earlier leadership.
        *lock(&self.hash_check) = HashCheckResult::default();
        lock(&self.last_comparisons).clear();

        // Clients are waiting, so the leader also serves if the deadline passes. A running check is
        // never cancelled, because it may have found a difference already.
        let time_limit = self.hash_response_deadline(CheckScope::Quorum) + self.heartbeat_interval;
        let deadline = clock::now() + time_limit;
        while !self.check_hashes(CheckScope::Quorum).await && clock::now() < deadline {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// A member that does not respond within this time is skipped until the next check.
    fn hash_response_deadline(&self, scope: CheckScope) -> Duration {
        match scope {
            // The leader lease must cover two round trips, so this covers one at any distance.
            CheckScope::Quorum => self.leader_lease / 2,
            // No client waits, and under load the response queues behind other messages.
            CheckScope::AllVoters => 2 * self.leader_lease,
        }
    }

    /// Collects the hashes of the voters, and acts on the result.
    ///
    /// Returns false if a response had no index in common with the leader, so that a retry may
    /// help. A member that is down does not cause a retry.
    async fn check_hashes(&self, scope: CheckScope) -> bool {
        let voters = self.voter_ids();
        let responses = self.collect_hashes(&voters, scope).await;
        let rows = select(&responses, HashKind::Rows);
        let is_comparable = rows.keys().all(|&id| agree(&rows, self.node_id, id).is_some());
        self.record_comparisons(&rows);

        let hashes = deciding_hashes(self.node_id, &responses);
        let previous = lock(&self.hash_check).clone();
        self.apply_hash_check(reevaluate(previous, self.node_id, &hashes, &voters)).await;
        is_comparable
    }

    /// Records the time for each member that was compared at a later index than before, or at the
    /// last applied one. Otherwise two old hashes would count as a new comparison at every check.
    fn record_comparisons(&self, hashes: &MemberHashes) {
        let applied_key = self.machine.applied_hash_key();
        let mut last_comparisons = lock(&self.last_comparisons);
        for &id in hashes.keys() {
            let Some((key, _)) = compare(hashes, self.node_id, id) else { continue };
            let is_later = last_comparisons.get(&id).is_none_or(|last| key > last.key);
            if is_later || key == applied_key {
                last_comparisons.insert(id, LastComparison { key, at: clock::now() });
            }
        }
    }

    /// Queries the voters until those of `scope` have responded, the leader included. If one
    /// differs, waits for all of them, because it then matters which side has a quorum.
    async fn collect_hashes(&self, voters: &BTreeSet<NodeId>, scope: CheckScope) -> MemberHashes {
        let responses_min = match scope {
            CheckScope::AllVoters => voters.len(),
            CheckScope::Quorum => voters.len() / 2 + 1,
        };

        let mut hashes = MemberHashes::from([(self.node_id, self.machine.sums())]);
        let other_voters = voters.iter().copied().filter(|id| *id != self.node_id);
        // The scope also sets the timeout, which is short for `Quorum` because clients are waiting.
        let mut requests: FuturesUnordered<_> =
            other_voters.map(|id| self.fetch_hashes(id, scope)).collect();

        // A member hashes all rows of its state, and separately its counters. A voter that is down
        // or slow yields no hashes, so the result may have fewer members.
        while hashes.len() < responses_min
            || any_differs(self.node_id, &deciding_hashes(self.node_id, &hashes))
        {
            let Some((id, response)) = requests.next().await else { break };
            if let Some(member_hashes) = response {
                hashes.insert(id, member_hashes);
            }
        }
        hashes
    }

    /// Requests a member's hashes. There are none if it is down or slow.
    async fn fetch_hashes(
        &self,
        id: NodeId,
        scope: CheckScope,
    ) -> (NodeId, Option<Vec<StateHash>>) {
        let request = self.peers.forward(id, None, RpcRequest::StateHashes);
        let response = tokio::time::timeout(self.hash_response_deadline(scope), request).await;
        let hashes = match response {
            Ok(Ok(RpcResponse { body: ResponseBody::StateHashes(hashes), .. })) => Some(hashes),
            Ok(Ok(_) | Err(_)) | Err(_) => None,
        };
        (id, hashes)
    }

    /// Stores the result of a check. If it has changed, logs it, and transfers leadership to a
    /// member with which a quorum agrees.
    ///
    /// The check compares the leader's state hashes with those of the other voters. `different` has
    /// the members that differ, and `lacks_quorum` means that no quorum agrees with the leader.
    async fn apply_hash_check(&self, result: HashCheckResult) {
        let previous = std::mem::replace(&mut *lock(&self.hash_check), result.clone());
        if previous == result {
            return;
        }

        let HashCheckResult { different, lacks_quorum, successors } = result;
        // Prefer the successor with the least lag: a transfer to a lagging member fails, and this
        // node would be elected again and again.
        let least_behind = self.successors().into_iter().find(|id| successors.contains(id));
        let successor = least_behind.or(successors.first().copied());

        if different.is_empty() {
            tracing::info!("the state hashes of all members match again");
        } else if !lacks_quorum {
            tracing::error!(
                different = %id_list(&different),
                "the state of some members differs from that of the majority; replace these \
                 members (\"Members whose states differ\" in docs/operations/backup.md)"
            );
        } else if let Some(to) = successor {
            tracing::error!(
                to,
                "the state of this leader differs from that of the majority; transferring \
                 leadership. Replace this node (\"Members whose states differ\" in \
                 docs/operations/backup.md)"
            );
            // This fails only if the node is stopping.
            let _ = self.trigger_transfer(to).await;
        } else {
            // No state is known to have a quorum, so there is no member to transfer leadership to.
            tracing::error!(different = %id_list(&different), "{}", Alarm::StatesDiffer.detail());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(sums: [&[StateHash]; 3]) -> HashCheckResult {
        let sums = (1..).zip(sums.map(<[StateHash]>::to_vec)).collect();
        evaluate(1, &sums, &BTreeSet::from([1, 2, 3]))
    }

    #[test]
    fn diverged_leader_needs_quorum_of_matching_hashes() {
        let same: &[StateHash] = &[(1_024, 5), (1_100, 6)];
        let other: &[StateHash] = &[(1_024, 7)];
        let third: &[StateHash] = &[(1_024, 8), (1_030, 6)];
        assert_eq!(result([same, same, same]), HashCheckResult::default());
        assert_eq!(result([same, same, &[]]), HashCheckResult::default());
        assert_eq!(
            result([same, &[], &[]]),
            HashCheckResult::default(),
            "the other members may be down"
        );
        assert_eq!(result([same, &[(9, 1)], &[]]), HashCheckResult::default(), "no common entry");
        let one = HashCheckResult { different: BTreeSet::from([3]), ..HashCheckResult::default() };
        assert_eq!(result([same, same, other]), one);
        let outvoted = HashCheckResult {
            different: BTreeSet::from([2, 3]),
            lacks_quorum: true,
            successors: vec![2, 3],
        };
        assert_eq!(result([same, other, other]), outvoted);
        assert_eq!(
            result([same, other, third]),
            HashCheckResult { successors: Vec::new(), ..outvoted }
        );
        let alone = HashCheckResult {
            different: BTreeSet::from([2]),
            lacks_quorum: true,
            successors: Vec::new(),
        };
        assert_eq!(result([same, other, &[]]), alone, "node 3 may be down");
    }

    #[test]
    fn summaries_decide_only_if_they_alone_differ() {
        let own = vec![(9, 5), (SUMMARY_FLAG + 20, 1)];
        let verdict = |other: &[StateHash]| {
            let responses = MemberHashes::from([(1, own.clone()), (2, other.to_vec())]);
            agree(&deciding_hashes(1, &responses), 1, 2)
        };
        assert_eq!(verdict(&own), Some(true));
        assert_eq!(verdict(&[(9, 5)]), Some(true), "the member has no summary yet");
        assert_eq!(verdict(&[(9, 5), (SUMMARY_FLAG + 20, 2)]), Some(false));
        assert_eq!(verdict(&[(9, 6), (SUMMARY_FLAG + 20, 1)]), Some(false));
        assert_eq!(verdict(&[(SUMMARY_FLAG + 20, 1)]), None, "the rows were not compared");
    }

    #[test]
    fn alarm_about_unresponsive_member_ends_only_when_a_quorum_agrees() {
        let voters = BTreeSet::from([1, 2, 3]);
        let before = HashCheckResult {
            different: BTreeSet::from([2]),
            lacks_quorum: true,
            successors: Vec::new(),
        };
        let own = (1, vec![(1_024, 5)]);
        let after = |other| reevaluate(before.clone(), 1, &[own.clone(), other].into(), &voters);
        assert_eq!(after((3, vec![])), before);
        assert_eq!(after((2, vec![(9, 5)])), before, "no common entry");
        assert_eq!(
            after((2, vec![(1_024, 5)])),
            HashCheckResult::default(),
            "the hashes match again"
        );
        let outvoted = HashCheckResult { lacks_quorum: false, ..before.clone() };
        assert_eq!(after((3, vec![(1_024, 5)])), outvoted);
        let second_mismatch = [own.clone(), (3, vec![(1_024, 7)])].into();
        assert!(reevaluate(outvoted, 1, &second_mismatch, &voters).lacks_quorum);

        assert!(any_differs(1, &MemberHashes::from([own.clone(), (2, vec![(1_024, 7)])])));
        assert!(!any_differs(1, &MemberHashes::from([own, (2, vec![(1_024, 5)])])));
    }
}
