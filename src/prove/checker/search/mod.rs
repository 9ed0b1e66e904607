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

use std::collections::HashSet;
use std::time::Duration;

use self::lock::ModelState;
use self::steps::LockHistory;
use crate::grant_facts::GrantMap;
use crate::history::Records;

/// Search budget per step. Valid histories need one to three attempts per step.
const ATTEMPTS_PER_STEP: usize = 200;
/// Minimum search budget, for short histories.
const ATTEMPTS_MIN: usize = 500_000;
/// Position of the head of the search's circular list. The head holds no boundary.
const HEAD: usize = 0;

/// The number of locks and steps that a successful search covered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SearchStats {
    pub(super) locks: usize,
    pub(super) steps: usize,
}

/// The linearizability search did not find a valid order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SearchError {
    /// No valid order exists.
    NoLinearization(String),
    /// The search exhausted its budget.
    Unknown(String),
}

impl SearchError {
    fn with_lock_name(self, lock: &str) -> Self {
        match self {
            Self::NoLinearization(reason) => Self::NoLinearization(format!("{lock}: {reason}")),
            Self::Unknown(reason) => Self::Unknown(format!("{lock}: {reason}")),
        }
    }
}

/// Searches for a linearization of each lock's history.
pub(super) fn linearize(
    records: &Records,
    grants: &GrantMap<'_>,
) -> Result<SearchStats, SearchError> {
    let mut stats = SearchStats::default();
    for (lock, history) in &steps::by_lock(records, grants) {
        let step_count = history.steps.len();
        let attempts_max = ATTEMPTS_MIN.max(step_count.saturating_mul(ATTEMPTS_PER_STEP));
        Search::new(history).run(attempts_max).map_err(|error| error.with_lock_name(lock))?;

        stats.locks += 1;
        stats.steps += step_count;
    }
    Ok(stats)
}

/// The invocation or return of a step, as an element of the search's linked list. A step is
/// identified by its index in `LockHistory::steps`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Boundary {
    Invocation(usize),
    Return(usize),
}

/// A step on the search stack, with the model state to restore when backtracking.
struct LinearizedStep {
    step: usize,
    state_before: ModelState,
    /// The step did not change the state, so there is no need to retry it at a later position.
    is_read_only: bool,
}

/// The state of the backtracking search for a linearization of one lock's history.
struct Search<'a> {
    history: &'a LockHistory<'a>,
    boundaries: Vec<Boundary>,
    /// Links of the circular list of the boundaries of all steps that are not linearized. Apart
    /// from [`HEAD`], position `n` holds `boundaries[n - 1]`.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// For each step, the position of its invocation in the list.
    invocation_positions: Vec<usize>,
    /// For each step, the position of its return. `None` if its outcome is unknown.
    return_positions: Vec<Option<usize>>,
    /// Number of steps that have a return and are not linearized. The search succeeds at zero,
    /// because a step with an unknown outcome need not take effect.
    remaining_returns: usize,
    /// The linearized steps in order.
    stack: Vec<LinearizedStep>,
    /// The same steps as a set.
    linearized: StepSet,
    /// The combinations of linearized steps and model state that the search has reached.
    visited: HashSet<(Box<[u64]>, ModelState)>,
}

impl<'a> Search<'a> {
    /// Prepares the search for a linearization of one lock's history. The invocations and returns
    /// of all steps (the boundaries) form a circular doubly linked list in time order, from which
    /// the search unlinks a step when it places it, and relinks it when it backtracks.
    fn new(history: &'a LockHistory<'a>) -> Self {
        let boundaries = sorted_boundaries(history);

        // Position 0 is the list's `HEAD`, so boundary `index` is at position `index + 1`. A step
        // with an unknown outcome has no return.
        let step_count = history.steps.len();
        let mut invocation_positions = vec![HEAD; step_count];
        let mut return_positions = vec![None; step_count];
        for (index, boundary) in boundaries.iter().enumerate() {
            match *boundary {
                Boundary::Invocation(step) => invocation_positions[step] = index + 1,
                Boundary::Return(step) => return_positions[step] = Some(index + 1),
            }
        }

        // Only the steps that returned must be placed. The others need not have taken effect.
        let remaining_returns = return_positions.iter().flatten().count();

        // Initially, the list has all boundaries in order.
        let last_position = boundaries.len();
        Self {
            history,
            boundaries,
            next: (1..=last_position).chain([HEAD]).collect(),
            previous: [last_position].into_iter().chain(0..last_position).collect(),
            invocation_positions,
            return_positions,
            remaining_returns,
            stack: Vec::new(),
            linearized: StepSet::new(step_count),
            visited: HashSet::new(),
        }
    }

