//! Looks up why a holder lost its lock, or why a lock is unavailable, to improve error messages.
//! The lookups use the local history, and no decision depends on them.
//!
//! A rejection may come from a leader whose latest entries this node has not applied yet, so some
//! lookups wait briefly for them.

use std::time::Duration;

use oarlock_core::command::LEVEL_OF_STORED_DELAYS;
use oarlock_core::event::EventKind;
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{LockName, Reason};
use oarlock_core::machine::Machine;
use oarlock_core::named::{HOLDER_KEY, HolderId};
use oarlock_core::outcome::{EndReason, LeaseEnd};
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::{LeaseView, LockView};
use oarlock_core::time::LeaseTime;
use tokio::time::timeout;

use crate::Service;
use crate::auth::permission::Scope;
use crate::auth::route_actions;
use crate::read::chunked::{GRANTS_PER_CHUNK, read_in_chunks};
use crate::read::queries::query_local;
use crate::replicator::Replicator;
use crate::request::RequestContext;
use crate::rpc::messages::RpcResponse;
use crate::rpc::typed;
use crate::rpc::typed::TypedQuery;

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

/// Maximum number of grants examined to find the last shared holders of a lock.
const SHARED_MAX: u32 = 100;

/// Maximum number of a lock's grants searched for the last grant of a named holder.
const RECENT_MAX: usize = 100;

/// Maximum number of recent events searched for the removal of a waiter.
const EVENTS_MAX: usize = 16_384;

impl<R: Replicator> Service<R> {
    /// Returns the operator's reason for force-releasing a lease, if it is still in the history.
    /// The history has no waiters, so the reason for removing one comes from the recent events.
    pub async fn force_reason(&self, ended: &LeaseEnd) -> Option<Reason> {
        if ended.is_removed_waiter() {
            let event =
                self.find(|_| self.recent_events.end_of(ended.lease_id, EVENTS_MAX)).await?;
            let EventKind::Ended { reason, .. } = event.kind else { return None };
            return reason;
        }
        let token = if ended.end_reason == EndReason::Forced { ended.token? } else { return None };
        self.after_end(ended, |_| ()).await?;
        let replicator = self.replicator.as_ref();
        let search = TokenSearch::ended(token);
        let grant =
            read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_token).await?;
        grant.end?.reason
    }

    /// Returns the grant of an expired lease, if it is among the latest history entries.
    pub async fn expired_grant(&self, ended: &LeaseEnd) -> Option<PastGrant> {
        let grant = |machine: &Machine| machine.last_loss(&ended.name, EXPIRED_MAX).cloned();
        self.after_end(ended, grant).await?.filter(|grant| Some(grant.token) == ended.token)
    }

    /// Returns the build number that superseded a queued request, after the lease has ended
    /// locally.
    pub async fn superseding_build(&self, ended: &LeaseEnd) -> Option<u64> {
        self.after_end(ended, |machine| machine.highest_build(&ended.name)).await?
    }

    /// Returns the highest build number that was granted the lock or waits for it, from the local
    /// state.
    pub fn highest_build(&self, name: &LockName) -> Option<u64> {
        self.replicator.with_machine(|machine| machine.highest_build(name))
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
        let is_closed = |machine: &Machine| machine.lock(name, 0, 0).closed_until == Some(until);
        self.find(|machine| is_closed(machine).then(|| last_loss_in(machine, name))).await?
    }

    /// Returns the recent grants of a lock, latest first, once the local state agrees that `holder`
    /// does not hold it.
    pub async fn grants_before(&self, holder: &HolderId, name: &LockName) -> Vec<PastGrant> {
        let lacks_lock = |machine: &Machine| {
            let mut leases = machine.named_holder(holder).into_iter().flat_map(|view| view.leases);
            leases.all(|lease| lease.grant.name != *name).then_some(())
        };
        if self.find(lacks_lock).await.is_none() {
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

    /// Whether a lock is unavailable only because its holders released it within the minimum hold
    /// time. False if any of them was lost, or if this node cannot tell.
    pub async fn is_in_min_hold(&self, lock: &LockView) -> bool {
        if lock.closed_until.is_none() || lock.holder_count > 0 {
            return false;
        }
        if !self.is_at_level(LEVEL_OF_STORED_DELAYS) {
            return self.history_shows_no_loss(lock).await;
        }
        let stored = self.find(|machine| {
            let is_current = machine.lock(&lock.name, 0, 0).closed_until == lock.closed_until;
            is_current.then(|| machine.is_in_min_hold(&lock.name, lock.now))
        });
        stored.await.unwrap_or(false)
    }

    /// Infers the cause from the history, for feature levels that do not store why a lock is
    /// unavailable.
    async fn history_shows_no_loss(&self, lock: &LockView) -> bool {
        let TypedQuery { query, decoder } = typed::history(lock.name.clone(), None, SHARED_MAX);
        let Ok(RpcResponse { body: page, .. }) =
            decoder.of(query_local(self.replicator.as_ref(), &query).await)
        else {
            return false;
        };
        let has_minimum = || self.has_minimum(&lock.name, lock.now);
        let is_newest_known = page.grants.iter().any(|grant| Some(grant.token) == lock.last_token);
        let (Some(last), true) = (page.grants.first(), is_newest_known) else {
            // On a busy cluster, the grant of a long hold may already be evicted from the history.
            return has_minimum();
        };
        let voluntary = [EndReason::Released, EndReason::SessionClosed, EndReason::HandedOver];
        // Shared holders can end in any order, so all overlapping grants are checked.
        let was_lost = |grant: &PastGrant| {
            let end = grant.end.as_ref();
            end.is_some_and(|end| {
                !voluntary.contains(&end.end_reason) && end.wall_ms >= last.granted_wall_ms
            })
        };
        // A release by holder name also starts a lock-delay if a command was running, but the
        // history shows only a release.
        let is_named = |grant: &PastGrant| {
            grant.end.as_ref().is_some_and(|end| end.wall_ms >= last.granted_wall_ms)
                && grant.metadata.entries().any(|(key, _)| key == HOLDER_KEY)
        };
        !page.grants.iter().any(was_lost) && (!page.grants.iter().any(is_named) || has_minimum())
    }

    /// Reads a lock after a force release, if the caller may see it.
    pub async fn read_after_force_release(
        &self,
        request: &RequestContext,
        name: &LockName,
    ) -> Option<RpcResponse<LockView>> {
        self.access
            .check_permission(&request.caller, route_actions::ASK, Scope::Name(name.as_str()))
            .ok()?;
        self.send(&request.clone().within(READ_DEADLINE), typed::lock(name.clone(), 0)).await.ok()
    }

    /// Reads the local state once the lease has also ended there.
    async fn after_end<T>(&self, ended: &LeaseEnd, inspect: impl Fn(&Machine) -> T) -> Option<T> {
        let has_ended =
            |machine: &Machine| matches!(machine.lease(ended.lease_id), LeaseView::Ended(_));
        self.find(|machine| has_ended(machine).then(|| inspect(machine))).await
    }

    /// Runs `inspect` after each applied entry until it returns a value or the timeout passes.
    async fn find<T>(&self, inspect: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        let mut news = self.recent_events.news();
        let search = async {
            loop {
                if let Some(found) = self.replicator.with_machine(&inspect) {
                    return Some(found);
                }
                news.changed().await.ok()?;
            }
        };
        timeout(CATCH_UP_TIMEOUT, search).await.ok()?
    }
}

fn last_loss_in(machine: &Machine, name: &LockName) -> Option<PastGrant> {
    machine.last_loss(name, SEARCHED_MAX).cloned()
}
