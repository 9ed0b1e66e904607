//! EVAL, EVALSHA and SCRIPT.
//!
//! A script runs on the node that received it, against keys that were read beforehand. One
//! transaction then commits all its changes, provided that no other client has changed those keys.
//! Otherwise the script runs again.
//!
//! A script can compute the names of further keys. Starting again for each of them would take
//! quadratic time, so the script continues as if such keys were absent. The result of that run is
//! discarded, and all keys that it has revealed are read together.
//!
//! Clients load a script once and then refer to it by its digest, possibly on a connection to
//! another node. A loaded script is therefore also stored in the cluster, as the payload of the
//! lock `redis/scripts/<digest>`.

use std::collections::BTreeSet;

use bytes::Bytes;
use oarlock_core::command::{Precondition, Txn};
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5;
use oarlock_service::gateway::kv::KeySnapshot;
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::error::ServiceError;

use super::admission;
use super::connection_commands;
use super::program::{self, Attempt, Interruption, ProgramKind, SCRIPT_KEYS_MAX};
use super::scan;
use crate::redis::arguments::{integer, is, ttl, wrong_arity};
use crate::redis::error;
use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay, KeyState};
use crate::redis::keys::txn_ops::txn_op;
use crate::redis::keys::value;
use crate::redis::plans::commands::Context;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{CommandResult, Reply};
use crate::redis::script::{self, Abort, Budget, Limits, Script};
use crate::redis::session::Session;

/// Lock name prefix of stored scripts.
const SCRIPTS_PREFIX: &str = "redis/scripts/";
/// TTL of a stored script. Loading it again restarts the TTL.
const SCRIPT_TTL_MS: i64 = 24 * 60 * 60 * 1_000;
/// Maximum number of stored scripts in one read, which then carries at most 512 KiB.
const SCRIPTS_PER_READ: usize = 32;

/// A script invocation: the source, with its KEYS and ARGV.
pub(crate) struct Eval {
    text: Bytes,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    /// True for `EVAL_RO` and `EVALSHA_RO`.
    is_read_only: bool,
}

/// The EVAL variants: name, whether it takes a digest, and whether it is read-only.
const EVAL_COMMANDS: [(&str, bool, bool); 4] = [
    ("EVAL", false, false),
    ("EVAL_RO", false, true),
    ("EVALSHA", true, false),
    ("EVALSHA_RO", true, true),
];

/// Validates the argument count of an EVAL variant. Returns `None` for other commands.
pub(crate) fn check(request: &[Bytes]) -> Option<Result<(), Reply>> {
    let name = request.first()?;
    let is_call = EVAL_COMMANDS.iter().any(|(word, ..)| is(name, word));
    is_call.then(|| if request.len() > 2 { Ok(()) } else { Err(wrong_arity(name)) })
}

/// Whether [`handle`] handles this command.
pub(crate) fn handles(request: &[Bytes]) -> bool {
    check(request).is_some() || request.first().is_some_and(|name| is(name, "SCRIPT"))
}

/// Handles SCRIPT and the EVAL variants. Returns `None` for other commands.
pub(crate) async fn handle<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
) -> Option<CommandResult> {
    let (name, arguments) = request.split_first()?;
    if is(name, "SCRIPT") {
        return Some(script(session, name, arguments).await);
    }
    call(session, request, || admission::count_program(session)).await
}

/// Runs an EVAL variant. `count` applies the caller's quotas. Returns `None` for other commands.
pub(crate) async fn call<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
    count: impl FnOnce() -> Result<(), ServiceError>,
) -> Option<CommandResult> {
    let prepared = prepare(session, request).await?;
    let quota = count();
    let prepared = prepared.and_then(|eval| Ok((eval.names(&session.context())?, eval)));
    Some(match prepared {
        Ok((names, eval)) => {
            let run = move |attempt: &mut Attempt<'_>| eval.run(attempt);
            program::run(session, ProgramKind::Script, names, quota, run).await
        }
        // The client may need NOSCRIPT to load its renewal script, so the separate budget applies.
        Err(error_reply) => {
            let quota = quota.or_else(|_| session.request.caller.count_upkeep(|| false));
            Err(quota.map_or_else(Reply::from, |()| error_reply))
        }
    })
}

/// Parses an EVAL variant and resolves its source. Returns `None` for other commands.
pub(crate) async fn prepare<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
) -> Option<Result<Eval, Reply>> {
    let (name, arguments) = request.split_first()?;
    let (_, by_digest, is_read_only) = EVAL_COMMANDS.iter().find(|(word, ..)| is(name, word))?;
    let [script, count, rest @ ..] = arguments else { return Some(Err(wrong_arity(name))) };
    Some(match text(session, script, *by_digest).await {
        Ok(text) => Eval::new(text, count, rest, *is_read_only),
        Err(error_reply) => Err(error_reply),
    })
}