    /// Searches until all steps that returned are linearized, or until it has tried `attempts_max`
    /// steps.
    fn run(mut self, attempts_max: usize) -> Result<(), SearchError> {
        let mut state = ModelState::default();
        let mut position = self.next[HEAD];
        let mut attempts = 0;
        // The longest order so far and the step whose return blocked it, for the error message.
        let mut longest_order = 0;
        let mut blocking_step = None;

        while self.remaining_returns > 0 {
            // Every invocation before the first return is a candidate for the next step.
            let boundary = self.boundary_at(position);
            if let Some(Boundary::Invocation(step)) = boundary {
                attempts += 1;

                // The search can take exponential time. If it gives up, the history may still be
                // valid.
                if attempts > attempts_max {
                    let reason = format!("no verdict after {attempts_max} attempts");
                    return Err(SearchError::Unknown(reason));
                }

                // Skip a step that is impossible here, or that leads to a state already explored.
                let Some(next_state) = self.try_step(&state, step) else {
                    position = self.next[position];
                    continue;
                };

                let is_read_only = state.is_equivalent(&next_state);
                self.stack.push(LinearizedStep { step, state_before: state, is_read_only });
                self.unlink(step);
                state = next_state;

                // Candidates that failed in the previous state may be possible in the new one.
                position = self.next[HEAD];
                continue;
            }

            // No candidate is left. A step that was invoked after this return cannot precede the
            // step that returned, so this order is a dead end.
            if let Some(Boundary::Return(step)) = boundary
                && self.stack.len() >= longest_order
            {
                longest_order = self.stack.len();
                blocking_step = Some(step);
            }

            // Undo the last choice, and continue with the candidate after it.
            // If there is no choice left to undo, no valid order exists.
            let Some(undone) = self.backtrack() else {
                return Err(SearchError::NoLinearization(self.describe_failure(blocking_step)));
            };
            position = self.next[self.invocation_positions[undone.step]];
            state = undone.state_before;
        }
        Ok(())
    }

    /// Returns `None` for the head, which follows the last boundary.
    fn boundary_at(&self, position: usize) -> Option<Boundary> {
        if position == HEAD { None } else { Some(self.boundaries[position - 1]) }
    }

    /// Applies a step and marks it as linearized. Returns `None` if the model rejects the step, or
    /// if the resulting configuration was already visited.
    fn try_step(&mut self, state: &ModelState, step: usize) -> Option<ModelState> {
        let next_state = state.apply(&self.history.steps[step], self.history)?;

        self.linearized.insert(step);
        let is_new = self.visited.insert((self.linearized.key(), next_state.clone()));
        if !is_new {
            self.linearized.remove(step);
            return None;
        }
        Some(next_state)
    }

    /// Undoes steps up to and including the last one that changed the state, and returns that step.
    fn backtrack(&mut self) -> Option<LinearizedStep> {
        while let Some(undone) = self.stack.pop() {
            self.relink(undone.step);
            self.linearized.remove(undone.step);
            if !undone.is_read_only {
                return Some(undone);
            }
        }
        None
    }

    /// Removes the boundaries of a step from the list.
    fn unlink(&mut self, step: usize) {
        self.unlink_position(self.invocation_positions[step]);
        if let Some(position) = self.return_positions[step] {
            self.unlink_position(position);
            self.remaining_returns -= 1;
        }
    }

    /// Reinserts a step that [`Search::unlink`] removed. The order must be reversed, because each
    /// element still has the links to its former neighbours.
    fn relink(&mut self, step: usize) {
        if let Some(position) = self.return_positions[step] {
            self.relink_position(position);
            self.remaining_returns += 1;
        }
        self.relink_position(self.invocation_positions[step]);
    }

    fn unlink_position(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn relink_position(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = position;
        self.previous[next] = position;
    }

    fn describe_failure(&self, blocking_step: Option<usize>) -> String {
        let Some(step) = blocking_step else {
            return "no order of requests explains it".to_owned();
        };
        let timed_step = &self.history.steps[step];
        let grant = timed_step.step.grant().map(|grant| self.history.grants[grant]);
        format!("no order explains {timed_step:?}; it is about {grant:?}")
    }
}

/// The invocations and returns of all steps in time order.
fn sorted_boundaries(history: &LockHistory<'_>) -> Vec<Boundary> {
    let mut boundaries: Vec<(Duration, Boundary)> = Vec::new();
    for (step, timed_step) in history.steps.iter().enumerate() {
        boundaries.push((timed_step.called_at, Boundary::Invocation(step)));
        // A step with an unknown outcome has no return: it may take effect at any time, or never.
        if let Some(returned_at) = timed_step.returned_at {
            boundaries.push((returned_at, Boundary::Return(step)));
        }
    }

    // At equal times, invocations sort first. The steps then overlap, and either order is valid.
    boundaries.sort_by_key(|(at, boundary)| (*at, matches!(boundary, Boundary::Return(_))));
    boundaries.into_iter().map(|(_, boundary)| boundary).collect()
}

/// A bit set of the linearized steps. It contains nearly all steps before some point and few after
/// it, which allows a short memoization key.
struct StepSet {
    words: Vec<u64>,
    /// Number of leading words in which all bits are set.
    full_words: usize,
    /// All words from this index on have always been zero.
    used_words: usize,
}

impl StepSet {
    fn new(step_count: usize) -> Self {
        Self { words: vec![0; step_count / 64 + 1], full_words: 0, used_words: 0 }
    }

    fn insert(&mut self, step: usize) {
        self.words[step / 64] |= 1 << (step % 64);
        self.used_words = self.used_words.max(step / 64 + 1);
        while self.words.get(self.full_words) == Some(&u64::MAX) {
            self.full_words += 1;
        }
    }

    fn remove(&mut self, step: usize) {
        self.words[step / 64] &= !(1 << (step % 64));
        self.full_words = self.full_words.min(step / 64);
    }

    /// A compact key that identifies the set: the number of leading full words, followed by the
    /// remaining words up to the last non-zero one.
    fn key(&self) -> Box<[u64]> {
        let rest = &self.words[self.full_words..self.used_words.max(self.full_words)];
        let length = rest.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        [self.full_words as u64].into_iter().chain(rest[..length].iter().copied()).collect()
    }
}
