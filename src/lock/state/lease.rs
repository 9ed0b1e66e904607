//! One lease, as it is stored, and what follows from its fields.

use alloc::boxed::Box;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::state::named_holder_table::{HolderLink, LeaseStatus};
use crate::state::queue::TICKET_OF_OVERRIDES;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::command::{Claim, LeaseLifetime, Mode};
use crate::types::feature_level::LEVEL_OF_UNCLAIMED_GRANTS;
use crate::types::ids::{LeaseId, LockName, Metadata, Owner, Payload, RequestId, SessionId, Token};
use crate::types::outcome::EndReason;
use crate::types::time::{Grace, LeaseTime, LockDelay, PayloadTtl};

/// One claim on one lock. Persisted as a row: changing its layout requires a new row version. There
/// may be millions, so rarely used fields are boxed, which no byte of the row shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub(crate) name: LockName,
    pub(crate) owner: Owner,
    pub(crate) metadata: Metadata,
    pub(crate) mode: Mode,
    pub(crate) term: LeaseLifetime,
    pub(crate) grace: Grace,
    pub(crate) request_id: Option<Box<RequestId>>,
    pub(crate) fingerprint: u64,
    pub(crate) acquired_at: LeaseTime,
    pub(crate) lock_delay: LockDelay,
    pub(crate) more: Option<Box<LeaseExtras>>,
    pub(crate) state: LeaseState,
}

/// Extra data of a lease that belongs to a request for multiple locks or with terms, or that holds
/// with a payload. Persisted within its lease: append variants, never reorder them.
///
/// While a request for multiple locks waits, its first lease represents all of them: only that one
/// has a deadline and is attached or detached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseExtras {
    /// In the first lease of a request: all its leases, in the order of the request.
    First(Vec<LeaseId>),
    /// In the other leases: the first lease.
    Member(LeaseId),
    /// In a lease that holds with a payload. Such a lease has no term, no session and no request
    /// id, and never waits.
    Payload(LeasePayload),
    /// In the leases of a request with terms.
    Terms(Box<OptionsExtras>),
    /// In a lease that keeps a part of a lock for the rest of a minimum hold, since level 6.
    Placeholder,
    /// In a lease of a named holder, since level 6.
    Named(Box<HolderExtras>),
    /// As [`LeaseExtras::First`], for a request that needs `count` of its locks, since level 6.
    FirstOfAny { all: Vec<LeaseId>, count: u8 },
}

/// The holder of a lease. Persisted within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderExtras {
    link: HolderLink,
    /// What the lease would have without a holder.
    more: Option<LeaseExtras>,
}

impl LeaseExtras {
    /// For a lease with these terms, which belongs to a request for multiple locks if `together`
    /// says so.
    pub(crate) fn with(terms: &AcquireOptions, together: Option<Self>) -> Self {
        Self::Terms(Box::new(OptionsExtras { terms: terms.clone(), together }))
    }

    /// Itself, apart from the link to a holder.
    pub(crate) fn unlinked(&mut self) -> Option<&mut Self> {
        match self {
            Self::Named(with) => with.more.as_mut(),
            more => Some(more),
        }
    }

    /// For a lease with `more`, which belongs to a named holder if `link` says so.
    pub(crate) fn linked(link: Option<HolderLink>, more: Option<Self>) -> Option<Box<Self>> {
        match link {
            Some(link) => Some(Box::new(Self::Named(Box::new(HolderExtras { link, more })))),
            None => more.map(Box::new),
        }
    }
}

/// The terms of a lease. Persisted within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OptionsExtras {
    pub(crate) terms: AcquireOptions,
    /// [`LeaseExtras::First`] or [`LeaseExtras::Member`] if the request is for multiple locks.
    pub(crate) together: Option<LeaseExtras>,
}

/// The payload with which a lock is held. Persisted within its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeasePayload {
    pub(crate) payload: Payload,
    /// Starts at 1 and increases with each write.
    pub(crate) version: u32,
    /// The TTL that a client last asked for. A restored state starts it again.
    pub(crate) ttl: Option<PayloadTtl>,
}

