//! Checks every invariant that `lib.rs` numbers; for tests and simulations, where it runs after
//! each step. Its cost grows with the state.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::{fmt, ptr};

use crate::command::{LeaseTerm, Mode};
use crate::cover::Cover;
use crate::deadlines::Due;
use crate::end_index::LogKind;
use crate::ids::{LeaseId, LockName, RequestId, SessionId, Subject};
use crate::lease::{Held, Lease, LeaseState};
use crate::level::LEVEL_OF_FORGOTTEN_BUILDS;
use crate::limits::count;
use crate::locks::{Lock, Pool};
use crate::machine::Machine;
use crate::requests::{Answer, EndLog};
use crate::session_table::OpenedSession;
use crate::table::Seat;
use crate::time::LeaseTime;

pub(crate) fn ensure(holds: bool, broken: impl fmt::Display) -> Result<(), String> {
    if holds { Ok(()) } else { Err(broken.to_string()) }
}

/// Invariant 7, and 17 for a lease with a payload, whose deadline a write may keep.
fn check_term(lease: &Lease, held: &Held) -> Result<(), String> {
    let promised = lease.own_deadline(held.renewed_at);
    let Some(attached) = lease.attached() else {
        // The maximum hold time of the kept lease that it joined may have limited its renewal.
        let is_limited = lease.is_inside() && held.expires_at >= Some(held.granted_at);
        return ensure(
            held.expires_at >= promised || is_limited,
            "it would end before its TTL (P3)",
        );
    };
    ensure(
        held.expires_at.is_some() == promised.is_some(),
        "its deadline does not follow from the TTL of its payload",
    )?;
    ensure(attached.version > 0, "its payload has version 0")?;
    let is_plain = lease.mode == Mode::Exclusive
        && lease.term == LeaseTerm::Forever
        && lease.request_id.is_none()
        && held.claim_until.is_none();
    ensure(is_plain, "it holds with a payload and more")
}

impl Machine {
    /// Every invariant of the state; the error names the first that is broken.
    pub fn check(&self) -> Result<(), String> {
        for (name, lock) in self.table.locks.iter() {
            self.check_lock(name, lock).map_err(|broken| format!("lock {name}: {broken}"))?;
        }
        for (lease_id, lease) in self.table.leases.iter() {
            self.check_lease(lease_id, lease)
                .map_err(|broken| format!("lease {lease_id:?} of {}: {broken}", lease.name))?;
        }
        for (session_id, opened) in &self.sessions.open {
            self.check_session(*session_id, opened)
                .map_err(|broken| format!("session {session_id:?}: {broken}"))?;
        }
        self.check_holders()?;
        self.check_counts()?;
        self.check_records()?;
        self.check_accounts()?;
        self.check_memory()
    }

