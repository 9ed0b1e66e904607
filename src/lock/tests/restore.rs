//! Tests of the state machine after a restore from a backup, and of the validation of imported
//! rows.

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Mutation, NewTtl,
    Operation, Precondition, Put, RecordPrecondition, Txn, TxnOp,
};
use oarlock_core::ids::{
    LeaseId, LockName, Metadata, Owner, Payload, RecordKey, RecordValue, Token,
};
use oarlock_core::limits::{TOKEN_MAX, TOKENS_AFTER_RESTORE_MIN};
use oarlock_core::machine::Machine;
use oarlock_core::query::{KeyView, LeaseView};
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, PayloadTtl, Ttl, Wait};

#[test]
fn restore_raises_tokens_above_backup_and_given_floor() {
    let mut machine = Machine::new();
    assert_eq!(machine.restored(Token(9)), Some(Token(9)));
    assert_eq!(machine.restored(Token(7)), Some(Token(9)), "tokens never decrease");
    assert_eq!(machine.token_ceiling(), Token(9));
    let from_rows = Machine::from_rows(machine.rows().collect::<Vec<_>>()).expect("valid rows");
    assert_eq!(
        from_rows.token_ceiling(),
        machine.token_ceiling(),
        "the ceiling is part of the state"
    );
}

#[test]
fn restore_that_leaves_too_few_tokens_is_rejected() {
    let mut machine = Machine::new();
    let highest = TOKEN_MAX - TOKENS_AFTER_RESTORE_MIN;
    for above in [highest + 1, TOKEN_MAX, u64::MAX] {
        assert_eq!(machine.restored(Token(above)), None);
        assert_eq!(machine.token_ceiling(), Token(0));
    }
    assert!(machine.restored(Token(highest)).is_some());
}

fn held(lease: u128, name: &str, ttl_ms: u64) -> Command {
    Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(lease),
            name: LockName::new(name).expect("the name is valid"),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(ttl_ms).expect("the TTL is valid")),
        wait: Wait::new(0).expect("the wait is valid"),
        grace: Grace::new(0).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    })
}

/// The members have diverged, so each has leases that the other is missing.
#[test]
fn lock_held_only_on_diverged_member_is_blocked_for_its_ttl() {
    let mut machine = Machine::new();
    apply(&mut machine, 1, held(1, "both", 10_000));
    let mut other = machine.clone();
    apply(&mut machine, 2, held(2, "here", 10_000));
    apply(&mut other, 2, held(3, "there", 20_000));
    apply(&mut other, 3, held(4, "there/too", 30_000));
    apply(&mut other, 4, Command::from(Operation::Release { lease_id: LeaseId(3) }));
    apply(&mut other, 5, held(5, "there", 20_000));
    assert_eq!(machine.protect(&other), 2);
    assert_eq!(machine.protect(&other), 0, "once is enough");
    assert_eq!(machine.token_ceiling(), other.token_ceiling(), "the higher one of both");
    machine.check().expect("every invariant holds");
    let rows = machine.rows().collect::<Vec<_>>();
    let mut machine = Machine::from_rows(rows).expect("the rows are valid");
    let holds =
        |machine: &Machine, lease: u128| machine.lease(LeaseId(lease)) != LeaseView::Unknown;
    for (at_ms, name, is_free) in [
        (6, "there", false),
        (20_001, "there", false),
        (20_003, "there", true),
        (20_004, "there/too", false),
        (30_003, "there/too", true),
        (30_004, "free", true),
    ] {
        apply(&mut machine, at_ms, held(u128::from(100 + at_ms), name, 1_000));
        assert_eq!(holds(&machine, u128::from(100 + at_ms)), is_free, "{name} at {at_ms} ms");
    }
}

fn apply(machine: &mut Machine, at_ms: u64, command: Command) {
    let commands = vec![(LeaseTime(at_ms * 1_000), command)];
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
    machine.check().expect("every invariant holds");
}

#[test]
fn restore_restarts_ttl_of_held_leases() {
    let mut machine = Machine::new();
    apply(&mut machine, 0, held(1, "a", 10_000));
    // The backup is taken with one second left. The client may have renewed the lease since.
    apply(&mut machine, 9_000, Command::from(Operation::Advance));
    machine.restored(Token(0)).expect("there are tokens");
    machine.check().expect("every invariant holds");
    apply(&mut machine, 18_999, Command::from(Operation::Advance));
    assert!(matches!(machine.lease(LeaseId(1)), LeaseView::Held { .. }), "ten seconds from there");
    apply(&mut machine, 19_000, Command::from(Operation::Advance));
    assert!(matches!(machine.lease(LeaseId(1)), LeaseView::Ended(_)));
}

