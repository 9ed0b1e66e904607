//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! After MULTI, commands are queued in the session. EXEC runs them in order against an overlay of
//! the keys, like a script, and commits all their changes in one transaction.
//!
//! WATCH records the current state of keys. EXEC does nothing if any of them has changed since.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 as TXN_KEYS_MAX;
use oarlock_core::outcome::Contention;
use oarlock_core::query::KeyView;
use oarlock_service::gateway::work_pool::CpuTimer;
use oarlock_service::replicator::Replicator;

use super::admission;
use super::connection_commands;
use super::eval::{self, Eval};
use super::program::{self, Attempt, Interruption, ProgramKind};
use crate::redis::arguments::{is, wrong_arity};
use crate::redis::error;
use crate::redis::plans::commands::Context;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{CommandResult, Reply, check_size};
use crate::redis::script::{Abort, Limits};
use crate::redis::session::{CommandQueue, Session, Transaction};

/// Maximum total size of the queued commands.
const BYTES_MAX: usize = 2 * 1024 * 1024;
/// The least that an argument counts toward [`BYTES_MAX`], because an empty one takes memory too.
const ARGUMENT_BYTES_MIN: usize = 16;
/// Maximum number of watched keys that are recorded. With that many, EXEC fails anyway.
const WATCHED_MAX: usize = TXN_KEYS_MAX + 1;
/// CPU time limit of a whole transaction, during which it occupies a thread of the work pool.
const CPU_TIME_MAX: Duration = Duration::from_millis(250);

/// A Redis command that was queued after MULTI, parsed into the form in which EXEC runs it.
enum QueuedCommand {
    Plan(Plan),
    Script(Eval),
    Reply(Reply),
}

