//! Applies the rules of `access::continuation` to the requests of an expired JWT. The leader does
//! not see the JWT, so only the gateway node can do that.

use std::time::Duration;

use oarlock_core::command::{Command, Operation};
use oarlock_core::ids::{LockName, Payload};
use oarlock_core::named::EditTarget;
use oarlock_core::query::KeyView;
use oarlock_core::time::LeaseTime;
use tokio::time::Instant;

use crate::Service;
use crate::access::caller::Caller;
use crate::access::continuation::{Continuation, OwnKey, Verdict, clear_waits, redact};
use crate::identity::workload::origin::Origin;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{Query, RpcRequest, RpcResponse};

/// The locks among which a protocol looks for the id that its client has presented.
#[derive(Debug, Clone, Copy)]
pub enum KeySearch<'a> {
    Name(&'a LockName),
    Prefix(&'a str),
}

impl Service {
    /// Executes the request of a caller whose JWT has expired. Such a JWT can only continue the
    /// running work of its own run, such as one CI job.
    pub(crate) async fn call_with_expired_jwt(
        &self,
        context: &RequestContext,
        request: RpcRequest,
        deadline: Duration,
    ) -> Result<RpcResponse, ServiceError> {
        // The decision may wait for this node to catch up, which counts towards the deadline.
        let started = Instant::now();
        let allowed_request = self.continue_work(context, request).await?;
        let is_attach = matches!(
            allowed_request,
            RpcRequest::Propose(Command { operation: Operation::Attach { .. }, .. })
        );

        let time_left = deadline.saturating_sub(Instant::now() - started);
        let mut response = self.call_with_deadline(context, allowed_request, time_left).await?;

        // An attach resumes a waiter that may be older than this request. Clients add the reported
        // wait to the time of their request, and would overestimate the lease deadline.
        if is_attach {
            clear_waits(&mut response.body);
        }

        // The JWT could use any lease whose id it learns, so the leases of other runs are removed.
        if let Some(jwt) = context.caller.jwt() {
            redact(&jwt.origin, &mut response.body);
        }
        Ok(response)
    }

    /// Returns the request to send on behalf of the caller, or an error if its JWT is too old for
    /// it. The service does this for every request. A protocol needs to call it only if it must
    /// know the result before it sends the request.
    pub async fn continue_work(
        &self,
        context: &RequestContext,
        request: RpcRequest,
    ) -> Result<RpcRequest, ServiceError> {
        let caller = &context.caller;
        let Some(restriction) = caller.restriction() else { return Ok(request) };

        // A request that is allowed in any state, such as a renewal by lease id, need not wait for
        // this node to catch up.
        if self.verdict(caller, &request, self.replicator.lease_now()) == Verdict::Allow {
            return Ok(request);
        }

        // The verdict depends on what the JWT's run holds. A stale state may lack the run's lease,
        // or still show it after another run has taken the name.
        self.catch_up_within(context).await?;

        let now = self.lease_time_for(context, &request).await?;
        match self.verdict(caller, &request, now) {
            Verdict::Allow | Verdict::AllowNow => Ok(request),
            // The state can still change, so the request is replaced by a form that is safe even
            // then, such as an attach instead of an acquire.
            Verdict::Replace(operation) => Ok(RpcRequest::Propose((*operation).into())),
            Verdict::Reject => Err(restriction.into()),
        }
    }

    /// Rejects a read of the local state that the caller's JWT is too old for.
    pub(crate) fn continue_stale_read(
        &self,
        caller: &Caller,
        request: &RpcRequest,
    ) -> Result<(), ServiceError> {
        match self.verdict(caller, request, self.replicator.lease_now()) {
            Verdict::Allow | Verdict::AllowNow => Ok(()),
            Verdict::Replace(_) | Verdict::Reject => caller.require_current(),
        }
    }

    /// Returns the context in which a request uses a lock whose client knows no lease id, as in the
    /// lock APIs of Terraform and of the deployment tool Tracker. These protocols store a lock id
    /// of their own in the payload. `has_id` tests whether a payload belongs to the client's lock.
    ///
    /// An expired JWT gets a context for the current grant of the lock if it has acquired that
    /// lock, and `None` if the lock of a `KeySearch::Name` is free. Otherwise it is rejected. Any
    /// other caller keeps its context.
    pub async fn continue_with_key(
        &self,
        context: &RequestContext,
        search: KeySearch<'_>,
        has_id: impl Fn(&Payload) -> bool,
    ) -> Result<Option<RequestContext>, ServiceError> {
        let caller = &context.caller;
        let Some(restriction) = caller.restriction() else { return Ok(Some(context.clone())) };
        let Some(jwt) = caller.jwt() else { return Ok(Some(context.clone())) };

        // A stale state may lack the grant, or still show it after another client has the lock.
        self.catch_up_within(context).await?;

        let own_key = match search {
            KeySearch::Name(name) => match self.local_key(name) {
                KeyView::Free => return Ok(None),
                view => match_own_key(name, &view, &jwt.origin, &has_id),
            },
            KeySearch::Prefix(prefix) => {
                let mut after = None;
                loop {
                    let page = self.local_key_page(prefix, after.as_ref()).await?;
                    let own_key = page
                        .keys
                        .iter()
                        .find_map(|(name, view)| match_own_key(name, view, &jwt.origin, &has_id));
                    if own_key.is_some() || page.next.is_none() {
                        break own_key;
                    }
                    after = page.next;
                }
            }
        };

        // Without a grant of its own, the JWT has no running work to continue.
        let Some(own_key) = own_key else { return Err(restriction.into()) };

        let mut context_with_key = context.clone();
        context_with_key.caller = caller.with_key(own_key);
        Ok(Some(context_with_key))
    }

    /// Returns the lease time at which a request is judged. An edit states its end relative to the
    /// leader's lease clock, and that of a follower stands still between log entries.
    async fn lease_time_for(
        &self,
        context: &RequestContext,
        request: &RpcRequest,
    ) -> Result<LeaseTime, ServiceError> {
        if let RpcRequest::Propose(command) = request
            && let Operation::Edit(edit) = &command.operation
            && let EditTarget::Lease(lease_id) = edit.target
        {
            // The read serves only to get the leader's lease time, which every response carries.
            let read = RpcRequest::Read(Query::Lease(lease_id));
            let response =
                Box::pin(self.call_with_deadline(context, read, context.deadline())).await?;
            return Ok(response.now);
        }

        Ok(self.replicator.lease_now())
    }

    /// Decides about a request in the local state. Only an expired JWT is subject to the rules.
    fn verdict(&self, caller: &Caller, request: &RpcRequest, now: LeaseTime) -> Verdict {
        if caller.restriction().is_none() {
            return Verdict::Allow;
        }
        let Some(jwt) = caller.jwt() else { return Verdict::Allow };

        self.replicator.with_machine(|machine| {
            Continuation { origin: &jwt.origin, key: caller.key(), machine, now }.decide(request)
        })
    }
}

/// Returns the grant of a lock if it has the presented id and was acquired with the same origin.
/// Other clients can see the id, so the id alone proves nothing.
fn match_own_key(
    name: &LockName,
    view: &KeyView,
    origin: &Origin,
    has_id: &impl Fn(&Payload) -> bool,
) -> Option<OwnKey> {
    match view {
        KeyView::Held { payload, .. } if has_id(payload) => OwnKey::of(name, view, origin),
        KeyView::Held { .. } | KeyView::Free | KeyView::Other(_) => None,
    }
}
