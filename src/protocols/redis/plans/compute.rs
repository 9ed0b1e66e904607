//! Read-modify-write commands, whose effect depends on the current value of their keys.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::{Message, Mutation, NewTtl, Precondition, Put, TxnOp};
use oarlock_core::ids::LockName;

use crate::redis::arguments::integer;
use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay, KeyState};
use crate::redis::keys::read_reply::{RemainingTtl, get, remaining_ttl};
use crate::redis::keys::txn_ops::{expire, txn_op};
use crate::redis::keys::value::{Scores, Structure, payload, string, wrong_type};
use crate::redis::keys::write_reply::{WriteReply, write};
use crate::redis::reply::Reply;
use crate::redis::structures::edit::{ListSide, StructureOp};
use crate::redis::structures::lists;

/// A read-modify-write Redis command that runs against a [`KeyOverlay`].
#[derive(Debug, Clone)]
pub(crate) enum Operation {
    /// Applies the operation and replies with the previous value: SET with GET, GETSET, GETDEL and
    /// GETEX.
    GetAnd(Option<TxnOp>),
    /// GETEX with an invalid expiry. Redis reports that error only if the key holds a string.
    GetOr(Reply),
    Persist,
    Expire(Option<NewTtl>, ExpireConditions),
    /// INCR and its variants. The `Put` creates the key if it is absent.
    Add(i64, Put),
    /// A structure command with the arguments after the key. The `Put` creates the key if it is
    /// absent, and is `None` for a read-only command.
    Edit(StructureOp, Vec<Bytes>, Option<Put>),
    /// Pops from the first non-empty list among the keys. Outside a transaction, the client blocks
    /// for up to the given time.
    Pop(ListSide, Vec<Bytes>, Put, Duration),
    /// Moves an item between two lists. With a duration, the client blocks as for `Pop`.
    Move((ListSide, ListSide), Put, Option<Duration>),
    /// ZINTERSTORE: stores the weighted intersection of the other keys under the first key.
    Intersect(Vec<f64>, AggregateFn, Put),
    /// Publishes a message. The number is the count of subscribers on this node.
    Publish(Message, usize),
}

/// Combines two scores of a member, as selected by AGGREGATE.
pub(crate) type AggregateFn = fn(f64, f64) -> f64;

/// The NX, XX, GT and LT options of the Redis command EXPIRE, which make a new expiry conditional
/// on the key's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpireConditions {
    /// Requires that the key has an expiry (XX) or has none (NX).
    pub(crate) has_expiry: Option<bool>,
    /// Requires that the new expiry is later (GT) or earlier (LT) than the current one.
    pub(crate) required_order: Option<Ordering>,
}

impl ExpireConditions {
    fn are_met(self, new_ms: i64, left: &RemainingTtl) -> bool {
        let (has_expiry, order) = match left {
            RemainingTtl::NoKey => return false,
            // A key without expiry is treated as having an infinite TTL.
            RemainingTtl::Never => (false, Ordering::Less),
            RemainingTtl::Ms(left) => (true, new_ms.cmp(left)),
        };
        self.has_expiry.is_none_or(|required| required == has_expiry)
            && self.required_order.is_none_or(|required| required == order)
    }
}

