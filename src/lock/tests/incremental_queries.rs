//! Tests that incremental queries pause within a crowded lock and within the archive, and that the
//! pauses do not change their results. A read of keys cannot pause, and lists fewer holders instead.

use std::fmt::Debug;
use std::ops::ControlFlow;

use oarlock_core::acquire_options::{AcquireOptions, Priority};
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Owner, Token};
use oarlock_core::limits::Limits;
use oarlock_core::machine::Machine;
use oarlock_core::query::KeyView;
use oarlock_core::query::history_search::TokenSearch;
use oarlock_core::query::lock_summaries::SummarySearch;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::overview::{OverviewParams, OverviewSearch};
use oarlock_core::query::recent_grants::RecentSearch;
use oarlock_core::time::{LockDelay, Wait};

fn apply(machine: &mut Machine, command: Command) {
    let commands = vec![(machine.now().plus_ms(1), command)];
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
}

/// Builds a waiting acquire whose lease id and owner have this number.
fn acquire(number: u128, name: &str, mode: Mode) -> Acquire {
    let name = LockName::new(name).expect("the name is valid");
    let claim = Claim { lease_id: LeaseId(number), name, mode, lock_delay: LockDelay::NONE };
    let owner = Owner::new(&format!("Client-{number}.")).expect("the owner is valid");
    let wait = Wait::new(60_000).expect("the wait is valid");
    Acquire { wait, ..Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever) }
}

fn release(machine: &mut Machine, number: u128) {
    apply(machine, Operation::Release { lease_id: LeaseId(number) }.into());
}

/// Returns a state with one lock, which has the holders 1 to 300 and the waiters 301 to 600. The
/// oldest waiter is the last in the queue.
fn crowded_lock() -> Machine {
    let mut machine = Machine::new();
    for number in 1..=300 {
        apply(&mut machine, acquire(number, "crowded", Mode::Shared).into());
    }
    apply(&mut machine, acquire(301, "crowded", Mode::Exclusive).into());
    for number in 302..=600 {
        let priority = Priority::try_from(1).expect("the priority is valid");
        let options = AcquireOptions { priority, ..AcquireOptions::default() };
        apply(
            &mut machine,
            acquire(number, "crowded", Mode::Exclusive).with_options(options).into(),
        );
    }
    machine
}

fn overview_of(find: &str) -> OverviewSearch {
    let params = OverviewParams { find: find.to_owned(), limit: 10, ..OverviewParams::default() };
    OverviewSearch::new(vec![NameRange::Prefix(String::new())], params)
}

/// Runs a search in unlimited and in small steps. Returns the common result and the number of steps.
fn in_steps<S, T: Debug + PartialEq>(
    machine: &Machine,
    start: impl Fn() -> S,
    step: fn(&Machine, &mut S, usize) -> ControlFlow<T>,
) -> (T, usize) {
    // Each search gets a copy, so that the second one does not find the index of the first.
    let copy = machine.clone();
    let mut search = start();
    let whole = (0..3).find_map(|_| step(&copy, &mut search, usize::MAX).break_value());
    let whole = whole.expect("each phase takes one call");
    let copy = machine.clone();
    let mut search = start();
    for steps in 1..10_000 {
        if let ControlFlow::Break(result) = step(&copy, &mut search, 10) {
            assert_eq!(result, whole);
            return (whole, steps);
        }
    }
    panic!("the search makes no progress");
}

#[test]
fn overview_pauses_within_a_crowded_lock() {
    let machine = crowded_lock();
    for (find, match_count) in [("", 1), ("crowd client-300. client-600.", 1), ("client-601.", 0)] {
        let (overview, steps) = in_steps(&machine, || overview_of(find), Machine::search_overview);
        assert!(steps >= 30, "{steps} steps for `{find}`");
        assert_eq!((overview.counts.match_count, overview.counts.waiter_count), (match_count, 300));
        let (_, _, longest) = overview.counts.longest_waiter.expect("a client waits");
        assert_eq!((longest.owner.as_str(), longest.position), ("Client-301.", 300));
    }
}

#[test]
fn overview_reports_a_waiter_although_the_oldest_left_during_a_pause() {
    let mut machine = crowded_lock();
    release(&mut machine, 301);
    let mut search = overview_of("");
    assert!(machine.search_overview(&mut search, 10).is_continue());

    release(&mut machine, 302);
    let overview = machine.search_overview(&mut search, usize::MAX).break_value();
    let (_, _, longest) =
        overview.and_then(|all| all.counts.longest_waiter).expect("a client waits");
    assert_eq!(longest.owner.as_str(), "Client-303.");
}

#[test]
fn searches_pause_within_the_archive() {
    let limits = Limits { history_max: 4, tombstones_per_chunk: 2, ..Limits::default() };
    let mut machine = Machine::with_limits(limits);
    for number in 1..=200 {
        apply(&mut machine, acquire(number, &format!("job-{number}"), Mode::Exclusive).into());
        release(&mut machine, number);
    }

    let start = || SummarySearch::new("job-".to_owned(), 1_000);
    let (summaries, steps) = in_steps(&machine, start, Machine::search_summaries);
    assert_eq!(summaries.locks.iter().filter_map(|lock| lock.success_wall_ms).count(), 200);
    assert!(steps >= 20, "{steps} steps");

    let params = OverviewParams { includes_runs: true, limit: 5, ..OverviewParams::default() };
    let start = || OverviewSearch::new(vec![NameRange::Prefix("job-".to_owned())], params.clone());
    let (overview, steps) = in_steps(&machine, start, Machine::search_overview);
    assert_eq!((overview.counts.match_count, overview.last_runs.len()), (200, 5));
    assert!(steps >= 4, "{steps} steps");

    let start = || RecentSearch::new(NameRange::Prefix("job-".to_owned()), 0, 50, usize::MAX);
    let (recent, steps) = in_steps(&machine, start, Machine::search_recent);
    assert!(
        recent.has_more && recent.grants.iter().map(|grant| grant.token.0).eq((151..=200).rev())
    );
    assert!(steps >= 20, "{steps} steps");

    let (grant, steps) =
        in_steps(&machine, || TokenSearch::ended(Token(99)), Machine::search_token);
    assert_eq!(grant.map(|grant| grant.name.to_string()).as_deref(), Some("job-99"));
    assert!(steps >= 10, "{steps} steps");
}

#[test]
fn read_of_many_keys_lists_fewer_holders_and_counts_all() {
    let machine = crowded_lock();
    let name = LockName::new("crowded").expect("the name is valid");
    for (key_count, listed) in [(1, 10), (256, 10), (1_536, 1), (3_000, 1)] {
        for view in machine.keys(std::iter::repeat_n(&name, key_count), machine.now()) {
            let KeyView::Other(lock) = view else { panic!("expected holders, got {view:?}") };
            assert_eq!((lock.holders.len(), lock.holder_count), (listed, 300), "{key_count} keys");
        }
    }
}
