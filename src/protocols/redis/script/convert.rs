//! Converts between replies and Lua values, by Redis's rules for RESP2.

use bytes::Bytes;
use mlua::{Function, Lua, LuaString, MultiValue, Table, Value};

use super::Reply;
use super::budget::{Budget, STEPS_PER_VALUE};

/// The cost of a command without its arguments, its keys' values and its reply.
const STEPS_PER_COMMAND: usize = 256;
/// The cost of one byte of an argument. Converting a key to a lock name is the most expensive use.
const STEPS_PER_ARGUMENT_BYTE: usize = 2;

/// Limits on a command from a script. Lua's memory limit does not bound these, because a script can
/// pass the same long string a thousand times.
const ARGUMENTS_MAX: usize = 16 * 1024;
const COMMAND_BYTES_MAX: usize = 512 * 1024;
/// Limit on a script's result, for the same reason.
const REPLY_BYTES_MAX: usize = 1024 * 1024;
/// Fixed overhead that each value is charged against the limit, in addition to its string length.
const VALUE_OVERHEAD_BYTES: usize = 64;
/// Maximum nesting of a result. Clients need only a few levels, and a table can contain itself.
const REPLY_DEPTH_MAX: u8 = 16;

pub(super) fn strings(lua: &Lua, texts: &[Bytes]) -> mlua::Result<Table> {
    let list = lua.create_table_with_capacity(texts.len(), 0)?;
    for text in texts {
        list.raw_push(lua.create_string(text)?)?;
    }
    Ok(list)
}

/// Returns a new list with the same values.
pub(super) fn copy(lua: &Lua, list: &Table) -> mlua::Result<Table> {
    let copy = lua.create_table_with_capacity(list.raw_len(), 0)?;
    for value in list.sequence_values::<Value>() {
        copy.raw_push(value?)?;
    }
    Ok(copy)
}

/// Converts the arguments of `redis.call` to a command, or returns an error reply.
pub(super) fn command(
    lua: &Lua,
    values: &MultiValue,
    budget: &Budget,
) -> mlua::Result<Result<Vec<Bytes>, Reply>> {
    // An exhausted budget is the outer error, which aborts the script.
    budget.charge(STEPS_PER_COMMAND + values.len() * 2 * STEPS_PER_VALUE)?;
    if values.is_empty() {
        return Ok(Err(Reply::error(
            "ERR Please specify at least one argument for this redis lib call",
        )));
    }

    let mut bytes_left = COMMAND_BYTES_MAX;
    let mut arguments = Vec::with_capacity(values.len());
    for value in values {
        let argument = match value {
            Value::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            Value::Integer(number) => number.to_string().into(),
            Value::Number(number) => decimal(lua, *number)?,
            _ => {
                return Ok(Err(Reply::error(
                    "ERR Lua redis lib command arguments must be strings or integers",
                )));
            }
        };

        budget.charge(argument.len() * STEPS_PER_ARGUMENT_BYTE)?;
        // The copies are outside Lua's memory limit, so the command has limits of its own.
        if arguments.len() == ARGUMENTS_MAX || !take(&mut bytes_left, argument.len()) {
            return Ok(Err(Reply::Rejected("ERR a command in the script is too long".to_owned())));
        }
        arguments.push(argument);
    }
    Ok(Ok(arguments))
}

/// Formats a float with 17 significant digits, as Redis does: 0.1 becomes 0.10000000000000001.
fn decimal(lua: &Lua, number: f64) -> mlua::Result<Bytes> {
    let format: Function = lua.globals().get::<Table>("string")?.get("format")?;
    let text: LuaString = format.call(("%.17g", number))?;
    Ok(Bytes::copy_from_slice(&text.as_bytes()))
}

/// Converts the reply to a command to the value that `redis.call` returns.
pub(super) fn to_lua(lua: &Lua, reply: Reply, budget: &Budget) -> mlua::Result<Value> {
    match reply {
        Reply::Status(text) => table_with_field(lua, "ok", &text, budget),
        Reply::Error(text) | Reply::Rejected(text) => table_with_field(lua, "err", &text, budget),
        Reply::Integer(number) => Ok(Value::Integer(number)),
        Reply::Bulk(text) => string(lua, &text, budget),
        Reply::Chunks(chunks) => string(lua, &chunks.concat(), budget),
        Reply::Double(text) => string(lua, text.as_bytes(), budget),
        // A Lua list cannot contain nil.
        Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => list(lua, items, budget),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            list(lua, pairs.into_iter().flat_map(|(key, value)| [key, value]), budget)
        }
    }
}

