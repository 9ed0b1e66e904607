//! Parses the arguments of the commands in [`table`](super::table) and builds their plans.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::{Message, Mutation, NewTtl, Precondition, Put, TxnOp};
use oarlock_core::ids::{LeaseId, LockName, Owner, Payload};
use oarlock_core::limits::{NAME_BYTES_MAX, STEPS_PER_TRANSACT_MAX_AT_LEVEL_5};
use oarlock_crypto::sha256_hex;

use super::compute::{AggregateFn, ExpireConditions, Operation};
use super::plan::Plan;
use crate::net::names;
use crate::redis::arguments::{ExpiryUnit, float, integer, is, syntax, ttl, wrong_arity};
use crate::redis::clients::subscribe::{MESSAGE_BYTES_MAX, SubscriberCounts};
use crate::redis::error;
use crate::redis::keys::read_reply::ReadOp;
use crate::redis::keys::txn_ops::{delete, expire, txn_op};
use crate::redis::keys::value::{payload, raw};
use crate::redis::keys::write_reply::WriteReply;
use crate::redis::reply::Reply;
use crate::redis::structures::edit::{ListSide, StructureOp};

/// Generates random lease ids for the keys that commands create.
pub(crate) trait LeaseIds: Sync {
    fn mint(&self) -> LeaseId;
}

/// The connection state that is needed to plan a command.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) database: u8,
    pub(crate) owner: &'a Owner,
    pub(crate) lease_ids: &'a dyn LeaseIds,
    /// Milliseconds since the Unix epoch, for absolute expiry times.
    pub(crate) wall_ms: u64,
    pub(crate) subscribers: &'a SubscriberCounts,
}

/// Lock name prefix of each database.
#[rustfmt::skip]
const PREFIXES: [&str; DATABASES as usize] = [
    "redis/0/", "redis/1/", "redis/2/", "redis/3/", "redis/4/", "redis/5/", "redis/6/", "redis/7/",
    "redis/8/", "redis/9/", "redis/10/", "redis/11/", "redis/12/", "redis/13/", "redis/14/", "redis/15/",
];
pub(crate) const DATABASES: u8 = 16;

/// Returns the lock name prefix of a database. `database` must be less than [`DATABASES`].
pub(crate) fn prefix(database: u8) -> &'static str {
    PREFIXES[usize::from(database)]
}

/// Maximum key length. Some clients put all the arguments of a job into the key.
const KEY_BYTES_MAX: usize = 4 * 1024;
/// Number of leading bytes of a long key that are kept in its lock name. Escaping can triple them.
const KEY_PREFIX_BYTES: usize = 128;

fn shortened(key: &[u8]) -> Vec<u8> {
    let mut head = &key[..KEY_PREFIX_BYTES.min(key.len())];
    // Truncating within a UTF-8 character would cause all other non-ASCII characters to be escaped.
    if let Err(error) = std::str::from_utf8(head)
        && error.error_len().is_none()
    {
        head = &head[..error.valid_up_to()];
    }
    let hash = sha256_hex(key);
    [head, b"~sha256:", hash.as_bytes()].concat()
}

impl Context<'_> {
    /// Returns the lock name of a key.
    ///
    /// A key that is too long for a name is replaced by its first bytes and a hash. KEYS displays
    /// this shortened form, and commands accept it as well.
    pub(crate) fn name(&self, key: &[u8]) -> Result<LockName, Reply> {
        let length = key.len();
        if length > KEY_BYTES_MAX {
            return Err(Reply::Error(format!(
                "ERR a key must be at most {KEY_BYTES_MAX} bytes long, got {length}"
            )));
        }
        let prefix = prefix(self.database);
        // Escaping is slow and never shortens a key, so it is not even tried on a long one.
        if length <= NAME_BYTES_MAX
            && let Ok(name) = names::from_key(prefix, key)
        {
            return Ok(name);
        }
        names::from_key(prefix, &shortened(key)).map_err(|invalid| {
            Reply::Error(format!("ERR the key is not a valid lock name: {invalid}"))
        })
    }

    pub(crate) fn names(&self, keys: &[Bytes]) -> Result<Vec<LockName>, Reply> {
        keys.iter().map(|key| self.name(key)).collect()
    }

    /// Returns the change that sets a key. If `ttl` is `None`, the expiry time has passed and the
    /// key is deleted instead.
    pub(crate) fn put(&self, value: &[u8], ttl: Option<NewTtl>) -> Result<Mutation, Reply> {
        let Some(ttl) = ttl else { return Ok(Mutation::Release) };
        Ok(Mutation::Put(self.put_of(payload(value)?, ttl)))
    }

    pub(crate) fn put_of(&self, payload: Payload, ttl: NewTtl) -> Put {
        Put { lease_id: self.lease_ids.mint(), owner: self.owner.clone(), payload, ttl }
    }

    /// Returns a template for creating a key whose value is computed later.
    fn put_template(&self) -> Result<Put, Reply> {
        Ok(self.put_of(payload(b"")?, NewTtl::Never))
    }
}

