//! The description of a wait that ended without a grant, for the history and the audit log.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::ids::{LockName, Metadata, Owner, Reason, Token};
use crate::types::outcome::EndReason;
use crate::types::time::LeaseTime;

// The stored waits depend on these numbers, except the last, so a change requires a feature level.

/// What a wait and each of its blockers count towards the limits on bytes, apart from their text.
const FIXED_BYTES: usize = 160;
/// A client that queues again within this time continues its wait.
const PAUSE_MS_MAX: u64 = 60_000;
/// A wait outranks brief ones for this many times its own length. For a wait of a minute, that is a
/// night.
const RETENTION_PER_WAITED_MS: u64 = 1_000;
/// The limit of that time, three days. Otherwise a wait of an hour would outrank newer ones of ten
/// minutes for a month.
const RETENTION_MS_MAX: u64 = 3 * 86_400_000;
/// The wall clock is read once per log entry, and differs among leaders. A grant that seems to have
/// started less than this after a wait may have preceded it.
const WALL_CLOCK_TOLERANCE_MS: u64 = 100;

/// A wait for one lock that ended without a grant. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastWait {
    /// The lock.
    pub name: LockName,
    /// The owner of the request.
    pub owner: Owner,
    /// The metadata of the request.
    pub metadata: Metadata,
    /// The build number of the request.
    pub build: Option<u64>,
    /// Whether the request was for further locks.
    pub has_other_locks: bool,
    /// The time in the queue, in lease time.
    pub waited_ms: u64,
    /// From the first request to the end. It exceeds `waited_ms` by the pauses between requests.
    /// It is lease time, which stops without a quorum, because a waiter stores no wall-clock time.
    pub elapsed_ms: u64,
    /// The number of requests that left the queue.
    pub requests: u64,
    /// The lease time of the end.
    pub ended_at: LeaseTime,
    /// Wall clock of the leader at the end, in milliseconds since 1970; for display.
    pub ended_wall_ms: u64,
    /// The cause of the end.
    pub end_reason: EndReason,
    /// The reason for a removal by an operator or by a newer build.
    pub reason: Option<Reason>,
    /// What was in the way at the end.
    pub blockers: Vec<Blocker>,
    /// The number of earlier requests for the lock whose own entries were evicted.
    pub omitted: u64,
}

/// One thing that was in the way of a [`PastWait`]. Persisted within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    /// The kind of obstacle.
    pub kind: BlockerKind,
    /// The lock that it blocked. For a multi-lock request, that may be another lock than the wait's,
    /// which the reader of the wait need not be permitted to see.
    pub name: LockName,
    /// The owner of the grant, the freeze or the earlier waiter. `None` if the lock was closed by a
    /// grant that is no longer known.
    pub owner: Option<Owner>,
    /// The metadata of that owner's request.
    pub metadata: Metadata,
    /// The fencing token of the grant or the freeze.
    pub token: Option<Token>,
    /// Wall clock of the leader at the start of the grant or the freeze; for display.
    pub since_wall_ms: Option<u64>,
}

/// The kind of a [`Blocker`]. Persisted: append variants, never reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockerKind {
    /// The oldest holder of the lock.
    Holder {
        /// The number of further holders.
        others: u64,
    },
    /// The widest freeze that the request did not bypass, by the reserved name that stores it.
    Freeze(LockName),
    /// The lock-delay after a grant.
    LockDelay,
    /// The rest of the minimum hold time of a grant.
    MinHold,
    /// The first waiter in the queue.
    Waiter,
}

impl PastWait {
    /// Whether a blocker's grant or freeze started during the wait, and so explains only its end.
    pub fn started_before(&self, blocker: &Blocker) -> bool {
        blocker.since_wall_ms.is_some_and(|since_wall_ms| {
            let blocked_ms = self.ended_wall_ms.saturating_sub(since_wall_ms);
            blocked_ms.saturating_add(WALL_CLOCK_TOLERANCE_MS) < self.waited_ms
        })
    }

