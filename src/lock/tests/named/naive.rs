//! A naive model of named holders with one lock for each request: one list of leases, and no index.

use std::collections::BTreeMap;

use oarlock_core::command::{Command, LeaseTerm, Mode, Step};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::machine::Machine;
use oarlock_core::named::{AcquireWith, EditTarget, HolderId, LeaseKind, NewEnd, NewHolderTtl};
use oarlock_core::query::LeaseView;
use oarlock_core::time::{LeaseTime, MaxHold};

const GRACE_MS: u64 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Kept,
    Inside,
    Bound,
    BoundToInside,
}

#[derive(Debug, Clone)]
struct Lease {
    id: LeaseId,
    lock: LockName,
    mode: Mode,
    holder: Option<HolderId>,
    kind: Kind,
    asked_at: LeaseTime,
    ttl_ms: Option<u64>,
    max_ms: Option<u64>,
    delay_ms: u64,
    takes_over: bool,
    /// The first lease of its grant; `None` while it waits.
    grant: Option<LeaseId>,
    /// The end of its wait, which a place in the background lacks, or of its TTL.
    until: Option<LeaseTime>,
    latest_end: Option<LeaseTime>,
    /// Set while it is detached or unclaimed.
    grace_until: Option<LeaseTime>,
}

impl Lease {
    fn deadline(&self) -> Option<LeaseTime> {
        [self.until, self.latest_end, self.grace_until].into_iter().flatten().min()
    }

    fn is_bound(&self) -> bool {
        matches!(self.kind, Kind::Bound | Kind::BoundToInside)
    }

    fn is_of(&self, id: &HolderId) -> bool {
        self.holder.as_ref() == Some(id) && !self.is_bound()
    }

    fn keeps_alive(&self) -> bool {
        self.kind == Kind::Inside || (self.grant.is_none() && self.until.is_some())
    }
}

#[derive(Debug, Default)]
struct Holder {
    ttl_ms: Option<u64>,
    used_at: LeaseTime,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Lease(LeaseId),
    Holder(HolderId),
    Lock(LockName),
}

#[derive(Debug, Default)]
pub(super) struct Naive {
    now: LeaseTime,
    /// Waiters stand in the order of their queues.
    leases: Vec<Lease>,
    holders: BTreeMap<HolderId, Holder>,
    closed: BTreeMap<LockName, LeaseTime>,
}

impl Naive {
    /// Returns whether the command is accepted.
    pub(super) fn apply(&mut self, now: LeaseTime, command: &Command) -> bool {
        self.now = now;
        while let Some((_, due)) = self.dues().into_iter().filter(|(at, _)| *at <= now).min() {
            match due {
                Due::Lease(id) => self.end(|it| it.id == id, true),
                Due::Holder(id) => self.end(|it| it.holder.as_ref() == Some(&id), true),
                Due::Lock(name) => drop(self.closed.remove(&name)),
            }
            self.settle();
        }
        let is_accepted = self.run(command);
        self.settle();
        is_accepted
    }

    fn run(&mut self, command: &Command) -> bool {
        let now = self.now;
        match command {
            Command::AcquireWith(with) => return self.acquire(with),
            Command::Attach { lease_id } => return self.claim(*lease_id, false),
            Command::Renew { lease_id } => return self.claim(*lease_id, true),
            Command::TransactAs(it) => return self.bind(&it.holder, &it.transact.steps[0]),
            Command::Release { lease_id } => self.release(|it| it.id == *lease_id),
            Command::ReleaseHolder(release) => self.release_by_name(|it| {
                it.holder.as_ref() == Some(&release.holder)
                    && release.lock.as_ref().is_none_or(|lock| *lock == it.lock)
            }),
            Command::RenewHolder(renew) if self.holders.contains_key(&renew.holder) => {
                self.touch(Some(&renew.holder), renew.ttl);
            }
            Command::RenewHolder(_) => return false,
            Command::Detach { lease_id } => self.detach(|it| it.id == *lease_id),
            Command::DetachAll => self.detach(|_| true),
            Command::ForceRelease { name, lock_delay, .. } => {
                self.force(name, lock_delay.is_some());
            }
            Command::Edit(edit) => {
                let is_meant = |it: &&mut Lease| {
                    edit.target == EditTarget::Lease(it.id) && it.grant.is_some() && !it.is_bound()
                };
                let Some(lease) = self.leases.iter_mut().find(is_meant) else { return false };
                lease.latest_end = match edit.end {
                    NewEnd::Keep => lease.latest_end,
                    NewEnd::Never => None,
                    NewEnd::After(time) => Some(now.plus_ms(time.ms())),
                };
                let holder = lease.holder.clone();
                self.touch(holder.as_ref(), NewHolderTtl::Keep);
            }
            Command::Advance => {}
            other => unreachable!("the model does not know {other:?}"),
        }
        true
    }

