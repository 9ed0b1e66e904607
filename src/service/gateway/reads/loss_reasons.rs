//! Looks up why a holder lost its lock, or why a lock is unavailable, to improve error messages.
//! The lookups use the local history, and no decision depends on them.
//!
//! A rejection may come from a leader whose latest entries this node has not applied yet, so some
//! lookups wait briefly for them.

use std::time::Duration;

use oarlock_core::event::EventKind;
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{LockName, Pipeline, Reason};
use oarlock_core::machine::Machine;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{EndReason, LeaseEnd};
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::{LeaseView, LockView};
use oarlock_core::time::LeaseTime;
use tokio::time::timeout;

use crate::Service;
use crate::identity::auth::permission::Scope;
use crate::identity::auth::route_actions;
use crate::read::chunked::{GRANTS_PER_CHUNK, read_in_chunks};
use crate::request::RequestContext;
use crate::rpc::messages::RpcResponse;
use crate::rpc::typed;

/// Maximum time that a lookup waits for this node to catch up. A follower is told about a committed
/// entry within one heartbeat.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

/// Deadline of the read that follows a force release. It is short because the release itself has
/// already succeeded.
const READ_DEADLINE: Duration = Duration::from_secs(1);

/// Maximum number of ended grants searched for the last holder. A client that polls an unavailable
/// lock must not block `apply` with scans of the whole history.
const SEARCHED_MAX: usize = 4_096;

/// Maximum number of ended grants searched for an expired lease. It is small because thousands of
/// leases can expire at the same time.
const EXPIRED_MAX: usize = 256;

/// Maximum number of a lock's grants searched for the last grant of a named holder.
const RECENT_MAX: usize = 100;

/// Maximum number of recent events searched for the removal of a waiter.
const EVENTS_MAX: usize = 16_384;

