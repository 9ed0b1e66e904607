//! Admission of requests in the reference model of named holders.

use oarlock_core::command::{AcquireOnce, Claim, LeaseLifetime, Mode, TxnOp};
use oarlock_core::named::{AcquireExtended, AsHolder, HolderId, LeaseKind, NewHolderTtl};
use oarlock_core::time::MaxHold;

use super::lease::{Kind, Lease};
use super::{EndCause, GRACE_MS, ReferenceModel};

fn covers(own: Mode, requested: Mode) -> bool {
    match (own, requested) {
        (Mode::Permits(own), Mode::Permits(requested)) => own.count() >= requested.count(),
        _ => own == requested || own == Mode::Exclusive,
    }
}

/// The parameters of a request that are not stored in its lease.
#[derive(Clone, Copy)]
struct Options {
    ttl: NewHolderTtl,
    only_if_held: bool,
    take_over_now: bool,
}

impl ReferenceModel {
    /// Returns the persistent and command-scoped leases of the same holder on the same lock.
    pub(super) fn own<'a>(&'a self, lease: &'a Lease) -> impl Iterator<Item = &'a Lease> {
        let is_own = |it: &&Lease| lease.holder.as_ref().is_some_and(|id| it.is_of(id));
        self.leases.iter().filter(|it| it.lock == lease.lock).filter(is_own)
    }

    fn kept<'a>(&'a self, lease: &'a Lease) -> Option<&'a Lease> {
        self.own(lease).filter(|it| it.is_kept() && it.holds()).max_by_key(|it| it.requested_at)
    }

    pub(super) fn kept_beside<'a>(&'a self, lease: &'a Lease) -> Option<&'a Lease> {
        self.kept(lease).filter(|kept| lease.is_inside() && kept.grant == lease.grant)
    }

    /// Returns the lease whose grant `lease` would join if their modes were compatible.
    fn candidate<'a>(&'a self, lease: &'a Lease) -> Option<&'a Lease> {
        let is_allowed =
            |it: &&Lease| lease.kind != Kind::Inherited || Some(it.id) == lease.enclosing;
        let commands = self.own(lease).filter(|it| it.holds()).filter(is_allowed);
        self.kept(lease).or(commands.min_by_key(|it| (it.kind == Kind::Inherited, it.id)))
    }

    pub(super) fn anchor<'a>(&'a self, lease: &'a Lease) -> Option<&'a Lease> {
        self.candidate(lease).filter(|own| {
            own.mode == lease.mode
                || (lease.kind == Kind::Inherited && covers(own.mode, lease.mode))
        })
    }

    pub(super) fn can_join(&self, lease: &Lease) -> bool {
        self.anchor(lease).is_some() && !self.closed.contains_key(&lease.lock)
    }

    fn is_free_for(&self, lease: &Lease) -> bool {
        self.anchor(lease).is_none() && self.fits(lease) && self.queue(&lease.lock).is_empty()
    }

    /// Builds the lease for one lock of a request. Returns `None` if its holder has the lock in a
    /// weaker mode.
    fn requested(&self, with: &AcquireExtended, claim: &Claim) -> Option<Lease> {
        let (request, holder) = (&with.asked.request, with.holder.as_ref());
        let (kind, is_background) = match holder.map(|it| (&it.kind, it.only_if_held)) {
            None => (Kind::Plain, false),
            Some((LeaseKind::Inside, false)) => (Kind::Inside, false),
            Some((LeaseKind::Inside, true)) => (Kind::JoinOnly, false),
            Some((LeaseKind::Inherited { .. }, _)) => (Kind::Inherited, false),
            Some((&LeaseKind::Kept { ttl, is_background }, _)) => {
                (if ttl == NewHolderTtl::Exempt { Kind::Pinned } else { Kind::Kept }, is_background)
            }
        };
        let mut new = Lease {
            mode: claim.mode,
            holder: holder.map(|it| it.id.clone()),
            ttl_ms: if let LeaseLifetime::Ttl(ttl) = request.term { Some(ttl.ms()) } else { None },
            max_ms: with.asked.terms.max_hold.map(MaxHold::ms),
            delay_ms: claim.lock_delay.ms(),
            build: with.asked.terms.build,
            until: (!is_background).then(|| self.now.plus_ms(request.wait.ms())),
            ..Lease::new(request.claims[0].lease_id, &claim.name, kind, self.now)
        };
        let enclosing = holder.filter(|_| !with.asked.terms.is_any).map(AsHolder::enclosing);
        let holds = |id: &&_| self.own(&new).any(|it| it.id == **id && it.holds());
        let enclosing = enclosing.into_iter().flatten().find(holds).copied();
        new.enclosing = enclosing;
        let explicit =
            self.own(&new).find(|it| kind != Kind::Inherited && it.kind != Kind::Inherited);
        new.mode = explicit.or(self.candidate(&new)).map_or(claim.mode, |own| own.mode);
        covers(new.mode, claim.mode).then_some(new)
    }

