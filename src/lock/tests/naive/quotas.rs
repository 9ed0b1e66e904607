//! Quotas, counted anew for each request.

use oarlock_core::command::{Change, Chargeable, Charged, Command};
use oarlock_core::ids::{AccountId, LeaseId, LockName, RequestId};
use oarlock_core::outcome::{Outcome, Rejection};

use super::{Known, Naive, rejected};

/// What a lease left behind.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Left {
    Closed(LockName),
    Value(LockName),
}

impl Naive {
    pub(super) fn charged(&mut self, charged: &Charged) -> Outcome {
        let account = charged.account;
        let (command, request_id, mut made) = plain(&charged.request);
        let first = made.first().copied();
        let is_any = matches!(&command, Command::AcquireAs(it) if it.terms.is_any);
        if is_any && self.level >= 6 {
            made.truncate(1);
        }
        let mine = |known: &Known| self.charges.contains(&(*known, account.id));
        let (more, limit) = match &command {
            Command::HandOver(_) => (0, None),
            Command::OpenSession(_) => (1, account.sessions_max),
            Command::Transact(transact) => {
                let puts = transact.steps.iter().filter(|step| step.put().is_some());
                let others = puts.filter(|step| {
                    !self
                        .holders_of(&step.name)
                        .any(|claim| mine(&Known::Lease(claim.asked.lease_id)))
                });
                (others.count(), account.leases_max)
            }
            _ => (made.len(), account.leases_max),
        };
        let is_session = matches!(command, Command::OpenSession(_));
        let same_kind = |known: &Known| matches!(known, Known::Session(_)) == is_session;
        let has = self.charges.iter().filter(|(known, id)| *id == account.id && same_kind(known));
        let has = has.count();
        let over = limit.filter(|limit| more > 0 && has + more > *limit as usize);
        let over = match &command {
            Command::HandOver(_) | Command::OpenSession(_) => over,
            Command::SetValue { name, .. } => {
                let limit = account.leases_max.map(|limit| limit * 10);
                let values = self.left_by(account.id, |left| matches!(left, Left::Value(_)));
                limit.filter(|limit| self.value(name).is_none() && values >= *limit as usize)
            }
            _ if self.level < 5 => over,
            _ => account.leases_max.filter(|limit| {
                let limit = *limit as usize;
                let (more, again) = self.more_at_level_5(&command, account.id);
                let closed = self.left_by(account.id, |left| matches!(left, Left::Closed(_)));
                more > 0
                    && (has + more > limit || (has + closed).saturating_sub(again) + more > limit)
            }),
        };
        if let Some(limit) = over
            && !first.is_some_and(|first| self.remembers(request_id, first))
        {
            return rejected(Rejection::OverQuota { limit: limit.into() });
        }
        let valued = match &command {
            Command::SetValue { name, .. } if self.value(name).is_none() => Some(name.clone()),
            _ => None,
        };
        let outcome = self.run(&command);
        if let Some(name) = valued
            && matches!(outcome, Outcome::ValueSet(Some(_)))
        {
            self.left.push((Left::Value(name), account.id));
        }
        for known in made {
            if self.is_live(known) && !self.charges.iter().any(|(other, _)| *other == known) {
                self.charges.push((known, account.id));
            }
        }
        outcome
    }

    fn left_by(&self, account: AccountId, is_meant: impl Fn(&Left) -> bool) -> usize {
        self.left.iter().filter(|(left, id)| *id == account && is_meant(left)).count()
    }

    /// The locks that a request would add to the account, and how many of them are closed for it.
    fn more_at_level_5(&self, command: &Command, account: AccountId) -> (usize, usize) {
        let is_mine = |name: &LockName| {
            let mut holders = self.holders_of(name);
            holders.any(|claim| {
                claim.written.is_some()
                    && self.charges.contains(&(Known::Lease(claim.asked.lease_id), account))
            })
        };
        let names: Vec<&LockName> = match command {
            Command::Acquire(it) => vec![&it.name],
            Command::AcquireMany(it) => it.claims.iter().map(|claim| &claim.name).collect(),
            Command::AcquireAs(it) => it.request.claims.iter().map(|claim| &claim.name).collect(),
            Command::Transact(it) => {
                let puts = it.steps.iter().filter(|step| step.put().is_some());
                let begun = puts.filter(|step| !is_mine(&step.name)).count();
                let gone = it.steps.iter().filter(|step| step.change == Change::Release);
                let gone = gone.filter(|step| is_mine(&step.name)).count();
                return (begun.saturating_sub(gone), 0);
            }
            _ => Vec::new(),
        };
        let closed =
            |name: &&&LockName| self.left.contains(&(Left::Closed((**name).clone()), account));
        let (size, closed) = (names.len(), names.iter().filter(closed).count());
        match command {
            Command::AcquireAs(it) if it.terms.is_any && self.level >= 6 => {
                (1, usize::from(closed == size))
            }
            _ => (size, closed),
        }
    }

