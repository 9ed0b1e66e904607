//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! After MULTI, commands are queued in the session. EXEC runs them in order against an overlay of
//! the keys, like a script, and commits all their changes in one transaction.
//!
//! WATCH records the current state of keys. EXEC does nothing if any of them has changed since. A
//! missing key has no state that would show that it was set and deleted again, so the connection
//! follows its grants in the node's event buffer.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 as TXN_KEYS_MAX;
use oarlock_core::query::KeyView;
use oarlock_service::gateway::streams::recent_events::{FoundEvents, Interest, InterestKind};
use oarlock_service::gateway::work_pool::CpuTimer;

use super::connection_commands;
use super::eval::{self, Eval};
use super::program::{self, Attempt, Interruption, ProgramKind};
use super::rate_quota;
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
        const WITHOUT_ARGUMENTS: [&str; 4] = ["MULTI", "EXEC", "DISCARD", "UNWATCH"];

        let (name, arguments) = request.split_first()?;
        if !arguments.is_empty() && WITHOUT_ARGUMENTS.iter().any(|command| is(name, command)) {
            return Some(wrong_arity(name));
        }

        let Some(queue) = &mut self.queue else {
            return self.intercept_outside_transaction(name);
        };

        // QUIT and RESET take effect immediately, and discard the transaction.
        if is(name, "QUIT") || is(name, "RESET") {
            return None;
        }
        // Unlike an error while queueing, these two do not abort the transaction.
        if is(name, "MULTI") {
            return Some(Reply::error("ERR MULTI calls can not be nested"));
        }
        if is(name, "WATCH") {
            return Some(Reply::error("ERR WATCH inside MULTI is not allowed"));
        }

        // Ending a transaction also discards its watched keys.
        if is(name, "DISCARD") {
            *self = Self::default();
            return Some(Reply::ok());
        }
        // As in Redis, a command that could not be queued makes EXEC discard the transaction.
        if is(name, "EXEC") {
            // Running the queue needs the service, so it is left to `handle`.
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

    /// Takes note of a command that has failed outside a transaction.
    pub(crate) fn record_failure(&mut self, request: &[Bytes]) {
        if let [name, _first_key, ..] = request
            && is(name, "WATCH")
        {
            self.has_failed_watch = true;
        }
    }

    fn intercept_outside_transaction(&mut self, name: &Bytes) -> Option<Reply> {
        if is(name, "MULTI") {
            self.queue = Some(CommandQueue::default());
            Some(Reply::ok())
        } else if is(name, "EXEC") {
            Some(Reply::error("ERR EXEC without MULTI"))
        } else if is(name, "DISCARD") {
            Some(Reply::error("ERR DISCARD without MULTI"))
        } else {
            None
        }
    }
}

impl CommandQueue {
    /// Queues a command, or rejects it and makes the whole transaction fail at EXEC.
    fn add(&mut self, request: &[Bytes]) -> Reply {
        let sizes = request.iter().map(|argument| argument.len().max(ARGUMENT_BYTES_MIN));
        self.bytes += sizes.sum::<usize>();
        if self.bytes > BYTES_MAX {
            self.has_error = true;
            return Reply::Error(format!(
                "ERR a transaction must be at most {BYTES_MAX} bytes long"
            ));
        }
        if let Err(error_reply) = check(request) {
            self.has_error = true;
            return error_reply;
        }

        // A slice would retain the connection's whole input buffer.
        let copy = request.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
        self.requests.push(copy);
        Reply::Status("QUEUED".into())
    }
}

/// Checks that a command can be queued in a transaction.
fn check(request: &[Bytes]) -> Result<(), Reply> {
    if let Some(arity_check) = table::check(request).or_else(|| eval::check(request)) {
        return arity_check;
    }

    // Only the kind of the command matters here, so `echo` needs no clock.
    let is_unwatch = request.first().is_some_and(|name| is(name, "UNWATCH"));
    if is_unwatch || connection_commands::echo(request, None).is_some() {
        return Ok(());
    }

    if connection_commands::is_known(request) {
        let name = String::from_utf8_lossy(&request[0]).to_lowercase();
        return Err(Reply::Error(format!("ERR '{name}' is not supported inside a transaction")));
    }
    Err(error::unknown(request))
}

/// Handles EXEC, WATCH and UNWATCH. Returns `None` for other commands.
pub(crate) async fn handle(session: &mut Session, request: &[Bytes]) -> Option<CommandResult> {
    let (name, keys) = request.split_first()?;
    if is(name, "WATCH") {
        Some(watch(session, name, keys).await)
    } else if is(name, "UNWATCH") {
        session.transaction = Transaction::default();
        Some(Ok(Reply::ok()))
    } else if is(name, "EXEC") {
        Some(exec(session).await)
    } else {
        None
    }
}

/// Runs the queued commands, and ends the transaction whatever their result is.
async fn exec(session: &mut Session) -> CommandResult {
    let Transaction { queue, watched, grants_of_missing, has_failed_watch } =
        std::mem::take(&mut session.transaction);

    if has_failed_watch {
        return Ok(Reply::NilArray);
    }
    if let Some(mut grants) = grants_of_missing {
        // A key that is set and deleted after this point has influenced none of the client's reads.
        Box::pin(session.shared.service.prepare_fresh_read(&session.request)).await?;
        if !matches!(grants.read(), FoundEvents::Nothing) {
            return Ok(Reply::NilArray);
        }
    }

    let quota = rate_quota::count_program(session);

    // The watched keys are read with the others, so that the commit checks them too.
    let mut names: BTreeSet<LockName> = watched.keys().cloned().collect();
    let mut commands = Vec::new();
    for request in queue.unwrap_or_default().requests {
        // A transaction can have a hundred thousand commands, so let other tasks run in between.
        tokio::task::consume_budget().await;
        let command = prepare_command(session, &request).await;
        names.extend(command.names(&session.context()));
        commands.push(command);
    }

    let run = move |attempt: &mut Attempt<'_>| {
        // As in Redis, a changed watched key cancels the transaction, with a nil reply.
        for (name, watched_view) in &watched {
            if !is_unchanged(watched_view, attempt.overlay.view(name)?) {
                return Ok(Reply::NilArray);
            }
        }
        run_all(&commands, attempt)
    };
    program::run(session, ProgramKind::Transaction, names, quota, run).await
}

