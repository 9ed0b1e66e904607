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
use crate::state::lock_table::{Lock, PermitPool};
use crate::state::session_table::OpenedSession;
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::{RequestEffect, TombstoneChunk, TombstoneRef};
use crate::state::tombstone_index::LogKind;
use crate::types::command::{LeaseLifetime, Mode};
use crate::types::feature_level::LEVEL_OF_BUILD_EVICTION;
use crate::types::ids::{LeaseId, LockName, RequestId, SessionId, Subject};
use crate::types::limits::count;
use crate::types::time::LeaseTime;

pub(crate) fn ensure(holds: bool, violation: impl fmt::Display) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_string()) }
}

/// Checks invariant 7, or invariant 17 for a lease with a payload, whose deadline a write may leave
/// unchanged.
fn check_term(lease: &Lease, held: &GrantState) -> Result<(), String> {
    let promised = lease.own_deadline(held.renewed_at);
    let Some(attached) = lease.attached() else {
        // The maximum hold time of the kept lease that it joined may have limited its renewal.
        let is_limited = lease.is_inside() && held.expires_at >= Some(held.granted_at);
        return ensure(held.expires_at >= promised || is_limited, "expires before its TTL (P3)");
    };
    ensure(
        held.expires_at.is_some() == promised.is_some(),
        "deadline does not match the TTL of its payload",
    )?;
    ensure(attached.version > 0, "payload has version 0")?;
    let is_plain = lease.mode == Mode::Exclusive
        && lease.lifetime == LeaseLifetime::Forever
        && lease.request_id.is_none()
        && held.claim_until.is_none();
    ensure(is_plain, "has a payload but is not a plain exclusive lease")
}