    /// Whether this is the same client as in an earlier wait for the lock, behind the same owners.
    /// A client waits in several requests if it retries after a timeout or an outage.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        let pause_ms = self.ended_at.ms_since(earlier.ended_at).saturating_sub(self.elapsed_ms);
        // The reason for a removal must stay visible.
        pause_ms <= PAUSE_MS_MAX
            && earlier.reason.is_none()
            && self.owner == earlier.owner
            && self.build == earlier.build
            && self.metadata == earlier.metadata
            && self.blocking_owners().eq(earlier.blocking_owners())
    }

    fn blocking_owners(&self) -> impl Iterator<Item = (&LockName, Option<&Owner>)> {
        self.blockers.iter().map(|blocker| (&blocker.name, blocker.owner.as_ref()))
    }

    /// Adds an earlier wait that this one continues. Time in which both waited counts once.
    pub(crate) fn include(&mut self, earlier: &Self) {
        let since_earlier_ms = self.ended_at.ms_since(earlier.ended_at);
        let further_ms = self.waited_ms.min(since_earlier_ms);
        self.waited_ms = self.waited_ms.max(earlier.waited_ms.saturating_add(further_ms));
        self.elapsed_ms = self.elapsed_ms.max(earlier.elapsed_ms.saturating_add(since_earlier_ms));
        self.requests = self.requests.saturating_add(earlier.requests);
        self.omitted = self.omitted.saturating_add(earlier.omitted);
    }

    /// Returns the rank by which waits are evicted, the lowest first. It grows with the time of the
    /// end, and much faster with the length of the wait.
    pub(crate) fn retention(&self) -> u64 {
        let bonus_ms = self.waited_ms.saturating_mul(RETENTION_PER_WAITED_MS).min(RETENTION_MS_MAX);
        self.ended_at.ms_since(LeaseTime(0)).saturating_add(bonus_ms)
    }

    /// Returns what the wait counts towards the limits on bytes.
    pub(crate) fn bytes(&self) -> usize {
        let reason = self.reason.as_ref().map_or("", Reason::as_str);
        let own = bytes_of([self.name.as_str(), self.owner.as_str(), reason], &self.metadata);
        self.blockers.iter().map(Blocker::bytes).fold(own, usize::saturating_add)
    }
}

impl Blocker {
    fn bytes(&self) -> usize {
        let owner = self.owner.as_ref().map_or("", Owner::as_str);
        let frozen = if let BlockerKind::Freeze(name) = &self.kind { name.as_str() } else { "" };
        bytes_of([self.name.as_str(), owner, frozen], &self.metadata)
    }
}

fn bytes_of(texts: [&str; 3], metadata: &Metadata) -> usize {
    let fixed = FIXED_BYTES.saturating_add(metadata.bytes());
    texts.iter().map(|text| text.len()).fold(fixed, usize::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_grant_from_during_the_wait_started_later() {
        let name = LockName::new("db").expect("the name is valid");
        let wait = PastWait {
            name: name.clone(),
            owner: Owner::new("job").expect("the owner is valid"),
            metadata: Metadata::default(),
            build: None,
            has_other_locks: false,
            waited_ms: 4_000,
            elapsed_ms: 4_000,
            requests: 1,
            ended_at: LeaseTime(0),
            ended_wall_ms: 14_000,
            end_reason: EndReason::WaitTimeout,
            reason: None,
            blockers: Vec::new(),
            omitted: 0,
        };

        let starts = [None, Some(0), Some(10_002), Some(13_600), Some(15_000)];
        let started_later = starts.map(|since_wall_ms| {
            wait.started_before(&Blocker {
                kind: BlockerKind::LockDelay,
                name: name.clone(),
                owner: None,
                metadata: Metadata::default(),
                token: None,
                since_wall_ms,
            })
        });
        assert_eq!(started_later, [false, false, false, true, true]);
    }
}
