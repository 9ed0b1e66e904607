//! Requests for a number of locks from a pool, against a naive model that knows only who holds and who waits.

use oarlock_core::ids::LeaseId;
use oarlock_core::query::LeaseView;

use super::{FORGETFUL, STEPS, for_each_seed};
use crate::language::parse;

const POOL: [&str; 4] = ["a", "b", "c", "d"];

/// A request that waits. Its leases have consecutive ids.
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
    fn settle(&mut self) {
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
fn the_machine_and_a_naive_model_of_a_pool_agree() {
    for_each_seed(&format!("{FORGETFUL} grants_per_command_max=128"), |author| {
        let mut pool = Pool::default();
        for _ in 0..STEPS {
            let locks: Vec<&str> = POOL.into_iter().filter(|_| author.below(4) > 0).collect();
            if locks.len() >= 2 && pool.waiters.len() < 4 && author.below(3) == 0 {
                let count = if locks.len() > 2 && author.below(3) == 0 { 3 } else { 2 };
                let first_id = author.last_id + 1;
                let claims: Vec<String> =
                    locks.iter().map(|lock| format!("{lock}:{}", author.new_id())).collect();
                author.write(&format!(
                    "with {} any=yes count={count} ttl=none wait=1h grace=5m",
                    claims.join(" ")
                ));
                pool.waiters.push(Waiter { first_id, locks, count });
            } else if !pool.held.is_empty() {
                pool.held.rotate_left(usize::from(author.below(2) == 0));
                let (id, _) = pool.held.remove(0);
                // The release of an unclaimed lease would end all of its request.
                author.write(&format!("renew {id}"));
                author.write(&format!("release {id}"));
            }
            pool.settle();
            for (id, lock) in pool.held.clone() {
                let view = author.run.machine.lease(LeaseId(id.into()));
                assert!(
                    matches!(&view, LeaseView::Held(it) if it.name == parse::name(lock)),
                    "{id}: {view:?}"
                );
            }
            assert_eq!(author.run.machine.totals().leases_held, pool.held.len() as u64);
        }
    });
}
