//! A lease of the reference model, waiting or held.

use oarlock_core::command::{Claim, LeaseLifetime, Mode};
use oarlock_core::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, RequestId, SessionId, Token,
};
use oarlock_core::named::HolderId;
use oarlock_core::time::{LeaseTime, LockDelay};

use super::dedup::Content;
use super::earliest;
use super::queue::Ticket;
use super::request::Options;
use super::txn::Key;

#[derive(Clone)]
pub(super) struct Lease {
    pub(super) id: LeaseId,
    pub(super) name: LockName,
    pub(super) mode: Mode,
    pub(super) lock_delay: LockDelay,
    pub(super) owner: Owner,
    pub(super) metadata: Metadata,
    pub(super) lifetime: LeaseLifetime,
    pub(super) grace_ms: u64,
    pub(super) options: Options,
    pub(super) holder: Option<HolderId>,
    pub(super) kind: Kind,
    /// All leases of a multi-lock or pool request, in its order. Empty for a single lock.
    pub(super) group: Vec<LeaseId>,
    /// The number of locks that the request needs.
    pub(super) needed: usize,
    /// Only the first lease of a request has its id.
    pub(super) request_id: Option<RequestId>,
    pub(super) content: Content,
    pub(super) account: Option<AccountId>,
    /// The payload, if a transaction created the lease.
    pub(super) key: Option<Key>,
    pub(super) requested_at: LeaseTime,
    pub(super) state: State,
}

/// What a lease is for. All kinds except the first three belong to a named holder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Anonymous,
    /// Occupies part of a lock for the rest of a minimum hold time.
    Placeholder,
    /// Holds its lock after a failure, without a TTL.
    Kept,
    /// Outlives its client. It expires with the TTL of the holder, unless it is pinned.
    Persistent {
        is_pinned: bool,
        is_background: bool,
    },
    /// Belongs to a command that has an explicit name.
    Command,
    /// A waiting command that may only join a grant of its holder.
    JoinOnly,
    /// Belongs to a command that inherited the name. `enclosing` is the lease with which an
    /// enclosing command held the lock when the request arrived.
    Inherited {
        enclosing: Option<LeaseId>,
    },
    /// A key that ends with the holder, or with the holder's last running command.
    Bound {
        ends_with_commands: bool,
    },
}

#[derive(Clone, Copy)]
pub(super) enum State {
    Waiting(Waiting),
    Held(Held),
}

#[derive(Clone, Copy)]
pub(super) struct Waiting {
    pub(super) ticket: Ticket,
    pub(super) until: LeaseTime,
    /// Set while the waiter is detached. In a group, only the first lease has it.
    pub(super) grace_until: Option<LeaseTime>,
}

#[derive(Clone, Copy)]
pub(super) struct Held {
    pub(super) token: Token,
    pub(super) granted_at: LeaseTime,
    pub(super) granted_wall_ms: u64,
    pub(super) renewed_at: LeaseTime,
    /// The end of the lease's own TTL or maximum hold time.
    pub(super) expires_at: Option<LeaseTime>,
    /// Set until the client has received the grant.
    pub(super) claim_until: Option<LeaseTime>,
}

/// A maximum hold time, counted from the grant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MaxHold {
    pub(super) ms: u64,
    /// Whether the end survives a hand-over. Otherwise the time restarts for the successor.
    pub(super) is_fixed_end: bool,
}

impl Kind {
    pub(super) fn is_persistent(self) -> bool {
        matches!(self, Self::Persistent { .. })
    }

    /// Whether the TTL of the holder applies to the lease.
    pub(super) fn expires_with_holder(self) -> bool {
        matches!(self, Self::Persistent { is_pinned: false, .. })
    }

    pub(super) fn is_pinned(self) -> bool {
        matches!(self, Self::Persistent { is_pinned: true, .. })
    }

    pub(super) fn is_background(self) -> bool {
        matches!(self, Self::Persistent { is_background: true, .. })
    }

    pub(super) fn is_command(self) -> bool {
        matches!(self, Self::Command | Self::JoinOnly | Self::Inherited { .. })
    }

    pub(super) fn is_inherited(self) -> bool {
        matches!(self, Self::Inherited { .. })
    }

    pub(super) fn is_bound(self) -> bool {
        matches!(self, Self::Bound { .. })
    }
}

impl Lease {
    pub(super) fn holds(&self) -> bool {
        matches!(self.state, State::Held(_))
    }

    pub(super) fn token(&self) -> Option<Token> {
        self.holds().then(|| self.held().token)
    }

    pub(super) fn held(&self) -> &Held {
        let State::Held(held) = &self.state else { panic!("{:?} is waiting", self.id) };
        held
    }

    pub(super) fn held_mut(&mut self) -> &mut Held {
        let State::Held(held) = &mut self.state else { panic!("{:?} is waiting", self.id) };
        held
    }

    pub(super) fn waiting(&self) -> &Waiting {
        let State::Waiting(waiting) = &self.state else { panic!("{:?} is held", self.id) };
        waiting
    }

