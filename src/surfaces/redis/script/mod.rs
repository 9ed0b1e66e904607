//! Runs the Lua scripts of EVAL and EVALSHA, with the results and error texts of Redis 7.0.
//!
//! ```text
//!  run ─> engine ── resumes ──> the script ─> redis.call
//!           ^                                      │
//!           └─ yields a command, or the result ────┘
//! ```
//!
//! A script runs as a coroutine. It yields each command to the engine, which resumes it with the reply. The
//! engine ends a script by not resuming it, which no `pcall` can catch. `environment.lua` holds what a
//! script can use.

mod convert;
mod effect;
mod engine;
mod json;

#[cfg(test)]
mod tests;

use std::cell::Cell;

use bytes::Bytes;

use super::keys::overlay::Missing;
use super::reply::Reply;
pub(super) use effect::{Effect, Script};
use engine::{Engine, ScriptEnd};

/// Scripts of lock clients have less than 2 KiB. The worst text of this size takes 15 ms to compile, and
/// that time grows with the square of the size.
const SOURCE_BYTES_MAX: usize = 16 * 1024;

thread_local! {
    /// Making one takes 0.2 ms. A run takes it out, so a panic discards it.
    static ENGINE: Cell<Option<Engine>> = const { Cell::new(None) };
}

/// Runs one command for `redis.call`. The first argument is the name of the command. If keys are missing, the script
/// ends now, whatever it would do with an error.
pub(super) type Command<'a> = &'a mut dyn FnMut(Vec<Bytes>) -> Result<Reply, Missing>;

/// Runs a script. Its errors are replies.
pub(super) fn run(
    source: &Bytes,
    keys: &[Bytes],
    arguments: &[Bytes],
    command: Command<'_>,
) -> Result<Reply, Missing> {
    match with_engine(|engine| engine.run(source, keys, arguments, command)) {
        Ok(reply) => Ok(reply),
        Err(ScriptEnd::Error(text)) => Ok(Reply::Error(text)),
        Err(ScriptEnd::Missing(missing)) => Err(missing),
    }
}

/// Compiles without running, for SCRIPT LOAD; the error is the reply.
pub(super) fn check(source: &Bytes) -> Result<(), Reply> {
    match with_engine(|engine| engine.compile(source)) {
        Ok(_) | Err(ScriptEnd::Missing(_)) => Ok(()),
        Err(ScriptEnd::Error(text)) => Err(Reply::Error(text)),
    }
}

/// The SHA-1 of a script as EVALSHA names it: 40 lower-case hexadecimal digits.
pub(super) fn digest(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

fn with_engine<T>(work: impl FnOnce(&mut Engine) -> Result<T, ScriptEnd>) -> Result<T, ScriptEnd> {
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
