//! Static properties of each command: permission, retry policy, audit name and so on.
//!
//! The service, the Raft layer and the audit log all need these properties. One exhaustive match
//! defines them, so a new command does not compile until it is classified here.

use std::time::Duration;

use oarlock_core::acquire_options::FreezeBypass;
use oarlock_core::command::{
    Acquire, AcquireMany, AcquireOnce, AcquireWithOptions, Chargeable, Claim, Command, ForceTarget,
    HandOver, Message, Mutation, OpenSession, Precondition, Txn, TxnOp,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Reason, RequestId, Value};
use oarlock_core::limits::WAIT_MS_MAX;
use oarlock_core::named::{
    AcquireExtended, AsHolder, Edit, EditTarget, HandOverTo, HolderAction, HolderId, HolderRequest,
    LeaseKind, NewHolderTtl, ReleaseHolder, RenewHolder,
};

use crate::auth::permission::Action;

/// The properties of one command. Borrows from the command and does not allocate.
#[derive(Debug, Clone, Copy, Default)]
pub struct CommandInfo<'a> {
    /// The command's name in traces.
    pub label: &'static str,
    /// The request's name in the audit log.
    pub action: &'static str,
    /// The name in the audit line for a rejection. `None` for commands that carry only an id, since
    /// the line would contain nothing useful.
    pub rejected_action: Option<&'static str>,
    /// Whether every request is audited. Otherwise only denied requests are.
    pub is_audited: bool,
    /// The action that the caller must be permitted on each lock. `None` for internal commands,
    /// which no client may propose.
    pub required_action: Option<Action>,
    pub retry: RetryPolicy,
    /// Whether the command can grow the state. A node with a full disk rejects such commands.
    pub grows_state: bool,
    /// Set if the command may wait in a lock's queue.
    pub queueing: Option<WaitSpec>,
    pub request_id: Option<RequestId>,
    pub owner: Option<&'a Owner>,
    pub metadata: Option<&'a Metadata>,
    /// The reason given for overriding freezes. Also requires the `force` permission on each lock.
    pub overrides: Option<&'a Reason>,
    /// The reason given for ending the current grants. Also requires the `force` permission.
    pub takes_over: Option<&'a Reason>,
    /// The named holder on whose behalf the command runs.
    pub holder: Option<&'a HolderId>,
    /// The named holder, if the command can end all of its locks by releasing them or by setting a
    /// new TTL.
    pub affected_holder: Option<&'a HolderId>,
    /// The named holder, if the command acquires persistent leases. The holder's name then
    /// deduplicates the command.
    pub persistent_holder: Option<&'a HolderId>,
    /// The lock of a single-lock command.
    pub lock: Option<&'a LockName>,
    /// The locks of a multi-lock acquire, each with its lease id.
    pub claims: &'a [Claim],
    /// The operations of a transaction, one per lock.
    pub steps: &'a [TxnOp],
    /// Total length of all other strings and values, excluding those in `steps`.
    pub other_bytes: usize,
}

/// How the gateway proceeds when the response to a command is lost, so that the command may or may
/// not have been applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Propose the command again: a duplicate has no further effect.
    Idempotent,
    /// Attach to this lease, which exists if the command was applied.
    Resume(LeaseId),
    /// Report an unknown outcome, because a delayed duplicate could undo a later change.
    #[default]
    Never,
}

/// The lease that may be queued, and its maximum wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitSpec {
    pub lease_id: LeaseId,
    pub at_most: Duration,
}

/// The longest encoding of a lease id.
const LEASE_ID_BYTES: usize = 17;

const ACQUIRE: Option<Action> = Some(Action::Acquire);

