//! Property tests that compare the state machine with the reference model.
//!
//! Both apply the same random commands. After every command their outcomes, events and query
//! results must be equal. The commands use few lock names, ids and request profiles, so that they
//! often conflict, and the limits are small, so that they reach the rejections. Named holders and
//! ticks have a separate model in `named`.
//!
//! The seed is fixed, so runs are reproducible. Set `PROPTEST_RNG_SEED` for other sequences and
//! `PROPTEST_CASES` for more of them.

mod reference_model;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{
    self, Account, Acquire, AcquireMany, AcquireWithOptions, Chargeable, Claim, Command, Entry,
    ForceTarget, HandOver, LEVEL, LEVEL_OF_TERMS, LEVEL_OF_WAITER_REMOVAL, LeaseLifetime, Message,
    Mode, Mutation, NewTtl, OpenSession, Precondition, Put, RecordPrecondition, Txn,
};
use oarlock_core::event::EventKind;
use oarlock_core::history::HistoryPage;
use oarlock_core::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Payload, Permits, Reason, RecordKey,
    RecordValue, RequestId, Revision, SessionId, Token, Value, WaiterId,
};
use oarlock_core::limits::Limits;
use oarlock_core::machine::{ApplyResult, Machine, UnknownLevelError};
use oarlock_core::outcome::Outcome;
use oarlock_core::query::LockView;
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, MaxHold, MinHold, PayloadTtl, Ttl, Wait};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestCaseResult, TestRunner};

use reference_model::ReferenceModel;

const NAMES: [&str; 3] = ["a", "b", "b/c"];
/// The lock names and prefixes that freezes cover.
const COVERED: [&str; 3] = ["/", "b/", "a"];
/// A generated lease id is an offset back from the most recently issued id. See
/// [`resolve_lease_ids`].
const LEASE_IDS: u128 = 14;
const SESSION_IDS: u128 = 4;
const REQUEST_IDS: u128 = 12;

fn small_limits() -> Limits {
    Limits {
        queue_length_max: 2,
        holders_max: 2,
        leases_max: 6,
        sessions_max: 2,
        leases_per_session_max: 3,
        values_max: 1,
        payloads_bytes_max: 4,
        records_max: 2,
        history_max: 5,
        archived_locks_max: 2,
        archived_per_lock_max: 2,
        deadlock_walk_max: 10_000,
        expiries_per_advance_max: 3,
        expiries_per_command_max: 2,
        grants_per_advance_max: 2,
        grants_per_command_max: 1,
        ends_per_grant: 2,
        freezes_max: 2,
        builds_waiting_max: 2,
        builds_max: 1,
        build_kept_ms: 1_200,
        thawed_per_advance_max: 2,
        forced_per_command_max: 1,
        detached_per_command_max: 2,
        answers_max: 5,
        answers_max_below_level_7: 4,
        answer_kept_ms: 1_500,
        recent_ends_max: 6,
        answers_per_chunk: 2,
        chunks_forgotten_per_advance_max: 1,
        token_max: 12,
    }
}

fn freeze_name(index: usize) -> LockName {
    LockName::new(COVERED[index % COVERED.len()]).expect("a valid name").of_freeze()
}

fn lock_name(index: usize) -> LockName {
    LockName::new(NAMES[index % NAMES.len()]).expect("a valid name")
}

/// Builds an acquire from one of a few profiles, so that random duplicates are likely. The profile
/// determines everything except the ids and the wait.
fn acquire(profile: u8, id: u128, request: Option<u128>, wait_ms: u64) -> Command {
    let number = u64::from(profile);
    let term = match profile % 5 {
        0 | 1 => LeaseLifetime::Ttl(Ttl::new(200 + 100 * number).expect("a valid TTL")),
        2 => LeaseLifetime::Forever,
        _ => LeaseLifetime::Session(SessionId(u128::from(profile / 9))),
    };
    let metadata: BTreeMap<String, String> =
        (0..number % 2).map(|_| ("profile".to_string(), profile.to_string())).collect();
    Command::Acquire(Acquire {
        lease_id: LeaseId(id),
        name: lock_name(usize::from(profile)),
        owner: Owner::new(&format!("owner-{}", profile % 2)).expect("a valid owner"),
        mode: match profile {
            // Two different permit limits on the same lock, so that they conflict.
            12.. => Mode::Permits(permits(1 + number % 2, 2 + number / 15)),
            _ if profile % 4 < 2 => Mode::Shared,
            _ => Mode::Exclusive,
        },
        term,
        wait: Wait::new(wait_ms).expect("a valid wait"),
        grace: Grace::new(150 * (number % 3)).expect("a valid grace"),
        request_id: request.map(RequestId),
        metadata: Metadata::try_from(metadata).expect("valid metadata"),
        lock_delay: LockDelay::new(if number % 4 == 3 { 250 } else { 0 })
            .expect("a valid lock-delay"),
    })
}

