//! Executes force releases, which may take more than one command.
//!
//! One command ends a bounded number of grants, and a shared lock can have more holders than that.
//! The leader releases the remaining grants individually by fencing token. It only includes grants
//! that existed when the request arrived, so later holders are not affected.

use oarlock_core::command::{Command, ForceTarget, LEVEL_OF_NAMED_OPENING, Operation};
use oarlock_core::ids::{LockName, Token};
use oarlock_core::outcome::Outcome;

use crate::leader::LeaderService;
use crate::leader::admission::{Admission, Grouping};
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};

/// Number of grants released per batch of proposals.
const RELEASE_BATCH_SIZE: usize = 512;
/// Maximum size of the ended grants listed in a response. A peer message is limited to 16 MiB.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Encoded size of an ended grant, excluding the lock name.
const ENDED_BYTES: usize = 64;

impl<R: Replicator> LeaderService<R> {
    /// Executes a force release on the leader.
    pub(super) async fn force_release(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        // A force release creates nothing, so it has no payer.
        if let Admission::Rejected(rejection) =
            self.admit(credential_id, None, command, Grouping::Single)?
        {
            return Ok(self.reject(rejection));
        }

        let Operation::ForceRelease { name, target, reason, lock_delay } = &command.operation
        else {
            return self.execute(command).await;
        };
        if let ForceTarget::Waiter(_) = target {
            return self.execute(command).await;
        }
        let force = |target| {
            Command::from(Operation::ForceRelease {
                name: name.clone(),
                target,
                reason: reason.clone(),
                lock_delay: *lock_delay,
            })
        };
        if let ForceTarget::Token(token) = target {
            // Below this feature level, a release by token cannot end a lock-delay. Emulate it with
            // a read and a command, which is not atomic.
            let is_older = !self.replicator.writes_level(LEVEL_OF_NAMED_OPENING);
            let opens = is_older && lock_delay.is_some() && self.is_left_closed(name, *token);
            return self.execute(&force(if opens { ForceTarget::All } else { *target })).await;
        }
        let newest = self.tokens_of(name).pop();
        let mut reply = self.execute(command).await?;
        let ResponseBody::Outcome(Outcome::ForceReleased(ended)) = &mut reply.body else {
            return Ok(reply);
        };
        let reported_max = RESPONSE_BYTES_MAX / (name.as_str().len() + ENDED_BYTES);
        loop {
            let left = self.tokens_of(name).into_iter().filter(|token| Some(*token) <= newest);
            let commands: Vec<Command> = left
                .take(RELEASE_BATCH_SIZE)
                .map(|token| force(ForceTarget::Token(token)))
                .collect();
            if commands.is_empty() {
                return Ok(reply);
            }
            for result in self.propose_in_order(commands).await {
                let outcome = result.map_err(|error| ServiceError::unknown(&error.to_string()))?;
                if let Outcome::ForceReleased(others) = outcome {
                    let capacity = reported_max.saturating_sub(ended.len());
                    ended.extend(others.into_iter().take(capacity));
                }
            }
        }
    }

    /// Whether the grant with this token was the lock's last, and the lock has been unavailable
    /// since.
    fn is_left_closed(&self, name: &LockName, token: Token) -> bool {
        let lock = self.replicator.with_machine(|machine| machine.lock(name, 0, 0));
        lock.holder_count == 0 && lock.last_token == Some(token) && lock.closed_until.is_some()
    }

    /// Returns the fencing tokens of the lock's current grants, in ascending order.
    fn tokens_of(&self, name: &LockName) -> Vec<Token> {
        self.replicator.with_machine(|machine| machine.tokens_of(name))
    }
}
