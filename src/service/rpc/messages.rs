//! Calls and replies as nodes send them to each other: a follower forwards a [`RpcRequest`] to the
//! leader, which answers with a [`RpcResponse`] or a [`ServiceError`].
//!
//! They are encoded without names, so variants and fields are appended and never reordered.

use std::time::Duration;

use oarlock_core::command::{Command, LEVEL_OF_NAMED_HOLDERS, LEVEL_OF_TERMS};
use oarlock_core::history::{HistoryPage, PastGrant};
use oarlock_core::ids::{LeaseId, LockName, SessionId, Token};
use oarlock_core::named::{HolderId, HolderView};
use oarlock_core::outcome::{Freeze, Holder, Outcome};
use oarlock_core::query::{KeyPage, KeyView, LeaseView, LockPage, LockView, SessionView};
use oarlock_core::time::LeaseTime;
use serde::{Deserialize, Serialize};

use crate::auth::access_token::Hash;
use crate::rpc::alarm::Alarm;
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;

/// How long a call may take, not counting the wait that it asks for. Covers an election.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

/// The number of a node, fixed by its configuration and never reused.
pub type NodeId = u64;

/// A call that any node accepts and only the leader answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcRequest {
    /// Proposes a command. An acquire that has to queue is answered when its wait ends.
    Propose(Command),
    /// A linearizable read.
    Read(Query),
    /// Asks for the log position that a state must have reached to contain every acknowledged
    /// change.
    Position,
    /// Hands leadership to this voter, or to the one with the most complete log.
    TransferLeader(Option<NodeId>),
    Members(MembershipRequest),
    Tokens(CredentialRequest),
    /// Proposes commands that enter the log in this order. None of them waits in a queue.
    ProposeAll(Vec<Command>),
    /// Asks any member for the sums of its state, to compare them.
    StateHashes,
    /// Proposes a transaction that was computed from a state of its locks, once other such changes of them are
    /// done.
    LatchedTxn {
        /// The turn that an earlier [`ResponseBody::Turn`] gave.
        latch_id: Option<u64>,
        command: Command,
    },
    Schedules(ScheduleRequest),
    /// Asks any member about its own clients, in words that its surface knows.
    ClientQuery(Vec<Vec<u8>>),
    /// Asks why the leader grants nothing.
    Alarms,
}

impl RpcRequest {
    /// The lowest behaviour level whose builds can read this call. A node sends it only to a node that
    /// has announced that level.
    pub fn level(&self) -> u16 {
        match self {
            Self::Propose(command)
            | Self::LatchedTxn { command: command @ Command::TransactAs(_), .. } => command.level(),
            Self::ClientQuery(_)
            | Self::Alarms
            | Self::Read(Query::Holder(_) | Query::FreezesOf(_))
            | Self::Schedules(ScheduleRequest::CreateNamed { .. }) => 6,
            Self::StateHashes
            | Self::LatchedTxn { .. }
            | Self::Schedules(_)
            | Self::Read(Query::Freezes { .. }) => 5,
            Self::Read(Query::KeyPage { .. }) => 4,
            Self::ProposeAll(commands) => commands.iter().map(Command::level).fold(3, u16::max),
            Self::Read(Query::Keys(_)) => 3,
            Self::Tokens(CredentialRequest::Create { rights, .. })
                if rights.iter().any(|right| right == "backup") =>
            {
                5
            }
            Self::Read(_)
            | Self::Position
            | Self::TransferLeader(_)
            | Self::Members(_)
            | Self::Tokens(_) => 1,
        }
    }

    /// The behaviour level that brought the feature which the call uses, if its client is told to upgrade the nodes.
    pub fn required_feature_level(&self) -> Option<u16> {
        match self {
            Self::Propose(command) | Self::LatchedTxn { command, .. } => match command {
                Command::AcquireWithOptions(_)
                | Command::AcquireExtended(_)
                | Command::HandOverTo(_)
                | Command::TransactAs(_)
                | Command::RenewHolder(_)
                | Command::ReleaseHolder(_)
                | Command::HolderRequest(_)
                | Command::AcquireOnce(_)
                | Command::Edit(_) => Some(command.level()),
                _ => None,
            },
            Self::Read(Query::Holder(_) | Query::FreezesOf(_))
            | Self::Schedules(ScheduleRequest::CreateNamed { .. }) => Some(LEVEL_OF_NAMED_HOLDERS),
            Self::Read(Query::Freezes { .. }) | Self::Schedules(_) => Some(LEVEL_OF_TERMS),
            _ => None,
        }
    }

