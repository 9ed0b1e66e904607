//! The form in which a leader sends an outcome to the node that has forwarded the command.
//!
//! Grants and queue positions each have two encodings: one for a single lease, and one for a group.

use core::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::format::fields::{ANY_LENGTH, read};
use crate::types::outcome::per_lock::Items;
use crate::types::outcome::{Outcome, PerLock};

/// The tag that precedes the fields of an outcome. A new variant goes at the end.
#[derive(Serialize, Deserialize)]
enum OutcomeEncoding {
    Done,
    Granted,
    Queued,
    Renewed,
    Released,
    ForceReleased,
    SessionOpened,
    SessionRenewed,
    SessionClosed,
    Rejected,
    ValueSet,
    ValueDeleted,
    GrantedMany,
    QueuedMany,
    RecordPut,
    Transacted,
    DetachedSome,
    QueuedInBackground,
    HolderRenewed,
    HolderReleased,
    FailureReported,
}

impl Serialize for Outcome {
    /// Writes the tag of an outcome, and then its fields. Grants and queue positions have one tag
    /// for a single item and another for a list.
    fn serialize<S: Serializer>(&self, writer: S) -> Result<S::Ok, S::Error> {
        use OutcomeEncoding as Tag;

        match self {
            Self::Done => (Tag::Done,).serialize(writer),
            Self::Granted(grants) => match &grants.0 {
                Items::One(grant) => (Tag::Granted, grant).serialize(writer),
                Items::List(grants) => (Tag::GrantedMany, grants).serialize(writer),
            },
            Self::Queued(positions) => match &positions.0 {
                Items::One(position) => (Tag::Queued, position).serialize(writer),
                Items::List(positions) => (Tag::QueuedMany, positions).serialize(writer),
            },
            Self::Renewed(grant) => (Tag::Renewed, grant).serialize(writer),
            Self::Released(ended) => (Tag::Released, ended).serialize(writer),
            Self::ForceReleased(ended) => (Tag::ForceReleased, ended).serialize(writer),
            Self::SessionOpened(session) => (Tag::SessionOpened, session).serialize(writer),
            Self::SessionRenewed(session) => (Tag::SessionRenewed, session).serialize(writer),
            Self::SessionClosed { session_id, leases_ended } => {
                (Tag::SessionClosed, session_id, leases_ended).serialize(writer)
            }
            Self::Rejected(rejection) => (Tag::Rejected, rejection).serialize(writer),
            Self::ValueSet(value) => (Tag::ValueSet, value).serialize(writer),
            Self::ValueDeleted { existed } => (Tag::ValueDeleted, existed).serialize(writer),
            Self::RecordPut(revision) => (Tag::RecordPut, revision).serialize(writer),
            Self::Transacted(results) => (Tag::Transacted, results).serialize(writer),
            Self::DetachedSome => (Tag::DetachedSome,).serialize(writer),
            Self::QueuedInBackground(positions) => {
                (Tag::QueuedInBackground, positions).serialize(writer)
            }
            Self::HolderRenewed(holder) => (Tag::HolderRenewed, holder).serialize(writer),
            Self::HolderReleased { ended, running_count } => {
                (Tag::HolderReleased, ended, running_count).serialize(writer)
            }
            Self::FailureReported(leases) => (Tag::FailureReported, leases).serialize(writer),
        }
    }
}

impl<'de> Deserialize<'de> for Outcome {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(ANY_LENGTH, OutcomeVisitor)
    }
}

struct OutcomeVisitor;

impl<'de> Visitor<'de> for OutcomeVisitor {
    type Value = Outcome;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an outcome")
    }

    /// Reads the tag of an outcome, and then its fields. Grants and queue positions have one tag
    /// for a single item and another for a list.
    fn visit_seq<R: SeqAccess<'de>>(self, mut reader: R) -> Result<Outcome, R::Error> {
        use OutcomeEncoding as Tag;

        let reader = &mut reader;
        Ok(match read(reader)? {
            Tag::Done => Outcome::Done,
            Tag::Granted => Outcome::Granted(PerLock(Items::One(read(reader)?))),
            Tag::GrantedMany => Outcome::Granted(PerLock(Items::List(read(reader)?))),
            Tag::Queued => Outcome::Queued(PerLock(Items::One(read(reader)?))),
            Tag::QueuedMany => Outcome::Queued(PerLock(Items::List(read(reader)?))),
            Tag::Renewed => Outcome::Renewed(read(reader)?),
            Tag::Released => Outcome::Released(read(reader)?),
            Tag::ForceReleased => Outcome::ForceReleased(read(reader)?),
            Tag::SessionOpened => Outcome::SessionOpened(read(reader)?),
            Tag::SessionRenewed => Outcome::SessionRenewed(read(reader)?),
            Tag::SessionClosed => {
                Outcome::SessionClosed { session_id: read(reader)?, leases_ended: read(reader)? }
            }
            Tag::Rejected => Outcome::Rejected(read(reader)?),
            Tag::ValueSet => Outcome::ValueSet(read(reader)?),
            Tag::ValueDeleted => Outcome::ValueDeleted { existed: read(reader)? },
            Tag::RecordPut => Outcome::RecordPut(read(reader)?),
            Tag::Transacted => Outcome::Transacted(read(reader)?),
            Tag::DetachedSome => Outcome::DetachedSome,
            Tag::QueuedInBackground => Outcome::QueuedInBackground(read(reader)?),
            Tag::HolderRenewed => Outcome::HolderRenewed(read(reader)?),
            Tag::HolderReleased => {
                Outcome::HolderReleased { ended: read(reader)?, running_count: read(reader)? }
            }
            Tag::FailureReported => Outcome::FailureReported(read(reader)?),
        })
    }
}
