//! Converts the state machine's types to the wire types of the API.

use std::time::Duration;

use oarlock_client::wire;
use oarlock_core::command::{KEPT_KEY, Mode, RESULT_KEY};
use oarlock_core::history::{BUILD_KEY, PastGrant};
use oarlock_core::ids::{Metadata, Owner};
use oarlock_core::outcome::{Freeze, Grant, Holder, SessionInfo, TickRun, ValueInfo};
use oarlock_core::past_wait::{Blocker, BlockerKind, PastWait};
use oarlock_core::query::{LockView, WaiterView};
use oarlock_core::time::{LeaseTime, ms};
use oarlock_service::Service;
use oarlock_service::diagnostics::Link;
use oarlock_service::gateway::admin::status::NodeState;
use oarlock_service::replicator::{ClusterStatus, Comparison};
use oarlock_service::telemetry::labels;
use serde::Serialize;

use crate::net::http::rfc3339;

/// The metadata key in which nodes record the identity of a named holder, so that it is available
/// in the history. It is removed from all responses.
pub(crate) const IDENTITY_KEY: &str = "oarlock.identity";

/// A response body with an additional `as` field, which is present if the lease has a named holder.
#[derive(Serialize)]
pub(crate) struct WithHolder<T> {
    #[serde(flatten)]
    body: T,
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
}

impl<T> WithHolder<T> {
    pub(crate) fn new(body: T, grant: &Grant) -> Self {
        Self { body, holder: grant.metadata.get(wire::HOLDER_KEY).map(str::to_owned) }
    }
}

/// Converts a grant for the client that owns it. The result includes the lease id.
pub(crate) fn named_lease(grant: &Grant, now: LeaseTime) -> WithHolder<wire::Lease> {
    WithHolder::new(lease(grant, now), grant)
}

pub(crate) fn metadata(metadata: &Metadata) -> wire::Metadata {
    let mut entries = wire::Metadata::from(metadata.clone());
    entries.remove(IDENTITY_KEY);
    entries
}

/// The run of a tick as clients see it.
pub(crate) fn tick(run: &TickRun) -> wire::Tick {
    wire::Tick {
        owner: run.owner.to_string(),
        token: run.token.0,
        started: rfc3339(run.started_wall_ms),
        running: run.end_reason.is_none(),
        how: run.end_reason.map(|end_reason| labels::lease_end(end_reason).to_owned()),
    }
}

/// Formats a holder or waiter for display: its owner, and its holder name if it has one.
pub(crate) fn who(owner: &Owner, lease_metadata: &Metadata) -> String {
    wire::who(owner.as_str(), &metadata(lease_metadata)).into_owned()
}

/// Returns the wire mode and, in the `permits` mode, the number of permits and their limit.
pub(crate) fn mode(mode: Mode) -> (wire::Mode, Option<u32>, Option<u32>) {
    match mode {
        Mode::Exclusive => (wire::Mode::Exclusive, None, None),
        Mode::Shared => (wire::Mode::Shared, None, None),
        Mode::Permits(permits) => {
            (wire::Mode::Permits, Some(permits.count()), Some(permits.limit()))
        }
    }
}

pub(crate) fn lease(grant: &Grant, now: LeaseTime) -> wire::Lease {
    let (mode, permits, limit) = mode(grant.mode);
    wire::Lease {
        lease_id: grant.lease_id.to_string(),
        lock: grant.name.shown().to_owned(),
        mode,
        permits,
        limit,
        owner: grant.owner.as_str().to_owned(),
        token: grant.token.0,
        ttl_ms: grant.ttl_ms,
        remaining_ms: remaining(grant.deadline, now),
        waited_ms: grant.waited_ms,
        session_id: grant.session_id.map(|id| id.to_string()),
        metadata: metadata(&grant.metadata),
    }
}

pub(crate) fn holder(holder: &Holder, now: LeaseTime) -> wire::Holder {
    let (mode, permits, limit) = mode(holder.mode);
    wire::Holder {
        owner: holder.owner.to_string(),
        mode,
        permits,
        limit,
        token: holder.token.0,
        since: rfc3339(holder.since_wall_ms),
        held_ms: now.ms_since(holder.granted_at),
        renewed_ms_ago: now.ms_since(holder.renewed_at),
        remaining_ms: remaining(holder.deadline, now),
        in_session: holder.in_session,
        metadata: metadata(&holder.metadata),
    }
}

