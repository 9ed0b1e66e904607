//! A lease, and properties derived from it.

use alloc::boxed::Box;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::state::freeze_index::FreezeScope;
use crate::state::named_holder_table::{HolderLink, LeaseStatus};
use crate::state::queue::TICKET_OF_OVERRIDES;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::command::{Claim, LeaseLifetime, Mode};
use crate::types::ids::{
    LeaseId, LockName, Metadata, Owner, Payload, Pipeline, RequestId, SessionId, Token,
};
use crate::types::level_rules::Rules;
use crate::types::outcome::EndReason;
use crate::types::time::{Grace, LeaseTime, LockDelay, PayloadTtl};

/// One client's request for one lock, either waiting in the queue or held.
///
/// Persisted as a row, so changing the layout requires a new row version. There may be millions of
/// leases, so rarely used fields are boxed; this does not affect the encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub(crate) name: LockName,
    pub(crate) owner: Owner,
    pub(crate) metadata: Metadata,
    pub(crate) mode: Mode,
    pub(crate) lifetime: LeaseLifetime,
    pub(crate) grace: Grace,
    pub(crate) request_id: Option<Box<RequestId>>,
    pub(crate) fingerprint: u64,
    pub(crate) acquired_at: LeaseTime,
    pub(crate) lock_delay: LockDelay,
    /// `None` if all extras are absent.
    pub(crate) extras: Option<Box<LeaseExtras>>,
    pub(crate) state: LeaseState,
}

/// The optional data of a lease. `format` converts it to and from its stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeaseExtras {
    /// The named holder that the lease belongs to.
    pub(crate) link: Option<Box<HolderLink>>,
    /// The options of the request.
    pub(crate) options: Option<Box<AcquireOptions>>,
    /// Set in the leases of a multi-lock request.
    pub(crate) membership: Option<Box<Membership>>,
    /// Set in a lease that a transaction has created. Such a lease has no session, request id,
    /// options or group, takes its TTL from the payload, and never waits.
    pub(crate) payload: Option<LeasePayload>,
    /// Whether the lease occupies part of a lock for the rest of a minimum hold. Such a lease has
    /// no other extras.
    pub(crate) is_placeholder: bool,
    /// Whether the lease holds its lock after a failure, until a client releases it. Such a lease
    /// has no TTL and no named holder.
    pub(crate) is_kept: bool,
}

// Every key of the Redis protocol has extras, and there may be millions of keys.
const _: () = assert!(size_of::<LeaseExtras>() <= 64);

/// The place of a lease in the group of a multi-lock request.
///
/// While the request waits, its first lease represents the group: only that lease has a deadline
/// and is attached or detached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Membership {
    First {
        /// All leases of the group, in the order of the request.
        all: Vec<LeaseId>,
        /// The number of locks that an any-of request needs, if more than one.
        any_count: Option<u8>,
    },
    Member {
        first: LeaseId,
    },
}

impl LeaseExtras {
    /// Builds extras that consist of these options only.
    pub(crate) fn with_options(options: Option<AcquireOptions>) -> Self {
        Self { options: options.map(Box::new), ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let Self { link, options, membership, payload, is_placeholder, is_kept } = self;
        link.is_none()
            && options.is_none()
            && membership.is_none()
            && payload.is_none()
            && !is_placeholder
            && !is_kept
    }

    /// Returns the extras as a lease holds them. Most leases have none, and need no allocation.
    pub(crate) fn boxed(self) -> Option<Box<Self>> {
        if self.is_empty() { None } else { Some(Box::new(self)) }
    }
}

/// The payload of a lease that was created by a transaction. Persisted within the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeasePayload {
    pub(crate) payload: Payload,
    /// Starts at 1 and increases with each write.
    pub(crate) version: u32,
    /// The most recently requested TTL. A restore restarts it.
    pub(crate) ttl: Option<PayloadTtl>,
}

/// Whether a lease waits or holds. Persisted within its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseState {
    Waiting(WaitState),
    Held(GrantState),
}

/// The state of a queued lease: its ticket, which orders the queue, and its deadlines. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitState {
    pub(crate) ticket: u64,
    pub(crate) wait_until: LeaseTime,
    /// Set while the waiter is detached.
    pub(crate) grace_until: Option<LeaseTime>,
}

/// The state of a held lease: its fencing token, timestamps and deadlines. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantState {
    pub(crate) token: Token,
    pub(crate) granted_at: LeaseTime,
    pub(crate) since_wall_ms: u64,
    pub(crate) renewed_at: LeaseTime,
    /// The lease's own deadline; `None` for a lease of a session or without expiry.
    pub(crate) expires_at: Option<LeaseTime>,
    /// Set while the grant is unclaimed, that is, until its client has received it. The grant ends
    /// at this time otherwise.
    pub(crate) claim_until: Option<Box<LeaseTime>>,
}

