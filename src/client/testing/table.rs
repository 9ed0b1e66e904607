//! The lock table of the in-memory fake. It favors brevity over speed, and scans all leases.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::limits::GRACE_MS_DEFAULT;
use oarlock_core::time::{Grace, LockDelay, Period, Ttl, Wait};

use crate::acquire::validation::{bad_request, check, check_acquire_many};
use crate::error::forced_detail;
use crate::request::id::request_id;
use crate::stream::{Place, WatchEvent};
use crate::wire::{
    AcquireManyRequest, Cause, ClaimRequest, Holder, Lease, Lock, Mode, ONCE_KEY, Once, Problem,
    Released, Taken, TtlMs, Waiter, Why,
};

pub(super) type Outcome<T> = Result<T, Box<Problem>>;

pub(super) fn problem(kind: &str, status: u16, detail: String) -> Box<Problem> {
    Box::new(Problem::new(kind, kind, status, detail))
}

/// The error for a lease that ended. `reason` is that of a force release.
pub(super) fn lease_gone(lock: &str, how: &str, reason: Option<&str>) -> Problem {
    let detail = reason.map_or_else(
        || format!("the lease on `{lock}` ended: {how}"),
        |it| forced_detail(lock, it),
    );
    let gone = Problem::new("lease-gone", "The lease ended", 410, detail);
    Problem { lock: Some(lock.to_owned()), how: Some(how.to_owned()), ..gone }
}

/// A held or waiting lease. Times are in milliseconds on the table's clock.
struct Entry {
    /// Its `token` is zero while the lease waits.
    lease: Lease,
    request_id: String,
    lock_delay_ms: u64,
    /// When the lease was queued, and later when it was granted.
    since: u64,
    /// The last renewal of a holder, or the last sign of a waiter's connection.
    seen_at: u64,
    wait_ms: u64,
    grace_ms: u64,
}

impl Entry {
    fn is_held(&self) -> bool {
        self.lease.token > 0
    }

    fn remaining_ms(&self, now: u64) -> Option<u64> {
        self.lease.ttl_ms.map(|ttl_ms| (self.seen_at + ttl_ms).saturating_sub(now))
    }

    /// The cause of the lease's end, if its time is up.
    fn due(&self, now: u64) -> Option<&'static str> {
        if self.is_held() {
            (self.remaining_ms(now) == Some(0)).then_some("expired")
        } else if now - self.since >= self.wait_ms {
            Some("wait-timeout")
        } else {
            (now - self.seen_at > self.grace_ms).then_some("abandoned")
        }
    }
}

/// The latest run of a scheduled job, which the fake stores so that the job runs once per period.
struct ScheduledRun {
    started_ms: u64,
    lease_id: String,
}

/// The state of an accepted acquire.
pub(super) enum Progress {
    Granted(Vec<Lease>),
    /// The lease id and queue position for each lock.
    Queued(Vec<(String, Place)>),
}

/// The leases, lock-delays and events of the in-memory fake server, which applications use in unit
/// tests in place of a cluster.
#[derive(Default)]
pub(super) struct Table {
    now: u64,
    last_token: u64,
    /// In order of arrival.
    entries: Vec<Entry>,
    /// The lease ids of each accepted request, by request id.
    requests: BTreeMap<String, Vec<String>>,
    /// The error for each ended lease, by lease id.
    ended: BTreeMap<String, Problem>,
    /// The end of each lock-delay.
    delayed: BTreeMap<String, u64>,
    runs: BTreeMap<String, ScheduledRun>,
    /// All events. The revision of an event is its index plus one.
    pub(super) events: Vec<WatchEvent>,
}

impl Table {
    /// Sets the clock, ends the leases whose time is up, and grants locks to waiters.
    pub(super) fn advance(&mut self, now: u64) {
        self.now = now;
        self.delayed.retain(|_, until| *until > now);
        while let Some((at, how)) =
            self.entries.iter().enumerate().find_map(|(at, it)| Some((at, it.due(now)?)))
        {
            let delay_ms = self.entries[at].lock_delay_ms;
            self.end(at, how, None, delay_ms);
        }
        self.grant_waiters();
    }