    /// How long the call may stand in the queue of a lock; `None` if it cannot.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let Self::Propose(command) = self else { return None };
        CommandInfo::of(command).queueing.map(|queueing| queueing.at_most)
    }
}

/// How long a call may take, counted from its arrival.
pub fn deadline_of(call: &RpcRequest) -> Duration {
    REQUEST_DEADLINE + call.wait().unwrap_or_default()
}

/// The answer to a [`RpcRequest`], with the lease clock of the moment it was made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RpcResponse<T = ResponseBody> {
    pub now: LeaseTime,
    pub body: T,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResponseBody {
    Outcome(Outcome),
    Lock(LockView),
    Locks(LockPage),
    Lease(LeaseView),
    Session(SessionView),
    /// The holder, if the token belongs to a lease that is held.
    Fence(Option<Holder>),
    History(HistoryPage),
    Grant(Option<PastGrant>),
    Position(u64),
    Transfer(TransferResult),
    Members(MembershipResponse),
    Tokens(CredentialResponse),
    /// One result for each command of a [`RpcRequest::ProposeAll`].
    Outcomes(Vec<Result<Outcome, ServiceError>>),
    /// One view for each name of a [`Query::Keys`], by the clock of the reply.
    Keys(Vec<KeyView>),
    KeyPage(KeyPage),
    /// Sums of the state by log index.
    StateHashes(Vec<(u64, u64)>),
    /// The locks of a [`RpcRequest::InTurn`] are not as it expects, and nothing was done. Others wait until the caller has
    /// computed again from this state, for a short time.
    Conflict {
        id: u64,
        /// One view for each lock, by the clock of the reply.
        views: Vec<KeyView>,
    },
    Freezes(Vec<Freeze>),
    Schedules(ScheduleResponse),
    ClientQuery(Vec<u8>),
    /// `None` if the caller's identity has no holder of that name.
    Holder(Option<Box<HolderView>>),
    FreezesOf(Vec<Freeze>),
    Alarms(Vec<Alarm>),
}

/// A question about the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    Lock {
        name: LockName,
        waiters_max: u32,
    },
    Locks {
        prefix: String,
        after: Option<String>,
        limit: u32,
    },
    Lease(LeaseId),
    Session(SessionId),
    /// Whether the token belongs to a lease of that lock which is held now.
    Fence {
        name: LockName,
        token: Token,
    },
    /// The grants of a lock, the newest first.
    History {
        name: LockName,
        before: Option<Token>,
        limit: u32,
    },
    /// The grant that had this token.
    Token(Token),
    /// Locks as clients see them that know locks by name and payload.
    Keys(Vec<LockName>),
    /// A page of the locks whose names begin with a prefix, in the form of [`Query::Keys`].
    KeyPage {
        prefix: String,
        after: Option<String>,
        limit: u32,
    },
    /// The freezes in force that cover a lock, or those of names with a prefix.
    Freezes {
        lock: Option<LockName>,
        prefix: String,
    },
    /// A named holder with its leases.
    Holder(HolderId),
    /// The freezes of exactly this name, for a caller that may force them.
    FreezesOf(LockName),
}

impl Query {
    /// The lock that the query names.
    pub(crate) fn lock(&self) -> Option<&LockName> {
        match self {
            Self::Lock { name, .. } | Self::Fence { name, .. } | Self::History { name, .. } => {
                Some(name)
            }
            Self::Locks { .. }
            | Self::Lease(_)
            | Self::Session(_)
            | Self::Token(_)
            | Self::Keys(_)
            | Self::KeyPage { .. }
            | Self::Freezes { .. }
            | Self::Holder(_)
            | Self::FreezesOf(_) => None,
        }
    }
}

/// The result of a transfer of leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResult {
    /// This node leads now. It is not the requested one if that one did not take over in time.
    To(NodeId),
    /// Nothing happened: the cluster has no such voter.
    NoSuchVoter,
    /// The voter was asked, and no node was seen to lead within some election timeouts.
    NotInTime,
    /// Nothing happened: the requested voter, or every other voter, has not answered lately.
    Unresponsive,
}