fn string(lua: &Lua, text: &[u8], budget: &Budget) -> mlua::Result<Value> {
    budget.charge_value(text.len())?;
    lua.create_string(text).map(Value::String)
}

fn table_with_field(lua: &Lua, field: &str, text: &str, budget: &Budget) -> mlua::Result<Value> {
    let value = string(lua, text.as_bytes(), budget)?;
    lua.create_table_from([(field, value)]).map(Value::Table)
}

fn list(lua: &Lua, items: impl IntoIterator<Item = Reply>, budget: &Budget) -> mlua::Result<Value> {
    let list = lua.create_table()?;
    for item in items {
        budget.charge(STEPS_PER_VALUE)?;
        list.raw_push(to_lua(lua, item, budget)?)?;
    }
    Ok(Value::Table(list))
}

/// Converts the result of a script to a reply. Returns `None` if it is too large or too deeply
/// nested.
pub(super) fn to_reply(value: &Value, budget: &Budget) -> mlua::Result<Option<Reply>> {
    let mut builder = ReplyBuilder { bytes_left: REPLY_BYTES_MAX, budget };
    builder.value(value, REPLY_DEPTH_MAX)
}

/// The state of a conversion to a reply. Its methods return `None` if the result is too large or
/// too deeply nested.
struct ReplyBuilder<'a> {
    bytes_left: usize,
    budget: &'a Budget,
}

impl ReplyBuilder<'_> {
    /// Converts a script's result by the rules of Redis: a float is truncated, true is 1, and false
    /// is nil. Returns `None` if the reply is too large or too deeply nested.
    fn value(&mut self, value: &Value, depth_left: u8) -> mlua::Result<Option<Reply>> {
        // The conversion reads the script's tables, which colliding keys can make slow. The budget
        // cannot count that work in steps, so check the CPU time.
        self.budget.check_clock()?;
        // Even an empty value takes memory, and a script can return the same table many times.
        if !take(&mut self.bytes_left, VALUE_OVERHEAD_BYTES) {
            return Ok(None);
        }

        let reply = match value {
            Value::String(text) => {
                if !self.reserve_space(text)? {
                    return Ok(None);
                }
                Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes()))
            }
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(truncate(*number)),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(table) => return self.table(table, depth_left),
            _ => Reply::Nil,
        };
        Ok(Some(reply))
    }

    /// Converts a Lua table to a reply. Returns `None` if that is too large or too deeply nested.
    fn table(&mut self, table: &Table, depth_left: u8) -> mlua::Result<Option<Reply>> {
        // A table with one of these fields is not a list, but an error or a status.
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(self.reserve_space(&text)?.then(|| Reply::Error(line(&text))));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(self.reserve_space(&text)?.then(|| Reply::Status(line(&text).into())));
        }

        // A table can contain itself, so the recursion needs a limit.
        if depth_left == 0 {
            return Ok(None);
        }

        // Stop at the first nil. The `#` operator may count past it.
        let mut items = Vec::new();
        loop {
            let value: Value = table.raw_get(items.len() + 1)?;
            if value.is_nil() {
                return Ok(Some(Reply::Array(items)));
            }
            let Some(item) = self.value(&value, depth_left - 1)? else { return Ok(None) };
            items.push(item);
        }
    }

    /// Pays for a copy of the string. Returns false if it does not fit into the reply.
    fn reserve_space(&mut self, text: &LuaString) -> mlua::Result<bool> {
        let length = text.as_bytes().len();
        self.budget.charge_value(length)?;
        Ok(take(&mut self.bytes_left, length))
    }
}

/// Subtracts from a number of bytes, or returns false if too few are left.
fn take(bytes_left: &mut usize, bytes: usize) -> bool {
    if bytes > *bytes_left {
        return false;
    }
    *bytes_left -= bytes;
    true
}

/// Replaces line breaks with spaces, because a status or error reply is a single line.
pub(super) fn line(text: &LuaString) -> String {
    text.to_string_lossy().replace(['\r', '\n'], " ")
}

/// Truncates a float to an integer. An out-of-range value becomes `i64::MIN`, as in Redis on the
/// most common processors.
#[expect(clippy::cast_possible_truncation, reason = "Redis also truncates numbers")]
fn truncate(number: f64) -> i64 {
    let integers = -9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0;
    if integers.contains(&number) { number as i64 } else { i64::MIN }
}
