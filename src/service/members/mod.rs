//! Join tokens, and the formats of the system records that describe cluster members.

pub mod join_token;

use oarlock_core::ids::RecordKey;
use oarlock_core::system_records::Record;

use crate::replicator::MemberStatus;
use crate::rpc::messages::{KnownMember, NodeId, Secret};

/// Default lifetime of a join token.
pub const INVITATION_MS_DEFAULT: u64 = 15 * 60 * 1000;

/// Maximum lifetime of a join token, which limits the damage if it leaks.
pub const INVITATION_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Minimum lifetime of a join token, since a node needs a moment to start.
pub const INVITATION_MS_MIN: u64 = 1_000;

/// Key prefix of invitation records. Persisted.
pub(crate) const INVITE: &str = "invite/";

/// Key prefix of the records of removed members. Persisted.
pub const REMOVED: &str = "removed/";

/// Key prefix of the records with each member's latest incarnation. Persisted.
pub const STARTED: &str = "started/";

/// Marks a join request as an address change of an existing member. No invitation has this secret.
pub(super) const NO_SECRET: Secret = Secret(0);

/// Returns the peer address in a removed member's record, if it has one.
pub fn removed_address(record: &Record) -> Option<&str> {
    let text = std::str::from_utf8(record.value.as_bytes()).ok()?;

    // Records from early releases contain `1` instead of `host:port`.
    if text.contains(':') { Some(text) } else { None }
}

/// Parses the node id from the key of a removed member's record.
pub fn removed_id(key: &RecordKey) -> Option<NodeId> {
    key.as_str().strip_prefix(REMOVED)?.parse().ok()
}

/// Parses an incarnation record into the node id, the start counter and the random process id.
pub fn started(key: &RecordKey, record: &Record) -> Option<(NodeId, u64, u64)> {
    let node_id = key.as_str().strip_prefix(STARTED)?.parse().ok()?;

    let text = std::str::from_utf8(record.value.as_bytes()).ok()?;
    let (start_counter, process_id) = text.split_once(' ')?;
    Some((node_id, start_counter.parse().ok()?, u64::from_str_radix(process_id, 16).ok()?))
}

/// Returns the ids and addresses of a member, without its role and replication lag.
pub(super) fn known_member(member: &MemberStatus) -> KnownMember {
    KnownMember {
        node_id: member.id,
        peer_address: member.peer_address.clone(),
        api_address: member.api_address.clone(),
        instance_id: member.instance_id,
    }
}
