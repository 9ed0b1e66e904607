//! Reads that are served from the local state. They may be stale, unless they follow
//! [`Service::prepare_fresh_read`]. Other linearizable reads (P6) go to the leader like any request.

pub mod dry_run;
pub mod duplicates;
pub(crate) mod loss_reasons;
mod past_waits;
mod ticks;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{KEPT_KEY, LEVEL};
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{AccountId, LeaseId, LockName, SessionId, Token};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Freeze, HOLDERS_SHOWN_MAX};
use oarlock_core::query::lock_summaries::{LockSummaries, SummarySearch};
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::overview::{Overview, OverviewParams, OverviewSearch, StateFilter};
use oarlock_core::query::recent_grants::{RecentGrants, RecentSearch};
use oarlock_core::query::{LeaseView, SessionView, WaiterView};
use oarlock_core::timing::REQUEST_DEADLINE;
use tokio::time::timeout;

use crate::Service;
use crate::access::caller::Caller;
use crate::gateway::work_pool::Work;
use crate::identity::auth::name_pattern::VisibleNames;
use crate::identity::auth::permission::{Action, Permission, Scope};
use crate::identity::auth::route_actions;
use crate::read::chunked::{GRANTS_PER_CHUNK, LOCKS_PER_CHUNK};
use crate::read::queries::query_local;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{RpcRequest, RpcResponse};
use crate::rpc::typed::{self, TypedQuery};

/// Maximum number of grants in one `recent_grants` response.
const RECENT_MAX: usize = 10_000;
/// Maximum total size of the strings in that response. A typical grant has about 100 bytes, so only
/// long metadata reaches this limit first.
const RECENT_BYTES_MAX: usize = 8 << 20;
/// Maximum number of locks in one scrape of their metrics. Each has up to eight series.
pub const SUMMARIZED_LOCKS_MAX: usize = 5_000;

/// Merges the results for two prefixes. A freeze can cover locks under both, so duplicates are
/// removed.
fn merge(mut merged: RecentGrants, other: RecentGrants) -> RecentGrants {
    let known_keys: BTreeSet<_> = merged.grants.iter().map(grant_key).collect();
    for grant in other.grants {
        if !known_keys.contains(&grant_key(&grant)) {
            merged.grants.push(grant);
        }
    }

    // Restore the order of the inputs: held grants first, then by latest end.
    merged.grants.sort_by_key(|grant| match &grant.end {
        None => Reverse(u64::MAX),
        Some(end) => Reverse(end.wall_ms),
    });

    // The result is complete only from the later of the two times. An input that has scanned no
    // grant has `None`, which `max` ignores.
    merged.complete_from_wall_ms = merged.complete_from_wall_ms.max(other.complete_from_wall_ms);
    merged.has_more |= other.has_more;

    // `next` is the position in the history from which a later search looks for newly ended grants.
    // The lower position makes that search skip nothing under either prefix.
    merged.next = merged.next.min(other.next);
    merged
}

/// Identifies a grant. The exceptions of a freeze share its token, so their names are part of the
/// key.
fn grant_key(grant: &PastGrant) -> (Token, Option<LockName>) {
    (grant.token, grant.is_exception().then(|| grant.name.clone()))
}

impl Service {
    /// Runs a query on the local state. Also returns the estimated age of that state, or
    /// `None` if it is unknown.
    pub async fn read_stale<T>(
        &self,
        caller: &Caller,
        TypedQuery { query, decoder }: TypedQuery<T>,
    ) -> Result<(RpcResponse<T>, Option<Duration>), ServiceError> {
        // A stale read needs the same permission as a linearizable one.
        let request = RpcRequest::Read(query);
        self.continue_stale_read(caller, &request)
            .and_then(|()| self.access.authorize(caller, &request))
            .inspect_err(|error| self.audit_denied_read(caller, &request, error))?;

        // This only takes the query back out of the request, so the pattern always matches.
        let RpcRequest::Read(query) = &request else { return Err(ServiceError::NoLeader) };

        // Taken before the read, so that the result is no older than this state.
        let age = self.replicator.staleness();
        let mut response = query_local(self.replicator.as_ref(), query).await;
        caller.redact(&mut response);
        Ok((decoder.of(response)?, age))
    }

    /// Returns the estimated age of the local state, if it is known.
    pub fn staleness(&self) -> Option<Duration> {
        self.replicator.staleness()
    }

    /// Reads a session in order to get its owner. The owner never changes, so the local state is
    /// used if it has the session.
    pub async fn session(
        &self,
        context: &RequestContext,
        id: SessionId,
    ) -> Result<SessionView, ServiceError> {
        self.permit(&context.caller, Action::Acquire, Scope::Any)?;

        let local_view = self.replicator.with_machine(|machine| machine.session(id));
        if let SessionView::Open(_) = local_view {
            return Ok(local_view);
        }

        // The session may be so new that this node has not applied it yet.
        Ok(self.send(context, typed::session(id)).await?.body)
    }

