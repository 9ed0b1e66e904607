//! Stores scheduled freezes, and starts and ends their freezes according to the leader's wall
//! clock. [`schedule`](crate::schedule) explains the design.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use oarlock_core::command::{
    Command, ForceTarget, LEVEL_OF_ACCOUNTS, Operation, RecordPrecondition,
};
use oarlock_core::ids::{LeaseId, LockName, Reason};
use oarlock_core::limits::RECORD_BYTES_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::LeaseView;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::access::required_permissions::scope_of;
use crate::accounts::Resource;
use crate::auth::route_actions;
use crate::leader::LeaderService;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    ResponseBody, RpcResponse, ScheduleError, ScheduleRequest, ScheduleResponse,
};
use crate::schedule::scheduled_freeze::{ScheduledFreeze, SchedulerStep};
use crate::schedule::{is_held, key_of, read};
use crate::telemetry::labels;
use crate::usage::limits;

/// Maximum interval between evaluations of the schedules, in case the wall clock has jumped.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before a rejected freeze is proposed again.
const REJECTION_BACKOFF_MS: u64 = 60_000;

/// The ids of the schedules that were stored since the scheduler last ran. It evaluates only these,
/// so that a file of new schedules does not cost a pass over all schedules for each entry.
#[derive(Default)]
pub(super) struct ChangedSchedules {
    ids: Mutex<BTreeSet<String>>,
    added: Notify,
}

