//! Decides what an expired JWT may still do, for every protocol.
//!
//! A deployment can outlast its JWT while the issuer is down, so an expired JWT must keep running
//! work alive. But expired JWTs end up in build logs, so the JWT alone must not be enough. There are
//! two rules, which also apply to a JWT whose key was retired:
//!
//! 1. **By id.** It may use a lease, a session or a request whose secret id it presents. The id of a
//!    Terraform or Tracker lock is visible to other clients, so the lock's owner must also show the
//!    JWT's [`Origin`].
//! 2. **By name.** It may renew, release, check or join what its own run holds. It never causes a new
//!    grant, a take-over or an override.
//!
//! Rule 2 reveals lease ids, so neither rule raises a TTL above 60 s or extends a maximum hold time.
//! The one exception is the hand-over of `oarlock run --on-failure keep`: a half-migrated database
//! must stay locked.
//!
//! The state can change between this decision and the application of the command. A request that
//! could then acquire a lock is therefore never passed on as it is:
//!
//! | request | what reaches the state machine |
//! |---|---|
//! | a join | the same request with `only_if_held` |
//! | a retry of a request whose lease lives | the same request; its id stays known for 60 s after the lease |
//! | any other retry | an attach to the original lease |
//! | a write under a Terraform lock | a transaction that requires the grant of that lock |
//!
//! The matches and patterns are exhaustive, so a new request or option does not compile until it has
//! a decision here.

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{
    Acquire, AcquireExtras, Claim, Command, HandOver, LeaseLifetime, Mutation, Operation,
    Precondition, Txn, TxnOp,
};
use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::limits::HOLDER_TTL_MS_DEFAULT;
use oarlock_core::machine::Machine;
use oarlock_core::named::{
    AsHolder, EditTarget, HolderEntry, HolderId, LeaseKind, NewEnd, NewHolderTtl, ReceivingHolder,
    ReleaseHolder, RenewHolder,
};
use oarlock_core::outcome::Outcome;
use oarlock_core::query::{KeyView, SessionView};
use oarlock_core::time::{LeaseTime, MinHold};

use crate::rpc::messages::{Query, ResponseBody, RpcRequest};
use crate::workload::origin::Origin;

/// Maximum number of holders of a shared lock among which a run is searched.
const HOLDERS_SEARCHED_MAX: usize = 1_000;
/// A joining command or a successor may have this TTL even if the run's lease has a shorter one. It
/// covers the default TTLs.
const SHORT_TTL_MS: u64 = 60_000;
/// The metadata key with which `oarlock run --on-failure keep` marks its hand-over.
const KEPT_KEY: &str = "oarlock.kept";

/// The decision about one request of an expired JWT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The request is allowed in any state.
    Allow,
    /// The request is allowed in the state that was examined, which must be the latest.
    AllowNow,
    /// Like `AllowNow`, but this operation must be proposed instead.
    Replace(Box<Operation>),
    Reject,
}

impl Verdict {
    fn allow_now_if(condition: bool) -> Self {
        if condition { Self::AllowNow } else { Self::Reject }
    }
}

/// The grant of a Terraform or Tracker lock whose id an expired JWT has presented.
#[derive(Debug)]
pub(crate) struct OwnKey {
    name: LockName,
    token: Token,
}

impl OwnKey {
    /// Returns the grant of this lock if it was acquired with the same origin.
    pub(crate) fn of(name: &LockName, view: &KeyView, origin: &Origin) -> Option<Self> {
        let KeyView::Held { owner, token, .. } = view else { return None };
        origin.is_in_owner(owner).then(|| Self { name: name.clone(), token: *token })
    }

    /// Whether a transaction applies only while this grant lasts, or merely cleans up other keys,
    /// such as the chunks of a rejected Terraform state.
    fn covers(&self, transaction: &Txn) -> bool {
        let Txn { ops, messages, holder } = transaction;
        let requires_grant = |step: &TxnOp| match step.precondition {
            Precondition::Seen { token, .. } => step.name == self.name && token == self.token,
            _ => false,
        };
        let cleans_up = |step: &TxnOp| match step.mutation {
            Mutation::Nothing => true,
            Mutation::Release => step.name != self.name,
            Mutation::Put(_) | Mutation::Write { .. } => false,
        };
        messages.is_empty()
            && holder.is_none()
            && (ops.iter().any(requires_grant) || ops.iter().all(cleans_up))
    }
}

