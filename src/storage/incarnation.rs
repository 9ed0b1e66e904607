//! Records the incarnations of a node, so that a copied or reverted data directory is detected.
//!
//! An incarnation is one run of the node's process. At every start, the node appends a counter and
//! a random id to the file `starts`. A copy of the directory shares that list up to the time of the
//! copy, and has different ids afterwards. So does a directory that was reverted to an earlier
//! state.
//!
//! The cluster records the latest incarnation of each member in its replicated state. If a node's
//! list does not contain that incarnation, another process has acted as this member in the
//! meantime, and the node must stop.

use std::io;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, invalid};
use crate::disk::{FileHandle, Files, if_exists, replace};

const KIND_INCARNATIONS: u8 = 0x53;
const FILE_NAME: &str = "starts";

/// The file has two slots of this size, which are overwritten alternately. A restart therefore
/// needs no free disk space, and a torn write leaves the other slot intact.
const SLOT_BYTES: usize = 4096;

/// Number of incarnations that are retained; they fit into one slot.
///
/// The cluster records an incarnation within a heartbeat. Its record can be older than all retained
/// ones only if the node has not reached a leader in as many restarts. The record then proves
/// nothing, and the node continues.
const INCARNATIONS_MAX: usize = 128;

/// One run of a node's process, identified by a counter and a random id. It is stored on disk and
/// is part of the peer protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// Position in the data directory's history, from 1. Zero if the incarnation is not counted.
    pub number: u64,
    /// Random id of the process.
    pub process: u64,
}

/// The recent incarnations of a data directory, oldest first. The last one is the running process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationLog(Vec<Incarnation>);

impl FromIterator<Incarnation> for IncarnationLog {
    fn from_iter<I: IntoIterator<Item = Incarnation>>(incarnations: I) -> Self {
        Self(incarnations.into_iter().collect())
    }
}

impl IncarnationLog {
    /// Durably appends a new incarnation. Call it before the node communicates with any peer.
    pub fn begin(files: &dyn Files, process: u64) -> io::Result<Self> {
        #[cfg(feature = "proof")]
        let process = crate::disk::faults::process(process);
        let Some(file) = if_exists(files.open(FILE_NAME))? else {
            return Self::default().create(files, process);
        };

        // The newer slot stays untouched, so that it survives a torn write.
        let (mut incarnations, other_slot) = Self::load(&*file)?;
        incarnations.add(process);
        file.write_at(&incarnations.slot(), other_slot)?;
        file.sync()?;
        Ok(incarnations)
    }

    /// Creates the file. If the disk is full, the node runs with an uncounted incarnation, and the
    /// next start tries again.
    fn create(mut self, files: &dyn Files, process: u64) -> io::Result<Self> {
        self.add(process);
        let mut bytes = self.slot();
        bytes.resize(2 * SLOT_BYTES, 0);

        match replace(files, FILE_NAME, &bytes) {
            Ok(()) => Ok(self),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                Ok(Self(vec![Incarnation { number: 0, process }]))
            }
            Err(error) => Err(error),
        }
    }

    fn add(&mut self, process: u64) {
        let number = self.current().number + 1;
        self.0.push(Incarnation { number, process });
        let surplus = self.0.len().saturating_sub(INCARNATIONS_MAX);
        self.0.drain(..surplus);
    }

    fn slot(&self) -> Vec<u8> {
        codec::encode_framed(KIND_INCARNATIONS, 0, self)
    }

    /// Returns the newer of the two lists, and the offset of the other slot.
    fn load(file: &dyn FileHandle) -> io::Result<(Self, u64)> {
        let mut bytes = vec![0; 2 * SLOT_BYTES];
        file.read_at(&mut bytes, 0)?;
        let (first, second) = bytes.split_at(SLOT_BYTES);
        let second_offset = SLOT_BYTES as u64;

        // One unreadable slot is normal: it was never written, or its write was torn.
        match (Self::read(first), Self::read(second)) {
            (Ok(first), Ok(second)) if first.current().number < second.current().number => {
                Ok((second, 0))
            }
            (Ok(first), _) => Ok((first, second_offset)),
            (Err(_), Ok(second)) => Ok((second, 0)),
            (Err(error), Err(_)) => Err(invalid(format!(
                "the file `{FILE_NAME}` in the data directory is corrupt ({error}), so this node \
                 cannot prove that it is not a copy; move the data directory away and rejoin under \
                 a new ID"
            ))),
        }
    }

    fn read(slot: &[u8]) -> Result<Self, CodecError> {
        let frame = codec::parse(slot, 0)?;
        if frame.kind != KIND_INCARNATIONS {
            return Err(CodecError::Payload("not an incarnation record".to_owned()));
        }
        codec::decode(frame.payload)
    }

    /// Returns the incarnation of the running process.
    pub fn current(&self) -> Incarnation {
        self.0.last().copied().unwrap_or_default()
    }

    /// Returns whether `incarnation` is this process or one of its predecessors. Also returns true
    /// if it is older than all retained incarnations.
    pub fn contains(&self, incarnation: Incarnation) -> bool {
        match self.0.iter().find(|retained| retained.number == incarnation.number) {
            Some(retained) => *retained == incarnation,
            None => incarnation.number < self.current().number,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryFiles;

    #[test]
    fn log_contains_own_incarnations_but_not_those_of_copy() {
        let (original, copy) = (MemoryFiles::new(), MemoryFiles::new());
        let first = IncarnationLog::begin(&original, 11).expect("no I/O error").current();
        // This incarnation precedes the copy, so both directories have it.
        IncarnationLog::begin(&copy, 11).expect("the incarnation is saved");
        let original = IncarnationLog::begin(&original, 12).expect("the incarnation is saved");
        let copied = IncarnationLog::begin(&copy, 13).expect("the incarnation is saved");
        assert_eq!(original.current(), Incarnation { number: 2, process: 12 });
        assert!(original.contains(first) && copied.contains(first));
        assert!(original.contains(original.current()) && !original.contains(copied.current()));
        let later = IncarnationLog::begin(&copy, 14).expect("the incarnation is saved").current();
        assert!(!original.contains(later), "the copy went on");
    }

    #[test]
    fn incarnation_older_than_retained_log_is_accepted() {
        let files = MemoryFiles::new();
        let recorded = IncarnationLog::begin(&files, u64::MAX).expect("no I/O error").current();
        for process in 2..INCARNATIONS_MAX as u64 + 10 {
            let incarnations = IncarnationLog::begin(&files, u64::MAX - process)
                .expect("the incarnation is saved");
            assert!(incarnations.contains(recorded) && incarnations.slot().len() <= SLOT_BYTES);
        }
    }

    #[test]
    fn torn_slot_falls_back_to_previous_incarnation() {
        let files = MemoryFiles::new();
        let first = IncarnationLog::begin(&files, 1).expect("the incarnation is saved");
        IncarnationLog::begin(&files, 2).expect("the incarnation is saved");
        let file = files.open(FILE_NAME).expect("the file opens");
        file.write_at(b"torn", SLOT_BYTES as u64 + 8).expect("the write succeeds");
        let next = IncarnationLog::begin(&files, 3).expect("the incarnation is saved");
        assert_eq!(next.current(), Incarnation { number: 2, process: 3 });
        assert!(next.contains(first.current()));
        file.write_at(b"torn", 8).expect("the write succeeds");
        file.write_at(b"torn", SLOT_BYTES as u64 + 8).expect("the write succeeds");
        let refused =
            IncarnationLog::begin(&files, 4).expect_err("the damage is detected").to_string();
        assert!(refused.contains("under a new ID"), "{refused}");
    }
}
