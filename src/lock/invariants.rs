//! The invariant checker.
//!
//! Verifies the invariants that are numbered in the crate documentation. Tests and the simulation
//! run it after every command. It is not for production use: its cost grows with the size of the
//! state.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use crate::machine::Machine;
use crate::state::chunked_log::Chunk;
use crate::state::deadlines::DeadlineKind;
use crate::state::dedup::TombstoneLog;
use crate::state::freeze_index::FreezeIndex;
use crate::state::lease::{GrantState, Lease, LeaseState};
use crate::state::lock_table::{BuildSequence, Lock, PermitPool};
use crate::state::session_table::OpenedSession;
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::{RequestEffect, TombstoneChunk, TombstoneRef};
use crate::state::tombstone_index::LogKind;
use crate::types::command::{LeaseLifetime, Mode};
use crate::types::ids::{LeaseId, LockName, RequestId, SessionId, Subject};
use crate::types::limits::count;

/// Returns the violation as an error unless the condition holds.
pub(crate) fn ensure(condition: bool, violation: impl fmt::Display) -> Result<(), String> {
    if condition { Ok(()) } else { Err(violation.to_string()) }
}

/// Checks that a held lease does not expire before its last renewal plus its TTL (invariant 7, and
/// P3 in `docs/guarantees.md`). A write may leave the deadline of a lease with a payload unchanged,
/// so such a lease only needs a deadline exactly if it has a TTL (invariant 17).
fn check_lifetime(lease: &Lease, held: &GrantState) -> Result<(), String> {
    let promised = lease.own_deadline(held.renewed_at);
    let Some(payload) = lease.attached() else {
        // A command-scoped lease cannot be renewed beyond the maximum hold time of the persistent
        // lease that it joined. That limit is not known here, so any deadline since the grant is
        // accepted.
        let is_limited = lease.is_command_scoped() && held.expires_at >= Some(held.granted_at);
        return ensure(held.expires_at >= promised || is_limited, "expires before its TTL (P3)");
    };

    ensure(
        held.expires_at.is_some() == promised.is_some(),
        "deadline does not match the TTL of its payload",
    )?;
    ensure(payload.version > 0, "payload has version 0")?;

    // Only a transaction creates a lease with a payload, and gives it no request id. Such a lease
    // never waits, so it has no `claim_until`. The TTL is stored with the payload, so the lifetime
    // is `Forever`.
    let is_plain = lease.mode == Mode::Exclusive
        && lease.lifetime == LeaseLifetime::Forever
        && lease.request_id.is_none()
        && held.claim_until.is_none();
    ensure(is_plain, "has a payload but is not a plain exclusive lease")
}