fn permits(count: u64, limit: u64) -> Permits {
    Permits::new(count, limit).expect("valid permits")
}

fn any_acquire() -> impl Strategy<Value = Command> {
    let wait = prop_oneof![Just(0), Just(300), Just(2_000)];
    let request = prop::option::of(0..REQUEST_IDS);
    // Most requests with an id derive their profile from it, so that they look like retries.
    let profile = prop_oneof![3 => 0..12_u8, 1 => 12..18_u8];
    (profile, 0..LEASE_IDS, request, wait, 0..4_u8).prop_map(|(any, id, request, wait, stray)| {
        let usual = request.and_then(|request| u8::try_from(request).ok());
        let profile = if stray == 0 { any } else { usual.unwrap_or(any) };
        acquire(profile, id, request, wait)
    })
}

/// Uses so few sessions and locks that a session often reacquires its own lock.
fn any_reacquire() -> impl Strategy<Value = Command> {
    let profile = prop_oneof![Just(3_u8), Just(8_u8)];
    (profile, 2..LEASE_IDS).prop_map(|(profile, id)| acquire(profile, id, None, 0))
}

fn any_open() -> impl Strategy<Value = Command> {
    let request = prop::option::of(0..REQUEST_IDS);
    (0..SESSION_IDS, request, 0..2_u64).prop_map(|(id, request, kind)| {
        Command::OpenSession(OpenSession {
            session_id: SessionId(id),
            owner: Owner::new("worker").expect("a valid owner"),
            ttl: Ttl::new(400 + 400 * kind).expect("a valid TTL"),
            request_id: request.map(RequestId),
            metadata: Metadata::default(),
        })
    })
}

fn any_force() -> impl Strategy<Value = Command> {
    let delay = prop_oneof![1 => Just(None), 3 => Just(Some(0)), 1 => Just(Some(300))];
    let name = prop_oneof![
        3 => (0..NAMES.len()).prop_map(lock_name),
        1 => (0..COVERED.len()).prop_map(freeze_name),
    ];
    (name, prop::option::of(1..16_u64), delay).prop_map(|(name, token, delay)| {
        Command::ForceRelease {
            name,
            target: token.map_or(ForceTarget::All, |token| ForceTarget::Token(Token(token))),
            reason: Reason::new("test").expect("a valid reason"),
            lock_delay: delay.map(|ms| LockDelay::new(ms).expect("a valid lock-delay")),
        }
    })
}

fn any_many() -> impl Strategy<Value = Command> {
    let wait = prop_oneof![Just(0), Just(2_000)];
    let request = prop::option::of(0..REQUEST_IDS);
    (0..12_u8, 0..NAMES.len(), 1..4_usize, request, wait).prop_map(
        |(profile, first, count, request, wait_ms)| {
            let Command::Acquire(one) = acquire(profile, 0, request, wait_ms) else {
                unreachable!("an acquire")
            };
            // The last lock may be listed twice, which is rejected.
            let claims = (0..count).map(|index| Claim {
                lease_id: LeaseId(0),
                name: lock_name((first + index.min(usize::from(profile % 5))) % NAMES.len()),
                mode: if index == 0 { one.mode } else { Mode::Shared },
                lock_delay: one.lock_delay,
            });
            Command::AcquireMany(AcquireMany {
                claims: claims.collect(),
                owner: one.owner,
                term: one.term,
                wait: one.wait,
                grace: one.grace,
                request_id: one.request_id,
                metadata: one.metadata,
            })
        },
    )
}

