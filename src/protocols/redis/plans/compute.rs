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
    fn are_met(self, new_ttl_ms: i64, current: &RemainingTtl) -> bool {
        let (has_expiry, order) = match current {
            RemainingTtl::NoKey => return false,
            // A key without expiry is treated as having an infinite TTL.
            RemainingTtl::Never => (false, Ordering::Less),
            RemainingTtl::Ms(remaining_ms) => (true, new_ttl_ms.cmp(remaining_ms)),
        };
        self.has_expiry.is_none_or(|required| required == has_expiry)
            && self.required_order.is_none_or(|required| required == order)
    }
}

impl Operation {
    /// Runs the command on its keys, and leaves its writes in the overlay.
    pub(crate) fn run(
        &self,
        names: &[LockName],
        overlay: &mut KeyOverlay<'_>,
    ) -> Result<Reply, KeyNotLoaded> {
        if let Self::Publish(message, subscribers) = self {
            overlay.publish(message.clone());
            return Ok(Reply::count(*subscribers));
        }

        // Every other command is planned with at least one key, and `Move` with two.
        let Some(name) = names.first() else { return Ok(Reply::Nil) };
        let key = overlay.key(name)?;
        match self {
            // Handled above, because it has no key.
            Self::Publish(..) => Ok(Reply::Nil),
            Self::Edit(command, arguments, template) => {
                command.run_on(name, arguments, template.as_ref(), overlay)
            }
            Self::Intersect(weights, aggregate, template) => {
                intersect(names, weights, *aggregate, template, overlay)
            }
            // `keys` are the client's spellings of the lock `names`, because the reply includes the
            // key of the popped list. The ignored field is the timeout: the caller waits.
            Self::Pop(side, keys, template, _) => pop(*side, names, keys, template, overlay),
            Self::Move((from_side, to_side), template, _) => {
                let Some(destination) = names.get(1) else { return Ok(Reply::Nil) };
                move_item(*from_side, *to_side, name, destination, template, overlay)
            }

            Self::GetAnd(op) => {
                // A key of another type is not written.
                let old_value = match get(&key) {
                    Ok(old_value) => old_value,
                    Err(error_reply) => return Ok(error_reply),
                };
                match op {
                    Some(op) => write(op, old_value, overlay),
                    // GETEX without options only reads.
                    None => Ok(old_value),
                }
            }
            // This is GETEX with an invalid expiry, which Redis reports only if the key has a
            // string.
            Self::GetOr(error_reply) => Ok(match get(&key) {
                Ok(Reply::Bulk(_)) => error_reply.clone(),
                Ok(reply) | Err(reply) => reply,
            }),

            Self::Persist => {
                // A script with too many keys may be committed in parts, but not if its result
                // depends on a TTL, as this reply does.
                overlay.record_ttl_read();
                // There is no TTL to remove.
                if matches!(key, KeyState::Free | KeyState::Held { remaining_ms: None, .. }) {
                    return Ok(Reply::Integer(0));
                }
                WriteReply::One.run(&[expire(name.clone(), Some(NewTtl::Never))], overlay)
            }
            Self::Expire(ttl, conditions) => {
                // EXPIRE has either a TTL in milliseconds, or none if its time has passed.
                let new_ttl_ms = match ttl {
                    Some(NewTtl::Ms(ttl)) => i64::try_from(ttl.ms()).unwrap_or(i64::MAX),
                    Some(NewTtl::Keep | NewTtl::Never) | None => 0,
                };
                // `now` records the TTL read, as `Persist` does explicitly.
                if !conditions.are_met(new_ttl_ms, &remaining_ttl(&key, overlay.now()?)) {
                    return Ok(Reply::Integer(0));
                }
                WriteReply::One.run(&[expire(name.clone(), *ttl)], overlay)
            }

            Self::Add(increment, template) => match add(&key, *increment, template) {
                Ok((sum, mutation)) => {
                    let op = txn_op(name.clone(), Precondition::Anything, mutation);
                    write(&op, Reply::Integer(sum), overlay)
                }
                Err(error_reply) => Ok(error_reply),
            },
        }
    }
}

