//! Scripts: EVAL, EVALSHA and SCRIPT.
//!
//! A script runs on the node that received it, on keys that were read before. One transaction then writes
//! all its changes, if no other client has changed the keys in between; otherwise the script runs again.
//!
//! Clients load a script once and then name it by its digest, perhaps on a connection to another node. So
//! a loaded script is also kept as a lock, `redis/scripts/<digest>`.

use std::collections::BTreeSet;

use bytes::Bytes;
use oarlock_core::command::{Expect, Transact};
use oarlock_core::ids::LockName;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;

use super::connection_commands;
use super::scan;
use crate::redis::arguments::{integer, is, ttl, wrong_count};
use crate::redis::error;
use crate::redis::keys::overlay::{Key, Missing, Space};
use crate::redis::keys::steps::step;
use crate::redis::keys::value;
use crate::redis::plans::commands::Context;
use crate::redis::plans::table;
use crate::redis::reply::{Done, Reply};
use crate::redis::script::{self, Script};
use crate::redis::session::Session;

/// Where loaded scripts are kept.
const SCRIPTS: &str = "redis/scripts/";
/// How long, after the last load.
const KEPT_MS: i64 = 24 * 60 * 60 * 1_000;

/// A call of a script.
pub(crate) struct Eval {
    text: Bytes,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    /// Whether it may only read.
    only_reads: bool,
}

/// Name, whether the script is named by its digest, and whether it may only read.
const CALLS: [(&str, bool, bool); 4] = [
    ("EVAL", false, false),
    ("EVAL_RO", false, true),
    ("EVALSHA", true, false),
    ("EVALSHA_RO", true, true),
];

/// Checks the number of arguments of a call; `None` if this is another command.
pub(crate) fn check(request: &[Bytes]) -> Option<Result<(), Reply>> {
    let name = request.first()?;
    let is_call = CALLS.iter().any(|(word, ..)| is(name, word));
    is_call.then(|| if request.len() > 2 { Ok(()) } else { Err(wrong_count(name)) })
}

/// The reply to such a command; `None` if this is another one.
pub(crate) async fn answer<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> Option<Done> {
    let (name, arguments) = request.split_first()?;
    if is(name, "SCRIPT") {
        return Some(script(session, name, arguments).await);
    }
    Some(match prepare(session, request).await? {
        Ok(eval) => call(session, &eval).await,
        Err(refused) => Err(refused),
    })
}

async fn call<R: Replicator>(session: &Session<R>, eval: &Eval) -> Done {
    let context = session.context();
    let names = eval.names(&context)?;
    Ok(session.compute_with(names, |space| eval.run(&context, space)).await)
}

/// The call of a script with its text; `None` if this is another command.
pub(crate) async fn prepare<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
) -> Option<Result<Eval, Reply>> {
    let (name, arguments) = request.split_first()?;
    let (_, by_digest, only_reads) = CALLS.iter().find(|(word, ..)| is(name, word))?;
    let [script, count, rest @ ..] = arguments else { return Some(Err(wrong_count(name))) };
    Some(match text(session, script, *by_digest).await {
        Ok(text) => Eval::new(text, count, rest, *only_reads),
        Err(refused) => Err(refused),
    })
}

/// The text of a script that a client gives, or names by its digest.
async fn text<R: Replicator>(
    session: &Session<R>,
    script: &Bytes,
    by_digest: bool,
) -> Result<Bytes, Reply> {
    if !by_digest {
        let scripts = &session.shared.scripts;
        let digest = script::digest(script);
        if scripts.get(&digest).is_none() {
            scripts.insert(digest, Script::new(script.clone()));
        }
        return Ok(script.clone());
    }
    let digest = String::from_utf8_lossy(script).to_lowercase();
    let known = find(session, &digest).await?;
    known.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."))
}

fn name_of(digest: &str) -> Option<LockName> {
    let is_digest = digest.len() == 40 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_digest.then(|| LockName::new(&[SCRIPTS, digest].concat()).ok()).flatten()
}

/// The text of a loaded script, from this node or else from the cluster.
async fn find<R: Replicator>(
    session: &Session<R>,
    digest: &String,
) -> Result<Option<Bytes>, ServiceError> {
    if let Some(script) = session.shared.scripts.get(digest) {
        return Ok(Some(script.text));
    }
    let Some(name) = name_of(digest) else { return Ok(None) };
    let service = &session.shared.service;
    let keys = service.read_keys(&session.request, [name.clone()].into()).await?;
    let Some(Key::Held { payload, .. }) = keys.views.get(&name).map(Key::of) else {
        return Ok(None);
    };
    // A client could write any text under this name.
    let text = value::text(&payload)
        .map(Bytes::copy_from_slice)
        .filter(|text| script::digest(text) == *digest);
    if let Some(text) = &text {
        session.shared.scripts.insert(digest.clone(), Script::new(text.clone()));
    }
    Ok(text)
}

