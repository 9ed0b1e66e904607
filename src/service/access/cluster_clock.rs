//! The wall-clock time of JWTs and of Redis clients: the median of the voters' clocks.
//!
//! A node whose own clock is a day ahead would reject every JWT, and end running deployments. A
//! node whose clock is behind would accept expired JWTs. Redis scripts that store deadlines from
//! `TIME` assume a single clock, and would take over a held lock at a node whose clock is ahead.
//!
//! Each node therefore polls the voters' clocks, and advances their median with its monotonic clock
//! until the next poll. A minority of wrong clocks has no effect. Learners do not count, so a node
//! that reaches a quorum has a result.
//!
//! An even number of clocks, as while one of three nodes is down, has two middle values. The
//! previous result then breaks the tie. A node that has just started has none, and its own clock
//! may be the wrong one, so it keeps both values until more voters respond. For the same reason, it
//! judges no JWT before its first poll has reached a majority. Redis clients get no time in either
//! case.

use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::replicator::Replicator;
use crate::rpc::messages::{NodeId, ResponseBody, RpcRequest, RpcResponse};

const POLL_INTERVAL_MS: u64 = 10_000;
/// Interval after a poll to which a voter did not respond.
const RETRY_INTERVAL_MS: u64 = 1_000;
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// A step of this node's clock that causes an immediate poll, because the others may have been
/// stepped too.
const STEP_MS: u64 = 1_000;

/// This node's estimate of the median of the voters' wall clocks.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock(RwLock<Option<ClockPoll>>);

/// The bounds of the cluster's time in Unix milliseconds. They differ only after an unresolved tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeRange {
    pub(crate) earliest_ms: u64,
    pub(crate) latest_ms: u64,
}

impl TimeRange {
    /// Returns the time, unless the bounds are further apart than synchronized clocks can seem.
    pub(crate) fn agreed_ms(self) -> Option<u64> {
        let spread = Duration::from_millis(self.latest_ms.saturating_sub(self.earliest_ms));
        // A peer reads its clock at any time until the poll times out.
        (spread <= POLL_TIMEOUT).then_some(self.earliest_ms)
    }
}

/// The result of a poll that reached a majority of the voters.
#[derive(Debug, Clone, Copy)]
struct ClockPoll {
    started_at: Instant,
    median: TimeRange,
    /// This node's wall clock at the start of the poll.
    own_ms: u64,
    /// Whether every voter responded.
    is_complete: bool,
}

impl ClockPoll {
    fn age_ms(self) -> u64 {
        u64::try_from((Instant::now() - self.started_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the median, advanced by the time that has passed since the poll.
    fn now(self) -> TimeRange {
        let age_ms = self.age_ms();
        TimeRange {
            earliest_ms: self.median.earliest_ms.saturating_add(age_ms),
            latest_ms: self.median.latest_ms.saturating_add(age_ms),
        }
    }

    /// Whether the next poll can wait, given that this node's wall clock now shows `own_ms`.
    fn is_recent(self, own_ms: u64) -> bool {
        let expected_ms = self.own_ms.saturating_add(self.age_ms());
        if own_ms.abs_diff(expected_ms) > STEP_MS {
            return false;
        }

        // Poll more often while a voter may come back at any moment.
        let interval_ms = if self.is_complete { POLL_INTERVAL_MS } else { RETRY_INTERVAL_MS };
        self.age_ms() < interval_ms
    }
}

impl ClusterClock {
    /// Returns the bounds of the current time, or `None` if no poll has succeeded yet.
    pub(crate) fn now(&self) -> Option<TimeRange> {
        self.latest().map(ClockPoll::now)
    }

    /// Returns the earliest possible time, or this node's own time before the first poll. It is for
    /// timestamps and reports; only [`Self::now`] may decide on a JWT or a lock.
    pub(crate) fn estimate_ms(&self, replicator: &dyn Replicator) -> u64 {
        match self.now() {
            Some(now) => now.earliest_ms,
            None => replicator.wall_ms(),
        }
    }

    /// Polls the wall clocks of the voters and stores their median, unless the latest poll is
    /// recent.
    pub(crate) async fn update(&self, replicator: &dyn Replicator) {
        let started_at = Instant::now();
        let own_ms = replicator.wall_ms();
        if self.latest().is_some_and(|poll| poll.is_recent(own_ms)) {
            return;
        }
        // With an even number of clocks, the previous result chooses between the two middle values.
        let previous_time = self.now();

        let status = replicator.status();
        let voters: Vec<_> = status.members.iter().filter(|member| member.voter).collect();
        let requests = voters.iter().map(|voter| async move {
            if voter.id == status.node_id {
                return Some(own_ms);
            }
            request_wall_clock(replicator, voter.id).await
        });
        let clocks_ms: Vec<u64> = join_all(requests).await.into_iter().flatten().collect();

        // The clocks of a minority may all be wrong, so the previous result stays in use. A node
        // that is starting may not know any member yet, and then has no majority either.
        let has_majority = 2 * clocks_ms.len() > voters.len();
        if !has_majority {
            return;
        }

        let is_complete = clocks_ms.len() == voters.len();
        let median = median(clocks_ms, previous_time);
        let poll = ClockPoll { started_at, median, own_ms, is_complete };
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(poll);
    }

    fn latest(&self) -> Option<ClockPoll> {
        *self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the wall clock of a peer, or `None` if it does not respond in time.
async fn request_wall_clock(replicator: &dyn Replicator, peer_id: NodeId) -> Option<u64> {
    let request = replicator.forward(peer_id, None, RpcRequest::WallClock);
    match timeout(POLL_TIMEOUT, request).await {
        Ok(Ok(RpcResponse { body: ResponseBody::WallClock(wall_ms), .. })) => Some(wall_ms),
        _ => None,
    }
}

/// Returns the middle values of at least one clock, narrowed to the previous result if there is
/// one.
fn median(mut clocks_ms: Vec<u64>, previous: Option<TimeRange>) -> TimeRange {
    // The two middle values differ only for an even number of clocks.
    clocks_ms.sort_unstable();
    let lower_ms = clocks_ms[(clocks_ms.len() - 1) / 2];
    let upper_ms = clocks_ms[clocks_ms.len() / 2];

    match previous {
        Some(previous) => TimeRange {
            earliest_ms: previous.earliest_ms.clamp(lower_ms, upper_ms),
            latest_ms: previous.latest_ms.clamp(lower_ms, upper_ms),
        },
        None => TimeRange { earliest_ms: lower_ms, latest_ms: upper_ms },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(earliest_ms: u64, latest_ms: u64) -> TimeRange {
        TimeRange { earliest_ms, latest_ms }
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_median() {
        assert_eq!(median(vec![9_000, 100, 101], None), range(101, 101));
        assert_eq!(median(vec![0, 100, 101], Some(range(0, 100))), range(100, 100));
        assert_eq!(median(vec![9_000, 100], Some(range(101, 101))), range(101, 101));
        assert_eq!(median(vec![9_000, 9_001], Some(range(101, 101))), range(9_000, 9_000));
    }

    #[test]
    fn tie_without_former_result_stays_unresolved() {
        let first = median(vec![9_000, 100], None);
        assert_eq!(median(vec![9_000, 100], Some(first)), range(100, 9_000));
    }
}
