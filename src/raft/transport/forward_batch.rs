//! Commands of several clients on their way to the leader as one call.
//!
//! ```text
//!  client A ─ forward ─┐                                    ┌─> outcome of A
//!  client B ─ forward ─┼─> after one turn of other tasks ──>┼─> outcome of B
//!  client C ─ forward ─┘   one call with all of them        └─> C has to be forwarded alone
//! ```
//! A call costs both nodes more than a command in it, so with many clients a follower forwards for less. A command that
//! finds no others leaves at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use oarlock_core::command::Command;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::call::{Call, Reply, ReplyBody};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::ForwardError;
use oarlock_storage::mutex::lock;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::transport::link::Link;
use crate::transport::wire::Request;

/// Maximum number of commands in one call. The refusal of each may name ten holders with their
/// metadata, and all fit into a frame.
const TOGETHER_MAX: usize = 64;

type Forwarded = Result<Reply, ForwardError>;

/// A command, the credential of its client, and who waits for the outcome. An error returns a command that has to be
/// forwarded alone.
struct Part {
    by: Option<String>,
    command: Command,
    answer: oneshot::Sender<Result<Forwarded, Command>>,
}

/// The commands for one peer that were not sent yet.
#[derive(Default)]
pub(super) struct Bundle(Mutex<Vec<Part>>);

/// Whether a command may travel with others: it is frequent, and it never waits at the leader.
pub(super) fn takes(command: &Command) -> bool {
    match command {
        Command::Acquire(acquire) => acquire.wait.ms() == 0,
        Command::Renew { .. } | Command::RenewSession { .. } | Command::Release { .. } => true,
        _ => false,
    }
}

impl Bundle {
    /// Forwards a command with those of other clients. An error returns one that has to be forwarded alone.
    pub(super) async fn forward(
        &self,
        link: &Arc<Link>,
        by: Option<String>,
        command: Command,
    ) -> Result<Forwarded, Command> {
        let (answer, answered) = oneshot::channel();
        lock(&self.0).push(Part { by, command, answer });
        yield_now().await;
        // The first caller to come back sends all commands. Should it be dropped before, the next one does.
        let mut parts = std::mem::take(&mut *lock(&self.0));
        if parts.len() == 1
            && let Some(alone) = parts.pop()
        {
            let _ = alone.answer.send(Err(alone.command));
        }
        while !parts.is_empty() {
            let rest = parts.split_off(parts.len().min(TOGETHER_MAX));
            tokio::spawn(send(Arc::clone(link), std::mem::replace(&mut parts, rest)));
        }
        let ended = |_| Ok(Err(ForwardError::Broken("this node is stopping".to_owned())));
        answered.await.unwrap_or_else(ended)
    }
}

async fn send(link: Arc<Link>, parts: Vec<Part>) {
    // Connecting may take a while. The calls say why if it fails.
    let _ = link.connection().await;
    let mut by_client: BTreeMap<_, Vec<_>> = BTreeMap::new();
    // A client that hung up in the meantime gets no lock. What it gives back is sent all the same.
    let is_wanted =
        |it: &Part| !(it.answer.is_closed() && matches!(it.command, Command::Acquire(_)));
    for Part { by, command, answer } in parts.into_iter().filter(is_wanted) {
        by_client.entry(by).or_default().push((command, answer));
    }
    join_all(by_client.into_iter().map(|(by, parts)| {
        let (commands, mut answers): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
        let link = &link;
        // What clients give back is carried out without them.
        let may_cancel = commands.iter().all(|it| matches!(it, Command::Acquire(_)));
        async move {
            let request = Request::call(by, Call::ProposeAll(commands));
            let answer = tokio::select! {
                biased;
                answer = link.call(&request) => answer,
                // No client waits any more, so the call is cancelled.
                _ = join_all(answers.iter_mut().map(oneshot::Sender::closed)), if may_cancel => return,
            };
            let results = outcomes(answer, answers.len());
            let (Request::Call(call) | Request::CallAs(_, call)) = request else { return };
            let Call::ProposeAll(commands) = call else { return };
            for ((command, answer), result) in commands.into_iter().zip(answers).zip(results) {
                let _ = answer.send(result.ok_or(command));
            }
        }
    }))
    .await;
}

/// The answer to each command; `None` if it has to be forwarded alone.
fn outcomes(answer: Forwarded, count: usize) -> Vec<Option<Forwarded>> {
    match answer {
        Ok(Reply { now, body: ReplyBody::Outcomes(results) }) => {
            results.into_iter().map(|result| outcome(now, result)).collect()
        }
        // Perhaps not all of them are denied.
        Err(ForwardError::Remote(error)) if error.is_denial() => vec![None; count],
        Err(error) => vec![Some(Err(error)); count],
        Ok(_) => {
            let why = "the leader answered something else".to_owned();
            vec![Some(Err(ForwardError::Broken(why))); count]
        }
    }
}

/// A repeated request may stand in a queue, where it needs a call of its own.
fn outcome(now: LeaseTime, result: Result<Outcome, ServiceError>) -> Option<Forwarded> {
    match result {
        Ok(Outcome::Queued(_) | Outcome::QueuedMany(_)) => None,
        // The service then asks what became of the lease.
        Ok(Outcome::Granted(grant)) if grant.deadline.is_some_and(|at| at <= now) => {
            Some(Err(ForwardError::Broken("the grant has expired".to_owned())))
        }
        Ok(outcome) => Some(Ok(Reply { now, body: ReplyBody::Outcome(outcome) })),
        Err(error) => Some(Err(ForwardError::Remote(error))),
    }
}
