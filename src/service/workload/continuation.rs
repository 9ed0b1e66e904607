//! The requests with which an expired JWT can continue running work.
//!
//! Expired JWTs end up in build logs, so the JWT alone must not be enough. A request also needs one
//! of two further proofs that it comes from the workload:
//!
//! - the secret id of the lease, the session or the original request;
//! - for a named holder or a lock, whose name is no secret: a lease of that holder or lock that was
//!   acquired with the same subject and run.
//!
//! No such request acquires a lock that the workload does not already hold or wait for.

use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::machine::Machine;
use oarlock_core::named::{EditTarget, HolderId, HolderWait};

use crate::rpc::command_info::CommandInfo;
use crate::rpc::messages::{Query, RpcRequest};
use crate::workload::jwt::VerifiedJwt;

/// Maximum number of holders of a shared lock among which a run is searched.
const HOLDERS_SEARCHED_MAX: usize = 1_000;

/// Whether a request only continues what the workload of this JWT has started.
pub(crate) fn continues_work(call: &RpcRequest, jwt: &VerifiedJwt, machine: &Machine) -> bool {
    match call {
        RpcRequest::Propose(command) => command_continues(command, jwt, machine),
        RpcRequest::ProposeAll(commands) => {
            commands.iter().all(|command| command_continues(command, jwt, machine))
        }
        RpcRequest::Read(Query::Lease(_) | Query::Session(_)) => true,
        RpcRequest::Read(Query::Holder(holder)) => locks_of_run(holder, jwt, machine).is_some(),
        // A fence check, and the read of a value.
        RpcRequest::Read(Query::Fence { name, .. } | Query::Lock { name, waiters_max: 0 }) => {
            let holders = machine.lock(name, HOLDERS_SEARCHED_MAX, 0).holders;
            holders.iter().any(|holder| jwt.is_origin_of(&holder.metadata))
        }
        _ => false,
    }
}

fn command_continues(command: &Command, jwt: &VerifiedJwt, machine: &Machine) -> bool {
    let info = CommandInfo::of(command);
    let is_retry = || info.request_id.is_some_and(|id| machine.is_duplicate_request(id));
    let is_within_own_holder = || {
        let locks = info.holder.and_then(|holder| locks_of_run(holder, jwt, machine));
        locks.is_some_and(|locks| info.locks().all(|name| locks.contains(name)))
    };
    match command {
        Command::Attach { .. }
        | Command::Detach { .. }
        | Command::Renew { .. }
        | Command::Release { .. }
        | Command::RenewSession { .. }
        | Command::CloseSession { .. }
        | Command::SetValue { .. }
        | Command::HandOver(_) => true,
        Command::Edit(edit) => matches!(edit.target, EditTarget::Lease(_)),
        // A hand-over can set the TTL of the receiving holder, and so end its other locks. That holder
        // must therefore be new, or belong to this run.
        Command::HandOverTo(it) => {
            machine.named_holder(&it.holder).is_none() || is_retry() || is_within_own_holder()
        }
        Command::Acquire(_)
        | Command::AcquireMany(_)
        | Command::AcquireWithOptions(_)
        | Command::AcquireExtended(_)
        | Command::AcquireOnce(_)
        | Command::OpenSession(_)
        | Command::RenewHolder(_)
        | Command::ReleaseHolder(_)
        | Command::HolderRequest(_) => is_retry() || is_within_own_holder(),
        Command::ForceRelease { .. }
        | Command::DeleteValue { .. }
        | Command::Transact(_)
        | Command::TransactAs(_)
        | Command::PutRecord { .. }
        | Command::Charged(_)
        | Command::Advance
        | Command::DetachAll => false,
    }
}

/// Returns the locks that a named holder holds or waits for, provided that the run of this JWT has
/// requested at least one of them.
fn locks_of_run(holder: &HolderId, jwt: &VerifiedJwt, machine: &Machine) -> Option<Vec<LockName>> {
    let view = machine.named_holder(holder)?;
    let is_own_wait = |wait: &HolderWait| {
        let position = usize::try_from(wait.position).unwrap_or(usize::MAX);
        let queue = machine.lock(&wait.name, 0, position).waiters;
        queue.last().is_some_and(|waiter| jwt.is_origin_of(&waiter.metadata))
    };
    let is_own = view.leases.iter().any(|lease| jwt.is_origin_of(&lease.grant.metadata))
        || view.waiting.iter().any(is_own_wait);
    let held = view.leases.into_iter().map(|lease| lease.grant.name);
    is_own.then(|| held.chain(view.waiting.into_iter().map(|wait| wait.name)).collect())
}
