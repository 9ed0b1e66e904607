//! Sees every entry that a node applies and every reply to a client, and shows them to the
//! invariants. It keeps a hash of the whole state after each entry, and compares every replay,
//! snapshot and restart with it. It also keeps the first complaint.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use oarlock_core::event::Event;
use oarlock_core::image::{Row, RowKey};
use oarlock_core::outcome::Outcome;
use oarlock_storage::codec;
use oarlock_storage::state_machine::MachineHandle;
use oarlock_storage::types::Vote;

use crate::evidence::Evidence;
use crate::invariants::{self, Answer, Entry, Invariant, Seen, Told};
use crate::trace::{Now, Trace, hash};

/// How many entries lie between two checks of the core's own invariants.
const CHECKED_EVERY: u64 = 16;

/// Counts for the report.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) entries: u64,
    pub(crate) events: u64,
    pub(crate) expiries: u64,
    pub(crate) grants: u64,
    pub(crate) answers: u64,
    pub(crate) unknown: u64,
    /// Requests that were repeated and granted.
    pub(crate) repeats: u64,
}

/// Judges one run.
pub(crate) struct Witness {
    now: Now,
    trace: Trace,
    invariants: Vec<Box<dyn Invariant>>,
    /// Hash of the events and outcomes of each entry, by its index.
    effects: BTreeMap<u64, u64>,
    /// Hash of the whole state after each entry that carried commands.
    states: BTreeMap<u64, u64>,
    newest: u64,
    complaint: Option<String>,
    /// The calm time so far, which [`Invariant::passes`] receives.
    calm_ms: u64,
    /// Number of waiters after the newest entry.
    pub(crate) waiters: u64,
    /// When the next lease, wait or delay ends if the lease clock goes on.
    pub(crate) due_at_ms: Option<u64>,
    pub(crate) counts: Counts,
}

