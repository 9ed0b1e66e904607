//! A general linearizability search, which cross-checks the fast rules.
//!
//! Each lock is searched separately, using the algorithm of Wing and Gong with Lowe's memoization.
//! The invocations and returns of all remaining steps form a linked list in time order. Any step
//! that was invoked before the first return in the list may be linearized next. If none can, the
//! search backtracks. A combination of linearized steps and model state is never visited twice.
//!
//! `steps.rs` extracts the steps of one lock from the history, and `lock.rs` is the model. The
//! search fails if no valid order exists, and is inconclusive if it exhausts its budget.

mod lock;
mod steps;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use self::lock::ModelState;
use self::steps::{LockHistory, TimedStep};
use crate::grant_facts::GrantMap;
use crate::history::Records;

/// Search budget per step. Valid histories need one to three attempts per step.
const ATTEMPTS_PER_CALL: usize = 200;
/// Minimum search budget, for short histories.
const ATTEMPTS_MIN: usize = 500_000;

/// The number of locks and steps that a successful search covered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SearchStats {
    pub(super) locks: usize,
    pub(super) calls: usize,
}

/// The linearizability search did not find a valid order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SearchError {
    /// No valid order exists.
    NoLinearization(String),
    /// The search exhausted its budget.
    Unknown(String),
}

/// Searches for a linearization of each lock's history.
pub(super) fn linearize(
    records: &Records,
    grants: &GrantMap<'_>,
) -> Result<SearchStats, SearchError> {
    let histories: BTreeMap<&str, LockHistory<'_>> = steps::by_lock(records, grants);
    let mut searched = SearchStats::default();
    for (lock, history) in &histories {
        let attempts = ATTEMPTS_MIN.max(history.timed.len().saturating_mul(ATTEMPTS_PER_CALL));
        Search::new(history).run(attempts).map_err(|why| match why {
            SearchError::NoLinearization(why) => {
                SearchError::NoLinearization(format!("{lock}: {why}"))
            }
            SearchError::Unknown(why) => SearchError::Unknown(format!("{lock}: {why}")),
        })?;
        searched.locks += 1;
        searched.calls += history.timed.len();
    }
    Ok(searched)
}

/// The invocation or return of a step, as an element of the search's linked list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Boundary {
    Call(usize),
    Return(usize),
}

/// A step on the search stack, with the model state to restore when backtracking.
struct LinearizedStep {
    call: usize,
    before: ModelState,
    /// The step did not change the state, so there is no need to retry it at a later position.
    is_read_only: bool,
}

/// The state of the backtracking search for a linearization of one lock's history.
struct Search<'a> {
    history: &'a LockHistory<'a>,
    boundaries: Vec<Boundary>,
    /// Links of the doubly linked list. Position 0 is the head, and position `at` holds
    /// `boundaries[at - 1]`.
    next: Vec<usize>,
    previous: Vec<usize>,
    call_at: Vec<usize>,
    return_at: Vec<usize>,
    taken: Vec<LinearizedStep>,
    done: StepSet,
    seen: HashSet<(Box<[u64]>, ModelState)>,
}

impl<'a> Search<'a> {
    fn new(history: &'a LockHistory<'a>) -> Self {
        let mut boundaries: Vec<(Duration, Boundary)> = Vec::new();
        for (call, TimedStep { called_at, returned_at, .. }) in history.timed.iter().enumerate() {
            boundaries.push((*called_at, Boundary::Call(call)));
            // A step with an unknown outcome has no return: it may take effect at any time, or
            // never.
            boundaries.extend(returned_at.map(|at| (at, Boundary::Return(call))));
        }
        // At equal times, invocations sort first. The steps then overlap, and either order is
        // valid.
        boundaries.sort_by_key(|(at, boundary)| (*at, matches!(boundary, Boundary::Return(_))));
        let boundaries: Vec<Boundary> =
            boundaries.into_iter().map(|(_, boundary)| boundary).collect();
        let calls = history.timed.len();
        let (mut call_at, mut return_at) = (vec![0; calls], vec![0; calls]);
        for (at, boundary) in boundaries.iter().enumerate() {
            match boundary {
                Boundary::Call(call) => call_at[*call] = at + 1,
                Boundary::Return(call) => return_at[*call] = at + 1,
            }
        }
        let count = boundaries.len();
        Self {
            history,
            next: (1..=count).chain([0]).collect(),
            previous: [count].into_iter().chain(0..count).collect(),
            boundaries,
            call_at,
            return_at,
            taken: Vec::new(),
            done: StepSet::new(calls),
            seen: HashSet::new(),
        }
    }

