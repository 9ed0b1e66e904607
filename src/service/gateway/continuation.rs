//! Applies the rules of `workload::continuation` to the requests of
//! an expired JWT. The leader does not see the JWT, so only the gateway node can do that.

use std::time::Duration;

use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::{LockName, Metadata, Payload, RequestId};
use oarlock_core::named::EditTarget;
use oarlock_core::query::KeyView;
use oarlock_core::time::LeaseTime;
use tokio::time::{Instant, timeout};

use crate::Service;
use crate::access::caller::Caller;
use crate::replicator::Replicator;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{Query, RpcRequest, RpcResponse};
use crate::workload::continuation::{Continuation, OwnKey, Verdict, clear_waits, redact};
use crate::workload::origin::{has_pod_uid, without_pod_uid};

/// The locks among which a protocol looks for the id that its client has presented.
#[derive(Debug, Clone, Copy)]
pub enum KeySearch<'a> {
    Name(&'a LockName),
    Prefix(&'a str),
}

impl<R: Replicator> Service<R> {
    /// Executes the request of a caller whose JWT can only continue running work.
    pub(super) async fn call_with_expired_jwt(
        &self,
        request: &RequestContext,
        call: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        let started = Instant::now();
        let allowed = self.continue_work(request, call).await?;
        let is_attach = matches!(
            allowed,
            RpcRequest::Propose(Command { operation: Operation::Attach { .. }, .. })
        );
        let time_left = deadline.saturating_sub(Instant::now() - started);
        let mut reply = self.call_with_deadline(request, allowed, time_left).await?;
        if is_attach {
            clear_waits(&mut reply.body);
        }
        if let Some(jwt) = request.caller.jwt() {
            redact(&jwt.origin, &mut reply.body);
        }
        Ok(reply)
    }

    /// Returns the request to send on behalf of the caller, or an error if its JWT is too old for it.
    /// The service does this for every request. A protocol needs to call it only if it must know the
    /// result before it sends the request.
    pub async fn continue_work(
        &self,
        request: &RequestContext,
        call: RpcRequest,
    ) -> Result<RpcRequest, ServiceError> {
        let caller = &request.caller;
        let Some(restriction) = caller.restriction() else { return Ok(call) };
        if self.verdict(caller, &call, self.replicator.lease_now()) == Verdict::Allow {
            return Ok(call);
        }
        // A stale state may lack the run's lease, or still show it after another run has the name.
        self.catch_up_within(request).await?;
        let now = self.lease_time_for(request, &call).await?;
        match self.verdict(caller, &call, now) {
            Verdict::Allow | Verdict::AllowNow => Ok(call),
            Verdict::Replace(operation) => Ok(RpcRequest::Propose((*operation).into())),
            Verdict::Reject => Err(restriction.into()),
        }
    }

    /// Rejects a read of the local state that the caller's JWT is too old for.
    pub(super) fn continue_stale_read(
        &self,
        caller: &Caller,
        call: &RpcRequest,
    ) -> Result<(), ServiceError> {
        match self.verdict(caller, call, self.replicator.lease_now()) {
            Verdict::Allow | Verdict::AllowNow => Ok(()),
            Verdict::Replace(_) | Verdict::Reject => caller.require_current(),
        }
    }

    /// Returns the context in which a request uses a lock that has no lease id, as those of Terraform
    /// and Tracker. `has_id` recognizes the payload of that lock.
    ///
    /// An expired JWT gets a context for the current grant of the lock if it has acquired that lock,
    /// and `None` if the named lock is free. Any other caller keeps its context.
    pub async fn continue_with_key(
        &self,
        request: &RequestContext,
        search: KeySearch<'_>,
        has_id: impl Fn(&Payload) -> bool,
    ) -> Result<Option<RequestContext>, ServiceError> {
        let caller = &request.caller;
        let Some((restriction, jwt)) = caller.restriction().zip(caller.jwt()) else {
            return Ok(Some(request.clone()));
        };
        self.catch_up_within(request).await?;
        let own_key = |(name, view): &(LockName, KeyView)| match view {
            KeyView::Held { payload, .. } if has_id(payload) => OwnKey::of(name, view, &jwt.origin),
            KeyView::Held { .. } | KeyView::Free | KeyView::Other(_) => None,
        };
        let key = match search {
            KeySearch::Name(name) => match self.local_key(name) {
                KeyView::Free => return Ok(None),
                view => own_key(&(name.clone(), view)),
            },
            KeySearch::Prefix(prefix) => {
                let mut after = None;
                loop {
                    let page = self.local_key_page(prefix, after.as_ref()).await?;
                    let found = page.keys.iter().find_map(own_key);
                    if found.is_some() || page.next.is_none() {
                        break found;
                    }
                    after = page.next;
                }
            }
        };
        let mut continued = request.clone();
        continued.caller = caller.with_key(key.ok_or(restriction)?);
        Ok(Some(continued))
    }

    /// Returns the metadata to record for a request: with or without the UID of a pod.
    ///
    /// A retry with other metadata counts as another request and is rejected, and a node of release
    /// 0.3.0 records no UID. A retry therefore follows its original, and a new request has the UID
    /// only if no such node could get its retry.
    pub fn recorded_metadata(&self, request_id: Option<RequestId>, metadata: Metadata) -> Metadata {
        if !has_pod_uid(&metadata) {
            return metadata;
        }
        let original =
            self.replicator.with_machine(|machine| machine.metadata_of_request(request_id?));
        let records_uid = match &original {
            Some(original) => has_pod_uid(original),
            None => !self.access.cluster_clock.has_older_voter(),
        };
        if records_uid { metadata } else { without_pod_uid(&metadata) }
    }

    /// Returns the lease time at which a request is judged. An edit states its end relative to the
    /// leader's lease clock, and that of a follower stands still between log entries.
    async fn lease_time_for(
        &self,
        request: &RequestContext,
        call: &RpcRequest,
    ) -> Result<LeaseTime, ServiceError> {
        if let RpcRequest::Propose(command) = call
            && let Operation::Edit(edit) = &command.operation
            && let EditTarget::Lease(lease_id) = edit.target
        {
            let read = RpcRequest::Read(Query::Lease(lease_id));
            let reply =
                Box::pin(self.call_with_deadline(request, read, request.deadline())).await?;
            return Ok(reply.now);
        }
        Ok(self.replicator.lease_now())
    }

    fn verdict(&self, caller: &Caller, call: &RpcRequest, now: LeaseTime) -> Verdict {
        let Some(jwt) = caller.restriction().and(caller.jwt()) else {
            return Verdict::Allow;
        };
        self.replicator.with_machine(|machine| {
            Continuation { origin: &jwt.origin, key: caller.key(), machine, now }.decide(call)
        })
    }

    /// Catches up with the leader, and waits for an election as long as any other request would.
    async fn catch_up_within(&self, request: &RequestContext) -> Result<(), ServiceError> {
        let attempts = async {
            while !self.catch_up().await {
                if self.is_draining() {
                    return Err(ServiceError::ShuttingDown);
                }
            }
            Ok(())
        };
        timeout(request.deadline(), attempts).await.unwrap_or(Err(ServiceError::NoLeader))
    }
}
