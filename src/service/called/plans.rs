//! Makes, removes and lists planned freezes.

use oarlock_core::ids::{LockName, Metadata, Owner, RequestId};

use crate::call::{PlansCall, PlansRefusal, PlansReply, Secret};
use crate::caller::Caller;
use crate::error::ServiceError;
use crate::plans::plan::{Plan, Standing, When};
use crate::plans::{all_plans, key_of, standing};
use crate::queries::{applied_here, record};
use crate::replicator::Replicator;
use crate::request::Request;
use crate::{Service, ask};

/// An odd number whose product depends on all digits of the other factor in its upper ones.
const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

impl<R: Replicator> Service<R> {
    /// Plans a freeze.
    pub async fn plan_freeze(
        &self,
        request: &Request,
        plan: Plan,
    ) -> Result<Result<(), PlansRefusal>, ServiceError> {
        let key = key_of(&plan.id);
        let text = serde_json::to_string(&plan).unwrap_or_default();
        let make = PlansCall::Make { covers: plan.covers, plan: text };
        let answer = self.ask(request, ask::plans(make)).await?.body;
        if answer == PlansReply::Made {
            applied_here(|| record(self.replicator.as_ref(), &key).is_some()).await;
        }
        Ok(if let PlansReply::Refused(refusal) = answer { Err(refusal) } else { Ok(()) })
    }

    /// Removes a plan, and lifts its freeze. Returns false if there is none.
    pub async fn remove_plan(&self, request: &Request, id: &str) -> Result<bool, ServiceError> {
        let answer =
            self.ask(request, ask::plans(PlansCall::Remove { id: id.to_owned() })).await?.body;
        let existed = answer == PlansReply::Removed { existed: true };
        if existed {
            let key = key_of(id);
            applied_here(|| record(self.replicator.as_ref(), &key).is_none()).await;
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
        when: When,
    ) -> Plan {
        let seed = request_id.map_or_else(|| (self.ids)(), |id| id.0);
        // UUIDs that one machine makes may share digits, so the id mixes all of them.
        let id = format!("{:08x}", seed.wrapping_mul(MIX) >> 96);
        let secret = Secret((self.ids)());
        Plan { id, covers, owner, metadata, except, when, secret, maker: None, last: None }
    }

    /// The wall clock of this node in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.replicator.wall_ms()
    }

    /// The plans that concern locks which the caller may take or see, with how they stand, as this node knows them, and the
    /// time by its clock.
    pub fn plans(&self, caller: &Caller) -> (Vec<(Plan, Standing)>, u64) {
        let now_ms = self.replicator.wall_ms();
        let mut plans = all_plans(self.replicator.as_ref());
        plans.retain(|plan| self.access.may_know_of(caller, &plan.covers));
        for plan in &mut plans {
            plan.except.retain(|except| self.access.may_know_of(caller, except));
        }
        let plans = plans.into_iter().map(|plan| {
            let standing = standing(self.replicator.as_ref(), &plan, now_ms);
            (plan, standing)
        });
        (plans.collect(), now_ms)
    }
}
