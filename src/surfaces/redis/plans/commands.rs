//! What makes the plans of the commands in [`table`](super::table).

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::{Change, Expect, Message, NewTtl, Put, Step};
use oarlock_core::ids::{LeaseId, LockName, Owner, Payload};
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5;
use sha2::{Digest as _, Sha256};

use super::compute::{Conditions, Join, Operation};
use super::plan::Plan;
use crate::net::names;
use crate::redis::arguments::{Unit, float, integer, is, syntax, ttl, wrong_count};
use crate::redis::clients::subscribe::{Followers, MESSAGE_BYTES_MAX};
use crate::redis::error;
use crate::redis::keys::write_reply::WriteAnswer;
use crate::redis::keys::read_reply::Look;
use crate::redis::keys::steps::{delete, expire, step};
use crate::redis::keys::value::{payload, raw};
use crate::redis::reply::Reply;
use crate::redis::structures::edit::{Edit, ListSide};

/// Creates random ids for the grants that commands begin.
pub(crate) trait LeaseIds: Sync {
    fn mint(&self) -> LeaseId;
}

/// What a command needs besides its arguments.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) database: u8,
    pub(crate) owner: &'a Owner,
    pub(crate) lease_ids: &'a dyn LeaseIds,
    /// The wall clock in milliseconds since 1970, for times that clients give by it.
    pub(crate) wall_ms: u64,
    pub(crate) followers: &'a Followers,
}

/// The prefix of the locks of each database.
#[rustfmt::skip]
const PREFIXES: [&str; DATABASES as usize] = [
    "redis/0/", "redis/1/", "redis/2/", "redis/3/", "redis/4/", "redis/5/", "redis/6/", "redis/7/",
    "redis/8/", "redis/9/", "redis/10/", "redis/11/", "redis/12/", "redis/13/", "redis/14/", "redis/15/",
];
pub(crate) const DATABASES: u8 = 16;

/// The prefix of the locks of a database, whose number is below [`DATABASES`].
pub(crate) fn prefix(database: u8) -> &'static str {
    PREFIXES[usize::from(database)]
}

/// Longest key. Some clients put all arguments of a job into it.
const KEY_BYTES_MAX: usize = 4 * 1024;
/// Bytes of a long key that stand in the name of its lock. Each may take three there.
const KEY_SHOWN_BYTES: usize = 128;

fn shortened(key: &[u8]) -> Vec<u8> {
    let mut shown = &key[..KEY_SHOWN_BYTES.min(key.len())];
    // A character that is cut in half would change how all others are written.
    if let Err(error) = std::str::from_utf8(shown)
        && error.error_len().is_none()
    {
        shown = &shown[..error.valid_up_to()];
    }
    let hash = format!("{:x}", Sha256::digest(key));
    [shown, b"~sha256:", hash.as_bytes()].concat()
}

impl Context<'_> {
    /// The lock with this key. One that is too long for a name has its beginning and a hash instead. Commands find it by
    /// that text as well, which is what KEYS shows.
    pub(crate) fn name(&self, key: &[u8]) -> Result<LockName, Reply> {
        if key.len() > KEY_BYTES_MAX {
            let length = key.len();
            return Err(Reply::Error(format!(
                "ERR a key has at most {KEY_BYTES_MAX} bytes here, this one has {length}"
            )));
        }
        let prefix = prefix(self.database);
        names::from_key(prefix, key)
            .or_else(|_| names::from_key(prefix, &shortened(key)))
            .map_err(|invalid| Reply::Error(format!("ERR the key makes no lock name: {invalid}")))
    }

    pub(crate) fn names(&self, keys: &[Bytes]) -> Result<Vec<LockName>, Reply> {
        keys.iter().map(|key| self.name(key)).collect()
    }

    /// Holds a key, or deletes it if its time is over already.
    pub(crate) fn put(&self, value: &[u8], ttl: Option<NewTtl>) -> Result<Change, Reply> {
        let Some(ttl) = ttl else { return Ok(Change::Release) };
        Ok(Change::Put(self.put_of(payload(value)?, ttl)))
    }

    pub(crate) fn put_of(&self, payload: Payload, ttl: NewTtl) -> Put {
        Put { lease_id: self.lease_ids.mint(), owner: self.owner.clone(), payload, ttl }
    }

    /// Creates a key whose value follows from what the command finds.
    fn put_later(&self) -> Result<Put, Reply> {
        Ok(self.put_of(payload(b"")?, NewTtl::Never))
    }
}

