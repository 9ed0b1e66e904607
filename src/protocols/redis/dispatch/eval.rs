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
use oarlock_service::rpc::error::ServiceError;

use super::connection_commands;
use super::program::{self, Attempt, Interruption, ProgramKind, SCRIPT_KEYS_MAX};
use super::rate_quota;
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
use crate::redis::session::{LruCache, Session};

/// Lock name prefix of stored scripts.
const SCRIPTS_PREFIX: &str = "redis/scripts/";
/// TTL of a stored script. Loading it again restarts the TTL.
const SCRIPT_TTL_MS: i64 = 24 * 60 * 60 * 1_000;
/// Maximum number of stored scripts in one read, which then carries at most 512 KiB.
const SCRIPTS_PER_READ: usize = 32;

/// A script invocation: the source, with its KEYS and ARGV.
pub(crate) struct Eval {
    source: Bytes,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    /// True for `EVAL_RO` and `EVALSHA_RO`.
    is_read_only: bool,
}

const EVAL_COMMANDS: [&str; 4] = ["EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"];

fn is_eval(name: &Bytes) -> bool {
    EVAL_COMMANDS.iter().any(|command| is(name, command))
}

/// Validates the argument count of an EVAL variant. Returns `None` for other commands.
pub(crate) fn check(request: &[Bytes]) -> Option<Result<(), Reply>> {
    let name = request.first()?;
    if !is_eval(name) {
        return None;
    }
    // The script and the number of keys are required.
    Some(if request.len() > 2 { Ok(()) } else { Err(wrong_arity(name)) })
}

/// Whether [`handle`] handles this command.
pub(crate) fn handles(request: &[Bytes]) -> bool {
    check(request).is_some() || request.first().is_some_and(|name| is(name, "SCRIPT"))
}

/// Handles SCRIPT and the EVAL variants. Returns `None` for other commands.
pub(crate) async fn handle(session: &Session, request: &[Bytes]) -> Option<CommandResult> {
    let (name, arguments) = request.split_first()?;
    if is(name, "SCRIPT") {
        return Some(script(session, name, arguments).await);
    }
    call(session, request, || rate_quota::count_program(session)).await
}

/// Runs an EVAL variant. `check_quota` applies the caller's quotas. Returns `None` for other
/// commands.
pub(crate) async fn call(
    session: &Session,
    request: &[Bytes],
    check_quota: impl FnOnce() -> Result<(), ServiceError>,
) -> Option<CommandResult> {
    let prepared = prepare(session, request).await?;
    // An exceeded quota is no error yet, because the script may only renew or release locks.
    let quota = check_quota();

    // `reject` returns the script's own error, such as NOSCRIPT, even over the quota, until a
    // separate budget is used up. The client may need that error to load its renewal script.
    let eval = match prepared {
        Ok(eval) => eval,
        Err(error_reply) => return Some(Err(reject(session, error_reply, &quota))),
    };
    let names = match eval.names(&session.context()) {
        Ok(names) => names,
        Err(error_reply) => return Some(Err(reject(session, error_reply, &quota))),
    };

    let run = move |attempt: &mut Attempt<'_>| eval.run(attempt);
    Some(program::run(session, ProgramKind::Script, names, quota, run).await)
}

/// Returns the reply for a script that cannot start: its own error, unless the quota forbids that.
fn reject(session: &Session, error_reply: Reply, quota: &Result<(), ServiceError>) -> Reply {
    // The client may need NOSCRIPT to load its renewal script, so the separate budget applies.
    if quota.is_err()
        && let Err(over_quota) = rate_quota::count_script_load(session)
    {
        return over_quota.into();
    }
    error_reply
}

