//! The identity file, which binds a data directory to one node of one cluster.
//!
//! It is written at bootstrap or join, and verified at every start.

use std::io;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, invalid};
use crate::disk::{Files, read, replace};
use crate::types::{Member, NodeId};

const KIND_IDENTITY: u8 = 0x41;
const KIND_INVITED: u8 = 0x4a;
const KIND_CONFIGURED_ID: u8 = 0x4e;
const FILE_NAME: &str = "identity";
/// File for the configured `node_id` of a node that joined. It is separate, so that the identity
/// file remains readable by earlier releases.
const CONFIGURED_ID_FILE: &str = "joined-as";

/// The persistent identity of a node: its cluster, its id, and the members at the time it was
/// created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster_id: u128,
    pub node_id: NodeId,
    /// The members at bootstrap or join, each with its instance id.
    pub members: Vec<(NodeId, Member)>,
    /// Whether this node's log was ever in use. If it was and the log is now empty, the node has
    /// lost its vote and must not take part in Raft.
    pub joined: bool,
    /// Whether the node joined with a token, and did not bootstrap. The file encodes this in the
    /// frame kind.
    #[serde(skip)]
    pub invited: bool,
}

impl Identity {
    /// Reads the identity in a data directory. Returns `None` if the node never had one.
    pub fn load(dir: &dyn Files) -> io::Result<Option<Self>> {
        let Some(bytes) = read(dir, FILE_NAME)? else { return Ok(None) };
        match Self::decode(&bytes) {
            Ok(identity) => Ok(Some(identity)),
            Err(error) => Err(invalid(format!(
                "the identity file is corrupt ({error}); move the data directory away and rejoin \
                 under a new ID"
            ))),
        }
    }

    /// Decodes the contents of the identity file, which must be exactly one frame.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let frame = codec::parse(bytes, 0)?;
        if !matches!(frame.kind, KIND_IDENTITY | KIND_INVITED) || frame.bytes != bytes.len() {
            return Err(CodecError::Payload("not an identity record".to_owned()));
        }

        let mut identity: Self = codec::decode(frame.payload)?;
        identity.invited = frame.kind == KIND_INVITED;
        Ok(identity)
    }

    /// Replaces the identity file atomically and durably.
    pub fn save(&self, dir: &dyn Files) -> io::Result<()> {
        let kind = if self.invited { KIND_INVITED } else { KIND_IDENTITY };
        replace(dir, FILE_NAME, &codec::encode_framed(kind, 0, self))
    }

    /// Returns whether the node has requested to join and has not been added yet. It then lists
    /// only itself as a member.
    pub fn is_pending(&self) -> bool {
        self.invited && !self.joined && self.members.len() == 1
    }

    /// Returns this node's instance id, or zero if it is unknown.
    pub fn instance_id(&self) -> u128 {
        let own_entry = self.members.iter().find(|(id, _)| *id == self.node_id);
        own_entry.map_or(0, |(_, member)| member.instance_id)
    }
}

/// Stores the configured `node_id` of a joining node, whose actual id comes from its join token.
pub fn save_configured_id(configured_id: NodeId, dir: &dyn Files) -> io::Result<()> {
    replace(dir, CONFIGURED_ID_FILE, &codec::encode_framed(KIND_CONFIGURED_ID, 0, &configured_id))
}

/// Returns the configured `node_id` with which the node joined. Returns `None` if the node did not
/// join, if an earlier release did not store the value, or if the file is corrupt.
pub fn load_configured_id(dir: &dyn Files) -> io::Result<Option<NodeId>> {
    let Some(bytes) = read(dir, CONFIGURED_ID_FILE)? else {
        return Ok(None);
    };
    match codec::parse(&bytes, 0) {
        Ok(frame) if frame.kind == KIND_CONFIGURED_ID => Ok(codec::decode(frame.payload).ok()),
        Ok(_) | Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Disk;

    #[test]
    fn corrupt_configured_id_is_treated_as_missing() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let files = Disk::open(dir.path()).expect("the directory opens");
        assert_eq!(load_configured_id(&files).expect("the node ID loads"), None);
        save_configured_id(2, &files).expect("the save succeeds");
        assert_eq!(load_configured_id(&files).expect("the node ID loads"), Some(2));
        let path = dir.path().join(CONFIGURED_ID_FILE);
        let mut bytes = std::fs::read(&path).expect("the file is readable");
        assert_eq!(bytes[..7], [1, KIND_CONFIGURED_ID, 1, 0, 0, 0, 2], "other builds read them");
        bytes[6] = 3;
        std::fs::write(&path, bytes).expect("the file is written");
        assert_eq!(load_configured_id(&files).expect("the node ID loads"), None);
    }

    #[test]
    fn corrupt_or_truncated_identity_is_rejected() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let files = Disk::open(dir.path()).expect("the directory opens");
        assert!(Identity::load(&files).expect("the identity loads").is_none());
        let member = Member { instance_id: 9 << 90, ..Member::default() };
        let identity = Identity {
            cluster_id: 7,
            node_id: 3,
            members: vec![(3, member)],
            ..Identity::default()
        };
        identity.save(&files).expect("the save succeeds");
        assert_eq!(Identity::load(&files).expect("the identity loads"), Some(identity.clone()));
        let invited = Identity { invited: true, ..identity };
        assert!(invited.is_pending());
        invited.save(&files).expect("the save succeeds");
        assert_eq!(Identity::load(&files).expect("the identity loads"), Some(invited));
        let path = dir.path().join(FILE_NAME);
        let good = std::fs::read(&path).expect("the file is readable");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &bad).expect("the file is written");
            let error = Identity::load(&files).expect_err("the identity is rejected");
            assert!(error.to_string().contains("under a new ID"), "bit {bit}: {error}");
        }
        for length in 0..good.len() {
            std::fs::write(&path, &good[..length]).expect("the file is written");
            assert!(Identity::load(&files).is_err(), "{length} bytes");
        }
    }
}