    /// Grants or queues a request, and returns its request id. A duplicate changes nothing.
    pub(super) fn acquire(
        &mut self,
        mut request: AcquireManyRequest,
        once: Option<Once>,
    ) -> Outcome<String> {
        let id = request.request_id.get_or_insert_with(request_id).clone();
        if self.requests.contains_key(&id) {
            return Ok(id);
        }
        validate(&request, once)?;
        if once.is_some() {
            request.metadata.get_or_insert_default().insert(ONCE_KEY.into(), "true".into());
        }
        let new: Vec<Entry> = request.locks.iter().map(|it| self.entry(&request, it)).collect();
        for entry in &new {
            self.check_tick(&entry.lease.lock, once)?;
            let is_blocked = self.is_blocked(entry) || self.waiting(&entry.lease.lock).count() > 0;
            if entry.wait_ms == 0 && is_blocked {
                let limits = self.held(&entry.lease.lock).filter_map(|it| it.lease.limit);
                let differs = entry.lease.limit.zip(limits.last()).is_some_and(|(a, b)| a != b);
                let kind = if differs { "permit-limit-differs" } else { "lock-held" };
                return Err(self.conflict(kind, &entry.lease.lock));
            }
        }
        let lease_ids = new.iter().map(|it| it.lease.lease_id.clone()).collect();
        self.requests.insert(id.clone(), lease_ids);
        if let Some(started_ms) = once.and_then(|once| once.started_ms) {
            let run = |it: &Entry| ScheduledRun { started_ms, lease_id: it.lease.lease_id.clone() };
            self.runs.extend(new.iter().map(|it| (it.lease.lock.clone(), run(it))));
        }
        let first = self.entries.len();
        self.entries.extend(new);
        self.grant_waiters();
        for at in first..self.entries.len() {
            if !self.entries[at].is_held() {
                self.emit("queued", at, None);
            }
        }
        Ok(id)
    }

    fn entry(&self, request: &AcquireManyRequest, claim: &ClaimRequest) -> Entry {
        let small = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let mode = claim.mode.unwrap_or_default();
        let lease = Lease {
            lease_id: request_id().replace('-', ""),
            lock: claim.name.clone(),
            mode,
            permits: (mode == Mode::Permits).then(|| small(claim.permits.unwrap_or(1))),
            limit: claim.limit.map(small),
            owner: request.owner.clone().unwrap_or_default(),
            token: 0,
            ttl_ms: if let TtlMs::Ms(ms) = request.ttl_ms { Some(ms) } else { None },
            remaining_ms: None,
            waited_ms: 0,
            session_id: None,
            metadata: request.metadata.clone().unwrap_or_default(),
        };
        Entry {
            lease,
            request_id: request.request_id.clone().unwrap_or_default(),
            lock_delay_ms: claim.lock_delay_ms.unwrap_or(0),
            since: self.now,
            seen_at: self.now,
            wait_ms: request.wait_ms.unwrap_or(0),
            grace_ms: request.grace_ms.unwrap_or(GRACE_MS_DEFAULT),
        }
    }

    /// Rejects a scheduled start that belongs to the same tick as the lock's last run. Unlike a
    /// node, this makes no allowance for daylight saving time.
    fn check_tick(&self, lock: &str, once: Option<Once>) -> Outcome<()> {
        let Some((once, run)) = once.zip(self.runs.get(lock)) else { return Ok(()) };
        let period_ms = once.period_ms.max(1);
        let started_ms = once.started_ms.unwrap_or(run.started_ms);
        let needed_ms = if started_ms / period_ms <= run.started_ms / period_ms {
            period_ms / 10 * 9
        } else if started_ms % period_ms < period_ms / 10 {
            period_ms / 10
        } else {
            period_ms / 2
        };
        if started_ms.saturating_sub(run.started_ms) >= needed_ms {
            return Ok(());
        }
        let how = self.ended.get(&run.lease_id).and_then(|it| it.how.as_deref());
        Err(match how {
            None | Some("released") => {
                problem("tick-done", 409, format!("`{lock}` already ran in this tick"))
            }
            Some(how) => {
                problem("tick-failed", 409, format!("this tick's run of `{lock}` failed: {how}"))
            }
        })
    }

