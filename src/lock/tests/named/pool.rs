//! Compares requests for multiple locks of a pool with a reference model that tracks only holders
//! and waiters.

use oarlock_core::ids::LeaseId;
use oarlock_core::query::LeaseView;

use super::{SMALL_RETENTION, STEPS, for_each_seed};
use crate::script_syntax::parse;

const POOL: [&str; 4] = ["a", "b", "c", "d"];

/// A waiting pool request. Its leases have consecutive ids.
struct Waiter {
    first_id: u64,
    locks: Vec<&'static str>,
    count: usize,
}

#[derive(Default)]
struct Pool {
    held: Vec<(u64, &'static str)>,
    waiters: Vec<Waiter>,
}

impl Pool {
    /// Grants each request that is first in the queues of enough free locks.
    fn grant_waiters(&mut self) {
        let mut index = 0;
        while let Some(waiter) = self.waiters.get(index) {
            let is_ready = |lock: &&&str| {
                self.held.iter().all(|(_, held)| held != *lock)
                    && self.waiters[..index].iter().all(|ahead| !ahead.locks.contains(lock))
            };
            let ready: Vec<&str> = waiter.locks.iter().filter(is_ready).copied().collect();
            if ready.len() < waiter.count {
                index += 1;
            } else {
                self.held.extend((waiter.first_id..).zip(ready).take(waiter.count));
                self.waiters.remove(index);
            }
        }
    }
}

#[test]
fn state_machine_agrees_with_reference_model_of_pool() {
    for_each_seed(&format!("{SMALL_RETENTION} grants_per_command_max=128"), |script| {
        let mut pool = Pool::default();
        for _ in 0..STEPS {
            let locks: Vec<&str> = POOL.into_iter().filter(|_| script.below(4) > 0).collect();
            if locks.len() >= 2 && pool.waiters.len() < 4 && script.below(3) == 0 {
                let count = if locks.len() > 2 && script.below(3) == 0 { 3 } else { 2 };
                let first_id = script.last_id + 1;
                let claims: Vec<String> =
                    locks.iter().map(|lock| format!("{lock}:{}", script.new_id())).collect();
                script.run_line(&format!(
                    "with {} any=yes count={count} ttl=none wait=1h grace=5m",
                    claims.join(" ")
                ));
                pool.waiters.push(Waiter { first_id, locks, count });
            } else if !pool.held.is_empty() {
                pool.held.rotate_left(usize::from(script.below(2) == 0));
                let (id, _) = pool.held.remove(0);
                // Claim the lease first, because releasing an unclaimed lease would end its entire
                // request.
                script.run_line(&format!("renew {id}"));
                script.run_line(&format!("release {id}"));
            }
            pool.grant_waiters();
            for (id, lock) in pool.held.clone() {
                let view = script.run.machine.lease(LeaseId(id.into()));
                assert!(
                    matches!(&view, LeaseView::Held(it) if it.name == parse::name(lock)),
                    "{id}: {view:?}"
                );
            }
            assert_eq!(script.run.machine.totals().leases_held, pool.held.len() as u64);
        }
    });
}
