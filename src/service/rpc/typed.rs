//! Calls with the type of their answer.
//!
//! Between nodes every call is a [`RpcRequest`] and every answer a [`ResponseBody`]. The functions here pair the two, so that the
//! code that asks gets a `LockView` or a `Grant`. Only [`ResponseDecoder::of`] handles an answer of another kind.

use oarlock_core::command::{Command, ForceTarget, OpenSession};
use oarlock_core::history::{HistoryPage, PastGrant};
use oarlock_core::ids::{LeaseId, LockName, Reason, SessionId, Token, Value};
use oarlock_core::named::{Edit, HolderId, HolderView};
use oarlock_core::outcome::{
    Freeze, Grant, Holder, LeaseEnd, Outcome, Rejection, SessionInfo, ValueInfo,
};
use oarlock_core::query::{KeyPage, KeyView, LeaseView, LockPage, LockView, SessionView};
use oarlock_core::time::LockDelay;

use crate::rpc::alarm::Alarm;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    CredentialError, CredentialRequest, CredentialResponse, JoinToken, MembershipError,
    MembershipRequest, MembershipResponse, NodeId, Query, ResponseBody, RpcRequest, RpcResponse,
    ScheduleRequest, ScheduleResponse, TransferResult,
};

/// A call whose answer is a `T`.
pub struct TypedRequest<T> {
    pub call: RpcRequest,
    pub decoder: ResponseDecoder<T>,
}

/// A query whose answer is a `T`. The leader answers it, or any node from its own state.
pub struct TypedQuery<T> {
    pub(crate) query: Query,
    pub(crate) decoder: ResponseDecoder<T>,
}

impl<T> From<TypedQuery<T>> for TypedRequest<T> {
    fn from(TypedQuery { query, decoder }: TypedQuery<T>) -> Self {
        Self { call: RpcRequest::Read(query), decoder }
    }
}

/// What the lock rules make of a command.
pub type CommandResult<T> = Result<T, Rejection>;

/// A command that results in a `T` unless the lock rules reject it.
pub type Proposal<T> = TypedRequest<CommandResult<T>>;

/// Takes a `T` out of a reply.
pub struct ResponseDecoder<T>(fn(ResponseBody) -> Option<T>);

impl<T> ResponseDecoder<T> {
    /// Fails if the leader has answered with another kind of reply, which is a bug of this build or of its.
    pub fn of(
        &self,
        RpcResponse { now, body }: RpcResponse,
    ) -> Result<RpcResponse<T>, ServiceError> {
        match (self.0)(body) {
            Some(body) => Ok(RpcResponse { now, body }),
            None => Err(ServiceError::unknown("the answer is of another kind")),
        }
    }
}

/// The [`ResponseDecoder`] that accepts these kinds of reply.
macro_rules! decoder {
    ($($kind:pat => $value:expr),+ $(,)?) => {
        ResponseDecoder(|body| match body {
            $($kind => Some($value),)+
            _ => None,
        })
    };
}

/// The [`Proposal`] of a command that succeeds with this kind of outcome.
macro_rules! proposal {
    ($command:expr, $outcome:pat => $value:expr) => {
        TypedRequest {
            call: RpcRequest::Propose($command),
            decoder: decoder!(
                ResponseBody::Outcome($outcome) => Ok($value),
                ResponseBody::Outcome(Outcome::Rejected(rejection)) => Err(rejection),
            ),
        }
    };
}

/// A lock with its first waiters.
pub fn lock(name: LockName, waiters_max: u32) -> TypedQuery<LockView> {
    TypedQuery {
        query: Query::Lock { name, waiters_max },
        decoder: decoder!(ResponseBody::Lock(it) => it),
    }
}

/// A page of the locks whose names begin with a prefix.
pub fn locks(prefix: String, after: Option<String>, limit: u32) -> TypedQuery<LockPage> {
    let query = Query::Locks { prefix, after, limit };
    TypedQuery { query, decoder: decoder!(ResponseBody::Locks(it) => it) }
}

pub fn lease(id: LeaseId) -> TypedQuery<LeaseView> {
    TypedQuery { query: Query::Lease(id), decoder: decoder!(ResponseBody::Lease(it) => it) }
}

pub fn session(id: SessionId) -> TypedQuery<SessionView> {
    TypedQuery { query: Query::Session(id), decoder: decoder!(ResponseBody::Session(it) => it) }
}

/// The holder of a lock, if it has this token.
pub fn fence(name: LockName, token: Token) -> TypedQuery<Option<Holder>> {
    TypedQuery {
        query: Query::Fence { name, token },
        decoder: decoder!(ResponseBody::Fence(it) => it),
    }
}