    /// Reports the state of an accepted request, and records that its client is connected.
    pub(super) fn progress(&mut self, request_id: &str) -> Outcome<Progress> {
        let mut leases = Vec::new();
        let mut places = Vec::new();
        for lease_id in self.requests.get(request_id).cloned().unwrap_or_default() {
            let at =
                self.find(&lease_id).map_err(|gone| match (gone.how.as_deref(), &gone.lock) {
                    (Some("wait-timeout"), Some(lock)) => self.conflict("wait-timeout", lock),
                    _ => gone.clone(),
                })?;
            if self.entries[at].is_held() {
                leases.push(self.lease(at));
                continue;
            }
            self.entries[at].seen_at = self.now;
            let lock = self.entries[at].lease.lock.clone();
            let ahead = self.waiting(&lock).take_while(|it| it.lease.lease_id != lease_id).count();
            let why = Why { ahead: ahead as u64, ..self.why(&lock) };
            places
                .push((lease_id, Place { lock, position: why.ahead + 1, estimate_ms: None, why }));
        }
        Ok(if places.is_empty() { Progress::Granted(leases) } else { Progress::Queued(places) })
    }

    pub(super) fn renew(&mut self, lease_id: &str) -> Outcome<Lease> {
        let at = self.find(lease_id)?;
        if !self.entries[at].is_held() {
            return Err(problem("lease-waiting", 409, "the lease is not granted yet".to_owned()));
        }
        self.entries[at].seen_at = self.now;
        Ok(self.lease(at))
    }

    /// Releases a lease or cancels its wait. A duplicate succeeds too.
    pub(super) fn release(&mut self, lease_id: &str) -> Outcome<Released> {
        if let Ok(at) = self.find(lease_id) {
            self.end(at, "released", None, 0);
        }
        match self.ended.get(lease_id) {
            Some(Problem { how: Some(how), lock: Some(lock), token, .. }) if how == "released" => {
                Ok(Released {
                    released: true,
                    lease_id: lease_id.into(),
                    lock: lock.clone(),
                    token: *token,
                })
            }
            _ => Err(self.gone(lease_id)),
        }
    }

    /// Ends the grant with this fencing token, or all grants of the lock. By default the lock stays
    /// unavailable for the remaining time of the lease.
    pub(super) fn force_release(
        &mut self,
        lock: &str,
        token: Option<u64>,
        reason: &str,
        delay_ms: Option<u64>,
    ) -> Vec<Taken> {
        let is_target = |it: &Entry| {
            it.is_held()
                && it.lease.lock == lock
                && token.is_none_or(|token| token == it.lease.token)
        };
        let mut released = Vec::new();
        while let Some(at) = self.entries.iter().position(is_target) {
            let entry = &self.entries[at];
            let default_ms = entry.remaining_ms(self.now).unwrap_or(0).max(entry.lock_delay_ms);
            released.push(Taken { token: Some(entry.lease.token) });
            self.end(at, "forced", Some(reason), delay_ms.unwrap_or(default_ms));
        }
        released
    }

