//! The set of locks for which the workers compete.

use crate::history::{LockClaim, Mode};
use crate::random::Rng;

/// Number of permits of each semaphore.
const PERMITS: u32 = 3;

/// The lock names of a workload, under a common prefix. There are three groups: plain locks,
/// semaphores, and locks that are meant to have long queues.
#[derive(Debug, Clone)]
pub struct Locks {
    prefix: String,
    /// Number of plain locks, which are acquired in exclusive or shared mode.
    plain: u64,
    permits: u64,
    queues: u64,
}

impl Locks {
    /// Scales the number of locks with the number of clients, so that contention is frequent but
    /// clients do not spend all their time waiting.
    pub fn new(prefix: &str, clients: u16) -> Self {
        let clients = u64::from(clients);
        Self {
            prefix: prefix.to_owned(),
            plain: (clients * 5 / 4).max(2),
            permits: (clients / 8).max(1),
            queues: (clients / 16).max(1),
        }
    }

    pub fn names(&self) -> Vec<String> {
        let groups = [("lock", self.plain), ("permits", self.permits), ("queue", self.queues)];
        let mut names = Vec::new();
        for (kind, count) in groups {
            names.extend((0..count).map(|number| self.name(kind, number)));
        }
        names
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn name(&self, kind: &str, number: u64) -> String {
        format!("{}{kind}-{number}", self.prefix)
    }

    pub(super) fn exclusive(&self, rng: &mut Rng) -> LockClaim {
        LockClaim { lock: self.name("lock", rng.below(self.plain)), mode: Mode::Exclusive }
    }

    pub(super) fn shared(&self, rng: &mut Rng) -> LockClaim {
        LockClaim { mode: Mode::Shared, ..self.exclusive(rng) }
    }

    pub(super) fn permits(&self, rng: &mut Rng) -> LockClaim {
        let count = u32::try_from(1 + rng.below(u64::from(PERMITS))).unwrap_or(1);
        let mode = Mode::Permits { count, limit: PERMITS };
        LockClaim { lock: self.name("permits", rng.below(self.permits)), mode }
    }

    pub(super) fn queue(&self, rng: &mut Rng) -> LockClaim {
        LockClaim { lock: self.name("queue", rng.below(self.queues)), mode: Mode::Exclusive }
    }

    pub(super) fn any(&self, rng: &mut Rng) -> String {
        let names = self.names();
        let index = usize::try_from(rng.below(names.len() as u64)).unwrap_or(0);
        names.into_iter().nth(index).unwrap_or_default()
    }
}
