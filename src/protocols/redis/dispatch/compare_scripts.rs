//! Fast path for the standard compare-and-delete and compare-and-expire scripts ([`ScriptEffect`]).
//!
//! Such a script is replaced by one conditional write. This avoids both Lua and the preceding read,
//! and lets the write be batched with neighboring commands. If the condition fails, nothing has
//! changed, and the script runs normally to produce its reply.
//!
//! The write also shows the service that the client has named its lock by value, so the service can
//! complete such a release after a disconnect. It cannot do that for a script that runs in Lua.

use bytes::Bytes;
use oarlock_core::command::{Mutation, Precondition};

use super::eval;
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
    let [command, script, key_count, key, value, other_arguments @ ..] = request else {
        return None;
    };

    // A script is examined when it enters this node's cache. An unknown digest or an oversized
    // source is left to the ordinary path of EVAL.
    let cached = if is(command, "EVALSHA") {
        scripts.get(std::str::from_utf8(script).ok()?)?
    } else if is(command, "EVAL") && script.len() <= script::SOURCE_BYTES_MAX {
        eval::cache(scripts, script).1
    } else {
        return None;
    };
    // Only a recognized script has an effect: it deletes or expires its key if that has `value`.
    let effect = cached.effect?;

    // With another number of keys, `value` would not be the script's `ARGV[1]`.
    if key_count.as_ref() != b"1" {
        return None;
    }

    // Unusual arguments, such as an invalid TTL or an oversized value, are left to the script, so
    // that the client gets the script's own reply.
    let mutation = match effect {
        ScriptEffect::Delete => Mutation::Release,
        ScriptEffect::Expire(unit) => {
            let expiry = integer(other_arguments.first()?).ok()?;
            let remaining_ms = unit.remaining_ms(expiry, context.wall_ms).ok()??;
            Mutation::Write { payload: None, ttl: ttl(remaining_ms)? }
        }
    };
    let name = context.name(key).ok()?;
    let precondition = Precondition::Is(payload(value).ok()?);
    Some(Plan::Write(vec![txn_op(name, precondition, mutation)], WriteReply::CompareScript))
}