impl Machine {
    /// Checks all invariants. The error describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        for (name, lock) in self.locks().iter() {
            self.check_lock(name, lock).map_err(|violation| format!("lock {name}: {violation}"))?;
        }
        for (lease_id, lease) in self.leases().iter() {
            self.check_lease(lease_id, lease).map_err(|violation| {
                format!("lease {lease_id:?} of {}: {violation}", lease.name)
            })?;
        }
        for (session_id, opened) in &self.sessions().open {
            self.check_session(*session_id, opened)
                .map_err(|violation| format!("session {session_id:?}: {violation}"))?;
        }
        self.check_holders()?;

        // The checks above find every object in its indexes. The counts show that the indexes have
        // no further entries.
        self.check_lock_counts()?;
        self.check_lease_counts()?;
        self.check_limits()?;

        self.check_records()?;
        self.check_accounts()?;
        self.check_dedup()?;
        self.check_history()
    }

    /// Checks a lock against its leases, its tokens and its queue (invariants 2 to 5 in the crate
    /// documentation). The messages cite P2, P4 and P8 of `docs/guarantees.md`.
    fn check_lock(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        ensure(!lock.is_idle(), "is free but was not removed")?;
        self.check_compatibility(lock)?;

        for (token, lease_id) in self.table().holders(lock) {
            let Some(lease) = self.leases().get(&lease_id) else {
                return Err(format!("holder {lease_id:?} has no lease"));
            };
            ensure(
                lease.name == *name && lease.token() == Some(token),
                format_args!("holder {lease_id:?} has a different lock or fencing token"),
            )?;
            ensure(
                Some(token) <= lock.last_token() && token <= self.token_ceiling(),
                format_args!("fencing token {} is above the latest issued (P2)", token.0),
            )?;
        }

        for (ticket, lease_id) in lock.queue.iter() {
            let lease = self.leases().get(&lease_id);
            let is_waiting = lease.is_some_and(|lease| lease.ticket() == Some(ticket));
            ensure(
                is_waiting,
                format_args!("{lease_id:?} is queued but not in the waiting state"),
            )?;
        }
        ensure(lock.queue.is_consistent(), "queue contains an empty block")?;

        // A waiter that could be granted may remain only if fencing tokens have run out, or if a
        // command has reached its work limit and deferred the grant to a later one.
        if let Some(lock_slot) = self.locks().find(name)
            && let Some(lease_id) = self.grantable(lock_slot)
        {
            let leases = self.leases_of_request(&lease_id);
            ensure(
                self.is_deferred(leases) || self.tokens_left() < count(leases.len()),
                "next eligible waiter was not granted the lock (P4, P8)",
            )?;
        }

        ensure(lock.queue.len() <= self.limits().queue_length_max, "queue too long")?;
        ensure(lock.holders.len() <= self.limits().holders_max, "too many holders")?;
        self.check_lock_extras(name, lock)?;
        ensure(lock.revision <= self.revision(), "revision is above the latest issued")
    }

    /// Checks the optional parts of a lock (invariants 13, 19 and 23). Each part that expires must
    /// be in the deadline index, or it would stay forever.
    fn check_lock_extras(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        let extras = lock.extras();
        if let Some(closed_until) = extras.closed_until {
            let due = DeadlineKind::Lock(name.clone());
            ensure(self.deadlines().contains(closed_until, due), "lock-delay is not indexed")?;
        }
        ensure(
            extras.minimum_until <= extras.closed_until,
            "becomes available before its minimum hold time ends",
        )?;
        ensure(
            extras.delay_until <= extras.closed_until,
            "becomes available before its lock-delay ends",
        )?;

        ensure(extras.tick.is_some() || !extras.is_tick_early, "a missing tick is early")?;
        if let Some(run) = &extras.tick {
            let due = DeadlineKind::Tick(name.clone());
            ensure(self.deadlines().contains(run.retained_until, due), "tick is not indexed")?;
            let is_held = lock.holders.get(run.token).is_some();
            let is_kept = self.kept_lease(name, run.token).is_some();
            ensure(
                (is_held && !is_kept) == run.end_reason.is_none(),
                "tick does not record how its run ended",
            )?;
        }

        for (pipeline, latest) in lock.stored_builds() {
            let due = DeadlineKind::Build(BuildSequence::new(name, pipeline).into());
            ensure(
                self.deadlines().contains(latest.retained_until, due),
                "build number is not indexed",
            )?;
        }

        if let Some(value) = &extras.value {
            ensure(
                Some(value.token) <= lock.last_token(),
                "value was not written under a grant of this lock",
            )?;
        }
        Ok(())
    }

    /// Whether the lock of any of these leases has grants deferred to an `Advance`.
    fn is_deferred(&self, leases: &[LeaseId]) -> bool {
        self.group_members(leases).any(|lease| {
            let lock = self.locks().at(lease.lock);
            lock.is_some_and(|lock| lock.extras().deferred_at.is_some())
                || self.is_thawing(&lease.name)
        })
    }

    /// Returns the modes of those of these leases that exist. Other checks report the missing ones.
    fn modes_of(&self, lease_ids: impl Iterator<Item = LeaseId>) -> Vec<Mode> {
        lease_ids.filter_map(|id| self.leases().get(&id)).map(|lease| lease.mode).collect()
    }

    /// Checks that the holders of a lock may hold it together: there is only one, all are shared,
    /// or all have permits of a semaphore within its limit. This is invariant 1, and the exclusion
    /// guarantee P1 in `docs/guarantees.md`.
    fn check_compatibility(&self, lock: &Lock) -> Result<(), String> {
        let limit = self.check_permit_pool(lock)?;
        let modes = self.modes_of(self.table().holders(lock).map(|(_, lease_id)| lease_id));

        let mut permits = 0_u64;
        for mode in &modes {
            if let Mode::Permits(claimed) = mode {
                permits = permits.saturating_add(u64::from(claimed.count()));
            }
        }

        // Holders are not revoked when the limit is lowered, so they may then exceed it.
        let is_within_limit = permits <= u64::from(limit) || lock.extras().new_limit.is_some();
        let are_all_shared = modes.iter().all(|mode| *mode == Mode::Shared);
        let are_all_permits = modes.iter().all(|mode| matches!(mode, Mode::Permits(_)));
        ensure(
            modes.len() == 1 || are_all_shared || (are_all_permits && is_within_limit),
            "holders have incompatible modes (P1)",
        )?;
        ensure(permits == u64::from(lock.holders.permits()), "permit count is wrong")
    }

    /// Checks that all held and waiting claims for permits specify one limit, and that the lock's
    /// pool counts them (invariant 12). Returns the limit of the pool, or 0 if there is none.
    fn check_permit_pool(&self, lock: &Lock) -> Result<u32, String> {
        let holders = self.table().holders(lock);
        let held = holders.flat_map(|(token, first_id)| self.leases_of_grant(token, first_id));
        let waiting = lock.queue.iter().map(|(_, lease_id)| lease_id);
        let has_new_limit = lock.extras().new_limit.is_some();

        let mut pool = PermitPool { limit: 0, claims: 0 };
        for mode in self.modes_of(held.chain(waiting)) {
            let Mode::Permits(permits) = mode else { continue };
            let has_same_limit = pool.claims == 0 || pool.limit == permits.limit();
            ensure(has_same_limit || has_new_limit, "holders have different permit limits")?;
            pool = PermitPool { limit: permits.limit(), claims: pool.claims.saturating_add(1) };
        }

        // After a change of the limit, the claims no longer determine that of the pool.
        if has_new_limit {
            ensure(pool.claims > 0, "has a permit limit but no lease with permits")?;
            pool.limit = lock.extras().pool.map_or(0, |stored| stored.limit);
        }

        let expected = if pool.claims > 0 { Some(pool) } else { None };
        ensure(lock.extras().pool == expected, "permit pool is inconsistent")?;
        Ok(pool.limit)
    }

    /// Checks that a lease agrees with its lock, its session and the indexes (invariants 4 and 6 to
    /// 8 in the crate documentation).
    fn check_lease(&self, lease_id: LeaseId, lease: &LeaseEntry) -> Result<(), String> {
        let lock = self.locks().get(&lease.name).ok_or_else(|| "has no lock".to_string())?;
        ensure(
            self.locks().find(&lease.name) == Some(lease.lock),
            "refers to the slot of another lock",
        )?;

        match &lease.state {
            LeaseState::Waiting(waiting) => {
                let is_queued = lock.queue.get(waiting.ticket) == Some(lease_id);
                ensure(is_queued, "is waiting but not in the queue")?;
                let is_indexed = self.table().attached.contains(&lease_id);
                ensure(is_indexed == lease.is_attached(), "attachment is not indexed")?;
                self.check_group(lease_id, lease)?;
            }
            LeaseState::Held(held) => {
                // The holder set has only the lowest lease id of a grant (invariant 15). The other
                // leases of that grant are its shares.
                let first_id = self.table().holder(lock, held.token);
                let shares = self.table().shares.get(&held.token);
                let is_share = shares.is_some_and(|shares| shares.contains(&lease_id));
                let is_holder =
                    if is_share { first_id < Some(lease_id) } else { first_id == Some(lease_id) };
                ensure(is_holder, "is held but not among the holders of its lock")?;

                // A lease that has joined a grant is younger than that grant. Only the leases of a
                // session or a named holder share grants, and those that are kept after a failure.
                let may_have_joined =
                    lease.session_id().is_some() || lease.holder().is_some() || lease.is_kept();
                let is_in_order = (may_have_joined || lease.acquired_at <= held.granted_at)
                    && held.granted_at <= held.renewed_at
                    && held.renewed_at <= self.now();
                ensure(is_in_order, "timestamps are out of order")?;
                check_lifetime(lease, held)?;
            }
        }

        if lease.is_kept() {
            self.check_kept(lease_id, lease)?;
        }

        let indexed_deadline = self.deadlines().of_lease(self.leases(), lease_id);
        ensure(indexed_deadline == lease.deadline(), "deadline is not indexed")?;

        if let Some(session_id) = lease.session_id() {
            let opened = self.sessions().open.get(&session_id);
            let is_listed = opened.is_some_and(|opened| opened.leases.contains(&lease_id));
            ensure(is_listed, "is missing from its session")?;
        }
        self.check_request(lease.request_id(), RequestEffect::Created(Subject::Lease(lease_id)))
    }

    /// Invariant 24.
    fn check_kept(&self, lease_id: LeaseId, lease: &Lease) -> Result<(), String> {
        let token = lease.token().ok_or_else(|| "is kept but not held".to_string())?;
        let is_indexed = self.table().kept.contains(&(lease.name.clone(), token, lease_id));
        ensure(is_indexed, "is kept but not indexed")?;

        let is_independent = lease.lifetime == LeaseLifetime::Forever && lease.link().is_none();
        ensure(is_independent, "is kept but has a TTL or a named holder")
    }

    /// Invariant 14: a multi-lock request waits in the queues of all its locks.
    fn check_group(&self, lease_id: LeaseId, lease: &Lease) -> Result<(), String> {
        if lease.membership().is_none() {
            return Ok(());
        }
        let Some(group) = self.table().group(lease_id) else {
            return Err(format!("waits in a nonexistent group: {:?}", lease.extras));
        };
        ensure(group.contains(&lease_id), "is missing from its group")?;

        for &member_id in group {
            let waits_with_it = self.group_member(member_id).is_some_and(|member| {
                member.token().is_none() && member.session_id() == lease.session_id()
            });
            ensure(waits_with_it, "is waiting while part of its group is not")?;
        }
        Ok(())
    }

    /// Invariants 6 to 8, from the session's side.
    fn check_session(&self, session_id: SessionId, opened: &OpenedSession) -> Result<(), String> {
        let session = &opened.session;
        let due = DeadlineKind::Session(session_id);
        ensure(self.deadlines().contains(session.deadline, due), "deadline is not indexed")?;
        let promised = session.renewed_at.plus_ms(session.ttl.ms());
        ensure(session.deadline >= promised, "expires before its TTL (P3)")?;

        for lease_id in &opened.leases {
            let lease = self.leases().get(lease_id);
            ensure(
                lease.is_some_and(|lease| lease.session_id() == Some(session_id)),
                format_args!("lists {lease_id:?}, which does not belong to it"),
            )?;
        }
        self.check_request(session.request_id, RequestEffect::Created(Subject::Session(session_id)))
    }

    /// Invariant 8.
    fn check_request(&self, id: Option<RequestId>, effect: RequestEffect) -> Result<(), String> {
        let is_known = id.is_none() || self.by_request(id) == Some(effect);
        ensure(is_known, "request ID is missing from the deduplication table (P7)")
    }

    fn count_locks(&self, is_counted: impl Fn(&Lock) -> bool) -> usize {
        self.locks().iter().filter(|(_, lock)| is_counted(lock)).count()
    }

    fn count_leases(&self, is_counted: impl Fn(&Lease) -> bool) -> usize {
        self.leases().iter().filter(|(_, lease)| is_counted(lease)).count()
    }

    fn sum_over_locks(&self, amount_of: impl Fn(&Lock) -> usize) -> usize {
        self.locks().iter().map(|(_, lock)| amount_of(lock)).sum()
    }

    /// Checks the counters and indexes that are derived from the locks, and the deadline index.
    fn check_lock_counts(&self) -> Result<(), String> {
        let closed = self.count_locks(|lock| lock.extras().closed_until.is_some());
        ensure(self.closed_count() == closed, "count of unavailable locks is wrong")?;
        // A lock stores the latest granted build number of each CI pipeline, and the last run of
        // its scheduled job (the tick).
        let builds = self.sum_over_locks(|lock| lock.stored_builds().count());
        ensure(self.build_count() == builds, "build count is wrong")?;
        let ticks = self.count_locks(|lock| lock.extras().tick.is_some());
        ensure(self.tick_count() == ticks, "tick count is wrong")?;
        let values = self.count_locks(|lock| lock.extras().value.is_some());
        ensure(self.value_count() == values, "value count is wrong")?;
        let reachable = self.locks().iter().count();
        ensure(self.locks().len() == reachable, "a lock is missing from the name index")?;

        let freezes = self.locks().iter().filter(|(name, _)| name.frozen().is_some()).count();
        ensure(self.locks().freezes == freezes, "freeze count is wrong")?;
        let is_consistent = self.table().freeze_index == self.rebuilt_freeze_index();
        ensure(is_consistent, "freeze index is inconsistent")?;

        let mut deferred = BTreeSet::new();
        for (name, lock) in self.locks().iter() {
            if let Some(since) = lock.extras().deferred_at {
                deferred.insert((since, name.clone()));
            }
        }
        ensure(
            self.deadlines().deferred == deferred,
            "a lock with deferred grants is not indexed",
        )?;

        // Each of these items has exactly one deadline, so a further entry would be stale. Build
        // numbers and ticks have one because they are retained only for some time. `indexed` is
        // that of a named holder.
        let leases = self.count_leases(|lease| lease.deadline().is_some());
        let sessions = self.sessions().open.len();
        let holders =
            self.named_holders().values().filter(|holder| holder.indexed.is_some()).count();
        let deadlines: usize = [leases, sessions, holders, closed, builds, ticks].iter().sum();
        ensure(self.deadlines().len() == deadlines, "a deadline refers to a nonexistent item")
    }

    /// Checks the counters and indexes that are derived from the leases.
    fn check_lease_counts(&self) -> Result<(), String> {
        let waiting = self.count_leases(|lease| lease.token().is_none());
        ensure(self.table().waiting_count == waiting, "waiter count is wrong")?;
        ensure(
            self.sum_over_locks(|lock| lock.queue.len()) == waiting,
            "a waiter is in two queues",
        )?;
        ensure(self.table().attached.len() <= waiting, "an attached lease is not waiting")?;

        let waiting_builds =
            self.count_leases(|lease| lease.token().is_none() && lease.build().is_some());
        let indexed_builds = self.sum_over_locks(|lock| {
            lock.extras().builds.values().map(|builds| builds.waiting.len()).sum()
        });
        ensure(indexed_builds == waiting_builds, "count of waiting builds is wrong")?;

        // A held lease either represents its grant among the holders, or is a further share of it.
        let held = self.leases().len().saturating_sub(waiting);
        let grants = self.sum_over_locks(|lock| lock.holders.len());
        let shares: usize = self.table().shares.values().map(BTreeSet::len).sum();
        ensure(grants.saturating_add(shares) == held, "count of held leases is wrong")?;

        let kept = self.count_leases(Lease::is_kept);
        ensure(self.table().kept.len() == kept, "count of kept leases is wrong")?;

        let payload_bytes: usize =
            self.leases().iter().map(|(_, lease)| lease.payload_bytes()).sum();
        ensure(self.table().payload_bytes == payload_bytes, "payload byte count is wrong")?;

        // A request id belongs to a live lease, a live session, or a tombstone.
        let of_leases = self.count_leases(|lease| lease.request_id.is_some());
        let sessions = self.sessions().open.values();
        let of_sessions = sessions.filter(|opened| opened.session.request_id.is_some()).count();
        let request_ids: usize =
            [of_leases, of_sessions, self.dedup().with_request_id.len].iter().sum();
        ensure(self.request_count() == request_ids, "a request ID refers to no lease or session")
    }

    /// Checks that no limit of the whole cluster is exceeded (invariant 10). Relies on the
    /// counters, which the caller has checked.
    fn check_limits(&self) -> Result<(), String> {
        let limits = self.limits();

        // A closed lock, such as one in its lock-delay, counts as a lease, but only once it has no
        // holders. One lost lease can leave both a lock-delay and a placeholder grant for the rest
        // of its minimum hold, and must not count twice.
        let closed_and_empty = self
            .count_locks(|lock| lock.extras().closed_until.is_some() && lock.holders.is_empty());
        let leases = self.leases().len().saturating_add(closed_and_empty);
        ensure(leases <= limits.leases_max, "too many leases and unavailable locks")?;

        ensure(self.session_count() <= limits.sessions_max, "too many sessions")?;
        for opened in self.sessions().open.values() {
            ensure(
                opened.leases.len() <= limits.leases_per_session_max,
                "too many leases in a session",
            )?;
        }

        // At older feature levels, build numbers have no limit of their own.
        if self.rules().evicts_builds() {
            ensure(self.build_count() <= limits.builds_max, "too many stored build numbers")?;
        }
        ensure(self.value_count() <= limits.values_max, "too many values")?;
        ensure(
            self.table().payload_bytes <= limits.total_payload_bytes_max,
            "payloads exceed their size limit",
        )?;

        ensure(self.request_count() <= self.request_ids_max(), "too many request IDs")?;
        // The latest tombstone is kept even if the limit is 0.
        let recent_max = limits.tombstones_without_request_id_max.max(1);
        ensure(self.dedup().without_request_id.len <= recent_max, "too many recent tombstones")?;
        ensure(self.token_ceiling().0 <= limits.token_max, "a fencing token exceeds the maximum")
    }

    /// Rebuilds the freeze index from the leases.
    fn rebuilt_freeze_index(&self) -> FreezeIndex {
        let mut freeze_index = FreezeIndex::default();
        for (lease_id, lease) in self.leases().iter() {
            if let Some(scope) = lease.freeze_scope()
                && let Some(token) = lease.token()
            {
                freeze_index.insert(token, lease_id, scope);
            }
        }
        freeze_index
    }

    /// Invariants 10 and 16.
    fn check_records(&self) -> Result<(), String> {
        let records = &self.records().by_key;
        ensure(records.len() <= self.limits().records_max, "too many records")?;

        let mut revisions = BTreeSet::new();
        for (key, record) in records {
            let was_issued = record.revision <= self.records().revision;
            ensure(was_issued, format_args!("record {key} has a revision that was never issued"))?;
            let is_unique = revisions.insert(record.revision);
            ensure(
                is_unique,
                format_args!("record {key} has the same revision as another record"),
            )?;
        }
        Ok(())
    }

    /// Invariant 18.
    fn check_accounts(&self) -> Result<(), String> {
        let account_by_item = &self.accounts().charged;
        for item in account_by_item.keys() {
            ensure(
                self.exists(item),
                format_args!("{item:?} counts toward a quota but does not exist"),
            )?;
        }

        let charges = account_by_item.iter().map(|(item, account)| (item.clone(), *account));
        ensure(self.recount(charges) == *self.accounts(), "quota usage is wrong")
    }

    /// Invariants 9 and 10.
    fn check_dedup(&self) -> Result<(), String> {
        let dedup = self.dedup();
        self.check_log(LogKind::RequestTombstones, &dedup.with_request_id)?;
        self.check_log(LogKind::PlainTombstones, &dedup.without_request_id)?;

        let tombstones = dedup.with_request_id.len.saturating_add(dedup.without_request_id.len);
        ensure(dedup.indexed_count() == tombstones, "tombstone index is inconsistent")
    }

    /// Invariant 10, for the history.
    fn check_history(&self) -> Result<(), String> {
        let history = self.history();
        let grants: usize = history.ring.chunks.iter().map(Vec::len).sum();
        ensure(grants == history.ring.len, "history count is wrong")?;
        ensure(history.has_counted_bytes(), "history byte count is wrong")?;
        ensure(grants <= self.limits().history_max.max(1), "history exceeds its limit")?;
        let is_consistent = history.archive.is_consistent(self.rules(), self.limits());
        ensure(is_consistent, "history archive is inconsistent")?;
        ensure(self.ended_waits().is_consistent(self.limits()), "ended waits are inconsistent")
    }

    /// Checks a log of tombstones, which record how leases and sessions ended (invariant 9).
    fn check_log(&self, kind: LogKind, log: &TombstoneLog) -> Result<(), String> {
        // Only the last chunk may have room, and no chunk is empty.
        let full_size = self.limits().tombstones_per_chunk.max(1);
        let mut sizes = log.chunks.iter().map(Chunk::len);
        let is_last_valid = sizes.next_back().is_none_or(|size| (1..=full_size).contains(&size));
        let are_others_full = sizes.all(|size| size == full_size);
        ensure(is_last_valid && are_others_full, format_args!("{kind:?} has an incomplete chunk"))?;

        let total: usize = log.chunks.iter().map(Chunk::len).sum();
        ensure(total == log.len, format_args!("{kind:?} has a wrong count"))?;

        // Eviction removes the first chunk, which must therefore be the oldest.
        let times = log.chunks.iter().flat_map(TombstoneChunk::iter).map(TombstoneRef::ended_at);
        ensure(times.is_sorted(), format_args!("{kind:?} is out of order"))?;

        for tombstone in log.chunks.iter().flat_map(TombstoneChunk::iter) {
            self.check_tombstone(kind, tombstone).map_err(|violation| {
                format!("tombstone of {:?}: {violation}", tombstone.effect())
            })?;
        }
        Ok(())
    }

    /// Checks a tombstone, which records how a lease, a session or a holder's operation ended.
    fn check_tombstone(&self, kind: LogKind, tombstone: TombstoneRef<'_>) -> Result<(), String> {
        // Compare addresses, not values: if two tombstones have the same id, the index finds only
        // one of them.
        let effect = tombstone.effect();
        let indexed = self.dedup().tombstone_of(effect);
        ensure(
            indexed.is_some_and(|indexed| indexed.is_same(tombstone)),
            "not indexed, or stored twice",
        )?;

        match effect {
            RequestEffect::Created(subject) => {
                ensure(!self.exists(&subject.into()), "its lease or session still exists")?;
            }
            RequestEffect::HolderResult(request_id) => {
                ensure(!self.is_lease_id(request_id), "its request ID is the ID of a lease")?;
            }
        }

        ensure(tombstone.ended_at() <= self.now(), "timestamp is ahead of the lease clock")?;
        // Retries depend on the tombstones with a request id. These have their own log, so that
        // they are not evicted early.
        let is_in_right_log =
            tombstone.request_id().is_some() == (kind == LogKind::RequestTombstones);
        ensure(is_in_right_log, "stored in the wrong log")?;
        self.check_request(tombstone.request_id(), effect)
    }
}
