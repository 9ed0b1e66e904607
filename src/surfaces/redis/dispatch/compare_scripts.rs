//! Calls of scripts that delete or renew a key of their caller, as [`Effect`] describes them.
//!
//! Such a call becomes one conditional write. Lua does not run, nothing is read before, and the write
//! travels to the leader with the neighbouring commands. If the condition fails, nothing has changed, and the
//! script runs after all to find its reply.

use bytes::Bytes;
use oarlock_core::command::{Change, Expect};

use crate::redis::arguments::{integer, is, ttl};
use crate::redis::keys::write_reply::WriteAnswer;
use crate::redis::keys::steps::step;
use crate::redis::keys::value::payload;
use crate::redis::plans::commands::Context;
use crate::redis::plans::plan::Plan;
use crate::redis::script::{self, Effect, Script};
use crate::redis::session::Memory;

/// The write that a call of such a script is. `None` if the command is another one, or Lua has to run.
pub(crate) fn plan(
    scripts: &Memory<String, Script>,
    context: &Context<'_>,
    request: &[Bytes],
) -> Option<Plan> {
    let [command, script, count, key, value, rest @ ..] = request else { return None };
    let script = if is(command, "EVALSHA") {
        scripts.get(std::str::from_utf8(script).ok()?)
    } else if is(command, "EVAL") {
        scripts.get(&script::digest(script))
    } else {
        return None;
    };
    let effect = if count.as_ref() == b"1" { script?.effect? } else { return None };
    let change = match (effect, rest) {
        (Effect::Delete, _) => Change::Release,
        (Effect::Expire(unit), [time, ..]) => {
            let left_ms = unit.left_ms(integer(time).ok()?, context.wall_ms)?;
            Change::Write { payload: None, ttl: ttl(left_ms)? }
        }
        (Effect::Expire(_), []) => return None,
    };
    let step = step(context.name(key).ok()?, Expect::Is(payload(value).ok()?), change);
    Some(Plan::Write(vec![step], WriteAnswer::Owned))
}
