//! Calls with the type of their answer.
//!
//! Between nodes every call is a [`Call`] and every answer a [`ReplyBody`]. The functions here pair the two, so that the
//! code that asks gets a `LockView` or a `Grant`. Only [`AnswerType::of`] handles an answer of another kind.

use oarlock_core::command::{Command, ForceTarget, OpenSession};
use oarlock_core::history::{HistoryPage, PastGrant};
use oarlock_core::ids::{LeaseId, LockName, Reason, SessionId, Token, Value};
use oarlock_core::named::{Edit, HolderId, HolderView};
use oarlock_core::outcome::{
    Ended, Freeze, Grant, Holder, Outcome, Rejection, SessionInfo, ValueInfo,
};
use oarlock_core::query::{KeyPage, KeyView, LeaseView, LockPage, LockView, SessionView};
use oarlock_core::time::LockDelay;

use crate::call::{
    Call, JoinToken, MembersCall, MembersRefusal, MembersReply, NodeId, PlansCall, PlansReply,
    Query, Reply, ReplyBody, TokensCall, TokensRefusal, TokensReply, Transfer,
};
use crate::error::ServiceError;
use crate::stoppage::Stoppage;

/// A call whose answer is a `T`.
pub struct Ask<T> {
    pub call: Call,
    pub answer: AnswerType<T>,
}

/// A query whose answer is a `T`. The leader answers it, or any node from its own state.
pub struct Read<T> {
    pub(crate) query: Query,
    pub(crate) answer: AnswerType<T>,
}

impl<T> From<Read<T>> for Ask<T> {
    fn from(Read { query, answer }: Read<T>) -> Self {
        Self { call: Call::Read(query), answer }
    }
}

/// What the lock rules make of a command.
pub type Ruling<T> = Result<T, Rejection>;

/// A command that results in a `T` unless the lock rules reject it.
pub type Proposal<T> = Ask<Ruling<T>>;

/// Takes a `T` out of a reply.
pub struct AnswerType<T>(fn(ReplyBody) -> Option<T>);

impl<T> AnswerType<T> {
    /// Fails if the leader has answered with another kind of reply, which is a bug of this build or of its.
    pub fn of(&self, Reply { now, body }: Reply) -> Result<Reply<T>, ServiceError> {
        match (self.0)(body) {
            Some(body) => Ok(Reply { now, body }),
            None => Err(ServiceError::unknown("the answer is of another kind")),
        }
    }
}

/// The [`AnswerType`] that accepts these kinds of reply.
macro_rules! answer {
    ($($kind:pat => $value:expr),+ $(,)?) => {
        AnswerType(|body| match body {
            $($kind => Some($value),)+
            _ => None,
        })
    };
}

/// The [`Proposal`] of a command that succeeds with this kind of outcome.
macro_rules! proposal {
    ($command:expr, $outcome:pat => $value:expr) => {
        Ask {
            call: Call::Propose($command),
            answer: answer!(
                ReplyBody::Outcome($outcome) => Ok($value),
                ReplyBody::Outcome(Outcome::Rejected(rejection)) => Err(rejection),
            ),
        }
    };
}

/// A lock with its first waiters.
pub fn lock(name: LockName, waiters_max: u32) -> Read<LockView> {
    Read { query: Query::Lock { name, waiters_max }, answer: answer!(ReplyBody::Lock(it) => it) }
}

/// A page of the locks whose names begin with a prefix.
pub fn locks(prefix: String, after: Option<String>, limit: u32) -> Read<LockPage> {
    let query = Query::Locks { prefix, after, limit };
    Read { query, answer: answer!(ReplyBody::Locks(it) => it) }
}

pub fn lease(id: LeaseId) -> Read<LeaseView> {
    Read { query: Query::Lease(id), answer: answer!(ReplyBody::Lease(it) => it) }
}

pub fn session(id: SessionId) -> Read<SessionView> {
    Read { query: Query::Session(id), answer: answer!(ReplyBody::Session(it) => it) }
}

/// The holder of a lock, if it has this token.
pub fn fence(name: LockName, token: Token) -> Read<Option<Holder>> {
    Read { query: Query::Fence { name, token }, answer: answer!(ReplyBody::Fence(it) => it) }
}

/// The grants of a lock, the newest first.
pub fn history(name: LockName, before: Option<Token>, limit: u32) -> Read<HistoryPage> {
    let query = Query::History { name, before, limit };
    Read { query, answer: answer!(ReplyBody::History(it) => it) }
}

/// The grant that had this token.
pub fn grant(token: Token) -> Read<Option<PastGrant>> {
    Read { query: Query::Token(token), answer: answer!(ReplyBody::Grant(it) => it) }
}

/// One view for each name.
pub fn keys(names: Vec<LockName>) -> Read<Vec<KeyView>> {
    Read { query: Query::Keys(names), answer: answer!(ReplyBody::Keys(it) => it) }
}

/// A page of the keys whose names begin with a prefix.
pub fn key_page(prefix: String, after: Option<String>, limit: u32) -> Read<KeyPage> {
    let query = Query::KeyPage { prefix, after, limit };
    Read { query, answer: answer!(ReplyBody::KeyPage(it) => it) }
}

/// The freezes that cover a lock, or those of names with a prefix.
pub fn freezes(lock: Option<LockName>, prefix: String) -> Read<Vec<Freeze>> {
    Read { query: Query::Freezes { lock, prefix }, answer: answer!(ReplyBody::Freezes(it) => it) }
}

