//! List and set commands, as functions for [`StructureOp`](super::edit::StructureOp).
//!
//! Lock libraries use lists for wake-ups: waiters block on a list, and the holder pushes an item
//! when it releases.

#![expect(clippy::unnecessary_wraps, reason = "all functions of the table have one type")]

use bytes::Bytes;

use super::edit::{ListSide, span};
use crate::redis::arguments::{integer, is, syntax};
use crate::redis::keys::value::{Items, Members};
use crate::redis::reply::{CommandResult, Reply};

pub(crate) fn push(items: &mut Items, arguments: &[Bytes], end: ListSide) -> CommandResult {
    for item in arguments.iter().cloned() {
        match end {
            ListSide::Left => items.push_front(item),
            ListSide::Right => items.push_back(item),
        }
    }
    Ok(Reply::count(items.len()))
}

/// LPUSHX and RPUSHX: pushes only if the list exists.
pub(crate) fn push_more(items: &mut Items, arguments: &[Bytes], end: ListSide) -> CommandResult {
    if items.is_empty() { Ok(Reply::Integer(0)) } else { push(items, arguments, end) }
}

fn take(items: &mut Items, end: ListSide) -> Option<Bytes> {
    match end {
        ListSide::Left => items.pop_front(),
        ListSide::Right => items.pop_back(),
    }
}

pub(crate) fn pop(items: &mut Items, arguments: &[Bytes], end: ListSide) -> CommandResult {
    let Some(count) = arguments.first() else {
        return Ok(take(items, end).map_or(Reply::Nil, Reply::Bulk));
    };
    let Some(count) = integer(count).ok().and_then(|count| usize::try_from(count).ok()) else {
        return Err(Reply::error("ERR value is out of range, must be positive"));
    };
    if items.is_empty() {
        return Ok(Reply::NilArray);
    }
    let popped = std::iter::from_fn(|| take(items, end)).take(count);
    Ok(Reply::Array(popped.map(Reply::Bulk).collect()))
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
    let at = integer(&arguments[0])?;
    let found = span(items.len(), at, at).next().and_then(|at| items.get(at));
    Ok(found.map_or(Reply::Nil, |item| Reply::Bulk(item.clone())))
}

/// LPOS: returns the index of the first match, or of up to COUNT matches. A negative RANK searches
/// from the right.
pub(crate) fn position(items: &mut Items, arguments: &[Bytes]) -> CommandResult {
    let mut rank = 1;
    let mut count = None;
    let mut length_max = 0;
    let [item, options @ ..] = arguments else { return Err(syntax()) };
    for pair in options.chunks(2) {
        let [word, number] = pair else { return Err(syntax()) };
        let number = integer(number)?;
        let is_negative = |what: &str| Reply::Error(format!("ERR {what} can't be negative"));
        match number {
            0 if is(word, "RANK") => {
                return Err(Reply::error(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative \
                     to start from the end of the list",
                ));
            }
            number if is(word, "RANK") => rank = number,
            number if is(word, "COUNT") => {
                count = Some(usize::try_from(number).map_err(|_| is_negative("COUNT"))?);
            }
            number if is(word, "MAXLEN") => {
                length_max = usize::try_from(number).map_err(|_| is_negative("MAXLEN"))?;
            }
            _ => return Err(syntax()),
        }
    }
    let all = |most: usize| if most == 0 { usize::MAX } else { most };
    let skipped = usize::try_from(rank.unsigned_abs()).unwrap_or(usize::MAX).saturating_sub(1);
    let equal = |at: &usize| items.get(*at) == Some(item);
    let indexes = 0..items.len();
    let most = all(count.unwrap_or(1));
    let found: Vec<Reply> = if rank > 0 {
        let examined = indexes.take(all(length_max));
        examined.filter(equal).skip(skipped).take(most).map(Reply::count).collect()
    } else {
        let examined = indexes.rev().take(all(length_max));
        examined.filter(equal).skip(skipped).take(most).map(Reply::count).collect()
    };
    Ok(match count {
        Some(_) => Reply::Array(found),
        None => found.into_iter().next().unwrap_or(Reply::Nil),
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
    let before = items.len();
    let mut left = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(count) => count,
    };
    let mut keeps = |item: &Bytes| {
        let goes = left > 0 && *item == arguments[1];
        left -= usize::from(goes);
        !goes
    };
    if count < 0 {
        let kept: Items = items.drain(..).rev().filter(|item| keeps(item)).collect();
        items.extend(kept.into_iter().rev());
    } else {
        items.retain(keeps);
    }
    Ok(Reply::count(before - items.len()))
}

pub(crate) fn add_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    Ok(Reply::count(arguments.iter().filter(|it| members.insert((*it).clone())).count()))
}

pub(crate) fn remove_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    Ok(Reply::count(arguments.iter().filter(|it| members.remove(*it)).count()))
}

pub(crate) fn has_member(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    Ok(Reply::Integer(i64::from(members.contains(&arguments[0]))))
}

pub(crate) fn have_members(members: &mut Members, arguments: &[Bytes]) -> CommandResult {
    let has = |member| Reply::Integer(i64::from(members.contains(member)));
    Ok(Reply::Array(arguments.iter().map(has).collect()))
}

pub(crate) fn members(members: &mut Members, _: &[Bytes]) -> CommandResult {
    Ok(Reply::Set(members.iter().cloned().map(Reply::Bulk).collect()))
}

pub(crate) fn member_count(members: &mut Members, _: &[Bytes]) -> CommandResult {
    Ok(Reply::count(members.len()))
}
