//! Decides when a stream of appends asks openraft for its next request.
//!
//! An append costs both ends a wake-up and the follower a sync, however little it carries. Two kinds of request can wait
//! and travel with others: one with only a new commit index, and entries for a follower that the majority does not need.
//!
//! ```text
//!  entries    1  2  3  4  5  6  7  8
//!  follower A 1  2  3  4  5  6  7  8     answers first, and makes the majority with the leader
//!  follower B 1        2-4      5-7      answered when the entry was committed already: a spare
//! ```
//! No node chooses the spare. If commits stop, because A stalls, B gets its entries early. Its answer then commits
//! something, and B gets each entry at once again.

use std::time::Duration;

use oarlock_storage::log::SubmittedState;
use oarlock_storage::types::LogId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::clock;

/// How long to hold back an append that carries only a new commit index. openraft has one after each entry, and the next
/// entry carries the index for free. Only watchers and readers of old state at the follower wait for it.
const COMMIT_NEWS_PAUSE: Duration = Duration::from_millis(10);

/// Time between two appends to a spare follower while entries are committed without it. A follower that is far behind
/// is a spare, too: it catches up by 100 appends a second, each of at most 300 entries and 1 MiB.
const SPARE_APART: Duration = Duration::from_millis(10);

/// How long an entry may stay uncommitted before the spare follower is needed. The leader checks this often, so the stall of
/// another follower delays one commit by twice as long at most.
const STALLED_AFTER: Duration = Duration::from_millis(3);

/// The pace of one stream of appends. Before its first request it waits for nothing.
pub(super) struct Pace {
    log: watch::Receiver<SubmittedState>,
    sent: Option<LastSent>,
    is_spare: bool,
}

#[derive(Debug, Clone, Copy)]
struct LastSent {
    /// Index of its last entry.
    index: u64,
    at: Instant,
    is_first: bool,
}

impl Pace {
    pub(super) fn new(log: watch::Receiver<SubmittedState>) -> Self {
        Self { log, sent: None, is_spare: false }
    }

    /// Notes a request that ends with this entry.
    pub(super) fn sent(&mut self, last: Option<LogId>) {
        let index = last.map_or(0, |last| last.index);
        self.sent = Some(LastSent { index, at: clock::timer_now(), is_first: self.sent.is_none() });
    }

    /// Notes that the follower has stored the entries after `prev` up to `last`.
    pub(super) fn stored(&mut self, prev: Option<LogId>, last: Option<LogId>) {
        if last > prev {
            self.is_spare = self.log.borrow().committed >= last;
        }
    }

    /// Waits until the log has more than was sent, or until a new commit index was held back for long
    /// enough. openraft must not be asked earlier: it dates a request when it creates it, and an older
    /// answer would count for that request. For the same reason only new entries end the wait while an
    /// answer is outstanding: a request with only a commit index would hold that answer back.
    pub(super) async fn due(&mut self, is_answered: bool) {
        // A stream that only probes ends after its first request, and openraft waits for that end.
        let Some(LastSent { index, at, is_first: false }) = self.sent else { return };
        self.rest_while_spare(at + SPARE_APART).await;
        let grown = self.log.wait_for(|newest| newest.last.is_some_and(|last| last.index > index));
        // An error means that the log is gone.
        if is_answered {
            let _ = timeout_at(at + COMMIT_NEWS_PAUSE, grown).await;
        } else {
            let _ = grown.await;
        }
    }

    /// Waits until that time, unless the follower is needed before.
    async fn rest_while_spare(&mut self, until: Instant) {
        while self.is_spare && clock::timer_now() < until {
            let last = self.log.borrow().last;
            sleep_until(until.min(clock::timer_now() + STALLED_AFTER)).await;
            self.is_spare = self.log.borrow().committed >= last;
        }
    }
}

#[cfg(test)]
mod tests {
    use oarlock_storage::types::TypeConfig;
    use openraft::vote::RaftLeaderIdExt;

    use super::*;

    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    fn entry(index: u64) -> LogId {
        LogId::new(LeaderId::new_committed(1, 1), index)
    }

    #[tokio::test(start_paused = true)]
    async fn entries_wait_only_for_a_follower_whose_last_answer_committed_nothing() {
        let (log, newest) = watch::channel(SubmittedState::default());
        let mut pace = Pace::new(newest);
        pace.sent(Some(entry(1)));
        let answers = [(2, 1, Duration::ZERO), (3, 4, SPARE_APART), (4, 3, Duration::ZERO)];
        for (index, committed, waited) in answers {
            let began = clock::timer_now();
            pace.sent(Some(entry(index)));
            let (last, committed) = (Some(entry(index + 1)), Some(entry(committed)));
            log.send_replace(SubmittedState { vote: None, last, committed });
            pace.stored(Some(entry(index - 1)), Some(entry(index)));
            // The answer to a request without entries says nothing about the race.
            pace.stored(committed, committed);
            pace.due(true).await;
            assert_eq!(clock::timer_now() - began, waited, "after entry {index}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_follower_gets_its_entries_early_once_commits_stop() {
        let newest = |last, committed| SubmittedState {
            vote: None,
            last: Some(entry(last)),
            committed: Some(entry(committed)),
        };
        let (log, watched) = watch::channel(newest(2, 2));
        let mut pace = Pace::new(watched);
        pace.sent(Some(entry(1)));
        pace.sent(Some(entry(2)));
        pace.stored(Some(entry(1)), Some(entry(2)));
        let began = clock::timer_now();
        // The worst case: the entry comes just after a check.
        tokio::join!(biased; pace.due(true), async {
            log.send_replace(newest(3, 2));
        });
        assert_eq!(clock::timer_now() - began, 2 * STALLED_AFTER);
    }
}