/// A change of the members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipRequest {
    /// Creates a join token for one machine, under this id or the next free one.
    Invite { node_id: Option<NodeId>, ttl_ms: u64 },
    /// Adds a machine that shows a join token.
    Join(Box<JoinRequest>),
    /// Makes a learner a voter once it has caught up.
    Promote(NodeId),
    /// Removes a member for good.
    Remove { node_id: NodeId, force: bool },
    /// Promotes one member and removes the other in one change.
    Replace { old: NodeId, new: NodeId },
}

/// What a machine sends to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token: JoinToken,
    /// A random id that the machine chose and stored before it sent the call.
    pub instance_id: u128,
    pub peer_address: String,
    pub api_address: String,
}

/// An invitation for one machine; `members::join_token` has its text form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    pub cluster_id: u128,
    pub node_id: NodeId,
    pub secret: Secret,
}

/// 128 random bits, which `Debug` does not print.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub u128);

/// A member and the instance that must answer under its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    pub node_id: NodeId,
    pub peer_address: String,
    pub api_address: String,
    pub instance_id: u128,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipResponse {
    Invited {
        token: JoinToken,
        expires_in_ms: u64,
    },
    /// The machine is a member now; these are all members.
    Joined(Vec<KnownMember>),
    /// The members are as requested.
    Changed,
    /// Nothing changed.
    Rejected(MembershipError),
}

/// Why the members did not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipError {
    NoSuchMember(NodeId),
    /// The id was used before, and ids are never used again. `next` is free.
    IdUsed {
        next: NodeId,
    },
    /// The number of entries that the log of the member lacks; `None` if the member has not answered.
    Behind {
        node_id: NodeId,
        entries: Option<u64>,
    },
    /// Another change is in progress.
    Busy,
    /// The cluster would have too few voters left.
    TooFew {
        left: u64,
    },
    /// Of the remaining voters `answer` answer, and a majority is `needed`.
    OutOfTouch {
        answer: u64,
        needed: u64,
    },
    Token(JoinTokenError),
    /// The id is so far above the used ones that ids could run out.
    IdTooHigh {
        highest: NodeId,
    },
    /// Members must not connect to this address of the machine.
    Address(String),
}

/// What is wrong with a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinTokenError {
    OtherCluster,
    /// It was never created, was withdrawn, or has another secret. One answer for all three tells
    /// an attacker nothing.
    Unknown,
    Expired,
    /// Another instance has used it.
    Used,
    /// The invited node joined and was removed.
    Removed,
}

/// A change of the planned freezes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleRequest {
    /// `plan` is the text of its record.
    Create {
        covers: LockName,
        plan: String,
    },
    Remove {
        id: String,
    },
    /// Makes a plan whose metadata name a holder. It replaces the plan that the same identity and holder have for `covers`.
    CreateNamed {
        covers: LockName,
        plan: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleResponse {
    Created,
    Removed { existed: bool },
    Rejected(ScheduleError),
}

/// Why a freeze was not planned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleError {
    TooMany {
        limit: u64,
    },
    /// The texts of the plan do not fit into a record.
    TooLarge,
    /// The leader cannot tell when it is in force, for this reason.
    Unreadable(String),
}

/// A change of the credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialRequest {
    Create {
        id: String,
        name: String,
        /// `None` for a credential that belongs to a certificate.
        hash: Option<Hash>,
        /// In their text form.
        rights: Vec<String>,
        ttl_ms: Option<u64>,
        waiting: Option<u32>,
        streams: Option<u32>,
        requests_per_second: Option<u32>,
        /// `locks` and `sessions` hold for the whole cluster, the quotas before them for each node.
        locks: Option<u32>,
        sessions: Option<u32>,
        /// Creates the first administrator, which needs no credential.
        first: bool,
    },
    Revoke {
        id: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialResponse {
    Created,
    Revoked { existed: bool },
    Rejected(CredentialError),
}

/// Why the credentials did not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialError {
    /// A credential with that id, or for that certificate, exists.
    Exists,
    /// Without this credential the cluster has no administrator.
    LastAdmin,
    TooMany {
        limit: u64,
    },
    /// The rights do not fit into a record.
    TooLarge,
    /// Not every member knows one of the rights.
    NotUpgraded,
}
