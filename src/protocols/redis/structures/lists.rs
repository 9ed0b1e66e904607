//! List and set commands, as functions for [`StructureOp`](super::edit::StructureOp).
//!
//! Lock libraries use lists for wake-ups: waiters block on a list, and the holder pushes an item
//! when it releases.

#![expect(clippy::unnecessary_wraps, reason = "all functions of the table have one type")]

use bytes::Bytes;

use super::edit::{ListSide, span};
use crate::redis::arguments::{integer, is, pop_count, syntax};
use crate::redis::keys::value::{Items, Members};
use crate::redis::reply::{CommandResult, Reply};

pub(crate) fn push(items: &mut Items, arguments: &[Bytes], side: ListSide) -> CommandResult {
    for item in arguments.iter().cloned() {
        match side {
            ListSide::Left => items.push_front(item),
            ListSide::Right => items.push_back(item),
        }
    }
    Ok(Reply::count(items.len()))
}

/// LPUSHX and RPUSHX: pushes only if the list exists.
pub(crate) fn push_if_exists(
    items: &mut Items,
    arguments: &[Bytes],
    side: ListSide,
) -> CommandResult {
    if items.is_empty() { Ok(Reply::Integer(0)) } else { push(items, arguments, side) }
}

fn take(items: &mut Items, side: ListSide) -> Option<Bytes> {
    match side {
        ListSide::Left => items.pop_front(),
        ListSide::Right => items.pop_back(),
    }
}

/// LPOP and RPOP: replies with one item or, if there is a count, with an array of items.
pub(crate) fn pop(items: &mut Items, arguments: &[Bytes], side: ListSide) -> CommandResult {
    let Some(count) = arguments.first() else {
        return Ok(take(items, side).map_or(Reply::Nil, Reply::Bulk));
    };

    let count = pop_count(count)?;
    if items.is_empty() {
        return Ok(Reply::NilArray);
    }
    let popped = std::iter::from_fn(|| take(items, side)).take(count);
    Ok(Reply::Array(popped.map(Reply::Bulk).collect()))
}

/// Moves the item at one end to the other end, and replies with it.
pub(crate) fn rotate(items: &mut Items, _: &[Bytes], from_side: ListSide) -> CommandResult {
    let Some(item) = take(items, from_side) else { return Ok(Reply::Nil) };
    match from_side {
        ListSide::Left => items.push_back(item.clone()),
        ListSide::Right => items.push_front(item.clone()),
    }
    Ok(Reply::Bulk(item))
}

pub(crate) fn length(items: &mut Items, _: &[Bytes]) -> CommandResult {
    Ok(Reply::count(items.len()))
}

pub(crate) fn range(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    let indexes = span(items.len(), integer(&arguments[0])?, integer(&arguments[1])?);
    Ok(Reply::Array(items.range(indexes).cloned().map(Reply::Bulk).collect()))
}

pub(crate) fn item(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    // Redis parses the index only if the list exists.
    if items.is_empty() {
        return Ok(Reply::Nil);
    }

    let index = integer(&arguments[0])?;
    let item = items.range(span(items.len(), index, index)).next();
    Ok(item.cloned().map_or(Reply::Nil, Reply::Bulk))
}

/// The options of the Redis command LPOS, which searches a list for an item.
struct PositionOptions {
    /// RANK: the number of the first match to return. A negative one searches from the right.
    rank: i64,
    /// COUNT: the maximum number of matches to return. With this option, the reply is an array.
    count: Option<usize>,
    /// MAXLEN: the maximum number of items to compare.
    compared_max: usize,
}

impl PositionOptions {
    /// Parses the options of LPOS. By default, it finds the first match in the whole list.
    fn parse(arguments: &[Bytes]) -> Result<Self, Reply> {
        let mut options = Self { rank: 1, count: None, compared_max: usize::MAX };
        for pair in arguments.chunks(2) {
            let [keyword, number] = pair else { return Err(syntax()) };
            let number = integer(number)?;

            if is(keyword, "RANK") {
                if number == 0 {
                    return Err(Reply::error(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    ));
                }
                options.rank = number;
            } else if is(keyword, "COUNT") {
                options.count = Some(Self::limit("COUNT", number)?);
            } else if is(keyword, "MAXLEN") {
                options.compared_max = Self::limit("MAXLEN", number)?;
            } else {
                return Err(syntax());
            }
        }
        Ok(options)
    }

    /// Validates the number of an option for which 0 means no limit.
    fn limit(keyword: &str, number: i64) -> Result<usize, Reply> {
        match usize::try_from(number) {
            Ok(0) => Ok(usize::MAX),
            Ok(limit) => Ok(limit),
            Err(_) => Err(Reply::Error(format!("ERR {keyword} can't be negative"))),
        }
    }
}

/// LPOS: returns the index of the first match, or of up to COUNT matches.
pub(crate) fn position(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    let [item, options @ ..] = arguments else { return Err(syntax()) };
    let PositionOptions { rank, count, compared_max } = PositionOptions::parse(options)?;

    // The rank 1 or -1 is the first match from its end. Indexes always count from the left.
    let skipped = usize::try_from(rank.unsigned_abs()).unwrap_or(usize::MAX).saturating_sub(1);
    let mut matches = (0..items.len().min(compared_max))
        .map(|distance| if rank > 0 { distance } else { items.len() - 1 - distance })
        .filter(|index| items[*index] == *item)
        .skip(skipped)
        .map(Reply::count);

    Ok(match count {
        Some(count) => Reply::Array(matches.take(count).collect()),
        None => matches.next().unwrap_or(Reply::Nil),
    })
}

pub(crate) fn trim(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    let indexes = span(items.len(), integer(&arguments[0])?, integer(&arguments[1])?);
    items.truncate(indexes.end);
    items.drain(..indexes.start);
    Ok(Reply::ok())
}

/// LREM: removes up to N matches from the left, from the right if N is negative, or all if N is 0.
pub(crate) fn remove(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    let count = integer(&arguments[0])?;
    let removed_max = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(count) => count,
    };

    // `retain` visits the items from the left, so the list is reversed to remove from the right.
    let is_from_right = count < 0;
    if is_from_right {
        items.make_contiguous().reverse();
    }
    let mut removed = 0;
    items.retain(|item| {
        let is_removed = removed < removed_max && *item == arguments[1];
        removed += usize::from(is_removed);
        !is_removed
    });
    if is_from_right {
        items.make_contiguous().reverse();
    }

    Ok(Reply::count(removed))
}

pub(crate) fn add_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    let old_length = members.len();
    members.extend(arguments.iter().cloned());
    Ok(Reply::count(members.len() - old_length))
}

pub(crate) fn remove_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    let removed = arguments.iter().filter(|member| members.remove(*member)).count();
    Ok(Reply::count(removed))
}

pub(crate) fn has_member(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    Ok(Reply::Integer(i64::from(members.contains(&arguments[0]))))
}

pub(crate) fn have_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    let replies = arguments.iter().map(|member| Reply::Integer(members.contains(member).into()));
    Ok(Reply::Array(replies.collect()))
}

pub(crate) fn members(members: &mut Members, _: &[Bytes]) -> CommandResult {
    Ok(Reply::Set(members.iter().cloned().map(Reply::Bulk).collect()))
}

pub(crate) fn member_count(members: &mut Members, _: &[Bytes]) -> CommandResult {
    Ok(Reply::count(members.len()))
}