/// Parses an EVAL variant and resolves its source. Returns `None` for other commands.
pub(crate) async fn prepare(session: &Session, request: &[Bytes]) -> Option<Result<Eval, Reply>> {
    let (name, arguments) = request.split_first()?;
    if !is_eval(name) {
        return None;
    }
    let [script, key_count, rest @ ..] = arguments else { return Some(Err(wrong_arity(name))) };

    let takes_digest = is(name, "EVALSHA") || is(name, "EVALSHA_RO");
    let is_read_only = is(name, "EVAL_RO") || is(name, "EVALSHA_RO");
    Some(match resolve_source(session, script, takes_digest).await {
        Ok(source) => Eval::new(source, key_count, rest, is_read_only),
        Err(error_reply) => Err(error_reply),
    })
}

/// Returns the source of a script, looking it up if `script` is a digest. A source that the client
/// sent is cached for later EVALSHA commands.
async fn resolve_source(
    session: &Session,
    script: &Bytes,
    is_digest: bool,
) -> Result<Bytes, Reply> {
    if is_digest {
        let source = find_sources(session, std::slice::from_ref(script)).await?.pop().flatten();
        return source.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."));
    }

    // The cache limits only the number of scripts, so a long one must not enter it.
    if script.len() > script::SOURCE_BYTES_MAX {
        return Err(script::source_too_long());
    }
    cache(&session.shared.scripts, script);
    Ok(script.clone())
}

/// Adds a script to this node's cache, and returns it with its digest.
pub(super) fn cache(scripts: &LruCache<String, Script>, source: &[u8]) -> (String, Script) {
    let digest = script::digest(source);
    let script = scripts.get(&digest).unwrap_or_else(|| {
        // A slice would retain the connection's whole input buffer.
        let script = Script::new(Bytes::copy_from_slice(source));
        scripts.insert(digest.clone(), script.clone());
        script
    });
    (digest, script)
}

/// Whether a request is an EVALSHA whose script this node has not cached.
pub(super) fn has_unknown_digest(scripts: &LruCache<String, Script>, request: &[Bytes]) -> bool {
    let [command, digest, ..] = request else { return false };
    is(command, "EVALSHA") && scripts.get(&*String::from_utf8_lossy(digest)).is_none()
}

/// Caches the script of an EVALSHA, if the cluster has it. The command reports any failure itself.
pub(super) async fn load(session: &Session, request: &[Bytes]) {
    let _ = find_sources(session, &request[1..2]).await;
}

/// Returns the lock that stores a script, or `None` if `digest` is not a SHA-1 digest.
fn lock_name_of(digest: &str) -> Option<LockName> {
    let is_digest = digest.len() == 40 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_digest {
        return None;
    }
    LockName::new(&[SCRIPTS_PREFIX, digest].concat()).ok()
}

/// Looks up the sources of scripts in this node's cache, and the rest in the cluster with one read.
///
/// The result has one entry for each digest, which is `None` if the script is unknown, or is not
/// cached and the caller may not read it.
async fn find_sources(
    session: &Session,
    digests: &[Bytes],
) -> Result<Vec<Option<Bytes>>, ServiceError> {
    let digests: Vec<String> =
        digests.iter().map(|digest| String::from_utf8_lossy(digest).to_lowercase()).collect();

    let mut sources = Vec::with_capacity(digests.len());
    let mut uncached = BTreeSet::new();
    for digest in &digests {
        let source = session.shared.scripts.get(digest).map(|script| script.source);
        // The cluster stores each script under a lock name. A malformed digest has none.
        if source.is_none()
            && let Some(name) = lock_name_of(digest)
        {
            uncached.insert(name);
        }
        sources.push(source);
    }
    if uncached.is_empty() {
        return Ok(sources);
    }

    let snapshot = match session.shared.service.read_keys(&session.request, uncached).await {
        Ok(snapshot) => snapshot,
        // After NOSCRIPT, a client sends the source, which needs no permission.
        Err(ServiceError::Forbidden(_)) => return Ok(sources),
        Err(error) => return Err(error),
    };

    for (digest, source) in digests.iter().zip(&mut sources) {
        if let Some(stored) = stored_script(&snapshot, digest) {
            cache(&session.shared.scripts, &stored);
            *source = Some(stored);
        }
    }
    Ok(sources)
}

