//! Commands that change a key depending on what they read. Scripts are in `script`.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::{Change, Expect, Message, NewTtl, Put, Step};
use oarlock_core::ids::LockName;

use crate::redis::arguments::integer;
use crate::redis::keys::write_reply::{WriteAnswer, write};
use crate::redis::keys::read_reply::{Left, get, left};
use crate::redis::keys::overlay::{Key, Missing, Space};
use crate::redis::keys::steps::{expire, step};
use crate::redis::keys::value::{Scores, Structure, payload, string, wrong_type};
use crate::redis::reply::Reply;
use crate::redis::structures::edit::{Edit, ListSide};
use crate::redis::structures::lists;

/// A change that depends on the key.
#[derive(Debug, Clone)]
pub(crate) enum Operation {
    /// Answers the value from before the step: SET with GET, GETSET, GETDEL and GETEX.
    GetAnd(Option<Step>),
    /// Refuses a wrong argument, which Redis reads only if the key has a string.
    GetOr(Reply),
    Persist,
    Expire(Option<NewTtl>, Conditions),
    /// Adds to a number. The put creates a missing key.
    Add(i64, Put),
    /// A command on a structure, with the arguments behind the key. The put creates a missing key; a command
    /// without one only reads.
    Edit(Edit, Vec<Bytes>, Option<Put>),
    /// Takes an item from the first of these lists that has one. A client of its own waits so long for one.
    Pop(ListSide, Vec<Bytes>, Put, Duration),
    /// Moves an item from an end of one list to an end of another. A client of its own waits so long for one, if at
    /// all.
    Move((ListSide, ListSide), Put, Option<Duration>),
    /// Keeps the members that all sorted sets behind the first key have, with their joined scores, under the first key.
    Intersect(Vec<f64>, Join, Put),
    /// Sends a message, which reaches this many clients of this node.
    Publish(Message, usize),
}

/// Joins two scores of a member.
pub(crate) type Join = fn(f64, f64) -> f64;

/// When EXPIRE sets a TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Conditions {
    /// Whether the key has to have an expiry, if that matters.
    pub(crate) has_expiry: Option<bool>,
    /// How the new end has to compare with the present one, if that matters.
    pub(crate) than_before: Option<Ordering>,
}

impl Conditions {
    fn are_met(self, new_ms: i64, left: &Left) -> bool {
        let (has_expiry, order) = match left {
            Left::NoKey => return false,
            // No expiry counts as the longest.
            Left::Never => (false, Ordering::Less),
            Left::Ms(left) => (true, new_ms.cmp(left)),
        };
        self.has_expiry.is_none_or(|wanted| wanted == has_expiry)
            && self.than_before.is_none_or(|wanted| wanted == order)
    }
}

impl Operation {
    pub(crate) fn run(&self, names: &[LockName], space: &mut Space<'_>) -> Result<Reply, Missing> {
        if let Self::Publish(message, followers) = self {
            space.publish(message.clone());
            return Ok(Reply::count(*followers));
        }
        let Some(name) = names.first() else { return Ok(Reply::Nil) };
        let key = space.key(name)?;
        match self {
            Self::Publish(..) => Ok(Reply::Nil),
            Self::Edit(edit, arguments, put) => edit.run_on(name, arguments, put.as_ref(), space),
            Self::Intersect(weights, join, put) => intersect(names, weights, *join, put, space),
            Self::Pop(end, keys, put, _) => pop(*end, names, keys, put, space),
            Self::Move((from_end, to_end), put, _) => {
                let Some(to) = names.get(1) else { return Ok(Reply::Nil) };
                move_item(*from_end, *to_end, name, to, put, space)
            }
            Self::GetAnd(step) => match (get(&key), step) {
                (Err(reply), _) | (Ok(reply), None) => Ok(reply),
                (Ok(before), Some(step)) => write(step, before, space),
            },
            Self::GetOr(refused) => Ok(match get(&key) {
                Ok(Reply::Bulk(_)) => refused.clone(),
                Ok(reply) | Err(reply) => reply,
            }),
            Self::Persist => match key {
                Key::Free | Key::Held { remaining_ms: None, .. } => Ok(Reply::Integer(0)),
                Key::Held { .. } | Key::Other(_) => {
                    WriteAnswer::One.run(&[expire(name.clone(), Some(NewTtl::Never))], space)
                }
            },
            Self::Expire(ttl, conditions) => {
                let new_ms = match ttl {
                    Some(NewTtl::Ms(ttl)) => i64::try_from(ttl.ms()).unwrap_or(i64::MAX),
                    Some(NewTtl::Keep | NewTtl::Never) | None => 0,
                };
                if !conditions.are_met(new_ms, &left(&key, space.now()?)) {
                    return Ok(Reply::Integer(0));
                }
                WriteAnswer::One.run(&[expire(name.clone(), *ttl)], space)
            }
            Self::Add(by, put) => match add(&key, *by, put) {
                Ok((sum, change)) => {
                    let step = step(name.clone(), Expect::Anything, change);
                    write(&step, Reply::Integer(sum), space)
                }
                Err(refused) => Ok(refused),
            },
        }
    }
}

