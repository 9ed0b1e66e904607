//! Locks and leases, the main part of the state.
//!
//! The table keeps its own parts consistent: each lease, its lock's holders or queue, and the
//! counters. The rules that call it update deadlines, sessions and rows.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use crate::by_id::ById;
use crate::command::{Claim, LeaseTerm, Mode};
use crate::cover::Cover;
use crate::ids::{LeaseId, LockName, Metadata, Owner, Payload, RequestId, SessionId, Token};
use crate::level::LEVEL_OF_UNCLAIMED_GRANTS;
use crate::locks::{Lock, LockTable};
use crate::outcome::EndReason;
use crate::slab::{NOWHERE, Place};
use crate::terms::Terms;
use crate::time::{Grace, LeaseTime, LockDelay, PayloadTtl};

/// One claim on one lock. Persisted as a row: a change of its shape needs a new row version. There
/// may be millions, so rarely used fields are boxed, which no byte of the row shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub(crate) name: LockName,
    pub(crate) owner: Owner,
    pub(crate) metadata: Metadata,
    pub(crate) mode: Mode,
    pub(crate) term: LeaseTerm,
    pub(crate) grace: Grace,
    pub(crate) request_id: Option<Box<RequestId>>,
    pub(crate) fingerprint: u64,
    pub(crate) acquired_at: LeaseTime,
    pub(crate) lock_delay: LockDelay,
    pub(crate) more: Option<Box<More>>,
    pub(crate) state: LeaseState,
}

/// Extra data of a lease that belongs to a request for several locks or with terms, or that holds with a payload.
/// Persisted within its lease: append variants, never reorder them.
///
/// While a request for several locks waits, its first lease represents all of them: only that one
/// has a deadline and is attached or detached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum More {
    /// In the first lease of a request: all its leases, in the order of the request.
    First(Vec<LeaseId>),
    /// In the other leases: the first lease.
    Member(LeaseId),
    /// In a lease that holds with a payload. Such a lease has no term, no session and no request
    /// id, and never waits.
    Payload(Attached),
    /// In the leases of a request with terms.
    Terms(Box<WithTerms>),
    /// In a lease that keeps a part of a lock for the rest of a minimum hold, since level 6.
    Placeholder,
}

impl More {
    /// For a lease with these terms, which belongs to a request for several locks if `together` says so.
    pub(crate) fn with(terms: &Terms, together: Option<Self>) -> Self {
        Self::Terms(Box::new(WithTerms { terms: terms.clone(), together }))
    }
}

/// The terms of a lease. Persisted within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WithTerms {
    pub(crate) terms: Terms,
    /// [`More::First`] or [`More::Member`] if the request is for several locks.
    pub(crate) together: Option<More>,
}

/// The payload with which a lock is held. Persisted within its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attached {
    pub(crate) payload: Payload,
    /// Starts at 1 and increases with each write.
    pub(crate) version: u32,
    /// The TTL that a client last asked for. A restored state starts it again.
    pub(crate) ttl: Option<PayloadTtl>,
}

/// Whether a lease waits or holds. Persisted within its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseState {
    Waiting(Waiting),
    Held(Held),
}

/// A place in the queue. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiting {
    pub(crate) ticket: u64,
    pub(crate) wait_until: LeaseTime,
    /// Set while the waiter is detached.
    pub(crate) grace_until: Option<LeaseTime>,
}

/// A grant. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Held {
    pub(crate) token: Token,
    pub(crate) granted_at: LeaseTime,
    pub(crate) since_wall_ms: u64,
    pub(crate) renewed_at: LeaseTime,
    /// The lease's own deadline; `None` for a lease of a session or without expiry.
    pub(crate) expires_at: Option<LeaseTime>,
    /// Set while the grant is unclaimed: the waiter was detached and has not come back yet.
    pub(crate) claim_until: Option<Box<LeaseTime>>,
}

impl Lease {
    /// When the lease ends by itself. Ignores the deadline of its session.
    pub(crate) fn deadline(&self) -> Option<LeaseTime> {
        match &self.state {
            LeaseState::Waiting(_) if self.is_member() => None,
            LeaseState::Waiting(waiting) => earlier(Some(waiting.wait_until), waiting.grace_until),
            LeaseState::Held(held) => {
                earlier(held.expires_at, held.claim_until.as_deref().copied())
            }
        }
    }