pub(crate) fn look(context: &Context<'_>, arguments: &[Bytes], look: Look) -> Result<Plan, Reply> {
    Ok(Plan::Look(context.names(&arguments[..1])?, look))
}

pub(crate) fn range(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let range = Look::Range(integer(&arguments[1])?, integer(&arguments[2])?);
    look(context, arguments, range)
}

/// The time to live that an option of `command` gives.
fn given(
    context: &Context<'_>,
    unit: Unit,
    number: &Bytes,
    command: &str,
) -> Result<Option<NewTtl>, Reply> {
    let number = integer(number)?;
    match unit.left_ms(number, context.wall_ms) {
        Some(left_ms) if number > 0 => Ok(ttl(left_ms)),
        _ => Err(invalid_expiry(command)),
    }
}

fn invalid_expiry(command: &str) -> Reply {
    Reply::Error(format!("ERR invalid expire time in '{command}' command"))
}

pub(crate) fn set(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let mut expect = None;
    let mut time = None;
    let mut gets = false;
    let mut options = arguments[2..].iter();
    while let Some(option) = options.next() {
        let condition = if is(option, "NX") {
            Some(Expect::Free)
        } else if is(option, "XX") {
            Some(Expect::Held)
        } else if is(option, "IFEQ") {
            Some(Expect::Is(payload(options.next().ok_or_else(syntax)?)?))
        } else if is(option, "IFNE") {
            Some(Expect::IsNot(payload(options.next().ok_or_else(syntax)?)?))
        } else {
            None
        };
        if condition.is_some() && expect.is_none() {
            expect = condition;
        } else if is(option, "GET") {
            gets = true;
        } else if is(option, "KEEPTTL") && time.is_none() {
            time = Some((None, option));
        } else if time.is_none()
            && let Some(unit) = Unit::of(option)
        {
            time = Some((Some(unit), options.next().ok_or_else(syntax)?));
        } else {
            return Err(syntax());
        }
    }
    let ttl = match time {
        None => Some(NewTtl::Never),
        Some((None, _)) => Some(NewTtl::Keep),
        Some((Some(unit), number)) => given(context, unit, number, "set")?,
    };
    let name = context.name(&arguments[0])?;
    let change = context.put(&arguments[1], ttl)?;
    let step = step(name, expect.unwrap_or(Expect::Anything), change);
    Ok(if gets { get_and(step) } else { Plan::Write(vec![step], WriteAnswer::Ok) })
}

pub(crate) fn put_all(
    context: &Context<'_>,
    arguments: &[Bytes],
    expect: &Expect,
    answer: WriteAnswer,
) -> Result<Plan, Reply> {
    let mut steps: Vec<Step> = Vec::with_capacity(arguments.len() / 2);
    for pair in arguments.chunks(2) {
        let [key, value] = pair else {
            return Err(wrong_count(if answer == WriteAnswer::Ok { b"mset" } else { b"msetnx" }));
        };
        let name = context.name(key)?;
        // The last value of a repeated key counts.
        steps.retain(|step| step.name != name);
        steps.push(step(name, expect.clone(), context.put(value, Some(NewTtl::Never))?));
    }
    if steps.len() > STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 {
        return Err(Reply::Error(format!(
            "ERR at most {STEPS_PER_TRANSACT_MAX_AT_LEVEL_5} keys at once"
        )));
    }
    Ok(Plan::Write(steps, answer))
}

pub(crate) fn put_for(
    context: &Context<'_>,
    arguments: &[Bytes],
    command: &str,
    unit: Unit,
) -> Result<Plan, Reply> {
    let ttl = given(context, unit, &arguments[1], command)?;
    let change = context.put(&arguments[2], ttl)?;
    let step = step(context.name(&arguments[0])?, Expect::Anything, change);
    Ok(Plan::Write(vec![step], WriteAnswer::Ok))
}

/// Does a step, and answers the value from before it.
fn get_and(step: Step) -> Plan {
    Plan::Compute(vec![step.name.clone()], Operation::GetAnd(Some(step)))
}

pub(crate) fn get_set(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let change = context.put(&arguments[1], Some(NewTtl::Never))?;
    Ok(get_and(step(context.name(&arguments[0])?, Expect::Anything, change)))
}

pub(crate) fn get_delete(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    Ok(get_and(step(context.name(&arguments[0])?, Expect::Anything, Change::Release)))
}