fn move_item(
    from_end: ListSide,
    to_end: ListSide,
    from: &LockName,
    to: &LockName,
    put: &Put,
    space: &mut Space<'_>,
) -> Result<Reply, Missing> {
    // Nothing is taken from the first list if the other key has another type.
    if space.key(from)? != Key::Free {
        let length = Edit::List(lists::length).run_on(to, &[], None, space)?;
        if matches!(length, Reply::Error(_)) {
            return Ok(length);
        }
    }
    if from == to {
        return rotate(from_end, to_end, from, put, space);
    }
    let item = match Edit::ListEnd(lists::pop, from_end).run_on(from, &[], Some(put), space)? {
        Reply::Bulk(item) => item,
        other => return Ok(other),
    };
    let arguments = std::slice::from_ref(&item);
    Ok(match Edit::ListEnd(lists::push, to_end).run_on(to, arguments, Some(put), space)? {
        refused @ Reply::Error(_) => refused,
        _ => Reply::Bulk(item),
    })
}

/// Moves an item within its list, which is never empty meanwhile, and so keeps its time to live.
fn rotate(
    from_end: ListSide,
    to_end: ListSide,
    name: &LockName,
    put: &Put,
    space: &mut Space<'_>,
) -> Result<Reply, Missing> {
    let place = Bytes::from_static(if from_end == ListSide::Left { b"0" } else { b"-1" });
    let item = Edit::List(lists::item).run_on(name, &[place], None, space)?;
    if let Reply::Bulk(text) = &item
        && from_end != to_end
    {
        let text = std::slice::from_ref(text);
        Edit::ListEnd(lists::push, to_end).run_on(name, text, Some(put), space)?;
        Edit::ListEnd(lists::pop, from_end).run_on(name, &[], Some(put), space)?;
    }
    Ok(item)
}

fn intersect(
    names: &[LockName],
    weights: &[f64],
    join: Join,
    put: &Put,
    space: &mut Space<'_>,
) -> Result<Reply, Missing> {
    let Some((to, from)) = names.split_first() else { return Ok(Reply::Nil) };
    let mut all: Option<Scores> = None;
    for (name, weight) in from.iter().zip(weights) {
        let scores = match space.key(name)? {
            Key::Free => Scores::new(),
            Key::Held { payload, .. } => match Structure::of(&payload) {
                Some(Structure::Sorted(scores)) => scores,
                Some(Structure::Set(members)) => members.into_iter().map(|it| (it, 1.0)).collect(),
                Some(Structure::Hash(_) | Structure::List(_)) | None => return Ok(wrong_type()),
            },
            Key::Other(_) => return Ok(wrong_type()),
        };
        // Infinity times zero counts as zero.
        let weighted = |score: f64| Some(score * weight).filter(|it| !it.is_nan()).unwrap_or(0.0);
        let scores = scores.into_iter().map(|(member, score)| (member, weighted(score)));
        all = Some(match all {
            None => scores.collect(),
            Some(before) => scores
                .filter_map(|(member, score)| {
                    let joined = join(*before.get(&member)?, score);
                    Some((member, if joined.is_nan() { 0.0 } else { joined }))
                })
                .collect(),
        });
    }
    let all = all.unwrap_or_default();
    let count = Reply::count(all.len());
    if all.is_empty() {
        if space.key(to)? == Key::Free {
            return Ok(count);
        }
        return write(&step(to.clone(), Expect::Anything, Change::Release), count, space);
    }
    let payload = match Structure::Sorted(all).payload() {
        Ok(payload) => payload,
        Err(refused) => return Ok(refused),
    };
    let change = Change::Put(Put { payload, ..put.clone() });
    write(&step(to.clone(), Expect::Anything, change), count, space)
}

fn pop(
    end: ListSide,
    names: &[LockName],
    keys: &[Bytes],
    put: &Put,
    space: &mut Space<'_>,
) -> Result<Reply, Missing> {
    let edit = Edit::ListEnd(lists::pop, end);
    for (name, key) in names.iter().zip(keys) {
        match edit.run_on(name, &[], Some(put), space)? {
            Reply::Nil => {}
            refused @ Reply::Error(_) => return Ok(refused),
            item => return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), item])),
        }
    }
    Ok(Reply::NoArray)
}

/// The sum, and what writes it.
fn add(key: &Key<'_>, by: i64, put: &Put) -> Result<(i64, Change), Reply> {
    let before = match key {
        Key::Held { payload, .. } => integer(string(payload)?)?,
        Key::Free | Key::Other(_) => 0,
    };
    let overflow = || Reply::error("ERR increment or decrement would overflow");
    let sum = before.checked_add(by).ok_or_else(overflow)?;
    let payload = payload(sum.to_string().as_bytes())?;
    let change = match key {
        Key::Held { .. } => Change::Write { payload: Some(payload), ttl: NewTtl::Keep },
        Key::Free | Key::Other(_) => Change::Put(Put { payload, ..put.clone() }),
    };
    Ok((sum, change))
}
