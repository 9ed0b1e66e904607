//! Compares the queries that use the overview index with a plain scan of the rows, in seeded runs
//! with evictions, freezes, paused queries and restored snapshots. Also bounds their effort.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, Failure, LEVEL, LeaseLifetime, Mode, Operation,
    ReportFailure,
};
use oarlock_core::history::{PastGrant, RunResult};
use oarlock_core::ids::{LeaseId, LockName, Owner, Reason, Token};
use oarlock_core::limits::Limits;
use oarlock_core::machine::Machine;
use oarlock_core::query::LockView;
use oarlock_core::query::last_runs::Run;
use oarlock_core::query::lock_summaries::{LockSummaries, LockSummary, SummarySearch};
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::overview::{Overview, OverviewParams, OverviewSearch, StateFilter};
use oarlock_core::query::overview_order::{SortColumn, SortOrder};
use oarlock_core::snapshot::{RowKey, RowValue};
use oarlock_core::time::{LeaseTime, LockDelay, Ttl, Wait};

use crate::generator::{CommandGenerator, SplitMix64, name};
use crate::seeds::selected_seeds;

/// The jobs have names between those of [`CommandGenerator`], which uses the rarer features.
const JOB_PREFIXES: [&str; 5] = ["pool-", "prod/a", "prod/db/", "tools/", "y"];
const QUERIED_PREFIXES: [&str; 8] = ["", "", "", "p", "prod/", "prod/db/1", "tools/", "none"];
const COLUMNS: [SortColumn; 6] = [
    SortColumn::Urgency,
    SortColumn::Urgency,
    SortColumn::Name,
    SortColumn::Age,
    SortColumn::QueueLength,
    SortColumn::LastRun,
];
const FILTERS: [StateFilter; 6] = [
    StateFilter::Held,
    StateFilter::Waiting,
    StateFilter::Frozen,
    StateFilter::Delayed,
    StateFilter::Failed,
    StateFilter::InUse,
];

/// Runs a search to its end. Returns its result and the number of calls.
fn complete<T>(mut step: impl FnMut() -> ControlFlow<T>) -> (T, usize) {
    let result = (1..100_000).find_map(|calls| Some((step().break_value()?, calls)));
    result.expect("the search makes progress")
}

fn overview(
    machine: &Machine,
    ranges: &[NameRange],
    params: &OverviewParams,
    at_most: usize,
) -> (Overview, usize) {
    let mut search = OverviewSearch::new(ranges.to_vec(), params.clone());
    complete(|| machine.search_overview(&mut search, at_most))
}

fn summaries(machine: &Machine, prefix: &str, locks_max: usize) -> LockSummaries {
    let mut search = SummarySearch::new(prefix.to_owned(), locks_max);
    complete(|| machine.search_summaries(&mut search, 200)).0
}

/// What a plain scan finds about one lock.
struct ScannedLock {
    view: LockView,
    is_frozen: bool,
    /// The oldest end first.
    ended: Vec<Run>,
    failed_holder: Option<Run>,
}

/// Reads every lock from the rows and from point lookups, without the index of `machine`.
fn scan(machine: &Machine, &limits: &Limits) -> BTreeMap<LockName, ScannedLock> {
    let mut ended: BTreeMap<LockName, Vec<PastGrant>> = BTreeMap::new();
    let mut ring = Vec::new();
    for (key, row) in machine.rows() {
        match (key, row.value) {
            (RowKey::Lock(name), _) => _ = ended.entry(name).or_default(),
            (RowKey::History(_), RowValue::History(grants)) => ring.extend(grants),
            (RowKey::Archive(name), RowValue::Archive(row)) => {
                let config = bincode::config::standard();
                let bytes = bincode::serde::encode_to_vec(row, config).expect("the row encodes");
                let row = bincode::serde::decode_from_slice::<(Token, _), _>(&bytes, config);
                ended.insert(name, row.expect("the row has a token and grants").0.1);
            }
            _ => {}
        }
    }
    for grant in ring {
        ended.entry(grant.name.clone()).or_default().push(grant);
    }
    ended.retain(|name, _| name.frozen().is_none());

    // No point lookup returns a failed holder, so it comes from a copy that has no index yet.
    let copy = Machine::from_rows_with_limits(machine.rows(), limits).expect("the rows are valid");
    let mut failed_holders = BTreeMap::new();
    for lock in summaries(&copy, "", usize::MAX).locks {
        failed_holders.insert(lock.name, lock.last_run.filter(|run| run.0.end.is_none()));
    }

    let scan_lock = |(name, grants): (LockName, Vec<PastGrant>)| {
        let lock = ScannedLock {
            view: machine.lock(&name, 1, usize::MAX),
            is_frozen: machine.is_frozen(&name, &AcquireOptions::default()),
            ended: grants.into_iter().map(Run).collect(),
            failed_holder: failed_holders.remove(&name).flatten(),
        };
        (name, lock)
    };
    ended.into_iter().map(scan_lock).collect()
}