impl<'a> CommandInfo<'a> {
    pub fn of(command: &'a Command) -> Self {
        match command {
            Command::Acquire(it) => Self::acquire(it),
            Command::AcquireMany(it) => Self::acquire_many(it),
            Command::AcquireWithOptions(it) => Self::acquire_as(it),
            Command::OpenSession(it) => Self::open_session(it),
            Command::HandOver(it) => Self::hand_over(it),
            Command::Attach { lease_id } => Self {
                action: "wait",
                is_audited: false,
                queueing: queueing(Some(*lease_id), WAIT_MS_MAX),
                ..Self::new("attach", ACQUIRE, RetryPolicy::Idempotent)
            },
            Command::Detach { .. } => Self {
                action: "wait",
                is_audited: false,
                ..Self::new("detach", ACQUIRE, RetryPolicy::Idempotent)
            },
            Command::Renew { .. } => {
                Self { is_audited: false, ..Self::new("renew", ACQUIRE, RetryPolicy::Idempotent) }
            }
            Command::Release { .. } => Self::new("release", ACQUIRE, RetryPolicy::Idempotent),
            Command::ForceRelease { name, target, reason, .. } => Self {
                rejected_action: Some("force-release"),
                lock: Some(name),
                other_bytes: reason.as_str().len(),
                ..Self::new("force-release", Some(Action::Force), retry_of_force(*target))
            },
            Command::RenewSession { .. } => Self {
                is_audited: false,
                ..Self::new("renew-session", ACQUIRE, RetryPolicy::Idempotent)
            },
            Command::CloseSession { .. } => {
                Self::new("close-session", ACQUIRE, RetryPolicy::Idempotent)
            }
            Command::SetValue { name, value, .. } => Self::set_value(name, value.as_ref()),
            Command::DeleteValue { name } => Self {
                rejected_action: Some("delete-value"),
                lock: Some(name),
                ..Self::new("delete-value", ACQUIRE, RetryPolicy::Never)
            },
            Command::PutRecord { key, value, .. } => {
                let value_bytes = value.as_ref().map_or(0, |value| value.as_bytes().len());
                Self {
                    other_bytes: key.as_str().len() + value_bytes,
                    ..Self::new("put-record", None, RetryPolicy::Never)
                }
            }
            Command::Transact(it) => Self::transact(it),
            Command::AcquireExtended(it) => Self::acquire_with(it),
            Command::HandOverTo(it) => Self::hand_over_to(it),
            Command::TransactAs(it) => Self::transact(&it.transact).of_holder(&it.holder),
            Command::RenewHolder(it) => Self::renew_holder(it),
            Command::ReleaseHolder(it) => Self::release_holder(it),
            Command::HolderRequest(it) => Self::holder_request(it),
            Command::AcquireOnce(it) => Self::acquire_once(it),
            Command::Edit(it) => Self::edit(it),
            Command::Charged(it) => Self::charged(&it.request),
            Command::Advance => Self::new("advance", None, RetryPolicy::Idempotent),
            Command::DetachAll => Self::new("detach-all", None, RetryPolicy::Idempotent),
        }
    }

    fn charged(request: &'a Chargeable) -> Self {
        match request {
            Chargeable::Acquire(it) => Self::acquire(it),
            Chargeable::AcquireMany(it) => Self::acquire_many(it),
            Chargeable::AcquireWithOptions(it) => Self::acquire_as(it),
            Chargeable::AcquireExtended(it) => Self::acquire_with(it),
            Chargeable::AcquireOnce(it) => Self::acquire_once(it),
            Chargeable::HandOver(it) => Self::hand_over(it),
            Chargeable::HandOverTo(it) => Self::hand_over_to(it),
            Chargeable::OpenSession(it) => Self::open_session(it),
            Chargeable::Transact(it) => Self::transact(it),
            Chargeable::TransactAs(it) => Self::transact(&it.transact).of_holder(&it.holder),
            Chargeable::SetValue { name, value, .. } => Self::set_value(name, Some(value)),
        }
    }

    fn new(label: &'static str, required_action: Option<Action>, retry: RetryPolicy) -> Self {
        Self {
            label,
            action: if required_action.is_some() { label } else { "what the cluster itself does" },
            is_audited: true,
            required_action,
            retry,
            ..Self::default()
        }
    }

    fn acquire(it: &'a Acquire) -> Self {
        Self {
            rejected_action: Some("acquire"),
            grows_state: true,
            queueing: queueing(Some(it.lease_id), it.wait.ms()),
            request_id: it.request_id,
            owner: Some(&it.owner),
            metadata: Some(&it.metadata),
            lock: Some(&it.name),
            ..Self::new("acquire", ACQUIRE, resume(Some(it.lease_id), it.request_id))
        }
    }