    pub(super) fn inspect(&self, lock: &str) -> Lock {
        let why = self.why(lock);
        let waiter = |(it, position): (&Entry, u64)| Waiter {
            owner: it.lease.owner.clone(),
            mode: it.lease.mode,
            permits: it.lease.permits,
            position,
            waiting_ms: self.now - it.since,
            attached: true,
            metadata: it.lease.metadata.clone(),
        };
        let events = || self.events.iter().rev().filter(|event| event.lock == lock);
        Lock {
            lock: lock.to_owned(),
            held: !why.holders.is_empty(),
            holders: why.holders.clone(),
            holder_count: why.holders.len() as u64,
            waiters: self.waiting(lock).zip(1..).map(waiter).collect(),
            queue_length: why.ahead,
            last_token: events().find(|it| it.kind == "granted").and_then(|it| it.token),
            token_ceiling: self.last_token,
            revision: events().next().map(|event| event.revision),
            why: Some(why),
            value: None,
            staleness_ms: None,
        }
    }

    /// The names of the locks that have a holder or a waiter.
    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.entries.iter().map(|it| it.lease.lock.as_str()).collect()
    }

    fn held(&self, lock: &str) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |it| it.is_held() && it.lease.lock == lock)
    }

    fn waiting(&self, lock: &str) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |it| !it.is_held() && it.lease.lock == lock)
    }

    /// Whether a holder or a lock-delay excludes this lease.
    fn is_blocked(&self, entry: &Entry) -> bool {
        let Lease { lock, mode, permits, limit, .. } = &entry.lease;
        let conflicts = |it: &Entry| {
            *mode == Mode::Exclusive || it.lease.mode != *mode || it.lease.limit != *limit
        };
        let used: u32 = self.held(lock).filter_map(|it| it.lease.permits).chain(*permits).sum();
        self.delayed.contains_key(lock)
            || self.held(lock).any(conflicts)
            || limit.is_some_and(|limit| used > limit)
    }

    /// Grants each waiting request that no holder and no earlier waiter blocks.
    fn grant_waiters(&mut self) {
        let waiting: Vec<usize> =
            (0..self.entries.len()).filter(|at| !self.entries[*at].is_held()).collect();
        let same_request =
            |a: &usize, b: &usize| self.entries[*a].request_id == self.entries[*b].request_id;
        let requests: Vec<&[usize]> = waiting.chunk_by(same_request).collect();
        let mut awaited = BTreeSet::new();
        for request in requests {
            let entries = || request.iter().map(|at| &self.entries[*at]);
            if entries().any(|it| awaited.contains(&it.lease.lock) || self.is_blocked(it)) {
                awaited.extend(entries().map(|it| it.lease.lock.clone()));
                continue;
            }
            for &at in request {
                self.last_token += 1;
                let entry = &mut self.entries[at];
                entry.lease.token = self.last_token;
                entry.lease.waited_ms = self.now - entry.since;
                entry.since = self.now;
                entry.seen_at = self.now;
                self.emit("granted", at, None);
            }
        }
    }

    /// Ends a lease. A waiter's request leaves all its queues.
    fn end(&mut self, at: usize, how: &str, reason: Option<&str>, delay_ms: u64) {
        self.emit(how, at, reason);
        let entry = self.entries.remove(at);
        let Lease { lease_id, lock, token, .. } = &entry.lease;
        let gone =
            Problem { token: entry.is_held().then_some(*token), ..lease_gone(lock, how, reason) };
        self.ended.insert(lease_id.clone(), gone);
        if entry.is_held() {
            if delay_ms > 0 {
                self.delayed.insert(lock.clone(), self.now.saturating_add(delay_ms));
            }
        } else if let Some(at) =
            self.entries.iter().position(|it| it.request_id == entry.request_id)
        {
            self.end(at, how, None, 0);
        }
    }

    fn emit(&mut self, kind: &str, at: usize, reason: Option<&str>) {
        let entry = &self.entries[at];
        let leaves_queue = !entry.is_held() && kind != "queued";
        self.events.push(WatchEvent {
            kind: if leaves_queue { "left-queue" } else { kind }.to_owned(),
            lock: entry.lease.lock.clone(),
            revision: self.events.len() as u64 + 1,
            token: entry.is_held().then_some(entry.lease.token),
            owner: Some(entry.lease.owner.clone()),
            mode: Some(entry.lease.mode),
            how: leaves_queue.then(|| kind.to_owned()),
            reason: reason.map(str::to_owned),
            ..WatchEvent::default()
        });
    }

    fn find(&self, lease_id: &str) -> Outcome<usize> {
        let at = self.entries.iter().position(|it| it.lease.lease_id == lease_id);
        at.ok_or_else(|| self.gone(lease_id))
    }

    fn gone(&self, lease_id: &str) -> Box<Problem> {
        let unknown = || problem("lease-unknown", 404, "no lease has this ID".to_owned());
        self.ended.get(lease_id).cloned().map_or_else(unknown, Box::new)
    }

    fn lease(&self, at: usize) -> Lease {
        let entry = &self.entries[at];
        Lease { remaining_ms: entry.remaining_ms(self.now), ..entry.lease.clone() }
    }

    fn why(&self, lock: &str) -> Why {
        let holder = |it: &Entry| Holder {
            owner: it.lease.owner.clone(),
            mode: it.lease.mode,
            permits: it.lease.permits,
            limit: it.lease.limit,
            token: it.lease.token,
            since: "1970-01-01T00:00:00Z".to_owned(),
            held_ms: self.now - it.since,
            renewed_ms_ago: self.now - it.seen_at,
            remaining_ms: it.remaining_ms(self.now),
            in_session: false,
            metadata: it.lease.metadata.clone(),
        };
        let holders: Vec<Holder> = self.held(lock).map(holder).collect();
        let ahead = self.waiting(lock).count() as u64;
        let reopens_in_ms = self.delayed.get(lock).map(|until| until - self.now);
        let (cause, text) = match holders.first() {
            Some(first) => (Cause::Held, format!("held by {}", first.owner)),
            None if reopens_in_ms.is_some() => (Cause::LockDelay, "in its lock-delay".to_owned()),
            None if ahead > 0 => (Cause::Queue, "reserved for an earlier waiter".to_owned()),
            None => (Cause::Free, "free".to_owned()),
        };
        Why { cause, text, holders, ahead, reopens_in_ms, estimate_ms: None }
    }

    fn conflict(&self, kind: &str, lock: &str) -> Box<Problem> {
        let why = self.why(lock);
        let mut conflict = problem(kind, 409, format!("`{lock}` is {}", why.text));
        conflict.lock = Some(lock.to_owned());
        conflict.holder_count = Some(why.holders.len() as u64);
        conflict.holders = Some(why.holders.clone());
        conflict.queue_length = Some(why.ahead);
        conflict.why = Some(Box::new(why));
        conflict
    }
}

