//! Decides what an expired JWT may still do, for every protocol.
//!
//! A deployment can outlast its JWT while the issuer is down, so an expired JWT must keep running
//! work alive. But expired JWTs end up in build logs, so the JWT alone must not be enough. There
//! are two rules, which also apply to a JWT whose key was retired:
//!
//! 1. **By id.** It may use a lease, a session or a request whose secret id it presents. The id of
//!    a Terraform or Tracker lock is visible to other clients, so the lock's owner must also show
//!    the JWT's [`Origin`].
//! 2. **By name.** It may renew, release, check or join what its own run holds. It never causes a
//!    new grant, a take-over or an override.
//!
//! Rule 2 reveals lease ids, so neither rule raises a TTL above `SHORT_TTL_MS` or extends a maximum
//! hold time. The one exception is `oarlock run --on-failure keep`: a half-migrated database must
//! stay locked. It sends a failure report.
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
//! The matches and patterns are exhaustive, so a new request or option does not compile until it
//! has a decision here.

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

use crate::identity::workload::origin::Origin;
use crate::rpc::messages::{Query, ResponseBody, RpcRequest};

/// Maximum number of holders of a shared lock among which a run is searched.
const HOLDERS_SEARCHED_MAX: usize = 1_000;
/// A joining command or a successor may have this TTL even if the run's lease has a shorter one. It
/// covers the default TTLs.
const SHORT_TTL_MS: u64 = 300_000;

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
        if !messages.is_empty() || holder.is_some() {
            return false;
        }

        ops.iter().any(|op| self.is_required_by(op)) || ops.iter().all(|op| self.is_clean_up(op))
    }

    /// Whether an operation makes its transaction fail once this grant has ended.
    fn is_required_by(&self, op: &TxnOp) -> bool {
        match op.precondition {
            Precondition::Seen { token, .. } => op.name == self.name && token == self.token,
            _ => false,
        }
    }

    /// Whether an operation at most releases another key. This lock is excluded, because another
    /// client may hold it by the time the transaction is applied.
    fn is_clean_up(&self, op: &TxnOp) -> bool {
        match op.mutation {
            Mutation::Nothing => true,
            Mutation::Release => op.name != self.name,
            Mutation::Put(_) | Mutation::Write { .. } => false,
        }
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
    /// Decides whether an expired JWT may send this request. It may only continue running work, so
    /// just single commands and reads are considered. Batches, administration and requests between
    /// nodes are always rejected.
    pub(crate) fn decide(&self, request: &RpcRequest) -> Verdict {
        match request {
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
            | RpcRequest::ClientClosed(_)
            | RpcRequest::FetchKeys(_) => Verdict::Reject,
        }
    }

    /// Decides whether an expired JWT may send this query. Such JWTs end up in build logs, so it
    /// may read only what it has a secret id for, or what its own run (such as a CI job) holds.
    /// `AllowNow` is a verdict that is valid only if the examined state is the latest.
    fn query(&self, query: &Query) -> Verdict {
        match query {
            // The query presents a secret id.
            Query::Lease(_) | Query::Session(_) => Verdict::Allow,
            // The run may read a holder in which it has a lease. It may also read an empty one,
            // because `--on-failure keep` may hand its lock over to a new holder, and first checks
            // that the name is unused.
            Query::Holder(holder) => {
                let leases = self.machine.holder_entries(holder);
                Verdict::allow_now_if(leases.is_empty() || self.has_any_of(&leases))
            }
            // A run that holds the lock may check its fencing token and read its value, but not the
            // waiters.
            Query::Fence { name, .. } | Query::Lock { name, waiters_max: 0 } => {
                let waiters_max = 0;
                let holders = self.machine.lock(name, HOLDERS_SEARCHED_MAX, waiters_max).holders;
                let is_own =
                    holders.iter().any(|holder| self.origin.is_in_metadata(&holder.metadata));
                Verdict::allow_now_if(is_own)
            }
            // `self.key` is set if the caller has presented the id of a Terraform or Tracker lock
            // that it holds. The protocol sends these queries to prepare its transaction.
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

    /// Decides whether an expired JWT may propose this command. Such JWTs end up in build logs, so
    /// it may only continue what it has a secret id for, or what its own run (such as a CI job)
    /// holds. `AllowNow` is a verdict that is valid only if the examined state is the latest.
    fn command(&self, command: &Command) -> Verdict {
        // Only the leader chooses the account that a command is charged to.
        if command.account.is_some() {
            return Verdict::Reject;
        }

        let operation = &command.operation;
        match operation {
            // The command presents a secret id.
            Operation::Attach { .. }
            | Operation::Detach { .. }
            | Operation::DetachClosed { .. }
            | Operation::Renew { .. }
            | Operation::Release { .. }
            | Operation::RenewSession { .. }
            | Operation::CloseSession { .. }
            | Operation::ReportFailure(_)
            | Operation::KeepOnLoss { .. }
            | Operation::SetValue { .. } => Verdict::Allow,
            // An expired JWT must not extend a maximum hold time.
            Operation::Edit(edit) => match edit.target {
                EditTarget::Lease(id) => Verdict::allow_now_if(self.ends_no_later(id, edit.end)),
                EditTarget::Freeze { .. } => Verdict::Reject,
            },
            // `key` is the Terraform or Tracker lock that the run holds. The transaction must
            // depend on that grant, or only clean up other keys.
            Operation::Transact(transaction) => match self.key {
                Some(key) if key.covers(transaction) => Verdict::Allow,
                Some(_) | None => Verdict::Reject,
            },
            // These three could start new work. They pass only as a retry, or in a form that
            // continues what the run has, which the closure returns. A session has no such form.
            Operation::OpenSession(_) => self.decide_new_work(operation, || None),
            Operation::Acquire(acquire) => self.decide_new_work(operation, || {
                self.attach_to_duplicate(acquire).or_else(|| self.join(acquire))
            }),
            Operation::HandOver(hand_over) => {
                self.decide_new_work(operation, || self.hand_over(hand_over))
            }
            Operation::RenewHolder(renewal) => Verdict::allow_now_if(self.may_renew(renewal)),
            Operation::ReleaseHolder(release) => Verdict::allow_now_if(self.may_release(release)),
            // A lock that is kept after a failure belongs to an identity, and not to a run. Its
            // release presents no secret id, so the expired JWT would be the only proof.
            Operation::ReleaseKept(_)
            | Operation::ForceRelease { .. }
            | Operation::DeleteValue { .. }
            | Operation::PutRecord { .. }
            | Operation::Advance
            | Operation::StartTokens
            | Operation::DetachAll => Verdict::Reject,
        }
    }

    /// Decides whether an expired JWT, which must not start new work, may send a command that
    /// creates a lease or a session.
    ///
    /// A retry is allowed. Otherwise `by_name` may return a replacement that only continues what
    /// the JWT's run (the CI job or pod to which it was issued) already holds or waits for. The
    /// state machine rejects that replacement if the run has lost the lock in the meantime.
    fn decide_new_work(
        &self,
        operation: &Operation,
        by_name: impl FnOnce() -> Option<Operation>,
    ) -> Verdict {
        let request_id = operation.request_id();

        // The state machine recognizes the retry, and creates nothing new.
        if request_id.is_some_and(|id| self.machine.is_live_request(id)) {
            return Verdict::AllowNow;
        }

        if let Some(replacement) = by_name() {
            return Verdict::Replace(Box::new(replacement));
        }

        // The tombstone of an ended lease may be dropped at any moment, after which the retry would
        // be a new request. `Attach` also reports how the lease ended, and can never create one.
        if let Some(request_id) = request_id
            && let Some(lease_id) = self.machine.lease_of_request(request_id)
        {
            return Verdict::Replace(Box::new(Operation::Attach { lease_id }));
        }
        Verdict::Reject
    }

    /// Returns an attach to replace the acquire of an expired JWT, if the JWT's run already waits
    /// for the same lock under the same holder name. Parallel jobs that request the same persistent
    /// lease share one waiter, which has the request id of the first, so the others can continue
    /// their wait only by name.
    fn attach_to_duplicate(&self, request: &Acquire) -> Option<Operation> {
        let holder = request.holder()?;
        let lease_id = self.machine.waiting_duplicate(request)?;

        // Several CI runs can use one holder name, and an expired JWT may continue only the work of
        // the run for which it was issued.
        let leases = self.machine.holder_entries(&holder.id);
        let is_own = leases.iter().any(|lease| lease.lease_id == lease_id && self.is_own(lease));
        if !is_own {
            return None;
        }

        // An attach waits, so it cannot replace a request that does not.
        if request.wait.ms() == 0 {
            return None;
        }

        // An expired JWT must not ask for a longer TTL for the holder's leases.
        if !self.extends_no_ttl(&holder.id, holder.ttl(), &leases) {
            return None;
        }
        Some(Operation::Attach { lease_id })
    }

    /// Returns the acquire of an expired JWT in a form that can only join: share the grants that
    /// its named holder already has. Returns `None` unless the JWT's run (such as a CI job) holds
    /// the locks, and no option has an effect beyond the run's grant.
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
        let claims = claims.as_slice();

        // Only a named holder can join. That rules out `job_start`, which cannot have a holder.
        // `any_count` only selects among the locks that are checked below.
        let AcquireExtras { options, holder, take_over, any_count: _, job_start: _, encoding: _ } =
            extras.as_deref()?;
        let AsHolder { id: holder_id, kind, only_if_held: _ } = holder.as_ref()?;

        // `options_add_nothing` checks the hold times for each lock. `except` applies only to a
        // freeze, which is rejected below. `priority` only orders waiters, and the run already
        // holds its locks.
        let AcquireOptions {
            build,
            pipeline,
            bypass,
            is_any,
            max_hold: _,
            min_hold: _,
            priority: _,
            except: _,
            covers_below: _,
            keeps_on_loss: _,
            earlier_wait_ms: _,
        } = options;

        // An expired JWT may do nothing that affects other clients. A higher build number would
        // supersede the next deployments of its pipeline. If the lock stores no number for that
        // pipeline, every number is higher.
        let overrides = match bypass.as_deref() {
            Some(FreezeBypass::All(_)) => true,
            Some(FreezeBypass::Under(_)) | None => false,
        };
        let supersedes = claims
            .iter()
            .any(|claim| *build > self.machine.newest_build_of(&claim.name, pipeline.as_ref()));
        if take_over.is_some() || overrides || request.is_freeze() || supersedes {
            return None;
        }

        // The run must be able to join every lock of the request. For a pool (`is_any`), that
        // applies only to the locks that the holder has, because the state machine chooses among
        // those.
        let leases = self.machine.holder_entries(holder_id);
        let mut joins_any_lock = false;
        for claim in claims {
            if *is_any && held(&leases, &claim.name).next().is_none() {
                continue;
            }

            let can_join = self.can_join(&claim.name, kind, *lifetime, &leases)
                && held(&leases, &claim.name)
                    .any(|lease| self.options_add_nothing(claim, options, kind, lease));
            if !can_join {
                return None;
            }
            joins_any_lock = true;
        }
        if !joins_any_lock {
            return None;
        }

        let mut join_request = request.clone();
        let kind = match kind {
            // A command that inherited the holder name from its environment could queue behind a
            // parallel command of that holder. As `CommandScoped`, it joins instead.
            LeaseKind::CommandScoped | LeaseKind::Inherited { .. } => LeaseKind::CommandScoped,
            // This restates the persistent lease that the run holds, and must not prolong it.
            // `is_background` affects only how a lease waits.
            LeaseKind::Persistent { ttl, is_background: _ } => {
                if *ttl == NewHolderTtl::Never || !self.extends_no_ttl(holder_id, *ttl, &leases) {
                    return None;
                }
                // The maximum hold time would start again.
                join_request.extras_mut().options.max_hold = None;
                kind.clone()
            }
        };

        // The run may lose its locks before the command is applied, which must not cause a grant.
        join_request.extras_mut().holder =
            Some(AsHolder { id: holder_id.clone(), kind, only_if_held: true });
        Some(join_request.into())
    }

    /// Whether the lock-delay and the hold times of a join have no effect beyond those of `lease`,
    /// which holds the lock.
    ///
    /// A join shares the grant that a named holder already has. An expired JWT may join, but must
    /// not keep the lock unavailable for longer.
    fn options_add_nothing(
        &self,
        claim: &Claim,
        options: &AcquireOptions,
        kind: &LeaseKind,
        lease: &HolderEntry<'_>,
    ) -> bool {
        let Claim { lock_delay, name: _, lease_id: _, mode: _ } = claim;
        // A lease that has ended cannot be joined.
        let Some(limits) = self.machine.lease_limits(lease.lease_id) else { return false };

        // A longer minimum hold time or lock-delay would keep the lock closed after the run.
        let min_hold_ms = options.min_hold.map_or(0, MinHold::ms);
        if lock_delay.ms() > limits.lock_delay_ms || min_hold_ms > limits.min_hold_ms {
            return false;
        }

        // Only a persistent request restates a lease, that is, updates its settings. The lease must
        // then be persistent too.
        if !matches!(kind, LeaseKind::Persistent { .. }) {
            return true;
        }
        if !lease.role.is_persistent() {
            return false;
        }

        // The caller removes `max_hold` from the join, so the lease keeps its end. The request must
        // therefore ask for neither a longer maximum hold time nor an earlier end.
        let Some(max_hold) = options.max_hold else { return true };
        let is_no_longer = limits.max_hold_ms.is_some_and(|current_ms| max_hold.ms() <= current_ms);
        let ends_no_earlier =
            limits.latest_end.is_some_and(|end| end.ms_since(self.now) <= max_hold.ms());
        is_no_longer && ends_no_earlier
    }

    /// Whether the run holds a lock in a way that a new lease of this kind and lifetime may join.
    fn can_join(
        &self,
        name: &LockName,
        kind: &LeaseKind,
        lifetime: LeaseLifetime,
        leases: &[HolderEntry<'_>],
    ) -> bool {
        let mut own_leases = held(leases, name).filter(|lease| self.is_own(lease));
        match kind {
            LeaseKind::Persistent { .. } => own_leases.any(|lease| lease.role.is_persistent()),
            LeaseKind::CommandScoped => own_leases.any(|lease| allows_lifetime(lease, lifetime)),
            // An inherited name does not join a parallel command, but would queue behind it.
            LeaseKind::Inherited { enclosing } => {
                let has_lease_to_join = held(leases, name)
                    .any(|lease| lease.role.is_persistent() || enclosing.contains(&lease.lease_id));
                has_lease_to_join && own_leases.any(|lease| allows_lifetime(lease, lifetime))
            }
        }
    }

    /// Whether an edit leaves the end of a lease as it is, or moves it earlier.
    fn ends_no_later(&self, lease_id: LeaseId, new_end: NewEnd) -> bool {
        // The state machine reports a lease that has ended.
        let Some(limits) = self.machine.lease_limits(lease_id) else { return true };

        // Without a maximum hold time, the lease has no end that an edit could postpone.
        if limits.max_hold_ms.is_none() {
            return true;
        }

        match new_end {
            NewEnd::Keep => true,
            NewEnd::Never => false,
            NewEnd::After(time_left) => {
                limits.latest_end.is_some_and(|end| self.now.plus_ms(time_left.ms()) <= end)
            }
        }
    }

    /// Whether a successor with this TTL lasts no longer than the lease. A maximum hold time would
    /// start again with the successor.
    fn may_hand_over(&self, request: &HandOver, new_ttl_ms: Option<u64>) -> bool {
        // The state machine reports a lease that has ended.
        let Some(limits) = self.machine.lease_limits(request.lease_id) else { return true };

        limits.max_hold_ms.is_none() && is_ttl_allowed(limits.ttl_ms, new_ttl_ms)
    }

    /// Returns the TTL of a lease with this lifetime in milliseconds, or `None` if it has no TTL.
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

    /// Returns an upper bound for the TTL that a new persistent lease of this holder gets, or
    /// `None` if the lease may never expire.
    fn ttl_in_holder(&self, id: &HolderId, ttl: NewHolderTtl) -> Option<u64> {
        let holder = self.machine.named_holder(id);
        match ttl {
            NewHolderTtl::Never | NewHolderTtl::Exempt => None,
            NewHolderTtl::Ms(ttl) => Some(ttl.ms()),
            NewHolderTtl::AtLeast(ttl) => match holder {
                Some(holder) => holder.ttl_ms.map(|current_ms| current_ms.max(ttl.ms())),
                None => Some(ttl.ms()),
            },
            // A new holder does not expire.
            NewHolderTtl::Keep => holder?.ttl_ms,
            NewHolderTtl::Default => match holder {
                Some(holder) => holder.ttl_ms,
                None => Some(HOLDER_TTL_MS_DEFAULT),
            },
        }
    }

    /// Returns the form in which an expired JWT may hand its lock over to a successor lease, if
    /// there is one. The successor may belong to a named holder, whose TTL also applies to its
    /// other leases.
    /// With `None`, the caller rejects the request unless it is a retry.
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
        let ttl = if leases.is_empty() {
            // On a new holder, `Exempt` acts like `Never` and `AtLeast` like `Ms`. But if another
            // client creates the holder first, they neither remove nor shorten the TTL of its
            // leases.
            match *ttl {
                NewHolderTtl::Never => NewHolderTtl::Exempt,
                NewHolderTtl::Ms(ttl) => NewHolderTtl::AtLeast(ttl),
                ttl => ttl,
            }
        } else {
            // The JWT's own run has no lease of this holder, so the name belongs to other runs.
            if !self.has_any_of(&leases) {
                return None;
            }
            // An expired JWT must not prolong the leases that the holder already has.
            if ttl.affects_other_leases() && !self.extends_no_ttl(holder, *ttl, &leases) {
                return None;
            }
            *ttl
        };

        let holder = Some(Box::new(ReceivingHolder { id: holder.clone(), ttl }));
        Some(HandOver { holder, ..request.clone() }.into())
    }

    /// Whether the run holds the named lock, or has any lease of the holder if no lock is named,
    /// and the renewal extends no TTL.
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

    /// Whether a new TTL of a holder extends none of its leases, and shortens only those of the
    /// run.
    fn extends_no_ttl(&self, id: &HolderId, ttl: NewHolderTtl, leases: &[HolderEntry<'_>]) -> bool {
        match ttl {
            NewHolderTtl::Keep | NewHolderTtl::Default => true,
            NewHolderTtl::Ms(ttl) | NewHolderTtl::AtLeast(ttl) => {
                self.has_all_of(leases)
                    && self.holder_ttl_ms(id).is_none_or(|current_ms| ttl.ms() <= current_ms)
            }
            NewHolderTtl::Never => self.has_all_of(leases) && self.holder_ttl_ms(id).is_none(),
            // The requested leases would lose their TTL.
            NewHolderTtl::Exempt => false,
        }
    }

    /// Returns the current TTL of a holder, or `None` if it has none or does not exist.
    fn holder_ttl_ms(&self, id: &HolderId) -> Option<u64> {
        self.machine.named_holder(id)?.ttl_ms
    }

    /// Whether the latest request for the lease came from the run of this JWT.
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

/// Whether a command that joins `lease` may have this lifetime, which must be a TTL.
fn allows_lifetime(lease: &HolderEntry<'_>, lifetime: LeaseLifetime) -> bool {
    let LeaseLifetime::Ttl(ttl) = lifetime else { return false };
    is_ttl_allowed(lease.ttl_ms, Some(ttl.ms()))
}

/// Whether a new lease gets at most the TTL of the run's current lease, or a short one. `None`
/// stands for a lease without a TTL.
fn is_ttl_allowed(current_ttl_ms: Option<u64>, new_ttl_ms: Option<u64>) -> bool {
    let Some(current_ttl_ms) = current_ttl_ms else { return true };
    new_ttl_ms.is_some_and(|new_ttl_ms| new_ttl_ms <= current_ttl_ms.max(SHORT_TTL_MS))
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

/// Reports the grants after an attach as if the request had not waited. A client adds the wait to
/// its local lease deadline (P3), and a shared waiter may be older than the client's request.
pub(crate) fn clear_waits(body: &mut ResponseBody) {
    let ResponseBody::Outcome(Outcome::Granted(grants)) = body else { return };
    for grant in grants.iter_mut() {
        grant.waited_ms = 0;
    }
}
