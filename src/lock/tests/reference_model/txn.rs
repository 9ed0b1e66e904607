//! Transactions and keys (locks that are held with a payload) in the reference model.

use std::collections::BTreeSet;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Command, LeaseLifetime, Mode, Mutation, NewTtl, Precondition, Put, Txn, TxnOp,
};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Payload, Token};
use oarlock_core::outcome::{ActualKeyState, EndReason, Outcome, Rejection, TxnOpResult};
use oarlock_core::query::KeyView;
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Wait};

use super::{HeldState, LeaseState, LockRequest, ReferenceModel, rejected};

/// The payload of a key, with its version (`writes`) and its last TTL.
#[derive(Clone)]
pub(super) struct KeyState {
    pub(super) payload: Payload,
    writes: u32,
    pub(super) ttl_ms: Option<u64>,
}

fn size(payload: &Payload) -> usize {
    payload.as_bytes().len()
}

impl ReferenceModel {
    fn is_free(&self, name: &LockName) -> bool {
        let mut freezes = self.freezes_of(name).into_iter();
        let is_stopped = freezes.any(|freeze| !self.bypassed.contains(&freeze.params.lease_id));
        self.is_open(name) && (self.bypasses_all || !is_stopped)
    }

    fn is_open(&self, name: &LockName) -> bool {
        let waits = match self.level {
            ..6 => self.queue_of(name).next(),
            _ => self.next_waiter(name),
        };
        waits.is_none() && self.holders_of(name).next().is_none() && !self.closed(name)
    }

    /// Returns the lease that holds the lock with a payload, if there is one.
    fn written(&self, name: &LockName) -> Option<(&LockRequest, &KeyState, &HeldState)> {
        let mut claims = self.requests.iter().filter(|request| request.params.name == *name);
        let request = claims.find(|request| request.written.is_some())?;
        Some((request, request.written.as_ref()?, request.holding()?))
    }

    fn is_as_expected(&self, step: &TxnOp) -> bool {
        // A read-only operation may expect the state that a client sees without bypassing the
        // freeze.
        let stopped =
            self.is_open(&step.name) && !self.is_frozen(&step.name, &AcquireOptions::default());
        self.is_met(step, self.is_free(&step.name))
            || (self.level >= 6 && step.change == Mutation::Nothing && self.is_met(step, stopped))
    }

    fn is_met(&self, step: &TxnOp, free: bool) -> bool {
        let written = self.written(&step.name);
        let payload = written.map(|(_, written, _)| &written.payload);
        match &step.expect {
            Precondition::Anything => free || payload.is_some(),
            Precondition::Free => free,
            Precondition::Held => payload.is_some(),
            Precondition::Is(wanted) => payload == Some(wanted),
            Precondition::IsNot(unwanted) => {
                free || payload.is_some_and(|payload| payload != unwanted)
            }
            Precondition::Seen { token, version: 0 } => {
                payload.is_none() && self.fence(&step.name, *token).is_some()
            }
            Precondition::Seen { token, version } => {
                written.is_some_and(|(_, it, held)| held.token == *token && it.writes == *version)
            }
            Precondition::Other => !free && payload.is_none(),
        }
    }

    pub(super) fn transact(&mut self, transact: &Txn, command: &Command) -> Outcome {
        let is_of = |owner: &Owner| {
            transact.steps.iter().filter_map(TxnOp::put).any(|put| put.owner == *owner)
        };
        let is_own = |step: &&TxnOp| {
            let held = self.written(&step.name);
            held.is_some_and(|(it, ..)| step.change == Mutation::Release || is_of(&it.params.owner))
        };
        let own: Vec<&TxnOp> = transact.steps.iter().filter(is_own).collect();
        let over = own.iter().flat_map(|step| self.freezes_of(&step.name));
        let over = over.map(|freeze| freeze.params.lease_id).collect();
        (self.bypasses_all, self.bypassed) =
            if self.level < 6 { (!own.is_empty(), Vec::new()) } else { (false, over) };
        let outcome = self.transacted(transact, command);
        (self.bypasses_all, self.bypassed) = (false, Vec::new());
        outcome
    }

