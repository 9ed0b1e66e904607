//! Protects locks after replicas have diverged.
//!
//! If a cluster is restored from one of two diverged states, clients may still hold locks that
//! exist only in the other. Granting those locks right away would violate mutual exclusion.

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::lease::Lease;
use crate::types::ids::{LockName, Token};
use crate::types::limits::TTL_MS_MAX;
use crate::types::time::HolderTtl;

impl Machine {
    /// Closes every lock that is held or closed in `other` but not in this state, or for less time,
    /// for as long as its holder may assume that it holds the lease. A lock that is held without
    /// expiry is closed for the maximum TTL. Tokens continue above those of both states. Returns
    /// the number of locks closed.
    ///
    /// `other` is the state of a member that has diverged, whose clients may still be working.
    pub fn protect(&mut self, other: &Self) -> u64 {
        self.raise_token_ceiling(other.token_ceiling());

        let mut closed_count = 0_u64;
        for (name, lock) in other.locks().iter() {
            // This name stores a freeze. No client's work depends on its lease.
            if name.frozen().is_some() {
                continue;
            }

            // The two states have different clocks, so only durations can be compared.
            let mut close_for_ms =
                lock.extras().closed_until.map_or(0, |until| until.ms_since(other.now()));
            for (token, _) in other.table().holders(lock) {
                let Some(held_ms) = other.held_ms(name, token).must_exist() else { continue };
                // A grant that this state has for at least as long protects itself.
                if self.held_ms(name, token) < Some(held_ms) {
                    close_for_ms = close_for_ms.max(held_ms);
                }
            }

            let until = self.now().plus_ms(close_for_ms);
            if until > self.now() {
                self.find_or_insert_lock(name);
                // No account pays for the closed lock. One that is closed long enough is not
                // counted.
                if self.close_lock(name, until, None) {
                    closed_count = closed_count.saturating_add(1);
                }
            }
        }
        closed_count
    }

    /// Returns the longest validity of any lease of this grant, or `None` if there is no such
    /// grant.
    fn held_ms(&self, name: &LockName, token: Token) -> Option<u64> {
        let first_id = self.table().holder(self.locks().get(name)?, token)?;
        let leases = self.leases_of_grant(token, first_id).filter_map(|id| self.live_lease(id));
        leases.map(|lease| self.client_validity_ms(lease)).max()
    }

    /// Returns how long the client may assume that it holds the lease, if it has just renewed it.
    fn client_validity_ms(&self, lease: &Lease) -> u64 {
        if let Some(deadline) = lease.own_deadline(self.now()) {
            return deadline.ms_since(self.now());
        }
        if let Some(session_id) = lease.session_id()
            && let Some(session) = self.sessions().get(session_id).must_exist()
        {
            return session.ttl.ms();
        }
        self.holder_ttl(lease).map_or(TTL_MS_MAX, HolderTtl::ms)
    }
}
