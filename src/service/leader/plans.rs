//! Planned freezes, at the leader: it compares the plans with its clock, and makes an ordinary freeze when a window
//! begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oarlock_core::command::{Command, Expected, ForceTarget};
use oarlock_core::ids::{LeaseId, LockName, Reason};
use oarlock_core::limits::RECORD_BYTES_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::LeaseView;
use tokio::time::sleep;

use crate::auth::needs;
use crate::call::{PlansCall, PlansRefusal, PlansReply, Reply, ReplyBody};
use crate::error::ServiceError;
use crate::labels;
use crate::leader::LeaderService;
use crate::plans::plan::{Plan, PlanStep};
use crate::plans::{all_plans, is_held, key_of, read};
use crate::replicator::Replicator;
use crate::required_rights::scope_of;

/// Maximum number of plans in a cluster.
pub(super) const PLANS_MAX: usize = 100;
/// The limit for a caller without the right `force`. The remaining plans are kept for those who have it
/// and can remove plans.
const PLANS_WITHOUT_FORCE_MAX: usize = 80;

/// Longest time between two looks of the leader at the plans and its clock, which may have been set.
const LOOK_EVERY: Duration = Duration::from_mins(1);
/// Pause after a change that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a freeze that was refused is not tried again.
const REFUSED_PAUSE_MS: u64 = 60_000;
impl<R: Replicator> LeaderService<R> {
    /// Answers a call about plans, as leader.
    pub(super) async fn answer_plans(
        &self,
        credential_id: Option<&str>,
        call: &PlansCall,
    ) -> Result<Reply, ServiceError> {
        let _turn = self.plans_turn.lock().await;
        self.replicator.read_barrier().await?;
        let reply = match call {
            PlansCall::Make { covers, plan } | PlansCall::MakeNamed { covers, plan } => {
                self.make_plan(credential_id, covers, plan).await?
            }
            PlansCall::Remove { id } => {
                let stored = self.record(&key_of(id)).as_ref().and_then(read);
                let plan = stored.filter(|plan| self.access.knows_plan(credential_id, plan));
                if let Some(plan) = &plan {
                    let by = self.access.permit_removal(credential_id, plan)?;
                    // First, so that a repeat after a lost answer finds the plan.
                    for lease_id in plan.lease_ids(self.replicator.wall_ms()) {
                        self.lift(lease_id, by.as_deref()).await?;
                    }
                    self.put(&key_of(id), None, Expected::Anything).await?;
                    tracing::info!(
                        plan = id,
                        covers = plan.covers.as_str(),
                        "a planned freeze was removed"
                    );
                }
                PlansReply::Removed { existed: plan.is_some() }
            }
        };
        Ok(Reply { now: self.replicator.lease_now(), body: ReplyBody::Plans(reply) })
    }

    async fn make_plan(
        &self,
        credential_id: Option<&str>,
        covers: &LockName,
        text: &str,
    ) -> Result<PlansReply, ServiceError> {
        // The caller has the right over what the call names.
        let plan = serde_json::from_str(text).ok().filter(|plan: &Plan| plan.covers == *covers);
        let Some(mut plan) = plan else {
            return Err(ServiceError::unknown("a node of another version asks for a plan"));
        };
        if let Some(why) = plan.unreadable() {
            return Ok(PlansReply::Refused(PlansRefusal::Unreadable(why)));
        }
        plan.maker = self.access.name_of(credential_id);
        let plans = all_plans(self.replicator.as_ref());
        let former = plans.iter().find(|former| plan.replaces(former));
        if let Some(former) = former {
            if plan.says_the_same(former) {
                // An earlier leader may have been lost halfway.
                self.put_in_force(former, Some(former)).await?;
                return Ok(PlansReply::Made);
            }
            let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
            plan = plan.in_place_of(former, self.replicator.wall_ms(), is_held);
        }
        let text = &serde_json::to_string(&plan).unwrap_or_default();
        let frozen = covers.of_freeze();
        let force = self.access.check_right_of(credential_id, needs::FORCE, scope_of(&frozen));
        let limit = if force.is_ok() { PLANS_MAX } else { PLANS_WITHOUT_FORCE_MAX };
        // A repeat after a lost answer finds its own plan.
        if former.is_none() && plans.iter().filter(|other| other.id != plan.id).count() >= limit {
            let limit = u64::try_from(limit).unwrap_or(u64::MAX);
            return Ok(PlansReply::Refused(PlansRefusal::TooMany { limit }));
        }
        // The window that it will be in makes it longer.
        if text.len().saturating_add(100) > RECORD_BYTES_MAX {
            return Ok(PlansReply::Refused(PlansRefusal::TooLarge));
        }
        let expected = if former.is_some() { Expected::Anything } else { Expected::Absent };
        if !self.put(&key_of(&plan.id), Some(text), expected).await? {
            let known = self.record(&key_of(&plan.id)).as_ref().and_then(read);
            if known.is_none_or(|known| !known.is_same_request(&plan)) {
                return Err(ServiceError::Overloaded(
                    "another plan has this id; ask again with another request id".to_owned(),
                ));
            }
        }
        self.plans_changed.notify_one();
        self.put_in_force(&plan, former).await?;
        Ok(PlansReply::Made)
    }

