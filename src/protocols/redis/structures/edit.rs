//! Runs a command on a hash, list, set or sorted set: decodes the value, calls the command's
//! function, and writes the result back.
//!
//! As in Redis, an absent key is treated as an empty structure, and a structure that becomes empty
//! is deleted.

use bytes::Bytes;
use oarlock_core::command::{Mutation, NewTtl, Precondition, Put};
use oarlock_core::ids::LockName;

use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay, KeyState};
use crate::redis::keys::txn_ops::txn_op;
use crate::redis::keys::value::{Fields, Items, Members, Scores, Structure, wrong_type};
use crate::redis::keys::write_reply::write;
use crate::redis::reply::{CommandResult, Reply};

/// Implements a command, given the structure and the arguments after the key. On error, changes to
/// the structure are discarded.
type CommandFn<T> = fn(&mut T, &[Bytes]) -> CommandResult;

/// The end of a Redis list on which a command such as LPUSH or RPUSH operates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListSide {
    Left,
    Right,
}

/// The function that implements a structure command, tagged with the type that it operates on.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StructureOp {
    Hash(CommandFn<Fields>),
    List(CommandFn<Items>),
    /// A list command that operates on one end.
    ListEnd(fn(&mut Items, &[Bytes], ListSide) -> CommandResult, ListSide),
    Set(CommandFn<Members>),
    Sorted(CommandFn<Scores>),
}

impl StructureOp {
    /// Calls the function, or returns WRONGTYPE if the structure has another type.
    fn run(self, structure: &mut Structure, arguments: &[Bytes]) -> CommandResult {
        match (self, structure) {
            (Self::Hash(function), Structure::Hash(fields)) => function(fields, arguments),
            (Self::List(function), Structure::List(items)) => function(items, arguments),
            (Self::ListEnd(function, side), Structure::List(items)) => {
                function(items, arguments, side)
            }
            (Self::Set(function), Structure::Set(members)) => function(members, arguments),
            (Self::Sorted(function), Structure::Sorted(scores)) => function(scores, arguments),
            _ => Err(wrong_type()),
        }
    }

    fn empty(self) -> Structure {
        match self {
            Self::Hash(_) => Structure::Hash(Fields::new()),
            Self::List(_) | Self::ListEnd(..) => Structure::List(Items::new()),
            Self::Set(_) => Structure::Set(Members::new()),
            Self::Sorted(_) => Structure::Sorted(Scores::new()),
        }
    }

    /// Runs the command on a key. `template` creates the key if it is absent, and is `None` for a
    /// read-only command.
    pub(crate) fn run_on(
        self,
        name: &LockName,
        arguments: &[Bytes],
        template: Option<&Put>,
        overlay: &mut KeyOverlay<'_>,
    ) -> Result<Reply, KeyNotLoaded> {
        let (mut structure, old_payload) = match overlay.key(name)? {
            KeyState::Free => (self.empty(), None),
            KeyState::Held { payload, .. } => match Structure::of(&payload) {
                Some(structure) => (structure, Some(payload)),
                // The key has a string.
                None => return Ok(self.type_error(arguments)),
            },
            // A lock held through another protocol reads as empty. Lock scripts first check whether
            // the caller is a holder and then query the TTL, so this makes them wait instead of
            // fail.
            KeyState::Other(_) if template.is_none() => (self.empty(), None),
            // Such a lock cannot be written. No script or transaction expects this error, so it
            // becomes `Rejected`.
            KeyState::Other(_) => {
                return Ok(match self.type_error(arguments) {
                    Reply::Error(text) => Reply::Rejected(text),
                    other => other,
                });
            }
        };

        // The command changes only this decoded copy, so an error leaves the key unchanged.
        let reply = match self.run(&mut structure, arguments) {
            Ok(reply) => reply,
            Err(error_reply) if error_reply == wrong_type() => {
                return Ok(self.type_error(arguments));
            }
            Err(error_reply) => return Ok(error_reply),
        };

        // A read-only command has nothing to write back.
        let Some(template) = template else { return Ok(reply) };
        let payload = match structure.payload() {
            Ok(payload) => payload,
            Err(too_long) => return Ok(too_long),
        };

        let mutation = match old_payload {
            // As in Redis, a structure is deleted with its last element.
            _ if structure.is_empty() => Mutation::Release,
            // A command that has changed nothing needs no log entry.
            Some(old_payload) if payload == old_payload => return Ok(reply),
            // An existing key keeps its grant, and with it its fencing token and its TTL.
            Some(_) => Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep },
            None => Mutation::Put(Put { payload, ..template.clone() }),
        };
        write(&txn_op(name.clone(), Precondition::Anything, mutation), reply, overlay)
    }

    /// Builds the reply for a key of another type. Invalid arguments take precedence over
    /// WRONGTYPE.
    fn type_error(self, arguments: &[Bytes]) -> Reply {
        self.run(&mut self.empty(), arguments).err().unwrap_or_else(wrong_type)
    }
}

/// Converts inclusive Redis indexes to a range within `length`. Negative indexes count from the
/// end.
pub(crate) fn span(length: usize, first: i64, last: i64) -> std::ops::Range<usize> {
    let length = i64::try_from(length).unwrap_or(i64::MAX);
    let first = if first < 0 { first.saturating_add(length) } else { first };
    let last = if last < 0 { last.saturating_add(length) } else { last };

    // An index may still lie before the start or beyond the end.
    let start = usize::try_from(first.clamp(0, length)).unwrap_or(0);
    let end = usize::try_from(last.saturating_add(1).clamp(0, length)).unwrap_or(0);
    if start < end { start..end } else { 0..0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_supports_negative_indexes() {
        for (first, last, expected) in [
            (0, -1, 0..5),
            (-2, 99, 3..5),
            (1, 1, 1..2),
            (3, 1, 0..0),
            (5, 9, 0..0),
            (-9, -8, 0..0),
            (i64::MIN, i64::MAX, 0..5),
        ] {
            assert_eq!(span(5, first, last), expected, "{first} to {last}");
        }
        assert_eq!(span(0, 0, -1), 0..0);
    }
}
