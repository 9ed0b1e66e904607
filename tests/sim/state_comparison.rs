//! Tests that the leader finds a member whose state differs, at any load and distance, and that it
//! reports a member that it cannot compare.

use std::sync::Arc;
use std::time::Duration;

use oarlock_core::command::{Claims, Command, Operation};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_service::replicator::{ClusterStatus, Replicator as _};
use oarlock_service::rpc::alarm::Alarm;
use oarlock_storage::codec;

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS, waiting_acquire};

/// The time within which a difference must be reported.
const REPORT_MS_MAX: u64 = 30_000;

/// Under load, half of these leases are renewed every `RENEWAL_INTERVAL_MS`. That changes rows
/// faster than the simulated flusher writes them, so it never reaches a checkpoint on its own.
const LEASES: u64 = 100;
const RENEWAL_INTERVAL_MS: u64 = 25;

/// The lease that is damaged on the diverged member. It is not renewed.
const DAMAGED_LEASE: u64 = LEASES + 1;

type Rows = Vec<(RowKey, Row)>;

#[derive(Clone, Copy, PartialEq)]
enum Load {
    Idle,
    Full,
}

struct Scenario {
    fixture: Fixture,
    load: Load,
    leader: u64,
    follower: u64,
}

fn lock_of(lease: u64) -> LockName {
    LockName::new(&format!("lock/{lease}")).expect("the name is valid")
}

fn acquire(lease: u64) -> Command {
    let mut acquire = waiting_acquire(lease.into());
    if let Claims::One(claim) = &mut acquire.claims {
        claim.name = lock_of(lease);
    }
    acquire.into()
}

fn lose_lock(rows: &mut Rows) {
    let lost = [RowKey::Lock(lock_of(DAMAGED_LEASE)), RowKey::Lease(LeaseId(DAMAGED_LEASE.into()))];
    rows.retain(|(key, _)| !lost.contains(key));
}

/// Flips a bit in the owner of a lease. No counter changes, so only a hash of the rows reveals it.
fn change_owner(rows: &mut Rows) {
    let lease = RowKey::Lease(LeaseId(DAMAGED_LEASE.into()));
    let (_, row) = rows.iter_mut().find(|(key, _)| *key == lease).expect("the lease is held");
    let mut bytes = codec::encode(&*row);
    let owner_at =
        bytes.windows(6).position(|word| word == b"runner").expect("the row has an owner");
    bytes[owner_at] ^= 1;
    *row = codec::decode(&bytes).expect("the bytes decode");
}

impl Scenario {
    /// Starts a cluster in which all leases are held, and whose leader is `round_trip_ms` away from
    /// both followers.
    fn new(load: Load, round_trip_ms: u64) -> Self {
        let mut fixture = Fixture::new(&[]);
        // Snapshots make checkpoints too, which the members could have in common by chance.
        fixture.cluster.common.snapshot_log_entries = 1_000_000;
        assert!(
            fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()),
            "no node serves"
        );
        let leader = fixture.cluster.serving().expect("the node serves");
        let mut scenario = Self { fixture, load: Load::Idle, leader, follower: leader % 3 + 1 };

        scenario.propose((1..=DAMAGED_LEASE).map(acquire).collect());
        let are_held = |scenario: &Self| {
            let mut machines = scenario.fixture.cluster.machines();
            machines
                .all(|machine| machine.with(|state| state.totals().leases_held) == DAMAGED_LEASE)
        };
        assert!(scenario.runs_until(TIMEOUT_MS, are_held), "the locks are not granted");

        scenario.step(&Step::Distance { node: leader, delay_ms: round_trip_ms / 2 });
        scenario.load = load;
        scenario.runs_until(1_000, |_| false);
        scenario
    }

    fn step(&mut self, step: &Step) {
        self.fixture.cluster.step(HEALING, step);
    }

    fn propose(&self, commands: Vec<Command>) {
        let Some(leader) = self.fixture.cluster.serving() else { return };
        let process = self.fixture.cluster.process(leader);
        let replicator = Arc::clone(&process.replicator);
        process.handle.spawn(async move { replicator.propose_all(commands).await });
    }

    /// Runs under the load until the condition holds. Returns false after `ms`.
    fn runs_until(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) -> bool {
        (0..ms).any(|_| {
            self.fixture.cluster.tick();
            let now = self.fixture.cluster.now.ms();
            if self.load == Load::Full && now.is_multiple_of(RENEWAL_INTERVAL_MS) {
                let half = (1..=LEASES).filter(|lease| lease % 2 == now / RENEWAL_INTERVAL_MS % 2);
                let renew = |lease: u64| Operation::Renew { lease_id: LeaseId(lease.into()) };
                self.propose(half.map(|lease| renew(lease).into()).collect());
            }
            condition(self)
        })
    }

    fn status(&self, node: u64) -> ClusterStatus {
        let process = self.fixture.cluster.process(node);
        let _inside = process.handle.enter();
        process.replicator.status()
    }

    /// Restarts the follower from a snapshot that has valid checksums, but damaged rows.
    fn diverge(&mut self, damage: fn(&mut Rows)) {
        // A restart prefers the state store, unless the snapshot is newer.
        let node = self.follower;
        self.propose(vec![Operation::Advance.into()]);
        let is_store_behind = |scenario: &Self| {
            let machine = &scenario.fixture.cluster.process(node).machine;
            machine.sums().iter().all(|(key, _)| *key != machine.applied_hash_key())
        };
        assert!(self.runs_until(TIMEOUT_MS, is_store_behind));

        let machine = &self.fixture.cluster.process(node).machine;
        let (mut rows, position): (Rows, _) =
            machine.with_position(|state, position| (state.rows().collect(), position.clone()));
        damage(&mut rows);
        let snapshots = machine.snapshots();
        let writer =
            snapshots.begin(position, rows.len() as u64).expect("the snapshot file is created");
        snapshots
            .put(&writer.write_all(rows.into_iter()).expect("the write succeeds"))
            .expect("the snapshot is stored");

        self.step(&Step::Crash { node, survival: Survival::Everything, away_ms: 1 });
    }

    /// Asserts that the leader reports a follower with this damage, and no other member.
    fn assert_is_reported(&mut self, damage: fn(&mut Rows)) {
        self.diverge(damage);
        let is_reported =
            |scenario: &Self| !scenario.status(scenario.leader).different().is_empty();
        assert!(self.runs_until(REPORT_MS_MAX, is_reported), "the difference is not reported");
        assert_eq!(self.status(self.leader).different(), [self.follower]);
    }
}