    pub(super) fn acquire(&mut self, with: &AcquireExtended) -> bool {
        let claims = with.asked.request.claims.iter();
        let all: Option<Vec<Lease>> = claims.map(|claim| self.requested(with, claim)).collect();
        let Some(all) = all else { return false };
        let options = Options {
            ttl: with.holder.as_ref().map_or(NewHolderTtl::Keep, AsHolder::ttl),
            only_if_held: with.holder.as_ref().is_some_and(|it| it.only_if_held),
            take_over_now: with.take_over.as_ref().is_some_and(|it| it.is_now),
        };
        let chosen = if with.asked.terms.is_any {
            let is_idle = |it: &&Lease| self.can_join(it) && !self.own(it).any(Lease::is_running);
            all.iter()
                .find(is_idle)
                .or(all.iter().find(|it| !options.only_if_held && self.is_free_for(it)))
        } else {
            all.first()
        };
        let Some(mut new) = chosen.cloned() else { return false };
        let has_anchor = self.anchor(&new).is_some();
        let only_opens = options.take_over_now && self.relied_on(&new.lock).is_none();
        let is_taker = |it: &Lease| it.takes_over && !it.holds() && it.kind != Kind::Inherited;
        let has_taken = new.kind != Kind::Inherited && self.own(&new).any(is_taker);
        new.takes_over = with.take_over.is_some() && !has_anchor && (!has_taken || only_opens);
        if let Some(old) = self.repeated_by(&new, options) {
            return self.repeat(old, &new, options);
        }
        let has_ttl = new.holder.as_ref().is_some_and(|id| self.lives_until(id).is_some());
        let has_end = options.ttl != NewHolderTtl::Keep || has_ttl || new.max_ms.is_some();
        if options.only_if_held && (!has_anchor || (new.is_kept() && !has_end)) {
            return false;
        }
        self.admit(new, options)
    }

    /// Returns the index of the persistent lease that a request repeats.
    fn repeated_by(&self, new: &Lease, options: Options) -> Option<usize> {
        let waits_in_foreground = new.until > Some(self.now);
        let is_same_wait = |it: &&Lease| {
            it.is_kept() && it.build == new.build && !(it.until.is_none() && waits_in_foreground)
        };
        let waiting = self.own(new).filter(is_same_wait).min_by_key(|it| it.id);
        let waiting = waiting.filter(|_| !new.takes_over && !options.only_if_held);
        self.index(self.kept(new).or(waiting).filter(|_| new.is_kept())?.id)
    }

    fn is_outdated(&self, new: &Lease) -> bool {
        new.build.is_some() && new.build < self.newest_builds.get(&new.lock).copied()
    }

