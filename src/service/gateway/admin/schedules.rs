//! Creates, removes and lists scheduled freezes.

use std::sync::Arc;

use oarlock_core::ids::{LockName, Metadata, Owner, RequestId};

use crate::Service;
use crate::access::caller::Caller;
use crate::read::queries::record;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ScheduleError, ScheduleRequest, ScheduleResponse, Secret};
use crate::rpc::typed;
use crate::schedule::cache::StoredSchedule;
use crate::schedule::key_of;
use crate::schedule::scheduled_freeze::{Schedule, ScheduleStatus, ScheduledFreeze};

impl Service {
    /// Creates a scheduled freeze and returns it as stored, with its status. If it replaces another
    /// scheduled freeze, it takes over that id.
    pub async fn plan_freeze(
        &self,
        context: &RequestContext,
        mut schedule: ScheduledFreeze,
    ) -> Result<Result<(ScheduledFreeze, ScheduleStatus), ScheduleError>, ServiceError> {
        // Serialization cannot fail.
        let plan = serde_json::to_string(&schedule).unwrap_or_default();
        let covers = schedule.covers.clone();
        // A schedule with a holder name can replace an earlier one. That needs a higher feature
        // level of the cluster, and so has its own request.
        let request = match schedule.holder() {
            Some(_) => ScheduleRequest::CreateNamed { covers, plan },
            None => ScheduleRequest::Create { covers, plan },
        };
        let response = self.send(context, typed::plans(request)).await?.body;
        if let ScheduleResponse::Rejected(error) = response {
            return Ok(Err(error));
        }

        // The response does not contain the stored schedule, so read it from the local state. The
        // lookup needs the creator, which the leader has set in the same way.
        schedule.maker = self.access.name_of(context.caller.id().as_deref());
        self.wait_until_applied(|| self.find_stored_schedule(&schedule).is_some()).await;
        if let Some(stored) = self.find_stored_schedule(&schedule) {
            let status = stored.status(self.replicator.as_ref(), self.wall_ms());
            return Ok(Ok((stored.plan.clone(), status)));
        }

        // This node lags behind. Only a schedule of a named holder can have taken over another id.
        // Any other has kept the id that it was sent with, and can be returned as it is.
        if schedule.holder().is_some() {
            return Err(ServiceError::unknown(
                "the freeze was scheduled, but this node does not have its ID yet",
            ));
        }
        Ok(Ok((schedule, ScheduleStatus::Pending)))
    }

    /// Finds a new schedule in the local state, under the id of the schedule that it has replaced,
    /// or under its own.
    fn find_stored_schedule(&self, schedule: &ScheduledFreeze) -> Option<Arc<StoredSchedule>> {
        let schedules = self.access.schedules();

        // Until this node has applied the replacement, it still has the previous version.
        if let Some(stored) = schedules.replaced_by(schedule)
            && schedule.is_equivalent(&stored.plan)
        {
            return Some(stored);
        }
        schedules.get(&schedule.id)
    }

    /// Removes a scheduled freeze and lifts its active freeze. Returns false if it does not exist.
    pub async fn remove_plan(
        &self,
        context: &RequestContext,
        id: &str,
    ) -> Result<bool, ServiceError> {
        let request = typed::plans(ScheduleRequest::Remove { id: id.to_owned() });
        let response = self.send(context, request).await?.body;
        let existed = response == ScheduleResponse::Removed { existed: true };

        // The client expects its next request to this node to see the change.
        if existed {
            let key = key_of(id);
            self.wait_until_applied(|| record(self.replicator.as_ref(), &key).is_none()).await;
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
        // The lease ids of the schedule's freezes are derived from the secret. The leader fills in
        // the creator, the last frozen window and the freezes of a replaced schedule later.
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

    /// Returns the scheduled freezes that the caller may see and whose frozen name is in scope,
    /// each with its status at `now_ms`. Reads the local state.
    pub fn plans(
        &self,
        caller: &Caller,
        is_in_scope: impl Fn(&LockName) -> bool,
        now_ms: u64,
    ) -> Vec<(ScheduledFreeze, ScheduleStatus)> {
        let schedules = self.access.schedules().all();
        let mut visible = Vec::new();
        for stored in schedules {
            let covers = &stored.plan.covers;
            if !is_in_scope(covers) || !self.access.can_see_freeze(caller, covers) {
                continue;
            }

            // The exceptions of a wide freeze can reveal the lock names of other teams.
            let mut schedule = stored.plan.clone();
            schedule.except.retain(|exception| self.access.can_see_freeze(caller, exception));
            visible.push((schedule, stored.status(self.replicator.as_ref(), now_ms)));
        }
        visible
    }

    /// Counts the scheduled freezes that should be active according to the local state, but are
    /// not.
    pub(crate) fn missing_freezes(&self) -> usize {
        let now_ms = self.wall_ms();
        let schedules = self.access.schedules().all();
        let statuses =
            schedules.iter().map(|stored| stored.status(self.replicator.as_ref(), now_ms));
        statuses.filter(|status| *status == ScheduleStatus::Missing).count()
    }
}