pub(crate) fn read_key(
    context: &Context<'_>,
    arguments: &[Bytes],
    read_op: ReadOp,
) -> Result<Plan, Reply> {
    Ok(Plan::Read(context.names(&arguments[..1])?, read_op))
}

pub(crate) fn fencing_token(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let read_op = arguments.get(1).cloned().map_or(ReadOp::Token, ReadOp::TokenOf);
    read_key(context, arguments, read_op)
}

pub(crate) fn range(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let range = ReadOp::Range(integer(&arguments[1])?, integer(&arguments[2])?);
    read_key(context, arguments, range)
}

/// Parses the expiry argument of `command`, which must be positive. Returns `None` if it is a
/// timestamp in the past.
fn parse_expiry(
    context: &Context<'_>,
    unit: ExpiryUnit,
    number: &Bytes,
    command: &str,
) -> Result<Option<NewTtl>, Reply> {
    let number = integer(number)?;
    match unit.remaining_ms(number, context.wall_ms) {
        Some(remaining_ms) if number > 0 => Ok(ttl(remaining_ms)),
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
            Some(Precondition::Free)
        } else if is(option, "XX") {
            Some(Precondition::Held)
        } else if is(option, "IFEQ") {
            Some(Precondition::Is(payload(options.next().ok_or_else(syntax)?)?))
        } else if is(option, "IFNE") {
            Some(Precondition::IsNot(payload(options.next().ok_or_else(syntax)?)?))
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
            && let Some(unit) = ExpiryUnit::of(option)
        {
            time = Some((Some(unit), options.next().ok_or_else(syntax)?));
        } else {
            return Err(syntax());
        }
    }
    let ttl = match time {
        None => Some(NewTtl::Never),
        Some((None, _)) => Some(NewTtl::Keep),
        Some((Some(unit), number)) => parse_expiry(context, unit, number, "set")?,
    };
    let name = context.name(&arguments[0])?;
    let mutation = context.put(&arguments[1], ttl)?;
    let op = txn_op(name, expect.unwrap_or(Precondition::Anything), mutation);
    Ok(if gets { get_and(op) } else { Plan::Write(vec![op], WriteReply::Ok) })
}

pub(crate) fn put_all(
    context: &Context<'_>,
    arguments: &[Bytes],
    expect: &Precondition,
    reply_kind: WriteReply,
) -> Result<Plan, Reply> {
    let mut changes = BTreeMap::new();
    for pair in arguments.chunks(2) {
        let [key, value] = pair else {
            return Err(wrong_arity(if reply_kind == WriteReply::Ok {
                b"mset"
            } else {
                b"msetnx"
            }));
        };
        // If a key occurs twice, the last value wins.
        changes.insert(context.name(key)?, context.put(value, Some(NewTtl::Never))?);
    }
    if changes.len() > STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 {
        return Err(Reply::Error(format!(
            "ERR a command can use at most {STEPS_PER_TRANSACT_MAX_AT_LEVEL_5} keys"
        )));
    }
    let ops = changes.into_iter().map(|(name, change)| txn_op(name, expect.clone(), change));
    Ok(Plan::Write(ops.collect(), reply_kind))
}

pub(crate) fn put_for(
    context: &Context<'_>,
    arguments: &[Bytes],
    command: &str,
    unit: ExpiryUnit,
) -> Result<Plan, Reply> {
    let ttl = parse_expiry(context, unit, &arguments[1], command)?;
    let mutation = context.put(&arguments[2], ttl)?;
    let op = txn_op(context.name(&arguments[0])?, Precondition::Anything, mutation);
    Ok(Plan::Write(vec![op], WriteReply::Ok))
}