impl Eval {
    fn new(text: Bytes, count: &Bytes, rest: &[Bytes], only_reads: bool) -> Result<Self, Reply> {
        let count = usize::try_from(integer(count)?)
            .map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
        let (keys, arguments) = rest.split_at_checked(count).ok_or_else(|| {
            Reply::error("ERR Number of keys can't be greater than number of args")
        })?;
        Ok(Self { text, keys: keys.to_vec(), arguments: arguments.to_vec(), only_reads })
    }

    /// The keys that the client names. The script may use others.
    pub(crate) fn names(&self, context: &Context<'_>) -> Result<BTreeSet<LockName>, Reply> {
        Ok(context.names(&self.keys)?.into_iter().collect())
    }

    pub(crate) fn run(
        &self,
        context: &Context<'_>,
        space: &mut Space<'_>,
    ) -> Result<Reply, Missing> {
        let mut command = |request: Vec<Bytes>| {
            let plan = match table::plan(context, &request) {
                Some(Ok(plan)) => plan,
                Some(Err(reply)) => return Ok(reply),
                None => {
                    let unknown = || unknown_in_script(&request);
                    return Ok(connection_commands::echo(&request, context.wall_ms).unwrap_or_else(unknown));
                }
            };
            if plan.waits().is_some() {
                return Ok(Reply::error("ERR This Redis command is not allowed from script"));
            }
            if self.only_reads && !plan.only_reads() {
                return Ok(Reply::error(
                    "ERR Write commands are not allowed from read-only scripts.",
                ));
            }
            plan.run(space)
        };
        script::run(&self.text, &self.keys, &self.arguments, &mut command)
    }
}

fn unknown_in_script(request: &[Bytes]) -> Reply {
    let looks_around = ["KEYS", "SCAN"].into_iter().any(|word| is(&request[0], word));
    Reply::error(if looks_around {
        "ERR scripts cannot look for keys here: send KEYS or SCAN, and DEL, without a script"
    } else {
        "ERR Unknown Redis command called from script"
    })
}

async fn script<R: Replicator>(session: &Session<R>, name: &[u8], arguments: &[Bytes]) -> Done {
    match arguments {
        [word, text] if is(word, "LOAD") => {
            script::check(text)?;
            let digest = script::digest(text);
            session.shared.scripts.insert(digest.clone(), Script::new(text.clone()));
            keep(session, &digest, text).await;
            Ok(Reply::Bulk(digest.into()))
        }
        [word, digests @ ..] if is(word, "EXISTS") && !digests.is_empty() => {
            let mut found = Vec::with_capacity(digests.len());
            for digest in digests {
                let digest = String::from_utf8_lossy(digest).to_lowercase();
                let is_known = find(session, &digest).await?.is_some();
                found.push(Reply::Integer(i64::from(is_known)));
            }
            Ok(Reply::Array(found))
        }
        [word, way @ ..] if is(word, "FLUSH") && scan::is_way_to_flush(way) => {
            let flushed = scan::flush(session, SCRIPTS).await?;
            // Only now is it certain that the client may do that.
            session.shared.scripts.clear();
            Ok(flushed)
        }
        [word, _] if is(word, "FLUSH") => {
            Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
        }
        [word] if is(word, "KILL") => {
            Err(Reply::error("NOTBUSY No scripts in execution right now."))
        }
        [] => Err(wrong_count(name)),
        [word, ..] => Err(error::subcommand("SCRIPT", &["LOAD", "EXISTS", "FLUSH", "KILL"], word)),
    }
}

/// Keeps a script for clients at other nodes. If that fails, those clients load it again.
async fn keep<R: Replicator>(session: &Session<R>, digest: &str, text: &[u8]) {
    let Some(name) = name_of(digest) else { return };
    let Ok(put) = session.context().put(text, ttl(KEPT_MS)) else { return };
    let steps = vec![step(name, Expect::Anything, put)];
    let transacts = [Transact { steps, messages: Vec::new() }].into();
    let results = session.shared.service.propose_all(&session.request, transacts).await;
    if let Some(Err(error)) = results.first() {
        tracing::debug!(%error, "a loaded script stays on this node alone");
    }
}