/// Uses few build numbers, so that one build often supersedes another.
fn any_options() -> impl Strategy<Value = AcquireOptions> {
    let hold = (prop::option::weighted(0.2, Just(1_000)), prop::option::weighted(0.2, Just(400)));
    let build = prop::option::weighted(0.5, 1..4_u64);
    let passes = prop_oneof![
        4 => Just(None),
        1 => (0..4_u128).prop_map(|id| Some(FreezeBypass::Under(LeaseId(id)))),
        1 => Just(Some(FreezeBypass::All(Reason::new("urgent").expect("a reason")))),
    ];
    (hold, build, prop_oneof![2 => Just(0_u8), 1 => 1..3_u8], prop::bool::weighted(0.3), passes)
        .prop_map(|((max, min), build, priority, is_any, passes)| AcquireOptions {
            max_hold: max.map(|ms| MaxHold::new(ms).expect("a maximum")),
            min_hold: min.map(|ms| MinHold::new(ms).expect("a minimum")),
            build: build.filter(|_| !is_any),
            priority: priority.try_into().expect("a priority"),
            is_any,
            passes: passes.map(Box::new),
            except: Vec::new(),
        })
}

fn any_acquire_as() -> impl Strategy<Value = Command> {
    (any_many(), any_options(), 0..8_u8).prop_map(|(many, terms, stray)| {
        let Command::AcquireMany(mut request) = many else { unreachable!("several locks") };
        // Pools and builds require the exclusive mode, and a build requires a single lock. One
        // request in eight is left unadjusted.
        if stray > 0 && (terms.is_any || terms.build.is_some()) {
            request.claims.iter_mut().for_each(|claim| claim.mode = Mode::Exclusive);
        }
        if stray > 0 && terms.build.is_some() {
            request.claims.truncate(1);
        }
        Command::AcquireWithOptions(Box::new(AcquireWithOptions { request, terms }))
    })
}

fn any_freeze() -> impl Strategy<Value = Command> {
    let except = prop::option::weighted(0.3, 0..NAMES.len());
    let max = prop::option::weighted(0.5, Just(1_000));
    (0..COVERED.len(), 0..3_u8, except, max).prop_map(|(covered, profile, except, max)| {
        let Command::Acquire(one) = acquire(profile, 0, None, 0) else {
            unreachable!("an acquire")
        };
        let claim = Claim {
            lease_id: LeaseId(0),
            name: freeze_name(covered),
            mode: Mode::Shared,
            lock_delay: LockDelay::NONE,
        };
        let request = AcquireMany {
            claims: vec![claim],
            owner: one.owner,
            term: one.term,
            wait: one.wait,
            grace: one.grace,
            request_id: None,
            metadata: one.metadata,
        };
        let terms = AcquireOptions {
            max_hold: max.map(|ms| MaxHold::new(ms).expect("a maximum")),
            except: except.map(lock_name).into_iter().collect(),
            ..AcquireOptions::default()
        };
        Command::AcquireWithOptions(Box::new(AcquireWithOptions { request, terms }))
    })
}

fn any_hand_over() -> impl Strategy<Value = Command> {
    let request = prop::option::of(0..REQUEST_IDS);
    (0..12_u8, 0..4_u128, request).prop_map(|(profile, lease, request)| {
        let Command::Acquire(one) = acquire(profile, 0, request, 0) else {
            unreachable!("an acquire")
        };
        Command::HandOver(HandOver {
            lease_id: LeaseId(lease),
            new_lease_id: LeaseId(0),
            owner: one.owner,
            term: one.term,
            request_id: one.request_id,
            metadata: one.metadata,
        })
    })
}

fn any_value() -> impl Strategy<Value = Command> {
    let value = prop::option::of(0..3_u8);
    (0..NAMES.len(), 0..6_u128, value).prop_map(|(name, lease, value)| Command::SetValue {
        name: lock_name(name),
        lease_id: LeaseId(lease),
        value: value.map(|number| Value::new(&number.to_string()).expect("a valid value")),
    })
}

/// Uses few, short payloads, so that equal payloads are common.
fn any_payload() -> impl Strategy<Value = Payload> {
    (0..4_usize).prop_map(|length| Payload::new(&b"xyz"[..length]).expect("a valid payload"))
}

fn any_new_ttl() -> impl Strategy<Value = NewTtl> {
    prop_oneof![
        1 => Just(NewTtl::Keep),
        1 => Just(NewTtl::Never),
        2 => (1..900_u64).prop_map(|ms| NewTtl::Ms(PayloadTtl::new(ms).expect("a valid TTL"))),
    ]
}

