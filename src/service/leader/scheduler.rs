//! Planned freezes, at the leader: it compares the plans with its clock, and makes an ordinary freeze when a window
//! begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oarlock_core::command::{Command, ForceTarget, RecordPrecondition};
use oarlock_core::ids::{LeaseId, LockName, Reason};
use oarlock_core::limits::RECORD_BYTES_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::LeaseView;
use tokio::time::sleep;

use crate::access::required_permissions::scope_of;
use crate::auth::route_actions;
use crate::leader::LeaderService;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    ResponseBody, RpcResponse, ScheduleError, ScheduleRequest, ScheduleResponse,
};
use crate::schedule::scheduled_freeze::{ScheduledFreeze, SchedulerStep};
use crate::schedule::{all_plans, is_held, key_of, read};
use crate::telemetry::labels;

/// Maximum number of plans in a cluster.
pub(super) const PLANS_MAX: usize = 100;
/// The limit for a caller without the right `force`. The remaining plans are kept for those who have it
/// and can remove plans.
const PLANS_WITHOUT_FORCE_MAX: usize = 80;

/// Longest time between two looks of the leader at the plans and its clock, which may have been set.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Pause after a change that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a freeze that was refused is not tried again.
const REJECTION_BACKOFF_MS: u64 = 60_000;
impl<R: Replicator> LeaderService<R> {
    /// Answers a call about plans, as leader.
    pub(super) async fn handle_schedule_request(
        &self,
        credential_id: Option<&str>,
        call: &ScheduleRequest,
    ) -> Result<RpcResponse, ServiceError> {
        let _guard = self.schedule_mutex.lock().await;
        self.replicator.read_barrier().await?;
        let reply = match call {
            ScheduleRequest::Create { covers, plan }
            | ScheduleRequest::CreateNamed { covers, plan } => {
                self.create_schedule(credential_id, covers, plan).await?
            }
            ScheduleRequest::Remove { id } => {
                let stored = self.record(&key_of(id)).as_ref().and_then(read);
                let plan = stored.filter(|plan| self.access.can_see_schedule(credential_id, plan));
                if let Some(plan) = &plan {
                    let by = self.access.permit_removal(credential_id, plan)?;
                    // First, so that a repeat after a lost answer finds the plan.
                    for lease_id in plan.lease_ids(self.replicator.wall_ms()) {
                        self.lift(lease_id, by.as_deref()).await?;
                    }
                    self.put(&key_of(id), None, RecordPrecondition::Anything).await?;
                    tracing::info!(
                        plan = id,
                        covers = plan.covers.as_str(),
                        "a planned freeze was removed"
                    );
                }
                ScheduleResponse::Removed { existed: plan.is_some() }
            }
        };
        Ok(RpcResponse { now: self.replicator.lease_now(), body: ResponseBody::Schedules(reply) })
    }

    async fn create_schedule(
        &self,
        credential_id: Option<&str>,
        covers: &LockName,
        text: &str,
    ) -> Result<ScheduleResponse, ServiceError> {
        // The caller has the right over what the call names.
        let plan =
            serde_json::from_str(text).ok().filter(|plan: &ScheduledFreeze| plan.covers == *covers);
        let Some(mut plan) = plan else {
            return Err(ServiceError::unknown("a node of another version asks for a plan"));
        };
        if let Some(why) = plan.unreadable() {
            return Ok(ScheduleResponse::Rejected(ScheduleError::Unreadable(why)));
        }
        plan.maker = self.access.name_of(credential_id);
        let plans = all_plans(self.replicator.as_ref());
        let former = plans.iter().find(|former| plan.replaces(former));
        if let Some(former) = former {
            if plan.is_equivalent(former) {
                // An earlier leader may have been lost halfway.
                self.activate(former, Some(former)).await?;
                return Ok(ScheduleResponse::Created);
            }
            let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
            plan = plan.replacing(former, self.replicator.wall_ms(), is_held);
        }
        let text = &serde_json::to_string(&plan).unwrap_or_default();
        let frozen = covers.of_freeze();
        let force = self.access.check_permission_by_id(
            credential_id,
            route_actions::FORCE,
            scope_of(&frozen),
        );
        let limit = if force.is_ok() { PLANS_MAX } else { PLANS_WITHOUT_FORCE_MAX };
        // A repeat after a lost answer finds its own plan.
        if former.is_none() && plans.iter().filter(|other| other.id != plan.id).count() >= limit {
            let limit = u64::try_from(limit).unwrap_or(u64::MAX);
            return Ok(ScheduleResponse::Rejected(ScheduleError::TooMany { limit }));
        }
        // The window that it will be in makes it longer.
        if text.len().saturating_add(100) > RECORD_BYTES_MAX {
            return Ok(ScheduleResponse::Rejected(ScheduleError::TooLarge));
        }
        let expected = if former.is_some() {
            RecordPrecondition::Anything
        } else {
            RecordPrecondition::Absent
        };
        if !self.put(&key_of(&plan.id), Some(text), expected).await? {
            let known = self.record(&key_of(&plan.id)).as_ref().and_then(read);
            if known.is_none_or(|known| !known.is_same_request(&plan)) {
                return Err(ServiceError::Overloaded(
                    "another plan has this id; ask again with another request id".to_owned(),
                ));
            }
        }
        self.plans_changed.notify_one();
        self.activate(&plan, former).await?;
        Ok(ScheduleResponse::Created)
    }