#[test]
fn restore_raises_revision_above_old_cluster() {
    let mut machine = Machine::new();
    apply(&mut machine, 0, held(1, "a", 10_000));
    let backup = machine.clone();
    machine.restored(Token(1_000)).expect("there are tokens");
    let first = machine.revision();
    assert_eq!(first.0, backup.revision().0 + 999);
    // Restores the backup a second time, above the tokens of the first restored cluster.
    let mut second = backup.clone();
    second.restored(Token(2_000)).expect("there are tokens");
    assert_eq!(second.revision().0, first.0 + 1_000, "nor is it one of the first restore");
}

#[test]
fn restore_keeps_only_auth_and_keep_records() {
    let mut machine = Machine::new();
    for key in ["removed/1", "keep/plan/1", "auth/1"] {
        let value = Some(RecordValue::new(b"text").expect("the value is valid"));
        let key = RecordKey::new(key).expect("the key is valid");
        apply(
            &mut machine,
            0,
            Command::from(Operation::PutRecord {
                key,
                value,
                precondition: RecordPrecondition::Absent,
            }),
        );
    }
    machine.restored(Token(0)).expect("there are tokens");
    let kept: Vec<&str> = machine.cluster_records("").map(|(key, _)| key.as_str()).collect();
    assert_eq!(kept, ["auth/1", "keep/plan/1"]);
}

#[test]
fn revisions_stay_exact_in_json_after_many_restores() {
    let mut machine = Machine::new();
    apply(&mut machine, 0, held(1, "a", 10_000));
    for number in 0..5 {
        let before = machine.revision();
        machine.restored(Token(7_000_000_000_000_000 + number)).expect("there are tokens");
        assert!((before.0 + 1..=TOKEN_MAX).contains(&machine.revision().0));
    }
}

#[test]
fn record_changes_are_listed_or_require_full_reload() {
    let put = |machine: &mut Machine, key: &str, text: Option<&[u8]>| {
        let value = text.map(|text| RecordValue::new(text).expect("the value is valid"));
        let key = RecordKey::new(key).expect("the key is valid");
        apply(
            machine,
            0,
            Command::from(Operation::PutRecord {
                key,
                value,
                precondition: RecordPrecondition::Anything,
            }),
        );
    };
    let changed = |machine: &Machine, seen| -> Option<Vec<String>> {
        Some(machine.records_changed_since(seen)?.map(ToString::to_string).collect())
    };
    let mut machine = Machine::new();
    for key in ["a", "b", "c"] {
        put(&mut machine, key, Some(b"1"));
    }
    let seen = machine.record_revision();
    put(&mut machine, "a", None);
    assert_eq!(changed(&machine, seen).expect("the changes are known"), ["a", "c"]);
    let from_rows = Machine::from_rows(machine.rows().collect::<Vec<_>>()).expect("valid rows");
    assert_eq!(changed(&from_rows, seen), None, "no row tells of a deletion");
    for _ in 0..255 {
        put(&mut machine, "d", Some(b"1"));
    }
    assert_eq!(changed(&machine, seen), None, "the reader is too far behind");
}

#[test]
fn import_rejects_duplicate_tombstone_or_tombstone_of_live_lease() {
    let rows = |machine: &Machine| machine.rows().collect::<Vec<(RowKey, Row)>>();
    let mut machine = Machine::new();
    apply(&mut machine, 0, held(1, "a", 10_000));
    let before = rows(&machine);
    apply(&mut machine, 1, Command::from(Operation::Release { lease_id: LeaseId(1) }));
    let after = rows(&machine);
    let ends =
        after.iter().find(|(key, _)| *key == RowKey::PlainTombstones(0)).expect("a chunk of ends");
    let with = |rows: Vec<_>, number| {
        [rows, vec![(RowKey::PlainTombstones(number), ends.1.clone())]].concat()
    };
    assert!(Machine::from_rows(after.clone()).is_ok());
    assert!(Machine::from_rows(with(before, 0)).is_err(), "the lease is still held");
    assert!(Machine::from_rows(with(after.clone(), 1)).is_err(), "a grant cannot end twice");
}

