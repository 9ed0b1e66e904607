//! Deadlines, the end of leases, and tombstones in the reference model. Sessions are here too,
//! because most of their rules concern expiry.

use std::collections::BTreeMap;

use oarlock_core::command::{Acquire, Command, LeaseLifetime, Mode, OpenSession};
use oarlock_core::event::EventKind;
use oarlock_core::history::PastEnd;
use oarlock_core::ids::{LeaseId, LockName, Reason, SessionId};
use oarlock_core::outcome::{EndReason, LeaseEnd, Outcome, Rejection};
use oarlock_core::time::{Grace, LeaseTime, LockDelay};

use super::{DeadlineKind, LeaseState, ObjectId, ReferenceModel, Session, Tombstone, rejected};

impl ReferenceModel {
    pub(super) fn all_due(&self) -> Vec<(LeaseTime, DeadlineKind)> {
        let claims = self.requests.iter();
        let claims =
            claims.filter_map(|c| Some((c.deadline()?, DeadlineKind::Lease(c.params.lease_id))));
        let sessions = self.sessions.iter();
        let sessions = sessions.map(|s| (s.deadline, DeadlineKind::Session(s.params.session_id)));
        let closed = self.facts.iter();
        let closed =
            closed.filter_map(|f| Some((f.closed_until?, DeadlineKind::Lock(f.name.clone()))));
        let builds =
            self.builds.iter().map(|(name, _, until)| (*until, DeadlineKind::Build(name.clone())));
        claims.chain(sessions).chain(closed).chain(builds).collect()
    }

    pub(super) fn process_deadlines(&mut self, before: &Command) -> bool {
        let advances = matches!(before, Command::Advance);
        let limits = &self.limits;
        let mut left = if advances {
            limits.expiries_per_advance_max
        } else {
            limits.expiries_per_command_max
        };
        let mut ended = 0;
        let mut is_long = false;
        loop {
            let Some((deadline, due)) = self.all_due().into_iter().min() else { return is_long };
            if deadline > self.clock {
                return is_long;
            }
            let cost = match &due {
                DeadlineKind::Lease(id) => {
                    let request = self.find(*id).expect("a due claim");
                    if request.holding().is_none() { request.group.len().max(1) } else { 1 }
                }
                DeadlineKind::Lock(_) | DeadlineKind::Build(_) => 1,
                DeadlineKind::Session(id) => self.leases_of(*id).len().max(1),
            };
            // An `Advance` always processes its first deadline, even if that exceeds the budget.
            if cost > left {
                if !advances || ended > 0 {
                    return is_long;
                }
                is_long = true;
            }
            left = left.saturating_sub(cost);
            ended += 1;
            match due {
                DeadlineKind::Session(id) => {
                    self.end_session(id, EndReason::SessionExpired);
                }
                DeadlineKind::Lock(name) => self.end_lock_delay(&name),
                DeadlineKind::Build(name) => {
                    self.builds.retain(|(other, _, _)| *other != name);
                    self.drop_if_free(&name);
                }
                DeadlineKind::Lease(id) => {
                    let request = self.requests.iter().find(|c| c.params.lease_id == id);
                    let request = request.expect("a due claim");
                    let how = match (&request.state, request.deadlines()) {
                        (LeaseState::Waiting { .. }, (Some(wait), Some(grace))) if grace < wait => {
                            EndReason::Abandoned
                        }
                        (LeaseState::Waiting { .. }, _) => EndReason::WaitTimeout,
                        (LeaseState::Held(_), _) if request.kept_until.is_some() => {
                            EndReason::Released
                        }
                        (LeaseState::Held(_), (None, _)) => EndReason::Abandoned,
                        (LeaseState::Held(_), (Some(own), Some(request))) if request <= own => {
                            EndReason::Abandoned
                        }
                        (LeaseState::Held(_), _) => EndReason::Expired,
                    };
                    self.end_request(id, how).expect("a due claim");
                }
            }
        }
    }

    pub(super) fn evict_tombstones(&mut self, chunks: usize) {
        let (clock, kept_ms) = (self.clock, self.limits.answer_kept_ms);
        for _ in 0..chunks {
            let old = |groups: &Vec<Vec<Tombstone>>| {
                let newest = groups.first().and_then(|group| group.last());
                newest.is_some_and(|tombstone| tombstone.ended_at.plus_ms(kept_ms) < clock)
            };
            if old(&self.kept) {
                self.kept.remove(0);
            } else if old(&self.recent) {
                self.recent.remove(0);
            }
        }
    }