    /// Freezes the present window of a new plan before its caller gets the answer, and only then lifts the freeze of the plan
    /// that it replaces, so that there is no gap. If the freeze is refused, the former plan counts again.
    async fn put_in_force(&self, plan: &Plan, former: Option<&Plan>) -> Result<(), ServiceError> {
        if let Some(why) = self.do_what_is_due(&plan.id, self.replicator.wall_ms()).await? {
            let text = former.and_then(|former| serde_json::to_string(former).ok());
            self.put(&key_of(&plan.id), text.as_deref(), Expected::Anything).await?;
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
    pub(super) async fn keep_plans(&self) {
        let mut refused: BTreeMap<String, u64> = BTreeMap::new();
        let mut failed: BTreeSet<String> = BTreeSet::new();
        loop {
            let now_ms = self.replicator.wall_ms();
            refused.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < REFUSED_PAUSE_MS);
            let mut pause = LOOK_EVERY;
            for plan in all_plans(self.replicator.as_ref()) {
                let next_ms = plan.next_change(now_ms).map(|at_ms| at_ms.saturating_sub(now_ms));
                pause = pause.min(next_ms.map_or(LOOK_EVERY, Duration::from_millis));
                if refused.contains_key(&plan.id) {
                    continue;
                }
                let turn = self.plans_turn.lock().await;
                let done = self.do_what_is_due(&plan.id, now_ms).await;
                drop(turn);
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
                        refused.insert(plan.id, now_ms);
                    }
                    // This node may have lost its majority for a moment, or have no room on its disk.
                    Err(error) => {
                        pause = pause.min(RETRY_PAUSE);
                        if failed.insert(plan.id.clone()) {
                            tracing::warn!(plan = plan.id, %error, "a planned freeze has to wait");
                        }
                    }
                }
            }
            tokio::select! {
                () = sleep(pause) => {}
                () = self.plans_changed.notified() => {}
            }
        }
    }

    /// Does what a plan needs now, in the turn of the caller. Returns why its freeze is refused, if it is.
    async fn do_what_is_due(
        &self,
        id: &str,
        now_ms: u64,
    ) -> Result<Option<&'static str>, ServiceError> {
        let key = key_of(id);
        // It may have changed while another call had the turn.
        let Some(record) = self.record(&key) else { return Ok(None) };
        let Some(plan) = read(&record) else { return Ok(None) };
        let expected = Expected::At(record.revision);
        let is_held = |lease_id| is_held(self.replicator.as_ref(), lease_id);
        let (window, outdated) = match plan.step(now_ms, is_held) {
            None => return Ok(None),
            Some(PlanStep::Forget) => return self.put(&key, None, expected).await.map(|_| None),
            Some(PlanStep::Begin(window)) => (window, None),
            // The freeze of an earlier window outlives an outage, because lease time stands still. The present one begins
            // first, so that there is no gap.
            Some(PlanStep::End(ended)) => {
                match plan.step(now_ms, |id| id != ended && is_held(id)) {
                    Some(PlanStep::Begin(window)) => (window, Some(ended)),
                    Some(PlanStep::End(_) | PlanStep::Forget) | None => {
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