/// Returns the source of a script, if the snapshot contains its lock.
fn stored_script(snapshot: &KeySnapshot, digest: &str) -> Option<Bytes> {
    let view = snapshot.views.get(&lock_name_of(digest)?)?;
    let KeyState::Held { payload, .. } = KeyState::of(view) else { return None };

    // Verify the type and the digest, because a client could have stored anything under this lock
    // name.
    let source = value::text(&payload)?;
    if script::digest(source) != digest {
        return None;
    }
    Some(Bytes::copy_from_slice(source))
}

impl Eval {
    fn new(
        source: Bytes,
        key_count: &Bytes,
        keys_and_arguments: &[Bytes],
        is_read_only: bool,
    ) -> Result<Self, Reply> {
        let Ok(key_count) = usize::try_from(integer(key_count)?) else {
            return Err(Reply::error("ERR Number of keys can't be negative"));
        };
        let Some((keys, arguments)) = keys_and_arguments.split_at_checked(key_count) else {
            return Err(Reply::error("ERR Number of keys can't be greater than number of args"));
        };
        Ok(Self { source, keys: keys.to_vec(), arguments: arguments.to_vec(), is_read_only })
    }

    /// Returns the lock names to read before the first run: those of the first declared KEYS. The
    /// script may access other keys, and need not access these.
    pub(crate) fn names(&self, context: &Context<'_>) -> Result<BTreeSet<LockName>, Reply> {
        let first_keys = self.keys.iter().take(STEPS_PER_TRANSACT_MAX_AT_LEVEL_5);
        first_keys.map(|key| context.name(key)).collect()
    }

    /// Runs the script once, and leaves its writes in the attempt's overlay.
    pub(crate) fn run(&self, attempt: &mut Attempt<'_>) -> Result<Reply, Interruption> {
        let Attempt { context, overlay, limits, searches } = attempt;

        // The keys for a KEYS pattern must be listed by the leader, after which the script runs
        // again. The engine has no abort for that, so `NeedsKeys` stands in, and is replaced with
        // `NeedsSearch` for this pattern below.
        let mut unlisted_pattern = None;
        let mut redis_call = |request: Vec<Bytes>, budget: &Budget| match request.as_slice() {
            [name, pattern] if is(name, "KEYS") => {
                if let Some(reply) = searches.reply(context, overlay, pattern, budget)? {
                    return Ok(reply);
                }
                unlisted_pattern = Some(pattern.clone());
                Err(Abort::NeedsKeys(KeyNotLoaded(None)))
            }
            request => self.run_command(request, context, overlay, budget),
        };

        let result =
            script::run(&self.source, &self.keys, &self.arguments, *limits, &mut redis_call);
        result.map_err(|abort| match unlisted_pattern {
            Some(pattern) => Interruption::NeedsSearch(pattern),
            None => Interruption::Aborted(abort),
        })
    }

    /// Runs one command of the script. The script can catch an error reply, but not an [`Abort`].
    fn run_command(
        &self,
        request: &[Bytes],
        context: &Context<'_>,
        overlay: &mut KeyOverlay<'_>,
        budget: &Budget,
    ) -> Result<Reply, Abort> {
        let plan = match table::plan(context, request) {
            Some(Ok(plan)) => plan,
            Some(Err(error_reply)) => return Ok(error_reply),
            // Apart from the commands on keys, a script may use only those such as PING and ECHO.
            None => {
                let reply = connection_commands::echo(request, context.wall_ms);
                return Ok(reply.unwrap_or_else(|| unknown_in_script(request)));
            }
        };

        // A script runs on a fixed snapshot, so no item could arrive while it waits.
        if plan.blocking_timeout().is_some() {
            return Ok(Reply::error("ERR This Redis command is not allowed from script"));
        }
        if self.is_read_only && !plan.is_read_only() {
            return Ok(Reply::error("ERR Write commands are not allowed from read-only scripts."));
        }
        run_plan(&plan, overlay, budget)
    }
}