    fn dues(&self) -> Vec<(LeaseTime, Due)> {
        let leases = self.leases.iter().filter_map(|it| Some((it.deadline()?, Due::Lease(it.id))));
        let holders = self.holders.keys().filter(|id| !self.is_alive(id));
        let holders =
            holders.filter_map(|id| Some((self.lives_until(id)?, Due::Holder(id.clone()))));
        let locks = self.closed.iter().map(|(name, until)| (*until, Due::Lock(name.clone())));
        leases.chain(holders).chain(locks).collect()
    }

    fn is_alive(&self, id: &HolderId) -> bool {
        self.leases.iter().any(|it| it.is_of(id) && it.keeps_alive())
    }

    fn lives_until(&self, id: &HolderId) -> Option<LeaseTime> {
        let holder = self.holders.get(id)?;
        let from = if self.is_alive(id) { self.now } else { holder.used_at };
        holder.ttl_ms.map(|ms| from.plus_ms(ms))
    }

    fn touch(&mut self, id: Option<&HolderId>, ttl: NewHolderTtl) {
        let Some(id) = id else { return };
        let holder = self.holders.entry(id.clone()).or_default();
        holder.used_at = self.now;
        match ttl {
            NewHolderTtl::Keep => {}
            NewHolderTtl::Never => holder.ttl_ms = None,
            NewHolderTtl::Ms(ttl) => holder.ttl_ms = Some(ttl.ms()),
        }
    }

    fn new_lease(&self, id: LeaseId, lock: &LockName, kind: Kind) -> Lease {
        Lease {
            id,
            lock: lock.clone(),
            mode: Mode::Exclusive,
            holder: None,
            kind,
            asked_at: self.now,
            ttl_ms: None,
            max_ms: None,
            delay_ms: 0,
            takes_over: false,
            grant: None,
            until: None,
            latest_end: None,
            grace_until: None,
        }
    }

    /// The leases of the same holder on the same lock.
    fn own<'a>(&'a self, lease: &'a Lease) -> impl Iterator<Item = &'a Lease> {
        let is_own = |it: &&Lease| lease.holder.as_ref().is_some_and(|id| it.is_of(id));
        self.leases.iter().filter(|it| it.lock == lease.lock).filter(is_own)
    }