impl ScannedLock {
    fn last_run(&self, includes_runs: bool) -> Option<&Run> {
        self.failed_holder.as_ref().or(self.ended.last()).filter(|_| includes_runs)
    }

    fn longest_wait_ms(&self) -> Option<u64> {
        self.view.waiters.iter().map(|waiter| waiter.waiting_ms).max()
    }

    fn has_clients(&self) -> bool {
        self.view.holder_count + self.view.queue_length > 0
    }

    fn matches(&self, params: &OverviewParams) -> bool {
        let last_run = self.last_run(params.includes_runs);
        let is_in_state = match params.state {
            None => true,
            Some(StateFilter::Held) => self.view.holder_count > 0,
            Some(StateFilter::Waiting) => self.view.queue_length > 0,
            Some(StateFilter::Frozen) => self.is_frozen,
            Some(StateFilter::Delayed) => self.view.closed_until.is_some(),
            Some(StateFilter::Failed) => last_run.is_some_and(|run| run.result().is_failure()),
            Some(StateFilter::InUse) => self.has_clients() || self.view.closed_until.is_some(),
        };
        is_in_state && self.view.name.as_str().contains(&params.find)
    }

    /// Returns a category and a number, by which locks are sorted. `index` is that in name order.
    fn rank(&self, params: &OverviewParams, index: usize) -> Option<(i8, i128)> {
        let last_run = self.last_run(params.includes_runs);
        let run_ms = last_run.map(|run| i128::from(run.wall_ms()));
        Some(match params.order.column {
            SortColumn::Name => (0, i128::try_from(index).expect("the index fits")),
            SortColumn::Age => (0, -i128::from(self.view.holders.first()?.granted_at.0)),
            SortColumn::QueueLength => (0, self.view.queue_length.into()),
            SortColumn::LastRun => (0, run_ms?),
            SortColumn::LastUse if self.has_clients() => (1, 0),
            SortColumn::LastUse => (0, run_ms.unwrap_or(0)),
            SortColumn::Urgency => match (self.longest_wait_ms(), last_run.map(Run::result)) {
                (Some(wait_ms), _) => (0, -i128::from(wait_ms)),
                _ if self.view.closed_until.is_some() => (1, 0),
                _ if self.view.holder_count > 0 => (2, 0),
                (_, Some(RunResult::Expired)) => (4, -run_ms?),
                (_, Some(result)) => (if result.is_failure() { 3 } else { 5 }, -run_ms?),
                (_, None) => (6, 0),
            },
        })
    }
}

/// Returns the matching locks in the order of `params`. `locks` are in name order.
fn sorted<'a>(locks: &[&'a ScannedLock], params: &OverviewParams) -> Vec<&'a ScannedLock> {
    let mut matches: Vec<_> = locks.iter().enumerate().filter(|it| it.1.matches(params)).collect();
    matches.sort_by_cached_key(|(index, lock)| match lock.rank(params, *index) {
        Some((category, number)) if params.order.is_descending => (false, -category, -number),
        Some((category, number)) => (false, category, number),
        None => (true, 0, 0),
    });
    matches.into_iter().map(|(_, lock)| *lock).collect()
}

