//! Conversions between the types that Raft stores and the types that the service uses.

use oarlock_core::machine::ApplyResult;
use oarlock_service::rpc::messages::KnownMember;
use oarlock_service::telemetry::observer::AppliedEntry;
use oarlock_storage::types::{LogEntry, Member};
use openraft::EntryPayload;

/// Converts an applied log entry and its outcomes to the form that the audit log records.
pub fn to_applied_entry<'a>(entry: &'a LogEntry, applied: &'a ApplyResult) -> AppliedEntry<'a> {
    match &entry.payload {
        EntryPayload::Blank => AppliedEntry::Blank,
        EntryPayload::Membership(members) => AppliedEntry::Members {
            voters: members.voter_ids().collect(),
            learners: members.non_write_voter_ids().collect(),
        },
        EntryPayload::Normal(proposal) => AppliedEntry::Commands(proposal.entry(), applied),
    }
}

/// Converts the service's description of a member to the node record in Raft's membership.
pub(crate) fn to_raft_member(member: KnownMember) -> Member {
    let KnownMember { node_id: _, peer_address, api_address, instance_id } = member;
    Member { peer_address, api_address, instance_id }
}

/// Formats node IDs for a log field, as in `2,3`.
pub(crate) fn id_list<'a>(ids: impl IntoIterator<Item = &'a u64>) -> String {
    ids.into_iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