    fn acquire_many(it: &'a AcquireMany) -> Self {
        let first = it.claims.first().map(|claim| claim.lease_id);
        Self {
            action: "acquire",
            rejected_action: Some("acquire"),
            grows_state: true,
            queueing: queueing(first, it.wait.ms()),
            request_id: it.request_id,
            owner: Some(&it.owner),
            metadata: Some(&it.metadata),
            claims: &it.claims,
            ..Self::new("acquire-many", ACQUIRE, resume(first, it.request_id))
        }
    }

    fn acquire_as(it: &'a AcquireWithOptions) -> Self {
        let action = if it.is_freeze() { "freeze" } else { "acquire" };
        let reason = match it.options.bypass.as_deref() {
            Some(FreezeBypass::All(reason)) => Some(reason),
            Some(FreezeBypass::Under(_)) | None => None,
        };
        let except = it.options.except.iter().map(|name| name.as_str().len());
        Self {
            action,
            rejected_action: Some(action),
            overrides: reason,
            other_bytes: reason.map_or(0, |reason| reason.as_str().len()) + except.sum::<usize>(),
            ..Self::acquire_many(&it.request)
        }
    }

    fn acquire_with(it: &'a AcquireExtended) -> Self {
        let mut info = Self::acquire_as(&it.asked);
        if let Some(take_over) = &it.take_over {
            info.action = "take-over";
            info.rejected_action = Some("take-over");
            info.takes_over = Some(&take_over.reason);
            info.other_bytes += take_over.reason.as_str().len();
        }
        let Some(holder @ AsHolder { id, kind, .. }) = &it.holder else { return info };
        info.other_bytes += holder.enclosing().len() * LEASE_ID_BYTES;
        if let LeaseKind::Kept { ttl, is_background } = *kind {
            // The holder's name deduplicates the command, even without a request id.
            info.retry = RetryPolicy::Idempotent;
            info.persistent_holder = Some(id);
            info.affected_holder = ttl.affects_other_leases().then_some(id);
            if is_background {
                info.queueing = None;
            }
        }
        info.of_holder(id)
    }

    fn acquire_once(it: &'a AcquireOnce) -> Self {
        Self { queueing: None, ..Self::acquire_as(&it.asked) }
    }

    /// The request id makes an operation by name safe to retry.
    fn holder_request(it: &'a HolderRequest) -> Self {
        let info = match &it.action {
            HolderAction::Renew(renew) => Self::renew_holder(renew),
            HolderAction::Release(release) | HolderAction::ReleaseAbandoned(release) => {
                Self::release_holder(release)
            }
        };
        Self { retry: RetryPolicy::Idempotent, request_id: Some(it.request_id), ..info }
    }

    fn of_holder(self, holder: &'a HolderId) -> Self {
        let other_bytes = self.other_bytes + holder.name.as_str().len();
        Self { holder: Some(holder), other_bytes, ..self }
    }

    fn hand_over_to(it: &'a HandOverTo) -> Self {
        let affected_holder = it.ttl.affects_other_leases().then_some(&it.holder);
        Self { affected_holder, ..Self::hand_over(&it.hand_over) }.of_holder(&it.holder)
    }

    /// A new TTL can end the locks early, and a delayed duplicate could overwrite a newer TTL.
    fn renew_holder(it: &'a RenewHolder) -> Self {
        let sets_ttl = it.ttl != NewHolderTtl::Keep;
        let retry = if sets_ttl { RetryPolicy::Never } else { RetryPolicy::Idempotent };
        Self {
            is_audited: sets_ttl,
            affected_holder: sets_ttl.then_some(&it.holder),
            lock: it.lock.as_ref(),
            ..Self::new("renew-holder", ACQUIRE, retry)
        }
        .of_holder(&it.holder)
    }