fn assert_overview(
    actual: &Overview,
    scanned: &BTreeMap<LockName, ScannedLock>,
    ranges: &[NameRange],
    params: &OverviewParams,
) {
    let query = format!("{ranges:?} {params:?}");
    let mut locks: Vec<&ScannedLock> = scanned.values().collect();
    locks.retain(|lock| ranges.iter().any(|range| range.contains(lock.view.name.as_str())));
    locks.retain(|lock| params.includes_runs || lock.view.revision.is_some());
    let matches = sorted(&locks, params);

    let sum = |of: fn(&LockView) -> u64| locks.iter().map(|lock| of(&lock.view)).sum::<u64>();
    let counts = &actual.counts;
    assert_eq!(counts.held_count, sum(|view| view.holder_count.min(1)), "{query}");
    assert_eq!(counts.queue_count, sum(|view| view.queue_length.min(1)), "{query}");
    assert_eq!(counts.waiter_count, sum(|view| view.queue_length), "{query}");
    assert_eq!(counts.match_count, matches.len() as u64, "{query}");

    // Of equally long waits, that in the last range wins, and there that of the first name.
    let waits = locks.iter().filter_map(|lock| Some((&lock.view.name, lock.longest_wait_ms()?)));
    let longest = waits.rev().max_by_key(|(name, wait_ms)| {
        (*wait_ms, ranges.iter().position(|range| range.contains(name.as_str())))
    });
    let actual_longest = counts.longest_waiter.as_ref();
    let actual_longest = actual_longest.map(|(_, name, waiter)| (name, waiter.waiting_ms));
    assert_eq!(actual_longest, longest, "{query}");

    let page = matches.iter().skip(params.skip).take(params.limit);
    let page: Vec<_> = page.map(|it| (&it.view.name, it.last_run(params.includes_runs))).collect();
    let actual_page = actual.locks.iter().map(|it| (&it.name, actual.last_runs.get(&it.name)));
    assert_eq!(actual_page.collect::<Vec<_>>(), page, "{query}");
}

fn assert_summaries(
    machine: &Machine,
    scanned: &BTreeMap<LockName, ScannedLock>,
    prefix: &str,
    locks_max: usize,
) {
    let mut locks: Vec<&ScannedLock> = scanned.values().collect();
    locks.retain(|lock| lock.view.name.as_str().starts_with(prefix));
    let order = SortOrder { column: SortColumn::LastUse, is_descending: true };
    let params = OverviewParams { order, includes_runs: true, ..OverviewParams::default() };
    let mut kept = sorted(&locks, &params);
    kept.truncate(locks_max);
    kept.sort_by_key(|lock| &lock.view.name);

    let actual = summaries(machine, prefix, locks_max);
    assert_eq!((actual.locks.len(), actual.is_truncated), (kept.len(), locks.len() > locks_max));
    for (LockSummary { name, last_run, success_wall_ms, .. }, lock) in actual.locks.iter().zip(kept)
    {
        let success = lock.ended.iter().rfind(|run| run.result() == RunResult::Released);
        assert_eq!(
            (name, last_run.as_ref(), *success_wall_ms),
            (&lock.view.name, lock.last_run(true), success.map(Run::wall_ms)),
            "the first {locks_max} under `{prefix}`"
        );
    }
}

fn acquire(lease_id: LeaseId, lock: &str, lifetime: LeaseLifetime, delay_ms: u64) -> Command {
    let lock_delay = LockDelay::new(delay_ms).expect("the delay is valid");
    let claim = Claim { lease_id, name: name(lock), mode: Mode::Exclusive, lock_delay };
    let owner = Owner::new("ci").expect("the owner is valid");
    let wait = Wait::new(600_000).expect("the wait is valid");
    Acquire { wait, ..Acquire::new(Claims::One(claim), owner, lifetime) }.into()
}

fn fail(lease_id: LeaseId, keeps_locks: bool) -> Command {
    let reason = Reason::new("exit code 1").expect("the reason is valid");
    let lease_ids = vec![lease_id];
    Operation::from(ReportFailure { lease_ids, failure: Failure::Failed, reason, keeps_locks })
        .into()
}

/// A state machine with many jobs.
struct Cluster {
    machine: Machine,
    clients: CommandGenerator,
    rng: SplitMix64,
    job_leases: Vec<LeaseId>,
    lease_count: u128,
}