    /// Lists locks for the caller that has just frozen them, after this node has applied the
    /// freeze. The read is not authorized separately, because a rejected acquire would reveal the
    /// same holders.
    pub async fn frozen_locks<T>(
        &self,
        freeze: LeaseId,
        read: TypedQuery<T>,
    ) -> Result<RpcResponse<T>, ServiceError> {
        self.wait_until_applied(|| {
            let lease = self.replicator.with_machine(|machine| machine.lease(freeze));
            !matches!(lease, LeaseView::Unknown)
        })
        .await;

        let response = query_local(self.replicator.as_ref(), &read.query).await;
        read.decoder.of(response)
    }

    /// Returns the names under `prefix` that the caller may inspect. Fails if there are none.
    pub fn inspectable_names(
        &self,
        caller: &Caller,
        prefix: &str,
    ) -> Result<VisibleNames, ServiceError> {
        let visible = self.permitted_names(caller, route_actions::LIST, prefix);

        // The caller may inspect either everything or nothing. The check denies and audits the
        // second case.
        if visible.only.is_empty() {
            self.permit(caller, Action::Inspect, Scope::Prefix(prefix))?;
        }
        Ok(visible)
    }

    /// Returns the parts of a lock or prefix that the caller may inspect. Fails if there are none.
    fn inspectable_ranges(
        &self,
        caller: &Caller,
        scope: NameRange,
    ) -> Result<Vec<NameRange>, ServiceError> {
        match &scope {
            NameRange::Lock(name) => {
                self.permit(caller, Action::Inspect, Scope::Name(name.as_str()))?;
                Ok(vec![scope])
            }
            NameRange::Prefix(prefix) => Ok(self.inspectable_names(caller, prefix)?.ranges),
        }
    }

    /// Returns the names under `prefix` on which the caller may perform one of `actions`.
    pub fn permitted_names(
        &self,
        caller: &Caller,
        actions: &[Action],
        prefix: &str,
    ) -> VisibleNames {
        self.access.visible_names(caller, prefix, |permission| actions.contains(&permission.verb))
    }

    /// Returns the Redis keys under `prefix` whose values the caller may read.
    pub fn readable_keys(&self, caller: &Caller, prefix: &str) -> Vec<NameRange> {
        self.access.visible_names(caller, prefix, Permission::reads_secrets).ranges
    }

    /// Returns the freezes that cover a lock and the latest build number that was granted it.
    pub fn coordination_of(&self, caller: &Caller, name: &LockName) -> (Vec<Freeze>, Option<u64>) {
        let (mut freezes, newest_build) = self
            .replicator
            .with_machine(|machine| (machine.freezes_over(name), machine.newest_build(name)));
        caller.redact_freezes(&mut freezes);
        (freezes, newest_build)
    }

    /// Whether a lock is kept after a failure, or a freeze blocks a request with these options,
    /// according to the local state.
    pub fn is_frozen_or_kept(&self, name: &LockName, options: &AcquireOptions) -> bool {
        let is_frozen = self.replicator.with_machine(|machine| machine.is_frozen(name, options));
        let view = self.replicator.with_machine(|machine| machine.lock(name, HOLDERS_SHOWN_MAX, 0));
        let mut metadata = view.holders.iter().flat_map(|holder| holder.metadata.entries());
        is_frozen || metadata.any(|(key, _)| key == KEPT_KEY)
    }

    /// Returns the account to which the leader charges the caller's leases, if it charges them.
    pub fn account_of(&self, caller: &Caller) -> Option<AccountId> {
        self.leader.account_of(caller.id().as_deref())
    }

    /// Returns the first waiter for the lock of a lease, the queue length, and the highest waiting
    /// build of the lease's pipeline.
    pub fn first_waiter(&self, lease_id: LeaseId) -> Option<(WaiterView, u64, Option<u64>)> {
        self.replicator.with_machine(|machine| machine.wanted(lease_id))
    }

    /// Returns the highest waiting build that is newer than the last grant of its pipeline.
    pub fn waiting_build(&self, name: &LockName) -> Option<u64> {
        self.replicator.with_machine(|machine| machine.waiting_build(name))
    }

    /// Returns the cluster's feature level, according to the entries that this node has applied.
    ///
    /// A node that has applied nothing yet returns the highest level that it supports.
    pub fn feature_level(&self) -> u16 {
        match self.replicator.with_machine(Machine::level) {
            0 => LEVEL,
            level => level,
        }
    }