/// Pops an item from one list, pushes it to another, and replies with the item.
///
/// `template` creates the destination if it is absent. The pop and the rotation create no key, but
/// get it too, because `run_on` treats a command without a template as read-only.
///
/// Errors for the client are `Ok` replies; `Err` means that a key must be read before the command
/// can run.
fn move_item(
    from_side: ListSide,
    to_side: ListSide,
    source: &LockName,
    destination: &LockName,
    template: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    let pop = StructureOp::ListEnd(lists::pop, from_side);

    // The item is first only read, as by LINDEX, so that a failed push leaves it in its list.
    let index = Bytes::from_static(if from_side == ListSide::Left { b"0" } else { b"-1" });
    let Reply::Bulk(item) =
        StructureOp::List(lists::item).run_on(source, &[index], None, overlay)?
    else {
        // There is no item, so the pop changes nothing. It replies with nil or a type error.
        return pop.run_on(source, &[], Some(template), overlay);
    };

    // Within one list, a separate pop could delete the key and its TTL, and a separate push could
    // exceed the size limit. A rotation does neither.
    if source == destination {
        if from_side == to_side {
            return Ok(Reply::Bulk(item));
        }
        let rotate = StructureOp::ListEnd(lists::rotate, from_side);
        return rotate.run_on(source, &[], Some(template), overlay);
    }

    // Only the push can fail, so it comes first. Otherwise its error would lose the item.
    let push = StructureOp::ListEnd(lists::push, to_side);
    let pushed = push.run_on(destination, &[item], Some(template), overlay)?;
    if pushed.is_error() {
        return Ok(pushed);
    }
    pop.run_on(source, &[], Some(template), overlay)
}

/// Stores the weighted intersection of all other keys under the first key, and replies with its
/// size. `template` supplies all fields of the write except the payload.
fn intersect(
    names: &[LockName],
    weights: &[f64],
    aggregate: AggregateFn,
    template: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    // `names` is never empty, because the plan always has a destination.
    let Some((destination, sources)) = names.split_first() else { return Ok(Reply::Nil) };

    let mut intersection: Option<Scores> = None;
    for (name, weight) in sources.iter().zip(weights) {
        let Some(scores) = scores_of(&overlay.key(name)?) else { return Ok(wrong_type()) };
        let weighted =
            scores.into_iter().map(|(member, score)| (member, zero_if_nan(score * weight)));

        // The first input supplies the members, and each further one can only remove some.
        let Some(so_far) = intersection else {
            intersection = Some(weighted.collect());
            continue;
        };
        let mut common = Scores::new();
        for (member, score) in weighted {
            if let Some(&earlier_score) = so_far.get(&member) {
                common.insert(member, zero_if_nan(aggregate(earlier_score, score)));
            }
        }
        intersection = Some(common);
    }
    let intersection = intersection.unwrap_or_default();
    let reply = Reply::count(intersection.len());

    // An empty sorted set is never stored, so an empty result deletes the destination.
    let mutation = if intersection.is_empty() {
        // There is nothing to delete, so no write is needed.
        if overlay.key(destination)? == KeyState::Free {
            return Ok(reply);
        }
        Mutation::Release
    } else {
        match Structure::Sorted(intersection).payload() {
            Ok(payload) => Mutation::Put(Put { payload, ..template.clone() }),
            Err(too_long) => return Ok(too_long),
        }
    };
    write(&txn_op(destination.clone(), Precondition::Anything, mutation), reply, overlay)
}

/// Returns the scores of an input of ZINTERSTORE, or `None` if the key has the wrong type. The
/// members of a plain set have the score 1.
fn scores_of(key: &KeyState<'_>) -> Option<Scores> {
    match key {
        KeyState::Free => Some(Scores::new()),
        KeyState::Held { payload, .. } => match Structure::of(payload) {
            Some(Structure::Sorted(scores)) => Some(scores),
            Some(Structure::Set(members)) => {
                Some(members.into_iter().map(|member| (member, 1.0)).collect())
            }
            Some(Structure::Hash(_) | Structure::List(_)) | None => None,
        },
        KeyState::Other(_) => None,
    }
}

/// Keeps NaN out of a sorted set. As in Redis, infinity times zero is zero.
fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Pops from the first list that has an item, and replies with its key and the item.
fn pop(
    side: ListSide,
    names: &[LockName],
    keys: &[Bytes],
    template: &Put,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    let command = StructureOp::ListEnd(lists::pop, side);
    for (name, key) in names.iter().zip(keys) {
        match command.run_on(name, &[], Some(template), overlay)? {
            Reply::Nil => {}
            error_reply if error_reply.is_error() => return Ok(error_reply),
            item => return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), item])),
        }
    }
    Ok(Reply::NilArray)
}

/// Increments a key. Returns the new value and the mutation that stores it.
fn add(key: &KeyState<'_>, increment: i64, template: &Put) -> Result<(i64, Mutation), Reply> {
    // For a lock that is held through another protocol, the write fails afterwards.
    let old_value = match key {
        KeyState::Held { payload, .. } => integer(string(payload)?)?,
        KeyState::Free | KeyState::Other(_) => 0,
    };
    let Some(sum) = old_value.checked_add(increment) else {
        return Err(Reply::error("ERR increment or decrement would overflow"));
    };

    // An existing key keeps its grant, and with it its fencing token and its TTL.
    let payload = payload(sum.to_string().as_bytes())?;
    let mutation = match key {
        KeyState::Held { .. } => Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep },
        KeyState::Free | KeyState::Other(_) => Mutation::Put(Put { payload, ..template.clone() }),
    };
    Ok((sum, mutation))
}
