//! Runs the Lua scripts of EVAL and EVALSHA, with the results and error messages of Redis 7.0.
//! ```text
//!  run ─> engine ── resumes ──> the script ─> redis.call
//!           ^                                      │
//!           └─ yields a command, or the result ────┘
//! ```
//!
//! Scripts are untrusted and run on the node's runtime threads, so the engine must be able to stop
//! one at any point. A Lua error would not do, because `pcall` can catch it. Each script therefore
//! runs as a coroutine. It yields every command to the engine, which resumes it with the reply, and
//! a hook makes it yield when it exceeds its instruction or CPU limit. The engine aborts a script
//! by not resuming it.
//!
//! `environment.lua` defines the sandbox. `convert` and `json` translate values, and `effect`
//! recognizes the common scripts that need no Lua at all.

mod convert;
mod effect;
mod engine;
mod json;

#[cfg(test)]
mod tests;

use std::cell::Cell;

use bytes::Bytes;

use super::keys::overlay::KeyNotLoaded;
use super::reply::Reply;
pub(super) use effect::{Script, ScriptEffect};
use engine::{Engine, ScriptError};

/// Maximum script size. The scripts of lock clients are under 2 KiB. Worst-case compile time is
/// quadratic in the size, and is 15 ms at this limit.
const SOURCE_BYTES_MAX: usize = 16 * 1024;

thread_local! {
    /// Cached per thread, because creating an engine takes 0.2 ms. It is taken out of the cell
    /// during a run, so a panic discards it.
    static ENGINE: Cell<Option<Engine>> = const { Cell::new(None) };
}

/// Executes one command for `redis.call`. The first argument is the command name. Returning
/// [`KeyNotLoaded`] aborts the script in a way that it cannot catch.
pub(super) type Command<'a> = &'a mut dyn FnMut(Vec<Bytes>) -> Result<Reply, KeyNotLoaded>;

/// Runs a script. Script errors are returned as error replies.
pub(super) fn run(
    source: &Bytes,
    keys: &[Bytes],
    arguments: &[Bytes],
    command: Command<'_>,
) -> Result<Reply, KeyNotLoaded> {
    match with_engine(|engine| engine.run(source, keys, arguments, command)) {
        Ok(reply) => Ok(reply),
        Err(ScriptError::Error(text)) => Ok(Reply::Error(text)),
        Err(ScriptError::NeedsKeys(not_loaded)) => Err(not_loaded),
    }
}

/// Compiles a script without running it, for SCRIPT LOAD.
pub(super) fn check(source: &Bytes) -> Result<(), Reply> {
    match with_engine(|engine| engine.compile(source)) {
        Ok(_) | Err(ScriptError::NeedsKeys(_)) => Ok(()),
        Err(ScriptError::Error(text)) => Err(Reply::Error(text)),
    }
}

/// Returns the SHA-1 digest by which EVALSHA identifies a script, as 40 lower-case hex digits.
pub(super) fn digest(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

fn with_engine<T>(
    work: impl FnOnce(&mut Engine) -> Result<T, ScriptError>,
) -> Result<T, ScriptError> {
    let mut engine = match ENGINE.take() {
        Some(engine) => engine,
        None => Engine::new()?,
    };
    let outcome = work(&mut engine);
    if engine.is_small() {
        ENGINE.set(Some(engine));
    }
    outcome
}
