//! What replication stores, in the form in which the service knows it, and back.

use oarlock_core::machine::Applied;
use oarlock_service::call::KnownMember;
use oarlock_service::observer::AppliedEntry;
use oarlock_storage::types::{LogEntry, Member};
use openraft::EntryPayload;

/// Converts an applied entry of the log, with its results, for the audit log.
pub fn for_observers<'a>(entry: &'a LogEntry, applied: &'a Applied) -> AppliedEntry<'a> {
    match &entry.payload {
        EntryPayload::Blank => AppliedEntry::Blank,
        EntryPayload::Membership(members) => AppliedEntry::Members {
            voters: members.voter_ids().collect(),
            learners: members.learner_ids().collect(),
        },
        EntryPayload::Normal(proposal) => AppliedEntry::Commands(&proposal.0, applied),
    }
}

/// A member as Raft stores it.
pub(crate) fn member_of(known: KnownMember) -> Member {
    let KnownMember { node_id: _, peer_address, api_address, instance_id } = known;
    Member { peer_address, api_address, instance_id }
}
