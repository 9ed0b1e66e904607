//! Locks that are held with a payload, for clients that know a lock by its name and payload and keep no
//! lease id (Redis, Terraform, Tracker).
//!
//! A [`Transact`] decides about up to 256 locks at once, and below level 5 about 64. It first checks
//! the expectation of every step, then the limits, both against the state before the command. The
//! first failure is the answer, and nothing changes. Otherwise the steps change their locks in order,
//! the queues of the released locks are settled, and the messages are sent.
//!
//! Steps only change leases with a payload. For all other commands these are ordinary leases:
//! clients wait behind them, and operators may force them. An overwrite passes the queue, like a
//! hand-over (P8), and a write may shorten the TTL, because other protocols promise that (P3).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::command::named::HOLDER_KEY;
use crate::command::{
    self, Change, Claim, Expect, LeaseTerm, Message, Mode, NewTtl, Put, Transact,
};
use crate::effect::Effect;
use crate::event::EventKind;
use crate::holder_table::Link;
use crate::ids::{LeaseId, LockName, Metadata, Payload, Subject, Token};
use crate::lease::{Attached, Held, Lease, LeaseState, More};
use crate::level::{LEVEL_OF_COVERED_KEYS, LEVEL_OF_LONG_TRANSACTIONS, LEVEL_OF_TURNS};
use crate::limits::{
    EDGES_PASSED_MAX, MESSAGES_PER_TRANSACT_MAX, STEPS_PER_TRANSACT_MAX,
    STEPS_PER_TRANSACT_MAX_AT_LEVEL_5, TRANSACT_BYTES_MAX, count,
};
use crate::lock_request::LockRequest;
use crate::locks::Lock;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Found, Outcome, Rejection, Ruling, StepDone};
use crate::slab::Place;
use crate::time::{LeaseTime, LockDelay, PayloadTtl};
use crate::turns::Turn;

/// The state of a lock from the view of a step.
pub(crate) enum KeyState<'a> {
    /// An exclusive acquire that does not wait would be granted.
    Free,
    /// Held with a payload.
    Held { lease_id: LeaseId, token: Token, lease: &'a Lease, attached: &'a Attached },
    /// Held without a payload, waited for, closed, or frozen.
    Other(Option<&'a Lock>),
}

/// The freezes that do not stop a client.
pub(crate) enum Passed {
    None,
    /// All of them, below level 6.
    All,
    /// Those over all names that have one of these [edges](crate::cover::Cover::edge).
    Within(BTreeSet<LockName>),
}

/// The effect of a step, once all expectations hold, and the lease that holds the lock before.
struct Planned<'a> {
    effect: Effect<'a>,
    lease_id: Option<LeaseId>,
}

/// What the steps together consume of limited resources. Resources that they free only count for
/// later commands.
#[derive(Default)]
struct Needs {
    tokens: usize,
    leases: usize,
    payload_bytes: usize,
}

impl command::Step {
    /// The put, if the step is one.
    pub fn put(&self) -> Option<&Put> {
        let Change::Put(put) = &self.change else { return None };
        Some(put)
    }

    /// Bytes of the payloads in the step.
    pub fn payload_bytes(&self) -> usize {
        let expected = match &self.expect {
            Expect::Is(payload) | Expect::IsNot(payload) => Some(payload),
            _ => None,
        };
        let written = match &self.change {
            Change::Put(put) => Some(&put.payload),
            Change::Write { payload, .. } => payload.as_ref(),
            Change::Nothing | Change::Release => None,
        };
        let bytes = |payload: Option<&Payload>| payload.map_or(0, |it| it.as_bytes().len());
        bytes(expected).saturating_add(bytes(written))
    }
}

impl Message {
    /// Bytes of the channel and the text.
    pub fn bytes(&self) -> usize {
        self.channel.as_bytes().len() + self.text.as_bytes().len()
    }
}

