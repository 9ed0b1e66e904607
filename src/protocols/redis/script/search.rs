//! Lua's functions for searching strings, built on the [`Matcher`] that pays for its steps.
//!
//! `environment.lua` completes them. It holds the state of `gmatch`, and calls the callback of
//! `gsub`, because the engine cannot stop Lua code that was called from Rust.

use std::ops::Range;
use std::rc::Rc;

use mlua::{Error, IntoLua as _, Lua, LuaString, MultiValue, Table, Value};

use super::budget::{Budget, COPIED_BYTES_PER_STEP, STEPS_PER_VALUE};
use super::pattern::{Capture, Caret, Matcher, PatternError};

/// The cost of a call, apart from its search and its results.
const STEPS_PER_CALL: usize = 128;
/// The cost of one replacement, apart from its bytes.
const STEPS_PER_REPLACEMENT: usize = 8;
/// The number of bytes that a plain search passes in one step. It compares many bytes at once.
const SEARCHED_BYTES_PER_STEP: usize = 2;

type SearchFn = fn(&Call<'_>) -> mlua::Result<MultiValue>;

/// Returns a table with the replacements for Lua's string searches, which pay for their steps so
/// that a script can be stopped.
pub(super) fn functions(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    // The second name is that of the function which the script has called, for error messages. A
    // `next_for_` function is one iteration of `gmatch`, or of `gsub` with a function.
    let functions: [(&str, &str, SearchFn); 5] = [
        ("find", "find", find),
        ("match", "match", first_match),
        ("gsub", "gsub", replace_all),
        ("next_for_gmatch", "gmatch", next_for_gmatch),
        ("next_for_gsub", "gsub", next_for_gsub),
    ];

    let table = lua.create_table()?;
    for (field, name, search) in functions {
        let budget = Rc::clone(budget);
        let function = move |lua: &Lua, arguments: (Value, Value, Value, Value)| {
            // A search pays in steps, so its time is not counted as well.
            budget.off_the_clock(|| {
                budget.charge(STEPS_PER_CALL)?;
                search(&Call { lua, budget: &budget, name, arguments: arguments.into() })
            })
        };
        table.raw_set(field, lua.create_function(function)?)?;
    }
    Ok(table)
}

/// Implements `string.find(text, pattern, start, is_plain)`, and charges its work to the script's
/// budget. Returns the first and last position of the match, followed by its captures.
fn find(call: &Call<'_>) -> mlua::Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let from = call.offset(3, text.len())?;
    // Beyond the end of the text, not even an empty pattern matches.
    if from > text.len() {
        return Ok(no_match());
    }

    // A pattern without special characters needs no matcher. Unlike Lua's plain search, this one
    // takes linear time. The searched text is paid for afterwards.
    call.budget.charge(pattern.len() * 2)?;
    let [_, _, _, plain_argument] = &call.arguments;
    let is_plain = !matches!(plain_argument, Value::Nil | Value::Boolean(false));
    if is_plain || !pattern.iter().any(|byte| is_special(*byte)) {
        let distance = memchr::memmem::find(&text[from..], &pattern);
        let searched_bytes = distance.unwrap_or(text.len() - from);
        call.budget.charge(searched_bytes / SEARCHED_BYTES_PER_STEP)?;

        let Some(distance) = distance else { return Ok(no_match()) };
        let start = from + distance;
        return call.positions(&(start..start + pattern.len()));
    }

    let mut matcher = Matcher::new(&text, &pattern, Caret::Anchor, call.budget)?;
    let Some(range) = matcher.find(from)? else { return Ok(no_match()) };
    let mut results = call.positions(&range)?;
    for capture in matcher.captures() {
        results.push_back(call.value(capture?)?);
    }
    Ok(results)
}

fn is_special(byte: u8) -> bool {
    matches!(byte, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-')
}

/// `string.match(text, pattern, start)`
fn first_match(call: &Call<'_>) -> mlua::Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let from = call.offset(3, text.len())?;

    let mut matcher = Matcher::new(&text, &pattern, Caret::Anchor, call.budget)?;
    let Some(range) = matcher.find(from)? else { return Ok(no_match()) };
    captures_or_whole(&matcher, &text[range]).map(|capture| call.value(capture?)).collect()
}

/// One iteration of `string.gmatch`, with the arguments `(text, pattern, start, state)`. The state
/// is a table whose first element is the end of the previous match.
fn next_for_gmatch(call: &Call<'_>) -> mlua::Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let Value::Table(state) = &call.arguments[3] else { return Err(call.wrong_type(4, "table")) };

    // In the first iteration, the state holds no number yet.
    let mut matcher = Matcher::new(&text, &pattern, Caret::Literal, call.budget)?;
    let previous_end: Value = state.raw_get(1)?;
    let next_match = match previous_end.as_usize() {
        Some(previous_end) => matcher.find_next(previous_end)?,
        None => matcher.find(call.offset(3, text.len())?)?,
    };
    let Some(range) = next_match else { return Ok(no_match()) };

    state.raw_set(1, range.end)?;
    captures_or_whole(&matcher, &text[range]).map(|capture| call.value(capture?)).collect()
}

/// One iteration of `string.gsub` with a function, with the arguments
/// `(text, pattern, previous_end)`. Returns the positions and the captures of the next match.
fn next_for_gsub(call: &Call<'_>) -> mlua::Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();

    let mut matcher = Matcher::new(&text, &pattern, Caret::Anchor, call.budget)?;
    let next_match = match call.arguments[2].as_usize() {
        Some(previous_end) => matcher.find_next(previous_end)?,
        None => matcher.find(0)?,
    };
    let Some(range) = next_match else { return Ok(no_match()) };

    let mut results = call.positions(&range)?;
    for capture in captures_or_whole(&matcher, &text[range]) {
        results.push_back(call.value(capture?)?);
    }
    Ok(results)
}

/// The third argument of `gsub`, unless it is a function.
enum Replacement<'a> {
    Template(LuaString),
    Lookup(&'a Table),
}

/// `string.gsub(text, pattern, replacement, count_max)`, for a replacement that is a string or a
/// table. `environment.lua` handles a function, because the engine cannot stop Lua code that was
/// called from Rust.
fn replace_all(call: &Call<'_>) -> mlua::Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let count_max = call.integer(4)?.unwrap_or(i64::MAX);
    let replacement = match &call.arguments[2] {
        Value::Table(table) => Replacement::Lookup(table),
        _ => Replacement::Template(call.string_or(3, "string/function/table")?),
    };

    let mut matcher = Matcher::new(&text, &pattern, Caret::Anchor, call.budget)?;
    let mut output = Output { bytes: Vec::new(), budget: call.budget };
    let mut count: i64 = 0;
    let mut previous_end = 0;
    while count < count_max {
        // After the first match, an empty match at the end of the previous one must be skipped.
        let next_match =
            if count == 0 { matcher.find(0)? } else { matcher.find_next(previous_end)? };
        let Some(range) = next_match else { break };

        // The text between two matches is copied unchanged.
        output.push(&text[previous_end..range.start])?;
        previous_end = range.end;
        count += 1;

        let whole = &text[range];
        match &replacement {
            Replacement::Template(template) => {
                output.push_template(&template.as_bytes(), &matcher, whole)?;
            }
            Replacement::Lookup(table) => {
                // As in Lua, the key is the first capture or else the whole match, and a match
                // without a value in the table stays unchanged.
                let key = matcher.captures().next().unwrap_or(Ok(Capture::Text(whole)))?;
                match call.look_up(table, key)? {
                    Some(value) => output.push(&value.as_bytes())?,
                    None => output.push(whole)?,
                }
            }
        }
    }

    // A text without a match needs no copy, and therefore no memory.
    let replaced = if count == 0 {
        call.string(1)?
    } else {
        output.push(&text[previous_end..])?;
        call.lua.create_string(output.bytes)?
    };
    Ok(MultiValue::from_vec(vec![Value::String(replaced), Value::Integer(count)]))
}

/// The result of `gsub` while it is built. Lua's memory limit does not apply to it yet.
struct Output<'a> {
    bytes: Vec<u8>,
    budget: &'a Budget,
}

impl Output<'_> {
    fn push(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.budget.charge(bytes.len() / COPIED_BYTES_PER_STEP)?;
        if self.bytes.len() + bytes.len() > self.budget.limits().memory_bytes {
            return Err(Error::MemoryError(String::new()));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends a template, in which `%0` is the whole match and `%1` to `%9` are its captures.
    fn push_template(
        &mut self,
        mut template: &[u8],
        matcher: &Matcher<'_>,
        whole: &[u8],
    ) -> mlua::Result<()> {
        // The instruction count misses work in Rust, so the script pays for the scan and for each
        // escape, which appends two pieces: the text before it, and its value.
        self.budget.charge(STEPS_PER_REPLACEMENT + template.len())?;
        while let Some(percent) = template.iter().position(|byte| *byte == b'%') {
            self.budget.charge(2 * STEPS_PER_REPLACEMENT)?;
            self.push(&template[..percent])?;
            let capture = match template.get(percent + 1) {
                Some(b'%') => Capture::Text(b"%"),
                Some(b'0') => Capture::Text(whole),
                // In a pattern without captures, `%1` is the whole match.
                Some(digit @ b'1'..=b'9') => captures_or_whole(matcher, whole)
                    .nth(usize::from(digit - b'1'))
                    .ok_or(PatternError::UnknownCapture(digit - b'0'))??,
                _ => return Err(Error::runtime("invalid use of '%' in replacement string")),
            };
            match capture {
                Capture::Text(text) => self.push(text)?,
                // Lua's positions start at 1.
                Capture::Offset(offset) => self.push((offset + 1).to_string().as_bytes())?,
            }

            template = &template[percent + 2..];
        }
        self.push(template)
    }
}

/// Returns the captures of the latest match. A pattern without captures captures the whole match.
fn captures_or_whole<'a>(
    matcher: &Matcher<'a>,
    whole: &'a [u8],
) -> impl Iterator<Item = Result<Capture<'a>, PatternError>> {
    let mut captures = matcher.captures();
    let first = captures.next().unwrap_or(Ok(Capture::Text(whole)));
    std::iter::once(first).chain(captures)
}

