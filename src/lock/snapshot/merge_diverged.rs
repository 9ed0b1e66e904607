//! Protects the locks that another member knows as held, when the states of the members differ.

use crate::ids::{LockName, Token};
use crate::lease::Lease;
use crate::limits::TTL_MS_MAX;
use crate::machine::Machine;
use crate::time::HolderTtl;

impl Machine {
    /// Closes each lock that is held or closed in the state of another member and not, or for less time, in
    /// this one, for as long as its holder may trust its lease there. A lock that is held without expiry is closed for
    /// the longest TTL. Tokens go on above those of both. Returns the number of locks.
    pub fn protect(&mut self, other: &Self) -> u64 {
        self.token_last = self.token_last.max(other.token_last);
        let mut closed = 0_u64;
        let locks = other.table.locks.iter().filter(|(name, _)| name.frozen().is_none());
        for (name, lock) in locks {
            let trusted = other.table.holders(lock).filter_map(|(token, _)| {
                let ms = other.held_ms(name, token)?;
                (self.held_ms(name, token) < Some(ms)).then_some(ms)
            });
            let delayed = lock.rare().closed_until.map(|until| until.ms_since(other.clock));
            let Some(left_ms) = trusted.chain(delayed).max() else { continue };
            let until = self.clock.plus_ms(left_ms);
            if until > self.clock {
                self.table.locks.enter(name);
                closed = closed.saturating_add(u64::from(self.close(name, until)));
            }
        }
        closed
    }

    /// For how long the holder with this token may trust one of its leases; `None` if there is none.
    fn held_ms(&self, name: &LockName, token: Token) -> Option<u64> {
        let lease_id = self.table.holder(self.table.locks.get(name)?, token)?;
        let leases =
            self.leases_of_grant(token, lease_id).filter_map(|id| self.table.leases.get(&id));
        leases.map(|lease| self.trusted_ms(lease)).max()
    }

    /// For how long the holder may trust its lease from now on, if it has just renewed it.
    fn trusted_ms(&self, lease: &Lease) -> u64 {
        let own = lease.own_deadline(self.clock).map(|deadline| deadline.ms_since(self.clock));
        let session = lease.session_id().and_then(|id| self.sessions.get(id));
        let shared = session.map(|it| it.ttl.ms()).or(self.holder_ttl(lease).map(HolderTtl::ms));
        own.or(shared).unwrap_or(TTL_MS_MAX)
    }
}