    /// Whether `other` may be another lease of the same grant: from the same session, in the same
    /// mode, and without permits.
    fn shares(&self, other: &Self) -> bool {
        !matches!(self.mode, Mode::Permits(_))
            && self.mode == other.mode
            && self.session_id().is_some()
            && self.session_id() == other.session_id()
    }

    /// What the lease of a request for several locks knows of the others.
    pub(crate) fn together(&self) -> Option<&More> {
        match self.more.as_deref()? {
            More::Terms(with) => with.together.as_ref(),
            together @ (More::First(_) | More::Member(_)) => Some(together),
            More::Payload(_) | More::Placeholder => None,
        }
    }

    /// Whether another lease represents this one while it waits.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self.together(), Some(More::Member(_)))
    }

    /// Whether it stands for a request that needs all of several locks.
    fn is_joint(&self) -> bool {
        matches!(self.together(), Some(More::First(_)))
            && !self.terms().is_some_and(|terms| terms.is_any)
    }

    /// What the request of the lease asked for besides the lock.
    pub(crate) fn terms(&self) -> Option<&Terms> {
        let More::Terms(with) = self.more.as_deref()? else { return None };
        Some(&with.terms)
    }

    /// The names that a freeze leaves open.
    pub(crate) fn except(&self) -> &[LockName] {
        self.terms().map_or(&[], |terms| terms.except.as_slice())
    }

    /// The build number and ticket of a waiter with a build.
    fn waiting_build(&self) -> Option<(u64, u64)> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        Some((self.terms()?.build?, waiting.ticket))
    }

    /// The ticket of a waiter that may pass a freeze.
    fn passing(&self) -> Option<u64> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        self.terms()?.passes.as_ref().map(|_| waiting.ticket)
    }

    /// The payload with which it holds the lock, if there is one.
    pub(crate) fn attached(&self) -> Option<&Attached> {
        let More::Payload(attached) = self.more.as_deref()? else { return None };
        Some(attached)
    }

    fn payload_bytes(&self) -> usize {
        self.attached().map_or(0, |attached| attached.payload.as_bytes().len())
    }

    /// The deadline of the lease if it were granted or renewed now; `None` for a lease of a session or without
    /// expiry.
    pub(crate) fn own_deadline(&self, now: LeaseTime) -> Option<LeaseTime> {
        if let Some(attached) = self.attached() {
            return attached.ttl.map(|ttl| now.plus_ms(ttl.ms()));
        }
        let granted_at = match &self.state {
            LeaseState::Held(held) => held.granted_at,
            LeaseState::Waiting(_) => now,
        };
        earlier(own_deadline(self.term, now), self.terms().and_then(|it| it.latest_end(granted_at)))
    }

    /// The grant of the lease, if a client may be at work under it.
    fn used_grant(&self, level: u16) -> Option<&Held> {
        let LeaseState::Held(held) = &self.state else { return None };
        (held.claim_until.is_none() || level < LEVEL_OF_UNCLAIMED_GRANTS).then_some(held)
    }

    /// When the lock-delay is over, if the lease ends like this now and that causes one.
    pub(crate) fn delay_end(
        &self,
        how: EndReason,
        now: LeaseTime,
        level: u16,
    ) -> Option<LeaseTime> {
        let is_lost = how.loses_the_holder() && self.used_grant(level).is_some();
        is_lost.then(|| now.plus_ms(self.lock_delay.ms()))
    }

    /// When the minimum hold is over, if that outlasts an end like this. A force release and a hand-over leave none.
    pub(crate) fn minimum_end(&self, how: EndReason, level: u16) -> Option<LeaseTime> {
        let min_hold = self.terms()?.min_hold?;
        let held = self.used_grant(level)?;
        let lets_go = matches!(how, EndReason::Released | EndReason::SessionClosed);
        (lets_go || how.loses_the_holder()).then(|| held.granted_at.plus_ms(min_hold.ms()))
    }

    /// The claim of a lease that takes the place of this one.
    pub(crate) fn claim_for(&self, lease_id: LeaseId) -> Claim {
        Claim { lease_id, name: self.name.clone(), mode: self.mode, lock_delay: self.lock_delay }
    }

    /// How long the lease has held its lock.
    pub(crate) fn held_for_ms(&self, now: LeaseTime) -> u64 {
        let LeaseState::Held(held) = &self.state else { return 0 };
        now.ms_since(held.granted_at)
    }

    /// The id of the request that created it.
    pub(crate) fn request_id(&self) -> Option<RequestId> {
        self.request_id.as_deref().copied()
    }

    pub(crate) fn session_id(&self) -> Option<SessionId> {
        let LeaseTerm::Session(session_id) = self.term else { return None };
        Some(session_id)
    }

    pub(crate) fn token(&self) -> Option<Token> {
        let LeaseState::Held(held) = &self.state else { return None };
        Some(held.token)
    }
}