    /// Invariants 2 to 5 and 13.
    fn check_lock(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        ensure(!lock.is_idle(), "is free but kept")?;
        self.check_together(lock)?;
        for (token, lease_id) in self.table.holders(lock) {
            let Some(lease) = self.table.leases.get(&lease_id) else {
                return Err(format!("holder {lease_id:?} has no lease"));
            };
            let agrees = lease.name == *name && lease.token() == Some(token);
            ensure(agrees, format_args!("holder {lease_id:?} has another lock or token"))?;
            let given = Some(token) <= lock.last_token() && token <= self.token_last;
            ensure(given, format_args!("token {} is above the newest (P2)", token.0))?;
        }
        for (ticket, lease_id) in lock.queue.iter() {
            let state = self.table.leases.get(&lease_id).map(|lease| &lease.state);
            let waits = matches!(state, Some(LeaseState::Waiting(it)) if it.ticket == ticket);
            ensure(waits, format_args!("{lease_id:?} is queued but does not wait"))?;
        }
        ensure(lock.queue.is_sound(), "its queue keeps an empty block")?;
        let place = self.table.locks.find(name);
        let grantable = place.and_then(|place| self.grantable(place));
        let needed =
            grantable.and_then(|id| self.table.group(id)).map_or(1, |all| count(all.len()));
        let waits =
            grantable.is_none_or(|first| self.is_put_off(first)) || self.tokens_left() < needed;
        ensure(waits, "the next in line could hold but waits (P4, P8)")?;
        ensure(lock.queue.len() <= self.limits.queue_length_max, "queue too long")?;
        ensure(lock.holders.len() <= self.limits.holders_max, "too many holders")?;
        if let Some(closed_until) = lock.rare().closed_until {
            let due = Due::Lock(name.clone());
            ensure(self.deadlines.contains(closed_until, due), "its lock-delay is not indexed")?;
        }
        let is_closed = lock.rare().minimum_until <= lock.rare().closed_until;
        ensure(is_closed, "it opens before the end of the shortest hold that it knows")?;
        let is_closed = lock.rare().delay_until <= lock.rare().closed_until;
        ensure(is_closed, "it opens before the end of its lock-delay")?;
        if let Some(run) = &lock.rare().tick {
            let due = Due::Tick(name.clone());
            ensure(self.deadlines.contains(run.kept_until, due), "its tick is not indexed")?;
            let is_running = lock.holders.get(run.token).is_some();
            ensure(is_running == run.how.is_none(), "its tick does not know how the run ended")?;
        }
        if let Some(newest) = lock.newest_build() {
            let due = Due::Build(name.clone());
            ensure(self.deadlines.contains(newest.kept_until, due), "its build is not indexed")?;
        }
        if let Some(value) = &lock.rare().value {
            ensure(Some(value.token) <= lock.last_token(), "its value is of no grant of its own")?;
        }
        ensure(lock.revision <= self.revision, "revision from the future")
    }

    /// Whether a lock of this waiter's request waits for an `Advance`.
    fn is_put_off(&self, lease_id: LeaseId) -> bool {
        let alone = [lease_id];
        let all = self.table.group(lease_id).map_or(alone.as_slice(), Vec::as_slice);
        all.iter().any(|id| {
            self.table.leases.get(id).is_some_and(|lease| {
                let lock = self.table.locks.at(lease.lock);
                lock.is_some_and(|lock| lock.rare().put_off_at.is_some())
                    || self.is_thawing(&lease.name)
            })
        })
    }

    /// Invariants 1 and 12.
    fn check_together(&self, lock: &Lock) -> Result<(), String> {
        let mode = |lease_id: LeaseId| self.table.leases.get(&lease_id).map(|lease| lease.mode);
        let held: Vec<Mode> = self.table.holders(lock).filter_map(|(_, id)| mode(id)).collect();
        let waiting = lock.queue.iter().filter_map(|(_, id)| mode(id));
        let sets = lock.holders.iter().filter_map(|(token, _)| self.table.shares.get(&token));
        let joined = sets.flatten().filter_map(|id| mode(*id));
        let has_new_limit = lock.rare().new_limit.is_some();
        let mut pool = Pool { limit: 0, claims: 0 };
        for mode in held.iter().copied().chain(joined).chain(waiting) {
            if let Mode::Permits(permits) = mode {
                let is_same = pool.claims == 0 || pool.limit == permits.limit();
                ensure(is_same || has_new_limit, "permits of two limits")?;
                pool = Pool { limit: permits.limit(), claims: pool.claims.saturating_add(1) };
            }
        }
        if has_new_limit {
            ensure(pool.claims > 0, "it has a limit and no claim with permits")?;
            pool.limit = lock.rare().pool.map_or(0, |kept| kept.limit);
        }
        let counted = (pool.claims > 0).then_some(pool);
        ensure(lock.rare().pool == counted, "its pool is wrong")?;
        let permits: u64 = held
            .iter()
            .map(|mode| match mode {
                Mode::Exclusive | Mode::Shared => 0,
                Mode::Permits(permits) => u64::from(permits.count()),
            })
            .sum();
        let alone = held.len() == 1;
        let shared = held.iter().all(|mode| *mode == Mode::Shared);
        let within = held.iter().all(|mode| matches!(mode, Mode::Permits(_)))
            && (has_new_limit || permits <= u64::from(pool.limit));
        ensure(alone || shared || within, "holders that cannot hold together (P1)")?;
        ensure(permits == u64::from(lock.holders.permits()), "permits miscounted")
    }