impl Service {
    /// Returns the operator's reason for force-releasing a lease, if it is still in the history.
    /// The history has no waiters, so the reason for removing one comes from the recent events.
    pub async fn force_reason(&self, ended: &LeaseEnd) -> Option<Reason> {
        if ended.is_removed_waiter() {
            return self.reason_in_event(ended).await;
        }

        if ended.end_reason != EndReason::Forced {
            return None;
        }
        // The history is searched by fencing token, which only a granted lease has.
        let token = ended.token?;

        // The history has the reason only after this node has applied the force release.
        self.after_end(ended, |_| ()).await?;

        let replicator = self.replicator.as_ref();
        let search = TokenSearch::ended(token);
        let grant =
            read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_token).await?;
        grant.end?.reason.map(|reason| *reason)
    }

    /// Returns the reason in the event that ended a lease, if it is among the recent events.
    async fn reason_in_event(&self, ended: &LeaseEnd) -> Option<Reason> {
        let event =
            self.wait_for(|_| self.recent_events.end_of(ended.lease_id, EVENTS_MAX)).await?;
        let EventKind::Ended { reason, .. } = event.kind else { return None };
        reason
    }

    /// Returns the grant of an expired lease, if it is among the latest history entries.
    pub async fn expired_grant(&self, ended: &LeaseEnd) -> Option<PastGrant> {
        let last_loss = self
            .after_end(ended, |machine| machine.last_loss(&ended.name, EXPIRED_MAX).cloned())
            .await?;

        // Another holder may have lost the lock since.
        last_loss.filter(|grant| Some(grant.token) == ended.token)
    }

    /// Returns the highest build of the pipeline in which a queued request was superseded, after
    /// its lease has ended locally.
    pub async fn superseding_build(
        &self,
        ended: &LeaseEnd,
        pipeline: Option<&Pipeline>,
    ) -> Option<u64> {
        self.after_end(ended, |machine| machine.highest_build(&ended.name, pipeline)).await?
    }

    /// Like [`Self::superseding_build`], for a request that has only the lease id. The state has no
    /// pipeline for an ended lease, but its event has a reason such as "build 12 took its place".
    pub async fn superseding_build_in_event(&self, ended: &LeaseEnd) -> Option<u64> {
        let reason = self.reason_in_event(ended).await?;
        reason.as_str().split(' ').find_map(|word| word.parse().ok())
    }

    /// Whether the lock's holder needs no renewals, according to the local state.
    pub fn is_reserved(&self, name: &LockName) -> bool {
        self.replicator.with_machine(|machine| machine.is_reserved(name))
    }

    /// Whether a minimum hold time keeps the lock unavailable, according to the local state.
    pub fn has_minimum(&self, name: &LockName, now: LeaseTime) -> bool {
        self.replicator.with_machine(|machine| machine.is_in_min_hold(name, now))
    }

    /// Returns the lost grant that made the lock unavailable until `until`, if it is still in the
    /// history.
    pub async fn lock_delay_cause(&self, name: &LockName, until: LeaseTime) -> Option<PastGrant> {
        self.wait_for(|machine| {
            // Until this node has applied the loss, its history may show an earlier one.
            let has_caught_up = machine.lock(name, 0, 0).closed_until == Some(until);
            has_caught_up.then(|| last_loss_in(machine, name))
        })
        .await?
    }

    /// Returns the recent grants of a lock, latest first, once the local state agrees that `holder`
    /// does not hold it.
    pub async fn grants_before(&self, holder: &HolderId, name: &LockName) -> Vec<PastGrant> {
        let caught_up = self.wait_for(|machine| {
            let has_lease = machine
                .named_holder(holder)
                .is_some_and(|view| view.leases.iter().any(|lease| lease.grant.name == *name));
            if has_lease { None } else { Some(()) }
        });
        // This node is still behind, so its history lacks the end of the holder's grant.
        if caught_up.await.is_none() {
            return Vec::new();
        }

        let search = HistorySearch::new(name.clone(), None, RECENT_MAX);
        read_in_chunks(self.replicator.as_ref(), search, GRANTS_PER_CHUNK, Machine::search_history)
            .await
            .grants
    }

    /// Returns the lock's last lost grant in the local history.
    pub fn last_loss(&self, name: &LockName) -> Option<PastGrant> {
        self.replicator.with_machine(|machine| last_loss_in(machine, name))
    }

    /// Returns the end of the lock's lock-delay, according to the local state.
    pub fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.replicator.with_machine(|machine| machine.lock_delay_until(name))
    }

    /// Returns the remaining lock-delay of each lock, in order. It is zero for a lock that is open
    /// or only in its minimum hold time, and `None` if this node cannot tell.
    pub async fn lock_delays_ms(&self, locks: &[LockView], now: LeaseTime) -> Vec<Option<u64>> {
        // The views may come from the leader. Wait only once, however many of them are closed.
        self.wait_for(|machine| {
            locks.iter().all(|lock| has_caught_up_with(machine, lock)).then_some(())
        })
        .await;

        let delay_ms = |lock: &LockView| {
            if lock.closed_until.is_none() {
                return Some(0);
            }
            self.replicator.with_machine(|machine| {
                let until = machine.lock_delay_until(&lock.name);
                let is_known = has_caught_up_with(machine, lock);
                is_known.then(|| until.map_or(0, |until| until.ms_since(now)))
            })
        };
        locks.iter().map(delay_ms).collect()
    }

    /// Whether a lock is unavailable only because its holders released it within the minimum hold
    /// time. False if any of them was lost, or if this node cannot tell.
    pub async fn is_in_min_hold(&self, lock: &LockView) -> bool {
        let is_closed_without_holder = lock.closed_until.is_some() && lock.holder_count == 0;
        if !is_closed_without_holder {
            return false;
        }

        // The view may come from the leader, so wait until the local state agrees with it.
        let is_in_min_hold = self.wait_for(|machine| {
            has_caught_up_with(machine, lock).then(|| machine.is_in_min_hold(&lock.name, lock.now))
        });
        is_in_min_hold.await.unwrap_or(false)
    }

    /// Reads a lock after a force release, if the caller may see it.
    pub async fn read_after_force_release(
        &self,
        context: &RequestContext,
        name: &LockName,
    ) -> Option<RpcResponse<LockView>> {
        // The client has not requested this read, so a missing permission is not audited as a
        // denial, as it would be by `send`.
        let scope = Scope::Name(name.as_str());
        self.access.check_permission(&context.caller, route_actions::PROBE, scope).ok()?;

        let context = context.clone().within(READ_DEADLINE);
        self.send(&context, typed::lock(name.clone(), 0)).await.ok()
    }

    /// Reads the local state once the lease has also ended there.
    async fn after_end<T>(&self, ended: &LeaseEnd, inspect: impl Fn(&Machine) -> T) -> Option<T> {
        self.wait_for(|machine| {
            let has_ended = matches!(machine.lease(ended.lease_id), LeaseView::Ended(_));
            has_ended.then(|| inspect(machine))
        })
        .await
    }

    /// Runs `inspect` after each applied entry until it returns a value or the timeout passes.
    async fn wait_for<T>(&self, inspect: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        // Subscribe before the first inspection, so that no entry is missed in between.
        let mut new_events = self.recent_events.news();
        let search = async {
            loop {
                if let Some(value) = self.replicator.with_machine(&inspect) {
                    return Some(value);
                }
                new_events.changed().await.ok()?;
            }
        };
        timeout(CATCH_UP_TIMEOUT, search).await.ok()?
    }
}

/// Whether the local state has applied whatever closed the lock in a view.
fn has_caught_up_with(machine: &Machine, lock: &LockView) -> bool {
    lock.closed_until.is_none() || machine.lock(&lock.name, 0, 0).closed_until == lock.closed_until
}

fn last_loss_in(machine: &Machine, name: &LockName) -> Option<PastGrant> {
    machine.last_loss(name, SEARCHED_MAX).cloned()
}