pub(crate) fn freeze(freeze: &Freeze, now: LeaseTime) -> wire::Freeze {
    let except = freeze.except.iter().map(ToString::to_string).collect();
    wire::Freeze::new(freeze.covers.to_string(), holder(&freeze.holder, now), except)
}

pub(crate) fn waiter(waiter: &WaiterView) -> wire::Waiter {
    let (mode, permits, _) = mode(waiter.mode);
    wire::Waiter {
        owner: waiter.owner.to_string(),
        mode,
        permits,
        position: waiter.position,
        waiting_ms: waiter.waiting_ms,
        attached: waiter.is_attached,
        metadata: metadata(&waiter.metadata),
    }
}

/// Converts a lock to its wire form at lease time `now`. `why` and `staleness_ms` are left for the
/// caller to set.
pub(crate) fn lock(view: &LockView, now: LeaseTime) -> wire::Lock {
    // `waiting_ms` was measured at the last log entry. A cluster without deadlines appends no
    // entries, so add the time since then.
    let mut waiters: Vec<_> = view.waiters.iter().map(waiter).collect();
    for waiter in &mut waiters {
        waiter.waiting_ms = waiter.waiting_ms.saturating_add(now.ms_since(view.now));
    }

    // A value is current while the grant that wrote it is among the listed holders.
    let value = view.value.as_deref().map(|info| {
        let is_current = view.holders.iter().any(|holder| holder.token == info.token);
        value(view.name.as_str(), info, is_current)
    });

    wire::Lock {
        lock: view.name.to_string(),
        held: view.holder_count > 0,
        holders: view.holders.iter().map(|entry| holder(entry, now)).collect(),
        holder_count: view.holder_count,
        waiters,
        queue_length: view.queue_length,
        last_token: view.last_token.map(|token| token.0),
        token_ceiling: view.token_ceiling.0,
        revision: view.revision.map(|revision| revision.0),
        value,
        ..wire::Lock::default()
    }
}

pub(crate) fn staleness(age: Option<Duration>) -> wire::Staleness {
    age.map_or(wire::Staleness::Unknown, |age| wire::Staleness::Ms(ms(age)))
}

pub(crate) fn session(info: &SessionInfo, now: LeaseTime) -> wire::Session {
    wire::Session {
        session_id: info.session_id.to_string(),
        owner: info.owner.to_string(),
        ttl_ms: info.ttl_ms,
        remaining_ms: info.deadline.ms_since(now),
        leases: info.lease_count,
        metadata: metadata(&info.metadata),
    }
}

/// Converts this node's view of the cluster to its wire form.
pub(crate) fn cluster(state: &NodeState) -> wire::Cluster {
    let status = &state.status;
    wire::Cluster {
        cluster_id: status.cluster_id.map(|id| format!("{id:032x}")),
        node_id: status.node_id,
        leader_id: state.leadership.leader_id,
        term: state.leadership.term,
        members: status
            .members
            .iter()
            .map(|member| wire::Member {
                id: member.id,
                api_address: member.api_address.clone(),
                peer_address: member.peer_address.clone(),
                voter: member.voter,
                lag_entries: member.lag_entries,
            })
            .collect(),
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        quorum_age_ms: status.quorum_age.map(ms),
        ready: state.ready,
        silent: unreachable_members(status),
        diagnostics: None,
    }
}

/// Returns the other members that this node cannot reach, or `None` if it does not know.
fn unreachable_members(status: &ClusterStatus) -> Option<Vec<u64>> {
    let reachable = status.answering.as_ref()?;
    let ids = status.members.iter().map(|member| member.id);
    Some(ids.filter(|id| *id != status.node_id && !reachable.contains(id)).collect())
}

pub(crate) fn diagnostics(service: &Service, status: &ClusterStatus) -> wire::Diagnostics {
    let raft = service.raft_diagnostics();
    wire::Diagnostics {
        node_id: status.node_id,
        links: raft.links.into_iter().map(link).collect(),
        comparisons: status.comparisons.as_deref().map(comparisons),
        recent_elections: raft.recent_elections,
        disk_hung: raft.is_disk_hung,
        recent_pauses: service.recent_pauses(),
        election_timeout_min_ms: ms(raft.election_timeout_min),
        election_timeout_max_ms: ms(raft.election_timeout_max),
    }
}