    fn run(mut self, most: usize) -> Result<(), SearchError> {
        let mut open = self.return_at.iter().filter(|at| **at > 0).count();
        let mut state = ModelState::default();
        let mut at = self.next[0];
        let mut count = 0;
        // The return that blocked the longest order so far, for the error message.
        let mut stuck: (usize, Option<usize>) = (0, None);
        while open > 0 {
            let boundary = at.checked_sub(1).map(|at| self.boundaries[at]);
            match boundary {
                Some(Boundary::Call(call)) => {
                    count += 1;
                    if count > most {
                        let why = format!("no verdict after {most} attempts");
                        return Err(SearchError::Unknown(why));
                    }
                    let Some(after) = self.step(&state, call) else {
                        at = self.next[at];
                        continue;
                    };
                    let is_read_only = state.is_equivalent(&after);
                    self.taken.push(LinearizedStep { call, before: state, is_read_only });
                    self.lift(call);
                    open -= usize::from(self.return_at[call] > 0);
                    state = after;
                    at = self.next[0];
                }
                Some(Boundary::Return(_)) | None => {
                    if let Some(Boundary::Return(call)) = boundary
                        && self.taken.len() >= stuck.0
                    {
                        stuck = (self.taken.len(), Some(call));
                    }
                    let Some(taken) = self.backtrack(&mut open) else {
                        return Err(SearchError::NoLinearization(self.unexplained(stuck.1)));
                    };
                    at = self.next[self.call_at[taken.call]];
                    state = taken.before;
                }
            }
        }
        Ok(())
    }

    /// Applies a step and marks it as linearized. Returns `None` if the model rejects the step, or
    /// if the resulting configuration was already visited.
    fn step(&mut self, state: &ModelState, call: usize) -> Option<ModelState> {
        let after = state.after(&self.history.timed[call], self.history)?;
        self.done.set(call);
        let is_new = self.seen.insert((self.done.key(), after.clone()));
        if !is_new {
            self.done.clear(call);
        }
        is_new.then_some(after)
    }

    /// Undoes steps up to and including the last one that changed the state, and returns that step.
    fn backtrack(&mut self, open: &mut usize) -> Option<LinearizedStep> {
        while let Some(taken) = self.taken.pop() {
            self.unlift(taken.call);
            self.done.clear(taken.call);
            *open += usize::from(self.return_at[taken.call] > 0);
            if !taken.is_read_only {
                return Some(taken);
            }
        }
        None
    }

    fn lift(&mut self, call: usize) {
        for at in [self.call_at[call], self.return_at[call]] {
            if at > 0 {
                self.next[self.previous[at]] = self.next[at];
                let next = self.next[at];
                self.previous[next] = self.previous[at];
            }
        }
    }

    /// Reinserts a step that [`Search::lift`] unlinked. The order must be reversed, because each
    /// element still has the links to its former neighbours.
    fn unlift(&mut self, call: usize) {
        for at in [self.return_at[call], self.call_at[call]] {
            if at > 0 {
                self.next[self.previous[at]] = at;
                let next = self.next[at];
                self.previous[next] = at;
            }
        }
    }

    fn unexplained(&self, call: Option<usize>) -> String {
        let Some(timed) = call.map(|call| &self.history.timed[call]) else {
            return "no order of requests explains it".to_owned();
        };
        let about = timed.step.grant().map(|grant| &self.history.grants[grant]);
        format!("no order explains {timed:?}; it is about {about:?}")
    }
}

/// A bit set of the linearized steps. It contains nearly all steps before some point and few after
/// it, which allows a short memoization key.
struct StepSet {
    words: Vec<u64>,
    /// All words before this one are full.
    full: usize,
    /// All words from this index on have always been zero.
    top: usize,
}

impl StepSet {
    fn new(calls: usize) -> Self {
        Self { words: vec![0; calls / 64 + 1], full: 0, top: 0 }
    }

    fn set(&mut self, call: usize) {
        self.words[call / 64] |= 1 << (call % 64);
        self.top = self.top.max(call / 64 + 1);
        while self.words.get(self.full) == Some(&u64::MAX) {
            self.full += 1;
        }
    }

    fn clear(&mut self, call: usize) {
        self.words[call / 64] &= !(1 << (call % 64));
        self.full = self.full.min(call / 64);
    }

    /// A compact key that identifies the set: the number of leading full words, followed by the
    /// remaining words up to the last non-zero one.
    fn key(&self) -> Box<[u64]> {
        let rest = &self.words[self.full..self.top.max(self.full)];
        let length = rest.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        [self.full as u64].into_iter().chain(rest[..length].iter().copied()).collect()
    }
}