    /// Invariants 4 and 6 to 8, from the lease's side.
    fn check_lease(&self, lease_id: LeaseId, lease: &Seat) -> Result<(), String> {
        let lock = self.table.locks.get(&lease.name).ok_or_else(|| "has no lock".to_string())?;
        ensure(self.table.locks.find(&lease.name) == Some(lease.lock), "stands in another lock")?;
        match &lease.state {
            LeaseState::Waiting(waiting) => {
                let queued = lock.queue.get(waiting.ticket);
                ensure(queued == Some(lease_id), "waits but is not queued")?;
                let indexed = self.table.attached.contains(&lease_id);
                ensure(indexed == lease.is_attached(), "attachment is not indexed")?;
                self.check_group(lease_id, lease)?;
            }
            LeaseState::Held(held) => {
                let first = self.table.holder(lock, held.token);
                let shares = self.table.shares.get(&held.token);
                let is_share = shares.is_some_and(|shares| shares.contains(&lease_id));
                let holds = if is_share { first < Some(lease_id) } else { first == Some(lease_id) };
                ensure(holds, "is held but is no holder")?;
                let in_order = (lease.session_id().is_some()
                    || lease.holder().is_some()
                    || lease.acquired_at <= held.granted_at)
                    && held.granted_at <= held.renewed_at
                    && held.renewed_at <= self.clock;
                ensure(in_order, "its stamps are out of order")?;
                check_term(lease, held)?;
            }
        }
        let indexed = self.deadlines.of_lease(&self.table.leases, lease_id);
        ensure(indexed == lease.deadline(), "its deadline is not indexed")?;
        if let Some(session_id) = lease.session_id() {
            let opened = self.sessions.open.get(&session_id);
            let joined = opened.is_some_and(|opened| opened.leases.contains(&lease_id));
            ensure(joined, "its session does not know it")?;
        }
        self.check_request(lease.request_id(), Subject::Lease(lease_id))
    }

    /// Invariant 14: a request for several locks waits in all their queues.
    fn check_group(&self, lease_id: LeaseId, lease: &Lease) -> Result<(), String> {
        if lease.together().is_none() {
            return Ok(());
        }
        let Some(all) = self.table.group(lease_id) else {
            return Err(format!("waits in no group: {:?}", lease.more));
        };
        ensure(all.contains(&lease_id), "is no member of its group")?;
        let waits = |id: &LeaseId| {
            self.table.leases.get(id).is_some_and(|member| {
                member.token().is_none() && member.session_id() == lease.session_id()
            })
        };
        ensure(all.iter().all(waits), "waits, but not all of its group do")
    }

    /// Invariants 6 to 8, from the session's side.
    fn check_session(&self, session_id: SessionId, opened: &OpenedSession) -> Result<(), String> {
        let session = &opened.session;
        let indexed = self.deadlines.contains(session.deadline, Due::Session(session_id));
        ensure(indexed, "its deadline is not indexed")?;
        let promised = session.renewed_at.plus_ms(session.ttl.ms());
        ensure(session.deadline >= promised, "it would end before its TTL (P3)")?;
        for lease_id in &opened.leases {
            let lease = self.table.leases.get(lease_id);
            let joined = lease.and_then(|lease| lease.session_id());
            ensure(joined == Some(session_id), format_args!("{lease_id:?} is not its lease"))?;
        }
        self.check_request(session.request_id, Subject::Session(session_id))
    }

    /// Invariant 8.
    fn check_request(&self, id: Option<RequestId>, subject: Subject) -> Result<(), String> {
        let known = id.is_none() || self.memory.by_request(id) == Some(subject);
        ensure(known, "its request id is not known (P7)")
    }

