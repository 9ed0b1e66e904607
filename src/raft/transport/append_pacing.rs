//! Coalesces appends by delaying the moment at which the next request is taken from openraft.
//!
//! Every append costs both nodes a wake-up and the follower an fsync, however little it carries.
//! Two kinds of append can be delayed and merged with later ones: those that carry only a new
//! commit index, and those for a *spare* follower, which the quorum does not need.
//!
//! ```text
//! entries    1  2  3  4  5  6  7  8
//! follower A 1  2  3  4  5  6  7  8     responds first, and forms the quorum with the leader
//! follower B 1        2-4      5-7      responded after the entry was committed: the spare
//! ```
//!
//! No follower is designated as the spare. If A stalls and commits stop, B receives its entries
//! early. Its response then commits an entry, so B is no longer delayed.

use std::time::Duration;

use oarlock_storage::log::SubmittedState;
use oarlock_storage::types::LogId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::clock;

/// Delay of an append that carries only a new commit index. openraft produces one after each entry,
/// and the next entry would carry the index anyway. Only watches and stale reads on the follower
/// see the delay.
const COMMIT_ONLY_DELAY: Duration = Duration::from_millis(10);

/// Interval between appends to a spare follower. A follower that lags far behind is also a spare.
/// It catches up with 100 appends per second, each of at most 300 entries and 1 MiB.
const SPARE_INTERVAL: Duration = Duration::from_millis(10);

/// Time for which an entry may stay uncommitted before the spare follower is used. It is also the
/// polling interval, so a stalled follower delays one commit by at most twice this time.
const STALLED_AFTER: Duration = Duration::from_millis(3);

/// Delays the appends of one replication stream so that they are coalesced.
pub(super) struct AppendPacer {
    log: watch::Receiver<SubmittedState>,
    last_sent: Option<LastSent>,
    is_spare: bool,
}

/// The last Raft append that the leader sent to one follower. Append pacing uses it to decide
/// whether to delay the next append and merge it with later ones.
#[derive(Debug, Clone, Copy)]
struct LastSent {
    /// Index of the request's last entry.
    index: u64,
    sent_at: Instant,
    /// Whether it was the first request of the stream.
    is_first: bool,
}

impl AppendPacer {
    pub(super) fn new(log: watch::Receiver<SubmittedState>) -> Self {
        Self { log, last_sent: None, is_spare: false }
    }

    /// Records that a request ending with this entry was sent.
    pub(super) fn sent(&mut self, last: Option<LogId>) {
        let index = last.map_or(0, |last| last.index);
        let is_first = self.last_sent.is_none();
        self.last_sent = Some(LastSent { index, sent_at: clock::timer_now(), is_first });
    }

    /// Records that the follower has stored the entries after `prev` up to `last`.
    pub(super) fn stored(&mut self, prev: Option<LogId>, last: Option<LogId>) {
        // A response to a request without entries does not show which follower is faster.
        if last > prev {
            // If the entries are committed already, the quorum did not need this follower.
            self.is_spare = self.log.borrow().committed >= last;
        }
    }

    /// Waits until the log has unsent entries, or until a commit-only append was delayed long
    /// enough.
    ///
    /// The request must not be taken from openraft before the wait. openraft timestamps a request
    /// when it creates it, and would credit an older response to that time. Unless the stream
    /// `is_idle`, only new entries end the wait: the outstanding response usually advances the
    /// commit index again.
    pub(super) async fn due(&mut self, is_idle: bool) {
        // A probing stream ends after its first request, and openraft waits for that, so do not
        // delay it.
        let Some(LastSent { index, sent_at, is_first: false }) = self.last_sent else { return };
        self.wait_while_spare(sent_at + SPARE_INTERVAL).await;

        // An error means that the log has shut down.
        let new_entries = self.log.wait_for(|log| log.last.is_some_and(|last| last.index > index));
        if is_idle {
            let _ = timeout_at(sent_at + COMMIT_ONLY_DELAY, new_entries).await;
        } else {
            let _ = new_entries.await;
        }
    }

    /// Waits until `deadline`, or until commits stall without this follower.
    async fn wait_while_spare(&mut self, deadline: Instant) {
        while self.is_spare && clock::timer_now() < deadline {
            // The follower stays a spare if the others commit the current entries in time.
            let last = self.log.borrow().last;
            sleep_until(deadline.min(clock::timer_now() + STALLED_AFTER)).await;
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
    async fn appends_are_delayed_only_for_spare_follower() {
        let (log, newest) = watch::channel(SubmittedState::default());
        let mut pacer = AppendPacer::new(newest);
        pacer.sent(Some(entry(1)));
        let responses = [(2, 1, Duration::ZERO), (3, 4, SPARE_INTERVAL), (4, 3, Duration::ZERO)];
        for (index, committed, waited) in responses {
            let began = clock::timer_now();
            pacer.sent(Some(entry(index)));
            let (last, committed) = (Some(entry(index + 1)), Some(entry(committed)));
            log.send_replace(SubmittedState { vote: None, last, committed });
            pacer.stored(Some(entry(index - 1)), Some(entry(index)));
            // A response to a request without entries does not show which follower is faster.
            pacer.stored(committed, committed);
            pacer.due(true).await;
            assert_eq!(clock::timer_now() - began, waited, "after entry {index}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn spare_follower_gets_entries_early_when_commits_stall() {
        let newest = |last, committed| SubmittedState {
            vote: None,
            last: Some(entry(last)),
            committed: Some(entry(committed)),
        };
        let (log, watched) = watch::channel(newest(2, 2));
        let mut pacer = AppendPacer::new(watched);
        pacer.sent(Some(entry(1)));
        pacer.sent(Some(entry(2)));
        pacer.stored(Some(entry(1)), Some(entry(2)));
        let began = clock::timer_now();
        // The worst case: the entry arrives just after a check.
        tokio::join!(biased; pacer.due(true), async {
            log.send_replace(newest(3, 2));
        });
        assert_eq!(clock::timer_now() - began, 2 * STALLED_AFTER);
    }
}
