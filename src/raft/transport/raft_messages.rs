//! The vote and append messages of the peer protocol.
//!
//! openraft changes its RPC types between releases, but the nodes of a cluster are upgraded one at
//! a time. The transport therefore has its own types, and converts them at both ends. The encoding
//! is positional, so variants and fields must never be reordered.

use oarlock_storage::types::{LogEntry, LogId, TypeConfig, Vote};
use openraft::raft::{self, AppendEntriesRequest, AppendError, AppendResult, ConflictHint};
use serde::{Deserialize, Serialize};

/// A candidate's request for a vote or a pre-vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// Whether the leader of the previous term asked the candidate to take over.
    pub is_transfer: bool,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        let raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteRequest {
    /// Converts the request for a voter whose current vote is `own_vote`.
    ///
    /// A transfer overrides the lease of the leader that started it, but must not depose a later
    /// leader. The message does not name that leader. Its term is known, because the target of a
    /// transfer campaigns in the next term.
    pub(super) fn into_raft(self, own_vote: Option<Vote>) -> raft::VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, is_transfer } = self;
        let previous_term = vote.leader_id().term.checked_sub(1);
        let follows_previous_leader =
            own_vote.is_some_and(|own_vote| Some(own_vote.leader_id().term) == previous_term);

        let leadership_transfer_from =
            if is_transfer && follows_previous_leader { own_vote } else { None };
        raft::VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// A voter's response to a [`VoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponse {
    /// The voter's vote after it handled the request.
    pub vote: Vote,
    pub vote_granted: bool,
    pub last_log_id: Option<LogId>,
}

impl From<raft::VoteResponse<TypeConfig>> for VoteResponse {
    fn from(response: raft::VoteResponse<TypeConfig>) -> Self {
        let raft::VoteResponse { vote, vote_granted, last_log_id } = response;
        Self { vote, vote_granted, last_log_id }
    }
}

impl From<VoteResponse> for raft::VoteResponse<TypeConfig> {
    fn from(response: VoteResponse) -> Self {
        let VoteResponse { vote, vote_granted, last_log_id } = response;
        Self { vote, vote_granted, last_log_id }
    }
}

/// A leader's request to append entries after `prev_log_id`. A heartbeat has no entries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AppendRequest {
    pub vote: Vote,
    pub prev_log_id: Option<LogId>,
    pub entries: Vec<LogEntry>,
    pub leader_commit: Option<LogId>,
}

impl From<AppendEntriesRequest<TypeConfig>> for AppendRequest {
    fn from(request: AppendEntriesRequest<TypeConfig>) -> Self {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

impl From<AppendRequest> for AppendEntriesRequest<TypeConfig> {
    fn from(request: AppendRequest) -> Self {
        let AppendRequest { vote, prev_log_id, entries, leader_commit } = request;
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

/// A follower's response to an [`AppendRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    /// The follower has synced all entries of the request.
    Success,
    /// The follower has synced the entries up to this one. No release sends it.
    PartialSuccess(Option<LogId>),
    /// The follower's log does not contain `prev_log_id`.
    Conflict,
    /// The follower has voted for a later candidate or leader.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Converts the response to a request that carried the entries after `prev` up to `last`.
    /// `hint` is called after a conflict. Returns `None` for a conflict at the start of the log, which
    /// no correct follower reports.
    pub(super) fn into_raft(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
        hint: impl FnOnce() -> Option<ConflictHint<TypeConfig>>,
    ) -> Option<AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(matching) => Some(Ok(matching)),
            Self::Conflict => {
                prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: hint() }))
            }
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_vote_overrides_only_the_lease_of_the_previous_term() {
        let authorized_by = |is_transfer, leader| {
            let request = VoteRequest { vote: Vote::new(5, 3), last_log_id: None, is_transfer };
            request.into_raft(Some(leader)).leadership_transfer_from
        };
        let (previous, later) = (Vote::new_committed(4, 1), Vote::new_committed(5, 2));
        assert_eq!(authorized_by(true, previous), Some(previous));
        assert_eq!(authorized_by(true, later), None);
        assert_eq!(authorized_by(false, previous), None);
    }
}