    fn transacted(&mut self, transact: &Txn, command: &Command) -> Outcome {
        let (steps, messages) = (&transact.steps, &transact.messages);
        let puts = || {
            steps.iter().filter_map(|step| match &step.change {
                Mutation::Put(put) => Some((step, put)),
                _ => None,
            })
        };
        let names: BTreeSet<&LockName> = steps.iter().map(|step| &step.name).collect();
        let ids: BTreeSet<LeaseId> = puts().map(|(_, put)| put.lease_id).collect();
        if steps.len() + messages.len() == 0
            || steps.len() > 64
            || messages.len() > 8
            || names.len() < steps.len()
            || ids.len() < puts().count()
        {
            return rejected(Rejection::TransactInvalid);
        }
        for (index, step) in (0..).zip(steps) {
            let changes = step.change != Mutation::Nothing;
            let may_change = self.is_free(&step.name) || self.written(&step.name).is_some();
            if !self.is_as_expected(step) || (changes && !may_change) {
                let found = self.found(step);
                return rejected(Rejection::Unexpected { step: index, found });
            }
        }
        // A put of an equal payload keeps the existing grant.
        let begins = |(step, put): &(&TxnOp, &Put)| {
            self.written(&step.name).is_none_or(|(_, it, _)| it.payload != put.payload)
        };
        let begun: Vec<(&TxnOp, &Put)> = puts().filter(begins).collect();
        let known = |id: LeaseId| self.find(id).is_some() || self.ended(id).is_some();
        if begun.iter().any(|(_, put)| known(put.lease_id)) {
            return rejected(Rejection::RequestIdReused);
        }
        if self.token + begun.len() as u64 > self.limits.token_max {
            return rejected(Rejection::TokensExhausted);
        }
        let more = begun.iter().filter(|(step, _)| self.is_free(&step.name)).count();
        if more > 0 && self.requests.len() + self.closed_count() + more > self.limits.leases_max {
            return rejected(Rejection::LeasesFull { limit: self.limits.leases_max as u64 });
        }
        let growth: usize = steps.iter().map(|step| self.growth(step)).sum();
        let kept = self.requests.iter().filter_map(|request| request.written.as_ref());
        let kept: usize = kept.map(|written| size(&written.payload)).sum();
        if growth > 0 && kept + growth > self.limits.payloads_bytes_max {
            let limit = self.limits.payloads_bytes_max as u64;
            return rejected(Rejection::PayloadsFull { limit });
        }
        let together = begun.len() > 1;
        let done = steps.iter().map(|step| self.do_step(step, command, together)).collect();
        for step in steps.iter().filter(|step| step.change == Mutation::Release) {
            self.grant_waiters(&step.name);
        }
        for message in messages {
            self.emit(EventKind::Published(message.clone()));
        }
        Outcome::Transacted(done)
    }

    fn found(&self, step: &TxnOp) -> ActualKeyState {
        match self.written(&step.name) {
            None if self.is_free(&step.name) => ActualKeyState::Free,
            None => ActualKeyState::Other(Box::new(self.contention_with_freezes(&step.name))),
            Some((_, written, held)) => {
                let is_same = match &step.change {
                    Mutation::Put(put) => put.payload == written.payload,
                    _ => false,
                };
                ActualKeyState::Held { token: held.token, is_same }
            }
        }
    }

    /// Returns the number of bytes by which an operation grows the payload of its key.
    fn growth(&self, step: &TxnOp) -> usize {
        let before = self.written(&step.name).map(|(_, written, _)| size(&written.payload));
        let after = match (&step.change, before) {
            (Mutation::Put(put), _) => size(&put.payload),
            (Mutation::Write { payload: Some(payload), .. }, Some(_)) => size(payload),
            _ => 0,
        };
        after.saturating_sub(before.unwrap_or(0))
    }