/// Plans an operation that replies with the key's previous value.
fn get_and(op: TxnOp) -> Plan {
    Plan::Compute(vec![op.name.clone()], Operation::GetAnd(Some(op)))
}

pub(crate) fn get_set(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let mutation = context.put(&arguments[1], Some(NewTtl::Never))?;
    Ok(get_and(txn_op(context.name(&arguments[0])?, Precondition::Anything, mutation)))
}

pub(crate) fn get_delete(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    Ok(get_and(txn_op(context.name(&arguments[0])?, Precondition::Anything, Mutation::Release)))
}

pub(crate) fn get_expire(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let name = context.name(&arguments[0])?;
    let ttl = match &arguments[1..] {
        [] => return Ok(Plan::Compute(vec![name], Operation::GetAnd(None))),
        [option] if is(option, "PERSIST") => Some(NewTtl::Never),
        [option, number] => {
            let unit = ExpiryUnit::of(option).ok_or_else(syntax)?;
            match parse_expiry(context, unit, number, "getex") {
                Ok(ttl) => ttl,
                Err(error_reply) => {
                    return Ok(Plan::Compute(vec![name], Operation::GetOr(error_reply)));
                }
            }
        }
        _ => return Err(syntax()),
    };
    Ok(get_and(expire(name, ttl)))
}

pub(crate) fn delete_if(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    match arguments {
        [key] => Ok(Plan::Write(delete([context.name(key)?]), WriteReply::Deleted)),
        [key, option, value] => {
            let expect = if is(option, "IFEQ") {
                Precondition::Is
            } else if is(option, "IFNE") {
                Precondition::IsNot
            } else {
                return Err(syntax());
            };
            delete_equal(context, &[key.clone(), value.clone()], expect)
        }
        _ => Err(wrong_arity(b"delex")),
    }
}

pub(crate) fn delete_equal(
    context: &Context<'_>,
    arguments: &[Bytes],
    expect: fn(Payload) -> Precondition,
) -> Result<Plan, Reply> {
    let expect = expect(payload(&arguments[1])?);
    let op = txn_op(context.name(&arguments[0])?, expect, Mutation::Release);
    Ok(Plan::Write(vec![op], WriteReply::Deleted))
}

pub(crate) fn expire_in(
    context: &Context<'_>,
    arguments: &[Bytes],
    command: &str,
    unit: ExpiryUnit,
) -> Result<Plan, Reply> {
    let remaining_ms = unit.remaining_ms(integer(&arguments[1])?, context.wall_ms);
    let ttl = ttl(remaining_ms.ok_or_else(|| invalid_expiry(command))?);
    let name = context.name(&arguments[0])?;
    let options = &arguments[2..];
    if options.is_empty() {
        return Ok(Plan::Write(vec![expire(name, ttl)], WriteReply::One));
    }
    Ok(Plan::Compute(vec![name], Operation::Expire(ttl, conditions(options)?)))
}

fn conditions(options: &[Bytes]) -> Result<ExpireConditions, Reply> {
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
        [without, with, longer, shorter] => Ok(ExpireConditions {
            has_expiry: (without || with).then_some(with),
            required_order: if longer {
                Some(Ordering::Greater)
            } else {
                shorter.then_some(Ordering::Less)
            },
        }),
    }
}

