//! The checks that every command of a client passes before the leader proposes it.
//!
//! A command arrives alone, in a batch, or as a transaction under latches. If each of these paths
//! had its own checks, a client could avoid one by choosing the path. All of them therefore call
//! [`LeaderService::admit`], which has three steps:
//!
//! 1. Authorization. The request was authorized for the locks that it names. This step covers the
//!    locks that only the state knows: those of a lease, a session or a named holder. It also checks
//!    that a release of kept leases is for the caller's own identity, and that no override bypasses
//!    the freeze of a restore.
//! 2. The feature level. A command that the cluster does not support fails with `NotUpgraded`. The
//!    batcher protects the log too, but rejects a whole batch.
//! 3. Charging. The command gets the account of its caller, and must fit into the quotas.

use std::borrow::Cow;

use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::Outcome;

use crate::leader::LeaderService;
use crate::leader::quota::{Grouping, Payer, Receipt};
use crate::restore::{is_frozen_by_restore, is_override};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};

/// The leader's decision about a command whose checks have not failed with an error.
pub(super) enum Admission<'a> {
    /// The command is ready to be proposed. It is a copy only if it is charged to a payer, who
    /// settles the receipt after the command is applied.
    Admitted { command: Cow<'a, Command>, receipt: Receipt },
    /// The leader rejects the command as the state machine would, but without a log entry.
    Rejected(Outcome),
}

impl LeaderService {
    /// Authorizes a command, checks its feature level, and charges it to `payer`.
    ///
    /// `Admission::Rejected` is for a rejection that the state machine could also make, and that
    /// the client receives as a regular outcome.
    pub(super) fn admit<'a>(
        &self,
        credential_id: Option<&str>,
        payer: Option<&Payer>,
        command: &'a Command,
        grouping: Grouping,
    ) -> Result<Admission<'a>, ServiceError> {
        self.access.permit_locks_of_command(credential_id, command)?;

        if let Operation::ReleaseKept(release) = &command.operation
            && release.identity != self.account_of(credential_id)
        {
            return Err(ServiceError::Forbidden(
                "permission denied: only the identity that kept a lock can release it by name"
                    .to_owned(),
            ));
        }

        // That freeze exists from the cluster's first entry, so no command can overtake it.
        if let Operation::Acquire(acquire) = &command.operation
            && is_override(acquire)
            && self.replicator.with_machine(is_frozen_by_restore)
        {
            return Err(ServiceError::Forbidden(
                "this cluster was restored, and no override bypasses that freeze; an operator must \
                 run `oarlock thaw --restore`"
                    .to_owned(),
            ));
        }

        if !self.replicator.writes_level(command.level()) {
            return Err(ServiceError::NotUpgraded);
        }

        // Part of the capacity for freezes is reserved for operators and schedules. That also
        // applies to callers that are not charged.
        if let Some(rejection) = self.check_freeze_reserve(credential_id, command) {
            return Ok(Admission::Rejected(rejection));
        }
        let (command, receipt) = match payer {
            Some(payer) => {
                let (charged, receipt) = self.charge(payer, command, grouping)?;
                (Cow::Owned(charged), receipt)
            }
            None => (Cow::Borrowed(command), Receipt::default()),
        };
        self.start_tokens();
        Ok(Admission::Admitted { command, receipt })
    }

    /// Step 5, admit: executes a single command if it passes the leader's checks.
    pub(super) async fn admit_and_execute(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        // Boxed, so that the charged copy does not enlarge the future of every command.
        if let Some(payer) = self.payer(credential_id) {
            return Box::pin(self.execute_charged(credential_id, payer, command)).await;
        }

        if let Admission::Rejected(rejection) =
            self.admit(credential_id, None, command, Grouping::Single)?
        {
            return Ok(self.reject(rejection));
        }
        self.execute(command).await
    }

    async fn execute_charged(
        &self,
        credential_id: Option<&str>,
        payer: Payer,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        let (charged, receipt) =
            match self.admit(credential_id, Some(&payer), command, Grouping::Single)? {
                Admission::Admitted { command, receipt } => (command, receipt),
                Admission::Rejected(rejection) => return Ok(self.reject(rejection)),
            };

        let mut response = self.execute(&charged).await?;

        if let ResponseBody::Outcome(outcome) = response.body {
            response.body = ResponseBody::Outcome(self.settle(&payer, command, receipt, outcome)?);
        }
        Ok(response)
    }

    /// Counts a rejection that is not the outcome of a proposal, and returns it as a response.
    pub(super) fn reject(&self, rejection: Outcome) -> RpcResponse {
        self.observer.outcome(&rejection);
        self.response(ResponseBody::Outcome(rejection))
    }
}
