//! MULTI, EXEC, DISCARD, WATCH and UNWATCH. The commands of a transaction wait in the session. EXEC runs them one after
//! the other on the keys as they were read, like a script, and one decision of the log makes all their changes.
//!
//! WATCH remembers the state of keys. EXEC then does nothing if one of them has changed.

use std::collections::BTreeSet;

use bytes::Bytes;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::Contention;
use oarlock_core::query::KeyView;
use oarlock_service::replicator::Replicator;

use super::eval::{self, Eval};
use super::connection_commands;
use crate::redis::arguments::{is, wrong_count};
use crate::redis::error;
use crate::redis::keys::overlay::{Missing, Space};
use crate::redis::plans::commands::Context;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{Done, Reply};
use crate::redis::session::{Queue, Session, Transaction};

/// Bytes of all commands of one transaction.
const BYTES_MAX: usize = 2 * 1024 * 1024;

/// One command of a transaction.
enum Work {
    Plan(Plan),
    Script(Eval),
    WriteAnswer(Reply),
}

impl Transaction {
    /// The reply to a command that begins or drops a transaction, or waits in it. `None` if the command is done now.
    pub(crate) fn answer(&mut self, request: &[Bytes]) -> Option<Reply> {
        let (name, arguments) = request.split_first()?;
        let is = |word| is(name, word);
        if ["MULTI", "EXEC", "DISCARD", "UNWATCH"].into_iter().any(is) && !arguments.is_empty() {
            return Some(wrong_count(name));
        }
        let Some(queue) = &mut self.queue else {
            if is("MULTI") {
                self.queue = Some(Queue::default());
                return Some(Reply::ok());
            }
            let name = if is("EXEC") { "EXEC" } else { "DISCARD" };
            let is_end = is("EXEC") || is("DISCARD");
            return is_end.then(|| Reply::Error(format!("ERR {name} without MULTI")));
        };
        if is("QUIT") || is("RESET") {
            return None;
        }
        if is("MULTI") {
            return Some(Reply::error("ERR MULTI calls can not be nested"));
        }
        if is("WATCH") {
            return Some(Reply::error("ERR WATCH inside MULTI is not allowed"));
        }
        if is("DISCARD") {
            *self = Self::default();
            return Some(Reply::ok());
        }
        if is("EXEC") {
            if !queue.is_refused {
                return None;
            }
            *self = Self::default();
            return Some(Reply::error(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        Some(queue.add(request))
    }
}

impl Queue {
    fn add(&mut self, request: &[Bytes]) -> Reply {
        self.bytes += request.iter().map(Bytes::len).sum::<usize>();
        let accepted = if self.bytes > BYTES_MAX {
            Err(Reply::Error(format!("ERR a transaction has at most {BYTES_MAX} bytes")))
        } else {
            check(request)
        };
        if let Err(refused) = accepted {
            self.is_refused = true;
            return refused;
        }
        self.requests.push(request.to_vec());
        Reply::Status("QUEUED".into())
    }
}

/// Whether a command can be part of a transaction.
fn check(request: &[Bytes]) -> Result<(), Reply> {
    let is_unwatch = || request.first().is_some_and(|name| is(name, "UNWATCH"));
    match table::check(request).or_else(|| eval::check(request)) {
        Some(checked) => checked,
        None if connection_commands::echo(request, 0).is_some() || is_unwatch() => Ok(()),
        None if connection_commands::is_known(request) => Err(Reply::Error(format!(
            "ERR '{}' cannot be part of a transaction here",
            String::from_utf8_lossy(&request[0]).to_lowercase()
        ))),
        None => Err(error::unknown(request)),
    }
}

/// The reply to EXEC, WATCH or UNWATCH; `None` if this is another command.
pub(crate) async fn answer<R: Replicator>(
    session: &mut Session<R>,
    request: &[Bytes],
) -> Option<Done> {
    let (name, keys) = request.split_first()?;
    if is(name, "WATCH") {
        return Some(watch(session, name, keys).await);
    }
    if is(name, "UNWATCH") {
        session.transaction.watched.clear();
        return Some(Ok(Reply::ok()));
    }
    if !is(name, "EXEC") {
        return None;
    }
    let Transaction { queue, watched } = std::mem::take(&mut session.transaction);
    let mut works = Vec::new();
    for request in queue.unwrap_or_default().requests {
        works.push(work(session, &request).await);
    }
    let mut names: BTreeSet<LockName> = watched.keys().cloned().collect();
    names.extend(works.iter().flat_map(|work| work.names(&session.context())));
    let done = session.compute_with(names, |space| {
        if watched.iter().any(|(name, before)| !is_same(before, space.read.views.get(name))) {
            return Ok(Reply::NoArray);
        }
        let context = session.context();
        let replies = works.iter().map(|work| work.run(&context, space));
        replies.collect::<Result<_, _>>().map(Reply::Array)
    });
    Some(Ok(done.await))
}

async fn watch<R: Replicator>(session: &mut Session<R>, name: &[u8], keys: &[Bytes]) -> Done {
    if keys.is_empty() {
        return Err(wrong_count(name));
    }
    let names: BTreeSet<LockName> = session.context().names(keys)?.into_iter().collect();
    let read = session.shared.service.read_keys(&session.request, names).await?;
    for (name, view) in read.views {
        // A key that is watched already counts from the first time on.
        session.transaction.watched.entry(name).or_insert(view);
    }
    Ok(Reply::ok())
}

/// Whether no client has written to the key in between.
fn is_same(before: &KeyView, now: Option<&KeyView>) -> bool {
    match (before, now) {
        (KeyView::Free, Some(KeyView::Free)) => true,
        (
            KeyView::Held { token, version, .. },
            Some(KeyView::Held { token: now, version: version_now, .. }),
        ) => (token, version) == (now, version_now),
        (KeyView::Other(before), Some(KeyView::Other(now))) => {
            let tokens =
                |it: &Contention| it.holders.iter().map(|holder| holder.token).collect::<Vec<_>>();
            tokens(before) == tokens(now)
        }
        _ => false,
    }
}

async fn work<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> Work {
    if let Some(plan) = table::plan(&session.context(), request) {
        return plan.map_or_else(Work::WriteAnswer, Work::Plan);
    }
    if let Some(eval) = eval::prepare(session, request).await {
        return eval.map_or_else(Work::WriteAnswer, Work::Script);
    }
    Work::WriteAnswer(connection_commands::echo(request, session.context().wall_ms).unwrap_or_else(Reply::ok))
}

impl Work {
    fn names(&self, context: &Context<'_>) -> BTreeSet<LockName> {
        match self {
            Self::Plan(plan) => plan.names(),
            Self::Script(eval) => eval.names(context).unwrap_or_default(),
            Self::WriteAnswer(_) => BTreeSet::new(),
        }
    }

    fn run(&self, context: &Context<'_>, space: &mut Space<'_>) -> Result<Reply, Missing> {
        match self {
            Self::Plan(plan) => plan.run(space),
            Self::Script(eval) => eval.run(context, space),
            Self::WriteAnswer(reply) => Ok(reply.clone()),
        }
    }
}