    fn repeat(&mut self, index: usize, new: &Lease, options: Options) -> bool {
        let now = self.now;
        let holds = self.leases[index].holds();
        if if holds { self.is_outdated(new) } else { new.until == Some(now) } {
            return false;
        }
        let is_default = options.ttl == NewHolderTtl::Default;
        let ttl = if is_default { NewHolderTtl::Keep } else { options.ttl };
        self.set_ttl(new.holder.as_ref().expect("a holder"), ttl, Some(&new.lock));
        let old = &mut self.leases[index];
        if ttl != NewHolderTtl::Keep {
            old.kind = new.kind;
        }
        let keeps_delay = options.only_if_held || new.delay_ms == 0;
        old.delay_ms = new.delay_ms.max(if keeps_delay { old.delay_ms } else { 0 });
        if holds {
            let before = old.latest_end.filter(|_| options.only_if_held || is_default);
            old.latest_end = new.max_ms.map(|ms| now.plus_ms(ms)).or(before);
            old.grace_until = None;
            old.build = old.build.max(new.build);
            let old = old.clone();
            self.note_build(&old);
        } else {
            let is_attached = old.until.is_some() && old.grace_until.is_none();
            old.grace_until = (new.until.is_some() && !is_attached).then(|| now.plus_ms(GRACE_MS));
            old.until = new.until.and(new.until.max(old.until));
            old.requested_at = now;
            old.max_ms = new.max_ms.or(old.max_ms.filter(|_| is_default));
        }
        true
    }

    fn admit(&mut self, new: Lease, options: Options) -> bool {
        let is_at_once = self.can_join(&new) || self.is_free_for(&new);
        let may_wait = new.until != Some(self.now) && !(options.only_if_held && new.is_kept());
        let newer_waits = || self.leases.iter().any(|it| !it.holds() && new.is_superseded_by(it));
        let is_admitted = if new.takes_over {
            let opens_at = self.relied_on(&new.lock).max(self.closed.get(&new.lock).copied());
            let outwaits =
                opens_at <= Some(self.now) || new.until.is_none_or(|it| Some(it) > opens_at);
            !self.is_frozen(&new.lock) && (options.take_over_now || outwaits)
        } else {
            (is_at_once || may_wait)
                && !self.is_outdated(&new)
                && (self.anchor(&new).is_some() || !newer_waits())
        };
        if !is_admitted {
            return false;
        }
        if new.takes_over {
            self.force(&new.lock, options.take_over_now);
        }
        // A newer build takes the best position among those that it supersedes.
        let superseded = self.leases.iter().position(|it| it.is_superseded_by(&new));
        let position = if new.takes_over { 0 } else { superseded.unwrap_or(self.leases.len()) };
        self.end(EndCause::Removed, |it| it.is_superseded_by(&new));
        if let Some(id) = &new.holder {
            self.set_ttl(id, options.ttl, Some(&new.lock));
        }
        let takes_over = new.takes_over;
        self.leases.insert(position, new);
        if is_at_once && !takes_over {
            self.grant(position, true);
        }
        true
    }

    pub(super) fn acquire_once(&mut self, once: &AcquireOnce) -> bool {
        let lock = &once.asked.request.claims[0].name;
        let (period, start) = (once.start.period.ms(), once.start.wall_ms);
        let is_new_tick = self.ticks.get(lock).is_none_or(|(last, _)| {
            let is_later_period = start / period > last / period;
            let is_punctual = start % period * 10 <= period;
            let tenths = start.saturating_sub(*last) * 10 / period;
            tenths >= 9 || (is_later_period && (tenths >= 5 || (is_punctual && tenths >= 1)))
        });
        let asked = once.asked.clone();
        let with = AcquireExtended { asked, holder: None, take_over: None, any_count: None };
        let runs = is_new_tick && self.acquire(&with);
        if runs {
            self.ticks.insert(lock.clone(), (start, self.now.plus_ms(period)));
        }
        runs
    }

    pub(super) fn bind(&mut self, id: &HolderId, step: &TxnOp) -> bool {
        let held = || self.leases.iter().filter(|it| it.is_of(id) && it.holds());
        let only_runs = held().any(Lease::is_inside) && !held().any(Lease::is_kept);
        let kind = if only_runs { Kind::BoundToInside } else { Kind::Bound };
        let lease_id = step.put().expect("a put").lease_id;
        let new = Lease::new(lease_id, &step.name, kind, self.now);
        let is_accepted = self.is_free_for(&new) && self.holders.contains_key(id);
        if is_accepted {
            self.leases.push(Lease { holder: Some(id.clone()), grant: Some(lease_id), ..new });
        }
        is_accepted
    }
}
