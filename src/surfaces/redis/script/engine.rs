//! One Lua state with its compiled scripts, and the limits of a run.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, MultiValue, StdLib, Table, Value, VmState,
};
use rustix::time::{ClockId, Timespec, clock_gettime};

use super::{Command, Missing, Reply, SOURCE_BYTES_MAX, convert, digest, json};

const INSTRUCTIONS_MAX: u32 = 100_000;
/// CPU time of the thread: a paused node, or one with too few cores, fails no script. Other clients of the
/// thread wait meanwhile.
const CPU_TIME_MAX: Duration = Duration::from_millis(10);
/// Instructions between two checks. A single one can take milliseconds, such as a comparison of
/// long strings.
const CHECK_EVERY: u32 = 32;
/// Slow instructions need much memory. With less than this, only each eighth check reads the clock,
/// which can take a microsecond.
const MEMORY_SMALL: usize = 256 * 1024;
/// What a script may allocate for itself and for the replies to its commands.
const SCRIPT_MEMORY_MAX: usize = 1024 * 1024;
/// A state that keeps more after a run is discarded, with its compiled scripts.
const STATE_MEMORY_MAX: usize = 1024 * 1024;
const COMPILED_MAX: usize = 100;

/// Goes before each script, on its first line. The constant keeps a script from replacing the
/// environment of its next run. Within the reach of a variable to be closed, `return redis.call()`
/// is no tail call, so errors know their line.
const HEAD: &[u8] = b"local _ENV <const>, _END <close> = _ENV, nil;";

/// Why a script has no result.
#[derive(Debug)]
pub(super) enum ScriptEnd {
    Missing(Missing),
    Error(String),
}

impl From<Missing> for ScriptEnd {
    fn from(missing: Missing) -> Self {
        Self::Missing(missing)
    }
}

impl From<Error> for ScriptEnd {
    fn from(error: Error) -> Self {
        match error {
            Error::MemoryError(_) => out_of_memory(),
            error => Self::Error(format!("ERR script failed: {}", first_line(&error.to_string()))),
        }
    }
}

/// What a run has used so far.
#[derive(Default)]
struct Meter {
    checks: Cell<u32>,
    /// The CPU time when it was first read. Short scripts never read it.
    began: Cell<Option<Timespec>>,
}

impl Meter {
    fn reset(&self) {
        self.checks.set(0);
        self.began.set(None);
    }

    fn is_used_up(&self, memory: usize) -> bool {
        let checks = self.checks.get() + 1;
        self.checks.set(checks);
        if memory < MEMORY_SMALL && !checks.is_multiple_of(8) {
            return false;
        }
        let now = clock_gettime(ClockId::ThreadCPUTime);
        let began = self.began.get().unwrap_or(now);
        self.began.set(Some(began));
        let time = Duration::try_from(now - began).unwrap_or_default();
        checks > INSTRUCTIONS_MAX / CHECK_EVERY || time > CPU_TIME_MAX
    }
}

pub(super) struct Engine {
    lua: Lua,
    environment: Table,
    /// The hidden table behind the environment.
    globals: Table,
    start: Function,
    compiled: BTreeMap<Vec<u8>, Function>,
    meter: Rc<Meter>,
}