/// Plans a command that modifies a structure.
pub(crate) fn edit(
    context: &Context<'_>,
    arguments: &[Bytes],
    edit: StructureOp,
) -> Result<Plan, Reply> {
    let operation = Operation::Edit(edit, arguments[1..].to_vec(), Some(context.put_template()?));
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

/// Plans a command that only reads a structure.
pub(crate) fn read(
    context: &Context<'_>,
    arguments: &[Bytes],
    edit: StructureOp,
) -> Result<Plan, Reply> {
    let operation = Operation::Edit(edit, arguments[1..].to_vec(), None);
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

/// Parses the timeout of a blocking command, in seconds. Zero means no timeout.
fn parse_timeout(seconds: &[u8]) -> Result<Duration, Reply> {
    let Some(seconds) = float(seconds).filter(|seconds| seconds.is_finite()) else {
        return Err(Reply::error("ERR timeout is not a float or out of range"));
    };
    if seconds < 0.0 {
        return Err(Reply::error("ERR timeout is negative"));
    }
    let timeout = Duration::try_from_secs_f64(seconds).ok().filter(|wait| !wait.is_zero());
    Ok(timeout.unwrap_or(Duration::MAX))
}

/// Plans BLPOP and BRPOP, whose arguments are the keys followed by the timeout.
pub(crate) fn pop(
    context: &Context<'_>,
    arguments: &[Bytes],
    end: ListSide,
) -> Result<Plan, Reply> {
    let (seconds, keys) = arguments.split_last().ok_or_else(syntax)?;
    let timeout = parse_timeout(seconds)?;
    let put = context.put_template()?;
    Ok(Plan::Compute(context.names(keys)?, Operation::Pop(end, keys.to_vec(), put, timeout)))
}

/// Plans LMOVE and BLMOVE, whose arguments are two lists, two sides and, for BLMOVE, the timeout.
pub(crate) fn move_item(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let end = |word: &Bytes| match word {
        word if is(word, "LEFT") => Ok(ListSide::Left),
        word if is(word, "RIGHT") => Ok(ListSide::Right),
        _ => Err(syntax()),
    };
    let ends = (end(&arguments[2])?, end(&arguments[3])?);
    move_between(context, &arguments[..2], ends, arguments.get(4))
}

/// Plans moving an item from one side of a list to one side of another.
pub(crate) fn move_between(
    context: &Context<'_>,
    keys: &[Bytes],
    ends: (ListSide, ListSide),
    seconds: Option<&Bytes>,
) -> Result<Plan, Reply> {
    let timeout = seconds.map(|seconds| parse_timeout(seconds)).transpose()?;
    let operation = Operation::Move(ends, context.put_template()?, timeout);
    Ok(Plan::Compute(context.names(keys)?, operation))
}

/// Maximum number of input keys of ZINTERSTORE. Each is read in full.
const INTERSECTED_MAX: usize = 128;

/// Plans `ZINTERSTORE destination numkeys key... [WEIGHTS ...] [AGGREGATE ...]`.
pub(crate) fn intersect(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let Ok(count @ 1..) = usize::try_from(integer(&arguments[1])?) else {
        return Err(Reply::error("ERR at least 1 input key is needed for 'zinterstore' command"));
    };
    if count > INTERSECTED_MAX {
        return Err(Reply::Error(format!(
            "ERR ZINTERSTORE can read at most {INTERSECTED_MAX} keys"
        )));
    }
    let (keys, mut options) = arguments[2..].split_at_checked(count).ok_or_else(syntax)?;
    let mut weights = vec![1.0; count];
    let mut join: AggregateFn = |one, other| one + other;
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
    Ok(Plan::Compute(names, Operation::Intersect(weights, join, context.put_template()?)))
}

pub(crate) fn object(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    match arguments {
        [word, key] if is(word, "ENCODING") => {
            Ok(Plan::Read(context.names(std::slice::from_ref(key))?, ReadOp::Encoding))
        }
        [word, ..] => Err(error::subcommand("OBJECT", &["ENCODING"], word)),
        [] => Err(wrong_arity(b"object")),
    }
}

pub(crate) fn publish(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    if arguments.iter().map(Bytes::len).sum::<usize>() > MESSAGE_BYTES_MAX {
        return Err(Reply::Error(format!(
            "ERR a channel name and its message must total at most {MESSAGE_BYTES_MAX} bytes"
        )));
    }
    let message = Message { channel: raw(&arguments[0])?, body: raw(&arguments[1])? };
    let subscribers = context.subscribers.matching(&arguments[0]);
    Ok(Plan::Compute(Vec::new(), Operation::Publish(message, subscribers)))
}

pub(crate) fn add(context: &Context<'_>, arguments: &[Bytes], by: i64) -> Result<Plan, Reply> {
    let operation = Operation::Add(by, context.put_template()?);
    Ok(Plan::Compute(context.names(&arguments[..1])?, operation))
}

pub(crate) fn subtract(context: &Context<'_>, arguments: &[Bytes]) -> Result<Plan, Reply> {
    let Some(by) = integer(&arguments[1])?.checked_neg() else {
        return Err(Reply::error("ERR decrement would overflow"));
    };
    add(context, arguments, by)
}