pub(crate) fn get_expire(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let name = context.name(&arguments[0])?;
    let ttl = match &arguments[1..] {
        [] => return Ok(Plan::Compute(vec![name], Operation::GetAnd(None))),
        [option] if is(option, "PERSIST") => Some(NewTtl::Never),
        [option, number] => {
            let unit = Unit::of(option).ok_or_else(syntax)?;
            match given(context, unit, number, "getex") {
                Ok(ttl) => ttl,
                Err(refused) => return Ok(Plan::Compute(vec![name], Operation::GetOr(refused))),
            }
        }
        _ => return Err(syntax()),
    };
    Ok(get_and(expire(name, ttl)))
}

pub(crate) fn delete_if(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    match arguments {
        [key] => Ok(Plan::Write(delete([context.name(key)?]), WriteAnswer::Deleted)),
        [key, option, value] => {
            let expect = if is(option, "IFEQ") {
                Expect::Is
            } else if is(option, "IFNE") {
                Expect::IsNot
            } else {
                return Err(syntax());
            };
            delete_equal(context, &[key.clone(), value.clone()], expect)
        }
        _ => Err(wrong_count(b"delex")),
    }
}

pub(crate) fn delete_equal(
    context: &Context<'_>,
    arguments: &[Bytes],
    expect: fn(Payload) -> Expect,
) -> Result<Plan, Reply> {
    let expect = expect(payload(&arguments[1])?);
    let step = step(context.name(&arguments[0])?, expect, Change::Release);
    Ok(Plan::Write(vec![step], WriteAnswer::Deleted))
}

pub(crate) fn expire_in(
    context: &Context<'_>,
    arguments: &[Bytes],
    command: &str,
    unit: Unit,
) -> Result<Plan, Reply> {
    let left_ms = unit.left_ms(integer(&arguments[1])?, context.wall_ms);
    let ttl = ttl(left_ms.ok_or_else(|| invalid_expiry(command))?);
    let name = context.name(&arguments[0])?;
    let options = &arguments[2..];
    if options.is_empty() {
        return Ok(Plan::Write(vec![expire(name, ttl)], WriteAnswer::One));
    }
    Ok(Plan::Compute(vec![name], Operation::Expire(ttl, conditions(options)?)))
}

fn conditions(options: &[Bytes]) -> Result<Conditions, Reply> {
    let words = ["NX", "XX", "GT", "LT"];
    let is_given = |word: &str| options.iter().any(|option| is(option, word));
    if let Some(other) = options.iter().find(|option| !words.iter().any(|word| is(option, word))) {
        let other = String::from_utf8_lossy(other);
        return Err(Reply::Error(format!("ERR Unsupported option {other}")));
    }
    match words.map(is_given) {
        [true, true, ..] | [true, _, true, _] | [true, _, _, true] => {
            Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"))
        }
        [.., true, true] => {
            Err(Reply::error("ERR GT and LT options at the same time are not compatible"))
        }
        [without, with, longer, shorter] => Ok(Conditions {
            has_expiry: (without || with).then_some(with),
            than_before: if longer {
                Some(Ordering::Greater)
            } else {
                shorter.then_some(Ordering::Less)
            },
        }),
    }
}