impl Operation {
    pub(crate) fn run(
        &self,
        names: &[LockName],
        overlay: &mut KeyOverlay<'_>,
    ) -> Result<Reply, KeyNotLoaded> {
        if let Self::Publish(message, subscribers) = self {
            overlay.publish(message.clone());
            return Ok(Reply::count(*subscribers));
        }
        let Some(name) = names.first() else { return Ok(Reply::Nil) };
        let key = overlay.key(name)?;
        match self {
            Self::Publish(..) => Ok(Reply::Nil),
            Self::Edit(edit, arguments, put) => edit.run_on(name, arguments, put.as_ref(), overlay),
            Self::Intersect(weights, join, put) => intersect(names, weights, *join, put, overlay),
            Self::Pop(end, keys, put, _) => pop(*end, names, keys, put, overlay),
            Self::Move((from_end, to_end), put, _) => {
                let Some(to) = names.get(1) else { return Ok(Reply::Nil) };
                move_item(*from_end, *to_end, name, to, put, overlay)
            }
            Self::GetAnd(op) => match (get(&key), op) {
                (Err(reply), _) | (Ok(reply), None) => Ok(reply),
                (Ok(before), Some(op)) => write(op, before, overlay),
            },
            Self::GetOr(error_reply) => Ok(match get(&key) {
                Ok(Reply::Bulk(_)) => error_reply.clone(),
                Ok(reply) | Err(reply) => reply,
            }),
            Self::Persist => {
                overlay.record_ttl_read();
                if matches!(key, KeyState::Free | KeyState::Held { remaining_ms: None, .. }) {
                    return Ok(Reply::Integer(0));
                }
                WriteReply::One.run(&[expire(name.clone(), Some(NewTtl::Never))], overlay)
            }
            Self::Expire(ttl, conditions) => {
                let new_ms = match ttl {
                    Some(NewTtl::Ms(ttl)) => i64::try_from(ttl.ms()).unwrap_or(i64::MAX),
                    Some(NewTtl::Keep | NewTtl::Never) | None => 0,
                };
                if !conditions.are_met(new_ms, &remaining_ttl(&key, overlay.now()?)) {
                    return Ok(Reply::Integer(0));
                }
                WriteReply::One.run(&[expire(name.clone(), *ttl)], overlay)
            }
            Self::Add(by, put) => match add(&key, *by, put) {
                Ok((sum, change)) => {
                    let op = txn_op(name.clone(), Precondition::Anything, change);
                    write(&op, Reply::Integer(sum), overlay)
                }
                Err(error_reply) => Ok(error_reply),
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
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    // Check the destination's type first, so that a type error does not lose the item.
    if overlay.key(from)? != KeyState::Free {
        let length = StructureOp::List(lists::length).run_on(to, &[], None, overlay)?;
        if matches!(length, Reply::Error(_)) {
            return Ok(length);
        }
    }
    if from == to {
        return rotate(from_end, to_end, from, put, overlay);
    }
    let item =
        match StructureOp::ListEnd(lists::pop, from_end).run_on(from, &[], Some(put), overlay)? {
            Reply::Bulk(item) => item,
            other => return Ok(other),
        };
    let arguments = std::slice::from_ref(&item);
    Ok(
        match StructureOp::ListEnd(lists::push, to_end).run_on(to, arguments, Some(put), overlay)? {
            error_reply @ Reply::Error(_) => error_reply,
            _ => Reply::Bulk(item),
        },
    )
}

/// Moves an item within one list. It pushes before it pops, so that the list is never empty and
/// keeps its TTL.
fn rotate(
    from_end: ListSide,
    to_end: ListSide,
    name: &LockName,
    put: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    let index = Bytes::from_static(if from_end == ListSide::Left { b"0" } else { b"-1" });
    let item = StructureOp::List(lists::item).run_on(name, &[index], None, overlay)?;
    if let Reply::Bulk(text) = &item
        && from_end != to_end
    {
        let text = std::slice::from_ref(text);
        StructureOp::ListEnd(lists::push, to_end).run_on(name, text, Some(put), overlay)?;
        StructureOp::ListEnd(lists::pop, from_end).run_on(name, &[], Some(put), overlay)?;
    }
    Ok(item)
}

fn intersect(
    names: &[LockName],
    weights: &[f64],
    join: AggregateFn,
    put: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    let Some((to, from)) = names.split_first() else { return Ok(Reply::Nil) };
    let mut all: Option<Scores> = None;
    for (name, weight) in from.iter().zip(weights) {
        let scores = match overlay.key(name)? {
            KeyState::Free => Scores::new(),
            KeyState::Held { payload, .. } => match Structure::of(&payload) {
                Some(Structure::Sorted(scores)) => scores,
                Some(Structure::Set(members)) => members.into_iter().map(|it| (it, 1.0)).collect(),
                Some(Structure::Hash(_) | Structure::List(_)) | None => return Ok(wrong_type()),
            },
            KeyState::Other(_) => return Ok(wrong_type()),
        };
        // As in Redis, infinity times zero is zero.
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
        if overlay.key(to)? == KeyState::Free {
            return Ok(count);
        }
        return write(
            &txn_op(to.clone(), Precondition::Anything, Mutation::Release),
            count,
            overlay,
        );
    }
    let payload = match Structure::Sorted(all).payload() {
        Ok(payload) => payload,
        Err(error_reply) => return Ok(error_reply),
    };
    let change = Mutation::Put(Put { payload, ..put.clone() });
    write(&txn_op(to.clone(), Precondition::Anything, change), count, overlay)
}

fn pop(
    end: ListSide,
    names: &[LockName],
    keys: &[Bytes],
    put: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    let edit = StructureOp::ListEnd(lists::pop, end);
    for (name, key) in names.iter().zip(keys) {
        match edit.run_on(name, &[], Some(put), overlay)? {
            Reply::Nil => {}
            error_reply @ Reply::Error(_) => return Ok(error_reply),
            item => return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), item])),
        }
    }
    Ok(Reply::NilArray)
}

/// Increments a key. Returns the new value and the change that stores it.
fn add(key: &KeyState<'_>, by: i64, put: &Put) -> Result<(i64, Mutation), Reply> {
    let before = match key {
        KeyState::Held { payload, .. } => integer(string(payload)?)?,
        KeyState::Free | KeyState::Other(_) => 0,
    };
    let overflow = || Reply::error("ERR increment or decrement would overflow");
    let sum = before.checked_add(by).ok_or_else(overflow)?;
    let payload = payload(sum.to_string().as_bytes())?;
    let change = match key {
        KeyState::Held { .. } => Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep },
        KeyState::Free | KeyState::Other(_) => Mutation::Put(Put { payload, ..put.clone() }),
    };
    Ok((sum, change))
}
