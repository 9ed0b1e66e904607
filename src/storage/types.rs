//! The types with which oarlock instantiates openraft: log entries, their outcomes, and members.

use std::fmt;

use oarlock_core::outcome::Outcome;
use openraft::impls::{ChangeMembers, Entry, EntryPayload, Membership};
use openraft::raft::responder::Responder;
use serde::{Deserialize, Serialize};

pub use crate::proposal::Proposal;

/// Identifies a node in its cluster. Operators choose it.
pub type NodeId = u64;

/// The marker type that tells openraft which types oarlock uses for log entries, their outcomes and
/// cluster members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

/// The tokio runtime, with election jitter drawn from a seed.
pub type SeededRuntime =
    openraft::rt::deterministic_rng::DeterministicRng<openraft::impls::TokioRuntime>;

// Implemented by hand because openraft's macro does not accept a custom responder.
impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = Outcomes;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership<u64, Member>;
    type MembershipEdit = ChangeMembers<u64, Member>;
    type Payload = EntryPayload<Proposal, Self::Membership>;
    type Entry = Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    // Random numbers come from the seed passed to `settings::build`, which makes simulations
    // reproducible.
    type AsyncRuntime = SeededRuntime;
    type Responder<T>
        = Callback<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// A node's entry in the cluster membership. Persisted in the log and in snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Member {
    /// `host:port` of the peer listener.
    pub peer_address: String,
    /// `host:port` of the HTTP API, as advertised to clients.
    pub api_address: String,
    /// Random id of the node's data directory. A node that presents this member's node id with a
    /// different instance id has lost its disk, including its vote, and must not vote.
    pub instance_id: u128,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.peer_address)
    }
}

/// One outcome per command of the entry, in order; empty for blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<Outcome>);

/// Identifies a log entry by its leadership and index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;

/// Returns the index of a log position. The position before the first entry is 0.
pub fn index_of(position: Option<LogId>) -> u64 {
    position.map_or(0, |id| id.index)
}

/// Returns the term and the index of a log position, or zeros before the first entry.
pub(crate) fn term_and_index(position: Option<LogId>) -> (u64, u64) {
    position.map_or((0, 0), |id| (id.leader_id.term, id.index))
}

/// The term and candidate that a node last voted for, and whether a quorum granted that vote.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// Membership with the log id that set it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// Log position of a state or a snapshot: the last applied entry, and the membership there.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
/// Identifies a leader by term and node id.
pub type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;

/// Receives the result of a write directly from `apply`, without another task in between.
pub struct Callback<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Callback<T> {
    /// `callback` runs inside `apply`: it must be short and must not block.
    pub fn new(callback: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(callback))
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
