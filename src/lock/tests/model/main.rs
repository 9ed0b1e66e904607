//! Tests with random scripts, above all the comparison of the state machine with the reference
//! model.
//!
//! `generator` turns a seed into a script that mixes all features. `comparison` applies it to the
//! state machine and to `reference_model`, which must agree after every command. `coverage` checks
//! that the scripts have reached the combinations that matter. A mismatch prints a shortened
//! script that still shows it, which can be saved as a golden script.
//!
//! The seeds are fixed, so runs are reproducible. `OARLOCK_SEEDS` selects others:
//!
//! ```sh
//! OARLOCK_SEEDS=1..20001 cargo test -p oarlock-core --release --test model
//! ```

mod comparison;
mod coverage;
mod generator;
mod many_names;
mod reference_model;
mod script;
#[path = "../script_syntax"]
mod script_syntax {
    pub(crate) mod parse;
}
#[expect(unreachable_pub, reason = "`oarlock-storage` exports the function")]
#[path = "../../../storage/testing/seeds.rs"]
mod seeds;

use std::num::NonZero;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use oarlock_core::command::{Command, Entry, LEVEL, Operation};
use oarlock_core::ids::Token;
use oarlock_core::limits::{Limits, TOKEN_MAX};
use oarlock_core::machine::{ApplyResult, Machine, UnknownLevelError};
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::LeaseTime;

use comparison::compare;
use coverage::{Coverage, Observer};
use generator::{HOLDERS, generate};
use script::{Script, Step};
use script_syntax::parse;
use seeds::selected_seeds;

/// The default number of scripts for the comparison, and for each of the other tests.
const COMPARED_RUNS: u64 = 900;
const OTHER_RUNS: u64 = 100;

/// Runs a test for the script of each seed, on all cores, until it fails.
fn for_each_script(default_runs: u64, test: impl Fn(Script) + Sync) {
    let Range { start, end } = selected_seeds().unwrap_or(1..default_runs + 1);
    let next_seed = AtomicU64::new(start);

    let run_seeds = || {
        while let seed = next_seed.fetch_add(1, Ordering::Relaxed)
            && seed < end
        {
            if catch_unwind(AssertUnwindSafe(|| test(generate(seed)))).is_err() {
                next_seed.store(end, Ordering::Relaxed);
                panic!("to reproduce: OARLOCK_SEEDS={seed}");
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(run_seeds);
        }
    });
}

fn apply(machine: &mut Machine, entry: &Entry) -> ApplyResult {
    machine.apply(entry).expect("the level is known")
}

#[test]
fn state_machine_matches_reference_model() {
    let coverage = Mutex::new(Coverage::default());
    for_each_script(COMPARED_RUNS, |script| {
        let mut observer = Observer::default();
        if compare(&script, Some(&mut observer)).is_err() {
            let shortest = script.shrink(|script| compare(script, None).is_err());
            let mismatch = compare(&shortest, None).expect_err("the script still fails");
            panic!("the state machine differs from the reference model:\n{shortest}\n{mismatch}");
        }
        coverage.lock().expect("no thread panicked").add(observer.coverage);
    });

    // Only a run that includes the default seeds is known to reach every situation.
    if selected_seeds().is_none_or(|seeds| seeds.start <= 1 && seeds.end > COMPARED_RUNS) {
        coverage.lock().expect("no thread panicked").assert_complete();
    }
}

/// Compares a script that is too specific for the generator to produce it reliably.
fn assert_matches_model(commands: &[&str]) {
    if let Err(mismatch) = compare(&Script::of(commands), None) {
        panic!("the state machine differs from the reference model:\n{mismatch}");
    }
}

#[test]
fn command_beside_kept_lease_is_in_no_deadlock() {
    assert_matches_model(&[
        "inside a:1 as=ann",
        "inside a:2 as=ann",
        "fail 2 keep=yes",
        "persist b:3 as=bob",
        "persist a:4 as=bob wait=1m",
        "persist b:5 as=ann wait=1m",
    ]);
}

#[test]
fn minimum_hold_outlasts_kept_lease_that_leaves_its_grant() {
    assert_matches_model(&[
        "inside a:1 as=ann min=1m",
        "inside a:2 as=ann",
        "fail 1 keep=yes",
        "release-kept a request=9",
        "release 2",
    ]);
}

#[test]
fn renewal_by_name_fails_for_kept_lock() {
    assert_matches_model(&[
        "inside a:1 as=ann",
        "inside a:2 as=ann",
        "fail 1 keep=yes",
        "renew-holder as=ann lock=a",
    ]);
}