/// The grants of a lock, the newest first.
pub fn history(name: LockName, before: Option<Token>, limit: u32) -> TypedQuery<HistoryPage> {
    let query = Query::History { name, before, limit };
    TypedQuery { query, decoder: decoder!(ResponseBody::History(it) => it) }
}

/// The grant that had this token.
pub fn grant(token: Token) -> TypedQuery<Option<PastGrant>> {
    TypedQuery { query: Query::Token(token), decoder: decoder!(ResponseBody::Grant(it) => it) }
}

/// One view for each name.
pub fn keys(names: Vec<LockName>) -> TypedQuery<Vec<KeyView>> {
    TypedQuery { query: Query::Keys(names), decoder: decoder!(ResponseBody::Keys(it) => it) }
}

/// A page of the keys whose names begin with a prefix.
pub fn key_page(prefix: String, after: Option<String>, limit: u32) -> TypedQuery<KeyPage> {
    let query = Query::KeyPage { prefix, after, limit };
    TypedQuery { query, decoder: decoder!(ResponseBody::KeyPage(it) => it) }
}

/// The freezes that cover a lock, or those of names with a prefix.
pub fn freezes(lock: Option<LockName>, prefix: String) -> TypedQuery<Vec<Freeze>> {
    TypedQuery {
        query: Query::Freezes { lock, prefix },
        decoder: decoder!(ResponseBody::Freezes(it) => it),
    }
}

/// The freezes of exactly this name. Needs the right to force them.
pub fn freezes_of(covers: LockName) -> TypedQuery<Vec<Freeze>> {
    TypedQuery {
        query: Query::FreezesOf(covers),
        decoder: decoder!(ResponseBody::FreezesOf(it) => it),
    }
}

/// A named holder, if it exists.
pub fn holder(id: HolderId) -> TypedQuery<Option<Box<HolderView>>> {
    TypedQuery { query: Query::Holder(id), decoder: decoder!(ResponseBody::Holder(it) => it) }
}

/// Any command, for callers that handle several kinds of outcome.
pub fn outcome(command: Command) -> TypedRequest<Outcome> {
    TypedRequest {
        call: RpcRequest::Propose(command),
        decoder: decoder!(ResponseBody::Outcome(it) => it),
    }
}

/// Commands that enter the log in this order, with one result for each.
pub fn outcomes(commands: Vec<Command>) -> TypedRequest<Vec<Result<Outcome, ServiceError>>> {
    TypedRequest {
        call: RpcRequest::ProposeAll(commands),
        decoder: decoder!(ResponseBody::Outcomes(it) => it),
    }
}

/// A command that results in one grant and does not wait: an acquire, a freeze or a hand-over.
pub fn acquire(acquire: Command) -> Proposal<Box<Grant>> {
    proposal!(acquire, Outcome::Granted(grant) => grant)
}

pub fn renew(lease_id: LeaseId) -> Proposal<Box<Grant>> {
    proposal!(Command::Renew { lease_id }, Outcome::Renewed(grant) => grant)
}

pub fn release(lease_id: LeaseId) -> Proposal<LeaseEnd> {
    proposal!(Command::Release { lease_id }, Outcome::Released(ended) => ended)
}

pub fn edit(edit: Edit) -> Proposal<Box<Grant>> {
    proposal!(Command::Edit(Box::new(edit)), Outcome::Renewed(grant) => grant)
}

/// `command` renews a named holder.
pub fn renew_holder(command: Command) -> Proposal<Box<HolderView>> {
    proposal!(command, Outcome::HolderRenewed(view) => view)
}

/// `command` releases by name. Results in what ended, and in the number of inside leases that held
/// a lock.
pub fn release_holder(command: Command) -> Proposal<(Vec<LeaseEnd>, u64)> {
    proposal!(command, Outcome::HolderReleased { ended, running } => (ended, running))
}

pub fn force_release(
    name: LockName,
    target: ForceTarget,
    reason: Reason,
    lock_delay: Option<LockDelay>,
) -> Proposal<Vec<LeaseEnd>> {
    let command = Command::ForceRelease { name, target, reason, lock_delay };
    proposal!(command, Outcome::ForceReleased(ended) => ended)
}

pub fn open_session(open: OpenSession) -> Proposal<SessionInfo> {
    proposal!(Command::OpenSession(open), Outcome::SessionOpened(info) => info)
}

pub fn renew_session(session_id: SessionId) -> Proposal<SessionInfo> {
    proposal!(Command::RenewSession { session_id }, Outcome::SessionRenewed(info) => info)
}