    /// Indexes hold nothing but what the other checks found there, and bounds are kept.
    fn check_counts(&self) -> Result<(), String> {
        let leases = self.table.leases.iter().map(|(_, lease)| lease);
        let locks = || self.table.locks.iter().map(|(_, lock)| lock);
        let dated = leases.clone().filter(|lease| lease.deadline().is_some()).count();
        let closed = locks().filter(|lock| lock.rare().closed_until.is_some()).count();
        ensure(self.closed_count == closed, "closed locks miscounted")?;
        let builds = locks().filter(|lock| lock.newest_build().is_some()).count();
        ensure(self.build_count == builds, "builds miscounted")?;
        let ticks = locks().filter(|lock| lock.rare().tick.is_some()).count();
        ensure(self.tick_count == ticks, "ticks miscounted")?;
        let is_within = builds <= self.limits.builds_max || self.level < LEVEL_OF_FORGOTTEN_BUILDS;
        ensure(is_within, "too many builds are remembered")?;
        let waits_with_build = |lease: &&Seat| {
            lease.token().is_none() && lease.terms().is_some_and(|terms| terms.build.is_some())
        };
        let waiting_builds: usize =
            locks().filter_map(|lock| Some(lock.rare().builds.as_ref()?.waiting.len())).sum();
        let counted = leases.clone().filter(waits_with_build).count();
        ensure(waiting_builds == counted, "waiting builds miscounted")?;
        let names = self.table.locks.iter().map(|(name, _)| name);
        let freezes = names.filter(|name| name.frozen().is_some()).count();
        ensure(self.table.locks.freezes == freezes, "freezes miscounted")?;
        ensure(self.table.cover == self.covered(), "what freezes cover is wrong")?;
        ensure(locks().count() == self.table.locks.len(), "a lock without a name")?;
        let put_off =
            self.table.locks.iter().filter_map(|(name, lock)| {
                lock.rare().put_off_at.map(|since| (since, name.clone()))
            });
        let indexed =
            self.deadlines.put_off == put_off.collect::<BTreeSet<(LeaseTime, LockName)>>();
        ensure(indexed, "a lock whose waiters were put off is not indexed")?;
        let expiring = self.table.named.values().filter(|it| it.indexed.is_some()).count();
        let deadlines: usize =
            [dated, self.sessions.open.len(), expiring, closed, builds, ticks].iter().sum();
        ensure(self.deadlines.len() == deadlines, "a deadline without its item")?;
        let payloads = leases.clone().filter_map(|lease| lease.attached());
        let payload_bytes: usize = payloads.map(|it| it.payload.as_bytes().len()).sum();
        ensure(self.table.payload_bytes == payload_bytes, "payloads miscounted")?;
        ensure(payload_bytes <= self.limits.payloads_bytes_max, "too many bytes of payloads")?;
        let waiting = leases.clone().filter(|lease| lease.token().is_none()).count();
        ensure(self.table.waiting_count == waiting, "waiters miscounted")?;
        let queued: usize = locks().map(|lock| lock.queue.len()).sum();
        ensure(queued == waiting, "a waiter stands in two queues")?;
        ensure(self.table.attached.len() <= waiting, "an attached waiter that does not wait")?;
        let live = leases.filter(|lease| lease.request_id.is_some()).count();
        let sessions = self.sessions.open.values();
        let opened = sessions.filter(|opened| opened.session.request_id.is_some()).count();
        let known = live.saturating_add(opened).saturating_add(self.memory.answers.len);
        ensure(self.memory.requests.len() == known, "a request id without its subject")?;
        let places = self.table.leases.len().saturating_add(closed);
        ensure(places <= self.limits.leases_max, "too many leases and closed locks")?;
        ensure(self.session_count() <= self.limits.sessions_max, "too many sessions")?;
        let shares: usize = self.table.shares.values().map(BTreeSet::len).sum();
        let holders: usize = locks().map(|lock| lock.holders.len()).sum();
        let held = self.table.leases.len().saturating_sub(waiting);
        ensure(holders.saturating_add(shares) == held, "a share without its grant")?;
        let values = locks().filter(|lock| lock.rare().value.is_some()).count();
        ensure(values == self.value_count, "values miscounted")?;
        ensure(values <= self.limits.values_max, "too many values")?;
        ensure(self.memory.requests.len() <= self.limits.answers_max, "too many request ids")?;
        let most = self.sessions.open.values().map(|opened| opened.leases.len()).max();
        let room = self.limits.leases_per_session_max;
        ensure(most.unwrap_or(0) <= room, "too many leases in a session")?;
        let recent_max = self.limits.recent_ends_max.max(1);
        ensure(self.memory.recent.len <= recent_max, "too many recent ends")?;
        ensure(self.token_last.0 <= self.limits.token_max, "a token too large")
    }

