//! Tests that jobs keep their last runs beside floods of names that are used once.

use std::collections::BTreeMap;

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, ForceTarget, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Reason};
use oarlock_core::limits::{HISTORY_MAX, Limits, TOMBSTONES_PER_CHUNK};
use oarlock_core::machine::Machine;
use oarlock_core::query::lock_summaries::{LockSummary, SummarySearch};
use oarlock_core::snapshot::RowKey;
use oarlock_core::time::{LeaseTime, LockDelay};

const JOBS: usize = 10_000;
const TEAMS: usize = 30;
/// More names than the archive has capacity for.
const FLOOD: usize = 160_000;
/// How long a lock in the archive counts as a part of a burst.
const BURST_MS: u64 = 600_000;

type Naming = fn(usize) -> String;

struct Cluster {
    machine: Machine,
    wall_ms: u64,
}

impl Cluster {
    fn new(&limits: &Limits) -> Self {
        Self { machine: Machine::with_limits(limits), wall_ms: 0 }
    }

    /// Has a ring of 8 grants, and an archive of about 100 locks.
    fn small() -> Self {
        Self::new(&Limits {
            history_max: 8,
            tombstones_per_chunk: 1,
            archived_bytes_max: 34_000,
            ..Limits::default()
        })
    }

    fn run(&mut self, name: &str, metadata: &Metadata, succeeds: bool) {
        let name = LockName::new(name).expect("the name is valid");
        let lease_id = LeaseId(self.machine.token_ceiling().0.into());
        let lock_delay = LockDelay::NONE;
        let claim = Claim { lease_id, name: name.clone(), mode: Mode::Exclusive, lock_delay };
        let owner = Owner::new("runner-7").expect("the owner is valid");
        let acquire = Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever);
        let acquire = Command::from(Acquire { metadata: metadata.clone(), ..acquire });

        let end = if succeeds {
            Operation::Release { lease_id }
        } else {
            let reason = Reason::new("the job hangs").expect("the reason is valid");
            let target = ForceTarget::All;
            Operation::ForceRelease { name, target, reason, lock_delay: Some(lock_delay) }
        };
        let commands = vec![(LeaseTime(1), acquire), (LeaseTime(1), end.into())];
        let entry = Entry { level: LEVEL, wall_ms: self.wall_ms, commands };
        self.machine.apply(&entry).expect("the level is known");
    }

    fn run_all(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            self.run(&name, &Metadata::default(), true);
        }
    }

    /// Moves all earlier grants out of a ring of this size.
    fn flush_ring(&mut self, size: usize) {
        self.run_all((0..size).map(|_| "busy/lock".to_owned()));
    }

    fn summaries(&self, prefix: &str) -> BTreeMap<String, LockSummary> {
        let mut search = SummarySearch::new(prefix.to_owned(), usize::MAX);
        let summaries = self.machine.search_summaries(&mut search, usize::MAX).break_value();
        let locks = summaries.expect("the search has no limit").locks;
        locks.into_iter().map(|lock| (lock.name.to_string(), lock)).collect()
    }

    fn take_archive_writes(&mut self) -> usize {
        let changes = self.machine.take_changes();
        changes.iter().filter(|(key, _)| matches!(key, RowKey::Archive(_))).count()
    }
}