impl Cluster {
    fn new(seed: u64, &limits: &Limits) -> Self {
        Self {
            machine: Machine::with_limits(limits),
            clients: CommandGenerator::new(seed),
            rng: SplitMix64(!seed),
            job_leases: Vec::new(),
            lease_count: 0,
        }
    }

    fn apply(&mut self, command: Command) {
        // Waits are shown in milliseconds. The wall clock sometimes goes back, and often stands still.
        let now_ms = self.clients.now.0 / 1_000;
        let wall_ms = now_ms / 100 + self.rng.below(3);
        let commands = vec![(LeaseTime(now_ms * 1_000), command)];
        self.machine.apply(&Entry { level: LEVEL, wall_ms, commands }).expect("the level is known");
    }

    fn start_job(&mut self, lock: &str, lifetime: LeaseLifetime) -> LeaseId {
        self.lease_count += 1;
        let lease_id =
            LeaseId(self.lease_count.wrapping_mul(0x2545_f491_4f6c_dd1d_9e37_79b9_7f4a_7c15));
        let delay_ms = self.rng.pick(&[0, 3_000]);
        self.apply(acquire(lease_id, lock, lifetime, delay_ms));
        lease_id
    }

    fn step(&mut self) {
        match self.rng.below(16) {
            0..2 => {
                for (_, command) in self.clients.commands(LEVEL) {
                    self.apply(command);
                }
            }
            2..10 => {
                let lock = format!("{}{}", self.rng.pick(&JOB_PREFIXES), self.rng.below(150));
                let ttl = Ttl::new(self.rng.pick(&[2_000, 600_000])).expect("the TTL is valid");
                let lease_id = self.start_job(&lock, LeaseLifetime::Ttl(ttl));
                self.job_leases.push(lease_id);
            }
            _ if self.job_leases.is_empty() => {}
            kind => {
                let index = self.rng.below(self.job_leases.len() as u64);
                let lease_id =
                    self.job_leases.swap_remove(usize::try_from(index).expect("it fits"));
                let keeps_lock = self.rng.one_in(4);
                let release = Operation::Release { lease_id }.into();
                self.apply(if kind < 12 { fail(lease_id, keeps_lock) } else { release });
            }
        }
    }

    fn random_query(&mut self) -> (Vec<NameRange>, OverviewParams) {
        let rng = &mut self.rng;
        let prefix = |text: &str| NameRange::Prefix(text.to_owned());
        let mut find = "";
        let mut ranges = vec![prefix(rng.pick(&QUERIED_PREFIXES))];
        if rng.one_in(4) {
            // The view of a caller with a few permissions. The word is in no owner and no reason.
            ranges = vec![NameRange::Lock(name("prod")), prefix("prod/"), prefix("tools/1")];
            find = rng.pick(&["", "", "db/"]);
        }
        let params = OverviewParams {
            find: find.to_owned(),
            state: rng.one_in(2).then(|| rng.pick(&FILTERS)),
            order: SortOrder { column: rng.pick(&COLUMNS), is_descending: rng.one_in(2) },
            skip: rng.pick(&[0, 0, 3, 70]),
            limit: rng.pick(&[0, 1, 10, 50, 1_000]),
            includes_runs: !rng.one_in(4),
        };
        (ranges, params)
    }
}

fn run(seed: u64) {
    let limits = Limits {
        history_max: SplitMix64(seed).pick(&[8, 100, 100, 400]),
        tombstones_per_chunk: 8,
        archived_bytes_max: 90_000,
        detailed_locks_max: 20,
        ..Limits::default()
    };
    let mut cluster = Cluster::new(seed, &limits);
    if seed.is_multiple_of(2) {
        for _ in 0..300 {
            cluster.start_job("prod/crowded", LeaseLifetime::Forever);
        }
    }

    for round in 0..50 {
        // A query that overlaps with commands has no single right result, but must leave a valid index.
        let (ranges, params) = cluster.random_query();
        let mut overlapping = OverviewSearch::new(ranges, params);
        let step_count = if round == 0 { 1_200 } else { cluster.rng.pick(&[1, 3, 10, 100]) };
        for step in 0..step_count {
            cluster.step();
            if step < 10 && round % 3 == 0 {
                let _ = cluster.machine.search_overview(&mut overlapping, 100);
            }
        }

        let scanned = scan(&cluster.machine, &limits);
        for _ in 0..4 {
            let (ranges, params) = cluster.random_query();
            let mut search = OverviewSearch::new(ranges.clone(), params.clone());
            let at_most = cluster.rng.pick(&[7, 100, usize::MAX]);
            let early = (0..3)
                .find_map(|_| cluster.machine.search_overview(&mut search, at_most).break_value());

            // The node installs a snapshot, possibly during the query.
            if cluster.rng.one_in(30) {
                let restored = Machine::from_rows_with_limits(cluster.machine.rows(), limits);
                cluster.machine = restored.expect("the rows are valid");
            }
            let finish = || complete(|| cluster.machine.search_overview(&mut search, at_most)).0;
            assert_overview(&early.unwrap_or_else(finish), &scanned, &ranges, &params);
        }
        let prefix = cluster.rng.pick(&QUERIED_PREFIXES);
        assert_summaries(&cluster.machine, &scanned, prefix, cluster.rng.pick(&[5, 250, 5_000]));
    }
}