/// Returns the source of a script, looking it up if `script` is a digest. A source that the client
/// sent is cached for later EVALSHA commands.
async fn text<R: Replicator>(
    session: &Session<R>,
    script: &Bytes,
    by_digest: bool,
) -> Result<Bytes, Reply> {
    if !by_digest {
        if script.len() > script::SOURCE_BYTES_MAX {
            return Err(script::source_too_long());
        }
        cache(session, script);
        return Ok(script.clone());
    }
    let known = find(session, std::slice::from_ref(script)).await?.pop().flatten();
    known.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."))
}

/// Adds a script to this node's cache, and returns its digest.
fn cache<R: Replicator>(session: &Session<R>, text: &[u8]) -> String {
    let scripts = &session.shared.scripts;
    let digest = script::digest(text);
    if scripts.get(&digest).is_none() {
        // A slice would retain the connection's whole input buffer.
        scripts.insert(digest.clone(), Script::new(Bytes::copy_from_slice(text)));
    }
    digest
}

fn name_of(digest: &str) -> Option<LockName> {
    let is_digest = digest.len() == 40 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_digest.then(|| LockName::new(&[SCRIPTS_PREFIX, digest].concat()).ok()).flatten()
}

/// Looks up the sources of scripts in this node's cache, and the rest in the cluster with one read.
async fn find<R: Replicator>(
    session: &Session<R>,
    digests: &[Bytes],
) -> Result<Vec<Option<Bytes>>, ServiceError> {
    let scripts = &session.shared.scripts;
    let digests: Vec<String> =
        digests.iter().map(|digest| String::from_utf8_lossy(digest).to_lowercase()).collect();
    let cached = |digest: &String| scripts.get(digest).map(|script| script.text);
    let mut texts: Vec<Option<Bytes>> = digests.iter().map(cached).collect();

    let uncached = digests.iter().zip(&texts).filter(|(_, text)| text.is_none());
    let names: BTreeSet<LockName> = uncached.filter_map(|(digest, _)| name_of(digest)).collect();
    if names.is_empty() {
        return Ok(texts);
    }
    let keys = match session.shared.service.read_keys(&session.request, names).await {
        // After NOSCRIPT, a client sends the source, which needs no permission.
        Err(ServiceError::Forbidden(_)) => return Ok(texts),
        keys => keys?,
    };

    for (digest, text) in digests.iter().zip(&mut texts) {
        if let Some(stored) = stored_script(&keys, digest) {
            cache(session, &stored);
            *text = Some(stored);
        }
    }
    Ok(texts)
}

fn stored_script(keys: &KeySnapshot, digest: &str) -> Option<Bytes> {
    let KeyState::Held { payload, .. } = KeyState::of(keys.views.get(&name_of(digest)?)?) else {
        return None;
    };
    // Verify the digest, because a client could have stored anything under this lock name.
    value::text(&payload).filter(|text| script::digest(text) == digest).map(Bytes::copy_from_slice)
}

impl Eval {
    fn new(text: Bytes, count: &Bytes, rest: &[Bytes], is_read_only: bool) -> Result<Self, Reply> {
        let count = usize::try_from(integer(count)?)
            .map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
        let (keys, arguments) = rest.split_at_checked(count).ok_or_else(|| {
            Reply::error("ERR Number of keys can't be greater than number of args")
        })?;
        Ok(Self { text, keys: keys.to_vec(), arguments: arguments.to_vec(), is_read_only })
    }

    /// Returns the lock names to read before the first run: those of the first declared KEYS. The
    /// script may access other keys, and need not access these.
    pub(crate) fn names(&self, context: &Context<'_>) -> Result<BTreeSet<LockName>, Reply> {
        let first_keys = self.keys.iter().take(STEPS_PER_TRANSACT_MAX_AT_LEVEL_5);
        first_keys.map(|key| context.name(key)).collect()
    }

    pub(crate) fn run(&self, attempt: &mut Attempt<'_>) -> Result<Reply, Interruption> {
        let Attempt { context, overlay, limits, searches } = attempt;
        let mut unlisted = None;
        let mut command = |request: Vec<Bytes>, budget: &Budget| {
            if let [name, pattern] = request.as_slice()
                && is(name, "KEYS")
            {
                let reply = searches.reply(context, overlay, pattern, budget)?;
                unlisted = reply.is_none().then(|| pattern.clone());
                return reply.ok_or(Abort::NeedsKeys(KeyNotLoaded(None)));
            }
            let plan = match table::plan(context, &request) {
                Some(Ok(plan)) => plan,
                Some(Err(reply)) => return Ok(reply),
                None => {
                    let unknown = || unknown_in_script(&request);
                    return Ok(connection_commands::echo(&request, context.wall_ms)
                        .unwrap_or_else(unknown));
                }
            };
            if plan.blocking_timeout().is_some() {
                return Ok(Reply::error("ERR This Redis command is not allowed from script"));
            }
            if self.is_read_only && !plan.is_read_only() {
                return Ok(Reply::error(
                    "ERR Write commands are not allowed from read-only scripts.",
                ));
            }
            run_command(&plan, overlay, budget)
        };
        let result = script::run(&self.text, &self.keys, &self.arguments, *limits, &mut command);
        result.map_err(|abort| {
            unlisted.map_or(Interruption::Aborted(abort), Interruption::NeedsSearch)
        })
    }
}

