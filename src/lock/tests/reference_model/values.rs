//! Lock-delay, values and history in the reference model.

use oarlock_core::command::Mode;
use oarlock_core::event::EventKind;
use oarlock_core::history::{HistoryPage, PastEnd, PastGrant};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Token, Value};
use oarlock_core::outcome::{EndReason, Outcome, Rejection, ValueInfo};
use oarlock_core::time::LeaseTime;

use super::quotas::Leftover;
use super::{LockRequest, ReferenceModel, rejected};

impl ReferenceModel {
    /// Starts or extends a lock-delay. Returns whether the delay now ends later than before.
    pub(super) fn start_lock_delay(&mut self, name: &LockName, until: LeaseTime) -> bool {
        let mut facts = self.facts.iter_mut().filter(|fact| fact.name == *name);
        let Some(fact) = facts.next() else { return false };
        let is_freeze = name.frozen().is_some();
        let is_longer =
            !is_freeze && until > self.clock && fact.closed_until.is_none_or(|old| old < until);
        if is_longer {
            fact.closed_until = Some(until);
        }
        is_longer
    }

    pub(super) fn end_lock_delay(&mut self, name: &LockName) {
        for fact in self.facts.iter_mut().filter(|fact| fact.name == *name) {
            fact.closed_until = None;
        }
        self.left.retain(|(left, _)| *left != Leftover::Closed(name.clone()));
        self.emit(EventKind::Reopened { name: name.clone() });
        self.grant_waiters(name);
    }

    pub(super) fn set(&mut self, name: &LockName, id: LeaseId, value: Option<Value>) -> Outcome {
        let Some(request) = self.find(id).cloned() else { return self.lease_gone(id) };
        let Some(holding) = request.holding() else {
            return rejected(Rejection::LeaseWaiting);
        };
        if request.params.name != *name {
            return rejected(Rejection::LeaseOfOtherLock);
        }
        let carried = self.value(name).is_some();
        let values = self.facts.iter().filter(|fact| fact.value.is_some()).count();
        let Some(value) = value else {
            self.delete_value(name);
            return Outcome::ValueSet(None);
        };
        if !carried && values >= self.limits.values_max {
            return rejected(Rejection::ValuesFull { limit: self.limits.values_max as u64 });
        }
        let token = holding.token;
        self.emit(EventKind::ValueChanged { name: name.clone(), token: Some(token) });
        let wall_ms = self.wall_ms;
        let fact = self.facts.iter_mut().find(|fact| fact.name == *name).expect("a held lock");
        let info = ValueInfo {
            value,
            token,
            owner: request.params.owner,
            written_wall_ms: wall_ms,
            revision: fact.revision,
        };
        fact.value = Some(info.clone());
        Outcome::ValueSet(Some(Box::new(info)))
    }

    pub(super) fn unset(&mut self, name: &LockName) -> Outcome {
        if self.holders_of(name).count() > 0 {
            return rejected(Rejection::LockHeld(Box::new(self.contention(name))));
        }
        let existed = self.delete_value(name);
        self.drop_if_free(name);
        Outcome::ValueDeleted { existed }
    }

    fn delete_value(&mut self, name: &LockName) -> bool {
        let existed = self.value(name).is_some();
        if existed {
            for fact in self.facts.iter_mut().filter(|fact| fact.name == *name) {
                fact.value = None;
            }
            self.left.retain(|(left, _)| *left != Leftover::Value(name.clone()));
            self.emit(EventKind::ValueChanged { name: name.clone(), token: None });
        }
        existed
    }

    pub(crate) fn value(&self, name: &LockName) -> Option<&ValueInfo> {
        self.fact(name)?.value.as_ref()
    }

    fn history_entry(&self, request: &LockRequest, end: Option<PastEnd>) -> Option<PastGrant> {
        let holding = request.holding()?;
        let held_ms = self.clock.ms_since(holding.granted_at);
        let mut metadata = request.params.metadata.clone();
        if self.level >= 6 {
            if let Some(build) = request.terms.build {
                metadata = metadata.with("oarlock.build", &build.to_string()).expect("room");
            }
            if end.as_ref().is_some_and(|end| end.how == EndReason::Expired)
                && request.terms.max_hold.is_some_and(|max_hold| held_ms >= max_hold.ms())
            {
                metadata = metadata.with("oarlock.max_hold", "over").expect("room");
            }
        }
        Some(PastGrant {
            name: request.params.name.clone(),
            token: holding.token,
            owner: request.params.owner.clone(),
            mode: request.params.mode,
            metadata,
            granted_wall_ms: holding.wall_ms,
            waited_ms: holding.granted_at.ms_since(request.requested_at),
            held_ms,
            end,
        })
    }

    pub(super) fn keep_history(&mut self, request: &LockRequest, end: &PastEnd) {
        let Some(grant) = self.history_entry(request, Some(end.clone())) else { return };
        self.keep_entry(grant.clone());
        if self.level >= 6 {
            for open in &request.terms.except {
                let mut entry = grant.clone();
                entry.name = open.of_freeze();
                entry.mode = Mode::Exclusive;
                entry.metadata = Metadata::default();
                self.keep_entry(entry);
            }
        }
    }

    fn keep_entry(&mut self, grant: PastGrant) {
        let count: usize = self.history.iter().map(Vec::len).sum();
        if count >= self.limits.history_max {
            self.archive_oldest();
        }
        match self.history.last_mut() {
            Some(group) if group.len() < self.limits.answers_per_chunk => group.push(grant),
            _ => self.history.push(vec![grant]),
        }
    }

    fn all_grants(&self) -> Vec<PastGrant> {
        let held = self.requests.iter().filter(|request| self.represents_grant(request));
        let held = held.filter_map(|request| self.history_entry(request, None));
        let archived = self.archive.iter().flat_map(|lock| &lock.grants);
        let ended = self.history.iter().flatten().chain(archived);
        let mut all: Vec<PastGrant> = held.chain(ended.cloned()).collect();
        all.retain(|grant| grant.name.frozen().is_none() || grant.mode == Mode::Shared);
        all.sort_by_key(|grant| std::cmp::Reverse(grant.token));
        all
    }

    pub(crate) fn history(
        &self,
        name: &LockName,
        before: Option<Token>,
        limit: usize,
    ) -> HistoryPage {
        let mut grants = self.all_grants();
        grants.retain(|grant| grant.name == *name && before.is_none_or(|b| grant.token < b));
        let next = if grants.len() > limit { Some(grants[limit - 1].token) } else { None };
        grants.truncate(limit);
        HistoryPage { grants, next }
    }

    pub(crate) fn grant_of_token(&self, token: Token) -> Option<PastGrant> {
        self.all_grants().into_iter().find(|grant| grant.token == token)
    }
}