impl Witness {
    pub(crate) fn new(now: Now, trace: Trace, evidence: &Evidence) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            now,
            trace,
            invariants: invariants::all(evidence),
            effects: BTreeMap::new(),
            states: BTreeMap::new(),
            newest: 0,
            complaint: None,
            calm_ms: 0,
            waiters: 0,
            due_at_ms: None,
            counts: Counts::default(),
        }))
    }

    #[expect(clippy::needless_pass_by_value, reason = "callers make the text for this")]
    pub(crate) fn complain(&mut self, why: String) {
        let at = self.now.ms();
        self.complaint.get_or_insert_with(|| format!("at {at} ms: {why}"));
    }

    pub(crate) fn complaint(&self) -> Option<String> {
        self.complaint.clone()
    }

    fn ask(&mut self, ask: impl Fn(&mut dyn Invariant) -> Result<(), String>) {
        let mut complaints = Vec::new();
        for invariant in &mut self.invariants {
            if let Err(why) = ask(invariant.as_mut()) {
                complaints.push(format!("{}: {why}", invariant.name()));
            }
        }
        for why in complaints {
            self.complain(why);
        }
    }

    /// Called when a node has applied an entry that carried commands.
    pub(crate) fn applied(
        &mut self,
        node: u64,
        machine: &MachineHandle,
        events: &[Event],
        outcomes: &[Outcome],
    ) {
        let index = machine.with_position(|_, at| at.last_log_id.map_or(0, |id| id.index));
        let effect = hash(&codec::encode(&(events, outcomes)));
        let shown = || format!("[{node}, {index}] {effect:x} {events:?}");
        self.trace.note_as("apply", &[node, index], effect, shown);
        // Replicas agree: an entry has the same effect on every node and in every replay.
        if *self.effects.entry(index).or_insert(effect) != effect {
            self.complain(format!("replicas: entry {index} did something else on node {node}"));
        }
        let sum = machine.with(|it| sum_of(it.rows()));
        if index > self.newest {
            self.states.insert(index, sum);
        } else {
            self.compare(node, index, sum, "state");
        }
        if index.is_multiple_of(CHECKED_EVERY) {
            self.check_core(node, index, machine);
        }
        if index > self.newest {
            self.newest = index;
            self.note_business(machine);
            self.counts.entries += 1;
            self.counts.events += events.len() as u64;
            let (at_ms, calm_ms) = (self.now.ms(), self.calm_ms);
            let entry = Entry { index, at_ms, calm_ms, events, outcomes };
            self.counts.grants += entry.grants().count() as u64;
            self.counts.expiries += entry.expiries().count() as u64;
            let others: Vec<Event> =
                events.iter().filter(|it| !invariants::is_of_holders(it)).cloned().collect();
            let without_holders = Entry { events: &others, ..entry };
            self.ask(|it| it.applied(if it.judges_holders() { &entry } else { &without_holders }));
        }
    }

    fn note_business(&mut self, machine: &MachineHandle) {
        self.waiters = machine.with(|it| it.totals().leases_waiting);
        let due_in_ms = machine.with(|it| it.next_due().map(|due| due.ms_since(it.now())));
        self.due_at_ms = due_in_ms.map(|ms| self.now.ms() + ms);
    }

    /// Compares the hash of a state, from any source, with the state that the log gives.
    pub(crate) fn compare(&mut self, node: u64, index: u64, sum: u64, what: &str) {
        // Entries without commands change nothing.
        let known = self.states.range(..=index).next_back().map(|(_, sum)| *sum);
        if known.is_some_and(|known| known != sum) {
            self.complain(format!("replicas: another {what} at entry {index} on node {node}"));
        }
    }

    fn check_core(&mut self, node: u64, index: u64, machine: &MachineHandle) {
        if let Err(why) = machine.with(oarlock_core::machine::Machine::check) {
            self.complain(format!("core: {why} at entry {index} on node {node}"));
        }
    }

    /// Compares the whole state of a node, and checks the core's own invariants.
    pub(crate) fn look_at_all(&mut self, node: u64, index: u64, machine: &MachineHandle) {
        let sum = machine.with(|it| sum_of(it.rows()));
        self.compare(node, index, sum, "state");
        self.check_core(node, index, machine);
    }

    /// Called when a node has granted a vote.
    pub(crate) fn granted(&mut self, node: u64, vote: Vote) {
        self.trace.note("vote", &[node], hash(format!("{vote}").as_bytes()));
        self.ask(|invariant| invariant.voted(node, vote));
    }

    /// Called when a node has restarted, with the vote on its disk.
    pub(crate) fn restarted(&mut self, node: u64, vote: Option<Vote>) {
        self.ask(|invariant| invariant.restarted(node, vote));
    }

    /// Called with each event or gap that a stream showed to a watcher.
    pub(crate) fn watched(&mut self, watcher: u64, seen: &Seen<'_>) {
        self.ask(|invariant| invariant.watched(watcher, seen));
    }

    /// Called with each reply to a client.
    pub(crate) fn answered(&mut self, answer: &Answer) {
        let carried = match &answer.what {
            Told::Refused(why) | Told::Unknown(why) => hash(why.as_bytes()),
            told => hash(format!("{told:?}").as_bytes()),
        };
        let shown = || format!("{answer:?}");
        self.trace.note_as("answer", &[answer.client, answer.asked_at], carried, shown);
        self.counts.answers += 1;
        match &answer.what {
            Told::Unknown(_) => self.counts.unknown += 1,
            Told::Granted { repeats: true, .. } => self.counts.repeats += 1,
            _ => {}
        }
        self.ask(|invariant| invariant.answered(answer));
    }

    /// Called when no majority could work between these times. The lease clock counts little of it.
    pub(crate) fn outage(&mut self, from_ms: u64, upto_ms: u64) {
        self.ask(|invariant| {
            invariant.outage(from_ms, upto_ms);
            Ok(())
        });
    }

    /// Called for each calm millisecond.
    pub(crate) fn passes_calmly(&mut self) {
        self.calm_ms += 1;
        let calm_ms = self.calm_ms;
        self.ask(|invariant| invariant.passes(calm_ms));
    }

    /// Called when the run is over and the cluster is at rest.
    pub(crate) fn rest(&mut self) {
        self.ask(|invariant| invariant.rest());
    }
}

/// A hash of a state that does not depend on the order of its rows.
pub(crate) fn sum_of(rows: impl IntoIterator<Item = (RowKey, Row)>) -> u64 {
    let mut bytes = Vec::new();
    rows.into_iter().fold(0, |sum, row| {
        bytes.clear();
        codec::encode_into(&row, &mut bytes);
        sum.wrapping_add(hash(&bytes))
    })
}