impl Transact {
    /// Bytes of all payloads in the command.
    pub fn payload_bytes(&self) -> usize {
        let steps = self.steps.iter().map(command::Step::payload_bytes);
        steps.chain(self.messages.iter().map(Message::bytes)).fold(0, usize::saturating_add)
    }

    /// Whether the command is within the limits of that level and names no lock and no lease id twice.
    fn is_valid(&self, level: u16) -> bool {
        let is_empty = self.steps.is_empty() && self.messages.is_empty();
        let steps_max = if level >= LEVEL_OF_LONG_TRANSACTIONS {
            STEPS_PER_TRANSACT_MAX_AT_LEVEL_5
        } else {
            STEPS_PER_TRANSACT_MAX
        };
        !is_empty
            && self.steps.len() <= steps_max
            && self.messages.len() <= MESSAGES_PER_TRANSACT_MAX
            && self.payload_bytes() <= TRANSACT_BYTES_MAX
            && (self.steps.len() == 1 || self.names_and_ids_differ())
    }

    fn names_and_ids_differ(&self) -> bool {
        let names: BTreeSet<&LockName> = self.steps.iter().map(|step| &step.name).collect();
        let ids = self.steps.iter().filter_map(|step| Some(step.put()?.lease_id));
        let distinct: BTreeSet<LeaseId> = ids.clone().collect();
        names.len() == self.steps.len() && distinct.len() == ids.count()
    }
}

impl Machine {
    /// `link` binds the new grants to a named holder.
    pub(crate) fn transact(
        &mut self,
        transact: &Transact,
        link: Option<&Link>,
        step: &mut ApplyStep,
    ) -> Ruling {
        let plan = self.decide_steps(transact, step.level)?;
        let grants =
            plan.iter().filter(|planned| matches!(planned.effect, Effect::Grant(_))).count();
        let mut released: Vec<(Place, &LockName)> = Vec::new();
        let mut done = Vec::with_capacity(plan.len());
        for (asked, planned) in transact.steps.iter().zip(plan) {
            done.push(match (planned.effect, planned.lease_id) {
                (Effect::Grant(put), overwrites) => {
                    self.put(&asked.name, put, overwrites, link, grants > 1, step)
                }
                (Effect::Write { payload, ttl }, Some(lease_id)) => {
                    self.write(lease_id, payload, ttl)
                }
                (Effect::Release, Some(lease_id)) => {
                    let lock = self.table.leases.get(&lease_id).map(|lease| lease.lock);
                    released.extend(lock.map(|lock| (lock, &asked.name)));
                    let ended = self.end_lease(lease_id, EndReason::Released, None, step);
                    let token = ended.and_then(|ended| ended.token);
                    token.map_or(StepDone::Unchanged, StepDone::Released)
                }
                (Effect::Nothing | Effect::Write { .. } | Effect::Release, _) => {
                    StepDone::Unchanged
                }
            });
        }
        for (lock, name) in released {
            self.settle_at(lock, name, step);
        }
        for message in &transact.messages {
            self.emit(EventKind::Published(message.clone()), step);
        }
        Ok(Outcome::Transacted(done))
    }

    /// Whether all locks are as the steps of a transaction expect them.
    pub fn meets(&self, transact: &Transact) -> bool {
        let passed = self.passed_by(transact, self.level);
        transact.steps.iter().all(|step| self.key_for(step, &passed).meets(&step.expect))
    }

    /// The freezes that do not stop a transaction, because its client is at work already: it releases a key, as many clients
    /// do in one step with another key that they set, or it sets one for the owner of another.
    pub(crate) fn passed_by(&self, transact: &Transact, level: u16) -> Passed {
        if self.table.locks.freezes == 0 {
            return Passed::None;
        }
        let puts = transact.steps.iter().filter_map(command::Step::put);
        let owners: BTreeSet<&str> = puts.map(|put| put.owner.as_str()).collect();
        let steps = || transact.steps.iter();
        let is_own = |step: &&command::Step| match self.key_at(&step.name, &Passed::None) {
            KeyState::Held { lease, .. } => {
                step.change == Change::Release || owners.contains(lease.owner.as_str())
            }
            KeyState::Free | KeyState::Other(_) => false,
        };
        let own = steps().filter(is_own).map(|step| &step.name);
        self.passed_with(own, steps().map(|step| &step.name), level)
    }

