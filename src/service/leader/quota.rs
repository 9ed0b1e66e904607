//! Charges a command to its caller's account before executing it.

use oarlock_core::command::Command;

use crate::access::quota::{account_of, charged, within_quota};
use crate::leader::LeaderService;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};

impl<R: Replicator> LeaderService<R> {
    /// Step 5, quota: executes a command unless it would exceed the caller's quotas.
    pub(super) async fn execute_within_quota(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        if let Some(rejection) = self.check_freeze_reserve(credential_id, command) {
            self.observer.outcome(&rejection);
            return Ok(RpcResponse {
                now: self.replicator.lease_now(),
                body: ResponseBody::Outcome(rejection),
            });
        }
        let Some(account) = account_of(credential_id, &self.access) else {
            return self.execute(command).await;
        };
        // Boxed so that it does not enlarge the future of every command.
        Box::pin(async {
            // Reject before proposing, so that a client above its quota cannot fill the log with
            // retries.
            let charged = charged(command, account, self.replicator.as_ref())?;
            let mut reply = self.execute(&charged).await?;
            if let ResponseBody::Outcome(outcome) = reply.body {
                reply.body = ResponseBody::Outcome(within_quota(command, outcome)?);
            }
            Ok(reply)
        })
        .await
    }
}