/// A command on a structure that changes it.
pub(crate) fn edit(context: &Context<'_>, arguments: &[Bytes], edit: Edit) -> Result<Plan, Reply> {
    let operation = Operation::Edit(edit, arguments[1..].to_vec(), Some(context.put_later()?));
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

/// A command on a structure that only reads it.
pub(crate) fn read(context: &Context<'_>, arguments: &[Bytes], edit: Edit) -> Result<Plan, Reply> {
    let operation = Operation::Edit(edit, arguments[1..].to_vec(), None);
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

/// For how many seconds a client waits. 0 stands for ever.
fn patience(seconds: &[u8]) -> Result<Duration, Reply> {
    let Some(seconds) = float(seconds).filter(|seconds| seconds.is_finite()) else {
        return Err(Reply::error("ERR timeout is not a float or out of range"));
    };
    if seconds < 0.0 {
        return Err(Reply::error("ERR timeout is negative"));
    }
    let at_most = Duration::try_from_secs_f64(seconds).ok().filter(|wait| !wait.is_zero());
    Ok(at_most.unwrap_or(Duration::MAX))
}

/// BLPOP and BRPOP: keys, and behind them the time to wait.
pub(crate) fn pop(
    context: &Context<'_>,
    arguments: &[Bytes],
    end: ListSide,
) -> Result<Plan, Reply> {
    let (seconds, keys) = arguments.split_last().ok_or_else(syntax)?;
    let at_most = patience(seconds)?;
    let put = context.put_later()?;
    Ok(Plan::Compute(context.names(keys)?, Operation::Pop(end, keys.to_vec(), put, at_most)))
}

/// LMOVE and BLMOVE: two lists, their ends, and for BLMOVE the time to wait.
pub(crate) fn move_item(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let end = |word: &Bytes| match word {
        word if is(word, "LEFT") => Ok(ListSide::Left),
        word if is(word, "RIGHT") => Ok(ListSide::Right),
        _ => Err(syntax()),
    };
    let ends = (end(&arguments[2])?, end(&arguments[3])?);
    move_between(context, &arguments[..2], ends, arguments.get(4))
}

/// Moves an item between these ends of two lists.
pub(crate) fn move_between(
    context: &Context<'_>,
    keys: &[Bytes],
    ends: (ListSide, ListSide),
    seconds: Option<&Bytes>,
) -> Result<Plan, Reply> {
    let at_most = seconds.map(|seconds| patience(seconds)).transpose()?;
    let operation = Operation::Move(ends, context.put_later()?, at_most);
    Ok(Plan::Compute(context.names(keys)?, operation))
}

/// Sorted sets of one ZINTERSTORE. Each is read whole.
const INTERSECTED_MAX: usize = 128;

/// ZINTERSTORE: where to, the number of sorted sets, the sets, and how their scores are joined.
pub(crate) fn intersect(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let Ok(count @ 1..) = usize::try_from(integer(&arguments[1])?) else {
        return Err(Reply::error("ERR at least 1 input key is needed for 'zinterstore' command"));
    };
    if count > INTERSECTED_MAX {
        return Err(Reply::Error(format!(
            "ERR ZINTERSTORE reads at most {INTERSECTED_MAX} keys here"
        )));
    }
    let (keys, mut options) = arguments[2..].split_at_checked(count).ok_or_else(syntax)?;
    let mut weights = vec![1.0; count];
    let mut join: Join = |one, other| one + other;
    while let [word, rest @ ..] = options {
        if is(word, "WEIGHTS") {
            let (given, rest) = rest.split_at_checked(count).ok_or_else(syntax)?;
            let parsed: Option<Vec<f64>> = given.iter().map(|weight| float(weight)).collect();
            weights = parsed.ok_or_else(|| Reply::error("ERR weight value is not a float"))?;
            options = rest;
        } else if is(word, "AGGREGATE")
            && let Some((how, rest)) = rest.split_first()
        {
            join = match how {
                how if is(how, "SUM") => |one, other| one + other,
                how if is(how, "MIN") => f64::min,
                how if is(how, "MAX") => f64::max,
                _ => return Err(syntax()),
            };
            options = rest;
        } else {
            return Err(syntax());
        }
    }
    let mut names = context.names(&arguments[..1])?;
    names.extend(context.names(keys)?);
    Ok(Plan::Compute(names, Operation::Intersect(weights, join, context.put_later()?)))
}

pub(crate) fn object(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    match arguments {
        [word, key] if is(word, "ENCODING") => {
            Ok(Plan::Look(context.names(std::slice::from_ref(key))?, Look::Encoding))
        }
        [word, ..] => Err(error::subcommand("OBJECT", &["ENCODING"], word)),
        [] => Err(wrong_count(b"object")),
    }
}

pub(crate) fn publish(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    if arguments.iter().map(Bytes::len).sum::<usize>() > MESSAGE_BYTES_MAX {
        return Err(Reply::Error(format!(
            "ERR a channel and its message have at most {MESSAGE_BYTES_MAX} bytes"
        )));
    }
    let message = Message { channel: raw(&arguments[0])?, text: raw(&arguments[1])? };
    let followers = context.followers.of(&arguments[0]);
    Ok(Plan::Compute(Vec::new(), Operation::Publish(message, followers)))
}

pub(crate) fn add(context: &Context<'_>, arguments: &[Bytes], by: i64) -> Result<Plan, Reply> {
    let operation = Operation::Add(by, context.put_later()?);
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

pub(crate) fn subtract(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let Some(by) = integer(&arguments[1])?.checked_neg() else {
        return Err(Reply::error("ERR decrement would overflow"));
    };
    add(context, arguments, by)
}