    /// The freezes that do not stop a client which may hold those of the locks that are held with a payload.
    pub(crate) fn passed_by_holder<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName> + Clone,
    ) -> Passed {
        let is_held =
            |name: &&LockName| matches!(self.key_at(name, &Passed::None), KeyState::Held { .. });
        self.passed_with(names.clone().filter(is_held), names, self.level)
    }

    /// Those of some names at which no freeze stops the client that holds these.
    fn passed_with<'a>(
        &self,
        mut held: impl Iterator<Item = &'a LockName>,
        names: impl Iterator<Item = &'a LockName>,
        level: u16,
    ) -> Passed {
        if self.table.locks.freezes == 0 {
            return Passed::None;
        }
        if level < LEVEL_OF_COVERED_KEYS {
            return held.next().map_or(Passed::None, |_| Passed::All);
        }
        let cover = &self.table.cover;
        let mut passed: BTreeSet<Token> = BTreeSet::new();
        let mut edges: BTreeSet<LockName> = BTreeSet::new();
        for name in held {
            if edges.len() < EDGES_PASSED_MAX
                && let Some(edge) = cover.edge(name)
                && edges.insert(edge.clone())
            {
                passed.extend(cover.over(name).map(|(token, _)| token));
            }
        }
        let mut others: BTreeSet<&LockName> = BTreeSet::new();
        for name in names {
            if let Some(edge) = cover.edge(name).filter(|edge| !edges.contains(*edge))
                && others.len() < EDGES_PASSED_MAX
                && others.insert(edge)
                && cover.over(name).all(|(token, _)| passed.contains(&token))
            {
                edges.insert(edge.clone());
            }
        }
        Passed::Within(edges)
    }

    /// Whether a freeze keeps a client from a free lock.
    fn is_stopped(&self, name: &LockName, passed: &Passed) -> bool {
        self.table.is_frozen(name, None)
            && match passed {
                Passed::None => true,
                Passed::All => false,
                Passed::Within(edges) => {
                    self.table.cover.edge(name).is_none_or(|edge| !edges.contains(edge))
                }
            }
    }

    /// The state of its lock from the view of a step. A step that changes nothing may have read the lock when a freeze was
    /// still in its client's way: what the client then does with other locks decides whether it passes.
    fn key_for(&self, step: &command::Step, passed: &Passed) -> KeyState<'_> {
        let key = self.key_at(&step.name, passed);
        if matches!(passed, Passed::Within(_)) && step.change == Change::Nothing {
            let stopped = self.key_at(&step.name, &Passed::None);
            if stopped.meets(&step.expect) {
                return stopped;
            }
        }
        key
    }

    /// The state of a lock for a client that does not see the freezes that it passes.
    pub(crate) fn key_at(&self, name: &LockName, passed: &Passed) -> KeyState<'_> {
        match self.table.locks.get(name) {
            Some(lock) => self.key_of(name, lock, passed),
            None if self.is_stopped(name, passed) => KeyState::Other(None),
            None => KeyState::Free,
        }
    }

    /// The state of a remembered lock for a client that does not see the freezes that it passes.
    pub(crate) fn key_of<'a>(
        &'a self,
        name: &LockName,
        lock: &'a Lock,
        passed: &Passed,
    ) -> KeyState<'a> {
        let Some((token, lease_id)) = self.table.holders(lock).next() else {
            let is_next = if self.level < LEVEL_OF_TURNS {
                lock.queue.is_empty()
            } else {
                self.turn(lock, None) == Turn::New
            };
            let is_open =
                is_next && lock.rare().closed_until.is_none() && !self.is_stopped(name, passed);
            return if is_open { KeyState::Free } else { KeyState::Other(Some(lock)) };
        };
        let lease = self.table.leases.get(&lease_id).map(|seat| &seat.lease);
        match lease.and_then(|lease| Some((lease, lease.attached()?))) {
            Some((lease, attached)) => KeyState::Held { lease_id, token, lease, attached },
            None => KeyState::Other(Some(lock)),
        }
    }

    /// Decides about all steps without changing anything.
    fn decide_steps<'a>(
        &self,
        transact: &'a Transact,
        level: u16,
    ) -> Result<Vec<Planned<'a>>, Rejection> {
        if !transact.is_valid(level) {
            return Err(Rejection::TransactInvalid);
        }
        let mut needs = Needs::default();
        let mut plan = Vec::with_capacity(transact.steps.len());
        let passed = self.passed_by(transact, level);
        for (index, step) in (0..).zip(&transact.steps) {
            let key = self.key_for(step, &passed);
            let planned =
                if key.meets(&step.expect) { key.planned(&step.change, &mut needs) } else { None };
            plan.push(planned.ok_or_else(|| Rejection::Unexpected {
                step: index,
                found: self.found(&key, step),
            })?);
        }
        let is_known = |planned: &Planned<'_>| match planned.effect {
            Effect::Grant(put) => self.is_known(Subject::Lease(put.lease_id)),
            Effect::Nothing | Effect::Write { .. } | Effect::Release => false,
        };
        if plan.iter().any(is_known) {
            return Err(Rejection::RequestIdReused);
        }
        if self.tokens_left() < count(needs.tokens) {
            return Err(Rejection::TokensExhausted);
        }
        self.leases_have_room(needs.leases)?;
        let limit = self.limits.payloads_bytes_max;
        let bytes = self.table.payload_bytes.saturating_add(needs.payload_bytes);
        if bytes > limit {
            return Err(Rejection::PayloadsFull { limit: count(limit) });
        }
        Ok(plan)
    }

    fn found(&self, key: &KeyState<'_>, step: &command::Step) -> Found {
        match key {
            KeyState::Free => Found::Free,
            KeyState::Held { token, attached, .. } => Found::Held {
                token: *token,
                is_same: step.put().is_some_and(|put| put.payload == attached.payload),
            },
            KeyState::Other(lock) => Found::Other(self.obstacles(&step.name, *lock).into()),
        }
    }

    /// Begins a grant that replaces the grant `overwrites`, if there is one.
    fn put(
        &mut self,
        name: &LockName,
        put: &Put,
        overwrites: Option<LeaseId>,
        link: Option<&Link>,
        in_group: bool,
        step: &mut ApplyStep,
    ) -> StepDone {
        // Always `Some`: `decide_steps` has checked that enough tokens are left.
        let Some(token) = self.next_token() else { return StepDone::Unchanged };
        let old = overwrites.and_then(|lease_id| self.table.leases.get(&lease_id));
        let before = old.map_or((None, None), |lease| until(lease));
        let (ttl, expires_at) = until_after(put.ttl, before, self.clock);
        if let Some(lease_id) = overwrites {
            self.end_lease(lease_id, EndReason::Overwritten, None, step);
        }
        let held = Held { expires_at, ..self.fresh_hold(token, LeaseTerm::Forever, None, step) };
        let attached = Attached { payload: put.payload.clone(), version: 1, ttl };
        let claim = Claim {
            lease_id: put.lease_id,
            name: name.clone(),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        };
        let shown =
            |link: &Link| Metadata::default().with(HOLDER_KEY, link.holder.name.as_str()).ok();
        let metadata = link.and_then(shown).unwrap_or_default();
        let request =
            LockRequest { link: link.cloned(), ..LockRequest::plain(claim, &put.owner, &metadata) };
        self.begin_grant(&request, Some(More::Payload(attached)), held, in_group, step);
        StepDone::Granted(token)
    }

    /// Changes the payload or TTL of a grant. Emits no event, like a renewal.
    fn write(&mut self, lease_id: LeaseId, payload: Option<&Payload>, ttl: NewTtl) -> StepDone {
        let clock = self.clock;
        let Some(seat) = self.table.leases.get_mut(&lease_id) else { return StepDone::Unchanged };
        let before = until(seat);
        let lease = &mut seat.lease;
        let (Some(More::Payload(attached)), LeaseState::Held(held)) =
            (lease.more.as_deref_mut().and_then(More::unlinked), &mut lease.state)
        else {
            return StepDone::Unchanged;
        };
        (attached.ttl, held.expires_at) = until_after(ttl, before, clock);
        if ttl != NewTtl::Keep {
            held.renewed_at = clock;
        }
        // Version 0 stands for a grant without a payload, so an overflow continues at 1.
        attached.version = attached.version.checked_add(1).unwrap_or(1);
        let token = held.token;
        if let Some(payload) = payload {
            let bytes = &mut self.table.payload_bytes;
            *bytes = bytes.saturating_sub(attached.payload.as_bytes().len());
            *bytes = bytes.saturating_add(payload.as_bytes().len());
            attached.payload = payload.clone();
        }
        self.lease_changed(lease_id);
        StepDone::Kept(token)
    }
}

