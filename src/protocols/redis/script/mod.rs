//! Runs the Lua scripts of EVAL and EVALSHA, with the results and error messages of Redis 7.0.
//! ```text
//!  run ─> engine ── resumes ──> the script ─> redis.call
//!           ^                                      │
//!           └─ yields a command, or the result ────┘
//! ```
//!
//! Scripts are untrusted and share the node's threads, so the engine must be able to stop a script
//! at any point. A Lua error would not do, because `pcall` can catch it. Each script therefore
//! runs as a coroutine. It yields every command to the engine, which resumes it with the reply, and
//! a hook makes it yield when it has exhausted its budget. The engine aborts a script by not
//! resuming it.
//!
//! The hook runs only between instructions, so every function that a script can call must either
//! pay for its own steps, or take at most linear time in the script's memory. `budget` explains the
//! accounting, and `tests/worst_cases.rs` has the most expensive call of each function.
//!
//! `environment.lua` defines the sandbox. `search` and `pattern` replace Lua's string searches,
//! `loops` adapts `for` loops to Lua 5.1, `convert` and `json` translate values, and `effect`
//! recognizes the common scripts that need no Lua at all.
//!
//! Some things that Redis's Lua 5.1 accepts are errors here: `5 % 0`, `tonumber(10, 10)`, a fractional
//! position as in `s:sub(1, 7/2)`, an unknown escape, a `%` in a replacement that is followed by neither
//! a digit nor `%`, `table.insert` outside the list, and invalid UTF-8 in `cjson.decode`.

mod budget;
mod convert;
mod effect;
mod engine;
mod json;
mod loops;
mod pattern;
mod search;

#[cfg(test)]
mod tests;

use std::cell::Cell;

use bytes::Bytes;

use super::keys::overlay::KeyNotLoaded;
use super::reply::Reply;
pub(super) use budget::{
    Budget, COPIED_BYTES_PER_STEP, Limits, OverBudget, SOURCE_BYTES_MAX, STEPS_PER_VALUE,
};
pub(super) use effect::{Script, ScriptEffect};
use engine::{Engine, ScriptError};

/// The reason why a script was stopped without a result. Its changes must be discarded.
#[derive(Debug, PartialEq)]
pub(super) enum Abort {
    NeedsKeys(KeyNotLoaded),
    /// It exceeded its [`Limits`]. The reply is for a client whose script gets no higher ones.
    OverLimit(Reply),
    /// One of its commands has replied with [`Reply::Rejected`].
    Rejected(Reply),
}

impl From<KeyNotLoaded> for Abort {
    fn from(not_loaded: KeyNotLoaded) -> Self {
        Self::NeedsKeys(not_loaded)
    }
}

impl From<OverBudget> for Abort {
    fn from(over_budget: OverBudget) -> Self {
        Self::OverLimit(Reply::Error(over_budget.message()))
    }
}

thread_local! {
    /// Cached per thread, because creating an engine takes 0.2 ms. It is taken out of the cell
    /// during a run, so a panic discards it.
    static ENGINE: Cell<Option<Engine>> = const { Cell::new(None) };
}

/// Executes one command for `redis.call`, and pays for the values that it reads. The first argument
/// is the command name. A script cannot catch an [`Abort`].
pub(super) type Command<'a> = &'a mut dyn FnMut(Vec<Bytes>, &Budget) -> Result<Reply, Abort>;

/// Runs a script. Script errors are returned as error replies.
pub(super) fn run(
    source: &Bytes,
    keys: &[Bytes],
    arguments: &[Bytes],
    limits: Limits,
    command: Command<'_>,
) -> Result<Reply, Abort> {
    if source.len() > SOURCE_BYTES_MAX {
        return Ok(source_too_long());
    }
    // Exceeding a short limit makes the caller run the script again on a pool thread.
    if limits == Limits::SHORT && !is_short_input(source, keys, arguments) {
        return Err(OverBudget::Memory.into());
    }
    match with_engine(|engine| engine.run(source, keys, arguments, limits, command)) {
        Ok(reply) => Ok(reply),
        // Lua reports some failed allocations as other errors, such as "too many results to
        // unpack". Only an error under the full memory limit is therefore the script's own.
        Err(ScriptError::Error(_)) if limits == Limits::SHORT => Err(OverBudget::Memory.into()),
        Err(ScriptError::Error(text)) => Ok(Reply::Error(text)),
        Err(ScriptError::Aborted(abort)) => Err(abort),
    }
}

/// Whether a script may be compiled and given its arguments on a runtime thread.
fn is_short_input(source: &[u8], keys: &[Bytes], arguments: &[Bytes]) -> bool {
    // Lua needs about this much memory for an empty string in a table.
    const ARGUMENT_OVERHEAD_BYTES: usize = 32;
    let sizes = keys.iter().chain(arguments).map(|text| ARGUMENT_OVERHEAD_BYTES + text.len());
    source.len() <= Limits::SHORT_INPUT_BYTES && sizes.sum::<usize>() <= Limits::SHORT_INPUT_BYTES
}

/// Compiles a script without running it, for SCRIPT LOAD.
pub(super) fn check(source: &Bytes) -> Result<(), Reply> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(source_too_long());
    }
    match with_engine(|engine| engine.compile(source)) {
        Ok(_) | Err(ScriptError::Aborted(Abort::NeedsKeys(_))) => Ok(()),
        Err(ScriptError::Aborted(Abort::OverLimit(reply) | Abort::Rejected(reply))) => Err(reply),
        Err(ScriptError::Error(text)) => Err(Reply::Error(text)),
    }
}

pub(super) fn source_too_long() -> Reply {
    Reply::Rejected(format!("ERR script is longer than {SOURCE_BYTES_MAX} bytes"))
}

/// Returns the SHA-1 digest by which EVALSHA identifies a script, as 40 lower-case hex digits.
pub(super) fn digest(source: &[u8]) -> String {
    oarlock_crypto::sha1_hex(source)
}

fn with_engine<T>(
    work: impl FnOnce(&mut Engine) -> Result<T, ScriptError>,
) -> Result<T, ScriptError> {
    let mut engine = match ENGINE.take() {
        Some(engine) => engine,
        None => Engine::new()?,
    };
    let result = work(&mut engine);

    // An engine that has grown is dropped, so that the thread does not retain its memory.
    if engine.is_small() {
        ENGINE.set(Some(engine));
    }
    result
}