/// Runs the queued commands of a transaction once, within the limits of this attempt.
fn run_all(commands: &[QueuedCommand], attempt: &mut Attempt<'_>) -> Result<Reply, Interruption> {
    // `Limits::FULL` is meant for one script, but a transaction can contain many, so it gets
    // `CPU_TIME_MAX`. The limits are smaller for a quick first attempt, which is then repeated, and
    // for a caller that is over its quota, which gets the quota error. The client therefore sees
    // the error below only for `CPU_TIME_MAX`.
    let limits = attempt.limits;
    let cpu_time_max = if limits == Limits::FULL { CPU_TIME_MAX } else { limits.cpu_time };
    let mut timer = CpuTimer::start(cpu_time_max);

    let mut replies = Vec::new();
    let mut reply_bytes = 0;
    for command in commands {
        if timer.has_expired() {
            let message = format!("ERR transaction aborted after {CPU_TIME_MAX:?} of CPU time");
            return Err(Interruption::Aborted(Abort::OverLimit(Reply::Error(message))));
        }

        // As in Redis, an error reply of one command does not stop the others.
        let reply = command.run(attempt)?;
        // The client expects no partial result, so the whole transaction writes nothing.
        if matches!(reply, Reply::Rejected(_)) {
            return Err(Interruption::Aborted(Abort::Rejected(reply)));
        }

        // All replies are buffered until the commit, so their total size is limited.
        reply_bytes += reply.size_bytes();
        if let Err(too_large) = check_size(reply_bytes) {
            return Err(Interruption::Aborted(Abort::OverLimit(too_large)));
        }
        replies.push(reply);
    }
    Ok(Reply::Array(replies))
}

/// Handles WATCH: records the current state of the keys, which EXEC compares with theirs.
async fn watch(session: &mut Session, name: &[u8], keys: &[Bytes]) -> CommandResult {
    if keys.is_empty() {
        return Err(wrong_arity(name));
    }

    // `WATCHED_MAX` is one more key than a transaction can check. With that many, EXEC fails
    // anyway, so the others are neither read nor recorded.
    let distinct: BTreeSet<LockName> = session.context().names(keys)?.into_iter().collect();
    let names = distinct.into_iter().take(WATCHED_MAX).collect();
    let service = &session.shared.service;
    let snapshot = service.read_keys(&session.request, names).await?;

    // On a lagging follower, an earlier grant of a missing key would count as a change.
    if snapshot.views.values().any(|view| *view == KeyView::Free) {
        service.catch_up_after_leader_read(&session.request).await?;
    }

    let Transaction { watched, grants_of_missing, has_failed_watch, .. } = &mut session.transaction;
    for (name, view) in snapshot.views {
        // If a key is watched twice, the first recorded state applies.
        if watched.len() == WATCHED_MAX || watched.contains_key(&name) {
            continue;
        }
        if view == KeyView::Free {
            let grants =
                grants_of_missing.get_or_insert_with(|| service.recent().cursor_from_now());
            grants.add_interest(Interest::new(InterestKind::GrantsOf, name.as_str()));
            // The cursor misses a grant since the read.
            *has_failed_watch |= service.local_key(&name) != KeyView::Free;
        }
        watched.insert(name, view);
    }
    Ok(Reply::ok())
}

/// Returns true if the two reads show the same write of a key, or both show none.
fn is_unchanged(old: &KeyView, new: &KeyView) -> bool {
    match (old, new) {
        (KeyView::Free, KeyView::Free) => true,
        (
            KeyView::Held { token: old_token, version: old_version, .. },
            KeyView::Held { token: new_token, version: new_version, .. },
        ) => old_token == new_token && old_version == new_version,
        // A lock of another protocol has no version, so only its holders are compared. A read
        // of many keys lists fewer of them, so the two lists can differ in length.
        (KeyView::Other(old), KeyView::Other(new)) => {
            let mut pairs = old.holders.iter().zip(&new.holders);
            old.holder_count == new.holder_count && pairs.all(|(old, new)| old.token == new.token)
        }
        _ => false,
    }
}

/// Parses a queued command. An invalid one becomes its error reply, and does not stop the others.
async fn prepare_command(session: &Session, request: &[Bytes]) -> QueuedCommand {
    if let Some(plan) = table::plan(&session.context(), request) {
        return plan.map_or_else(QueuedCommand::Reply, QueuedCommand::Plan);
    }
    if let Some(eval) = eval::prepare(session, request).await {
        return eval.map_or_else(QueuedCommand::Reply, QueuedCommand::Script);
    }

    // `check` has allowed only PING, ECHO, TIME and UNWATCH. The last has no effect here.
    let reply = connection_commands::echo(request, session.context().wall_ms);
    QueuedCommand::Reply(reply.unwrap_or_else(Reply::ok))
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