fn type_name(value: &Value) -> &'static str {
    if matches!(value, Value::LightUserData(_)) { "userdata" } else { value.type_name() }
}

fn no_match() -> MultiValue {
    MultiValue::from_vec(vec![Value::Nil])
}

impl From<PatternError> for Error {
    fn from(error: PatternError) -> Self {
        Self::runtime(error)
    }
}

/// A call of a search function. Its arguments are numbered from 1, as in Lua's error messages.
struct Call<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    name: &'static str,
    arguments: [Value; 4],
}

impl Call<'_> {
    fn string(&self, number: usize) -> mlua::Result<LuaString> {
        self.string_or(number, "string")
    }

    fn string_or(&self, number: usize, expected: &str) -> mlua::Result<LuaString> {
        self.coerce(&self.arguments[number - 1])?.ok_or_else(|| self.wrong_type(number, expected))
    }

    /// Converts a string or a number to a string. As in Lua 5.1, the float `5.0` becomes `"5"`.
    fn coerce(&self, value: &Value) -> mlua::Result<Option<LuaString>> {
        let Some(text) = self.lua.coerce_string(value.clone())? else { return Ok(None) };
        if value.is_number()
            && let Some(digits) = text.as_bytes().strip_suffix(b".0")
        {
            return self.lua.create_string(digits).map(Some);
        }
        Ok(Some(text))
    }

    /// Returns the replacement that a table has for a capture, or `None` to keep the match.
    fn look_up(&self, table: &Table, key: Capture<'_>) -> mlua::Result<Option<LuaString>> {
        // Steps do not bound this work: keys can collide, and near the memory limit, each new
        // string can start a full garbage collection.
        self.budget.check_clock()?;

        let value: Value = table.get(self.value(key)?)?;
        if matches!(value, Value::Nil | Value::Boolean(false)) {
            return Ok(None);
        }
        let Some(text) = self.coerce(&value)? else {
            let actual = type_name(&value);
            return Err(Error::runtime(format!("invalid replacement value (a {actual})")));
        };
        Ok(Some(text))
    }

    /// Returns an optional integer argument.
    fn integer(&self, number: usize) -> mlua::Result<Option<i64>> {
        let argument = &self.arguments[number - 1];
        match argument {
            Value::Nil => return Ok(None),
            // Lua converts a string to a number, in time proportional to its length.
            Value::String(digits) => self.budget.charge(digits.as_bytes().len())?,
            _ => {}
        }
        if let Some(integer) = self.lua.coerce_integer(argument.clone())? {
            return Ok(Some(integer));
        }
        Err(match self.lua.coerce_number(argument.clone())? {
            Some(_) => self.bad_argument(number, "number has no integer representation"),
            None => self.wrong_type(number, "number"),
        })
    }

    /// Converts an optional position to an offset. A negative position counts from the end.
    fn offset(&self, number: usize, length: usize) -> mlua::Result<usize> {
        let position = self.integer(number)?.unwrap_or(1);
        let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
        Ok(if position < 0 { length.saturating_sub(distance) } else { distance.saturating_sub(1) })
    }

    /// Returns the positions of the first and the last byte of a match, which start at 1.
    fn positions(&self, range: &Range<usize>) -> mlua::Result<MultiValue> {
        let positions = [range.start + 1, range.end];
        positions.into_iter().map(|position| position.into_lua(self.lua)).collect()
    }

    fn value(&self, capture: Capture<'_>) -> mlua::Result<Value> {
        match capture {
            Capture::Text(text) => {
                self.budget.charge_value(text.len())?;
                self.lua.create_string(text).map(Value::String)
            }
            Capture::Offset(offset) => {
                self.budget.charge(STEPS_PER_VALUE)?;
                (offset + 1).into_lua(self.lua)
            }
        }
    }

    fn wrong_type(&self, number: usize, expected: &str) -> Error {
        let actual = type_name(&self.arguments[number - 1]);
        self.bad_argument(number, &format!("{expected} expected, got {actual}"))
    }

    fn bad_argument(&self, number: usize, reason: &str) -> Error {
        Error::runtime(format!("bad argument #{number} to '{}' ({reason})", self.name))
    }
}