    pub(super) fn add_tombstone(&mut self, tombstone: Tombstone) {
        let recent_count: usize = self.recent.iter().map(Vec::len).sum();
        let groups = if tombstone.request_id.is_some() {
            &mut self.kept
        } else {
            if recent_count >= self.limits.recent_ends_max {
                self.recent.remove(0);
            }
            &mut self.recent
        };
        match groups.last_mut() {
            Some(group) if group.len() < self.limits.answers_per_chunk => group.push(tombstone),
            _ => groups.push(vec![tombstone]),
        }
    }

    pub(super) fn tombstones(&self) -> impl Iterator<Item = &Tombstone> {
        self.kept.iter().chain(&self.recent).flatten()
    }

    pub(super) fn kept_count(&self) -> usize {
        self.kept.iter().map(Vec::len).sum()
    }

    /// Returns the number of request ids in use, by live and by ended leases and sessions.
    pub(super) fn request_count(&self) -> usize {
        let claims =
            self.requests.iter().filter(|request| request.params.request_id.is_some()).count();
        let sessions = self.sessions.iter().filter(|open| open.params.request_id.is_some()).count();
        claims + sessions + self.kept_count()
    }

    pub(super) fn requests_max(&self) -> usize {
        if self.level < 7 { self.limits.answers_max_below_level_7 } else { self.limits.answers_max }
    }

    pub(super) fn end(
        &mut self,
        id: LeaseId,
        how: EndReason,
        reason: Option<&Reason>,
    ) -> Option<LeaseEnd> {
        let index = self.requests.iter().position(|request| request.params.lease_id == id)?;
        let request = self.requests.remove(index);
        let holding = request.holding();
        let ended = LeaseEnd {
            lease_id: id,
            name: request.params.name.clone(),
            token: holding.map(|holding| holding.token),
            how,
            ended_at: self.clock,
        };
        let grant_continues = holding.is_some_and(|holding| {
            self.requests.iter().any(|c| c.holding().is_some_and(|h| h.token == holding.token))
        });
        let worked = holding.filter(|holding| holding.claim_until.is_none() || self.level < 5);
        let least = worked
            .and_then(|holding| Some(holding.granted_at.plus_ms(request.terms.min_hold?.ms())));
        let is_lost = matches!(how, EndReason::Expired | EndReason::SessionExpired);
        let is_voluntary = matches!(how, EndReason::Released | EndReason::SessionClosed);
        let had_a_part = self.level >= 6
            && request.params.mode != Mode::Exclusive
            && self.token < self.limits.token_max;
        let (least, part_until) = if had_a_part { (None, least) } else { (least, None) };
        if worked.is_some() && is_lost {
            let until = Some(self.clock.plus_ms(request.params.lock_delay.ms())).max(least);
            let until = until.expect("one of them");
            if self.start_lock_delay(&request.params.name, until) {
                self.charge_closed(id, &request.params.name);
            }
        }
        if let Some(least) = least
            && is_voluntary
            && !grant_continues
            && self.start_lock_delay(&request.params.name, least)
        {
            self.charge_closed(id, &request.params.name);
        }
        if !grant_continues {
            let end = PastEnd { how, wall_ms: self.wall_ms, reason: reason.cloned() };
            self.keep_history(&request, &end);
            self.emit(EventKind::Ended {
                ended: ended.clone(),
                owner: request.params.owner.clone(),
                metadata: request.params.metadata.clone(),
                held_ms: holding.map_or(0, |holding| self.clock.ms_since(holding.granted_at)),
                reason: reason.cloned(),
            });
            if let Some(until) =
                part_until.filter(|it| *it > self.clock && (is_lost || is_voluntary))
            {
                self.grant_placeholder(&request.params, until);
            }
        }
        self.add_tombstone(Tombstone {
            request_id: request.params.request_id,
            params: request.command,
            lease: Some(ended.clone()),
            session: None,
            ended_at: self.clock,
        });
        Some(ended)
    }