#[test]
fn difference_is_reported_when_idle() {
    Scenario::new(Load::Idle, 0).assert_is_reported(change_owner);
}

#[test]
fn difference_is_reported_at_full_load() {
    Scenario::new(Load::Full, 0).assert_is_reported(change_owner);
}

#[test]
fn difference_is_reported_at_round_trip_of_250_ms() {
    for load in [Load::Idle, Load::Full] {
        Scenario::new(load, 250).assert_is_reported(change_owner);
    }
}

#[test]
fn member_that_lost_a_lock_grants_nothing_as_leader_even_without_checkpoints() {
    let mut scenario = Scenario::new(Load::Full, 250);
    // Without a state store, the member has no hash of its rows, as if its flusher were starved.
    scenario.fixture.cluster.hardware(scenario.follower).views.set_full(true, HEALING);
    scenario.assert_is_reported(lose_lock);
    let diverged = scenario.follower;

    // A transfer fails if its target is still catching up.
    scenario.runs_until(2_000, |_| false);
    scenario.step(&Step::Transfer { to: diverged });
    let is_elected = |scenario: &Scenario| scenario.status(diverged).leader_id == Some(diverged);
    assert!(scenario.runs_until(REPORT_MS_MAX, is_elected), "the transfer has failed");

    let has_handed_back = |scenario: &Scenario| {
        let Some(leader) = scenario.fixture.cluster.serving() else { return false };
        let process = scenario.fixture.cluster.process(leader);
        let _inside = process.handle.enter();
        let may_grant = !process.replicator.alarms().contains(&Alarm::StatesDiffer);
        assert!(leader != diverged || !may_grant, "the diverged member may grant locks");
        leader != diverged
    };
    assert!(
        scenario.runs_until(REPORT_MS_MAX, has_handed_back),
        "the diverged node remains the leader"
    );
}

#[test]
#[ignore = "slow: simulates a long time under load"]
fn comparison_of_healthy_members_stays_recent() {
    for (load, round_trip_ms) in [(Load::Idle, 0), (Load::Full, 250)] {
        let mut scenario = Scenario::new(load, round_trip_ms);
        let is_alarming = |scenario: &Scenario| {
            let status = scenario.status(scenario.leader);
            let is_old = status.comparison_age().is_none_or(|age| age > Duration::from_secs(15));
            is_old || !status.different().is_empty()
        };
        assert!(!scenario.runs_until(REPORT_MS_MAX, is_alarming), "at {round_trip_ms} ms");
        assert_eq!(scenario.status(scenario.follower).comparisons, None);
    }
}

#[test]
#[ignore = "slow: simulates a long time under load"]
fn leader_that_cannot_compare_a_member_reports_that_and_keeps_serving() {
    let mut scenario = Scenario::new(Load::Full, 0);
    let (leader, follower) = (scenario.leader, scenario.follower);
    // The follower still responds, with hashes that the leader has too.
    scenario.step(&Step::DiskStall { node: follower, is_stalled: true });

    let age_limit = Duration::from_secs(15);
    let is_old = |scenario: &Scenario| scenario.status(leader).comparison_age() > Some(age_limit);
    assert!(scenario.runs_until(REPORT_MS_MAX, is_old), "old hashes count as a new comparison");
    for voter in scenario.status(leader).comparisons.expect("the leader is unchanged") {
        assert_eq!(voter.age > Some(age_limit), voter.node_id == follower, "{voter:?}");
    }
    let process = scenario.fixture.cluster.process(leader);
    let _inside = process.handle.enter();
    assert_eq!(process.replicator.alarms(), []);
}
