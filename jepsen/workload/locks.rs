//! The locks that all clients use, with a common prefix.

use crate::history::{Ask, Mode};
use crate::random::Chance;

/// Number of permits of each lock for permits.
const PERMITS: u32 = 3;

/// Locks of three kinds: exclusive or shared, with permits, and with long queues.
#[derive(Debug, Clone)]
pub struct Locks {
    prefix: String,
    /// Exclusive or shared locks.
    plain: u64,
    permits: u64,
    queues: u64,
}

impl Locks {
    /// Chooses the number of locks so that clients often compete but do not only wait.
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
        let of = |kind: &str, count: u64| -> Vec<String> {
            (0..count).map(|number| self.name(kind, number)).collect()
        };
        [of("lock", self.plain), of("permits", self.permits), of("queue", self.queues)].concat()
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn name(&self, kind: &str, number: u64) -> String {
        format!("{}{kind}-{number}", self.prefix)
    }

    pub(super) fn exclusive(&self, chance: &mut Chance) -> Ask {
        Ask { lock: self.name("lock", chance.below(self.plain)), mode: Mode::Exclusive }
    }

    pub(super) fn shared(&self, chance: &mut Chance) -> Ask {
        Ask { mode: Mode::Shared, ..self.exclusive(chance) }
    }

    pub(super) fn permits(&self, chance: &mut Chance) -> Ask {
        let count = u32::try_from(1 + chance.below(u64::from(PERMITS))).unwrap_or(1);
        let mode = Mode::Permits { count, limit: PERMITS };
        Ask { lock: self.name("permits", chance.below(self.permits)), mode }
    }

    pub(super) fn queue(&self, chance: &mut Chance) -> Ask {
        Ask { lock: self.name("queue", chance.below(self.queues)), mode: Mode::Exclusive }
    }

    pub(super) fn any(&self, chance: &mut Chance) -> String {
        let names = self.names();
        let at = usize::try_from(chance.below(names.len() as u64)).unwrap_or(0);
        names.into_iter().nth(at).unwrap_or_default()
    }
}
