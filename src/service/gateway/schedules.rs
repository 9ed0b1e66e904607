//! Makes, removes and lists planned freezes.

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

/// An odd number whose product depends on all digits of the other factor in its upper ones.
const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

impl<R: Replicator> Service<R> {
    /// Plans a freeze. Returns the plan as it is stored: one that replaces another has the id of that one.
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
                "the plan is made, but this node does not know its id yet",
            )),
        }
    }

    /// Removes a plan, and lifts its freeze. Returns false if there is none.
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

    /// A plan with a secret of its own. Its id comes from the request id, if there is one, so that a repeat makes no
    /// second plan.
    pub fn new_plan(
        &self,
        request_id: Option<RequestId>,
        covers: LockName,
        owner: Owner,
        metadata: Metadata,
        except: Vec<LockName>,
        when: Schedule,
    ) -> ScheduledFreeze {
        let seed = request_id.map_or_else(|| (self.ids)(), |id| id.0);
        // UUIDs that one machine makes may share digits, so the id mixes all of them.
        let id = format!("{:08x}", seed.wrapping_mul(MIX) >> 96);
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

    /// The wall clock of this node in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.replicator.wall_ms()
    }

    /// The plans that concern locks which the caller may take or see, with how they stand, as this node knows them, and the
    /// time by its clock.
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