/// Pays for the values of a command's keys, and runs the command.
fn run_command(plan: &Plan, overlay: &mut KeyOverlay<'_>, budget: &Budget) -> Result<Reply, Abort> {
    for name in plan.accesses() {
        budget.charge(program::value_steps(plan, overlay, name))?;
        overlay.assume_absent(name);
    }
    let reply = plan.run(overlay)?;
    if overlay.key_count() > SCRIPT_KEYS_MAX {
        let text = format!("ERR a script can access at most {SCRIPT_KEYS_MAX} keys");
        return Err(Abort::OverLimit(Reply::Error(text)));
    }
    Ok(reply)
}

fn unknown_in_script(request: &[Bytes]) -> Reply {
    match &request[0] {
        name if is(name, "KEYS") => wrong_arity(name),
        name if is(name, "SCAN") => Reply::error(
            "ERR scripts cannot call SCAN in oarlock; use KEYS, or SCAN outside a script",
        ),
        _ => Reply::error("ERR Unknown Redis command called from script"),
    }
}

async fn script<R: Replicator>(
    session: &Session<R>,
    name: &[u8],
    arguments: &[Bytes],
) -> CommandResult {
    let caller = &session.request.caller;
    // A client that gets NOSCRIPT for its renewal script must be able to load it.
    let is_load = arguments.first().is_some_and(|word| is(word, "LOAD"));
    caller
        .count_request()
        .or_else(|error| if is_load { caller.count_upkeep(|| false) } else { Err(error) })?;
    match arguments {
        [word, text] if is(word, "LOAD") => {
            compile(session, text).await?;
            let digest = cache(session, text);
            store_script(session, &digest, text).await;
            Ok(Reply::Bulk(digest.into()))
        }
        [word, digests @ ..] if is(word, "EXISTS") && !digests.is_empty() => {
            let mut found = Vec::with_capacity(digests.len());
            for digests in digests.chunks(SCRIPTS_PER_READ) {
                let texts = find(session, digests).await?;
                found.extend(texts.iter().map(|text| Reply::Integer(text.is_some().into())));
            }
            Ok(Reply::Array(found))
        }
        [word, options @ ..] if is(word, "FLUSH") && scan::are_flush_options(options) => {
            let flushed = scan::flush(session, SCRIPTS_PREFIX).await?;
            // Clear the cache only now, after `flush` has checked the caller's permission.
            session.shared.scripts.clear();
            Ok(flushed)
        }
        [word, _] if is(word, "FLUSH") => {
            Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
        }
        [word] if is(word, "KILL") => {
            Err(Reply::error("NOTBUSY No scripts in execution right now."))
        }
        [] => Err(wrong_arity(name)),
        [word, ..] => Err(error::subcommand("SCRIPT", &["LOAD", "EXISTS", "FLUSH", "KILL"], word)),
    }
}

/// Checks that a script compiles.
async fn compile<R: Replicator>(session: &Session<R>, text: &Bytes) -> Result<(), Reply> {
    let pool = &session.shared.service.work;
    let caller = &session.request.caller;
    let source = text.clone();
    let check = move || script::check(&source);
    if text.len() <= Limits::SHORT_INPUT_BYTES {
        return pool.admit_over_quota(caller, Some(session.id)).run_short(check).await?;
    }
    pool.admit(caller, Some(session.id))?.run(check).await?
}

/// Stores a script for the other nodes. This is best effort: if it fails, their clients get
/// NOSCRIPT and load the script again.
async fn store_script<R: Replicator>(session: &Session<R>, digest: &str, text: &[u8]) {
    let Some(name) = name_of(digest) else { return };
    let Ok(put) = session.context().put(text, ttl(SCRIPT_TTL_MS)) else { return };
    let ops = vec![txn_op(name, Precondition::Anything, put)];
    let transacts = [Txn::new(ops)].into();
    let results = session.shared.service.propose_all(&session.request, transacts).await;
    if let Some(Err(error)) = results.first() {
        tracing::debug!(%error, "the script was loaded on this node only, because storing it in \
                                 the cluster failed");
    }
}