    fn acquire(&mut self, with: &AcquireWith) -> bool {
        let request = &with.asked.request;
        let claim = &request.claims[0];
        let (kind, ttl, is_background) = match with.holder.as_ref().map(|it| it.kind) {
            None => (Kind::Plain, NewHolderTtl::Keep, false),
            Some(LeaseKind::Inside) => (Kind::Inside, NewHolderTtl::Keep, false),
            Some(LeaseKind::Kept { ttl, is_background }) => (Kind::Kept, ttl, is_background),
        };
        let mut new = Lease {
            mode: claim.mode,
            holder: with.holder.as_ref().map(|it| it.id.clone()),
            ttl_ms: if let LeaseTerm::Ttl(ttl) = request.term { Some(ttl.ms()) } else { None },
            max_ms: with.asked.terms.max_hold.map(MaxHold::ms),
            delay_ms: claim.lock_delay.ms(),
            until: (!is_background).then(|| self.now.plus_ms(request.wait.ms())),
            ..self.new_lease(claim.lease_id, &claim.name, kind)
        };
        let mode = self.own(&new).next().map_or(claim.mode, |own| own.mode);
        let is_covered = match (mode, claim.mode) {
            (Mode::Permits(own), Mode::Permits(asked)) => own.count() >= asked.count(),
            (own, asked) => own == asked || own == Mode::Exclusive,
        };
        new.mode = mode;
        let holds = self.own(&new).any(|it| it.grant.is_some());
        let goes_on = with.holder.as_ref().is_some_and(|it| it.only_if_held);
        if !is_covered || (goes_on && !holds) {
            return false;
        }
        let has_kept = self.own(&new).any(|it| it.kind == Kind::Kept && it.grant.is_some());
        let has_ttl = new.holder.as_ref().is_some_and(|id| self.lives_until(id).is_some());
        let has_end = ttl != NewHolderTtl::Keep || has_ttl || new.max_ms.is_some();
        if goes_on && kind == Kind::Kept && !has_kept && !has_end {
            return false;
        }
        let is_now = with.take_over.as_ref().is_some_and(|it| it.is_now);
        let only_opens = is_now && self.relied_on(&new.lock).is_none();
        let has_taken = self.own(&new).any(|it| it.takes_over && it.grant.is_none());
        new.takes_over = with.take_over.is_some() && !holds && (!has_taken || only_opens);
        let holder = new.holder.clone();
        let is_accepted = self.admit(new, is_now, goes_on);
        if is_accepted {
            self.touch(holder.as_ref(), ttl);
        }
        is_accepted
    }

    fn admit(&mut self, new: Lease, is_now: bool, goes_on: bool) -> bool {
        let now = self.now;
        let may_wait = new.until != Some(now);
        let kept = || self.own(&new).filter(|it| it.kind == Kind::Kept && new.kind == Kind::Kept);
        let held = kept().filter(|it| it.grant.is_some()).max_by_key(|it| it.asked_at);
        let waiting = kept().filter(|_| !new.takes_over).min_by_key(|it| it.id);
        if let Some(first) = held.or(waiting).map(|it| it.id) {
            let old = self.leases.iter_mut().find(|it| it.id == first).expect("just found");
            if old.grant.is_some() {
                let before = if goes_on { old.latest_end } else { None };
                old.latest_end = new.max_ms.map(|ms| now.plus_ms(ms)).or(before);
                old.grace_until = None;
            } else if may_wait {
                let is_attached = old.until.is_some() && old.grace_until.is_none();
                let waits_detached = new.until.is_some() && !is_attached;
                old.grace_until = waits_detached.then(|| now.plus_ms(GRACE_MS));
                old.until = new.until;
                old.asked_at = now;
                old.max_ms = new.max_ms;
            } else {
                return false;
            }
            old.delay_ms = new.delay_ms.max(if goes_on { old.delay_ms } else { 0 });
            return true;
        }
        if new.takes_over {
            let closed = self.relied_on(&new.lock).max(self.closed.get(&new.lock).copied());
            if !is_now && closed > Some(now) && new.until.is_some_and(|it| Some(it) <= closed) {
                return false;
            }
            self.force(&new.lock, is_now);
            self.leases.insert(0, new);
            return true;
        }
        let joins = self.own(&new).any(|it| it.grant.is_some());
        let is_free = self.fits(&new) && self.queue(&new.lock).is_empty();
        if joins || is_free || may_wait {
            self.leases.push(new);
        }
        if joins {
            self.grant(self.leases.len() - 1, true);
        }
        joins || is_free || may_wait
    }

    fn bind(&mut self, id: &HolderId, step: &Step) -> bool {
        let runs = |it: &Lease| it.is_of(id) && it.kind == Kind::Inside && it.grant.is_some();
        let kind = if self.leases.iter().any(runs) { Kind::BoundToInside } else { Kind::Bound };
        let lease_id = step.put().expect("a put").lease_id;
        let new = self.new_lease(lease_id, &step.name, kind);
        let is_free = self.fits(&new) && self.queue(&new.lock).is_empty();
        let is_accepted = is_free && self.holders.contains_key(id);
        if is_accepted {
            self.leases.push(Lease { holder: Some(id.clone()), grant: Some(lease_id), ..new });
        }
        is_accepted
    }

