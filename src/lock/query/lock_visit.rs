//! Reads the holders and waiters of one lock, for the search words and the longest wait of an
//! overview. A visit can pause between two clients, because a lock may have 200,000.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use crate::machine::Machine;
use crate::state::lock_table::Lock;
use crate::state::overview_index::OldestWaiter;
use crate::types::command::named::HOLDER_KEY;
use crate::types::ids::{LockName, Metadata, Owner, Token};

/// The metadata keys that are searched. Other keys may have values that must not be revealed to
/// clients.
const SEARCHED_KEYS: [&str; 6] = [HOLDER_KEY, "reason", "job", "url", "pipeline", "build"];
/// The cost of searching or copying the strings of one client, relative to visiting a lock.
pub(super) const COST_PER_TEXT: usize = 8;
/// Searching this many bytes costs as much as visiting a lock.
const SEARCHED_BYTES_PER_VISIT: usize = 8;

/// The progress of an overview through the holders and waiters of one lock.
#[derive(Debug)]
pub(super) struct LockVisit {
    /// The token of the next holder to read.
    next_token: Token,
    /// The ticket of the next waiter to read.
    next_ticket: u64,
    /// The start time and the lease of the longest waiter so far.
    pub(super) oldest_waiter: Option<OldestWaiter>,
    /// The indexes of the search words that have not been found yet.
    missing_words: Vec<usize>,
    /// The work of the current call for this lock.
    pub(super) effort: usize,
}

impl LockVisit {
    /// Starts a visit, with the search in the lock's name.
    pub(super) fn new(name: &LockName, words: &[String]) -> Self {
        let mut visit = Self {
            next_token: Token(0),
            next_ticket: 0,
            oldest_waiter: None,
            missing_words: (0..words.len()).collect(),
            effort: 1,
        };
        if !words.is_empty() {
            visit.search_text(words, name.as_str());
            visit.spend(COST_PER_TEXT);
        }
        visit
    }

    pub(super) fn has_found_all_words(&self) -> bool {
        self.missing_words.is_empty()
    }

    fn spend(&mut self, effort: usize) {
        self.effort = self.effort.saturating_add(effort);
    }

    /// Searches the strings of one client for the missing words.
    pub(super) fn search_client(&mut self, words: &[String], owner: &Owner, metadata: &Metadata) {
        self.search_text(words, owner.as_str());
        for (_, text) in metadata.entries().filter(|(key, _)| SEARCHED_KEYS.contains(key)) {
            self.search_text(words, text);
        }
        self.spend(COST_PER_TEXT.saturating_add(metadata.scan_cost()));
    }

    fn search_text(&mut self, words: &[String], text: &str) {
        let text = text.to_lowercase();
        self.missing_words
            .retain(|index| words.get(*index).is_some_and(|word| !text.contains(word)));
        self.spend(text.len() / SEARCHED_BYTES_PER_VISIT);
    }
}

impl Machine {
    /// Reads the next holders and waiters of a lock, up to an effort of about `at_most`. Breaks once
    /// all are read.
    pub(super) fn read_clients(
        &self,
        visit: &mut LockVisit,
        lock: &Lock,
        words: &[String],
        at_most: usize,
    ) -> ControlFlow<()> {
        // Only the search for words needs the holders.
        for (token, slot_id) in lock.holders.range(visit.next_token..) {
            if visit.missing_words.is_empty() {
                break;
            }
            if visit.effort >= at_most.max(1) {
                return ControlFlow::Continue(());
            }
            visit.next_token = Token(token.0.saturating_add(1));
            if let Some(lease) = self.leases().at(slot_id) {
                // Several leases can share a grant. Search the one that clients are shown, which is
                // the lease that outlives the running commands, if there is one.
                let shown = self.visible_lease(lease);
                visit.search_client(words, &shown.owner, &shown.metadata);
            }
        }

        for (ticket, lease_id) in lock.queue.iter_from(visit.next_ticket) {
            if visit.effort >= at_most.max(1) {
                return ControlFlow::Continue(());
            }
            visit.next_ticket = ticket.saturating_add(1);
            visit.spend(1);
            let Some(lease) = self.leases().get(&lease_id) else { continue };

            // Priorities order a queue, so its first waiter need not be its oldest.
            let waiter = (lease.acquired_at, lease_id);
            visit.oldest_waiter =
                Some(visit.oldest_waiter.map_or(waiter, |oldest| oldest.min(waiter)));
            if !visit.missing_words.is_empty() {
                let shown = self.visible_lease(lease);
                visit.search_client(words, &shown.owner, &shown.metadata);
            }
        }
        ControlFlow::Break(())
    }
}