impl KeyState<'_> {
    fn meets(&self, expect: &Expect) -> bool {
        match (self, expect) {
            (Self::Held { token, attached, .. }, Expect::Seen { token: seen, version }) => {
                token == seen && attached.version == *version
            }
            (Self::Held { attached, .. }, _) => expect.is_met_by(Some(&attached.payload)),
            (Self::Free, _) => expect.is_met_by(None),
            (Self::Other(lock), Expect::Seen { token, version }) => {
                *version == 0 && lock.is_some_and(|lock| lock.holders.get(*token).is_some())
            }
            (Self::Other(_), _) => *expect == Expect::Other,
        }
    }

    /// The effect of the change on this lock; `None` if no step may change it. Adds the cost to
    /// `needs`.
    fn planned<'a>(&self, change: &'a Change, needs: &mut Needs) -> Option<Planned<'a>> {
        let (lease_id, held) = match self {
            Self::Free => (None, None),
            Self::Held { lease_id, attached, .. } => (Some(*lease_id), Some(&attached.payload)),
            Self::Other(_) if *change == Change::Nothing => (None, None),
            Self::Other(_) => return None,
        };
        let effect = change.effect(held);
        let written = match effect {
            Effect::Grant(put) => {
                needs.tokens = needs.tokens.saturating_add(1);
                needs.leases = needs.leases.saturating_add(usize::from(held.is_none()));
                Some(&put.payload)
            }
            Effect::Write { payload, .. } => payload,
            Effect::Nothing | Effect::Release => None,
        };
        if let Some(payload) = written {
            let before = held.map_or(0, |held| held.as_bytes().len());
            let growth = payload.as_bytes().len().saturating_sub(before);
            needs.payload_bytes = needs.payload_bytes.saturating_add(growth);
        }
        Some(Planned { effect, lease_id })
    }
}

/// The TTL that a client last asked for, and the deadline that follows from it.
type Until = (Option<PayloadTtl>, Option<LeaseTime>);

fn until(lease: &Lease) -> Until {
    (lease.attached().and_then(|attached| attached.ttl), lease.deadline())
}

fn until_after(ttl: NewTtl, before: Until, now: LeaseTime) -> Until {
    ttl.after(before, |ttl| (ttl, ttl.map(|ttl| now.plus_ms(ttl.ms()))))
}
