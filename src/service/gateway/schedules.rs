//! Creates, removes and lists scheduled freezes.

use oarlock_core::ids::{LockName, Metadata, Owner, RequestId};

use crate::Service;
use crate::access::caller::Caller;
use crate::read::queries::{record, wait_until_applied};
use crate::replicator::Replicator;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ScheduleError, ScheduleRequest, ScheduleResponse, Secret};
use crate::rpc::typed;
use crate::schedule::scheduled_freeze::{Schedule, ScheduleStatus, ScheduledFreeze};
use crate::schedule::{all_plans, key_of, status};

impl<R: Replicator> Service<R> {
    /// Creates a scheduled freeze and returns it as stored. If it replaces another scheduled
    /// freeze, it takes over that id.
    pub async fn plan_freeze(
        &self,
        request: &RequestContext,
        mut plan: ScheduledFreeze,
    ) -> Result<Result<ScheduledFreeze, ScheduleError>, ServiceError> {
        let text = serde_json::to_string(&plan).unwrap_or_default();
        let covers = plan.covers.clone();
        let make = match plan.holder() {
            Some(_) => ScheduleRequest::CreateNamed { covers, plan: text },
            None => ScheduleRequest::Create { covers, plan: text },
        };
        if let ScheduleResponse::Rejected(error) =
            self.send(request, typed::plans(make)).await?.body
        {
            return Ok(Err(error));
        }
        plan.maker = self.access.name_of(request.caller.id().as_deref());
        let is_made =
            |it: &ScheduledFreeze| it.id == plan.id || plan.replaces(it) && plan.is_equivalent(it);
        let stored = || all_plans(self.replicator.as_ref()).into_iter().find(is_made);
        wait_until_applied(|| stored().is_some()).await;
        match stored() {
            Some(stored) => Ok(Ok(stored)),
            None if plan.holder().is_none() => Ok(Ok(plan)),
            None => Err(ServiceError::unknown(
                "the freeze was scheduled, but this node does not have its ID yet",
            )),
        }
    }

    /// Removes a scheduled freeze and lifts its active freeze. Returns false if it does not exist.
    pub async fn remove_plan(
        &self,
        request: &RequestContext,
        id: &str,
    ) -> Result<bool, ServiceError> {
        let response = self
            .send(request, typed::plans(ScheduleRequest::Remove { id: id.to_owned() }))
            .await?
            .body;
        let existed = response == ScheduleResponse::Removed { existed: true };
        if existed {
            let key = key_of(id);
            wait_until_applied(|| record(self.replicator.as_ref(), &key).is_none()).await;
        }
        Ok(existed)
    }

    /// Builds a scheduled freeze with a new secret. Its id is derived from the request id, if there
    /// is one, so that a retry does not create a duplicate.
    pub fn new_plan(
        &self,
        request_id: Option<RequestId>,
        covers: LockName,
        owner: Owner,
        metadata: Metadata,
        except: Vec<LockName>,
        when: Schedule,
    ) -> ScheduledFreeze {
        let request_id = request_id.unwrap_or_else(|| RequestId((self.ids)()));
        let id = format!("{:08x}", request_id.digest());
        let secret = Secret((self.ids)());
        ScheduledFreeze {
            id,
            covers,
            owner,
            metadata,
            except,
            when,
            secret,
            maker: None,
            last: None,
            replaced: Vec::new(),
        }
    }

    /// Returns this node's wall clock in milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        self.replicator.wall_ms()
    }

    /// Returns the scheduled freezes that the caller may see, each with its status, and the wall
    /// clock time at which they were evaluated. Reads the local state.
    pub fn plans(&self, caller: &Caller) -> (Vec<(ScheduledFreeze, ScheduleStatus)>, u64) {
        let now_ms = self.replicator.wall_ms();
        let mut plans = all_plans(self.replicator.as_ref());
        plans.retain(|plan| self.access.can_see_freeze(caller, &plan.covers));
        for plan in &mut plans {
            plan.except.retain(|except| self.access.can_see_freeze(caller, except));
        }
        let plans = plans.into_iter().map(|plan| {
            let status = status(self.replicator.as_ref(), &plan, now_ms);
            (plan, status)
        });
        (plans.collect(), now_ms)
    }
}