impl Engine {
    pub(super) fn new() -> Result<Self, ScriptEnd> {
        let libraries = StdLib::COROUTINE | StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        // Without this option, mlua replaces `pcall` by one that no script can yield across.
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(true))?;
        let (environment, globals, start) =
            lua.load(include_str!("environment.lua")).set_name("=environment").call(Value::NULL)?;
        let meter = Rc::new(Meter::default());
        let triggers = HookTriggers::new().every_nth_instruction(CHECK_EVERY);
        let hook = Rc::clone(&meter);
        lua.set_global_hook(triggers, move |lua, _| {
            Ok(if hook.is_used_up(lua.used_memory()) { VmState::Yield } else { VmState::Continue })
        })?;
        Ok(Self { lua, environment, globals, start, compiled: BTreeMap::new(), meter })
    }

    pub(super) fn compile(&mut self, source: &[u8]) -> Result<Function, ScriptEnd> {
        if let Some(function) = self.compiled.get(source) {
            return Ok(function.clone());
        }
        if source.len() > SOURCE_BYTES_MAX {
            return Err(ScriptEnd::Error(format!(
                "ERR script is longer than {SOURCE_BYTES_MAX} bytes"
            )));
        }
        let chunk = self
            .lua
            .load([HEAD, without_shebang(source)].concat())
            .set_name("=user_script")
            .set_environment(self.environment.clone());
        let function = match self.limited(self.memory_max(), || chunk.into_function()) {
            Ok(function) => function,
            Err(Error::SyntaxError { message: text, .. } | Error::RuntimeError(text)) => {
                let text =
                    first_line(&text).replace("<eof>", "'<eof>'").replace("<name>", "'<name>'");
                return Err(ScriptEnd::Error(format!(
                    "ERR Error compiling script (new function): {text}"
                )));
            }
            Err(error) => return Err(error.into()),
        };
        if self.compiled.len() == COMPILED_MAX {
            self.compiled.clear();
        }
        self.compiled.insert(source.to_vec(), function.clone());
        Ok(function)
    }

    pub(super) fn run(
        &mut self,
        source: &[u8],
        keys: &[Bytes],
        arguments: &[Bytes],
        command: Command<'_>,
    ) -> Result<Reply, ScriptEnd> {
        let script = self.compile(source)?;
        self.globals.raw_set("KEYS", convert::strings(&self.lua, keys)?)?;
        self.globals.raw_set("ARGV", convert::strings(&self.lua, arguments)?)?;
        self.meter.reset();
        let thread = self.lua.create_thread(self.start.clone())?;
        let memory_max = self.memory_max();
        let mut input = (Value::Function(script), false);
        loop {
            let mut output: MultiValue = self.limited(memory_max, || thread.resume(input))?;
            // Only the hook yields nothing.
            let Some(Value::String(event)) = output.pop_front() else { return Err(too_long()) };
            input = match &*event.as_bytes() {
                b"call" => self.call(&output, command)?,
                b"sha1hex" => {
                    let text = output[0].as_string().map(|text| digest(&text.as_bytes()));
                    (Value::String(self.lua.create_string(text.unwrap_or_default())?), false)
                }
                b"cjson.decode" => self.returned(match &output[0] {
                    Value::String(text) => json::decode(&self.lua, &text.as_bytes()),
                    _ => Err(Error::RuntimeError("cjson.decode reads a string".to_owned())),
                })?,
                b"cjson.encode" => {
                    let text = json::encode(&output[0]);
                    self.returned(
                        text.and_then(|text| self.lua.create_string(text)).map(Value::String),
                    )?
                }
                b"return" => return Ok(convert::to_reply(&output[0])?),
                b"error" => return Err(failed(source, &output)),
                _ => return Err(out_of_memory()),
            };
        }
    }

    /// The result of a function as the script gets it, and whether the function raises it.
    fn returned(&self, result: mlua::Result<Value>) -> Result<(Value, bool), ScriptEnd> {
        match result {
            Ok(value) => Ok((value, false)),
            Err(Error::RuntimeError(why)) => {
                Ok((Value::String(self.lua.create_string(why)?), true))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The reply to a command as the script gets it, and whether `redis.call` raises it.
    fn call(&self, values: &MultiValue, command: Command<'_>) -> Result<(Value, bool), ScriptEnd> {
        let reply = match convert::command(&self.lua, values)? {
            Ok(arguments) => command(arguments)?,
            Err(text) => Reply::Error(text.into()),
        };
        let failed = matches!(reply, Reply::Error(_));
        Ok((convert::to_lua(&self.lua, reply)?, failed))
    }

    /// Whether the state may serve another run.
    pub(super) fn is_small(&self) -> bool {
        self.lua.used_memory() < STATE_MEMORY_MAX
            || self.lua.gc_collect().is_ok() && self.lua.used_memory() < STATE_MEMORY_MAX
    }

    fn memory_max(&self) -> usize {
        self.lua.used_memory() + SCRIPT_MEMORY_MAX
    }

    /// Limits the memory of Lua for `work` alone: with a limit, each value that Rust makes costs
    /// a protected call.
    fn limited<T>(
        &self,
        memory_max: usize,
        work: impl FnOnce() -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        self.lua.set_memory_limit(memory_max)?;
        let outcome = work();
        self.lua.set_memory_limit(0)?;
        outcome
    }
}

/// `#!lua` and its flags are no Lua. The line break stays, so that lines keep their numbers.
fn without_shebang(source: &[u8]) -> &[u8] {
    let end = source.iter().position(|&byte| byte == b'\n').unwrap_or(source.len());
    if source.starts_with(b"#!lua") { &source[end..] } else { source }
}

/// mlua adds a stack trace.
fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

fn failed(source: &[u8], output: &MultiValue) -> ScriptEnd {
    let text = |at: usize| output[at].as_string().map(convert::line).unwrap_or_default();
    let place = text(1);
    let on = if place.is_empty() { "" } else { ", on @" };
    ScriptEnd::Error(format!(
        "{} script: {}{on}{}.",
        text(0),
        digest(source),
        place.trim_end_matches(": ")
    ))
}

fn too_long() -> ScriptEnd {
    let limits = format!("{INSTRUCTIONS_MAX} instructions or {CPU_TIME_MAX:?}");
    ScriptEnd::Error(format!("ERR script ended after {limits} of CPU time"))
}

fn out_of_memory() -> ScriptEnd {
    ScriptEnd::Error("ERR script ended: out of memory".into())
}
