//! Executes force releases, which may take more than one command.
//!
//! One command ends a bounded number of grants, and a shared lock can have more holders than that.
//! The leader releases the remaining grants individually by fencing token. It only includes grants
//! that existed when the request arrived, so later holders are not affected.

use oarlock_core::command::{Command, ForceTarget, Operation};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::Outcome;

use crate::leader::LeaderService;
use crate::leader::admission::Admission;
use crate::leader::quota::Grouping;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};

/// Number of grants released per batch of proposals.
const RELEASE_BATCH_SIZE: usize = 512;
/// Maximum size of the ended grants listed in a response. A peer message is limited to 16 MiB.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Encoded size of an ended grant, excluding the lock name.
const ENDED_BYTES: usize = 64;

impl LeaderService {
    /// Executes a force release on the leader.
    pub(super) async fn force_release(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        // A force release creates nothing, so it has no payer (`None`). Admission then leaves the
        // command unchanged, and only a rejection matters.
        if let Admission::Rejected(rejection) =
            self.admit(credential_id, None, command, Grouping::Single)?
        {
            return Ok(self.reject(rejection));
        }

        match &command.operation {
            Operation::ForceRelease { name, target: ForceTarget::All, .. } => {
                self.force_release_all(name, command).await
            }
            _ => self.execute(command).await,
        }
    }

    /// Ends all grants that a lock has now. One command ends only a bounded number, so the
    /// remaining holders of a shared lock are released by fencing token.
    async fn force_release_all(
        &self,
        name: &LockName,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        // Read before the first command, which may grant the lock to waiters that must keep it.
        let latest_token =
            self.replicator.with_machine(|machine| machine.tokens_of(name).next_back());
        let mut response = self.execute(command).await?;
        // A rejected command has ended nothing, and leaves nothing to continue.
        let ResponseBody::Outcome(Outcome::ForceReleased(ended)) = &mut response.body else {
            return Ok(response);
        };

        // All grants are ended, but the response lists only as many as fit into a peer message.
        let reported_max = RESPONSE_BYTES_MAX / (name.as_str().len() + ENDED_BYTES);
        loop {
            // A higher token was granted after the request arrived.
            let commands: Vec<Command> = self.replicator.with_machine(|machine| {
                let tokens =
                    machine.tokens_of(name).take_while(|token| Some(*token) <= latest_token);
                let batch = tokens.take(RELEASE_BATCH_SIZE);
                batch.map(|token| with_target(command, ForceTarget::Token(token))).collect()
            });
            if commands.is_empty() {
                return Ok(response);
            }

            // The state machine never rejects a release by token, so each round makes progress.
            for result in self.propose_in_order(commands).await {
                // The first command was applied, so no error may claim that nothing was.
                let outcome = result.map_err(|error| ServiceError::unknown(&error.to_string()))?;
                if let Outcome::ForceReleased(others) = outcome {
                    let capacity = reported_max.saturating_sub(ended.len());
                    ended.extend(others.into_iter().take(capacity));
                }
            }
        }
    }
}

/// Returns a copy of a force release that has another target.
fn with_target(force_release: &Command, new_target: ForceTarget) -> Command {
    let mut command = force_release.clone();
    if let Operation::ForceRelease { target, .. } = &mut command.operation {
        *target = new_target;
    }
    command
}