    fn queue(&self, lock: &LockName) -> Vec<LeaseId> {
        let waiters = self.leases.iter().filter(|it| it.lock == *lock && it.grant.is_none());
        waiters.map(|it| it.id).collect()
    }

    fn fits(&self, lease: &Lease) -> bool {
        let others = self.leases.iter().filter(|it| it.lock == lease.lock);
        let grants: BTreeMap<LeaseId, Mode> =
            others.filter_map(|it| Some((it.grant?, it.mode))).collect();
        let modes = || grants.values().chain([&lease.mode]);
        let permits =
            |mode: &Mode| if let Mode::Permits(it) = mode { Some(it.count()) } else { None };
        let fits = grants.is_empty()
            || modes().all(|mode| *mode == Mode::Shared)
            || modes().map(permits).sum::<Option<u32>>().is_some_and(|sum| sum <= 3);
        fits && !self.closed.contains_key(&lease.lock)
    }

    /// A lease that joins a grant from the queue has to be claimed.
    fn grant(&mut self, index: usize, is_at_once: bool) {
        let now = self.now;
        let joined = self.own(&self.leases[index]).find_map(|it| it.grant);
        let lease = &mut self.leases[index];
        let is_unclaimed = lease.grace_until.is_some() || (joined.is_some() && !is_at_once);
        lease.grace_until = (is_unclaimed && lease.until.is_some()).then(|| now.plus_ms(GRACE_MS));
        lease.grant = joined.or(Some(lease.id));
        lease.until = lease.ttl_ms.map(|ms| now.plus_ms(ms));
        lease.latest_end = lease.max_ms.map(|ms| now.plus_ms(ms));
        let holder = lease.holder.clone();
        self.touch(holder.as_ref(), NewHolderTtl::Keep);
    }

    fn settle(&mut self) {
        loop {
            let is_next = |it: &Lease| {
                let joins = self.own(it).any(|own| own.grant.is_some());
                it.grant.is_none() && (joins || (self.queue(&it.lock)[0] == it.id && self.fits(it)))
            };
            if let Some(index) = self.leases.iter().position(is_next) {
                self.grant(index, false);
            } else if let Some(id) =
                self.leases.iter().find(|it| self.is_replaced(it)).map(|it| it.id)
            {
                self.release(|it| it.id == id);
            } else if let Some(id) =
                self.leases.iter().find(|it| self.is_orphan(it)).map(|it| it.id)
            {
                self.end(|it| it.id == id, true);
            } else {
                break;
            }
        }
        self.holders.retain(|id, _| self.leases.iter().any(|it| it.is_of(id)));
    }

    fn is_replaced(&self, lease: &Lease) -> bool {
        let is_kept =
            |it: &Lease| it.kind == Kind::Kept && it.grant.is_some() && it.grace_until.is_none();
        is_kept(lease) && self.own(lease).any(|it| is_kept(it) && it.asked_at > lease.asked_at)
    }

    fn is_orphan(&self, lease: &Lease) -> bool {
        let carries = |it: &Lease| {
            lease.holder.as_ref().is_some_and(|id| it.is_of(id))
                && (lease.kind == Kind::Bound || (it.kind == Kind::Inside && it.grant.is_some()))
        };
        lease.is_bound() && !self.leases.iter().any(carries)
    }

    fn claim(&mut self, id: LeaseId, renews: bool) -> bool {
        let now = self.now;
        let is_meant = |it: &&mut Lease| it.id == id && (it.grant.is_some() || !renews);
        let Some(lease) = self.leases.iter_mut().find(is_meant) else { return false };
        let was_unclaimed = lease.grace_until.take().is_some() && lease.grant.is_some();
        if renews {
            lease.until = lease.ttl_ms.map(|ms| now.plus_ms(ms));
        }
        if (renews || was_unclaimed) && !lease.is_bound() {
            let holder = lease.holder.clone();
            self.touch(holder.as_ref(), NewHolderTtl::Keep);
        }
        true
    }