#[test]
fn batching_commands_into_entries_changes_no_result() {
    for_each_script(OTHER_RUNS, |script| {
        let mut one_by_one = Machine::with_limits(script.limits());
        let mut batched = Machine::with_limits(script.limits());
        for steps in script.steps.chunk_by(|_, next| !next.begins_entry) {
            let commands = steps.iter().map(|step| (step.at, step.command.clone())).collect();
            let batch = Entry { commands, ..steps[0].entry() };

            let mut expected = ApplyResult::default();
            for step in steps {
                let applied =
                    apply(&mut one_by_one, &Entry { wall_ms: batch.wall_ms, ..step.entry() });
                expected.outcomes.extend(applied.outcomes);
                expected.events.extend(applied.events);
            }
            assert_eq!(apply(&mut batched, &batch), expected);
        }
        assert!(batched.rows().eq(one_by_one.rows()), "the rows differ");
    });
}

/// Applies a step to a state machine and to its replica, which must stay equal. Where the script
/// flushes, the replica is then rebuilt from the rows, as after a restart.
fn apply_with_replica(machine: &mut Machine, replica: &mut Machine, limits: &Limits, step: &Step) {
    let entry = step.entry();
    assert_eq!(apply(replica, &entry), apply(machine, &entry), "after @{}", step.line);
    assert_eq!(machine.check(), Ok(()), "after @{}", step.line);
    assert!(replica.rows().eq(machine.rows()), "the rows differ after @{}", step.line);
    if step.flushes {
        *replica = rebuilt(machine, limits);
    }
}

fn rebuilt(machine: &Machine, &limits: &Limits) -> Machine {
    // A state store may return its rows in any order.
    let rows: Vec<(RowKey, Row)> = machine.rows().collect();
    let mut replica =
        Machine::from_rows_with_limits(rows.into_iter().rev(), limits).expect("the rows are valid");
    assert_eq!(replica.check(), Ok(()));
    assert_eq!(replica.take_changes(), []);
    replica
}

#[test]
fn state_machine_rebuilt_from_rows_matches_original() {
    for_each_script(OTHER_RUNS, |script| {
        let limits = script.limits();
        let mut machine = Machine::with_limits(limits);
        let mut replica = machine.clone();
        for step in &script.steps {
            apply_with_replica(&mut machine, &mut replica, &limits, step);
        }
    });
}

/// The model has no restore, which is not a command, so only the invariants are checked.
#[test]
fn restored_state_preserves_invariants_and_releases_holders() {
    for_each_script(OTHER_RUNS, |script| {
        // A restore requires most tokens to be left.
        let limits = Limits { token_max: TOKEN_MAX, ..script.limits() };
        let (before, after) = script.steps.split_at(script.steps.len() / 2);
        let mut machine = Machine::with_limits(limits);
        for step in before {
            apply(&mut machine, &step.entry());
        }

        machine.restored(Token(0)).expect("tokens are left");
        let mut replica = rebuilt(&machine, &limits);
        for step in after {
            apply_with_replica(&mut machine, &mut replica, &limits, step);
        }

        for holder in HOLDERS {
            let commands = vec![parse::command(&format!("0 release-holder as={holder}"))];
            apply(&mut machine, &Entry { level: LEVEL, wall_ms: 0, commands });
            assert_eq!(machine.named_holder(&parse::holder_id(holder)), None);
            assert_eq!(machine.check(), Ok(()));
        }
    });
}

#[test]
fn entry_of_unknown_feature_level_is_rejected() {
    let mut machine = Machine::new();
    for found in [0, LEVEL + 1] {
        let commands = vec![(LeaseTime(5), Command::from(Operation::Advance))];
        let result = machine.apply(&Entry { level: found, wall_ms: 0, commands });
        assert_eq!(result, Err(UnknownLevelError { entry_level: found, supported_level: LEVEL }));
    }
    assert!(machine.rows().eq(Machine::new().rows()));
}

#[test]
fn maximum_timestamp_preserves_invariants() {
    let mut machine = Machine::new();
    let steps = [
        (u64::MAX - 1, "acquire a id=1 mode=shared ttl=200ms wait=2s request=1"),
        (u64::MAX, "acquire a id=2 mode=shared ttl=200ms wait=2s"),
        (u64::MAX, "acquire b id=3 ttl=none wait=2s"),
        (0, "detach-all"),
        (u64::MAX, "renew 1"),
        (u64::MAX, "release 2"),
        (u64::MAX, "once job:4 period=10s at=100s ttl=none"),
        (u64::MAX, "renew 4"),
        (u64::MAX, "release 4"),
        (u64::MAX, "acquire c id=5 ttl=200ms delay=1s"),
        (u64::MAX, "fail 5 stopped=yes keep=yes"),
        (u64::MAX, "release-kept c request=6"),
    ];
    for (at, line) in steps {
        let (_, command) = parse::command(&format!("0 {line}"));
        let commands = vec![(LeaseTime(at), command)];
        apply(&mut machine, &Entry { level: LEVEL, wall_ms: 0, commands });
        assert_eq!(machine.check(), Ok(()));
    }
}