fn uuid(number: usize) -> String {
    format!("{:036x}", (number as u128).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

/// Uses several floods in turn, of which the first has no prefix.
fn floods<const COUNT: usize>(number: usize) -> String {
    match number % COUNT {
        0 => format!("order-{}", uuid(number)),
        1 => format!("f1/{}/x", uuid(number)),
        prefix => format!("f{prefix}/{}", uuid(number)),
    }
}

/// Each job succeeds and then fails, between floods that fill the archive.
fn assert_jobs_survive(job: Naming, flood: Naming, flood_metadata: &Metadata) {
    let metadata = Metadata::default().with("command", &"x".repeat(150)).expect("it is valid");
    let mut cluster = Cluster::new(&Limits::default());
    for (round, succeeds) in [true, false].into_iter().enumerate() {
        for number in 0..JOBS {
            cluster.run(&job(number), &metadata, succeeds);
        }
        for number in round * FLOOD..(round + 1) * FLOOD {
            cluster.run(&flood(number), flood_metadata, true);
        }
        cluster.wall_ms += BURST_MS;
    }
    cluster.flush_ring(HISTORY_MAX + TOMBSTONES_PER_CHUNK);
    assert_eq!(cluster.machine.check(), Ok(()));

    let summaries = cluster.summaries("");
    assert!(!summaries.contains_key(&flood(0)), "the flood must have filled the archive");
    for name in (0..JOBS).map(job) {
        let summary = summaries.get(&name).unwrap_or_else(|| panic!("{name} has vanished"));
        assert!(summary.last_run.as_ref().is_some_and(|run| run.result().is_failure()), "{name}");
        assert_eq!(summary.success_wall_ms, Some(0), "{name}");
    }
}

#[test]
#[ignore = "slow: fills an archive of the real size"]
fn jobs_of_thirty_teams_survive_eleven_floods() {
    let job = |number| format!("team-{}/job-{number}", number % TEAMS);
    assert_jobs_survive(job, floods::<11>, &Metadata::default());
}

#[test]
#[ignore = "slow: fills an archive of the real size"]
fn jobs_under_one_prefix_survive_eight_floods() {
    let job = |number| format!("teams/team-{}/job-{number}", number % TEAMS);
    assert_jobs_survive(job, floods::<8>, &Metadata::default());
}

#[test]
#[ignore = "slow: fills an archive of the real size"]
fn jobs_of_unequal_teams_survive_flood_of_single_names() {
    let job = |number: usize| format!("team-{}/job-{number}", (number + 2).ilog2());
    assert_jobs_survive(job, |number| format!("{}/x", uuid(number)), &Metadata::default());
}

#[test]
#[ignore = "slow: fills an archive of the real size"]
fn nested_jobs_survive_flood_with_large_metadata() {
    let job = |number| format!("org/eu/cron/team-{}/job-{number}", number % TEAMS);
    let flood = |number: usize| format!("org/eu/ci/{}/{number}", number / 3);
    let metadata = Metadata::default().with("log", &"x".repeat(4_000)).expect("it is valid");
    assert_jobs_survive(job, flood, &metadata);
}

#[test]
fn burst_writes_no_rows_and_its_last_locks_are_archived_afterwards() {
    let mut cluster = Cluster::small();
    let name = |number: usize| format!("ci/{}/{number:04}", number % 4);
    cluster.run_all((0..200).map(name));
    cluster.take_archive_writes();
    cluster.wall_ms += BURST_MS - 1;
    cluster.run_all((200..1_000).map(name));
    assert_eq!(cluster.take_archive_writes(), 0);

    cluster.flush_ring(8);
    let summaries = cluster.summaries("ci/");
    assert!((992..1_000).all(|number| summaries.contains_key(&name(number))));
    assert!(!summaries.contains_key(&name(0)));
}

#[test]
fn job_right_after_burst_is_archived_when_ordinary_use_turns_the_ring() {
    let mut cluster = Cluster::small();
    cluster.run_all((0..200).map(|number| format!("app/imports/order-{number}")));
    cluster.run_all(["app/imports/nightly".to_owned()]);

    cluster.wall_ms += BURST_MS;
    cluster.run_all((0..20).map(|_| "app/worker".to_owned()));
    assert!(cluster.summaries("app/").contains_key("app/imports/nightly"));
}

#[test]
fn slower_flood_replaces_oldest_locks() {
    let mut cluster = Cluster::small();
    let name = |number: usize| format!("ci/{number:04}");
    for number in 0..300 {
        cluster.run_all([name(number)]);
        cluster.wall_ms += 10_000;
    }
    let summaries = cluster.summaries("ci/");
    assert!(summaries.into_keys().eq((191..300).map(name)));
}

#[test]
fn new_prefix_gets_its_share_beside_slow_flood_of_plain_names() {
    let mut cluster = Cluster::small();
    let mut flood = (0..).map(|number: usize| format!("order-{number}"));
    for job in ["db/schema", "team/job-1", "team/job-2"] {
        cluster.run_all([job.to_owned()]);
        for name in flood.by_ref().take(200) {
            cluster.run_all([name]);
            cluster.wall_ms += 10_000;
        }
    }
    assert_eq!((cluster.summaries("db/").len(), cluster.summaries("team/").len()), (1, 2));
}

#[test]
fn new_prefix_gets_its_share_during_burst_of_single_names() {
    let mut cluster = Cluster::small();
    let mut flood = (0..).map(|number: usize| format!("{number}/x"));
    cluster.run_all(flood.by_ref().take(200));
    for number in 0..20 {
        cluster.run_all([format!("team/job-{number}")]);
        cluster.run_all(flood.by_ref().take(50));
    }
    assert_eq!(cluster.summaries("team/").len(), 20);
}

#[test]
fn truncated_summaries_omit_free_locks_with_oldest_runs() {
    let mut cluster = Cluster::small();
    for name in ["team/b", "team/a", "team/d", "team/z", "team/c"] {
        cluster.wall_ms += 1_000;
        cluster.run_all([name.to_owned()]);
    }
    cluster.flush_ring(8);

    let mut search = SummarySearch::new("team/".to_owned(), 3);
    let summaries = cluster.machine.search_summaries(&mut search, usize::MAX).break_value();
    let summaries = summaries.expect("the search has no limit");
    let names: Vec<&str> = summaries.locks.iter().map(|lock| lock.name.as_str()).collect();
    assert_eq!((names, summaries.is_truncated), (vec!["team/c", "team/d", "team/z"], true));
}

#[test]
fn job_that_keeps_failing_keeps_last_success() {
    let mut cluster = Cluster::new(&Limits { history_max: 256, ..Limits::default() });
    for number in 0..2_000 {
        cluster.wall_ms = number;
        cluster.run("job", &Metadata::default(), number <= 500);
    }
    assert_eq!(cluster.summaries("job")["job"].success_wall_ms, Some(500));
}