impl Transaction {
    /// Starts or discards a transaction, or queues a command in it. Returns `None` if the command
    /// must be executed now.
    pub(crate) fn intercept(&mut self, request: &[Bytes]) -> Option<Reply> {
        let (name, arguments) = request.split_first()?;
        let is = |word| is(name, word);
        if ["MULTI", "EXEC", "DISCARD", "UNWATCH"].into_iter().any(is) && !arguments.is_empty() {
            return Some(wrong_arity(name));
        }
        let Some(queue) = &mut self.queue else {
            if is("MULTI") {
                self.queue = Some(CommandQueue::default());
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
            if !queue.has_error {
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

impl CommandQueue {
    fn add(&mut self, request: &[Bytes]) -> Reply {
        self.bytes += request.iter().map(|word| word.len().max(ARGUMENT_BYTES_MIN)).sum::<usize>();
        let accepted = if self.bytes > BYTES_MAX {
            Err(Reply::Error(format!("ERR a transaction must be at most {BYTES_MAX} bytes long")))
        } else {
            check(request)
        };
        if let Err(error_reply) = accepted {
            self.has_error = true;
            return error_reply;
        }
        // A slice would retain the connection's whole input buffer.
        self.requests.push(request.iter().map(|word| Bytes::copy_from_slice(word)).collect());
        Reply::Status("QUEUED".into())
    }
}

/// Checks that a command can be queued in a transaction.
fn check(request: &[Bytes]) -> Result<(), Reply> {
    let is_unwatch = || request.first().is_some_and(|name| is(name, "UNWATCH"));
    match table::check(request).or_else(|| eval::check(request)) {
        Some(checked) => checked,
        None if connection_commands::echo(request, 0).is_some() || is_unwatch() => Ok(()),
        None if connection_commands::is_known(request) => Err(Reply::Error(format!(
            "ERR '{}' is not supported inside a transaction",
            String::from_utf8_lossy(&request[0]).to_lowercase()
        ))),
        None => Err(error::unknown(request)),
    }
}

/// Handles EXEC, WATCH and UNWATCH. Returns `None` for other commands.
pub(crate) async fn handle<R: Replicator>(
    session: &mut Session<R>,
    request: &[Bytes],
) -> Option<CommandResult> {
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
    let quota = admission::count_program(session);
    let mut commands = Vec::new();
    let mut names: BTreeSet<LockName> = watched.keys().cloned().collect();
    for request in queue.unwrap_or_default().requests {
        // A transaction can have a hundred thousand commands.
        tokio::task::consume_budget().await;
        let command = prepare_command(session, &request).await;
        names.extend(command.names(&session.context()));
        commands.push(command);
    }
    let run = move |attempt: &mut Attempt<'_>| {
        for (name, before) in &watched {
            if !is_unchanged(before, attempt.overlay.view(name)?) {
                return Ok(Reply::NilArray);
            }
        }
        run_all(&commands, attempt)
    };
    Some(program::run(session, ProgramKind::Transaction, names, quota, run).await)
}

fn run_all(commands: &[QueuedCommand], attempt: &mut Attempt<'_>) -> Result<Reply, Interruption> {
    let limits = attempt.limits;
    let time_max = if limits == Limits::FULL { CPU_TIME_MAX } else { limits.cpu_time };
    let mut timer = CpuTimer::start(time_max);
    let mut replies = Vec::new();
    let mut reply_bytes = 0;
    for command in commands {
        if timer.has_expired() {
            let text = format!("ERR transaction aborted after {CPU_TIME_MAX:?} of CPU time");
            return Err(Interruption::Aborted(Abort::OverLimit(Reply::Error(text))));
        }
        let reply = command.run(attempt)?;
        reply_bytes += reply.size_bytes();
        check_size(reply_bytes).map_err(|error| Interruption::Aborted(Abort::OverLimit(error)))?;
        replies.push(reply);
    }
    Ok(Reply::Array(replies))
}

async fn watch<R: Replicator>(
    session: &mut Session<R>,
    name: &[u8],
    keys: &[Bytes],
) -> CommandResult {
    if keys.is_empty() {
        return Err(wrong_arity(name));
    }
    let names: BTreeSet<LockName> = session.context().names(keys)?.into_iter().collect();
    let names = names.into_iter().take(WATCHED_MAX).collect();
    let read = session.shared.service.read_keys(&session.request, names).await?;
    let watched = &mut session.transaction.watched;
    for (name, view) in read.views {
        if watched.len() == WATCHED_MAX {
            break;
        }
        // If a key is watched twice, the first recorded state applies.
        watched.entry(name).or_insert(view);
    }
    Ok(Reply::ok())
}

/// Returns true if the key has not been written between the two reads. A key that was created and
/// deleted again in between appears unchanged.
fn is_unchanged(before: &KeyView, now: &KeyView) -> bool {
    match (before, now) {
        (KeyView::Free, KeyView::Free) => true,
        (
            KeyView::Held { token, version, .. },
            KeyView::Held { token: now, version: version_now, .. },
        ) => (token, version) == (now, version_now),
        (KeyView::Other(before), KeyView::Other(now)) => {
            let tokens =
                |it: &Contention| it.holders.iter().map(|holder| holder.token).collect::<Vec<_>>();
            tokens(before) == tokens(now)
        }
        _ => false,
    }
}

async fn prepare_command<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> QueuedCommand {
    if let Some(plan) = table::plan(&session.context(), request) {
        return plan.map_or_else(QueuedCommand::Reply, QueuedCommand::Plan);
    }
    if let Some(eval) = eval::prepare(session, request).await {
        return eval.map_or_else(QueuedCommand::Reply, QueuedCommand::Script);
    }
    QueuedCommand::Reply(
        connection_commands::echo(request, session.context().wall_ms).unwrap_or_else(Reply::ok),
    )
}

impl QueuedCommand {
    fn names(&self, context: &Context<'_>) -> BTreeSet<LockName> {
        match self {
            Self::Plan(plan) => plan.names(),
            Self::Script(eval) => eval.names(context).unwrap_or_default(),
            Self::Reply(_) => BTreeSet::new(),
        }
    }

    fn run(&self, attempt: &mut Attempt<'_>) -> Result<Reply, Interruption> {
        match self {
            Self::Plan(plan) => attempt.run_plan(plan),
            Self::Script(eval) => eval.run(attempt),
            Self::Reply(reply) => Ok(reply.clone()),
        }
    }
}
