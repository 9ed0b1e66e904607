//! The table of all supported commands on keys.
//!
//! A command is included only if a lock client uses it; `docs/protocols/redis.md` lists the
//! clients. Commands that only caches and queues need are reported as unknown.

use bytes::Bytes;
use oarlock_core::command::Precondition;

use super::commands::{
    Context, add, delete_equal, delete_if, edit, expire_in, fencing_token, get_delete, get_expire,
    get_set, intersect, move_between, move_item, object, pop, publish, put_all, put_for, range,
    read, read_key, set, subtract,
};
use super::compute::Operation;
use super::plan::Plan;
use crate::redis::arguments::{ExpiryUnit, integer, is, wrong_arity};
use crate::redis::keys::read_reply::ReadOp;
use crate::redis::keys::txn_ops::delete;
use crate::redis::keys::write_reply::WriteReply;
use crate::redis::reply::Reply;
use crate::redis::structures::edit::ListSide;
use crate::redis::structures::edit::StructureOp::{Hash, List, ListEnd, Set, Sorted};
use crate::redis::structures::sorted_sets as sorted;
use crate::redis::structures::{hashes, lists};

type PlanFn = fn(&Context<'_>, &[Bytes]) -> Result<Plan, Reply>;

const MANY: usize = usize::MAX;

/// Each row has the name, the minimum and maximum number of arguments, and the planning function.
#[rustfmt::skip]
const COMMANDS: &[(&str, usize, usize, PlanFn)] = &[
    ("SET", 2, MANY, set),
    ("GET", 1, 1, |it, args| read_key(it, args, ReadOp::Value)),
    ("SETNX", 2, 2, |it, args| put_all(it, args, &Precondition::Free, WriteReply::One)),
    ("MSETNX", 2, MANY, |it, args| put_all(it, args, &Precondition::Free, WriteReply::One)),
    ("MSET", 2, MANY, |it, args| put_all(it, args, &Precondition::Anything, WriteReply::Ok)),
    ("SETEX", 3, 3, |it, args| put_for(it, args, "setex", ExpiryUnit::Seconds)),
    ("PSETEX", 3, 3, |it, args| put_for(it, args, "psetex", ExpiryUnit::Milliseconds)),
    ("GETSET", 2, 2, get_set),
    ("GETDEL", 1, 1, get_delete),
    ("GETEX", 1, MANY, get_expire),
    ("DEL", 1, MANY, |it, args| Ok(Plan::Write(delete(it.names(args)?), WriteReply::Deleted))),
    ("UNLINK", 1, MANY, |it, args| Ok(Plan::Write(delete(it.names(args)?), WriteReply::Deleted))),
    ("DELEX", 1, 3, delete_if),
    ("DELIFEQ", 2, 2, |it, args| delete_equal(it, args, Precondition::Is)),
    ("EXPIRE", 2, MANY, |it, args| expire_in(it, args, "expire", ExpiryUnit::Seconds)),
    ("PEXPIRE", 2, MANY, |it, args| expire_in(it, args, "pexpire", ExpiryUnit::Milliseconds)),
    ("EXPIREAT", 2, MANY, |it, args| expire_in(it, args, "expireat", ExpiryUnit::AtSeconds)),
    ("PEXPIREAT", 2, MANY, |it, args| expire_in(it, args, "pexpireat", ExpiryUnit::AtMilliseconds)),
    ("PERSIST", 1, 1, |it, args| Ok(Plan::Compute(it.names(args)?, Operation::Persist))),
    ("INCR", 1, 1, |it, args| add(it, args, 1)),
    ("DECR", 1, 1, |it, args| add(it, args, -1)),
    ("INCRBY", 2, 2, |it, args| add(it, args, integer(&args[1])?)),
    ("DECRBY", 2, 2, subtract),
    ("MGET", 1, MANY, |it, args| Ok(Plan::Read(it.names(args)?, ReadOp::Values))),
    ("EXISTS", 1, MANY, |it, args| Ok(Plan::Read(it.names(args)?, ReadOp::Exist))),
    ("STRLEN", 1, 1, |it, args| read_key(it, args, ReadOp::Length)),
    ("GETRANGE", 3, 3, range),
    ("SUBSTR", 3, 3, range),
    ("TYPE", 1, 1, |it, args| read_key(it, args, ReadOp::Type)),
    ("OBJECT", 1, MANY, object),
    ("TTL", 1, 1, |it, args| read_key(it, args, ReadOp::Seconds)),
    ("PTTL", 1, 1, |it, args| read_key(it, args, ReadOp::Milliseconds)),
    ("PUBLISH", 2, 2, publish),
    ("OARLOCK.TOKEN", 1, 2, fencing_token),

    ("HGET", 2, 2, |it, args| read(it, args, Hash(hashes::get))),
    ("HMGET", 2, MANY, |it, args| read(it, args, Hash(hashes::get_some))),
    ("HGETALL", 1, 1, |it, args| read(it, args, Hash(hashes::get_all))),
    ("HKEYS", 1, 1, |it, args| read(it, args, Hash(hashes::keys))),
    ("HVALS", 1, 1, |it, args| read(it, args, Hash(hashes::values))),
    ("HLEN", 1, 1, |it, args| read(it, args, Hash(hashes::length))),
    ("HSTRLEN", 2, 2, |it, args| read(it, args, Hash(hashes::value_length))),
    ("HEXISTS", 2, 2, |it, args| read(it, args, Hash(hashes::exists))),
    ("HSET", 3, MANY, |it, args| edit(it, args, Hash(hashes::set))),
    ("HMSET", 3, MANY, |it, args| edit(it, args, Hash(hashes::set_many))),
    ("HSETNX", 3, 3, |it, args| edit(it, args, Hash(hashes::set_new))),
    ("HDEL", 2, MANY, |it, args| edit(it, args, Hash(hashes::delete))),
    ("HINCRBY", 3, 3, |it, args| edit(it, args, Hash(hashes::add))),
    ("HINCRBYFLOAT", 3, 3, |it, args| edit(it, args, Hash(hashes::add_decimal))),

    ("LLEN", 1, 1, |it, args| read(it, args, List(lists::length))),
    ("LRANGE", 3, 3, |it, args| read(it, args, List(lists::range))),
    ("LINDEX", 2, 2, |it, args| read(it, args, List(lists::item))),
    ("LPUSH", 2, MANY, |it, args| edit(it, args, ListEnd(lists::push, ListSide::Left))),
    ("RPUSH", 2, MANY, |it, args| edit(it, args, ListEnd(lists::push, ListSide::Right))),
    ("LPUSHX", 2, MANY, |it, args| edit(it, args, ListEnd(lists::push_more, ListSide::Left))),
    ("RPUSHX", 2, MANY, |it, args| edit(it, args, ListEnd(lists::push_more, ListSide::Right))),
    ("LPOP", 1, 2, |it, args| edit(it, args, ListEnd(lists::pop, ListSide::Left))),
    ("RPOP", 1, 2, |it, args| edit(it, args, ListEnd(lists::pop, ListSide::Right))),
    ("LPOS", 2, MANY, |it, args| read(it, args, List(lists::position))),
    ("LREM", 3, 3, |it, args| edit(it, args, List(lists::remove))),
    ("LTRIM", 3, 3, |it, args| edit(it, args, List(lists::trim))),
    ("BLPOP", 2, MANY, |it, args| pop(it, args, ListSide::Left)),
    ("BRPOP", 2, MANY, |it, args| pop(it, args, ListSide::Right)),
    ("LMOVE", 4, 4, move_item),
    ("BLMOVE", 5, 5, move_item),
    ("RPOPLPUSH", 2, 2, |it, args| move_between(it, args, (ListSide::Right, ListSide::Left), None)),
    ("BRPOPLPUSH", 3, 3, |it, args| move_between(it, &args[..2], (ListSide::Right, ListSide::Left), args.get(2))),

    ("SCARD", 1, 1, |it, args| read(it, args, Set(lists::member_count))),
    ("SISMEMBER", 2, 2, |it, args| read(it, args, Set(lists::has_member))),
    ("SMISMEMBER", 2, MANY, |it, args| read(it, args, Set(lists::have_members))),
    ("SMEMBERS", 1, 1, |it, args| read(it, args, Set(lists::members))),
    ("SADD", 2, MANY, |it, args| edit(it, args, Set(lists::add_members))),
    ("SREM", 2, MANY, |it, args| edit(it, args, Set(lists::remove_members))),

    ("ZCARD", 1, 1, |it, args| read(it, args, Sorted(sorted::length))),
    ("ZCOUNT", 3, 3, |it, args| read(it, args, Sorted(sorted::count))),
    ("ZSCORE", 2, 2, |it, args| read(it, args, Sorted(sorted::score_of))),
    ("ZMSCORE", 2, MANY, |it, args| read(it, args, Sorted(sorted::scores_of))),
    ("ZRANK", 2, 2, |it, args| read(it, args, Sorted(sorted::rank))),
    ("ZREVRANK", 2, 2, |it, args| read(it, args, Sorted(sorted::rank_from_top))),
    ("ZRANGE", 3, MANY, |it, args| read(it, args, Sorted(sorted::range))),
    ("ZREVRANGE", 3, MANY, |it, args| read(it, args, Sorted(sorted::range_from_top))),
    ("ZRANGEBYSCORE", 3, MANY, |it, args| read(it, args, Sorted(sorted::range_by_score))),
    ("ZREVRANGEBYSCORE", 3, MANY, |it, args| read(it, args, Sorted(sorted::range_by_score_from_top))),
    ("ZADD", 3, MANY, |it, args| edit(it, args, Sorted(sorted::add))),
    ("ZINCRBY", 3, 3, |it, args| edit(it, args, Sorted(sorted::increment))),
    ("ZREM", 2, MANY, |it, args| edit(it, args, Sorted(sorted::remove))),
    ("ZREMRANGEBYSCORE", 3, 3, |it, args| edit(it, args, Sorted(sorted::remove_by_score))),
    ("ZREMRANGEBYRANK", 3, 3, |it, args| edit(it, args, Sorted(sorted::remove_by_rank))),
    ("ZINTERSTORE", 3, MANY, intersect),
    ("ZPOPMIN", 1, 2, |it, args| edit(it, args, Sorted(sorted::pop_least))),
    ("ZPOPMAX", 1, 2, |it, args| edit(it, args, Sorted(sorted::pop_most))),
];

pub(crate) const COUNT: usize = COMMANDS.len();

/// Iterates over the name of each command, and its minimum number of arguments.
#[cfg(test)]
pub(crate) fn key_commands() -> impl Iterator<Item = (&'static str, usize)> {
    COMMANDS.iter().map(|(name, arguments_min, ..)| (*name, *arguments_min))
}

/// Looks up a command and validates its argument count. Returns `None` if it is not in the table.
fn planner(request: &[Bytes]) -> Option<Result<PlanFn, Reply>> {
    let (name, arguments) = request.split_first()?;
    let (_, min_args, max_args, make) = COMMANDS.iter().find(|(known, ..)| is(name, known))?;
    let fits = (*min_args..=*max_args).contains(&arguments.len());
    Some(if fits { Ok(*make) } else { Err(wrong_arity(name)) })
}

/// Validates the argument count of a command. Returns `None` if it is not in the table.
pub(crate) fn check(request: &[Bytes]) -> Option<Result<(), Reply>> {
    planner(request).map(|planner| planner.map(drop))
}

/// Plans a command. Returns `None` if it is not in the table.
pub(crate) fn plan(context: &Context<'_>, request: &[Bytes]) -> Option<Result<Plan, Reply>> {
    Some(planner(request)?.and_then(|make| make(context, &request[1..])))
}