#[test]
fn import_rejects_two_holders_of_exclusive_lock() {
    let held_by = |lease, past| {
        let mut machine = Machine::new();
        for number in 0..past {
            apply(&mut machine, 0, held(100 + number, "b", 10_000));
            apply(
                &mut machine,
                0,
                Command::from(Operation::Release { lease_id: LeaseId(100 + number) }),
            );
        }
        apply(&mut machine, 0, held(lease, "a", 10_000));
        machine.rows().collect::<Vec<(RowKey, Row)>>()
    };
    let second = |rows: Vec<(RowKey, Row)>| {
        rows.into_iter().filter(|(key, _)| *key == RowKey::Lease(LeaseId(2))).collect()
    };
    let rejected = |rows: [Vec<_>; 2]| Machine::from_rows(rows.concat()).is_err();
    assert!(rejected([held_by(1, 0), second(held_by(2, 0))]), "under one token");
    assert!(rejected([held_by(1, 1), second(held_by(2, 0))]), "under two tokens");
}

/// Builds a transaction that applies `change` to a lock that is free or held with a payload.
fn change(name: &str, mutation: Mutation) -> Command {
    let name = LockName::new(name).expect("the name is valid");
    let ops = vec![TxnOp { name, precondition: Precondition::Anything, mutation }];
    Command::from(Txn::new(ops))
}

fn put(lease: u128, name: &str, ttl: NewTtl) -> Command {
    let owner = Owner::new("me").expect("the owner is valid");
    let payload = Payload::new(b"x").expect("the payload is valid");
    change(name, Mutation::Put(Put { lease_id: LeaseId(lease), owner, payload, ttl }))
}

/// One member is missing the write that extended the TTL.
#[test]
fn longer_ttl_on_diverged_member_blocks_lock() {
    let ms = |ms| NewTtl::Ms(PayloadTtl::new(ms).expect("the TTL is valid"));
    let mut machine = Machine::new();
    apply(&mut machine, 0, put(1, "job", ms(1_000)));
    let mut other = machine.clone();
    apply(&mut other, 0, change("job", Mutation::Write { payload: None, ttl: ms(60_000) }));
    assert_eq!(other.protect(&machine), 0, "the other state has the higher ceiling");
    assert_eq!(machine.protect(&other), 1);
    apply(&mut machine, 30_000, held(2, "job", 1_000));
    assert_eq!(machine.lease(LeaseId(2)), LeaseView::Unknown);
    apply(&mut machine, 60_001, held(3, "job", 1_000));
    assert_ne!(machine.lease(LeaseId(3)), LeaseView::Unknown);
}

fn remaining_ms(machine: &Machine, name: &str) -> Option<u64> {
    let name = LockName::new(name).expect("the name is valid");
    match machine.keys([&name].into_iter(), machine.now()).remove(0) {
        KeyView::Held { remaining_ms, .. } => remaining_ms,
        other => panic!("{name} is not held with a payload: {other:?}"),
    }
}

#[test]
fn restore_restarts_latest_ttl_of_key() {
    let ms = |ms| NewTtl::Ms(PayloadTtl::new(ms).expect("the TTL is valid"));
    let mut machine = Machine::new();
    apply(&mut machine, 0, put(1, "first", ms(10_000)));
    apply(&mut machine, 0, put(2, "written", ms(10_000)));
    apply(&mut machine, 0, put(3, "never", NewTtl::Never));
    apply(
        &mut machine,
        1_000,
        change("written", Mutation::Write { payload: None, ttl: ms(5_000) }),
    );
    apply(&mut machine, 4_000, Command::from(Operation::Advance));
    machine.restored(Token(0)).expect("there are tokens");
    machine.check().expect("every invariant holds");
    let found = ["first", "written", "never"].map(|name| remaining_ms(&machine, name));
    assert_eq!(found, [Some(10_000), Some(5_000), None]);
}

#[test]
fn latest_grant_time_ignores_wrong_clock_at_earlier_grant() {
    let mut machine = Machine::new();
    assert_eq!(machine.latest_grant_wall_ms(), None);
    for (wall_ms, command, latest_ms) in [
        (9_000, held(1, "a", 10_000), 9_000),
        (100, held(2, "b", 10_000), 100),
        (200, Command::from(Operation::Release { lease_id: LeaseId(2) }), 100),
    ] {
        let commands = vec![(LeaseTime(0), command)];
        machine.apply(&Entry { level: LEVEL, wall_ms, commands }).expect("the level is known");
        assert_eq!(machine.latest_grant_wall_ms(), Some(latest_ms));
    }
}