fn any_expect() -> impl Strategy<Value = Precondition> {
    let seen = (1..12_u64, 0..4_u32);
    prop_oneof![
        4 => Just(Precondition::Anything),
        2 => Just(Precondition::Free),
        2 => Just(Precondition::Held),
        1 => any_payload().prop_map(Precondition::Is),
        1 => any_payload().prop_map(Precondition::IsNot),
        1 => seen.prop_map(|(token, version)| Precondition::Seen { token: Token(token), version }),
        1 => Just(Precondition::Other),
    ]
}

fn any_change() -> impl Strategy<Value = Mutation> {
    let put = (0..LEASE_IDS, 0..2_u8, any_payload(), any_new_ttl());
    let put = put.prop_map(|(id, owner, payload, ttl)| {
        let owner = Owner::new(&format!("owner-{owner}")).expect("a valid owner");
        Mutation::Put(Put { lease_id: LeaseId(id), owner, payload, ttl })
    });
    let write = (prop::option::of(any_payload()), any_new_ttl());
    prop_oneof![
        1 => Just(Mutation::Nothing),
        5 => put,
        2 => write.prop_map(|(payload, ttl)| Mutation::Write { payload, ttl }),
        2 => Just(Mutation::Release),
    ]
}

fn any_transact() -> impl Strategy<Value = Command> {
    let steps = prop::collection::vec((any_expect(), any_change()), 0..4);
    let message = (any_payload(), any_payload());
    let message = message.prop_map(|(channel, text)| Message { channel, text });
    let messages = prop::collection::vec(message, 0..2);
    // The operations use consecutive locks. Some transactions list a lock twice, which is rejected.
    (steps, messages, 0..NAMES.len(), 0..9_usize).prop_map(|(steps, messages, first, twice)| {
        let step = |(index, (expect, change)): (usize, _)| command::TxnOp {
            name: lock_name(first + if index == twice { 0 } else { index }),
            expect,
            change,
        };
        let steps = steps.into_iter().enumerate().map(step).collect();
        Command::Transact(Txn { steps, messages })
    })
}

const KEYS: [&str; 4] = ["a", "b", "b/c", "c"];

fn any_record() -> impl Strategy<Value = Command> {
    let value = prop::option::of(0..9_u8);
    let expected = prop_oneof![
        2 => Just(RecordPrecondition::Anything),
        2 => Just(RecordPrecondition::Absent),
        3 => (0..9_u64).prop_map(|revision| RecordPrecondition::At(Revision(revision))),
    ];
    (0..KEYS.len(), value, expected).prop_map(|(key, value, expected)| Command::PutRecord {
        key: RecordKey::new(KEYS[key]).expect("a valid key"),
        value: value.map(|byte| RecordValue::new(&[byte]).expect("a valid record")),
        expected,
    })
}

fn any_command() -> impl Strategy<Value = Command> {
    let lease = || (0..LEASE_IDS).prop_map(LeaseId);
    let session = || (0..SESSION_IDS).prop_map(SessionId);
    prop_oneof![
        14 => any_acquire(),
        6 => any_reacquire(),
        3 => lease().prop_map(|lease_id| Command::Release { lease_id }),
        3 => lease().prop_map(|lease_id| Command::Renew { lease_id }),
        2 => lease().prop_map(|lease_id| Command::Attach { lease_id }),
        2 => lease().prop_map(|lease_id| Command::Detach { lease_id }),
        1 => Just(Command::DetachAll),
        1 => Just(Command::Advance),
        1 => any_force(),
        2 => any_many(),
        4 => any_acquire_as(),
        2 => any_freeze(),
        3 => any_hand_over(),
        4 => any_value(),
        2 => any_record(),
        8 => any_transact(),
        1 => (0..NAMES.len()).prop_map(|name| Command::DeleteValue { name: lock_name(name) }),
        3 => any_open(),
        1 => session().prop_map(|session_id| Command::RenewSession { session_id }),
        1 => session().prop_map(|session_id| Command::CloseSession { session_id }),
    ]
}