    pub(super) fn waiting_mut(&mut self) -> &mut Waiting {
        let State::Waiting(waiting) = &mut self.state else { panic!("{:?} is held", self.id) };
        waiting
    }

    pub(super) fn is_unclaimed(&self) -> bool {
        self.holds() && self.held().claim_until.is_some()
    }

    pub(super) fn is_running_command(&self) -> bool {
        self.kind.is_command() && self.holds()
    }

    /// Whether the lease suspends the TTL of its holder: a command runs, or a client waits.
    pub(super) fn keeps_holder_alive(&self) -> bool {
        let client_waits = self.kind.is_persistent() && !self.holds() && !self.kind.is_background();
        self.kind.is_command() || client_waits
    }

    /// Returns the named holder of a persistent or command-scoped lease. A bound lease does not act
    /// as its holder.
    pub(super) fn acting_holder(&self) -> Option<&HolderId> {
        if self.kind.is_bound() { None } else { self.holder.as_ref() }
    }

    /// Returns the named holder of the lease, if its TTL applies to the lease.
    pub(super) fn expiring_holder(&self) -> Option<&HolderId> {
        if self.kind.expires_with_holder() { self.holder.as_ref() } else { None }
    }

    pub(super) fn session_id(&self) -> Option<SessionId> {
        match self.lifetime {
            LeaseLifetime::Session(id) => Some(id),
            LeaseLifetime::Ttl(_) | LeaseLifetime::Forever => None,
        }
    }

    /// Returns the first lease of the request, which represents it while it waits.
    pub(super) fn first_of_request(&self) -> LeaseId {
        self.group.first().copied().unwrap_or(self.id)
    }

    /// Whether the lease represents a request that waits with a connection, even a lost one.
    pub(super) fn represents_waiting_client(&self) -> bool {
        !self.holds() && self.first_of_request() == self.id && !self.kind.is_background()
    }

    /// Returns the leases that end together with this one: its whole request while it waits.
    pub(super) fn with_waiting_group(&self) -> Vec<LeaseId> {
        if self.holds() || self.group.is_empty() { vec![self.id] } else { self.group.clone() }
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.key.as_ref().map_or(0, |key| key.payload.as_bytes().len())
    }

    pub(super) fn reason(&self) -> Option<&str> {
        reason_in(&self.metadata)
    }

    /// Builds the claim of a lease that replaces this one.
    pub(super) fn claim_for(&self, lease_id: LeaseId) -> Claim {
        Claim { lease_id, name: self.name.clone(), mode: self.mode, lock_delay: self.lock_delay }
    }

    /// Returns when the lease ends by itself, apart from its session or named holder.
    pub(super) fn deadline(&self) -> Option<LeaseTime> {
        match self.state {
            State::Held(held) => earliest([held.expires_at, held.claim_until]),
            State::Waiting(waiting) if self.represents_waiting_client() => {
                earliest([Some(waiting.until), waiting.grace_until])
            }
            State::Waiting(_) => None,
        }
    }

    /// Returns the lease's own TTL.
    pub(super) fn ttl_ms(&self) -> Option<u64> {
        match self.lifetime {
            LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
            LeaseLifetime::Forever | LeaseLifetime::Session(_) => self.key.as_ref()?.ttl_ms,
        }
    }

    /// Returns the end of the maximum hold time of a held lease.
    pub(super) fn latest_end(&self) -> Option<LeaseTime> {
        Some(self.held().granted_at.plus_ms(self.options.max_hold?.ms))
    }

    /// Returns when a held lease expires if it was last renewed at `renewed_at`.
    pub(super) fn expiry_after(&self, renewed_at: LeaseTime) -> Option<LeaseTime> {
        earliest([self.ttl_ms().map(|ms| renewed_at.plus_ms(ms)), self.latest_end()])
    }

    /// Replaces the maximum hold time of a held lease, even by a shorter one. The TTL is not
    /// restarted.
    pub(super) fn set_latest_end(&mut self, end: Option<LeaseTime>) {
        self.options.max_hold = end.map(|end| self.max_hold_until(end));
        self.held_mut().expires_at = self.expiry_after(self.held().renewed_at);
    }

    /// Prevents renewals beyond `end`. The deadline that the client already has stays (P3).
    pub(super) fn limit_renewals(&mut self, end: LeaseTime) {
        let end = end.max(self.held().expires_at.unwrap_or(end));
        if self.latest_end().is_none_or(|own_end| own_end > end) {
            self.options.max_hold = Some(self.max_hold_until(end));
        }
    }

    /// Lease time counts microseconds, so the result is rounded up.
    fn max_hold_until(&self, end: LeaseTime) -> MaxHold {
        let hold_us = end.0.saturating_sub(self.held().granted_at.0);
        MaxHold { ms: hold_us.div_ceil(1_000), is_fixed_end: true }
    }
}

pub(super) fn reason_in(metadata: &Metadata) -> Option<&str> {
    metadata.entries().find(|(key, _)| *key == "reason").map(|(_, text)| text)
}
