//! Tests with thousands of waiters that a freeze blocks, too many for golden scripts. Other
//! requests skip blocked waiters, but only up to a bound.

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Wait};

fn name(text: &str) -> LockName {
    LockName::new(text).expect("the name is valid")
}

#[derive(Default)]
struct Cluster {
    machine: Machine,
    leases: u128,
}

impl Cluster {
    fn apply(&mut self, command: Command) -> Outcome {
        let commands = vec![(LeaseTime(1_000_000), command)];
        let applied = self.machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands });
        applied.expect("the level is known").outcomes.remove(0)
    }

    fn acquire(&mut self, names: &[LockName], mode: Mode, wait_ms: u64) -> (LeaseId, Outcome) {
        let first = LeaseId(self.leases + 1);
        let claims = names.iter().map(|name| {
            self.leases += 1;
            let (lease_id, lock_delay) = (LeaseId(self.leases), LockDelay::NONE);
            Claim { lease_id, name: name.clone(), mode, lock_delay }
        });
        let request = Acquire {
            claims: Claims::List(claims.collect()),
            owner: Owner::new("me").expect("the owner is valid"),
            lifetime: LeaseLifetime::Forever,
            wait: Wait::new(wait_ms).expect("the wait is valid"),
            grace: Grace::NONE,
            request_id: None,
            metadata: Metadata::default(),
            extras: None,
        };
        (first, self.apply(request.with_options(AcquireOptions::default()).into()))
    }

    /// Queues `size` multi-lock requests, each for `cold` and a separate `warm/` lock. Another
    /// client waits behind each request at its `warm/` lock.
    fn queue_requests(&mut self, size: usize) {
        self.acquire(&[name("cold")], Mode::Exclusive, 0);
        for number in 0..size {
            let own = name(&format!("warm/{number}"));
            self.acquire(&[name("cold"), own.clone()], Mode::Exclusive, 60_000);
            let (_, behind) = self.acquire(&[own], Mode::Exclusive, 60_000);
            assert!(matches!(behind, Outcome::Queued(_)), "{behind:?}");
        }
    }

    fn freeze(&mut self) -> LeaseId {
        let (freeze, outcome) = self.acquire(&[name("cold").of_freeze()], Mode::Shared, 0);
        assert!(matches!(outcome, Outcome::Granted(_)), "{outcome:?}");
        freeze
    }

    fn held(&self, size: usize) -> usize {
        let locks =
            (0..size).map(|number| self.machine.lock(&name(&format!("warm/{number}")), 0, 0));
        locks.filter(|lock| lock.holder_count == 1).count()
    }
}

#[test]
fn freeze_unblocks_all_waiters_behind_frozen_requests() {
    // The freeze itself re-evaluates 256 claims, and leaves any larger number to `Advance`.
    for (size, is_immediate) in [(1, true), (128, true), (129, false), (2_000, false)] {
        let mut cluster = Cluster::default();
        cluster.queue_requests(size);
        assert_eq!(cluster.held(size), 0);
        cluster.freeze();
        cluster.machine.check().expect("every invariant holds");
        assert!(cluster.held(size) < 10, "one command lets in a few");
        assert_eq!(cluster.held(size) > 0, is_immediate, "{size} requests");
        while cluster.machine.next_due().is_some_and(|due| due <= cluster.machine.now()) {
            cluster.apply(Operation::Advance.into());
        }
        assert_eq!(cluster.held(size), size);
        cluster.machine.check().expect("every invariant holds");
    }
}

#[test]
fn new_request_skips_bounded_number_of_frozen_waiters() {
    // A search checks 512 locks, and each waiter has two.
    for (size, bypass) in [(256, true), (257, false), (2_000, false)] {
        let mut cluster = Cluster::default();
        cluster.acquire(&[name("open")], Mode::Exclusive, 0);
        let freeze = cluster.freeze();
        for _ in 0..size {
            cluster.acquire(&[name("open"), name("cold")], Mode::Exclusive, 60_000);
        }
        cluster.apply(Operation::Release { lease_id: LeaseId(1) }.into());
        let (_, outcome) = cluster.acquire(&[name("open")], Mode::Exclusive, 60_000);
        assert_eq!(matches!(outcome, Outcome::Granted(_)), bypass, "{outcome:?}");
        cluster.machine.check().expect("every invariant holds");
        cluster.apply(Operation::Release { lease_id: freeze }.into());
        cluster.machine.check().expect("every invariant holds");
    }
}
