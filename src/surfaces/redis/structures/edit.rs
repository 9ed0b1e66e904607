//! Commands on hashes, lists, sets and sorted sets. Each is a function of the present structure and the arguments
//! behind the key. A key without a value counts as an empty structure, and an empty structure leaves no key.

use bytes::Bytes;
use oarlock_core::command::{Change, Expect, NewTtl, Put};
use oarlock_core::ids::LockName;

use crate::redis::keys::write_reply::write;
use crate::redis::keys::overlay::{Key, Missing, Space};
use crate::redis::keys::steps::step;
use crate::redis::keys::value::{Fields, Items, Members, Scores, Structure, wrong_type};
use crate::redis::reply::{Done, Reply};

/// What a command does to its structure. The error is its reply, too, and nothing changes.
type Function<T> = fn(&mut T, &[Bytes]) -> Done;

/// An end of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListSide {
    Left,
    Right,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Edit {
    Hash(Function<Fields>),
    List(Function<Items>),
    /// Changes a list at one end.
    ListEnd(fn(&mut Items, &[Bytes], ListSide) -> Done, ListSide),
    Set(Function<Members>),
    Sorted(Function<Scores>),
}

impl Edit {
    /// Runs the function on a structure, which has to be of its type.
    fn run(self, structure: &mut Structure, arguments: &[Bytes]) -> Done {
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

    /// Runs the command on a key. `put` creates a missing one; without it, the command only reads.
    pub(crate) fn run_on(
        self,
        name: &LockName,
        arguments: &[Bytes],
        put: Option<&Put>,
        space: &mut Space<'_>,
    ) -> Result<Reply, Missing> {
        let (mut structure, before) = match space.key(name)? {
            Key::Free => (self.empty(), None),
            Key::Held { payload, .. } => match Structure::of(&payload) {
                Some(structure) => (structure, Some(payload)),
                None => return Ok(self.refuse(arguments)),
            },
            // Its scripts ask first whether this client holds the lock, and then when to come back.
            Key::Other(_) if put.is_none() => (self.empty(), None),
            Key::Other(_) => return Ok(self.refuse(arguments)),
        };
        let reply = match self.run(&mut structure, arguments) {
            Ok(reply) => reply,
            Err(refused) if refused == wrong_type() => return Ok(self.refuse(arguments)),
            Err(refused) => return Ok(refused),
        };
        let Some(put) = put else { return Ok(reply) };
        let change = match (structure.payload(), before) {
            (Err(refused), _) => return Ok(refused),
            (Ok(_), _) if structure.is_empty() => Change::Release,
            (Ok(payload), Some(before)) if payload == before => return Ok(reply),
            (Ok(payload), Some(_)) => Change::Write { payload: Some(payload), ttl: NewTtl::Keep },
            (Ok(payload), None) => Change::Put(Put { payload, ..put.clone() }),
        };
        write(&step(name.clone(), Expect::Anything, change), reply, space)
    }

    /// The reply for a key of another type. Wrong arguments come first.
    fn refuse(self, arguments: &[Bytes]) -> Reply {
        self.run(&mut self.empty(), arguments).err().unwrap_or_else(wrong_type)
    }
}

/// The range from the first to the last place among `length`; negative numbers count from the end.
pub(crate) fn span(length: usize, first: i64, last: i64) -> std::ops::Range<usize> {
    let length = i64::try_from(length).unwrap_or(i64::MAX);
    let place = |at: i64| if at < 0 { at.saturating_add(length) } else { at };
    let first = place(first).max(0);
    let end = place(last).min(length - 1).saturating_add(1);
    match (usize::try_from(first), usize::try_from(end)) {
        (Ok(first), Ok(end)) if first < end => first..end,
        _ => 0..0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_count_from_both_ends() {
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