impl ChangedSchedules {
    fn add(&self, id: &str) {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner).insert(id.to_owned());
        self.added.notify_one();
    }

    /// Waits for a change, and returns all pending ids.
    async fn take(&self) -> BTreeSet<String> {
        self.added.notified().await;
        std::mem::take(&mut *self.ids.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The schedules whose last step has failed, by id.
#[derive(Default)]
struct FailedSteps {
    /// The wall clock time at which the state machine rejected the freeze.
    rejected: BTreeMap<String, u64>,
    /// The proposal failed, which has been logged.
    delayed: BTreeSet<String>,
}

impl<R: Replicator> LeaderService<R> {
    /// Executes a request to create or remove a scheduled freeze.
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
                    // Lift the freezes before deleting the record, so that a retry after a failure
                    // can still find them.
                    for lease_id in plan.lease_ids(self.replicator.wall_ms()) {
                        self.lift(lease_id, by.as_deref()).await?;
                    }
                    self.put(&key_of(id), None, RecordPrecondition::Anything).await?;
                    tracing::info!(
                        plan = id,
                        covers = plan.covers.as_str(),
                        "scheduled freeze removed"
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
        // The caller was authorized for `covers`, so the record must not freeze anything else.
        let plan =
            serde_json::from_str(text).ok().filter(|plan: &ScheduledFreeze| plan.covers == *covers);
        let Some(mut plan) = plan else {
            return Err(ServiceError::unknown(
                "cannot decode a scheduled freeze from a node of another release",
            ));
        };
        if let Some(why) = plan.unreadable() {
            return Ok(ScheduleResponse::Rejected(ScheduleError::Unreadable(why)));
        }
        plan.maker = self.access.name_of(credential_id);
        let replaced = self.access.schedules().replaced_by(&plan);
        let former = replaced.as_ref().map(|stored| &stored.plan);
        if let Some(former) = former {
            if plan.is_equivalent(former) {
                // A previous leader may have failed before it activated the schedule.
                self.activate(former, Some(former)).await?;
                return Ok(ScheduleResponse::Created);
            }
            let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
            plan = plan.replacing(former, self.replicator.wall_ms(), is_held);
        }
        let text = &serde_json::to_string(&plan).unwrap_or_default();
        // A replacement adds no schedule, and neither does a retry, which must succeed at the limit.
        let is_new = self.access.schedules().get(&plan.id).is_none();
        if is_new && let Some(error) = self.check_schedule_limits(credential_id, &plan)? {
            return Ok(ScheduleResponse::Rejected(error));
        }
        // Leave space for the last frozen window, which is added to the record later.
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
                    "another scheduled freeze has this ID; retry with a new request ID".to_owned(),
                ));
            }
        }
        self.changed_schedules.add(&plan.id);
        self.activate(&plan, former).await?;
        Ok(ScheduleResponse::Created)
    }

    /// Returns the rejection if the cluster is full, and fails if the identity has used its share.
    fn check_schedule_limits(
        &self,
        credential_id: Option<&str>,
        plan: &ScheduledFreeze,
    ) -> Result<Option<ScheduleError>, ServiceError> {
        let frozen = plan.covers.of_freeze();
        let force = self.access.check_permission_by_id(
            credential_id,
            route_actions::FORCE,
            scope_of(&frozen),
        );
        let count = self.access.schedules().count();
        let shared = limits::schedules(self.replicator.as_ref(), count, force.is_ok());
        if shared.is_full {
            return Ok(Some(ScheduleError::TooMany { limit: shared.limit }));
        }
        if let Some(identity) = credential_id.and_then(|id| self.access.identity(id))
            && self.replicator.writes_level(LEVEL_OF_ACCOUNTS)
        {
            let own = self.access.schedules().count_made_by(&identity.credential.name);
            identity.check(Resource::ScheduledFreezes, own as u64, 1, shared)?;
        }
        Ok(None)
    }

    /// Freezes the current window of a new schedule before the client gets its response.
    ///
    /// The freeze of the replaced schedule is lifted only afterwards, so that there is no gap. If
    /// the new freeze is rejected, the replaced schedule is restored.
    async fn activate(
        &self,
        plan: &ScheduledFreeze,
        former: Option<&ScheduledFreeze>,
    ) -> Result<(), ServiceError> {
        if let Some(why) = self.reconcile(&plan.id, self.replicator.wall_ms()).await? {
            let text = former.and_then(|former| serde_json::to_string(former).ok());
            self.put(&key_of(&plan.id), text.as_deref(), RecordPrecondition::Anything).await?;
            return Err(ServiceError::Overloaded(format!("the freeze cannot start now ({why})")));
        }
        for lease_id in &plan.replaced {
            self.lift(*lease_id, None).await?;
        }
        Ok(())
    }

    /// Lifts a freeze. `by` is set if an identity other than the creator removes the schedule; the
    /// freeze is then force-released, and the history records the name.
    async fn lift(&self, lease_id: LeaseId, by: Option<&str>) -> Result<(), ServiceError> {
        let view = self.replicator.with_machine(|machine| machine.lease(lease_id));
        let LeaseView::Held(grant) = view else { return Ok(()) };
        let reason = by.and_then(|by| Reason::new(&format!("its plan was removed by {by}")).ok());
        let command = match reason {
            Some(reason) => Command::from(Operation::ForceRelease {
                name: grant.name,
                target: ForceTarget::Token(grant.token),
                reason,
                lock_delay: None,
            }),
            None => Command::from(Operation::Release { lease_id }),
        };
        self.replicator.propose(command).await?;
        Ok(())
    }

    /// Starts and ends scheduled freezes while this node is the leader. Never returns.
    pub(super) async fn run_scheduler(&self) {
        let mut failed = FailedSteps::default();
        loop {
            let all = self.access.schedules().all();
            let ids = all.into_iter().map(|stored| stored.plan.id.clone()).collect();
            let mut next_pass = pin!(sleep(self.reconcile_each(ids, &mut failed).await));
            loop {
                let ids = tokio::select! {
                    biased;
                    () = &mut next_pass => break,
                    ids = self.changed_schedules.take() => ids,
                };
                let next_step = sleep(self.reconcile_each(ids, &mut failed).await);
                if next_step.deadline() < next_pass.deadline() {
                    next_pass.set(next_step);
                }
            }
        }
    }

    /// Executes the due steps of these schedules, and returns the time until their next step.
    async fn reconcile_each(&self, ids: BTreeSet<String>, failed: &mut FailedSteps) -> Duration {
        let now_ms = self.replicator.wall_ms();
        failed.rejected.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < REJECTION_BACKOFF_MS);
        let mut delay = POLL_INTERVAL;
        for id in ids {
            let Some(stored) = self.access.schedules().get(&id) else { continue };
            let next_ms = stored.plan.next_change(now_ms).map(|at_ms| at_ms.saturating_sub(now_ms));
            delay = delay.min(next_ms.map_or(POLL_INTERVAL, Duration::from_millis));
            if failed.rejected.contains_key(&id) {
                continue;
            }
            let guard = self.schedule_mutex.lock().await;
            let done = self.reconcile(&id, now_ms).await;
            drop(guard);
            match done {
                Ok(None) => {
                    failed.delayed.remove(&id);
                }
                Ok(Some(why)) => {
                    let covers = stored.plan.covers.as_str();
                    tracing::warn!(plan = id, covers, why, "cannot start a scheduled freeze");
                    failed.rejected.insert(id, now_ms);
                }
                // The leader may have briefly lost its quorum, or its disk may be full.
                Err(error) => {
                    delay = delay.min(RETRY_DELAY);
                    if failed.delayed.insert(id.clone()) {
                        tracing::warn!(plan = id, %error, "start of a scheduled freeze is delayed");
                    }
                }
            }
        }
        delay
    }

    /// Executes the next step of a schedule, if one is due. The caller must hold `schedule_mutex`.
    /// Returns the rejection label if the state machine rejects the freeze.
    async fn reconcile(&self, id: &str, now_ms: u64) -> Result<Option<&'static str>, ServiceError> {
        let key = key_of(id);
        // Reload the record, which may have changed while the caller waited for the mutex.
        let Some(stored) = self.access.schedules().get(id) else { return Ok(None) };
        let plan = &stored.plan;
        let expected = RecordPrecondition::At(stored.revision);
        let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
        let (window, outdated) = match plan.step(now_ms, is_held) {
            None => return Ok(None),
            Some(SchedulerStep::Forget) => {
                return self.put(&key, None, expected).await.map(|_| None);
            }
            Some(SchedulerStep::Begin(window)) => (window, None),
            // The lease clock stops during an outage, so the freeze of an earlier window can still
            // be active. Start the current window first, so that there is no gap.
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
                "cannot evaluate the schedule of a freeze; activating it as a precaution"
            );
        }
        let Some(freeze) = plan.freeze(window, now_ms) else { return Ok(None) };
        match self.replicator.propose(freeze).await? {
            // A previous leader has already created this freeze, which may have ended since.
            Outcome::Rejected(Rejection::RequestIdReused | Rejection::LeaseGone(_)) => {}
            Outcome::Rejected(rejection) => return Ok(Some(labels::rejection(&rejection))),
            _ => {}
        }
        if let Some(lease_id) = outdated {
            self.lift(lease_id, None).await?;
        }
        let text = serde_json::to_string(&plan.clone().begun(window)).unwrap_or_default();
        self.put(&key, Some(&text), expected).await?;
        Ok(None)
    }
}