impl Lease {
    /// Builds a held lease without a TTL, a request id, metadata or extras.
    pub(crate) fn granted(claim: &Claim, owner: &Owner, held: GrantState) -> Self {
        Self {
            name: claim.name.clone(),
            owner: owner.clone(),
            metadata: Metadata::default(),
            mode: claim.mode,
            lifetime: LeaseLifetime::Forever,
            grace: Grace::NONE,
            request_id: None,
            fingerprint: 0,
            acquired_at: held.granted_at,
            lock_delay: claim.lock_delay,
            extras: None,
            state: LeaseState::Held(held),
        }
    }

    /// Returns when the lease expires, ignoring the deadline of its session.
    pub(crate) fn deadline(&self) -> Option<LeaseTime> {
        match &self.state {
            // The first lease has the deadline of its group. A background waiter has none.
            LeaseState::Waiting(_) if self.is_member() || self.is_background() => None,
            LeaseState::Waiting(waiting) => earlier(Some(waiting.wait_until), waiting.grace_until),
            LeaseState::Held(held) => {
                earlier(held.expires_at, held.claim_until.as_deref().copied())
            }
        }
    }

    /// Whether `other` may be another lease of the same grant: in the same mode, and from the same
    /// named holder, or from the same session and without permits. A kept lease has left its
    /// holder, but still shares the grant with that holder's running commands.
    pub(crate) fn shares(&self, other: &Self) -> bool {
        let by_session = !matches!(self.mode, Mode::Permits(_))
            && self.session_id().is_some()
            && self.session_id() == other.session_id();
        let by_name = self.holder().is_some() && self.holder() == other.holder();
        let is_either_kept = self.is_kept() || other.is_kept();
        self.mode == other.mode && (by_session || by_name || is_either_kept)
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.is_kept)
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.is_placeholder)
    }

    pub(crate) fn link(&self) -> Option<&HolderLink> {
        self.extras.as_ref()?.link.as_deref()
    }

    pub(crate) fn role(&self) -> Option<HolderRole> {
        self.link().map(|link| link.role)
    }

    /// The named holder of a persistent or command-scoped lease.
    pub(crate) fn holder(&self) -> Option<&HolderId> {
        self.link().filter(|link| !link.role.is_bound()).map(|link| &link.holder)
    }

    /// Whether it waits, or waited, without a connection.
    pub(crate) fn is_background(&self) -> bool {
        self.role().is_some_and(HolderRole::is_background)
    }

    /// Whether it is the command-scoped lease of a named holder.
    pub(crate) fn is_command_scoped(&self) -> bool {
        self.role().is_some_and(HolderRole::is_command_scoped)
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.role().is_some_and(HolderRole::is_inherited)
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.role().is_some_and(HolderRole::is_persistent)
    }

    /// Returns when a held lease reaches its maximum hold time.
    pub(crate) fn latest_end(&self) -> Option<LeaseTime> {
        self.options()?.latest_end(self.held()?.granted_at)
    }

    /// The position key of a waiter in its queue.
    pub(crate) fn ticket(&self) -> Option<u64> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        Some(waiting.ticket)
    }

    /// Returns the end of the grace period of a detached waiter.
    pub(crate) fn grace_until(&self) -> Option<LeaseTime> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        waiting.grace_until
    }

    /// Changes the role of a named holder's lease.
    pub(crate) fn set_role(&mut self, role: HolderRole) {
        if let Some(extras) = &mut self.extras
            && let Some(link) = &mut extras.link
        {
            link.role = role;
        }
    }

    /// Whether it is queued at the position of a take-over.
    pub(crate) fn takes_over(&self) -> bool {
        matches!(&self.state, LeaseState::Waiting(waiting) if waiting.ticket < TICKET_OF_OVERRIDES)
    }

    /// Whether the lease is a freeze whose name and exceptions also cover the locks below them.
    pub(crate) fn covers_below(&self) -> bool {
        self.options().is_some_and(|options| options.covers_below)
    }

    /// Returns what the lease covers, if it is a freeze.
    pub(crate) fn freeze_scope(&self) -> Option<FreezeScope<'_>> {
        let covered = self.name.frozen()?;
        Some(FreezeScope { covered, except: self.except(), covers_below: self.covers_below() })
    }

    /// Modifies the options of the lease, starting from the defaults if it has none.
    pub(crate) fn change_options(&mut self, change: impl FnOnce(&mut AcquireOptions)) {
        debug_assert!(
            self.attached().is_none() && !self.is_placeholder(),
            "a lease with a payload and a placeholder cannot have options"
        );
        change(self.extras.get_or_insert_default().options.get_or_insert_default());
    }

    /// Returns the group membership of a lease of a multi-lock request.
    pub(crate) fn membership(&self) -> Option<&Membership> {
        self.extras.as_ref()?.membership.as_deref()
    }

    /// Whether another lease represents this one while it waits.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self.membership(), Some(Membership::Member { .. }))
    }

    /// Whether it represents a request that needs multiple locks atomically.
    pub(crate) fn is_joint(&self) -> bool {
        match self.membership() {
            // An any-of request has a count only if it needs more than one lock.
            Some(Membership::First { any_count, .. }) => any_count.is_some() || !self.is_any(),
            Some(Membership::Member { .. }) | None => false,
        }
    }

    /// Whether its request needs only one of its locks, or a number of them.
    pub(crate) fn is_any(&self) -> bool {
        self.options().is_some_and(|options| options.is_any)
    }

    /// Returns all leases of its group, if it is the first of them.
    pub(crate) fn members(&self) -> Option<&Vec<LeaseId>> {
        let Membership::First { all, .. } = self.membership()? else { return None };
        Some(all)
    }

    /// Returns the options of the lease's request.
    pub(crate) fn options(&self) -> Option<&AcquireOptions> {
        self.extras.as_ref()?.options.as_deref()
    }

    /// Returns the exceptions of a freeze.
    pub(crate) fn except(&self) -> &[LockName] {
        self.options().map_or(&[], |options| options.except.as_slice())
    }

    /// Returns the pipeline of the lease's build, if its request named one.
    pub(crate) fn pipeline(&self) -> Option<&Pipeline> {
        self.options()?.pipeline.as_ref()
    }

    /// The build number and ticket of a waiter with a build.
    pub(crate) fn waiting_build(&self) -> Option<(u64, u64)> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        Some((self.options()?.build?, waiting.ticket))
    }

    /// Returns the ticket of a waiter that can bypass a freeze.
    pub(crate) fn bypassing(&self) -> Option<u64> {
        let LeaseState::Waiting(waiting) = &self.state else { return None };
        self.options()?.bypass.as_ref().map(|_| waiting.ticket)
    }

    /// The payload with which it holds the lock, if there is one.
    pub(crate) fn attached(&self) -> Option<&LeasePayload> {
        self.extras.as_ref()?.payload.as_ref()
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

        // A renewal restarts the TTL, but the maximum hold time always counts from the grant.
        let granted_at = match &self.state {
            LeaseState::Held(held) => held.granted_at,
            LeaseState::Waiting(_) => now,
        };
        let max_hold_end = self.options().and_then(|options| options.latest_end(granted_at));
        earlier(own_deadline(self.lifetime, now), max_hold_end)
    }

    /// Returns the grant, if a client may be working under it.
    fn used_grant(&self, rules: Rules) -> Option<&GrantState> {
        let LeaseState::Held(held) = &self.state else { return None };
        (held.claim_until.is_none() || !rules.ignores_unclaimed_grants()).then_some(held)
    }

    /// Returns the end of the lock-delay that would result if the lease ended now for this reason.
    pub(crate) fn delay_end(
        &self,
        end_reason: EndReason,
        now: LeaseTime,
        rules: Rules,
    ) -> Option<LeaseTime> {
        let is_lost = end_reason.is_holder_loss() && self.used_grant(rules).is_some();
        if is_lost { Some(now.plus_ms(self.lock_delay.ms())) } else { None }
    }

    /// Returns the end of the minimum hold, if it still applies after the lease ends for this
    /// reason. A force release and a hand-over cancel it.
    pub(crate) fn minimum_end(&self, end_reason: EndReason, rules: Rules) -> Option<LeaseTime> {
        let min_hold = self.options()?.min_hold?;
        let held = self.used_grant(rules)?;
        let is_voluntary = matches!(end_reason, EndReason::Released | EndReason::SessionClosed);
        let still_applies = is_voluntary || end_reason.is_holder_loss();
        if still_applies { Some(held.granted_at.plus_ms(min_hold.ms())) } else { None }
    }

    /// Builds the claim for a lease that replaces this one.
    pub(crate) fn claim_for(&self, lease_id: LeaseId) -> Claim {
        Claim { lease_id, name: self.name.clone(), mode: self.mode, lock_delay: self.lock_delay }
    }

    /// Returns how long the lease had waited by `until`, including the time before a duplicate.
    pub(crate) fn queued_ms(&self, until: LeaseTime) -> u64 {
        let earlier_ms = self.options().map_or(0, |options| options.earlier_wait_ms);
        until.ms_since(self.acquired_at).saturating_add(earlier_ms)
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
        let LeaseLifetime::Session(session_id) = self.lifetime else { return None };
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

    /// Whether it represents a waiting request whose client is presumed connected.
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
pub(crate) fn own_deadline(lifetime: LeaseLifetime, now: LeaseTime) -> Option<LeaseTime> {
    let LeaseLifetime::Ttl(ttl) = lifetime else { return None };
    Some(now.plus_ms(ttl.ms()))
}
