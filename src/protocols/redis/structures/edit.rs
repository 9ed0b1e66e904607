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
            (Self::ListEnd(function, end), Structure::List(items)) => {
                function(items, arguments, end)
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

    /// Runs the command on a key. `put` is the template for creating an absent key, and is `None`
    /// for a read-only command.
    pub(crate) fn run_on(
        self,
        name: &LockName,
        arguments: &[Bytes],
        put: Option<&Put>,
        overlay: &mut KeyOverlay<'_>,
    ) -> Result<Reply, KeyNotLoaded> {
        let (mut structure, before) = match overlay.key(name)? {
            KeyState::Free => (self.empty(), None),
            KeyState::Held { payload, .. } => match Structure::of(&payload) {
                Some(structure) => (structure, Some(payload)),
                None => return Ok(self.type_error(arguments)),
            },
            // A lock held through another protocol reads as empty. Lock scripts first check whether
            // the caller is a holder and then query the TTL, so this makes them wait instead of
            // fail.
            KeyState::Other(_) if put.is_none() => (self.empty(), None),
            KeyState::Other(_) => return Ok(self.type_error(arguments)),
        };
        let reply = match self.run(&mut structure, arguments) {
            Ok(reply) => reply,
            Err(error_reply) if error_reply == wrong_type() => {
                return Ok(self.type_error(arguments));
            }
            Err(error_reply) => return Ok(error_reply),
        };
        let Some(put) = put else { return Ok(reply) };
        let change = match (structure.payload(), before) {
            (Err(error_reply), _) => return Ok(error_reply),
            (Ok(_), _) if structure.is_empty() => Mutation::Release,
            (Ok(payload), Some(before)) if payload == before => return Ok(reply),
            (Ok(payload), Some(_)) => Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep },
            (Ok(payload), None) => Mutation::Put(Put { payload, ..put.clone() }),
        };
        write(&txn_op(name.clone(), Precondition::Anything, change), reply, overlay)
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
    let index = |at: i64| if at < 0 { at.saturating_add(length) } else { at };
    let first = index(first).max(0);
    let end = index(last).min(length - 1).saturating_add(1);
    match (usize::try_from(first), usize::try_from(end)) {
        (Ok(first), Ok(end)) if first < end => first..end,
        _ => 0..0,
    }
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
