//! The payload of a log entry, and its encoding in the log and between nodes.
//!
//! An entry goes into the log of every node and to every follower. To encode it only once, a proposal
//! keeps its bytes. Those are in the compact form, which starts with its length, so that a follower can
//! keep the bytes that it has received. The plain form occurs in logs up to feature level 7. A leader
//! replicates such entries unchanged.
//!
//! The compact form also has repeated metadata only once, in the commands of authenticated clients.
//! Each acquire of a workload has the subject and run of its JWT as metadata, which would otherwise
//! double the size of its command.
//!
//! ```text
//!  plain:    [level][wall_ms][commands]
//!  compact:  [COMPACT][length][ [repetitions][level][wall_ms][commands without repeated metadata] ]
//! ```
//!
//! Both forms decode to the same [`Entry`], so the state machine does not know about them. Commands
//! with equal metadata share one allocation after decoding, and so do their leases and history.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use oarlock_core::command::Entry;
use oarlock_core::ids::Metadata;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{self, CodecError};

/// Marks the compact form, in the position where the plain form has the feature level. Persisted.
const COMPACT: u16 = u16::MAX;

/// Enough for an acquire without metadata, so that the buffer of most entries need not grow.
const USUAL_COMMAND_BYTES: usize = 128;

/// The application payload of a log entry: a batch of commands. The log, replication and apply each
/// hold a clone, so the clones share their allocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    entry: Arc<Entry>,
    /// The encoded compact form. `None` for an entry in the plain form, which is encoded at each use.
    compact: Option<Arc<[u8]>>,
}

impl Proposal {
    /// Wraps an entry, and encodes it.
    pub fn new(mut entry: Entry) -> Self {
        let repetitions = remove_repeated_metadata(&mut entry);
        let mut compact = Vec::with_capacity(entry.commands.len() * USUAL_COMMAND_BYTES);
        codec::encode_into(&(&repetitions, &entry), &mut compact);
        let restored = restore_metadata(&mut entry, &repetitions);
        debug_assert!(restored.is_some(), "the repetitions were found in this entry");
        Self { entry: Arc::new(entry), compact: Some(compact.into()) }
    }

    /// The commands with their feature level. Each command has its metadata.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The size of the encoding that this proposal keeps in addition to its entry.
    pub(crate) fn compact_bytes(&self) -> usize {
        self.compact.as_deref().map_or(0, <[u8]>::len)
    }

    fn from_compact(compact: &[u8]) -> Result<Self, CodecError> {
        let (repetitions, mut entry): (Vec<Repetition>, Entry) = codec::decode(compact)?;
        restore_metadata(&mut entry, &repetitions).ok_or_else(|| {
            CodecError::Payload(
                "repeated metadata refers to a command that cannot have any".to_owned(),
            )
        })?;
        Ok(Self { entry: Arc::new(entry), compact: Some(compact.into()) })
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.entry.commands.len())
    }
}

/// The positions in an entry of two commands with equal metadata. Persisted.
#[derive(Serialize, Deserialize)]
struct Repetition {
    /// The command that is encoded with the metadata.
    original: usize,
    /// The command that is encoded without it.
    repeated: usize,
}

fn remove_repeated_metadata(entry: &mut Entry) -> Vec<Repetition> {
    let mut originals = BTreeMap::new();
    let mut repetitions = Vec::new();
    for position in 0..entry.commands.len() {
        let Some(metadata) = metadata_at(entry, position) else { continue };
        if metadata.is_empty() {
            continue;
        }

        if let Some(&original) = originals.get(metadata) {
            *metadata = Metadata::default();
            repetitions.push(Repetition { original, repeated: position });
        } else {
            originals.insert(metadata.clone(), position);
        }
    }
    repetitions
}

/// Returns `None` if a position is not that of a command that can have metadata.
fn restore_metadata(entry: &mut Entry, repetitions: &[Repetition]) -> Option<()> {
    for Repetition { original, repeated } in repetitions {
        let metadata = metadata_at(entry, *original)?.clone();
        *metadata_at(entry, *repeated)? = metadata;
    }
    Some(())
}

fn metadata_at(entry: &mut Entry, position: usize) -> Option<&mut Metadata> {
    let (_, command) = entry.commands.get_mut(position)?;
    // The compact form is defined only for commands with an account. Other releases reject an entry
    // that refers to any other command.
    command.account.as_ref()?;
    command.operation.metadata_mut()
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.compact {
            Some(compact) => (COMPACT, ByteString(compact)).serialize(serializer),
            None => self.entry.serialize(serializer),
        }
    }
}