    /// Whether the cluster accepts the commands of this feature level. Unlike
    /// [`Self::feature_level`], this does not wait for the state machine.
    pub fn writes_level(&self, level: u16) -> bool {
        self.replicator.writes_level(level)
    }

    /// Returns an overview of the locks under a prefix that the caller may see.
    pub async fn overview(
        &self,
        caller: &Caller,
        prefix: &str,
        params: OverviewParams,
    ) -> Result<RpcResponse<Overview>, ServiceError> {
        let ranges = self.inspectable_names(caller, prefix)?.ranges;

        let work = self.work.start(caller, None)?;
        let search = OverviewSearch::new(ranges, params);
        let body = self.search(&work, search, LOCKS_PER_CHUNK, Machine::search_overview).await?;
        Ok(RpcResponse { now: self.replicator.lease_now(), body })
    }

    /// Summarizes the locks under a prefix, for their metrics. An alert must not be silent because
    /// of an outdated or partial view. The node therefore catches up first, and the caller needs the
    /// permission for the whole prefix.
    pub async fn lock_summaries(
        &self,
        context: &RequestContext,
        prefix: &str,
    ) -> Result<LockSummaries, ServiceError> {
        self.permit(&context.caller, Action::Inspect, Scope::Prefix(prefix))?;
        self.prepare_fresh_read(context).await?;

        let work = self.work.start(&context.caller, None)?;
        let search = SummarySearch::new(prefix.to_owned(), SUMMARIZED_LOCKS_MAX);
        self.search(&work, search, LOCKS_PER_CHUNK, Machine::search_summaries).await
    }

    /// Counts the locks under a prefix that are held, waited for or delayed. The count is as recent
    /// as a listing, and needs the same permission.
    pub async fn count_locks_in_use(
        &self,
        context: &RequestContext,
        prefix: &str,
    ) -> Result<u64, ServiceError> {
        // The leader authorizes this listing, and confirms its leadership for it.
        self.send(context, typed::locks(prefix.to_owned(), None, 1)).await?;
        self.catch_up_after_leader_read(context).await?;

        let params =
            OverviewParams { state: Some(StateFilter::InUse), ..OverviewParams::default() };
        let search = OverviewSearch::new(vec![NameRange::Prefix(prefix.to_owned())], params);
        let work = self.work.start_over_quota(&context.caller, None);
        let overview =
            self.search(&work, search, LOCKS_PER_CHUNK, Machine::search_overview).await?;
        Ok(overview.counts.match_count)
    }

    /// Scans the local state in chunks. The work pool schedules each chunk, and charges it to the
    /// caller.
    ///
    /// Fails after [`REQUEST_DEADLINE`]. An overview restarts whenever its index is discarded, so it
    /// might otherwise never complete on a busy node.
    async fn search<S: Send, T>(
        &self,
        work: &Work<'_>,
        mut search: S,
        chunk_size: usize,
        step: fn(&Machine, &mut S, usize) -> ControlFlow<T>,
    ) -> Result<T, ServiceError> {
        let searching = async {
            loop {
                let read_chunk = || {
                    self.replicator.with_machine(|machine| step(machine, &mut search, chunk_size))
                };
                if let ControlFlow::Break(result) = work.search_chunk(read_chunk).await {
                    return result;
                }
            }
        };
        timeout(REQUEST_DEADLINE, searching).await.map_err(|_elapsed| {
            let reason = "the search took too long; retry, or use a longer prefix";
            ServiceError::Overloaded(reason.to_owned())
        })
    }

    /// Returns the grants that are held or have ended since the cursor `after` of an earlier
    /// response.
    /// The searches count towards the caller's CPU quota. They name no connection (`None`), so
    /// anonymous callers share one queue in the work pool.
    pub async fn recent_grants(
        &self,
        caller: &Caller,
        scope: NameRange,
        after: u64,
    ) -> Result<RecentGrants, ServiceError> {
        // A caller that may inspect only parts of a prefix gets one search for each part.
        let visible_scopes = self.inspectable_ranges(caller, scope)?;

        // The searches share the size limits of one response.
        let search_count = visible_scopes.len().max(1);
        let grants_max = RECENT_MAX / search_count;
        let bytes_max = RECENT_BYTES_MAX / search_count;

        let work = self.work.start(caller, None)?;
        let mut merged: Option<RecentGrants> = None;
        for scope in visible_scopes {
            let search = RecentSearch::new(scope, after, grants_max, bytes_max);
            let grants =
                self.search(&work, search, GRANTS_PER_CHUNK, Machine::search_recent).await?;
            merged = Some(match merged {
                Some(merged) => merge(merged, grants),
                None => grants,
            });
        }
        Ok(merged.unwrap_or_default())
    }
}