    /// Reserves the share or the permits of an ended lease for the rest of its minimum hold time,
    /// by granting them to a placeholder lease.
    fn grant_placeholder(&mut self, ended: &Acquire, until: LeaseTime) {
        let reason = [("reason".to_owned(), "the rest of its minimum hold".to_owned())];
        let lease_id = LeaseId(u128::MAX - ended.lease_id.0);
        let placeholder = Acquire {
            lease_id,
            term: LeaseLifetime::Forever,
            grace: Grace::NONE,
            request_id: None,
            metadata: BTreeMap::from(reason).try_into().expect("short metadata"),
            lock_delay: LockDelay::NONE,
            ..ended.clone()
        };
        self.push(&placeholder, &Command::Advance, Vec::new());
        self.request_mut(lease_id).expect("just pushed").kept_until = Some(until);
        self.grant_lease(lease_id, false);
        let charge =
            self.charges.iter().find(|(known, _)| *known == ObjectId::Lease(ended.lease_id));
        if let Some((_, account)) = charge.copied() {
            self.charges.push((ObjectId::Lease(lease_id), account));
        }
    }

    /// Ends a lease and grants the waiters that it blocked. If the lease is part of a waiting
    /// multi-lock request, the entire request ends.
    pub(super) fn end_request(&mut self, id: LeaseId, how: EndReason) -> Option<LeaseEnd> {
        let request = self.find(id)?;
        let alone = request.group.is_empty() || request.holding().is_some();
        let all = if alone { vec![id] } else { request.group.clone() };
        let ended: Vec<LeaseEnd> = all.iter().filter_map(|id| self.end(*id, how, None)).collect();
        for one in &ended {
            self.grant_waiters(&one.name);
        }
        ended.into_iter().find(|one| one.lease_id == id)
    }

    pub(super) fn open(&mut self, open: &OpenSession, command: &Command) -> Outcome {
        match self.find_duplicate(open.request_id, command) {
            Some(ObjectId::Session(id)) => {
                return match self.session_info(id) {
                    Some(info) => Outcome::SessionOpened(info),
                    None => rejected(self.session_gone(id)),
                };
            }
            Some(ObjectId::Lease(_) | ObjectId::Other) => {
                return rejected(Rejection::RequestIdReused);
            }
            None => {}
        }
        if open.request_id.is_some() && self.request_count() >= self.requests_max() {
            return rejected(Rejection::AnswersFull { limit: self.requests_max() as u64 });
        }
        if self.sessions.len() >= self.limits.sessions_max {
            return rejected(Rejection::SessionsFull { limit: self.limits.sessions_max as u64 });
        }
        let deadline = self.clock.plus_ms(open.ttl.ms());
        self.sessions.push(Session { params: open.clone(), renewed_at: self.clock, deadline });
        self.emit(EventKind::SessionOpened { session_id: open.session_id });
        Outcome::SessionOpened(self.session_info(open.session_id).expect("just opened"))
    }

    pub(super) fn renew_session(&mut self, id: SessionId) {
        let clock = self.clock;
        for open in self.sessions.iter_mut().filter(|open| open.params.session_id == id) {
            open.renewed_at = clock;
            open.deadline = open.deadline.max(clock.plus_ms(open.params.ttl.ms()));
        }
    }

    pub(super) fn close(&mut self, id: SessionId) -> Outcome {
        if let Some(leases_ended) = self.end_session(id, EndReason::SessionClosed) {
            return Outcome::SessionClosed { session_id: id, leases_ended };
        }
        match self.session_gone(id) {
            Rejection::SessionGone { how: EndReason::SessionClosed } => {
                Outcome::SessionClosed { session_id: id, leases_ended: 0 }
            }
            rejection => rejected(rejection),
        }
    }

    pub(super) fn leases_of(&self, id: SessionId) -> Vec<LeaseId> {
        let claims = self.requests.iter().filter(|request| request.session_id() == Some(id));
        let mut ids: Vec<LeaseId> = claims.map(|request| request.params.lease_id).collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn end_session(&mut self, id: SessionId, how: EndReason) -> Option<u64> {
        let index = self.sessions.iter().position(|open| open.params.session_id == id)?;
        let open = self.sessions.remove(index);
        let ids = self.leases_of(id);
        let ended: Vec<LeaseEnd> = ids.iter().filter_map(|id| self.end(*id, how, None)).collect();
        self.add_tombstone(Tombstone {
            request_id: open.params.request_id,
            params: Command::OpenSession(open.params),
            lease: None,
            session: Some((id, how)),
            ended_at: self.clock,
        });
        self.emit(EventKind::SessionEnded { session_id: id });
        let mut names: Vec<LockName> = ended.into_iter().map(|ended| ended.name).collect();
        names.sort_unstable();
        self.budget.reduce(ids.len() / self.limits.ends_per_grant);
        for name in &names {
            self.grant_waiters(name);
        }
        Some(ids.len() as u64)
    }
}
