//! Commands on lists and sets, as functions for [`Edit`](super::edit::Edit). Waiters of locks sleep at a list,
//! and the holder wakes one by an item.

#![expect(clippy::unnecessary_wraps, reason = "all functions of the table have one type")]

use bytes::Bytes;

use super::edit::{ListSide, span};
use crate::redis::arguments::{integer, is, syntax};
use crate::redis::keys::value::{Items, Members};
use crate::redis::reply::{Done, Reply};

pub(crate) fn push(items: &mut Items, arguments: &[Bytes], end: ListSide) -> Done {
    for item in arguments.iter().cloned() {
        match end {
            ListSide::Left => items.push_front(item),
            ListSide::Right => items.push_back(item),
        }
    }
    Ok(Reply::count(items.len()))
}

/// Pushes to a list that exists.
pub(crate) fn push_more(items: &mut Items, arguments: &[Bytes], end: ListSide) -> Done {
    if items.is_empty() { Ok(Reply::Integer(0)) } else { push(items, arguments, end) }
}

fn take(items: &mut Items, end: ListSide) -> Option<Bytes> {
    match end {
        ListSide::Left => items.pop_front(),
        ListSide::Right => items.pop_back(),
    }
}

pub(crate) fn pop(items: &mut Items, arguments: &[Bytes], end: ListSide) -> Done {
    let Some(count) = arguments.first() else {
        return Ok(take(items, end).map_or(Reply::Nil, Reply::Bulk));
    };
    let Some(count) = integer(count).ok().and_then(|count| usize::try_from(count).ok()) else {
        return Err(Reply::error("ERR value is out of range, must be positive"));
    };
    if items.is_empty() {
        return Ok(Reply::NoArray);
    }
    let popped = std::iter::from_fn(|| take(items, end)).take(count);
    Ok(Reply::Array(popped.map(Reply::Bulk).collect()))
}

pub(crate) fn length(items: &mut Items, _: &[Bytes]) -> Done {
    Ok(Reply::count(items.len()))
}

pub(crate) fn range(items: &mut Items, arguments: &[Bytes]) -> Done {
    let places = span(items.len(), integer(&arguments[0])?, integer(&arguments[1])?);
    Ok(Reply::Array(items.range(places).cloned().map(Reply::Bulk).collect()))
}

pub(crate) fn item(items: &mut Items, arguments: &[Bytes]) -> Done {
    // Redis reads the number only if there is a list.
    if items.is_empty() {
        return Ok(Reply::Nil);
    }
    let at = integer(&arguments[0])?;
    let found = span(items.len(), at, at).next().and_then(|at| items.get(at));
    Ok(found.map_or(Reply::Nil, |item| Reply::Bulk(item.clone())))
}

/// Where equal items are: the first one, or as many as COUNT says. A negative RANK begins at the right end.
pub(crate) fn position(items: &mut Items, arguments: &[Bytes]) -> Done {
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
    let places = 0..items.len();
    let most = all(count.unwrap_or(1));
    let found: Vec<Reply> = if rank > 0 {
        let looked_at = places.take(all(length_max));
        looked_at.filter(equal).skip(skipped).take(most).map(Reply::count).collect()
    } else {
        let looked_at = places.rev().take(all(length_max));
        looked_at.filter(equal).skip(skipped).take(most).map(Reply::count).collect()
    };
    Ok(match count {
        Some(_) => Reply::Array(found),
        None => found.into_iter().next().unwrap_or(Reply::Nil),
    })
}

pub(crate) fn trim(items: &mut Items, arguments: &[Bytes]) -> Done {
    let places = span(items.len(), integer(&arguments[0])?, integer(&arguments[1])?);
    items.truncate(places.end);
    items.drain(..places.start);
    Ok(Reply::ok())
}

/// Removes equal items: N from the left, or from the right if N is negative, or all if it is 0.
pub(crate) fn remove(items: &mut Items, arguments: &[Bytes]) -> Done {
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

pub(crate) fn add_members(members: &mut Members, arguments: &[Bytes]) -> Done {
    Ok(Reply::count(arguments.iter().filter(|it| members.insert((*it).clone())).count()))
}

pub(crate) fn remove_members(members: &mut Members, arguments: &[Bytes]) -> Done {
    Ok(Reply::count(arguments.iter().filter(|it| members.remove(*it)).count()))
}

pub(crate) fn has_member(members: &mut Members, arguments: &[Bytes]) -> Done {
    Ok(Reply::Integer(i64::from(members.contains(&arguments[0]))))
}

pub(crate) fn have_members(members: &mut Members, arguments: &[Bytes]) -> Done {
    let has = |member| Reply::Integer(i64::from(members.contains(member)));
    Ok(Reply::Array(arguments.iter().map(has).collect()))
}

pub(crate) fn members(members: &mut Members, _: &[Bytes]) -> Done {
    Ok(Reply::Set(members.iter().cloned().map(Reply::Bulk).collect()))
}

pub(crate) fn member_count(members: &mut Members, _: &[Bytes]) -> Done {
    Ok(Reply::count(members.len()))
}
