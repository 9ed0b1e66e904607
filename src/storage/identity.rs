//! The identity of a node: saved when it first gets one, verified at every start.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, invalid};
use crate::disk::{Disk, if_exists, replace};
use crate::types::{Member, NodeId};

const KIND_IDENTITY: u8 = 0x41;
const KIND_INVITED: u8 = 0x4a;
const KIND_NUMBER: u8 = 0x4e;
const FILE_NAME: &str = "identity";
/// Apart from the identity, so that earlier releases can read that.
const NUMBER_FILE: &str = "joined-as";

/// The identity of a node in its cluster. Persisted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster_id: u128,
    pub node_id: NodeId,
    /// The members when the node got its identity, each with its instance id.
    pub members: Vec<(NodeId, Member)>,
    /// Whether the log of this node was ever in use. If it was and is empty now, the vote is lost
    /// with it and the node must not take part.
    pub joined: bool,
    /// Whether the node was invited and did not form the cluster. The file stores this in the kind
    /// of its frame.
    #[serde(skip)]
    pub invited: bool,
}

impl Identity {
    /// Reads the identity in a data directory. Returns `None` if the node never had one.
    pub fn load(dir: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = if_exists(std::fs::read(dir.join(FILE_NAME)))? else { return Ok(None) };
        let decoded = codec::parse(&bytes, 0).and_then(|frame| {
            let invited = frame.kind == KIND_INVITED;
            if !(invited || frame.kind == KIND_IDENTITY) || frame.bytes != bytes.len() {
                return Err(CodecError::Payload("it is not an identity".to_owned()));
            }
            codec::decode(frame.payload).map(|identity| Self { invited, ..identity })
        });
        decoded.map(Some).map_err(|error| {
            invalid(format!(
                "the identity file of {} is damaged ({error}); this node cannot prove who it is: \
                 move the directory away and let it join under a new id",
                dir.display()
            ))
        })
    }

    /// Writes the identity so that a crash leaves the old or the new one.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let mut bytes = Vec::new();
        let kind = if self.invited { KIND_INVITED } else { KIND_IDENTITY };
        codec::frame(kind, 0, &mut bytes, |out| codec::encode_into(self, out));
        replace(&Disk::open(dir)?, FILE_NAME, &bytes)
    }

    /// Whether the node asked to join and is not a member yet: it knows only itself.
    pub fn is_pending(&self) -> bool {
        self.invited && !self.joined && self.members.len() == 1
    }

    /// The instance id of this node.
    pub fn instance_id(&self) -> u128 {
        let own = self.members.iter().find(|(id, _)| *id == self.node_id);
        own.map_or(0, |(_, member)| member.instance_id)
    }
}

/// Writes the configured `node_id` of a node that joins. The node has the id of its join token.
pub fn save_number(number: NodeId, dir: &Path) -> io::Result<()> {
    let mut bytes = Vec::new();
    codec::frame(KIND_NUMBER, 0, &mut bytes, |out| codec::encode_into(&number, out));
    replace(&Disk::open(dir)?, NUMBER_FILE, &bytes)
}

/// Returns the configured `node_id` with which the node of a data directory joined. Returns `None` if
/// that is not known, because the node did not join, or did so with an earlier release.
pub fn load_number(dir: &Path) -> io::Result<Option<NodeId>> {
    let Some(bytes) = if_exists(std::fs::read(dir.join(NUMBER_FILE)))? else { return Ok(None) };
    let frame = codec::parse(&bytes, 0).ok().filter(|frame| frame.kind == KIND_NUMBER);
    Ok(frame.and_then(|frame| codec::decode(frame.payload).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_number_is_not_known() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(load_number(dir.path()).expect("load"), None);
        save_number(2, dir.path()).expect("save");
        assert_eq!(load_number(dir.path()).expect("load"), Some(2));
        let path = dir.path().join(NUMBER_FILE);
        let mut bytes = std::fs::read(&path).expect("read");
        assert_eq!(bytes[..7], [1, KIND_NUMBER, 1, 0, 0, 0, 2], "other builds read them");
        bytes[6] = 3;
        std::fs::write(&path, bytes).expect("write");
        assert_eq!(load_number(dir.path()).expect("load"), None);
    }

    #[test]
    fn a_damaged_identity_is_refused_at_every_bit_and_length() {
        let dir = tempfile::tempdir().expect("directory");
        assert!(Identity::load(dir.path()).expect("load").is_none());
        let member = Member { instance_id: 9 << 90, ..Member::default() };
        let identity = Identity {
            cluster_id: 7,
            node_id: 3,
            members: vec![(3, member)],
            ..Identity::default()
        };
        identity.save(dir.path()).expect("save");
        assert_eq!(Identity::load(dir.path()).expect("load"), Some(identity.clone()));
        let invited = Identity { invited: true, ..identity };
        assert!(invited.is_pending());
        invited.save(dir.path()).expect("save");
        assert_eq!(Identity::load(dir.path()).expect("load"), Some(invited));
        let path = dir.path().join(FILE_NAME);
        let good = std::fs::read(&path).expect("read");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &bad).expect("write");
            let error = Identity::load(dir.path()).expect_err("refused");
            assert!(error.to_string().contains("under a new id"), "bit {bit}: {error}");
        }
        for length in 0..good.len() {
            std::fs::write(&path, &good[..length]).expect("write");
            assert!(Identity::load(dir.path()).is_err(), "{length} bytes");
        }
    }
}