/// Replaces the generated offsets with real lease ids. Most acquires get a new id, and most other
/// commands refer to a recent lease. Independent random ids would rarely match.
fn resolve_lease_ids(mut command: Command, issued: &mut Vec<LeaseId>) -> Command {
    let newest = |number: u128| {
        let back = usize::try_from(number).ok()?;
        issued.len().checked_sub(back + 1).and_then(|index| issued.get(index)).copied()
    };
    match &mut command {
        Command::Acquire(acquire) => {
            let known = newest(acquire.lease_id.0).filter(|_| acquire.lease_id.0 < 2);
            let fresh = LeaseId(LEASE_IDS + issued.len() as u128);
            acquire.lease_id = known.unwrap_or(fresh);
            if known.is_none() {
                issued.push(fresh);
            }
        }
        Command::AcquireMany(many) => {
            for claim in &mut many.claims {
                claim.lease_id = LeaseId(LEASE_IDS + issued.len() as u128);
                issued.push(claim.lease_id);
            }
        }
        Command::AcquireWithOptions(acquire) => {
            if let Some(FreezeBypass::Under(lease_id)) = acquire.terms.passes.as_deref_mut() {
                *lease_id = newest(lease_id.0).unwrap_or(*lease_id);
            }
            for claim in &mut acquire.request.claims {
                claim.lease_id = LeaseId(LEASE_IDS + issued.len() as u128);
                issued.push(claim.lease_id);
            }
        }
        Command::HandOver(hand_over) => {
            hand_over.lease_id = newest(hand_over.lease_id.0).unwrap_or(hand_over.lease_id);
            hand_over.new_lease_id = LeaseId(LEASE_IDS + issued.len() as u128);
            issued.push(hand_over.new_lease_id);
        }
        Command::Transact(transact) => {
            for step in &mut transact.steps {
                if let Mutation::Put(put) = &mut step.change {
                    let known = issued.last().copied().filter(|_| put.lease_id.0 == 0);
                    let fresh = LeaseId(LEASE_IDS + issued.len() as u128);
                    put.lease_id = known.unwrap_or(fresh);
                    if known.is_none() {
                        issued.push(fresh);
                    }
                }
            }
        }
        Command::Attach { lease_id }
        | Command::Detach { lease_id }
        | Command::Renew { lease_id }
        | Command::Release { lease_id }
        | Command::SetValue { lease_id, .. } => *lease_id = newest(lease_id.0).unwrap_or(*lease_id),
        Command::Advance
        | Command::DetachAll
        | Command::AcquireExtended(_)
        | Command::HandOverTo(_)
        | Command::TransactAs(_)
        | Command::RenewHolder(_)
        | Command::ReleaseHolder(_)
        | Command::HolderRequest(_)
        | Command::AcquireOnce(_)
        | Command::Edit(_)
        | Command::ForceRelease { .. }
        | Command::OpenSession(_)
        | Command::RenewSession { .. }
        | Command::CloseSession { .. }
        | Command::DeleteValue { .. }
        | Command::PutRecord { .. }
        | Command::Charged(_) => {}
    }
    command
}

fn any_account() -> impl Strategy<Value = Option<Account>> {
    let quota = || prop::option::weighted(0.8, 0..4_u32);
    let account = (0..2_u128, quota(), quota()).prop_map(|(id, leases_max, sessions_max)| {
        Account { id: AccountId(id), leases_max, sessions_max }
    });
    prop::option::weighted(0.3, account)
}

/// One generated command. Its timestamp may be earlier than the previous one. `begins_entry` starts
/// a new log entry with it, and `flushes` takes the dirty rows after it.
#[derive(Debug, Clone)]
struct Step {
    command: Command,
    level: u16,
    at: LeaseTime,
    begins_entry: bool,
    flushes: bool,
}

