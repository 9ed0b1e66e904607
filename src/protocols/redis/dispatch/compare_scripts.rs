//! Fast path for the standard compare-and-delete and compare-and-expire scripts ([`ScriptEffect`]).
//!
//! Such a script is replaced by one conditional write. This avoids both Lua and the preceding read,
//! and lets the write be batched with neighboring commands. If the condition fails, nothing has
//! changed, and the script runs normally to produce its reply.

use bytes::Bytes;
use oarlock_core::command::{Mutation, Precondition};

use crate::redis::arguments::{integer, is, ttl};
use crate::redis::keys::txn_ops::txn_op;
use crate::redis::keys::value::payload;
use crate::redis::keys::write_reply::WriteReply;
use crate::redis::plans::commands::Context;
use crate::redis::plans::plan::Plan;
use crate::redis::script::{self, Script, ScriptEffect};
use crate::redis::session::LruCache;

/// Returns the conditional write that is equivalent to this EVAL or EVALSHA. Returns `None` for
/// other commands, and for scripts that must run in Lua.
pub(crate) fn plan(
    scripts: &LruCache<String, Script>,
    context: &Context<'_>,
    request: &[Bytes],
) -> Option<Plan> {
    let [command, script, count, key, value, rest @ ..] = request else { return None };
    let script = if is(command, "EVALSHA") {
        scripts.get(std::str::from_utf8(script).ok()?)
    } else if is(command, "EVAL") && script.len() <= script::SOURCE_BYTES_MAX {
        scripts.get(&script::digest(script))
    } else {
        return None;
    };
    let effect = if count.as_ref() == b"1" { script?.effect? } else { return None };
    let change = match (effect, rest) {
        (ScriptEffect::Delete, _) => Mutation::Release,
        (ScriptEffect::Expire(unit), [time, ..]) => {
            let remaining_ms = unit.remaining_ms(integer(time).ok()?, context.wall_ms)?;
            Mutation::Write { payload: None, ttl: ttl(remaining_ms)? }
        }
        (ScriptEffect::Expire(_), []) => return None,
    };
    let op = txn_op(context.name(key).ok()?, Precondition::Is(payload(value).ok()?), change);
    Some(Plan::Write(vec![op], WriteReply::CompareScript))
}