    /// Not retried: a delayed duplicate could release a lock that the next job has acquired under
    /// the same holder name.
    fn release_holder(it: &'a ReleaseHolder) -> Self {
        Self {
            affected_holder: it.lock.is_none().then_some(&it.holder),
            lock: it.lock.as_ref(),
            ..Self::new("release-holder", ACQUIRE, RetryPolicy::Never)
        }
        .of_holder(&it.holder)
    }

    /// Not retried: a delayed duplicate could undo a newer edit.
    fn edit(it: &'a Edit) -> Self {
        let (lock, required_action) = match &it.target {
            EditTarget::Lease(_) => (None, ACQUIRE),
            EditTarget::Freeze { name, .. } => (Some(name), Some(Action::Force)),
        };
        let other_bytes = it.reason.as_ref().map_or(0, |reason| reason.as_str().len());
        Self { lock, other_bytes, ..Self::new("edit", required_action, RetryPolicy::Never) }
    }

    fn hand_over(it: &'a HandOver) -> Self {
        Self {
            rejected_action: Some("hand-over"),
            request_id: it.request_id,
            owner: Some(&it.owner),
            metadata: Some(&it.metadata),
            ..Self::new("hand-over", ACQUIRE, RetryPolicy::Idempotent)
        }
    }

    fn open_session(it: &'a OpenSession) -> Self {
        Self {
            rejected_action: Some("open-session"),
            grows_state: true,
            request_id: it.request_id,
            owner: Some(&it.owner),
            metadata: Some(&it.metadata),
            ..Self::new("open-session", ACQUIRE, RetryPolicy::Idempotent)
        }
    }

    fn set_value(name: &'a LockName, value: Option<&Value>) -> Self {
        Self {
            action: if value.is_some() { "set-value" } else { "delete-value" },
            rejected_action: Some("set-value"),
            grows_state: value.is_some(),
            lock: Some(name),
            other_bytes: value.map_or(0, |value| value.as_str().len()),
            ..Self::new("set-value", ACQUIRE, RetryPolicy::Never)
        }
    }

    fn transact(it: &'a Txn) -> Self {
        let writes = |step: &TxnOp| {
            matches!(step.mutation, Mutation::Put(_) | Mutation::Write { payload: Some(_), .. })
        };
        // Only a put on a free lock always creates a grant, whose lease then proves that the
        // transaction was applied.
        let retry = match it.ops.as_slice() {
            [TxnOp { precondition: Precondition::Free, mutation: Mutation::Put(put), .. }]
                if it.messages.is_empty() =>
            {
                RetryPolicy::Resume(put.lease_id)
            }
            _ => RetryPolicy::Never,
        };
        Self {
            rejected_action: Some("transact"),
            grows_state: it.ops.iter().any(writes),
            steps: &it.ops,
            other_bytes: it.messages.iter().map(Message::bytes).sum(),
            ..Self::new("transact", ACQUIRE, retry)
        }
    }

    /// Returns all locks that the command refers to.
    pub fn locks(&self) -> impl Iterator<Item = &'a LockName> + use<'a> {
        let claimed = self.claims.iter().map(|claim| &claim.name);
        let changed = self.steps.iter().map(|step| &step.name);
        self.lock.into_iter().chain(claimed).chain(changed)
    }
}

/// A delayed duplicate that targets all holders could take the lock from a new holder.
fn retry_of_force(target: ForceTarget) -> RetryPolicy {
    match target {
        ForceTarget::Token(_) | ForceTarget::Waiter(_) => RetryPolicy::Idempotent,
        ForceTarget::All => RetryPolicy::Never,
    }
}

/// Without a request id, a retried acquire would count as a second request.
fn resume(lease_id: Option<LeaseId>, request_id: Option<RequestId>) -> RetryPolicy {
    match (lease_id, request_id) {
        (Some(lease_id), None) => RetryPolicy::Resume(lease_id),
        (None, _) | (_, Some(_)) => RetryPolicy::Idempotent,
    }
}

fn queueing(lease_id: Option<LeaseId>, wait_ms: u64) -> Option<WaitSpec> {
    let at_most = Duration::from_millis(wait_ms);
    if wait_ms > 0 { Some(WaitSpec { lease_id: lease_id?, at_most }) } else { None }
}