    fn detach(&mut self, is_meant: impl Fn(&Lease) -> bool) {
        for lease in &mut self.leases {
            if is_meant(lease) && lease.grant.is_none() && lease.until.is_some() {
                lease.grace_until = lease.grace_until.or(Some(self.now.plus_ms(GRACE_MS)));
            }
        }
    }

    /// Until when the holders of a lock may be at work if they are forced out now.
    fn relied_on(&self, lock: &LockName) -> Option<LeaseTime> {
        let until = |lease: &Lease| {
            let keeper = lease.holder.as_ref().filter(|_| lease.kind == Kind::Kept);
            match keeper.and_then(|id| self.lives_until(id)).or(lease.until) {
                Some(until) => lease.deadline().map_or(until, |own| own.min(until)),
                None => self.now.plus_ms(lease.delay_ms),
            }
        };
        self.leases.iter().filter(|it| it.lock == *lock && it.grant.is_some()).map(until).max()
    }

    fn force(&mut self, lock: &LockName, opens: bool) {
        let until = self.relied_on(lock);
        self.end(|it| it.lock == *lock && it.grant.is_some(), false);
        if opens {
            self.closed.remove(lock);
        } else if let Some(until) = until {
            self.close(lock, until);
        }
    }

    fn close(&mut self, lock: &LockName, until: LeaseTime) {
        if until > self.now {
            let closed = self.closed.entry(lock.clone()).or_default();
            *closed = until.max(*closed);
        }
    }

    fn release_by_name(&mut self, is_meant: impl Fn(&Lease) -> bool) {
        let runs = |it: &&Lease| is_meant(it) && it.kind == Kind::Inside && it.grant.is_some();
        for lease in self.leases.iter().filter(runs).cloned().collect::<Vec<_>>() {
            self.close(&lease.lock, lease.deadline().expect("an inside lease has a TTL"));
            self.close(&lease.lock, self.now.plus_ms(lease.delay_ms));
        }
        self.release(is_meant);
    }

    fn release(&mut self, is_meant: impl Fn(&Lease) -> bool) {
        for lease in self.leases.extract_if(.., |it| is_meant(it)).collect::<Vec<_>>() {
            if !lease.is_bound() {
                self.touch(lease.holder.as_ref(), NewHolderTtl::Keep);
            }
        }
    }

    fn end(&mut self, is_meant: impl Fn(&Lease) -> bool, is_lost: bool) {
        for lease in self.leases.extract_if(.., |it| is_meant(it)).collect::<Vec<_>>() {
            if is_lost && lease.grant.is_some() && lease.grace_until.is_none() {
                self.close(&lease.lock, self.now.plus_ms(lease.delay_ms));
            }
            if lease.keeps_alive() {
                self.touch(lease.holder.as_ref(), NewHolderTtl::Keep);
            }
        }
    }

    pub(super) fn assert_equals(&self, machine: &Machine, locks: &[&str], holders: &[HolderId]) {
        let totals = machine.totals();
        assert_eq!(totals.leases_held + totals.leases_waiting, self.leases.len() as u64);
        for lock in locks.iter().map(|lock| LockName::new(lock).expect("a name")) {
            assert_eq!(machine.queue(&lock), self.queue(&lock), "the queue of {lock}");
            let closed_until = machine.lock(&lock, 0, 0).closed_until;
            assert_eq!(closed_until, self.closed.get(&lock).copied(), "{lock} is closed");
        }
        for id in holders {
            let expected = self.holders.get(id).map(|it| (it.ttl_ms, self.lives_until(id)));
            assert_eq!(
                machine.named_holder(id).map(|it| (it.ttl_ms, it.deadline)),
                expected,
                "{id:?}"
            );
        }
        let token = |lease: &Lease| match machine.lease(lease.id) {
            LeaseView::Held(grant) => Some(grant.token),
            _ => None,
        };
        for lease in &self.leases {
            for other in &self.leases {
                assert_eq!(
                    token(lease) == token(other),
                    lease.grant == other.grant,
                    "{lease:?} {other:?}"
                );
            }
        }
    }
}