fn any_steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    let delta_us = prop_oneof![
        6 => 0..60_000_i64,
        2 => 60_000..400_000_i64,
        1 => 400_000..2_500_000_i64,
        1 => -50_000..0_i64,
    ];
    let step = (any_command(), any_account(), delta_us, any::<bool>(), any::<bool>());
    // Each sequence upgrades from an older feature level to the latest, usually right at the start.
    let rises = (1..LEVEL, prop_oneof![2 => Just(0), 1 => 0..max]);
    (prop::collection::vec(step, 1..max), rises).prop_map(|(steps, (from, rises_at))| {
        let mut now_us = 1_000_000_u64;
        let mut issued = Vec::new();
        let step = |(index, (command, account, delta_us, begins_entry, flushes))| {
            now_us = now_us.saturating_add_signed(delta_us);
            let command = resolve_lease_ids(command, &mut issued);
            let command = match account {
                Some(account) => command.charged_to(account),
                None => command,
            };
            let level = if index < rises_at { from } else { LEVEL };
            // An entry never contains a command that its feature level does not support.
            let is_unknown = level < LEVEL_OF_TERMS && has_options(&command);
            let command = if is_unknown { Command::Advance } else { command };
            let begins_entry = begins_entry || index == rises_at;
            Step { command, level, at: LeaseTime(now_us), begins_entry, flushes }
        };
        steps.into_iter().enumerate().map(step).collect()
    })
}

fn has_options(command: &Command) -> bool {
    match command {
        Command::AcquireWithOptions(_) => true,
        Command::Charged(charged) => matches!(charged.request, Chargeable::AcquireWithOptions(_)),
        _ => false,
    }
}

fn config(cases: u32) -> ProptestConfig {
    let default = ProptestConfig::default();
    let chosen = |name: &str| std::env::var_os(name).is_some();
    ProptestConfig {
        cases: if chosen("PROPTEST_CASES") { default.cases } else { cases },
        rng_seed: if chosen("PROPTEST_RNG_SEED") { default.rng_seed } else { RngSeed::Fixed(7400) },
        failure_persistence: None,
        ..default
    }
}

fn any_steps_with_removals(max: usize) -> impl Strategy<Value = Vec<Step>> {
    prop_oneof![any_steps(max), any_steps(max).prop_map(with_waiter_removals)]
}

/// Follows each attach and detach with a removal of that waiter from every lock, of which at most
/// one has it.
fn with_waiter_removals(steps: Vec<Step>) -> Vec<Step> {
    let mut all = Vec::new();
    for step in steps {
        all.push(step.clone());
        let (Command::Attach { lease_id } | Command::Detach { lease_id }) = step.command else {
            continue;
        };
        if step.level >= LEVEL_OF_WAITER_REMOVAL {
            all.extend((0..NAMES.len()).map(|name| Step {
                command: Command::ForceRelease {
                    name: lock_name(name),
                    target: ForceTarget::Waiter(WaiterId::of(lease_id)),
                    reason: Reason::new("test").expect("a valid reason"),
                    lock_delay: None,
                },
                ..step.clone()
            }));
        }
    }
    all
}

/// Builds one log entry, at the feature level of the first step.
fn entry(steps: &[Step]) -> Entry {
    let commands = steps.iter().map(|step| (step.at, step.command.clone())).collect();
    let level = steps.first().map_or(LEVEL, |step| step.level);
    Entry { level, wall_ms: 1_700_000_000_000, commands }
}

fn store(stored: &mut BTreeMap<RowKey, Row>, machine: &mut Machine) {
    for (key, row) in machine.take_changes() {
        match row {
            Some(row) => stored.insert(key, row),
            None => stored.remove(&key),
        };
    }
}

/// Runs an incremental query until it completes.
fn complete<T>(mut part: impl FnMut() -> ControlFlow<T>) -> T {
    loop {
        if let ControlFlow::Break(complete) = part() {
            return complete;
        }
    }
}

fn history(machine: &Machine, name: &LockName, before: Option<Token>, limit: usize) -> HistoryPage {
    let mut search = HistorySearch::new(name.clone(), before, limit);
    complete(|| machine.search_history(&mut search, 1))
}