/// The earlier of two deadlines. `None` is later than every deadline.
pub(crate) fn earlier(a: Option<LeaseTime>, b: Option<LeaseTime>) -> Option<LeaseTime> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (only, None) | (None, only) => only,
    }
}

/// The deadline of a lease that is granted or renewed now; `None` for one of a session or without
/// expiry.
pub(crate) fn own_deadline(term: LeaseTerm, now: LeaseTime) -> Option<LeaseTime> {
    let LeaseTerm::Ttl(ttl) = term else { return None };
    Some(now.plus_ms(ttl.ms()))
}

/// A lease, and the place of its lock.
#[derive(Debug, Clone)]
pub(crate) struct Seat {
    pub(crate) lock: Place,
    pub(crate) lease: Lease,
}

impl Deref for Seat {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.lease
    }
}

impl DerefMut for Seat {
    fn deref_mut(&mut self) -> &mut Lease {
        &mut self.lease
    }
}

/// All leases by their ids.
pub(crate) type Leases = ById<LeaseId, Seat>;

/// All locks and leases.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) locks: LockTable,
    pub(crate) leases: Leases,
    /// Waiters whose connection is not known to be gone, so that `DetachAll` finds them.
    pub(crate) attached: BTreeSet<LeaseId>,
    /// The first leases of requests that wait for all of several locks.
    pub(crate) joint: BTreeSet<LeaseId>,
    /// For a grant that one session holds by several leases: all its leases except the one with the
    /// lowest id, which is among the holders.
    pub(crate) shares: BTreeMap<Token, BTreeSet<LeaseId>>,
    /// What the freezes cover.
    pub(crate) cover: Cover,
    pub(crate) waiting_count: usize,
    /// Bytes of all payloads.
    pub(crate) payload_bytes: usize,
}

impl Table {
    /// Inserts a new lease into its lock; the caller sets the lock's revision. Returns `false` and
    /// inserts nothing if the holders or the queue have no place for it.
    pub(crate) fn insert(&mut self, lease_id: LeaseId, seat: Seat) -> bool {
        self.leases.insert(lease_id, seat);
        let entered = self.join(lease_id);
        if !entered {
            self.leases.remove(&lease_id);
        }
        entered
    }

    fn join(&mut self, lease_id: LeaseId) -> bool {
        let Some(place) = self.leases.find(lease_id) else { return false };
        let Some(lease) = self.leases.at(place) else { return false };
        let Some(lock) = self.locks.at_mut(lease.lock) else { return false };
        if lock.other_limit(lease.mode).is_some() {
            return false;
        }
        let entered = match &lease.state {
            LeaseState::Waiting(waiting) => lock.queue.insert(waiting.ticket, lease_id),
            LeaseState::Held(held) => match lock.holders.get(held.token) {
                None => lock.holders.insert(held.token, place, lease.mode),
                Some(first) => {
                    let again = self.leases.at(first).is_some_and(|first| first.shares(lease));
                    if let (true, Some(first_id)) = (again, self.leases.id_at(first)) {
                        self.shares.entry(held.token).or_default().insert(first_id.max(lease_id));
                        if lease_id < first_id {
                            lock.holders.replace(held.token, place);
                        }
                    }
                    again
                }
            },
        };
        if !entered {
            return false;
        }
        lock.join_pool(lease.mode);
        if let Some((build, ticket)) = lease.waiting_build() {
            lock.change_builds(|builds| builds.waiting.insert((build, ticket)));
        }
        if let Some(ticket) = lease.passing() {
            lock.change_rare(|rare| rare.passing.insert(ticket));
        }
        self.payload_bytes = self.payload_bytes.saturating_add(lease.payload_bytes());
        match &lease.state {
            LeaseState::Waiting(waiting) => {
                self.waiting_count = self.waiting_count.saturating_add(1);
                if waiting.grace_until.is_none() && !lease.is_member() {
                    self.attached.insert(lease_id);
                }
                if lease.is_joint() {
                    self.joint.insert(lease_id);
                }
            }
            LeaseState::Held(held) => {
                lock.note_token(Some(held.token));
                if self.locks.freezes > 0
                    && let Some(covered) = lease.name.frozen()
                {
                    self.cover.insert(held.token, lease_id, covered, lease.except());
                }
            }
        }
        true
    }

