//! Long seeded runs of the state machine under the conditions of a cluster: a leader proposes
//! `Advance` when a deadline is due, replicas are rebuilt from rows, and backups are restored. The
//! [`LogOracle`] checks the guarantees from what clients can observe.
//!
//! To run more seeds:
//!
//! ```sh
//! OARLOCK_SEEDS=1..2001 cargo test -p oarlock-core --release random_runs
//! ```

use std::collections::BTreeMap;

use oarlock_core::command::{Command, Entry, LEVEL, Operation};
use oarlock_core::ids::{LeaseId, Token};
use oarlock_core::limits::Limits;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::LeaseTime;

use crate::generator::{CommandGenerator, NAMES, name};
use crate::log_oracle::LogOracle;
use crate::seeds::selected_seeds;

const ENTRIES: usize = 300;

fn small_limits() -> Limits {
    Limits {
        queue_length_max: 12,
        holders_max: 3,
        leases_max: 40,
        leases_per_session_max: 8,
        values_max: 4,
        expiries_per_advance_max: 4,
        expiries_per_command_max: 2,
        grants_per_advance_max: 3,
        grants_per_command_max: 1,
        ends_per_grant: 2,
        freezes_max: 5,
        builds_waiting_max: 3,
        builds_max: 3,
        build_retention_ms: 20_000,
        thawed_per_advance_max: 2,
        forced_per_command_max: 2,
        detached_per_command_max: 2,
        request_ids_max: 60,
        request_ids_max_below_level_7: 50,
        tombstone_retention_ms: 10_000,
        tombstones_per_chunk: 4,
        chunks_evicted_per_advance_max: 2,
        ..Limits::default()
    }
}

type Rows = BTreeMap<RowKey, Row>;

fn store(stored: &mut Rows, changes: Vec<(RowKey, Option<Row>)>) {
    for (key, row) in changes {
        match row {
            Some(row) => stored.insert(key, row),
            None => stored.remove(&key),
        };
    }
}

/// A state machine, a replica that is periodically rebuilt from its rows, and the oracle.
struct Run {
    limits: Limits,
    machine: Machine,
    copy: Machine,
    stored: Rows,
    oracle: LogOracle,
    revision: u64,
}

impl Run {
    fn new(&limits: &Limits) -> Self {
        let (machine, copy) = (Machine::with_limits(limits), Machine::with_limits(limits));
        Self {
            limits,
            machine,
            copy,
            stored: Rows::new(),
            oracle: LogOracle::default(),
            revision: 0,
        }
    }

    fn apply(&mut self, commands: Vec<(LeaseTime, Command)>) -> Vec<Outcome> {
        let entry = Entry { level: LEVEL, wall_ms: 7, commands };
        let applied = self.machine.apply(&entry).expect("the level is known");
        assert_eq!(self.copy.apply(&entry).as_ref(), Ok(&applied), "the copy differs");
        for event in &applied.events {
            self.revision += 1;
            assert_eq!(event.revision.0, self.revision, "revisions have a gap");
        }
        let checked = self.oracle.check_entry(&entry.commands, &applied.events, &applied.outcomes);
        checked.expect("the entry keeps the guarantees");
        self.machine.check().expect("every invariant holds");
        applied.outcomes
    }

    /// Applies `Advance` until nothing is due, as the leader does.
    fn advance(&mut self, now: LeaseTime) {
        for _ in 0..10_000 {
            if self.machine.next_due().is_none_or(|due| due > now) {
                return;
            }
            self.apply(vec![(now, Command::from(Operation::Advance))]);
        }
        panic!("a deadline stays due after 10,000 advances");
    }

    /// Rebuilds the replica from the flushed rows. Also restores those rows as a backup, and checks
    /// that the restored state survives another rebuild.
    fn rebuild_and_restore(&mut self, clients: &mut CommandGenerator) {
        let changes = self.machine.take_changes();
        store(&mut self.stored, changes);
        assert!(
            self.machine.rows().eq(self.stored.clone()),
            "the flushed rows differ from the state"
        );
        let of_rows = |rows: Rows| Machine::from_rows_with_limits(rows, self.limits);
        self.copy = of_rows(self.stored.clone()).expect("the rows are valid");
        let mut restored = of_rows(self.stored.clone()).expect("the rows are valid");
        restored.restored(Token(5)).expect("tokens are left");
        let mut again = of_rows(restored.rows().collect()).expect("an image of the restored");
        let mut now = clients.now;
        for _ in 0..12 {
            now = now.plus_ms(400);
            let entry = Entry {
                level: LEVEL,
                wall_ms: 9,
                commands: vec![(now, Command::from(Operation::Advance))],
            };
            assert_eq!(restored.apply(&entry), again.apply(&entry), "the restored one differs");
            restored.check().expect("every invariant holds after a restore");
        }
    }