fn link(observed: Link) -> wire::Link {
    wire::Link {
        node_id: observed.node_id,
        has_contact: observed.has_contact,
        round_trips_ms: observed.round_trips.into_iter().map(ms).collect(),
    }
}

fn comparisons(voters: &[Comparison]) -> Vec<wire::Comparison> {
    let comparison = |voter: &Comparison| wire::Comparison {
        node_id: voter.node_id,
        age_ms: voter.age.map(ms),
        differs: voter.differs,
    };
    voters.iter().map(comparison).collect()
}

pub(crate) fn value(lock: &str, info: &ValueInfo, is_current: bool) -> wire::Value {
    wire::Value {
        lock: lock.to_owned(),
        value: info.value.as_str().to_owned(),
        token: info.token.0,
        owner: info.owner.to_string(),
        written: rfc3339(info.written_wall_ms),
        revision: info.revision.0,
        current: is_current,
    }
}

pub(crate) fn past_grant(grant: &PastGrant) -> wire::PastGrant {
    let (mode, permits, limit) = mode(grant.mode);
    let end = grant.end.as_ref();
    wire::PastGrant {
        lock: grant.name.to_string(),
        token: grant.token.0,
        owner: grant.owner.to_string(),
        mode,
        permits,
        limit,
        metadata: metadata(&grant.metadata),
        since: rfc3339(grant.granted_wall_ms),
        until: end.map(|end| rfc3339(end.wall_ms)),
        waited_ms: grant.waited_ms,
        held_ms: grant.held_ms,
        how: end.map(|end| labels::lease_end(end.end_reason).to_owned()),
        reason: reason_of(grant),
    }
}

pub(crate) fn past_wait(wait: &PastWait) -> wire::PastWait {
    let mut metadata = metadata(&wait.metadata);
    metadata.extend(wait.build.map(|build| (BUILD_KEY.to_owned(), build.to_string())));
    wire::PastWait {
        lock: wait.name.to_string(),
        owner: wait.owner.to_string(),
        metadata,
        since: rfc3339(wait.ended_wall_ms.saturating_sub(wait.elapsed_ms)),
        until: rfc3339(wait.ended_wall_ms),
        waited_ms: wait.waited_ms,
        requests: wait.requests,
        how: labels::lease_end(wait.end_reason).to_owned(),
        reason: wait.reason.as_ref().map(ToString::to_string),
        multi_lock: wait.has_other_locks,
        blocked_by: wait.blockers.iter().map(|it| blocker(it, wait)).collect(),
        omitted: wait.omitted,
    }
}

fn blocker(blocker: &Blocker, wait: &PastWait) -> wire::Blocker {
    let (frozen, others) = match &blocker.kind {
        BlockerKind::Freeze(name) => (Some(name.to_string()), 0),
        BlockerKind::Holder { others } => (None, *others),
        BlockerKind::LockDelay | BlockerKind::MinHold | BlockerKind::Waiter => (None, 0),
    };
    wire::Blocker {
        kind: labels::blocker(&blocker.kind).to_owned(),
        lock: blocker.name.to_string(),
        frozen,
        owner: blocker.owner.as_ref().map(ToString::to_string),
        metadata: metadata(&blocker.metadata),
        token: blocker.token.map(|token| token.0),
        others,
        started_later: wait.started_before(blocker),
    }
}

/// Returns the reason of a force release or of a failure.
fn reason_of(grant: &PastGrant) -> Option<String> {
    if let Some(end) = &grant.end
        && let Some(reason) = &end.reason
    {
        return Some(reason.to_string());
    }

    // A report that keeps the lock does not end the grant, and has its reason in the metadata.
    grant.metadata.get(RESULT_KEY)?;
    grant.metadata.get(KEPT_KEY)?;
    grant.metadata.get("reason").map(str::to_owned)
}

pub(crate) fn remaining(deadline: Option<LeaseTime>, now: LeaseTime) -> Option<u64> {
    deadline.map(|deadline| deadline.ms_since(now))
}