/// Rejects the requests that a node would reject as invalid.
fn validate(request: &AcquireManyRequest, once: Option<Once>) -> Outcome<()> {
    let require = |holds: bool, rule: &str| {
        if holds { Ok(()) } else { Err(bad_request(rule.to_owned())) }
    };
    check_acquire_many(request)?;
    for claim in &request.locks {
        let has_valid_permits = if claim.mode == Some(Mode::Permits) {
            claim.limit.is_some()
        } else {
            claim.limit.or(claim.permits).is_none()
        };
        require(
            has_valid_permits,
            "mode `permits` requires `limit`, and other modes have neither",
        )?;
        check(LockDelay::new(claim.lock_delay_ms.unwrap_or(0)))?;
    }
    let names: BTreeSet<_> = request.locks.iter().map(|claim| &claim.name).collect();
    require(names.len() == request.locks.len(), "a lock is requested twice")?;
    require(request.owner.is_some(), "`owner` is required")?;
    require(request.ttl_ms != TtlMs::Absent, "`ttl_ms` is required")?;
    if let TtlMs::Ms(ttl_ms) = request.ttl_ms {
        check(Ttl::new(ttl_ms))?;
    }
    if let Some(once) = once {
        check(Period::new(once.period_ms))?;
    }
    check(Wait::new(request.wait_ms.unwrap_or(0)))?;
    check(Grace::new(request.grace_ms.unwrap_or(GRACE_MS_DEFAULT)))
}