/// An expired JWT, and the state against which its requests are judged.
pub(crate) struct Continuation<'a> {
    pub(crate) origin: &'a Origin,
    pub(crate) key: Option<&'a OwnKey>,
    pub(crate) machine: &'a Machine,
    /// The lease clock, which may lag behind that of the leader unless the request is an edit.
    pub(crate) now: LeaseTime,
}

impl Continuation<'_> {
    pub(crate) fn decide(&self, call: &RpcRequest) -> Verdict {
        match call {
            RpcRequest::Propose(command)
            | RpcRequest::LatchedTxn {
                command: command @ Command { operation: Operation::Transact(_), .. },
                ..
            } => self.command(command),
            RpcRequest::Read(query) => self.query(query),
            RpcRequest::LatchedTxn { .. }
            | RpcRequest::ProposeAll(_)
            | RpcRequest::Position
            | RpcRequest::TransferLeader(_)
            | RpcRequest::Members(_)
            | RpcRequest::Tokens(_)
            | RpcRequest::StateHashes
            | RpcRequest::Schedules(_)
            | RpcRequest::ClientQuery(_)
            | RpcRequest::Alarms
            | RpcRequest::MeterReadings(_)
            | RpcRequest::WallClock
            | RpcRequest::FetchKeys(_) => Verdict::Reject,
        }
    }

    fn query(&self, query: &Query) -> Verdict {
        match query {
            Query::Lease(_) | Query::Session(_) => Verdict::Allow,
            // `oarlock run --on-failure keep` asks whether a name is unused.
            Query::Holder(holder) => {
                let leases = self.machine.holder_entries(holder);
                Verdict::allow_now_if(leases.is_empty() || self.has_any_of(&leases))
            }
            // A fence check, and the read of a value.
            Query::Fence { name, .. } | Query::Lock { name, waiters_max: 0 } => {
                let holders = self.machine.lock(name, HOLDERS_SEARCHED_MAX, 0).holders;
                let is_own =
                    holders.iter().any(|holder| self.origin.is_in_metadata(&holder.metadata));
                Verdict::allow_now_if(is_own)
            }
            // The protocol reads these to prepare its transaction.
            Query::Keys(_) | Query::KeyPage { .. } if self.key.is_some() => Verdict::Allow,
            Query::Keys(_)
            | Query::KeyPage { .. }
            | Query::Lock { .. }
            | Query::LockWithWaiterIds { .. }
            | Query::Locks { .. }
            | Query::History { .. }
            | Query::Token(_)
            | Query::Freezes { .. }
            | Query::FreezesOf(_) => Verdict::Reject,
        }
    }

    fn command(&self, command: &Command) -> Verdict {
        // Only the leader chooses an account.
        if command.account.is_some() {
            return Verdict::Reject;
        }

        let operation = &command.operation;
        match operation {
            Operation::Attach { .. }
            | Operation::Detach { .. }
            | Operation::Renew { .. }
            | Operation::Release { .. }
            | Operation::RenewSession { .. }
            | Operation::CloseSession { .. }
            | Operation::SetValue { .. } => Verdict::Allow,
            Operation::Edit(edit) => match edit.target {
                EditTarget::Lease(id) => Verdict::allow_now_if(self.ends_no_later(id, edit.end)),
                EditTarget::Freeze { .. } => Verdict::Reject,
            },
            Operation::Transact(transaction) => match self.key {
                Some(key) if key.covers(transaction) => Verdict::Allow,
                Some(_) | None => Verdict::Reject,
            },
            Operation::OpenSession(_) => self.retry_or(operation, || None),
            Operation::Acquire(acquire) => self.retry_or(operation, || {
                self.attach_to_duplicate(acquire).or_else(|| self.join(acquire))
            }),
            Operation::HandOver(hand_over) => {
                self.retry_or(operation, || self.hand_over(hand_over))
            }
            Operation::RenewHolder(renewal) => Verdict::allow_now_if(self.may_renew(renewal)),
            Operation::ReleaseHolder(release) => Verdict::allow_now_if(self.may_release(release)),
            Operation::ForceRelease { .. }
            | Operation::DeleteValue { .. }
            | Operation::PutRecord { .. }
            | Operation::Advance
            | Operation::DetachAll => Verdict::Reject,
        }
    }

    /// Decides about a command that creates a lease or a session, unless it is a retry. `by_name`
    /// returns a form of the command that rule 2 allows.
    fn retry_or(
        &self,
        operation: &Operation,
        by_name: impl FnOnce() -> Option<Operation>,
    ) -> Verdict {
        let request_id = operation.request_id();
        if request_id.is_some_and(|id| self.machine.is_live_request(id)) {
            return Verdict::AllowNow;
        }
        let ended = request_id.and_then(|id| self.machine.lease_of_request(id));
        // The tombstone may be dropped at any moment, after which the retry would be a new request.
        // An attach reports how the lease ended too.
        let replacement = by_name().or(ended.map(|lease_id| Operation::Attach { lease_id }));
        replacement.map_or(Verdict::Reject, |operation| Verdict::Replace(Box::new(operation)))
    }

    /// Parallel jobs that request the same persistent lease share one waiter, which has the request
    /// id of the first. The others continue their wait by name.
    fn attach_to_duplicate(&self, request: &Acquire) -> Option<Operation> {
        let holder = request.holder()?;
        let lease_id = self.machine.waiting_duplicate(request)?;
        let leases = self.machine.holder_entries(&holder.id);
        let is_own = leases.iter().any(|lease| lease.lease_id == lease_id && self.is_own(lease));
        let waits = request.wait.ms() > 0;
        (is_own && waits && self.extends_no_ttl(&holder.id, holder.ttl(), &leases))
            .then_some(Operation::Attach { lease_id })
    }

    /// Returns the request as one that can only join, if the run holds its locks and no option has an
    /// effect beyond the run's grant.
    fn join(&self, request: &Acquire) -> Option<Operation> {
        let Acquire {
            claims,
            lifetime,
            extras,
            owner: _,
            wait: _,
            grace: _,
            request_id: _,
            metadata: _,
        } = request;
        let AcquireExtras { options, holder, take_over, any_count: _, job_start: _, encoding: _ } =
            extras.as_deref()?;
        let AcquireOptions { max_hold, min_hold, build, bypass, is_any, priority: _, except: _ } =
            options;
        let claims = claims.as_slice();
        let holder = holder.as_ref()?;
        let AsHolder { id, kind, only_if_held: _ } = holder;
        let overrides = match bypass.as_deref() {
            Some(FreezeBypass::All(_)) => true,
            Some(FreezeBypass::Under(_)) | None => false,
        };
        // A higher build number would supersede the next deployments.
        let supersedes = |claim: &Claim| *build > self.machine.newest_build(&claim.name);
        if take_over.is_some() || overrides || request.is_freeze() || claims.iter().any(supersedes)
        {
            return None;
        }

        let leases = self.machine.holder_entries(id);
        let is_persistent = matches!(kind, LeaseKind::Kept { .. });
        // A longer minimum hold time or lock-delay would keep the lock closed after the run.
        let repeats_options = |claim: &Claim, lease: &HolderEntry<'_>| {
            let Claim { lock_delay, name: _, lease_id: _, mode: _ } = claim;
            let Some(own) = self.machine.lease_limits(lease.lease_id) else { return false };
            // The lease keeps its end, so the request must not ask for an earlier one either.
            let repeats_max_hold = max_hold.is_none_or(|asked| {
                own.latest_end.is_some_and(|end| end.ms_since(self.now) <= asked.ms())
                    && Some(asked.ms()) <= own.max_hold_ms
            });
            lock_delay.ms() <= own.lock_delay_ms
                && min_hold.map_or(0, MinHold::ms) <= own.min_hold_ms
                && (!is_persistent || (lease.role.is_kept() && repeats_max_hold))
        };
        let can_join = |claim: &Claim| {
            self.can_join(&claim.name, kind, *lifetime, &leases)
                && held(&leases, &claim.name).any(|lease| repeats_options(claim, lease))
        };
        // The state machine chooses among the locks of a pool that the holder has.
        let is_skipped = |claim: &Claim| *is_any && held(&leases, &claim.name).next().is_none();
        if !claims.iter().any(can_join)
            || !claims.iter().all(|claim| can_join(claim) || is_skipped(claim))
        {
            return None;
        }

        let mut joining = request.clone();
        let kind = match kind {
            LeaseKind::Inside | LeaseKind::Inherited { .. } => LeaseKind::Inside,
            // This restates the persistent lease that the run has.
            LeaseKind::Kept { ttl, is_background: _ } => {
                let has_ttl = *ttl != NewHolderTtl::Never;
                if !has_ttl || !self.extends_no_ttl(id, *ttl, &leases) {
                    return None;
                }
                // The maximum hold time would start again.
                joining.extras_mut().options.max_hold = None;
                kind.clone()
            }
        };
        joining.extras_mut().holder = Some(AsHolder { id: id.clone(), kind, only_if_held: true });
        Some(joining.into())
    }

    /// Whether the run holds a lock in a way that a new lease of this kind and lifetime may join.
    fn can_join(
        &self,
        name: &LockName,
        kind: &LeaseKind,
        lifetime: LeaseLifetime,
        leases: &[HolderEntry<'_>],
    ) -> bool {
        let mut own = held(leases, name).filter(|lease| self.is_own(lease));
        let lasts_as_long = |lease: &HolderEntry<'_>| {
            let LeaseLifetime::Ttl(ttl) = lifetime else { return false };
            lease.ttl_ms.is_none_or(|own_ms| ttl.ms() <= own_ms.max(SHORT_TTL_MS))
        };
        match kind {
            LeaseKind::Kept { .. } => own.any(|lease| lease.role.is_kept()),
            LeaseKind::Inside => own.any(lasts_as_long),
            // An inherited name does not join a parallel command, but would queue behind it.
            LeaseKind::Inherited { enclosing } => {
                let is_anchor = |lease: &HolderEntry<'_>| {
                    lease.role.is_kept() || enclosing.contains(&lease.lease_id)
                };
                own.any(lasts_as_long) && held(leases, name).any(is_anchor)
            }
        }
    }

    /// Whether an edit leaves the end of a lease as it is, or moves it earlier.
    fn ends_no_later(&self, lease_id: LeaseId, new_end: NewEnd) -> bool {
        // The state machine reports a lease that has ended.
        let Some(own) = self.machine.lease_limits(lease_id) else { return true };
        match new_end {
            NewEnd::Keep => true,
            NewEnd::Never => own.max_hold_ms.is_none(),
            NewEnd::After(left) => {
                own.max_hold_ms.is_none() || Some(self.now.plus_ms(left.ms())) <= own.latest_end
            }
        }
    }

    /// Whether a successor with this TTL lasts no longer than the lease, or keeps the lock of a failed
    /// command. A maximum hold time would start again with the successor.
    fn may_hand_over(&self, request: &HandOver, new_ttl_ms: Option<u64>) -> bool {
        let Some(own) = self.machine.lease_limits(request.lease_id) else { return true };
        let is_keep = request.metadata.entries().any(|(key, _)| key == KEPT_KEY);
        let has_no_longer_ttl = own.ttl_ms.is_none_or(|own_ms| {
            new_ttl_ms.is_some_and(|new_ms| new_ms <= own_ms.max(SHORT_TTL_MS))
        });
        (has_no_longer_ttl && own.max_hold_ms.is_none())
            || (is_keep && !own.is_freeze_or_persistent)
    }

    fn ttl_of(&self, lifetime: LeaseLifetime) -> Option<u64> {
        match lifetime {
            LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
            LeaseLifetime::Forever => None,
            LeaseLifetime::Session(id) => match self.machine.session(id) {
                SessionView::Open(session) => Some(session.ttl_ms),
                // The state machine rejects the request.
                SessionView::Ended { .. } | SessionView::Unknown => Some(0),
            },
        }
    }

    /// Returns an upper bound for the TTL that a new persistent lease of this holder gets.
    fn ttl_in_holder(&self, id: &HolderId, ttl: NewHolderTtl) -> Option<u64> {
        match (ttl, self.machine.named_holder(id)) {
            (NewHolderTtl::Never | NewHolderTtl::Exempt, _) | (NewHolderTtl::Keep, None) => None,
            (NewHolderTtl::Ms(ttl), _) | (NewHolderTtl::AtLeast(ttl), None) => Some(ttl.ms()),
            (NewHolderTtl::AtLeast(ttl), Some(holder)) => holder.ttl_ms.map(|ms| ms.max(ttl.ms())),
            (NewHolderTtl::Keep | NewHolderTtl::Default, Some(holder)) => holder.ttl_ms,
            (NewHolderTtl::Default, None) => Some(HOLDER_TTL_MS_DEFAULT),
        }
    }

    /// Returns the form of a hand-over that is allowed, if there is one.
    fn hand_over(&self, request: &HandOver) -> Option<Operation> {
        let Some(ReceivingHolder { id: holder, ttl }) = request.holder.as_deref() else {
            let is_allowed = self.may_hand_over(request, self.ttl_of(request.lifetime));
            return is_allowed.then(|| request.clone().into());
        };
        if !self.may_hand_over(request, self.ttl_in_holder(holder, *ttl)) {
            return None;
        }

        // The lease id allows a hand-over, but no change to the receiving holder's other locks.
        let leases = self.machine.holder_entries(holder);
        let ttl = match *ttl {
            // For a new holder, these have the same effect. They spare the leases of a client that
            // creates the holder first.
            NewHolderTtl::Never if leases.is_empty() => NewHolderTtl::Exempt,
            NewHolderTtl::Ms(ttl) if leases.is_empty() => NewHolderTtl::AtLeast(ttl),
            ttl if leases.is_empty() => ttl,
            _ if !self.has_any_of(&leases) => return None,
            ttl if !ttl.affects_other_leases() || self.extends_no_ttl(holder, ttl, &leases) => ttl,
            _ => return None,
        };
        let holder = Some(Box::new(ReceivingHolder { id: holder.clone(), ttl }));
        Some(HandOver { holder, ..request.clone() }.into())
    }

    fn may_renew(&self, renewal: &RenewHolder) -> bool {
        let RenewHolder { holder, ttl, lock, request_id: _ } = renewal;
        let leases = self.machine.holder_entries(holder);
        let is_own = match lock {
            Some(name) => held(&leases, name).any(|lease| self.is_own(lease)),
            None => self.has_any_of(&leases),
        };
        is_own && self.extends_no_ttl(holder, *ttl, &leases)
    }

    /// Several runs can use one holder name, so a release must not end a lease of another run.
    fn may_release(&self, release: &ReleaseHolder) -> bool {
        let ReleaseHolder { holder, lock, request_id, only_abandoned: _ } = release;
        let leases = self.machine.holder_entries(holder);
        let spares_others = match lock {
            Some(name) => leases.iter().all(|lease| lease.name != name || self.is_own(lease)),
            None => self.has_all_of(&leases),
        };
        // The first attempt may have ended the holder.
        let is_retry = request_id.is_some_and(|id| self.machine.is_duplicate_request(id));
        spares_others && (is_retry || self.has_any_of(&leases))
    }

    /// Whether a new TTL of a holder extends none of its leases, and shortens only those of the run.
    fn extends_no_ttl(&self, id: &HolderId, ttl: NewHolderTtl, leases: &[HolderEntry<'_>]) -> bool {
        let current_ms = || self.machine.named_holder(id).and_then(|holder| holder.ttl_ms);
        match ttl {
            NewHolderTtl::Keep | NewHolderTtl::Default => true,
            NewHolderTtl::Ms(ttl) | NewHolderTtl::AtLeast(ttl) => {
                self.has_all_of(leases) && current_ms().is_none_or(|ms| ttl.ms() <= ms)
            }
            NewHolderTtl::Never => self.has_all_of(leases) && current_ms().is_none(),
            NewHolderTtl::Exempt => false,
        }
    }

    fn is_own(&self, lease: &HolderEntry<'_>) -> bool {
        self.origin.is_run_of(lease.metadata)
    }

    fn has_any_of(&self, leases: &[HolderEntry<'_>]) -> bool {
        leases.iter().any(|lease| self.is_own(lease))
    }

    /// A bound lease has no metadata. It exists only as long as the holder's other leases.
    fn has_all_of(&self, leases: &[HolderEntry<'_>]) -> bool {
        leases.iter().all(|lease| lease.role.is_bound() || self.is_own(lease))
    }
}

/// Iterates over the leases that hold a lock.
fn held<'a, 'b>(
    leases: &'a [HolderEntry<'b>],
    name: &'a LockName,
) -> impl Iterator<Item = &'a HolderEntry<'b>> {
    leases.iter().filter(move |lease| lease.is_held && lease.name == name)
}

/// Removes the leases of other runs from the description of a named holder. Their ids would give an
/// expired JWT everything that rule 1 allows.
pub(crate) fn redact(origin: &Origin, body: &mut ResponseBody) {
    if let ResponseBody::Holder(Some(holder))
    | ResponseBody::Outcome(Outcome::HolderRenewed(holder)) = body
    {
        holder.leases.retain(|lease| origin.is_run_of(&lease.grant.metadata));
    }
}

/// Reports the grants after an attach as if the request had not waited. A client adds the wait to its
/// local lease deadline (P3), and a shared waiter may be older than the client's request.
pub(crate) fn clear_waits(body: &mut ResponseBody) {
    match body {
        ResponseBody::Outcome(Outcome::Granted(grant)) => grant.waited_ms = 0,
        ResponseBody::Outcome(Outcome::GrantedMany(grants)) => {
            for grant in grants {
                grant.waited_ms = 0;
            }
        }
        _ => {}
    }
}