#[test]
fn overview_index_matches_plain_scan() {
    for seed in selected_seeds().unwrap_or(1..7) {
        // The test harness shows this line only if the run fails.
        println!("to reproduce: OARLOCK_SEEDS={seed}");
        run(seed);
    }
}

#[test]
fn overview_index_spares_later_queries_the_unrelated_locks() {
    // A third of the locks each are held, finished and failed, in the ring or in the archive.
    let mut cluster = Cluster::new(1, &Limits { history_max: 4_096, ..Limits::default() });
    for number in 0..18_000 {
        let lock = format!("team-{}/{:x}", number % 3, cluster.rng.below(u64::MAX));
        cluster.clients.now = cluster.clients.now.plus_ms(100);
        let lease_id = cluster.start_job(&lock, LeaseLifetime::Forever);
        match cluster.rng.below(3) {
            0 => cluster.apply(Operation::Release { lease_id }.into()),
            1 => cluster.apply(fail(lease_id, false)),
            _ => {}
        }
    }

    let first = OverviewParams { limit: 5, includes_runs: true, ..OverviewParams::default() };
    let (_, first_calls) =
        overview(&cluster.machine, &[NameRange::Prefix(String::new())], &first, 500);
    assert!(first_calls > 50, "{first_calls} calls");

    let states = FILTERS.map(Some).into_iter().chain([None]);
    for (state, column) in states.flat_map(|state| COLUMNS.map(|column| (state, column))) {
        for (prefix, is_descending) in [("", false), ("", true), ("team-1/", true)] {
            let lock = format!("team-1/{:x}", cluster.rng.below(u64::MAX));
            cluster.start_job(&lock, LeaseLifetime::Forever);

            let order = SortOrder { column, is_descending };
            let params = OverviewParams { state, order, ..first.clone() };
            let ranges = [NameRange::Prefix(prefix.to_owned())];
            let (_, calls) = overview(&cluster.machine, &ranges, &params, 500);
            assert!(calls <= 4, "{calls} calls for `{prefix}` with {params:?}");
        }
    }
}

#[test]
fn overview_without_runs_reads_no_history() {
    // No lock is in the table. Half of the past ones are in the ring, and half in the archive.
    let mut cluster = Cluster::new(1, &Limits { history_max: 2_048, ..Limits::default() });
    for number in 0..4_000 {
        let lease_id = cluster.start_job(&format!("redis/0/{number}"), LeaseLifetime::Forever);
        cluster.apply(Operation::Release { lease_id }.into());
    }

    let ranges = [NameRange::Prefix("redis/0/".to_owned())];
    let params = OverviewParams { state: Some(StateFilter::InUse), ..OverviewParams::default() };
    let count_keys = || {
        let (found, calls) = overview(&cluster.machine, &ranges, &params, 10);
        (found.counts.match_count, calls)
    };
    assert_eq!(count_keys(), (0, 1));

    // A query with runs adds the ring to the index.
    let with_runs = OverviewParams { includes_runs: true, ..OverviewParams::default() };
    assert_eq!(overview(&cluster.machine, &ranges, &with_runs, 500).0.counts.match_count, 4_000);
    assert_eq!(count_keys(), (0, 1));
}
