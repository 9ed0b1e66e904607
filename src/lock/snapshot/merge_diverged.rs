//! Protects locks after replicas have diverged.
//!
//! If a cluster is restored from one of two diverged states, clients may still hold locks that
//! exist only in the other. Granting those locks right away would violate mutual exclusion.

use crate::machine::Machine;
use crate::state::lease::Lease;
use crate::types::ids::{LockName, Token};
use crate::types::limits::TTL_MS_MAX;
use crate::types::time::HolderTtl;

impl Machine {
    /// Closes every lock that is held or closed in `other` but not in this state, or for less time,
    /// for as long as its holder may assume that it holds the lease. A lock that is held without
    /// expiry is closed for the maximum TTL. Tokens continue above those of both states. Returns
    /// the number of locks closed.
    pub fn protect(&mut self, other: &Self) -> u64 {
        self.token_last = self.token_last.max(other.token_last);
        let mut closed = 0_u64;
        let locks = other.table.locks.iter().filter(|(name, _)| name.frozen().is_none());
        for (name, lock) in locks {
            let trusted = other.table.holders(lock).filter_map(|(token, _)| {
                let ms = other.held_ms(name, token)?;
                (self.held_ms(name, token) < Some(ms)).then_some(ms)
            });
            let delayed = lock.extras().closed_until.map(|until| until.ms_since(other.clock));
            let Some(left_ms) = trusted.chain(delayed).max() else { continue };
            let until = self.clock.plus_ms(left_ms);
            if until > self.clock {
                self.table.locks.find_or_insert(name);
                closed = closed.saturating_add(u64::from(self.close(name, until)));
            }
        }
        closed
    }

    /// Returns the longest validity of any lease of this grant, or `None` if there is no such
    /// grant.
    fn held_ms(&self, name: &LockName, token: Token) -> Option<u64> {
        let lease_id = self.table.holder(self.table.locks.get(name)?, token)?;
        let leases =
            self.leases_of_grant(token, lease_id).filter_map(|id| self.table.leases.get(&id));
        leases.map(|lease| self.client_validity_ms(lease)).max()
    }

    /// Returns how long the client may assume that it holds the lease, if it has just renewed it.
    fn client_validity_ms(&self, lease: &Lease) -> u64 {
        let own = lease.own_deadline(self.clock).map(|deadline| deadline.ms_since(self.clock));
        let session = lease.session_id().and_then(|id| self.sessions.get(id));
        let shared = session.map(|it| it.ttl.ms()).or(self.holder_ttl(lease).map(HolderTtl::ms));
        own.or(shared).unwrap_or(TTL_MS_MAX)
    }
}
