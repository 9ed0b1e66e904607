//! Explains to a client how a holder lost its lock, from the history of this node. Nothing depends
//! on it.
//!
//! A reply may come from a leader whose newest entries this node has not applied yet, so a lookup
//! waits a moment for them.

use std::time::Duration;

use oarlock_core::command::LEVEL_OF_STORED_DELAYS;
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

/// How long a reply waits for entries that this node lacks. A follower learns of a committed entry
/// within one heartbeat.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

/// Deadline of the read after a force release, which is complete already.
const READ_DEADLINE: Duration = Duration::from_secs(1);

/// Ended grants that a search for the last holder reads. A client that polls a closed lock must not
/// block `apply` with searches of the whole history.
const SEARCHED_MAX: usize = 4_096;

/// Ended grants among which an expired one is looked for. Thousands of leases may expire and ask together.
const EXPIRED_MAX: usize = 256;

/// Ended grants among which the last holders of a lock are looked for.
const SHARED_MAX: u32 = 100;

/// Grants of a lock among which the last one of a named holder is looked for.
const RECENT_MAX: usize = 100;

impl<R: Replicator> Service<R> {
    /// The reason that an operator gave for the force release of a lease, if the history has it.
    pub async fn force_reason(&self, ended: &LeaseEnd) -> Option<Reason> {
        let token = if ended.how == EndReason::Forced { ended.token? } else { return None };
        self.after_end(ended, |_| ()).await?;
        let replicator = self.replicator.as_ref();
        let search = TokenSearch::ended(token);
        let grant =
            read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_token).await?;
        grant.end?.reason
    }

    /// The grant of a lease that expired, if it is among the newest of the history.
    pub async fn expired_grant(&self, ended: &LeaseEnd) -> Option<PastGrant> {
        let grant = |machine: &Machine| machine.last_loss(&ended.name, EXPIRED_MAX).cloned();
        self.after_end(ended, grant).await?.filter(|grant| Some(grant.token) == ended.token)
    }

    /// The newest build of a lock, once this node knows that a newer build took the place of this request.
    pub async fn superseding_build(&self, ended: &LeaseEnd) -> Option<u64> {
        self.after_end(ended, |machine| machine.highest_build(&ended.name)).await?
    }

    /// The newest build that was granted a lock or waits for it, as far as this node knows now.
    pub fn highest_build(&self, name: &LockName) -> Option<u64> {
        self.replicator.with_machine(|machine| machine.highest_build(name))
    }

    /// Whether the holder of a lock needs no renewals, as far as this node knows now.
    pub fn is_reserved(&self, name: &LockName) -> bool {
        self.replicator.with_machine(|machine| machine.is_reserved(name))
    }

    /// Whether a shortest hold keeps a lock closed, as far as this node knows now.
    pub fn has_minimum(&self, name: &LockName, now: LeaseTime) -> bool {
        self.replicator.with_machine(|machine| machine.is_in_min_hold(name, now))
    }

    /// The holder whose loss closed the lock until that moment, if the history has it.
    pub async fn lock_delay_cause(&self, name: &LockName, until: LeaseTime) -> Option<PastGrant> {
        let is_closed = |machine: &Machine| machine.lock(name, 0, 0).closed_until == Some(until);
        self.find(|machine| is_closed(machine).then(|| last_loss_in(machine, name))).await?
    }

    /// The newest grants of a lock that a holder does not have, the newest first.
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

    /// The last holder that lost the lock, as far as this node knows now.
    pub fn last_loss(&self, name: &LockName) -> Option<PastGrant> {
        self.replicator.with_machine(|machine| last_loss_in(machine, name))
    }

    /// The end of the lock-delay of a closed lock, as far as this node knows now.
    pub fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.replicator.with_machine(|machine| machine.lock_delay_until(name))
    }

    /// Whether a lock is closed only because its holders released it before its minimum hold time
    /// was over. False if one of them was lost, or if this node does not know.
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

    /// Infers why a lock is closed in a cluster whose feature level does not store the reason.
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
            // A long hold may outlast the history of a busy cluster.
            return has_minimum();
        };
        let voluntary = [EndReason::Released, EndReason::SessionClosed, EndReason::HandedOver];
        // Holders that share a lock end in any order.
        let was_lost = |grant: &PastGrant| {
            let end = grant.end.as_ref();
            end.is_some_and(|end| {
                !voluntary.contains(&end.how) && end.wall_ms >= last.granted_wall_ms
            })
        };
        // A release by name also closes the lock of a running command, and the history shows only a release.
        let is_named = |grant: &PastGrant| {
            grant.end.as_ref().is_some_and(|end| end.wall_ms >= last.granted_wall_ms)
                && grant.metadata.entries().any(|(key, _)| key == HOLDER_KEY)
        };
        !page.grants.iter().any(was_lost) && (!page.grants.iter().any(is_named) || has_minimum())
    }

    /// The lock after a force release, if the caller may see it.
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

    /// Looks at the state of this node once the lease has ended there, too.
    async fn after_end<T>(&self, ended: &LeaseEnd, inspect: impl Fn(&Machine) -> T) -> Option<T> {
        let has_ended =
            |machine: &Machine| matches!(machine.lease(ended.lease_id), LeaseView::Ended(_));
        self.find(|machine| has_ended(machine).then(|| inspect(machine))).await
    }

    /// Searches the state of this node after each applied entry, until `look` returns something.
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