    /// Charges the closed lock to the account of the lease that was lost.
    pub(super) fn charge_closed(&mut self, lost: LeaseId, name: &LockName) {
        let account = self.charges.iter().find(|(known, _)| *known == Known::Lease(lost));
        if let Some((_, account)) = account.copied().filter(|_| self.level >= 5) {
            self.charge_closed_to(account, name);
        }
    }

    /// Charges the closed lock to the account, unless it counts for one already.
    pub(super) fn charge_closed_to(&mut self, account: AccountId, name: &LockName) {
        let left = Left::Closed(name.clone());
        if !self.left.iter().any(|(other, _)| *other == left) {
            self.left.push((left, account));
        }
    }

    pub(super) fn forget_charges(&mut self) {
        let charges: Vec<(Known, AccountId)> = std::mem::take(&mut self.charges);
        self.charges = charges.into_iter().filter(|(known, _)| self.is_live(*known)).collect();
    }

    fn is_live(&self, known: Known) -> bool {
        self.claims.iter().any(|claim| Known::Lease(claim.asked.lease_id) == known)
            || self.sessions.iter().any(|open| Known::Session(open.asked.session_id) == known)
    }

    fn remembers(&self, request_id: Option<RequestId>, first: Known) -> bool {
        let live = self.claims.iter().map(|claim| claim.asked.request_id);
        let open = self.sessions.iter().map(|open| open.asked.request_id);
        let mut ids = live.chain(open).chain(self.pasts().map(|past| past.request_id));
        let ended = self.pasts().any(|past| {
            past.lease.as_ref().map(|ended| Known::Lease(ended.lease_id)) == Some(first)
                || past.session.map(|(id, _)| Known::Session(id)) == Some(first)
        });
        (request_id.is_some() && ids.any(|id| id == request_id)) || ended || self.is_live(first)
    }
}

/// The command without its account, its request id and what it may create.
fn plain(request: &Chargeable) -> (Command, Option<RequestId>, Vec<Known>) {
    match request.clone() {
        Chargeable::Acquire(it) => {
            (Command::Acquire(it.clone()), it.request_id, vec![Known::Lease(it.lease_id)])
        }
        Chargeable::AcquireAs(it) => {
            let made = it.request.claims.iter().map(|claim| Known::Lease(claim.lease_id)).collect();
            let request_id = it.request.request_id;
            (Command::AcquireAs(it), request_id, made)
        }
        Chargeable::AcquireMany(it) => {
            let made = it.claims.iter().map(|claim| Known::Lease(claim.lease_id)).collect();
            (Command::AcquireMany(it.clone()), it.request_id, made)
        }
        Chargeable::HandOver(it) => {
            (Command::HandOver(it.clone()), it.request_id, vec![Known::Lease(it.new_lease_id)])
        }
        Chargeable::OpenSession(it) => {
            (Command::OpenSession(it.clone()), it.request_id, vec![Known::Session(it.session_id)])
        }
        Chargeable::AcquireWith(_)
        | Chargeable::AcquireOnce(_)
        | Chargeable::HandOverTo(_)
        | Chargeable::TransactAs(_) => {
            unreachable!("the model of named holders is in `named`")
        }
        Chargeable::Transact(it) => {
            let puts = it.steps.iter().filter_map(|step| step.put());
            let made = puts.map(|put| Known::Lease(put.lease_id)).collect();
            (Command::Transact(it), None, made)
        }
        Chargeable::SetValue { name, lease_id, value } => {
            (Command::SetValue { name, lease_id, value: Some(value) }, None, Vec::new())
        }
    }
}