    /// Ends all leases, values and sessions and lets time pass. Only the metadata and the history
    /// may remain afterwards; any other row is a leak.
    fn end(&mut self, clients: &mut CommandGenerator) {
        for _ in 0..2_000 {
            let now = clients.now;
            let queued = NAMES.iter().flat_map(|lock| self.machine.queue(&name(lock)));
            let leases: Vec<LeaseId> = self.oracle.held_leases().chain(queued).collect();
            let leases =
                leases.into_iter().map(|lease_id| Command::from(Operation::Release { lease_id }));
            let values =
                NAMES.map(|lock| Command::from(Operation::DeleteValue { name: name(lock) }));
            let sessions = clients.sessions.drain(..);
            let sessions =
                sessions.map(|session_id| Command::from(Operation::CloseSession { session_id }));
            let commands = leases.chain(values).chain(sessions).map(|command| (now, command));
            self.apply(commands.collect());
            clients.now = now.plus_ms(86_400_000);
            self.apply(vec![(clients.now, Command::from(Operation::Advance))]);
            if !self.machine.has_pending() {
                break;
            }
        }
        let kept =
            |key: &RowKey| matches!(key, RowKey::Meta | RowKey::History(_) | RowKey::Waits(_));
        let left: Vec<RowKey> = self.machine.rows().map(|(key, _)| key).collect();
        let left: Vec<RowKey> = left.into_iter().filter(|key| !kept(key)).collect();
        assert_eq!(left, [], "rows have leaked");
    }
}

fn run(seed: u64) {
    let limits = if seed.is_multiple_of(2) { small_limits() } else { Limits::default() };
    let has_leader = !seed.is_multiple_of(3);
    let (mut run, mut clients) = (Run::new(&limits), CommandGenerator::new(seed));
    let copied_every = 1 + usize::try_from(clients.rng.below(40)).expect("the number fits");
    for index in 0..ENTRIES {
        let commands = clients.commands(LEVEL);
        run.apply(commands);
        if has_leader {
            run.advance(clients.now);
            run.oracle.assert_no_stuck_waiter(&run.machine, &NAMES.map(name));
        }
        if index % copied_every == 0 {
            run.rebuild_and_restore(&mut clients);
        } else if clients.rng.one_in(7) {
            let changes = run.machine.take_some_changes(3);
            store(&mut run.stored, changes);
        }
    }
    run.end(&mut clients);
}

#[test]
fn random_runs_preserve_guarantees() {
    for seed in selected_seeds().unwrap_or(1..25) {
        // The test harness shows this line only if the run fails.
        println!("to reproduce: OARLOCK_SEEDS={seed}");
        run(seed);
    }
}

/// Returns the outcomes as a peer would decode them.
fn after_round_trip(outcomes: &[Outcome]) -> Vec<Outcome> {
    let config = bincode::config::standard();
    let bytes = bincode::serde::encode_to_vec(outcomes, config).expect("the outcomes encode");
    bincode::serde::decode_from_slice(&bytes, config).expect("the outcomes decode").0
}

/// Checksums of the outcomes, events and rows that the generated commands produced at feature
/// levels 1 to 5, as released. Never update them: a mismatch means that an existing log would
/// replay to a different state.
const RELEASED: [u32; 5] =
    [2_615_429_280, 2_398_423_934, 1_322_995_910, 2_144_629_632, 817_526_322];

#[test]
fn released_feature_levels_replay_unchanged() {
    let sums = (1..=5).map(|level| {
        let mut sum = 0;
        for seed in 1..=12 {
            let limits = if seed % 2 == 0 { small_limits() } else { Limits::default() };
            let (mut machine, mut clients) =
                (Machine::with_limits(limits), CommandGenerator::new(seed));
            for _ in 0..ENTRIES {
                let entry = Entry { level, wall_ms: 7, commands: clients.commands(level) };
                let applied = machine.apply(&entry).expect("the level is known");
                let rows: Vec<(RowKey, Option<Row>)> = machine.take_changes();
                assert_eq!(after_round_trip(&applied.outcomes), applied.outcomes);
                let done = (applied.outcomes, applied.events, rows);
                let bytes = bincode::serde::encode_to_vec(done, bincode::config::standard());
                sum = crc32c::crc32c_append(sum, &bytes.expect("the value encodes"));
            }
        }
        sum
    });
    assert_eq!(sums.collect::<Vec<u32>>(), RELEASED, "an older log would lead to another state");
}
