//! At the leader: transactions that were computed from a state of their locks. [`turns`](super::turns) says why they
//! take turns.

use std::collections::BTreeSet;

use oarlock_core::command::{Change, Command, Transact};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection, StepDone};

use crate::call::{Reply, ReplyBody};
use crate::error::ServiceError;
use crate::leader::LeaderService;
use crate::leader::turns::Turn;
use crate::replicator::Replicator;

impl<R: Replicator> LeaderService<R> {
    /// Proposes a transaction if its locks are as it expects. If not, the caller keeps the turn and gets the state. A
    /// transaction that changes nothing is no log entry, but a read (P6).
    pub(super) async fn execute_in_turn(
        &self,
        credential_id: Option<&str>,
        turn: Option<u64>,
        command: &Command,
    ) -> Result<Reply, ServiceError> {
        let transact = match command {
            Command::Transact(transact) => transact,
            Command::TransactAs(bound) => &bound.transact,
            _ => return self.execute_within_quota(credential_id, command).await,
        };
        let names: BTreeSet<&LockName> = transact.steps.iter().map(|step| &step.name).collect();
        let kept = turn.and_then(|id| self.turns.resume(id)).filter(|turn| turn.is_at(&names));
        let turn = match kept {
            Some(turn) => turn,
            None => self.turns.enter(names).await,
        };
        let only_reads = only_reads(transact);
        if only_reads {
            self.replicator.read_barrier().await?;
        }
        if self.replicator.with_machine(|machine| machine.meets(transact)) {
            if only_reads {
                let done = Outcome::Transacted(vec![StepDone::Unchanged; transact.steps.len()]);
                let now = self.replicator.lease_now();
                return Ok(Reply { now, body: ReplyBody::Outcome(done) });
            }
            let reply = self.execute_within_quota(credential_id, command).await?;
            let has_changed = matches!(
                reply.body,
                ReplyBody::Outcome(Outcome::Rejected(Rejection::Unexpected { .. }))
            );
            if !has_changed {
                return Ok(reply);
            }
        }
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| machine.keys_of(transact, now));
        let id = self.turns.keep(turn);
        Ok(Reply { now, body: ReplyBody::Turn { id, views } })
    }

    /// The turn behind the clients that take turns at locks of these transactions now. `None` if there are none.
    pub(super) async fn turn_behind(&self, commands: &[Command]) -> Option<Turn> {
        let steps = commands.iter().flat_map(|command| match command {
            Command::Transact(transact) => transact.steps.as_slice(),
            _ => &[],
        });
        self.turns.enter_lines(steps.map(|step| &step.name)).await
    }
}

fn only_reads(transact: &Transact) -> bool {
    transact.messages.is_empty() && transact.steps.iter().all(|step| step.change == Change::Nothing)
}