/// Pays for the values of a command's keys, and runs the command.
fn run_plan(plan: &Plan, overlay: &mut KeyOverlay<'_>, budget: &Budget) -> Result<Reply, Abort> {
    for name in plan.accesses() {
        budget.charge(program::value_steps(plan, overlay, name))?;
        // The script continues past a key that was not read, to reveal the others that it needs.
        overlay.assume_absent(name);
    }

    let reply = plan.run(overlay)?;
    if overlay.key_count() > SCRIPT_KEYS_MAX {
        let message = format!("ERR a script can access at most {SCRIPT_KEYS_MAX} keys");
        return Err(Abort::OverLimit(Reply::Error(message)));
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

/// Handles the subcommands of SCRIPT.
async fn script(session: &Session, name: &[u8], arguments: &[Bytes]) -> CommandResult {
    // A client that gets NOSCRIPT for its renewal script must be able to load it. Over the rate
    // quota, LOAD therefore draws on a separate, limited budget.
    if let Err(over_quota) = session.request.caller.count_request() {
        let is_load = arguments.first().is_some_and(|subcommand| is(subcommand, "LOAD"));
        if !is_load {
            return Err(over_quota.into());
        }
        rate_quota::count_script_load(session)?;
    }

    let Some((subcommand, arguments)) = arguments.split_first() else {
        return Err(wrong_arity(name));
    };
    match arguments {
        [source] if is(subcommand, "LOAD") => {
            compile(session, source).await?;
            let (digest, _) = cache(&session.shared.scripts, source);
            // The client may send its EVALSHA to another node, so the cluster stores the script
            // too.
            store_script(session, &digest, source).await;
            Ok(Reply::Bulk(digest.into()))
        }
        digests @ [_, ..] if is(subcommand, "EXISTS") => {
            let mut replies = Vec::with_capacity(digests.len());
            for digests in digests.chunks(SCRIPTS_PER_READ) {
                for source in find_sources(session, digests).await? {
                    replies.push(Reply::Integer(source.is_some().into()));
                }
            }
            Ok(Reply::Array(replies))
        }
        options if is(subcommand, "FLUSH") && scan::are_flush_options(options) => {
            let reply = scan::flush(session, SCRIPTS_PREFIX).await?;
            // Clear the cache only now, after `flush` has checked the caller's permission.
            session.shared.scripts.clear();
            Ok(reply)
        }
        [_option] if is(subcommand, "FLUSH") => {
            Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
        }
        // Every script ends at its limits, so none ever has to be killed.
        [] if is(subcommand, "KILL") => {
            Err(Reply::error("NOTBUSY No scripts in execution right now."))
        }
        _ => Err(error::subcommand("SCRIPT", &["LOAD", "EXISTS", "FLUSH", "KILL"], subcommand)),
    }
}

/// Checks that a script compiles.
async fn compile(session: &Session, source: &Bytes) -> Result<(), Reply> {
    let pool = &session.shared.service.work;
    let caller = &session.request.caller;
    let is_short = source.len() <= Limits::SHORT_INPUT_BYTES;
    let source = source.clone();
    let job = move || script::check(&source);

    // A short script may be the one that renews a lock, so the CPU quota does not reject it.
    if is_short {
        return pool.start_over_quota(caller, Some(session.id)).run_short(job).await?;
    }
    pool.start(caller, Some(session.id))?.run(job).await?
}

/// Stores a script for the other nodes. This is best effort: if it fails, their clients get
/// NOSCRIPT and load the script again.
async fn store_script(session: &Session, digest: &str, source: &[u8]) {
    // Neither can fail: the digest comes from `cache`, and a valid source fits into a value.
    let Some(name) = lock_name_of(digest) else { return };
    let Ok(put) = session.context().put(source, ttl(SCRIPT_TTL_MS)) else { return };

    let ops = vec![txn_op(name, Precondition::Anything, put)];
    let txns = [Txn::new(ops)].into();
    let results = session.shared.service.propose_all(&session.request, txns).await;
    if let Some(Err(error)) = results.first() {
        tracing::debug!(%error, "the script was loaded on this node only, because storing it in \
                                 the cluster failed");
    }
}