/// Results in the number of leases that ended with the session.
pub fn close_session(session_id: SessionId) -> Proposal<u64> {
    let command = Command::CloseSession { session_id };
    proposal!(command, Outcome::SessionClosed { leases_ended, .. } => leases_ended)
}

pub fn set_value(
    name: LockName,
    lease_id: LeaseId,
    value: Option<Value>,
) -> Proposal<Option<Box<ValueInfo>>> {
    proposal!(Command::SetValue { name, lease_id, value }, Outcome::ValueSet(written) => written)
}

/// Results in whether the lock had a value.
pub fn delete_value(name: LockName) -> Proposal<bool> {
    proposal!(Command::DeleteValue { name }, Outcome::ValueDeleted { existed } => existed)
}

/// What became of a transaction that was computed from a state of its locks.
pub(crate) enum LatchedTxnResult {
    Applied(Outcome),
    /// Nothing was done, because others had changed the locks. The caller has the turn, and this is their state.
    Conflict {
        id: u64,
        views: Vec<KeyView>,
    },
}

/// A call with a computed transaction.
pub(crate) fn latched_txn(call: RpcRequest) -> TypedRequest<LatchedTxnResult> {
    let decoder = decoder!(
        ResponseBody::Outcome(outcome) => LatchedTxnResult::Applied(outcome),
        ResponseBody::Conflict { id, views } => LatchedTxnResult::Conflict { id, views },
    );
    TypedRequest { call, decoder }
}

/// The log position that contains every acknowledged change.
pub(crate) fn position() -> TypedRequest<u64> {
    TypedRequest { call: RpcRequest::Position, decoder: decoder!(ResponseBody::Position(it) => it) }
}

pub fn alarms() -> TypedRequest<Vec<Alarm>> {
    TypedRequest { call: RpcRequest::Alarms, decoder: decoder!(ResponseBody::Alarms(it) => it) }
}

pub fn transfer_leader(to: Option<NodeId>) -> TypedRequest<TransferResult> {
    TypedRequest {
        call: RpcRequest::TransferLeader(to),
        decoder: decoder!(ResponseBody::Transfer(it) => it),
    }
}

pub fn members(change: MembershipRequest) -> TypedRequest<MembershipResponse> {
    TypedRequest {
        call: RpcRequest::Members(change),
        decoder: decoder!(ResponseBody::Members(it) => it),
    }
}

/// A join token and its lifetime in milliseconds.
pub fn invite(
    node_id: Option<NodeId>,
    ttl_ms: u64,
) -> TypedRequest<Result<(JoinToken, u64), MembershipError>> {
    let decoder = decoder!(
        ResponseBody::Members(MembershipResponse::Invited { token, expires_in_ms }) => Ok((token, expires_in_ms)),
        ResponseBody::Members(MembershipResponse::Rejected(error)) => Err(error),
    );
    TypedRequest {
        call: RpcRequest::Members(MembershipRequest::Invite { node_id, ttl_ms }),
        decoder,
    }
}

/// Whether the credentials have changed.
pub(crate) fn tokens(change: CredentialRequest) -> TypedRequest<Result<bool, CredentialError>> {
    let decoder = decoder!(
        ResponseBody::Tokens(CredentialResponse::Created) => Ok(true),
        ResponseBody::Tokens(CredentialResponse::Revoked { existed }) => Ok(existed),
        ResponseBody::Tokens(CredentialResponse::Rejected(error)) => Err(error),
    );
    TypedRequest { call: RpcRequest::Tokens(change), decoder }
}

pub(crate) fn plans(change: ScheduleRequest) -> TypedRequest<ScheduleResponse> {
    TypedRequest {
        call: RpcRequest::Schedules(change),
        decoder: decoder!(ResponseBody::Schedules(it) => it),
    }
}

#[cfg(test)]
mod tests {
    use oarlock_core::time::LeaseTime;

    use super::*;

    #[test]
    fn an_answer_of_another_kind_leaves_the_outcome_unknown() {
        let read =
            |body| close_session(SessionId(1)).decoder.of(RpcResponse { now: LeaseTime(7), body });
        let closed = Outcome::SessionClosed { session_id: SessionId(1), leases_ended: 2 };
        assert_eq!(
            read(ResponseBody::Outcome(closed)),
            Ok(RpcResponse { now: LeaseTime(7), body: Ok(2) })
        );
        let rejected = read(ResponseBody::Outcome(Outcome::Rejected(Rejection::SessionUnknown)));
        assert_eq!(rejected.map(|reply| reply.body), Ok(Err(Rejection::SessionUnknown)));
        for other in [ResponseBody::Outcome(Outcome::Done), ResponseBody::Position(3)] {
            assert!(read(other).is_err_and(|error| !error.is_not_done()));
        }
    }
}