    /// Freezes the present window of a new plan before its caller gets the answer, and only then lifts the freeze of the plan
    /// that it replaces, so that there is no gap. If the freeze is refused, the former plan counts again.
    async fn activate(
        &self,
        plan: &ScheduledFreeze,
        former: Option<&ScheduledFreeze>,
    ) -> Result<(), ServiceError> {
        if let Some(why) = self.reconcile(&plan.id, self.replicator.wall_ms()).await? {
            let text = former.and_then(|former| serde_json::to_string(former).ok());
            self.put(&key_of(&plan.id), text.as_deref(), RecordPrecondition::Anything).await?;
            return Err(ServiceError::Overloaded(format!("the freeze cannot begin now ({why})")));
        }
        for lease_id in &plan.replaced {
            self.lift(*lease_id, None).await?;
        }
        Ok(())
    }

    /// Lifts a freeze. `by` names a caller that did not plan it and uses force; the history keeps the name.
    async fn lift(&self, lease_id: LeaseId, by: Option<&str>) -> Result<(), ServiceError> {
        let view = self.replicator.with_machine(|machine| machine.lease(lease_id));
        let LeaseView::Held(grant) = view else { return Ok(()) };
        let reason = by.and_then(|by| Reason::new(&format!("its plan was removed by {by}")).ok());
        let command = match reason {
            Some(reason) => Command::ForceRelease {
                name: grant.name,
                target: ForceTarget::Token(grant.token),
                reason,
                lock_delay: None,
            },
            None => Command::Release { lease_id },
        };
        self.replicator.propose(command).await?;
        Ok(())
    }

    /// Begins and ends planned freezes while this node leads. Never returns.
    pub(super) async fn run_scheduler(&self) {
        let mut rejected: BTreeMap<String, u64> = BTreeMap::new();
        let mut failed: BTreeSet<String> = BTreeSet::new();
        loop {
            let now_ms = self.replicator.wall_ms();
            rejected.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < REJECTION_BACKOFF_MS);
            let mut delay = POLL_INTERVAL;
            for plan in all_plans(self.replicator.as_ref()) {
                let next_ms = plan.next_change(now_ms).map(|at_ms| at_ms.saturating_sub(now_ms));
                delay = delay.min(next_ms.map_or(POLL_INTERVAL, Duration::from_millis));
                if rejected.contains_key(&plan.id) {
                    continue;
                }
                let guard = self.schedule_mutex.lock().await;
                let done = self.reconcile(&plan.id, now_ms).await;
                drop(guard);
                match done {
                    Ok(None) => {
                        failed.remove(&plan.id);
                    }
                    Ok(Some(why)) => {
                        let covers = plan.covers.as_str();
                        tracing::warn!(
                            plan = plan.id,
                            covers,
                            why,
                            "a planned freeze cannot begin"
                        );
                        rejected.insert(plan.id, now_ms);
                    }
                    // This node may have lost its majority for a moment, or have no room on its disk.
                    Err(error) => {
                        delay = delay.min(RETRY_DELAY);
                        if failed.insert(plan.id.clone()) {
                            tracing::warn!(plan = plan.id, %error, "a planned freeze has to wait");
                        }
                    }
                }
            }
            tokio::select! {
                () = sleep(delay) => {}
                () = self.plans_changed.notified() => {}
            }
        }
    }

    /// Does what a plan needs now, in the turn of the caller. Returns why its freeze is refused, if it is.
    async fn reconcile(&self, id: &str, now_ms: u64) -> Result<Option<&'static str>, ServiceError> {
        let key = key_of(id);
        // It may have changed while another call had the turn.
        let Some(record) = self.record(&key) else { return Ok(None) };
        let Some(plan) = read(&record) else { return Ok(None) };
        let expected = RecordPrecondition::At(record.revision);
        let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
        let (window, outdated) = match plan.step(now_ms, is_held) {
            None => return Ok(None),
            Some(SchedulerStep::Forget) => {
                return self.put(&key, None, expected).await.map(|_| None);
            }
            Some(SchedulerStep::Begin(window)) => (window, None),
            // The freeze of an earlier window outlives an outage, because lease time stands still. The present one begins
            // first, so that there is no gap.
            Some(SchedulerStep::End(ended)) => {
                match plan.step(now_ms, |id| id != ended && is_held(id)) {
                    Some(SchedulerStep::Begin(window)) => (window, Some(ended)),
                    Some(SchedulerStep::End(_) | SchedulerStep::Forget) | None => {
                        return self.lift(ended, None).await.map(|()| None);
                    }
                }
            }
        };
        if let Some(why) = plan.unreadable() {
            let covers = plan.covers.as_str();
            tracing::error!(
                plan = id,
                covers,
                why,
                "a planned freeze begins now, because this node cannot tell when"
            );
        }
        let Some(freeze) = plan.freeze(window, now_ms) else { return Ok(None) };
        match self.replicator.propose(freeze).await? {
            // An earlier leader has begun it, and it may be over.
            Outcome::Rejected(Rejection::RequestIdReused | Rejection::LeaseGone(_)) => {}
            Outcome::Rejected(rejection) => return Ok(Some(labels::rejection(&rejection))),
            _ => {}
        }
        if let Some(lease_id) = outdated {
            self.lift(lease_id, None).await?;
        }
        let text = serde_json::to_string(&plan.begun(window)).unwrap_or_default();
        self.put(&key, Some(&text), expected).await?;
        Ok(None)
    }
}
