//! Members of the cluster: their join tokens, and the records that the log keeps of them.

pub mod join_token;

use oarlock_core::ids::RecordKey;
use oarlock_core::system_records::Record;

use crate::replicator::MemberStatus;
use crate::rpc::messages::{KnownMember, NodeId, Secret};

/// Default lifetime of a join token.
pub const INVITATION_MS_DEFAULT: u64 = 15 * 60 * 1000;

/// Longest lifetime of a join token. The longer one exists, the likelier it leaks.
pub const INVITATION_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Shortest lifetime of a join token; a machine needs a moment to start.
pub const INVITATION_MS_MIN: u64 = 1_000;

/// Prefix of the records of invitations.
pub(crate) const INVITE: &str = "invite/";

/// Prefix of the records of removed members.
pub const REMOVED: &str = "removed/";

/// Prefix of the records with the newest start of each member.
pub const STARTED: &str = "started/";

/// The secret of a request that moves a member. No invitation has it.
pub(super) const NO_SECRET: Secret = Secret(0);

/// The peer address in the record of a removed member, if it has one.
pub fn removed_address(record: &Record) -> Option<&str> {
    std::str::from_utf8(record.value.as_bytes()).ok().filter(|text| text.contains(':'))
}

/// The id in the key of a removed member's record.
pub fn removed_id(key: &RecordKey) -> Option<NodeId> {
    key.as_str().strip_prefix(REMOVED)?.parse().ok()
}

/// The member and its newest start, as `number` and `process`, from a record.
pub fn started(key: &RecordKey, record: &Record) -> Option<(NodeId, u64, u64)> {
    let member = key.as_str().strip_prefix(STARTED)?.parse().ok()?;
    let (number, process) = std::str::from_utf8(record.value.as_bytes()).ok()?.split_once(' ')?;
    Some((member, number.parse().ok()?, u64::from_str_radix(process, 16).ok()?))
}

pub(super) fn known(member: &MemberStatus) -> KnownMember {
    KnownMember {
        node_id: member.id,
        peer_address: member.peer_address.clone(),
        api_address: member.api_address.clone(),
        instance_id: member.instance_id,
    }
}