fn assert_same_views(machine: &Machine, model: &ReferenceModel) -> TestCaseResult {
    for index in 0..NAMES.len() {
        let name = lock_name(index);
        prop_assert_eq!(machine.lock(&name, 9, 9), model.lock(&name, 9, 9));
        prop_assert_eq!(machine.lock(&name, 1, 1), model.lock(&name, 1, 1));
        prop_assert_eq!(machine.value(&name), model.value(&name));
        prop_assert_eq!(
            machine.keys([&name].into_iter(), machine.now()).remove(0),
            model.key(&name)
        );
        prop_assert_eq!(history(machine, &name, None, 9), model.history(&name, None, 9));
        let before = Some(Token(5));
        prop_assert_eq!(history(machine, &name, before, 1), model.history(&name, before, 1));
        for token in 0..=small_limits().token_max {
            let mut search = TokenSearch::new(Token(token));
            let found = complete(|| machine.search_token(&mut search, 1));
            prop_assert_eq!(found, model.grant_of_token(Token(token)));
            let fenced = machine.fence(&name, Token(token)).ok();
            prop_assert_eq!(fenced, model.fence(&name, Token(token)));
        }
    }
    let mut listing = PageBuilder::new("", None, 9);
    let listed = complete(|| machine.list_locks(&mut listing, 1)).locks;
    let expected: Vec<_> = (0..NAMES.len())
        .map(|index| LockView { value: None, ..model.lock(&lock_name(index), 10, 10) })
        .filter(|view| view.revision.is_some())
        .collect();
    let keys: Vec<_> =
        expected.iter().map(|view| (view.name.clone(), model.key(&view.name))).collect();
    let mut listing = PageBuilder::new("", None, 9);
    prop_assert_eq!(complete(|| machine.list_keys(&mut listing, 1)).keys, keys);
    prop_assert_eq!(listed, expected);
    for id in 0..LEASE_IDS + 240 {
        prop_assert_eq!(machine.lease(LeaseId(id)), model.lease(LeaseId(id)));
    }
    for id in 0..SESSION_IDS {
        prop_assert_eq!(machine.session(SessionId(id)), model.session(SessionId(id)));
    }
    prop_assert_eq!(machine.freezes(""), model.freezes());
    prop_assert!(machine.cluster_records("").eq(model.records("")));
    prop_assert!(machine.cluster_records("b").eq(model.records("b")));
    prop_assert_eq!(machine.totals(), model.totals());
    prop_assert_eq!(machine.next_due(), model.next_due());
    prop_assert_eq!(machine.has_pending(), model.has_pending());
    Ok(())
}

proptest! {
    #![proptest_config(config(2_000))]

    #[test]
    fn state_machine_matches_reference_model(steps in any_steps_with_removals(80)) {
        let mut machine = Machine::with_limits(small_limits());
        let mut model = ReferenceModel::new(small_limits());
        let mut stored = BTreeMap::new();
        store(&mut stored, &mut machine);
        for step in &steps {
            let entry = entry(std::slice::from_ref(step));
            let applied = machine.apply(&entry).expect("a known level");
            let (outcome, events) = model.apply((entry.level, entry.wall_ms), step.at, &step.command);
            prop_assert_eq!(applied, ApplyResult { outcomes: vec![outcome], events });
            prop_assert_eq!(machine.check(), Ok(()));
            assert_same_views(&machine, &model)?;
            if step.flushes {
                store(&mut stored, &mut machine);
                prop_assert!(machine.rows().eq(stored.clone()), "the flushed rows differ from the state");
            }
        }
    }
}

proptest! {
    #![proptest_config(config(1_000))]

    #[test]
    fn batching_commands_into_entries_changes_no_result(steps in any_steps_with_removals(80)) {
        let mut one_by_one = Machine::with_limits(small_limits());
        let mut expected = ApplyResult::default();
        for step in &steps {
            let applied = one_by_one.apply(&entry(std::slice::from_ref(step))).expect("known");
            expected.outcomes.extend(applied.outcomes);
            expected.events.extend(applied.events);
        }
        let mut grouped = Machine::with_limits(small_limits());
        let mut found = ApplyResult::default();
        for group in steps.chunk_by(|_, next| !next.begins_entry) {
            let applied = grouped.apply(&entry(group)).expect("known");
            found.outcomes.extend(applied.outcomes);
            found.events.extend(applied.events);
        }
        prop_assert_eq!(found, expected);
        prop_assert!(grouped.rows().eq(one_by_one.rows()));
    }

    #[test]
    fn state_machine_rebuilt_from_rows_matches_original(steps in any_steps_with_removals(80)) {
        let mut machine = Machine::with_limits(small_limits());
        let mut restored = Machine::with_limits(small_limits());
        for step in &steps {
            let entry = entry(std::slice::from_ref(step));
            prop_assert_eq!(restored.apply(&entry), machine.apply(&entry));
            prop_assert!(restored.rows().eq(machine.rows()));
            if step.flushes {
                let rows: Vec<(RowKey, Row)> = machine.rows().collect();
                // A state store may return its rows in any order.
                let again = Machine::from_rows_with_limits(rows.into_iter().rev(), small_limits());
                restored = again.expect("valid rows");
                prop_assert_eq!(restored.check(), Ok(()));
                prop_assert_eq!(restored.take_changes(), vec![]);
            }
        }
    }
}