/// The freezes of exactly this name. Needs the right to force them.
pub fn freezes_of(covers: LockName) -> Read<Vec<Freeze>> {
    Read { query: Query::FreezesOf(covers), answer: answer!(ReplyBody::FreezesOf(it) => it) }
}

/// A named holder, if it exists.
pub fn holder(id: HolderId) -> Read<Option<Box<HolderView>>> {
    Read { query: Query::Holder(id), answer: answer!(ReplyBody::Holder(it) => it) }
}

/// Any command, for callers that handle several kinds of outcome.
pub fn outcome(command: Command) -> Ask<Outcome> {
    Ask { call: Call::Propose(command), answer: answer!(ReplyBody::Outcome(it) => it) }
}

/// Commands that enter the log in this order, with one result for each.
pub fn outcomes(commands: Vec<Command>) -> Ask<Vec<Result<Outcome, ServiceError>>> {
    Ask { call: Call::ProposeAll(commands), answer: answer!(ReplyBody::Outcomes(it) => it) }
}

/// A command that results in one grant and does not wait: an acquire, a freeze or a hand-over.
pub fn take(acquire: Command) -> Proposal<Box<Grant>> {
    proposal!(acquire, Outcome::Granted(grant) => grant)
}

pub fn renew(lease_id: LeaseId) -> Proposal<Box<Grant>> {
    proposal!(Command::Renew { lease_id }, Outcome::Renewed(grant) => grant)
}

pub fn release(lease_id: LeaseId) -> Proposal<Ended> {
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
pub fn release_holder(command: Command) -> Proposal<(Vec<Ended>, u64)> {
    proposal!(command, Outcome::HolderReleased { ended, running } => (ended, running))
}

pub fn force_release(
    name: LockName,
    target: ForceTarget,
    reason: Reason,
    lock_delay: Option<LockDelay>,
) -> Proposal<Vec<Ended>> {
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
pub(crate) enum InTurn {
    Applied(Outcome),
    /// Nothing was done, because others had changed the locks. The caller has the turn, and this is their state.
    Turn {
        id: u64,
        views: Vec<KeyView>,
    },
}

/// A call with a computed transaction.
pub(crate) fn in_turn(call: Call) -> Ask<InTurn> {
    let answer = answer!(
        ReplyBody::Outcome(outcome) => InTurn::Applied(outcome),
        ReplyBody::Turn { id, views } => InTurn::Turn { id, views },
    );
    Ask { call, answer }
}

/// The log position that contains every acknowledged change.
pub(crate) fn position() -> Ask<u64> {
    Ask { call: Call::Position, answer: answer!(ReplyBody::Position(it) => it) }
}

pub fn stoppages() -> Ask<Vec<Stoppage>> {
    Ask { call: Call::Stoppages, answer: answer!(ReplyBody::Stoppages(it) => it) }
}

pub fn transfer_leader(to: Option<NodeId>) -> Ask<Transfer> {
    Ask { call: Call::TransferLeader(to), answer: answer!(ReplyBody::Transfer(it) => it) }
}

pub fn members(change: MembersCall) -> Ask<MembersReply> {
    Ask { call: Call::Members(change), answer: answer!(ReplyBody::Members(it) => it) }
}

/// A join token and its lifetime in milliseconds.
pub fn invite(
    node_id: Option<NodeId>,
    ttl_ms: u64,
) -> Ask<Result<(JoinToken, u64), MembersRefusal>> {
    let answer = answer!(
        ReplyBody::Members(MembersReply::Invited { token, expires_in_ms }) => Ok((token, expires_in_ms)),
        ReplyBody::Members(MembersReply::Refused(refusal)) => Err(refusal),
    );
    Ask { call: Call::Members(MembersCall::Invite { node_id, ttl_ms }), answer }
}

/// Whether the credentials have changed.
pub(crate) fn tokens(change: TokensCall) -> Ask<Result<bool, TokensRefusal>> {
    let answer = answer!(
        ReplyBody::Tokens(TokensReply::Created) => Ok(true),
        ReplyBody::Tokens(TokensReply::Revoked { existed }) => Ok(existed),
        ReplyBody::Tokens(TokensReply::Refused(refusal)) => Err(refusal),
    );
    Ask { call: Call::Tokens(change), answer }
}

pub(crate) fn plans(change: PlansCall) -> Ask<PlansReply> {
    Ask { call: Call::Plans(change), answer: answer!(ReplyBody::Plans(it) => it) }
}

#[cfg(test)]
mod tests {
    use oarlock_core::time::LeaseTime;

    use super::*;

    #[test]
    fn an_answer_of_another_kind_leaves_the_outcome_unknown() {
        let read = |body| close_session(SessionId(1)).answer.of(Reply { now: LeaseTime(7), body });
        let closed = Outcome::SessionClosed { session_id: SessionId(1), leases_ended: 2 };
        assert_eq!(read(ReplyBody::Outcome(closed)), Ok(Reply { now: LeaseTime(7), body: Ok(2) }));
        let rejected = read(ReplyBody::Outcome(Outcome::Rejected(Rejection::SessionUnknown)));
        assert_eq!(rejected.map(|reply| reply.body), Ok(Err(Rejection::SessionUnknown)));
        for other in [ReplyBody::Outcome(Outcome::Done), ReplyBody::Position(3)] {
            assert!(read(other).is_err_and(|error| !error.is_not_done()));
        }
    }
}