    fn do_step(&mut self, step: &TxnOp, command: &Command, together: bool) -> TxnOpResult {
        let held = self.written(&step.name);
        let held =
            held.map(|(request, it, held)| (request.params.lease_id, it.clone(), held.clone()));
        match (&step.change, held) {
            (Mutation::Nothing, _) | (Mutation::Write { .. } | Mutation::Release, None) => {
                TxnOpResult::Unchanged
            }
            (Mutation::Release, Some((id, _, held))) => {
                self.end(id, EndReason::Released, None).expect("it was held");
                TxnOpResult::Released(held.token)
            }
            (Mutation::Write { payload, ttl }, Some((id, written, held))) => {
                self.overwrite(id, payload.clone().unwrap_or(written.payload), *ttl);
                TxnOpResult::Kept(held.token)
            }
            (Mutation::Put(put), Some((id, written, held))) if written.payload == put.payload => {
                self.overwrite(id, written.payload, put.ttl);
                TxnOpResult::Kept(held.token)
            }
            (Mutation::Put(put), before) => {
                let (mut ttl_ms, mut deadline) = (None, None);
                if let Some((id, written, held)) = before {
                    self.end(id, EndReason::Overwritten, None).expect("it was held");
                    (ttl_ms, deadline) = (written.ttl_ms, held.own_deadline);
                }
                let (ttl_ms, deadline) = lifetime(put.ttl, (ttl_ms, deadline), self.clock);
                self.push(&acquire_of_put(&step.name, put), command, Vec::new());
                self.token += 1;
                let (token, granted_at, wall_ms) = (Token(self.token), self.clock, self.wall_ms);
                let request = self.request_mut(put.lease_id).expect("just pushed");
                request.written =
                    Some(KeyState { payload: put.payload.clone(), writes: 1, ttl_ms });
                request.state = LeaseState::Held(HeldState {
                    token,
                    granted_at,
                    wall_ms,
                    renewed_at: granted_at,
                    own_deadline: deadline,
                    claim_until: None,
                });
                let grant = Box::new(self.grant(put.lease_id).expect("granted"));
                let (attached, queued, in_group) = (true, false, together);
                self.emit(EventKind::Granted { grant, attached, queued, in_group });
                TxnOpResult::Granted(token)
            }
        }
    }

    fn overwrite(&mut self, id: LeaseId, payload: Payload, ttl: NewTtl) {
        let clock = self.clock;
        let request = self.request_mut(id).expect("a holder");
        let written = request.written.as_mut().expect("held with a payload");
        let LeaseState::Held(held) = &mut request.state else { unreachable!("it holds") };
        written.payload = payload;
        written.writes += 1;
        (written.ttl_ms, held.own_deadline) =
            lifetime(ttl, (written.ttl_ms, held.own_deadline), clock);
        if !matches!(ttl, NewTtl::Keep) {
            held.renewed_at = clock;
        }
    }

    pub(crate) fn key(&self, name: &LockName) -> KeyView {
        match self.written(name) {
            None if self.is_free(name) => KeyView::Free,
            None => KeyView::Other(Box::new(self.contention_with_freezes(name))),
            Some((request, written, held)) => KeyView::Held {
                payload: written.payload.clone(),
                token: held.token,
                version: written.writes,
                owner: request.params.owner.clone(),
                remaining_ms: held.own_deadline.map(|deadline| deadline.ms_since(self.clock)),
            },
        }
    }
}

fn lifetime(
    ttl: NewTtl,
    before: (Option<u64>, Option<LeaseTime>),
    now: LeaseTime,
) -> (Option<u64>, Option<LeaseTime>) {
    match ttl {
        NewTtl::Keep => before,
        NewTtl::Never => (None, None),
        NewTtl::Ms(ttl) => (Some(ttl.ms()), Some(now.plus_ms(ttl.ms()))),
    }
}

fn acquire_of_put(name: &LockName, put: &Put) -> Acquire {
    Acquire {
        lease_id: put.lease_id,
        name: name.clone(),
        owner: put.owner.clone(),
        mode: Mode::Exclusive,
        term: LeaseLifetime::Forever,
        wait: Wait::new(0).expect("no wait"),
        grace: Grace::new(0).expect("no grace"),
        request_id: None,
        metadata: Metadata::default(),
        lock_delay: LockDelay::new(0).expect("no lock-delay"),
    }
}
