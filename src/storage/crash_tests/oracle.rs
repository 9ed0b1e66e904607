//! Verifies the contents of a log after a crash. The oracle uses only the submitted steps and is
//! independent of the segment format.
//!
//! - The log contains all acknowledged steps, followed by a prefix of the unacknowledged ones.
//! - It contains no entry that was never submitted, or that was truncated or purged.
//! - Its vote is the last acknowledged vote or a later one.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::recorder::Progress;
use crate::log::tests::driver::{Contents, Step};
use crate::types::{LogEntry, LogId, Vote};

/// Contents of a log after some of the steps.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct State {
    pub(super) vote: Option<Vote>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Arc<LogEntry>>,
}

impl State {
    fn take(&mut self, step: &Step) {
        match step {
            Step::Vote(vote) => self.vote = Some(*vote),
            Step::Append(entries) => {
                let entry = |entry: &LogEntry| (entry.log_id.index, Arc::new(entry.clone()));
                self.entries.extend(entries.iter().map(entry));
            }
            Step::TruncateAfter(None) => self.entries.clear(),
            Step::TruncateAfter(Some(last)) => self.entries.retain(|at, _| *at <= last.index),
            Step::Purge(upto) => {
                self.entries.retain(|at, _| *at > upto.index);
                self.purged = self.purged.max(Some(*upto));
            }
            Step::Committed(_) => {}
        }
    }

    /// Returns the last entry, or the last purged entry if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    pub(super) fn of(found: &Contents) -> Self {
        let entry = |entry: &LogEntry| (entry.log_id.index, Arc::new(entry.clone()));
        let entries = found.entries.iter().map(entry).collect();
        Self { vote: found.vote, purged: found.purged, entries }
    }

    fn summary(&self) -> String {
        let ids: Vec<String> =
            self.entries.values().map(|entry| entry.log_id.to_string()).collect();
        format!("vote {:?}, purged {:?}, entries {}", self.vote, self.purged, ids.join(" "))
    }
}

/// The sequence of log states that a script passes through. Each entry of an append is a separate
/// state, because a crash may keep any prefix of them.
pub(super) struct Oracle {
    states: Vec<State>,
    /// For each number of completed steps, the index into `states`.
    ends: Vec<usize>,
    /// Each id that was ever committed, with its step.
    committed: Vec<(usize, LogId)>,
}

impl Oracle {
    pub(super) fn new(start: State, committed: Option<LogId>, steps: &[Step]) -> Self {
        let mut oracle = Self {
            states: vec![start],
            ends: vec![0],
            committed: committed.into_iter().map(|id| (0, id)).collect(),
        };
        for (at, step) in steps.iter().enumerate() {
            match step {
                Step::Append(entries) => {
                    for entry in entries {
                        oracle.push(&Step::Append(vec![entry.clone()]));
                    }
                }
                Step::Committed(id) => oracle.committed.push((at + 1, *id)),
                Step::Vote(_) | Step::TruncateAfter(_) | Step::Purge(_) => oracle.push(step),
            }
            oracle.ends.push(oracle.states.len() - 1);
        }
        oracle
    }

    fn push(&mut self, step: &Step) {
        let mut next = self.states[self.states.len() - 1].clone();
        next.take(step);
        self.states.push(next);
    }

    /// Returns the state after all steps.
    pub(super) fn end(&self) -> &State {
        &self.states[self.states.len() - 1]
    }

    /// Returns an error if `found` is not an allowed state for this progress.
    pub(super) fn verify(&self, progress: Progress, found: &Contents) -> Result<(), String> {
        let state = State::of(found);
        let first = self.ends[progress.acknowledged.unwrap_or(0)];
        let allowed = &self.states[first..=self.ends[progress.submitted]];
        if state.entries.len() != found.entries.len() {
            return Err(format!("an entry is there twice: {:?}", found.entries));
        }
        if state.vote < allowed[0].vote {
            let (was, is) = (allowed[0].vote, state.vote);
            return Err(format!("the vote went back: {was:?} was acknowledged, found {is:?}"));
        }
        if !allowed.contains(&state) {
            let allowed: Vec<String> = allowed.iter().map(State::summary).collect();
            return Err(format!(
                "found:   {}\nallowed: {}",
                state.summary(),
                allowed.join("\n     or: ")
            ));
        }
        if found.last != state.last() {
            return Err(format!("the last id is {:?}, it must be {:?}", found.last, state.last()));
        }
        let acked = |id| {
            self.committed.iter().any(|commit| commit.0 <= progress.submitted && commit.1 == id)
        };
        match found.committed {
            Some(id) if !acked(id) => Err(format!("{id} was never told to be committed")),
            Some(_) | None => Ok(()),
        }
    }
}