/// Serializes bytes with one copy. serde would serialize a slice byte by byte.
struct ByteString<'a>(&'a [u8]);

impl Serialize for ByteString<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The length is that of the plain form. bincode does not encode it, and allows reading fewer
        // fields.
        deserializer.deserialize_tuple(3, ProposalVisitor)
    }
}

struct ProposalVisitor;

impl<'de> Visitor<'de> for ProposalVisitor {
    type Value = Proposal;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a batch of commands")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Proposal, A::Error> {
        let level = next_field(&mut fields)?;
        if level == COMPACT {
            return Proposal::from_compact(next_field(&mut fields)?).map_err(de::Error::custom);
        }
        let wall_ms = next_field(&mut fields)?;
        let commands = next_field(&mut fields)?;
        Ok(Proposal { entry: Arc::new(Entry { level, wall_ms, commands }), compact: None })
    }
}

fn next_field<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| de::Error::custom("the batch of commands is incomplete"))
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::{Account, Command, OpenSession, Operation};
    use oarlock_core::ids::{AccountId, Owner, SessionId};
    use oarlock_core::time::{LeaseTime, Ttl};

    use super::*;

    /// Builds an entry with one command per character: an `Advance` for `.`, a session without
    /// metadata for `-`, and otherwise a session whose metadata has that character.
    fn entry(level: u16, pattern: &str) -> Entry {
        let command = |character: char| {
            let metadata = match character {
                '.' => return Command::from(Operation::Advance),
                '-' => Metadata::default(),
                _ => Metadata::default().with("k", &character.to_string()).expect("valid metadata"),
            };
            let open = OpenSession {
                session_id: SessionId(1),
                request_id: None,
                owner: Owner::new("o").expect("the owner is valid"),
                ttl: Ttl::new(1_000).expect("the TTL is valid"),
                metadata,
            };
            let account = Account { id: AccountId(2), leases_max: None, sessions_max: None };
            Command::from(open).charged_to(account)
        };
        let commands =
            pattern.chars().map(|character| (LeaseTime(5), command(character))).collect();
        Entry { level, wall_ms: 9, commands }
    }

    #[test]
    fn every_order_of_commands_decodes_to_same_entry() {
        for number in 0..4_usize.pow(5) {
            let digit = |place: usize| ['.', '-', 'a', 'b'][(number >> (2 * place)) % 4];
            let pattern: String = (0..5).map(digit).collect();
            let expected = entry(7, &pattern);
            let proposal = Proposal::new(expected.clone());
            assert_eq!(proposal.entry(), &expected, "{pattern}");
            // Other fields follow the proposal in a message.
            let decoded: (Proposal, u8) =
                codec::decode(&codec::encode(&(&proposal, 7_u8))).expect("the bytes decode");
            assert_eq!(decoded, (proposal, 7), "{pattern}");
        }
    }

    #[test]
    fn plain_entry_keeps_its_bytes() {
        let plain = codec::encode(&entry(7, "ab--.."));
        let proposal: Proposal = codec::decode(&plain).expect("the bytes decode");
        assert_eq!(proposal.entry(), &entry(7, "ab--.."));
        assert_eq!(codec::encode(&proposal), plain);
    }

    #[test]
    fn compact_form_is_stable_and_has_each_metadata_once() {
        let stripped = codec::encode(&entry(7, "ab.--"));
        let length = u8::try_from(stripped.len() + 5).expect("the number fits");
        let expected = [&[251, 255, 255, length, 2, 1, 3, 0, 4][..], &stripped].concat();
        assert_eq!(codec::encode(&Proposal::new(entry(7, "ab.ba"))), expected);
    }

    #[test]
    fn invalid_compact_form_is_an_error() {
        let decode = |original, repeated| {
            let compact =
                codec::encode(&(vec![Repetition { original, repeated }], entry(7, "a.-")));
            codec::decode::<Proposal>(&codec::encode(&(COMPACT, ByteString(&compact))))
        };
        assert_eq!(decode(0, 2).expect("the proposal decodes").entry(), &entry(7, "a.a"));
        for (original, repeated) in [(0, 1), (1, 2), (0, 3), (usize::MAX, 2)] {
            assert!(decode(original, repeated).is_err(), "{original} to {repeated}");
        }
        let whole = codec::encode(&Proposal::new(entry(7, "aa")));
        for length in 0..whole.len() {
            assert!(codec::decode::<Proposal>(&whole[..length]).is_err(), "{length} bytes");
        }
    }
}
