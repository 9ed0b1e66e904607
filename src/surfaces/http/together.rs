//! Commands of requests that arrived together, on their way to the leader as one call.
//!
//! ```text
//!  request A ─ propose ─┐                                      ┌─> outcome A
//!  request B ─ propose ─┼─> take -> one call -> one log entry ─┤
//!  request C ─ propose ─┘                                      └─> error: C proposes its command alone
//! ```
//! Only commands that may be repeated travel so.

use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::{Command, LEVEL_OF_NAMED_HOLDERS};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::Service;
use oarlock_service::ask;
use oarlock_service::call::{Call, Reply, ReplyBody};
use oarlock_service::descriptor::{Descriptor, Retry};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;
use tokio::sync::oneshot;

/// Maximum number of commands in one call. The refusal of each may name ten holders with their metadata, and all fit into a
/// frame between nodes.
const TOGETHER_MAX: usize = 64;

type Answer = Result<Reply, ServiceError>;

/// A command, and the request that waits for its outcome.
pub(super) struct Gathered {
    request: Request,
    command: Command,
    answer: oneshot::Sender<Answer>,
}

/// The commands of one connection that were not sent yet, all of one caller.
#[derive(Default)]
pub(super) struct Together(Mutex<Vec<Gathered>>);

impl Together {
    /// Proposes a command with those of other requests. `None` if it has to go alone.
    pub(super) async fn propose(&self, request: &Request, call: &Call) -> Option<Answer> {
        let Call::Propose(command) = call else { return None };
        let (answer, answered) = oneshot::channel();
        {
            let mut gathered = self.gathered();
            let is_of_another = gathered
                .first()
                .is_some_and(|first| !first.request.caller.is_same(&request.caller));
            let may_be_repeated = Descriptor::of(command).retry == Retry::Repeat;
            // The leader checks more of these commands than it does for a batch.
            let is_of_level_6 = call.level_of_feature() >= Some(LEVEL_OF_NAMED_HOLDERS);
            if is_of_another || !may_be_repeated || is_of_level_6 {
                return None;
            }
            gathered.push(Gathered { request: request.clone(), command: command.clone(), answer });
        }
        Some(answered.await.unwrap_or_else(|_| Err(ServiceError::unknown("the connection ends"))))
    }

    /// The oldest commands that were not taken yet, for one call.
    pub(super) fn take(&self) -> Vec<Gathered> {
        let mut gathered = self.gathered();
        let count = gathered.len().min(TOGETHER_MAX);
        let rest = gathered.split_off(count);
        std::mem::replace(&mut *gathered, rest)
    }

    fn gathered(&self) -> MutexGuard<'_, Vec<Gathered>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Proposes commands as one call, and gives each request its outcome.
pub(super) async fn propose_all<R: Replicator>(service: &Service<R>, gathered: Vec<Gathered>) {
    let Some(request) = gathered.first().map(|it| it.request.clone()) else { return };
    let (commands, senders): (Vec<_>, Vec<_>) =
        gathered.into_iter().map(|it| (it.command, it.answer)).unzip();
    let (now, results) = match service.ask(&request, ask::outcomes(commands)).await {
        Ok(Reply { now, body }) => (now, body),
        Err(error) => (LeaseTime::default(), vec![Err(error); senders.len()]),
    };
    for (sender, result) in senders.into_iter().zip(results) {
        // The connection may have ended.
        let _ = sender.send(result.and_then(|outcome| alive(outcome, now)));
    }
}

/// The answer with that outcome, unless it is a grant that has expired by now.
fn alive(outcome: Outcome, now: LeaseTime) -> Answer {
    if let Outcome::Granted(grant) = &outcome
        && grant.deadline.is_some_and(|at| at <= now)
    {
        return Err(ServiceError::unknown("the grant has expired"));
    }
    Ok(Reply { now, body: ReplyBody::Outcome(outcome) })
}
