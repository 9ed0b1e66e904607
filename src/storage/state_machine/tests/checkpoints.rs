//! Tests of when a batch of dirty rows becomes a checkpoint.

use std::ops::Range;

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, Owner};
use oarlock_core::machine::Machine;
use oarlock_core::time::{LeaseTime, LockDelay};

use super::{at, lock_name};
use crate::state_machine::flush_queue::{FlushTask, MachineState, RowBatch, StoreStatus};

const LOCKS: u64 = 10;

fn lease_id(round: u64, lock: u64) -> LeaseId {
    LeaseId(u128::from(round) << 64 | u128::from(lock))
}

fn acquire(round: u64, lock: u64) -> Command {
    let claim = Claim {
        lease_id: lease_id(round, lock),
        name: lock_name(lock),
        mode: Mode::Exclusive,
        lock_delay: LockDelay::new(0).expect("the delay is valid"),
    };
    let owner = Owner::new("tester").expect("the owner is valid");
    Command::from(Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever))
}

fn apply_to_each_lock(machine: &mut Machine, command: impl Fn(u64) -> Command) {
    let commands = (0..LOCKS).map(|lock| (LeaseTime(1), command(lock))).collect();
    machine.apply(&Entry { level: LEVEL, wall_ms: 1, commands }).expect("the level is known");
}

/// Returns a state whose locks were stored, then released, and then acquired again.
fn with_recreated_locks() -> Machine {
    let mut machine = Machine::new();
    apply_to_each_lock(&mut machine, |lock| acquire(1, lock));
    machine.take_changes();

    let release = |lock| Command::from(Operation::Release { lease_id: lease_id(1, lock) });
    apply_to_each_lock(&mut machine, release);
    apply_to_each_lock(&mut machine, |lock| acquire(2, lock));
    machine
}

fn first_batch(batch_rows_max: usize) -> RowBatch {
    let machine = with_recreated_locks();
    let mut state = MachineState::new(machine, at(1), StoreStatus::Ready, batch_rows_max);
    state.on_applied();
    assert!(state.next(true).is_none(), "a busy node collects the rows with its next entry");
    state.on_applied();
    let Some(FlushTask::Flush(batch)) = state.next(false) else { panic!("no batch is queued") };
    batch
}

#[test]
fn recreated_locks_do_not_prevent_checkpoint() {
    let changes = with_recreated_locks().take_changes();
    // The `Meta` row does not count towards the limit.
    let row_count = changes.len() - 1;

    let batch = first_batch(row_count);
    assert!(batch.checkpoint.is_some());
    assert_eq!(batch.rows, changes);

    assert!(first_batch(row_count - 1).checkpoint.is_none(), "one row is still dirty");
}

/// Returns a state with batches of two rows, and a flusher that does not run.
fn with_small_batches() -> MachineState {
    MachineState::new(Machine::new(), at(1), StoreStatus::Ready, 2)
}

/// Applies an entry that acquires these locks at `at_ms`. Returns the number of collected rows.
fn acquire_at(state: &mut MachineState, at_ms: u64, locks: Range<u64>) -> usize {
    let now = LeaseTime(at_ms * 1_000);
    let mut commands: Vec<_> = locks.map(|lock| (now, acquire(1, lock))).collect();
    commands.push((now, Operation::Advance.into()));
    state.machine.apply(&Entry { level: LEVEL, wall_ms: 1, commands }).expect("the level is known");

    let dirty_before = state.machine.changed_row_count();
    state.on_applied();
    dirty_before - state.machine.changed_row_count()
}

/// Takes the queued batches, and returns whether each is a checkpoint.
fn take_queued(state: &mut MachineState) -> Vec<bool> {
    let next = || match state.next(false)? {
        FlushTask::Flush(batch) => Some(batch.checkpoint.is_some()),
        FlushTask::CreateStore(_) | FlushTask::Stop => None,
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn large_dirty_set_is_collected_in_steps_before_hash_point() {
    let mut state = with_small_batches();
    assert_eq!(acquire_at(&mut state, 9_000, 0..50), 0, "the hash point is far away");
    for at_ms in 9_500..9_600 {
        assert!(acquire_at(&mut state, at_ms, 0..0) <= 2);
    }
    assert!(!take_queued(&mut state).contains(&true));

    assert!(acquire_at(&mut state, 10_001, 0..0) > 2);
    assert_eq!(take_queued(&mut state).last(), Some(&true));
    assert_eq!(acquire_at(&mut state, 10_002, 50..51), 0, "a period has one hash point");
}

#[test]
fn hash_point_is_skipped_if_it_would_block_apply_for_long() {
    let mut state = with_small_batches();
    assert_eq!(acquire_at(&mut state, 10_000, 0..50), 0);
}

#[test]
fn hash_points_queue_bounded_number_of_batches_for_stuck_flusher() {
    let mut state = with_small_batches();
    for period in 1..=300 {
        acquire_at(&mut state, period * 10_000 - 1, period..period + 1);
    }
    assert!((128..=128 + 16).contains(&take_queued(&mut state).len()));
}