    /// Removes a lease, also from its lock. The lock stays even if it is idle then.
    pub(crate) fn remove(&mut self, lease_id: LeaseId) -> Option<Seat> {
        let lease = self.leases.remove(&lease_id)?;
        self.payload_bytes = self.payload_bytes.saturating_sub(lease.payload_bytes());
        if self.locks.freezes > 0
            && let (Some(covered), Some(token)) = (lease.name.frozen(), lease.token())
        {
            self.cover.remove(token, covered, lease.except());
        }
        let mut lock = self.locks.at_mut(lease.lock);
        if let Some(lock) = &mut lock {
            lock.leave_pool(lease.mode);
            if let Some(waiting) = lease.waiting_build() {
                lock.change_builds(|builds| builds.waiting.remove(&waiting));
            }
            if let Some(ticket) = lease.passing() {
                lock.change_rare(|rare| rare.passing.remove(&ticket));
            }
        }
        match &lease.state {
            LeaseState::Waiting(waiting) => {
                self.waiting_count = self.waiting_count.saturating_sub(1);
                self.attached.remove(&lease_id);
                if lease.is_joint() {
                    self.joint.remove(&lease_id);
                }
                if let Some(lock) = lock {
                    lock.queue.remove(waiting.ticket);
                }
            }
            LeaseState::Held(held) => {
                let left = self.shares.get_mut(&held.token);
                let heir = left
                    .map(|shares| if shares.remove(&lease_id) { None } else { shares.pop_first() });
                if self.shares.get(&held.token).is_some_and(BTreeSet::is_empty) {
                    self.shares.remove(&held.token);
                }
                match (lock, heir) {
                    (Some(lock), None) => lock.holders.remove(held.token),
                    (Some(lock), Some(Some(heir))) => {
                        let heir = self.leases.find(heir).unwrap_or(NOWHERE);
                        lock.holders.replace(held.token, heir);
                    }
                    (Some(_), Some(None)) | (None, _) => {}
                }
            }
        }
        Some(lease)
    }

    /// Tokens and leases of the lock's holders, in token order.
    pub(crate) fn holders<'a>(
        &'a self,
        lock: &'a Lock,
    ) -> impl DoubleEndedIterator<Item = (Token, LeaseId)> + 'a {
        let holders = lock.holders.iter();
        holders.filter_map(|(token, place)| Some((token, self.leases.id_at(place)?)))
    }

    /// The lease that holds the lock under this token.
    pub(crate) fn holder(&self, lock: &Lock, token: Token) -> Option<LeaseId> {
        self.leases.id_at(lock.holders.get(token)?)
    }

    /// All leases of the request that this lease belongs to, if it is for several locks and its
    /// first lease still exists.
    pub(crate) fn group(&self, lease_id: LeaseId) -> Option<&Vec<LeaseId>> {
        let first = match self.leases.get(&lease_id)?.together()? {
            More::First(all) => return Some(all),
            More::Member(first) => first,
            More::Payload(_) | More::Terms(_) | More::Placeholder => return None,
        };
        let More::First(all) = self.leases.get(first)?.together()? else { return None };
        Some(all)
    }

    /// All leases of a waiter's request, if it needs all of several locks.
    pub(crate) fn all_of(&self, lease_id: LeaseId) -> Option<&Vec<LeaseId>> {
        let terms = self.leases.get(&lease_id)?.terms();
        if terms.is_some_and(|terms| terms.is_any) { None } else { self.group(lease_id) }
    }

    /// Whether the lock is open and clients wait for it.
    pub(crate) fn is_awaited(&self, lock: Place) -> bool {
        let lock = self.locks.at(lock);
        lock.is_some_and(|lock| lock.rare().closed_until.is_none() && lock.queue.front().is_some())
    }
}
