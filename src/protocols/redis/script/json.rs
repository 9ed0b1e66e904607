//! The `cjson` library. Some clients store JSON in a lock's value and update it in a script.

use mlua::{Error, Lua, Table, Value};
use serde_json::Value as Json;

use super::budget::{Budget, STEPS_PER_VALUE};

/// Maximum nesting of tables. A table can contain itself.
const DEPTH_MAX: usize = 100;
/// Maximum size of a JSON document. Lua's memory limit does not apply during encoding and decoding,
/// and a key's value has at most 16 KiB anyway.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// The cost of parsing or writing one byte of JSON.
const STEPS_PER_BYTE: usize = 8;
/// An array longer than `SPARSE_LENGTH_MIN` is rejected as too sparse if its length exceeds this
/// multiple of its number of items.
const SPARSE_RATIO_MAX: i64 = 2;
const SPARSE_LENGTH_MIN: i64 = 10;

fn failed(message: String) -> Error {
    Error::RuntimeError(message)
}

fn too_long() -> Error {
    failed(format!("the JSON exceeds {TEXT_BYTES_MAX} bytes"))
}

/// Parses JSON. `null` becomes `cjson.null`, which unlike nil can be stored in a table.
pub(super) fn decode(lua: &Lua, text: &[u8], budget: &Budget) -> mlua::Result<Value> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(too_long());
    }

    budget.charge(text.len() * STEPS_PER_BYTE)?;
    match serde_json::from_slice(text) {
        Ok(json) => to_lua(lua, &json, budget),
        Err(error) => Err(failed(format!("invalid JSON: {error}"))),
    }
}

/// Converts parsed JSON for `cjson.decode`, and charges each value to the script's budget.
fn to_lua(lua: &Lua, json: &Json, budget: &Budget) -> mlua::Result<Value> {
    // `decode` has already charged for the bytes of the text.
    budget.charge(2 * STEPS_PER_VALUE)?;
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(flag) => Value::Boolean(*flag),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Value::Integer(number),
            None => Value::Number(number.as_f64().unwrap_or(f64::NAN)),
        },
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(items) => {
            let list = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                list.raw_push(to_lua(lua, item, budget)?)?;
            }
            Value::Table(list)
        }
        Json::Object(fields) => {
            let table = lua.create_table_with_capacity(0, fields.len())?;
            for (name, value) in fields {
                table.raw_set(lua.create_string(name)?, to_lua(lua, value, budget)?)?;
            }
            Value::Table(table)
        }
    })
}

/// Serializes a value. As in Redis, an empty table becomes an object.
pub(super) fn encode(value: &Value, budget: &Budget) -> mlua::Result<Vec<u8>> {
    let mut out = Vec::new();
    write(value, 0, &mut out, budget)?;
    Ok(out)
}

/// Appends a value as JSON, for `cjson.encode`.
fn write(value: &Value, depth: usize, out: &mut Vec<u8>, budget: &Budget) -> mlua::Result<()> {
    // Traversing a table with many deleted entries takes time that cannot be counted.
    budget.check_clock()?;
    // A table can contain itself, or the same table many times, so depth and size are limited.
    if depth > DEPTH_MAX {
        return Err(failed(format!("Cannot serialise, excessive depth ({depth})")));
    }
    if out.len() > TEXT_BYTES_MAX {
        return Err(too_long());
    }

    match value {
        // The light userdata is `cjson.null`.
        Value::Nil | Value::LightUserData(_) => out.extend_from_slice(b"null"),
        Value::Boolean(flag) => out.extend_from_slice(if *flag { b"true" } else { b"false" }),
        Value::Integer(number) => out.extend_from_slice(number.to_string().as_bytes()),
        Value::Number(number) if number.is_finite() => {
            out.extend_from_slice(number.to_string().as_bytes());
        }
        Value::Number(_) => {
            return Err(failed("Cannot serialise number: must not be NaN or Inf".into()));
        }
        Value::String(text) => write_text(&text.as_bytes(), out, budget)?,
        Value::Table(table) => write_table(table, depth + 1, out, budget)?,
        other => {
            let kind = other.type_name();
            return Err(failed(format!("Cannot serialise {kind}: type not supported")));
        }
    }
    Ok(())
}

/// Appends a table as a JSON array if it is a list, and otherwise as an object.
fn write_table(
    table: &Table,
    depth: usize,
    out: &mut Vec<u8>,
    budget: &Budget,
) -> mlua::Result<()> {
    // A hole in a list is nil, and becomes `null`.
    if let Some(length) = length_of_list(table, budget)? {
        out.push(b'[');
        for index in 1..=length {
            if index > 1 {
                out.push(b',');
            }
            write(&table.raw_get(index)?, depth, out, budget)?;
        }
        out.push(b']');
        return Ok(());
    }

    out.push(b'{');
    for (index, pair) in table.pairs::<Value, Value>().enumerate() {
        let (key, value) = pair?;
        if index > 0 {
            out.push(b',');
        }

        // JSON allows only strings as keys.
        match key {
            Value::String(name) => write_text(&name.as_bytes(), out, budget)?,
            Value::Integer(number) => write_text(number.to_string().as_bytes(), out, budget)?,
            Value::Number(number) => write_text(number.to_string().as_bytes(), out, budget)?,
            _ => {
                let message = "Cannot serialise table: table key must be a number or string";
                return Err(failed(message.to_owned()));
            }
        }
        out.push(b':');
        write(&value, depth, out, budget)?;
    }
    out.push(b'}');
    Ok(())
}

/// Returns the largest key if all keys are positive integers, or `None` if the table is an object.
fn length_of_list(table: &Table, budget: &Budget) -> mlua::Result<Option<i64>> {
    let mut length = 0;
    let mut item_count = 0;
    for pair in table.pairs::<Value, Value>() {
        budget.check_clock()?;
        let (Value::Integer(index @ 1..), _) = pair? else { return Ok(None) };
        length = length.max(index);
        item_count += 1;
    }

    // A single large index would otherwise produce a `null` for every index below it.
    if length > SPARSE_LENGTH_MIN && length > item_count * SPARSE_RATIO_MAX {
        return Err(failed("Cannot serialise table: excessively sparse array".to_owned()));
    }
    Ok(if length == 0 { None } else { Some(length) })
}

/// Writes a JSON string. As in Redis, invalid UTF-8 is passed through unchanged.
fn write_text(text: &[u8], out: &mut Vec<u8>, budget: &Budget) -> mlua::Result<()> {
    budget.charge(text.len() * STEPS_PER_BYTE)?;
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend([b'\\', byte]),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            0..b' ' | 0x7f => {
                budget.check_clock()?;
                out.extend_from_slice(format!("\\u{byte:04x}").as_bytes());
            }
            _ => out.push(byte),
        }
    }
    out.push(b'"');
    Ok(())
}