    /// What the freezes cover, found anew.
    fn covered(&self) -> Cover {
        let mut cover = Cover::default();
        for (lease_id, lease) in self.table.leases.iter() {
            if let (Some(covered), Some(token)) = (lease.name.frozen(), lease.token()) {
                cover.insert(token, lease_id, covered, lease.except());
            }
        }
        cover
    }

    /// Invariants 10 and 16.
    fn check_records(&self) -> Result<(), String> {
        let kept = &self.records.kept;
        ensure(kept.len() <= self.limits.records_max, "too many records")?;
        let mut revisions = BTreeSet::new();
        for (key, record) in kept {
            let given = record.revision <= self.records.revision;
            ensure(given, format_args!("the record {key} has a revision that was never given"))?;
            let new = revisions.insert(record.revision);
            ensure(new, format_args!("the record {key} has the revision of another"))?;
        }
        Ok(())
    }

    /// Invariants 9 and 10.
    fn check_memory(&self) -> Result<(), String> {
        self.check_log(LogKind::Answers, &self.memory.answers)?;
        self.check_log(LogKind::Recent, &self.memory.recent)?;
        let past: usize = self.history.ring.kept.iter().map(Vec::len).sum();
        ensure(past == self.history.ring.len, "history miscounted")?;
        ensure(past <= self.limits.history_max.max(1), "too much history")?;
        ensure(self.history.archive.is_sound(&self.limits), "the archive is wrong")?;
        let remembered = self.memory.answers.len.saturating_add(self.memory.recent.len);
        ensure(self.memory.ended.len() == remembered, "the index of ends is wrong")
    }

    fn check_log(&self, kind: LogKind, log: &EndLog) -> Result<(), String> {
        let full = self.limits.answers_per_chunk.max(1);
        let sizes = || log.kept.iter().map(Vec::len);
        let last = sizes().next_back().unwrap_or(full);
        let filled = sizes().rev().skip(1).all(|size| size == full) && (1..=full).contains(&last);
        ensure(filled, format_args!("{kind:?} has a chunk that is not full"))?;
        ensure(sizes().sum::<usize>() == log.len, format_args!("{kind:?} miscounted"))?;
        let times = log.kept.iter().flatten().map(Answer::ended_at);
        ensure(times.is_sorted(), format_args!("{kind:?} is out of order"))?;
        for answer in log.kept.iter().flatten() {
            self.check_answer(kind, answer)
                .map_err(|broken| format!("the end of {:?}: {broken}", answer.subject()))?;
        }
        Ok(())
    }

    fn check_answer(&self, kind: LogKind, answer: &Answer) -> Result<(), String> {
        let subject = answer.subject();
        // Not an equal one: of two ends with one id the index finds only one.
        let is_found = self.memory.answer(subject).is_some_and(|found| ptr::eq(found, answer));
        ensure(is_found, "it is not indexed, or remembered twice")?;
        ensure(!self.exists(&subject.into()), "it lives")?;
        ensure(answer.ended_at() <= self.clock, "it comes from the future")?;
        let in_place = answer.request_id.is_some() == (kind == LogKind::Answers);
        ensure(in_place, "it is in the wrong log")?;
        self.check_request(answer.request_id, subject)
    }
}