const SEQUENCES: u32 = 3_000;

/// Checks the coverage of the generator: the comparison proves nothing about a case that no
/// sequence reaches.
#[test]
fn random_commands_cover_rejections_and_end_reasons() {
    let mut runner = TestRunner::new(config(SEQUENCES));
    let mut rejections = BTreeSet::new();
    let mut ends = BTreeSet::new();
    let mut opened = BTreeSet::new();
    for _ in 0..SEQUENCES {
        let steps = any_steps(80).new_tree(&mut runner).expect("a sequence").current();
        for level in 1..=LEVEL {
            opened.extend(opened_by_force(&steps, level).map(|opens| (level, opens)));
        }
        let mut machine = Machine::with_limits(small_limits());
        let applied = machine.apply(&entry(&steps)).expect("a known level");
        rejections.extend(applied.outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Rejected(rejection) => {
                // Keep only the variant name, because the details differ.
                format!("{rejection:?}").split([' ', '(']).next().map(str::to_string)
            }
            _ => None,
        }));
        ends.extend(applied.events.iter().filter_map(|event| match &event.kind {
            EventKind::Ended { ended, .. } => Some(ended.how),
            _ => None,
        }));
    }
    assert_eq!(rejections.len(), 29, "a rejection is never generated: {rejections:?}");
    assert_eq!(ends.len(), 10, "an end reason is never generated: {ends:?}");
    let all = (1..=LEVEL).flat_map(|level| [(level, false), (level, true)]);
    let all = all.filter(|at| *at != (1, true));
    let message = "a closed lock is forced at each level, and opens from level 2 on";
    assert_eq!(opened, all.collect(), "{message}");
}

/// Replays the steps at `level`. For the force releases that found a lock in lock-delay without
/// holders, returns the distinct results: `true` if the delay was cleared.
fn opened_by_force(steps: &[Step], level: u16) -> impl Iterator<Item = bool> {
    let mut machine = Machine::with_limits(small_limits());
    let mut seen = BTreeSet::new();
    for step in steps {
        let closed = |machine: &Machine, name: &LockName| {
            let view = machine.lock(name, 0, 0);
            view.holder_count == 0 && view.closed_until > Some(step.at.max(view.now))
        };
        let forced = match &step.command {
            Command::ForceRelease { name, .. } if closed(&machine, name) => Some(name),
            _ => None,
        };
        let commands = vec![(step.at, step.command.clone())];
        machine.apply(&Entry { level, wall_ms: 0, commands }).expect("a known level");
        seen.extend(forced.map(|name| !closed(&machine, name)));
    }
    seen.into_iter()
}

#[test]
fn entry_of_unknown_feature_level_is_rejected() {
    let mut machine = Machine::new();
    for found in [0, LEVEL + 1] {
        let commands = vec![(LeaseTime(5), Command::Advance)];
        let result = machine.apply(&Entry { level: found, wall_ms: 0, commands });
        assert_eq!(result, Err(UnknownLevelError { found, known: LEVEL }));
    }
    assert!(machine.rows().eq(Machine::new().rows()));
}

#[test]
fn maximum_timestamp_preserves_invariants() {
    let mut machine = Machine::new();
    let steps = [
        (u64::MAX - 1, acquire(0, 1, Some(1), 2_000)),
        (u64::MAX, acquire(0, 2, None, 2_000)),
        (u64::MAX, acquire(2, 3, None, 2_000)),
        (0, Command::DetachAll),
        (u64::MAX, Command::Renew { lease_id: LeaseId(1) }),
        (u64::MAX, Command::Release { lease_id: LeaseId(2) }),
    ];
    for (at, command) in steps {
        let entry = Entry { level: LEVEL, wall_ms: 0, commands: vec![(LeaseTime(at), command)] };
        machine.apply(&entry).expect("a known level");
        assert_eq!(machine.check(), Ok(()));
    }
}
