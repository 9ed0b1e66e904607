//! The starts of a node: each process of a node adds a random number to the list in its data directory.
//!
//! A copy of the directory has the same list up to the day of the copy, and other numbers behind it. So does the
//! directory itself once it went back to an earlier state. The cluster records the newest start of each member, and a
//! node whose list lacks that start must not go on: another process acted for it since.

use std::io;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, invalid};
use crate::disk::{FileHandle, Files, if_exists, replace};

const KIND_STARTS: u8 = 0x53;
const FILE_NAME: &str = "starts";

/// The file has two slots, which are written in turn: a start needs no space on a full disk, and a crash leaves the other
/// slot.
const SLOT_BYTES: usize = 4096;

/// Starts that a node remembers. The cluster records a start within a heartbeat, so an older one is recorded only if the
/// node never reached a leader since. Then nothing can be told from it, and the node goes on. They fit into a slot.
const STARTS_MAX: usize = 128;

/// One process of a node. Persisted, and a part of the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Counts the starts of the directory, from 1. Zero if they are not counted.
    pub number: u64,
    /// A random number.
    pub process: u64,
}

/// The newest starts of a node, in order. The last one is that of this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts(Vec<Start>);

impl FromIterator<Start> for Starts {
    fn from_iter<I: IntoIterator<Item = Start>>(starts: I) -> Self {
        Self(starts.into_iter().collect())
    }
}

impl Starts {
    /// Adds a start to the list on the disk. Call it before the node says anything to its peers.
    pub fn begin(files: &dyn Files, process: u64) -> io::Result<Self> {
        #[cfg(feature = "proof")]
        let process = crate::disk::faults::process(process);
        let Some(file) = if_exists(files.open(FILE_NAME))? else {
            return Self::default().create(files, process);
        };
        let (mut starts, other_slot) = Self::load(&*file)?;
        starts.add(process);
        file.write_at(&starts.slot(), other_slot)?;
        file.sync()?;
        Ok(starts)
    }

    /// Creates the file. A node without room for it goes on, and counts its starts from the next one on.
    fn create(mut self, files: &dyn Files, process: u64) -> io::Result<Self> {
        self.add(process);
        let mut bytes = self.slot();
        bytes.resize(2 * SLOT_BYTES, 0);
        match replace(files, FILE_NAME, &bytes) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                Ok(Self(vec![Start { number: 0, process }]))
            }
            created => created.map(|()| self),
        }
    }

    fn add(&mut self, process: u64) {
        let number = self.newest().number + 1;
        self.0.push(Start { number, process });
        let surplus = self.0.len().saturating_sub(STARTS_MAX);
        self.0.drain(..surplus);
    }

    fn slot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::frame(KIND_STARTS, 0, &mut bytes, |out| codec::encode_into(self, out));
        bytes
    }

    /// Returns the newer list, and where the other one is.
    fn load(file: &dyn FileHandle) -> io::Result<(Self, u64)> {
        let mut bytes = vec![0; 2 * SLOT_BYTES];
        file.read_at(&mut bytes, 0)?;
        let (first, second) = bytes.split_at(SLOT_BYTES);
        let second_at = SLOT_BYTES as u64;
        match (Self::read(first), Self::read(second)) {
            (Ok(first), Ok(second)) if first.newest().number < second.newest().number => {
                Ok((second, 0))
            }
            (Ok(first), _) => Ok((first, second_at)),
            (Err(_), Ok(second)) => Ok((second, 0)),
            (Err(error), Err(_)) => Err(invalid(format!(
                "the file `{FILE_NAME}` in the data directory is damaged ({error}); this node cannot show that it is no \
                 copy: move the directory away and let the node join under a new id"
            ))),
        }
    }

    fn read(slot: &[u8]) -> Result<Self, CodecError> {
        let frame = codec::parse(slot, 0)?;
        if frame.kind != KIND_STARTS {
            return Err(CodecError::Payload("it is no list of starts".to_owned()));
        }
        codec::decode(frame.payload)
    }

    /// The start of this process.
    pub fn newest(&self) -> Start {
        self.0.last().copied().unwrap_or_default()
    }

    /// Whether this process comes after that start, or is that start. True if the start is too old to tell.
    pub fn include(&self, start: Start) -> bool {
        let same = self.0.iter().find(|known| known.number == start.number);
        same.map_or(start.number < self.newest().number, |known| *known == start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryFiles;

    #[test]
    fn a_node_comes_after_its_own_starts_and_not_after_those_of_a_copy() {
        let (original, copy) = (MemoryFiles::new(), MemoryFiles::new());
        let first = Starts::begin(&original, 11).expect("written").newest();
        // Both had this one before the copy was made.
        Starts::begin(&copy, 11).expect("written");
        let original = Starts::begin(&original, 12).expect("written");
        let copied = Starts::begin(&copy, 13).expect("written");
        assert_eq!(original.newest(), Start { number: 2, process: 12 });
        assert!(original.include(first) && copied.include(first));
        assert!(original.include(original.newest()) && !original.include(copied.newest()));
        let later = Starts::begin(&copy, 14).expect("written").newest();
        assert!(!original.include(later), "the copy went on");
    }

    #[test]
    fn a_node_that_reached_no_leader_for_many_starts_still_goes_on() {
        let files = MemoryFiles::new();
        let recorded = Starts::begin(&files, u64::MAX).expect("written").newest();
        for process in 2..STARTS_MAX as u64 + 10 {
            let starts = Starts::begin(&files, u64::MAX - process).expect("written");
            assert!(starts.include(recorded) && starts.slot().len() <= SLOT_BYTES);
        }
    }

    #[test]
    fn a_start_that_a_crash_tore_leaves_the_one_before_it() {
        let files = MemoryFiles::new();
        let first = Starts::begin(&files, 1).expect("written");
        Starts::begin(&files, 2).expect("written");
        let file = files.open(FILE_NAME).expect("a file");
        file.write_at(b"torn", SLOT_BYTES as u64 + 8).expect("written");
        let next = Starts::begin(&files, 3).expect("written");
        assert_eq!(next.newest(), Start { number: 2, process: 3 });
        assert!(next.include(first.newest()));
        file.write_at(b"torn", 8).expect("written");
        file.write_at(b"torn", SLOT_BYTES as u64 + 8).expect("written");
        let refused = Starts::begin(&files, 4).expect_err("damaged").to_string();
        assert!(refused.contains("under a new id"), "{refused}");
    }
}