impl Machine {
    /// Checks all invariants. The error describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        for (name, lock) in self.table.locks.iter() {
            self.check_lock(name, lock).map_err(|violation| format!("lock {name}: {violation}"))?;
        }
        for (lease_id, lease) in self.table.leases.iter() {
            self.check_lease(lease_id, lease).map_err(|violation| {
                format!("lease {lease_id:?} of {}: {violation}", lease.name)
            })?;
        }
        for (session_id, opened) in &self.sessions.open {
            self.check_session(*session_id, opened)
                .map_err(|violation| format!("session {session_id:?}: {violation}"))?;
        }
        self.check_holders()?;
        self.check_counts()?;
        self.check_records()?;
        self.check_accounts()?;
        self.check_dedup()
    }

    /// Invariants 2 to 5 and 13.
    fn check_lock(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        ensure(!lock.is_idle(), "is free but was not removed")?;
        self.check_compatibility(lock)?;
        for (token, lease_id) in self.table.holders(lock) {
            let Some(lease) = self.table.leases.get(&lease_id) else {
                return Err(format!("holder {lease_id:?} has no lease"));
            };
            let agrees = lease.name == *name && lease.token() == Some(token);
            ensure(
                agrees,
                format_args!("holder {lease_id:?} has a different lock or fencing token"),
            )?;
            let given = Some(token) <= lock.last_token() && token <= self.token_last;
            ensure(
                given,
                format_args!("fencing token {} is above the latest issued (P2)", token.0),
            )?;
        }
        for (ticket, lease_id) in lock.queue.iter() {
            let state = self.table.leases.get(&lease_id).map(|lease| &lease.state);
            let waits = matches!(state, Some(LeaseState::Waiting(it)) if it.ticket == ticket);
            ensure(waits, format_args!("{lease_id:?} is queued but not in the waiting state"))?;
        }
        ensure(lock.queue.is_consistent(), "queue contains an empty block")?;
        let slot_id = self.table.locks.find(name);
        let grantable = slot_id.and_then(|slot_id| self.grantable(slot_id));
        let needed =
            grantable.and_then(|id| self.table.group(id)).map_or(1, |all| count(all.len()));
        let waits =
            grantable.is_none_or(|first| self.is_deferred(first)) || self.tokens_left() < needed;
        ensure(waits, "next eligible waiter was not granted the lock (P4, P8)")?;
        ensure(lock.queue.len() <= self.limits.queue_length_max, "queue too long")?;
        ensure(lock.holders.len() <= self.limits.holders_max, "too many holders")?;
        if let Some(closed_until) = lock.extras().closed_until {
            let due = DeadlineKind::Lock(name.clone());
            ensure(self.deadlines.contains(closed_until, due), "lock-delay is not indexed")?;
        }
        let is_closed = lock.extras().minimum_until <= lock.extras().closed_until;
        ensure(is_closed, "becomes available before its minimum hold time ends")?;
        let is_closed = lock.extras().delay_until <= lock.extras().closed_until;
        ensure(is_closed, "becomes available before its lock-delay ends")?;
        if let Some(run) = &lock.extras().tick {
            let due = DeadlineKind::Tick(name.clone());
            ensure(self.deadlines.contains(run.kept_until, due), "tick is not indexed")?;
            let is_running = lock.holders.get(run.token).is_some();
            ensure(
                is_running == run.end_reason.is_none(),
                "tick does not record how its run ended",
            )?;
        }
        if let Some(newest) = lock.newest_build() {
            let due = DeadlineKind::Build(name.clone());
            ensure(self.deadlines.contains(newest.kept_until, due), "build number is not indexed")?;
        }
        if let Some(value) = &lock.extras().value {
            ensure(
                Some(value.token) <= lock.last_token(),
                "value was not written under a grant of this lock",
            )?;
        }
        ensure(lock.revision <= self.revision, "revision is above the latest issued")
    }

    /// Whether any lock of this waiter's request has grants deferred to an `Advance`.
    fn is_deferred(&self, lease_id: LeaseId) -> bool {
        let single = [lease_id];
        let all = self.table.group(lease_id).map_or(single.as_slice(), Vec::as_slice);
        all.iter().any(|id| {
            self.table.leases.get(id).is_some_and(|lease| {
                let lock = self.table.locks.at(lease.lock);
                lock.is_some_and(|lock| lock.extras().deferred_at.is_some())
                    || self.is_thawing(&lease.name)
            })
        })
    }

    /// Invariants 1 and 12.
    fn check_compatibility(&self, lock: &Lock) -> Result<(), String> {
        let mode = |lease_id: LeaseId| self.table.leases.get(&lease_id).map(|lease| lease.mode);
        let held: Vec<Mode> = self.table.holders(lock).filter_map(|(_, id)| mode(id)).collect();
        let waiting = lock.queue.iter().filter_map(|(_, id)| mode(id));
        let sets = lock.holders.iter().filter_map(|(token, _)| self.table.shares.get(&token));
        let joined = sets.flatten().filter_map(|id| mode(*id));
        let has_new_limit = lock.extras().new_limit.is_some();
        let mut pool = PermitPool { limit: 0, claims: 0 };
        for mode in held.iter().copied().chain(joined).chain(waiting) {
            if let Mode::Permits(permits) = mode {
                let is_same = pool.claims == 0 || pool.limit == permits.limit();
                ensure(is_same || has_new_limit, "holders have different permit limits")?;
                pool = PermitPool { limit: permits.limit(), claims: pool.claims.saturating_add(1) };
            }
        }
        if has_new_limit {
            ensure(pool.claims > 0, "has a permit limit but no lease with permits")?;
            pool.limit = lock.extras().pool.map_or(0, |kept| kept.limit);
        }
        let counted = (pool.claims > 0).then_some(pool);
        ensure(lock.extras().pool == counted, "permit pool is inconsistent")?;
        let permits: u64 = held
            .iter()
            .map(|mode| match mode {
                Mode::Exclusive | Mode::Shared => 0,
                Mode::Permits(permits) => u64::from(permits.count()),
            })
            .sum();
        let single = held.len() == 1;
        let shared = held.iter().all(|mode| *mode == Mode::Shared);
        let within = held.iter().all(|mode| matches!(mode, Mode::Permits(_)))
            && (has_new_limit || permits <= u64::from(pool.limit));
        ensure(single || shared || within, "holders have incompatible modes (P1)")?;
        ensure(permits == u64::from(lock.holders.permits()), "permit count is wrong")
    }

    /// Invariants 4 and 6 to 8, from the lease's side.
    fn check_lease(&self, lease_id: LeaseId, lease: &LeaseEntry) -> Result<(), String> {
        let lock = self.table.locks.get(&lease.name).ok_or_else(|| "has no lock".to_string())?;
        ensure(
            self.table.locks.find(&lease.name) == Some(lease.lock),
            "refers to the slot of another lock",
        )?;
        match &lease.state {
            LeaseState::Waiting(waiting) => {
                let queued = lock.queue.get(waiting.ticket);
                ensure(queued == Some(lease_id), "is waiting but not in the queue")?;
                let indexed = self.table.attached.contains(&lease_id);
                ensure(indexed == lease.is_attached(), "attachment is not indexed")?;
                self.check_group(lease_id, lease)?;
            }
            LeaseState::Held(held) => {
                let first = self.table.holder(lock, held.token);
                let shares = self.table.shares.get(&held.token);
                let is_share = shares.is_some_and(|shares| shares.contains(&lease_id));
                let holds = if is_share { first < Some(lease_id) } else { first == Some(lease_id) };
                ensure(holds, "is held but not among the holders of its lock")?;
                let in_order = (lease.session_id().is_some()
                    || lease.holder().is_some()
                    || lease.acquired_at <= held.granted_at)
                    && held.granted_at <= held.renewed_at
                    && held.renewed_at <= self.clock;
                ensure(in_order, "timestamps are out of order")?;
                check_term(lease, held)?;
            }
        }
        let indexed = self.deadlines.of_lease(&self.table.leases, lease_id);
        ensure(indexed == lease.deadline(), "deadline is not indexed")?;
        if let Some(session_id) = lease.session_id() {
            let opened = self.sessions.open.get(&session_id);
            let joined = opened.is_some_and(|opened| opened.leases.contains(&lease_id));
            ensure(joined, "is missing from its session")?;
        }
        self.check_request(lease.request_id(), RequestEffect::Created(Subject::Lease(lease_id)))
    }

    /// Invariant 14: a multi-lock request waits in the queues of all its locks.
    fn check_group(&self, lease_id: LeaseId, lease: &Lease) -> Result<(), String> {
        if lease.membership().is_none() {
            return Ok(());
        }
        let Some(all) = self.table.group(lease_id) else {
            return Err(format!("waits in a nonexistent group: {:?}", lease.extras));
        };
        ensure(all.contains(&lease_id), "is missing from its group")?;
        let waits = |id: &LeaseId| {
            self.table.leases.get(id).is_some_and(|member| {
                member.token().is_none() && member.session_id() == lease.session_id()
            })
        };
        ensure(all.iter().all(waits), "is waiting while part of its group is not")
    }

    /// Invariants 6 to 8, from the session's side.
    fn check_session(&self, session_id: SessionId, opened: &OpenedSession) -> Result<(), String> {
        let session = &opened.session;
        let indexed = self.deadlines.contains(session.deadline, DeadlineKind::Session(session_id));
        ensure(indexed, "deadline is not indexed")?;
        let promised = session.renewed_at.plus_ms(session.ttl.ms());
        ensure(session.deadline >= promised, "expires before its TTL (P3)")?;
        for lease_id in &opened.leases {
            let lease = self.table.leases.get(lease_id);
            let joined = lease.and_then(|lease| lease.session_id());
            ensure(
                joined == Some(session_id),
                format_args!("lists {lease_id:?}, which does not belong to it"),
            )?;
        }
        self.check_request(session.request_id, RequestEffect::Created(Subject::Session(session_id)))
    }

    /// Invariant 8.
    fn check_request(&self, id: Option<RequestId>, effect: RequestEffect) -> Result<(), String> {
        let known = id.is_none() || self.by_request(id) == Some(effect);
        ensure(known, "request ID is missing from the deduplication table (P7)")
    }

    /// Checks that the indexes have no entries beyond those that the other checks found, and that
    /// no limit is exceeded.
    fn check_counts(&self) -> Result<(), String> {
        let leases = self.table.leases.iter().map(|(_, lease)| lease);
        let locks = || self.table.locks.iter().map(|(_, lock)| lock);
        let dated = leases.clone().filter(|lease| lease.deadline().is_some()).count();
        let closed = locks().filter(|lock| lock.extras().closed_until.is_some()).count();
        ensure(self.closed_count == closed, "count of unavailable locks is wrong")?;
        let builds = locks().filter(|lock| lock.newest_build().is_some()).count();
        ensure(self.build_count == builds, "build count is wrong")?;
        let ticks = locks().filter(|lock| lock.extras().tick.is_some()).count();
        ensure(self.tick_count == ticks, "tick count is wrong")?;
        let is_within = builds <= self.limits.builds_max || self.level < LEVEL_OF_BUILD_EVICTION;
        ensure(is_within, "too many stored build numbers")?;
        let waits_with_build = |lease: &&LeaseEntry| {
            lease.token().is_none()
                && lease.options().is_some_and(|options| options.build.is_some())
        };
        let waiting_builds: usize =
            locks().filter_map(|lock| Some(lock.extras().builds.as_ref()?.waiting.len())).sum();
        let counted = leases.clone().filter(waits_with_build).count();
        ensure(waiting_builds == counted, "count of waiting builds is wrong")?;
        let names = self.table.locks.iter().map(|(name, _)| name);
        let freezes = names.filter(|name| name.frozen().is_some()).count();
        ensure(self.table.locks.freezes == freezes, "freeze count is wrong")?;
        ensure(self.table.freeze_index == self.covered(), "freeze index is inconsistent")?;
        ensure(locks().count() == self.table.locks.len(), "a lock is missing from the name index")?;
        let deferred = self.table.locks.iter().filter_map(|(name, lock)| {
            lock.extras().deferred_at.map(|since| (since, name.clone()))
        });
        let indexed =
            self.deadlines.deferred == deferred.collect::<BTreeSet<(LeaseTime, LockName)>>();
        ensure(indexed, "a lock with deferred grants is not indexed")?;
        let expiring = self.table.named.values().filter(|it| it.indexed.is_some()).count();
        let deadlines: usize =
            [dated, self.sessions.open.len(), expiring, closed, builds, ticks].iter().sum();
        ensure(self.deadlines.len() == deadlines, "a deadline refers to a nonexistent item")?;
        let payloads = leases.clone().filter_map(|lease| lease.attached());
        let payload_bytes: usize = payloads.map(|it| it.payload.as_bytes().len()).sum();
        ensure(self.table.payload_bytes == payload_bytes, "payload byte count is wrong")?;
        ensure(
            payload_bytes <= self.limits.total_payload_bytes_max,
            "payloads exceed their size limit",
        )?;
        let waiting = leases.clone().filter(|lease| lease.token().is_none()).count();
        ensure(self.table.waiting_count == waiting, "waiter count is wrong")?;
        let queued: usize = locks().map(|lock| lock.queue.len()).sum();
        ensure(queued == waiting, "a waiter is in two queues")?;
        ensure(self.table.attached.len() <= waiting, "an attached lease is not waiting")?;
        let live = leases.filter(|lease| lease.request_id.is_some()).count();
        let sessions = self.sessions.open.values();
        let opened = sessions.filter(|opened| opened.session.request_id.is_some()).count();
        let known = live.saturating_add(opened).saturating_add(self.dedup.answers.len);
        ensure(self.request_count() == known, "a request ID refers to no lease or session")?;
        self.check_lease_limit()?;
        ensure(self.session_count() <= self.limits.sessions_max, "too many sessions")?;
        let shares: usize = self.table.shares.values().map(BTreeSet::len).sum();
        let holders: usize = locks().map(|lock| lock.holders.len()).sum();
        let held = self.table.leases.len().saturating_sub(waiting);
        ensure(holders.saturating_add(shares) == held, "count of held leases is wrong")?;
        let values = locks().filter(|lock| lock.extras().value.is_some()).count();
        ensure(values == self.value_count, "value count is wrong")?;
        ensure(values <= self.limits.values_max, "too many values")?;
        ensure(self.request_count() <= self.request_ids_max(), "too many request IDs")?;
        let most = self.sessions.open.values().map(|opened| opened.leases.len()).max();
        let limit = self.limits.leases_per_session_max;
        ensure(most.unwrap_or(0) <= limit, "too many leases in a session")?;
        let recent_max = self.limits.tombstones_without_request_id_max.max(1);
        ensure(self.dedup.recent.len <= recent_max, "too many recent tombstones")?;
        ensure(self.token_last.0 <= self.limits.token_max, "a fencing token exceeds the maximum")
    }

    /// Checks the limit that leases share with unavailable locks.
    fn check_lease_limit(&self) -> Result<(), String> {
        // One lost lease can leave both a lock-delay and the placeholder of its minimum hold. A
        // closed lock therefore counts only once it has no holders.
        let locks = self.table.locks.iter().map(|(_, lock)| lock);
        let closed_and_empty =
            locks.filter(|lock| lock.extras().closed_until.is_some() && lock.holders.is_empty());

        let taken = self.table.leases.len().saturating_add(closed_and_empty.count());
        ensure(taken <= self.limits.leases_max, "too many leases and unavailable locks")
    }

    /// Rebuilds the freeze index from the leases.
    fn covered(&self) -> FreezeIndex {
        let mut freeze_index = FreezeIndex::default();
        for (lease_id, lease) in self.table.leases.iter() {
            if let (Some(covered), Some(token)) = (lease.name.frozen(), lease.token()) {
                freeze_index.insert(token, lease_id, covered, lease.except());
            }
        }
        freeze_index
    }

    /// Invariants 10 and 16.
    fn check_records(&self) -> Result<(), String> {
        let kept = &self.records.kept;
        ensure(kept.len() <= self.limits.records_max, "too many records")?;
        let mut revisions = BTreeSet::new();
        for (key, record) in kept {
            let given = record.revision <= self.records.revision;
            ensure(given, format_args!("record {key} has a revision that was never issued"))?;
            let new = revisions.insert(record.revision);
            ensure(new, format_args!("record {key} has the same revision as another record"))?;
        }
        Ok(())
    }

    /// Invariants 9 and 10.
    fn check_dedup(&self) -> Result<(), String> {
        self.check_log(LogKind::Answers, &self.dedup.answers)?;
        self.check_log(LogKind::Recent, &self.dedup.recent)?;
        let past: usize = self.history.ring.kept.iter().map(Vec::len).sum();
        ensure(past == self.history.ring.len, "history count is wrong")?;
        ensure(past <= self.limits.history_max.max(1), "history exceeds its limit")?;
        ensure(
            self.history.archive.is_consistent(&self.limits),
            "history archive is inconsistent",
        )?;
        let remembered = self.dedup.answers.len.saturating_add(self.dedup.recent.len);
        ensure(self.dedup.indexed_count() == remembered, "tombstone index is inconsistent")
    }

    fn check_log(&self, kind: LogKind, log: &TombstoneLog) -> Result<(), String> {
        let full = self.limits.tombstones_per_chunk.max(1);
        let sizes = || log.kept.iter().map(Chunk::len);
        let last = sizes().next_back().unwrap_or(full);
        let filled = sizes().rev().skip(1).all(|size| size == full) && (1..=full).contains(&last);
        ensure(filled, format_args!("{kind:?} has an incomplete chunk"))?;
        ensure(sizes().sum::<usize>() == log.len, format_args!("{kind:?} has a wrong count"))?;
        let tombstones = || log.kept.iter().flat_map(TombstoneChunk::iter);
        let times = tombstones().map(TombstoneRef::ended_at);
        ensure(times.is_sorted(), format_args!("{kind:?} is out of order"))?;
        for tombstone in tombstones() {
            self.check_tombstone(kind, tombstone).map_err(|violation| {
                format!("tombstone of {:?}: {violation}", tombstone.effect())
            })?;
        }
        Ok(())
    }

    fn check_tombstone(&self, kind: LogKind, tombstone: TombstoneRef<'_>) -> Result<(), String> {
        let effect = tombstone.effect();
        // Compare addresses, not values: if two tombstones have the same id, the index finds only
        // one of them.
        let is_found =
            self.dedup.tombstone_of(effect).is_some_and(|found| found.is_same(tombstone));
        ensure(is_found, "not indexed, or stored twice")?;
        match effect {
            RequestEffect::Created(subject) => {
                ensure(!self.exists(&subject.into()), "its lease or session still exists")?;
            }
            RequestEffect::HolderResult(request_id) => {
                ensure(!self.is_lease_id(request_id), "its request ID is the ID of a lease")?;
            }
        }
        ensure(tombstone.ended_at() <= self.clock, "timestamp is ahead of the lease clock")?;
        let in_place = tombstone.request_id().is_some() == (kind == LogKind::Answers);
        ensure(in_place, "stored in the wrong log")?;
        self.check_request(tombstone.request_id(), effect)
    }
}