/// Whether a lease waits or holds. Persisted within its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseState {
    Waiting(WaitState),
    Held(GrantState),
}

/// A place in the queue. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitState {
    pub(crate) ticket: u64,
    pub(crate) wait_until: LeaseTime,
    /// Set while the waiter is detached.
    pub(crate) grace_until: Option<LeaseTime>,
}

/// A grant. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantState {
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
            LeaseState::Waiting(_) if self.is_member() || self.is_background() => None,
            LeaseState::Waiting(waiting) => earlier(Some(waiting.wait_until), waiting.grace_until),
            LeaseState::Held(held) => {
                earlier(held.expires_at, held.claim_until.as_deref().copied())
            }
        }
    }

    /// Whether `other` may be another lease of the same grant: in the same mode, and from the same
    /// named holder, or from the same session and without permits.
    pub(crate) fn shares(&self, other: &Self) -> bool {
        let by_session = !matches!(self.mode, Mode::Permits(_))
            && self.session_id().is_some()
            && self.session_id() == other.session_id();
        let by_name = self.holder().is_some() && self.holder() == other.holder();
        self.mode == other.mode && (by_session || by_name)
    }

    /// The extra data, apart from the link to a holder.
    pub(crate) fn more(&self) -> Option<&LeaseExtras> {
        match self.more.as_deref()? {
            LeaseExtras::Named(with) => with.more.as_ref(),
            more => Some(more),
        }
    }

    pub(crate) fn link(&self) -> Option<&HolderLink> {
        let LeaseExtras::Named(with) = self.more.as_deref()? else { return None };
        Some(&with.link)
    }

    pub(crate) fn role(&self) -> Option<HolderRole> {
        self.link().map(|link| link.role)
    }

    /// The named holder of a kept or inside lease.
    pub(crate) fn holder(&self) -> Option<&HolderId> {
        self.link().filter(|link| !link.role.is_bound()).map(|link| &link.holder)
    }

    /// Whether it waits, or waited, without a connection.
    pub(crate) fn is_background(&self) -> bool {
        self.role().is_some_and(HolderRole::is_background)
    }

    /// Whether it is the inside lease of a named holder.
    pub(crate) fn is_inside(&self) -> bool {
        self.role().is_some_and(HolderRole::is_inside)
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.role().is_some_and(HolderRole::is_inherited)
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.role().is_some_and(HolderRole::is_kept)
    }

    /// When the maximum hold time of a held lease is over.
    pub(crate) fn latest_end(&self) -> Option<LeaseTime> {
        self.terms()?.latest_end(self.held()?.granted_at)
    }

    /// The position key of a waiter in its queue.
    pub(crate) fn ticket(&self) -> Option<u64> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        Some(waiting.ticket)
    }

    /// Changes the role of a named holder's lease.
    pub(crate) fn set_role(&mut self, role: HolderRole) {
        if let Some(LeaseExtras::Named(with)) = self.more.as_deref_mut() {
            with.link.role = role;
        }
    }

    /// Whether it waits in the place that a take-over gave it.
    pub(crate) fn takes_over(&self) -> bool {
        matches!(&self.state, LeaseState::Waiting(it) if it.ticket < TICKET_OF_OVERRIDES)
    }

    /// Changes its terms. A lease without terms gets the default ones first.
    pub(crate) fn change_terms(&mut self, change: impl FnOnce(&mut AcquireOptions)) {
        let mut terms = self.terms().cloned().unwrap_or_default();
        change(&mut terms);
        let more = LeaseExtras::with(&terms, self.together().cloned());
        self.more = LeaseExtras::linked(self.link().cloned(), Some(more));
    }

    /// What the lease of a request for multiple locks knows of the others.
    pub(crate) fn together(&self) -> Option<&LeaseExtras> {
        match self.more()? {
            LeaseExtras::Terms(with) => with.together.as_ref(),
            together @ (LeaseExtras::First(_)
            | LeaseExtras::FirstOfAny { .. }
            | LeaseExtras::Member(_)) => Some(together),
            LeaseExtras::Payload(_) | LeaseExtras::Placeholder | LeaseExtras::Named(_) => None,
        }
    }

    /// Whether another lease represents this one while it waits.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self.together(), Some(LeaseExtras::Member(_)))
    }

    /// Whether it stands for a request that needs multiple locks at once.
    pub(crate) fn is_joint(&self) -> bool {
        match self.together() {
            Some(LeaseExtras::First(_)) => !self.is_any(),
            together => matches!(together, Some(LeaseExtras::FirstOfAny { .. })),
        }
    }

    /// Whether its request needs only one of its locks, or a number of them.
    pub(crate) fn is_any(&self) -> bool {
        self.terms().is_some_and(|terms| terms.is_any)
    }

    /// All leases of its request, if it is the first of several.
    pub(crate) fn members(&self) -> Option<&Vec<LeaseId>> {
        let (LeaseExtras::First(all) | LeaseExtras::FirstOfAny { all, .. }) = self.together()?
        else {
            return None;
        };
        Some(all)
    }

    /// What the request of the lease asked for besides the lock.
    pub(crate) fn terms(&self) -> Option<&AcquireOptions> {
        let LeaseExtras::Terms(with) = self.more()? else { return None };
        Some(&with.terms)
    }

    /// The names that a freeze leaves open.
    pub(crate) fn except(&self) -> &[LockName] {
        self.terms().map_or(&[], |terms| terms.except.as_slice())
    }

    /// The build number and ticket of a waiter with a build.
    pub(crate) fn waiting_build(&self) -> Option<(u64, u64)> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        Some((self.terms()?.build?, waiting.ticket))
    }

    /// The ticket of a waiter that may pass a freeze.
    pub(crate) fn passing(&self) -> Option<u64> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        self.terms()?.passes.as_ref().map(|_| waiting.ticket)
    }

    /// The payload with which it holds the lock, if there is one.
    pub(crate) fn attached(&self) -> Option<&LeasePayload> {
        let LeaseExtras::Payload(attached) = self.more()? else { return None };
        Some(attached)
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.attached().map_or(0, |attached| attached.payload.as_bytes().len())
    }

    /// The deadline of the lease if it were granted or renewed now; `None` for a lease of a session
    /// or without expiry.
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
    fn used_grant(&self, level: u16) -> Option<&GrantState> {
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
        let is_lost = how.is_holder_loss() && self.used_grant(level).is_some();
        is_lost.then(|| now.plus_ms(self.lock_delay.ms()))
    }

    /// When the minimum hold is over, if that outlasts an end like this. A force release and a
    /// hand-over leave none.
    pub(crate) fn minimum_end(&self, how: EndReason, level: u16) -> Option<LeaseTime> {
        let min_hold = self.terms()?.min_hold?;
        let held = self.used_grant(level)?;
        let lets_go = matches!(how, EndReason::Released | EndReason::SessionClosed);
        (lets_go || how.is_holder_loss()).then(|| held.granted_at.plus_ms(min_hold.ms()))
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
        let LeaseLifetime::Session(session_id) = self.term else { return None };
        Some(session_id)
    }

    pub(crate) fn token(&self) -> Option<Token> {
        self.held().map(|held| held.token)
    }

    pub(crate) fn held(&self) -> Option<&GrantState> {
        let LeaseState::Held(held) = &self.state else { return None };
        Some(held)
    }

    pub(crate) fn status(&self) -> LeaseStatus {
        if self.held().is_some() { LeaseStatus::Holds } else { LeaseStatus::Waits }
    }

    /// Whether it stands for a waiting request whose connection is not known to be gone.
    pub(crate) fn is_attached(&self) -> bool {
        matches!(&self.state, LeaseState::Waiting(waiting) if waiting.grace_until.is_none())
            && !self.is_member()
            && !self.is_background()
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
pub(crate) fn own_deadline(term: LeaseLifetime, now: LeaseTime) -> Option<LeaseTime> {
    let LeaseLifetime::Ttl(ttl) = term else { return None };
    Some(now.plus_ms(ttl.ms()))
}
