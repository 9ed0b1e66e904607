//! A discrete-event simulation of a correct lock service and its clients, which generates valid
//! histories. Operations take effect at a random time between invocation and return, leases expire
//! late, and some responses are lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::checker::is_compatible;
use crate::history::{
    Call, LockClaim, LockState, Mode, Operation, Outcome, Records, Rejection, Response,
};
use crate::random::Rng;

const CLIENTS: u64 = 5;
const TTL_MS: u64 = 400;

/// An operation that a simulated client has invoked and that has not returned yet.
#[derive(Debug, Clone)]
struct InFlightOp {
    call: Call,
    called_ms: u64,
    effect_ms: u64,
}

#[derive(Debug, Clone)]
enum Event {
    /// The client starts its next operation.
    NextOp(u64),
    Effect(u64, InFlightOp),
    Return(u64, InFlightOp, Outcome),
    Expire {
        request: u64,
        lock: String,
        generation: u64,
    },
    Timeout {
        request: u64,
    },
}

#[derive(Debug, Default)]
struct Lock {
    holders: Vec<(u64, Mode, u64)>,
    queue: VecDeque<u64>,
    value: Option<(u64, u64)>,
}

struct Waiter {
    client: u64,
    pending: InFlightOp,
}

struct Service {
    rng: Rng,
    locks: BTreeMap<String, Lock>,
    waiters: BTreeMap<u64, Waiter>,
    /// Counts the renewals of each lease, so that an outdated expiry has no effect.
    generations: BTreeMap<(u64, String), u64>,
    token: u64,
    next_number: u64,
    /// For each client, the request and locks that it assumes to hold.
    held: BTreeMap<u64, (u64, Vec<LockClaim>)>,
    /// Sorted by time. The second number keeps the order of events at the same time.
    events: BTreeMap<(u64, u64), Event>,
    events_made: u64,
    records: Records,
}

/// Generates a valid history with this many locks and at least `calls` operations.
pub(in crate::checker::tests) fn valid_history(seed: u64, locks: u64, calls: usize) -> Records {
    let mut service = Service {
        rng: Rng::new(seed),
        locks: (0..locks).map(|n| (format!("l{n}"), Lock::default())).collect(),
        waiters: BTreeMap::new(),
        generations: BTreeMap::new(),
        token: 0,
        next_number: 0,
        held: BTreeMap::new(),
        events: BTreeMap::new(),
        events_made: 0,
        records: Records::default(),
    };
    for client in 0..CLIENTS {
        service.at(client, Event::NextOp(client));
    }
    while let Some(((now, _), event)) = service.events.pop_first() {
        // Once there are enough operations, let those in flight finish and start no more.
        let is_over = service.records.operations.len() >= calls;
        match event {
            Event::NextOp(_) if is_over => {}
            Event::NextOp(client) => service.start_operation(client, now),
            Event::Effect(client, pending) => service.effect(client, pending, now),
            Event::Return(client, pending, outcome) => {
                service.response(client, pending, outcome, now);
            }
            Event::Expire { request, lock, generation } => {
                if service.generations.get(&(request, lock.clone())) == Some(&generation) {
                    service.leave(request, &lock, now);
                }
            }
            Event::Timeout { request } => service.time_out(request, now),
        }
    }
    service.records
}

impl Service {
    fn at(&mut self, at: u64, event: Event) {
        self.events_made += 1;
        self.events.insert((at, self.events_made), event);
    }

    fn some_lock(&mut self) -> String {
        let at = usize::try_from(self.rng.below(self.locks.len() as u64)).unwrap_or(0);
        self.locks.keys().nth(at).cloned().unwrap_or_default()
    }

    fn start_operation(&mut self, client: u64, now: u64) {
        let call = self.next_call(client);
        let effect_ms = now + self.rng.below(20);
        let pending = InFlightOp { call, called_ms: now, effect_ms };
        self.at(effect_ms, Event::Effect(client, pending));
    }

    fn next_call(&mut self, client: u64) -> Call {
        self.next_number += 1;
        let lock = self.some_lock();
        let choice = self.rng.below(10);
        match self.held.get(&client).cloned() {
            Some((request, lock_requests)) => {
                let lock = lock_requests[0].lock.clone();
                match choice {
                    0 | 1 => Call::Renew { request, lock, ttl_ms: TTL_MS },
                    2 => Call::SetValue { request, lock, value: self.next_number },
                    3 => Call::Read { lock },
                    _ => Call::Release { request, lock },
                }
            }
            None if choice == 0 => Call::Read { lock },
            None if choice == 1 => Call::GetValue { lock },
            None => {
                let mut lock_requests = vec![LockClaim { lock, mode: self.some_mode() }];
                let other = self.some_lock();
                if (2..=3).contains(&choice) && other != lock_requests[0].lock {
                    lock_requests.push(LockClaim { lock: other, mode: Mode::Exclusive });
                }
                let wait_ms = if choice.is_multiple_of(3) { 0 } else { 300 };
                let request = self.next_number;
                Call::Acquire {
                    request,
                    lock_requests,
                    wait_ms,
                    ttl_ms: Some(TTL_MS),
                    session: None,
                }
            }
        }
    }

    fn some_mode(&mut self) -> Mode {
        match self.rng.below(6) {
            0 => Mode::Shared,
            1 => Mode::Permits { count: 1, limit: 2 },
            _ => Mode::Exclusive,
        }
    }

    fn effect(&mut self, client: u64, pending: InFlightOp, now: u64) {
        let outcome = match &pending.call {
            Call::Acquire { .. } => return self.acquire(client, pending, now),
            Call::Renew { request, lock, .. } => {
                if self.holds(*request, lock) {
                    self.schedule_expiry(*request, lock, now);
                    let local_deadline = millis(pending.called_ms + TTL_MS * 99 / 100);
                    Outcome::Ok(Response::Renewed { local_deadline })
                } else {
                    gone()
                }
            }
            Call::Release { request, lock } => {
                if self.holds(*request, lock) {
                    self.leave(*request, lock, now);
                    Outcome::Ok(Response::Done)
                } else {
                    gone()
                }
            }
            Call::SetValue { request, lock, value } => {
                let lock = self.locks.get_mut(lock).expect("the lock exists");
                match lock.holders.iter().find(|(holder, ..)| holder == request) {
                    Some((_, _, token)) => {
                        lock.value = Some((*value, *token));
                        Outcome::Ok(Response::Done)
                    }
                    None => gone(),
                }
            }
            Call::GetValue { lock } => Outcome::Ok(Response::Value(self.locks[lock].value)),
            Call::Read { lock } => {
                let of = &self.locks[lock];
                Outcome::Ok(Response::LockState(LockState {
                    holders: of
                        .holders
                        .iter()
                        .map(|(holder, _, token)| (*token, *holder))
                        .collect(),
                    complete: true,
                    waiters: of.queue.iter().copied().collect(),
                    token_ceiling: self.token,
                }))
            }
            other => unreachable!("{other:?} is not made here"),
        };
        self.reply(client, pending, outcome, now);
    }

    fn reply(&mut self, client: u64, pending: InFlightOp, outcome: Outcome, now: u64) {
        let lost = self.rng.below(25) == 0;
        let outcome = if lost { Outcome::Unknown("lost".to_owned()) } else { outcome };
        let at = now + self.rng.below(20);
        self.at(at, Event::Return(client, pending, outcome));
    }

    fn acquire(&mut self, client: u64, pending: InFlightOp, now: u64) {
        let Call::Acquire { request, lock_requests, wait_ms, .. } = pending.call.clone() else {
            return;
        };
        for lock_request in &lock_requests {
            self.locks
                .get_mut(&lock_request.lock)
                .expect("the lock exists")
                .queue
                .push_back(request);
        }
        self.waiters.insert(request, Waiter { client, pending });
        self.grant_waiters(now);
        if wait_ms > 0 {
            self.at(now + wait_ms, Event::Timeout { request });
        } else {
            self.time_out(request, now);
        }
    }

    /// Grants every request that is first in all its queues and compatible with the holders.
    fn grant_waiters(&mut self, now: u64) {
        loop {
            let next = self.waiters.iter().find(|(request, waiter)| {
                let Call::Acquire { lock_requests, .. } = &waiter.pending.call else {
                    return false;
                };
                lock_requests.iter().all(|lock_request| {
                    let lock = &self.locks[&lock_request.lock];
                    lock.queue.front() == Some(request)
                        && is_compatible(
                            lock_request.mode,
                            lock.holders.iter().map(|(_, mode, _)| *mode),
                        )
                })
            });
            let Some((&request, _)) = next else { return };
            let Waiter { client, pending } =
                self.waiters.remove(&request).expect("the request is waiting");
            let Call::Acquire { lock_requests, .. } = &pending.call else { return };
            let mut tokens = Vec::new();
            for lock_request in lock_requests {
                self.token += 1;
                tokens.push(self.token);
                let lock = self.locks.get_mut(&lock_request.lock).expect("the lock exists");
                lock.queue.pop_front();
                lock.holders.push((request, lock_request.mode, self.token));
                self.schedule_expiry(request, &lock_request.lock, now);
            }
            let waited_ms = now - pending.effect_ms;
            let until = pending.called_ms + (waited_ms + TTL_MS) * 99 / 100;
            let local_deadline = millis(until.saturating_sub(2));
            let granted = Response::Granted { tokens, waited_ms, local_deadline };
            self.reply(client, pending, Outcome::Ok(granted), now);
        }
    }

    fn time_out(&mut self, request: u64, now: u64) {
        let Some(Waiter { client, pending }) = self.waiters.remove(&request) else { return };
        let Call::Acquire { lock_requests, wait_ms, .. } = &pending.call else { return };
        let holders =
            self.locks[&lock_requests[0].lock].holders.iter().map(|(.., token)| *token).collect();
        for lock_request in lock_requests {
            self.locks
                .get_mut(&lock_request.lock)
                .expect("the lock exists")
                .queue
                .retain(|queued| *queued != request);
        }
        let kind = if *wait_ms == 0 { "lock-held" } else { "wait-timeout" };
        let rejection = Rejection { kind: kind.to_owned(), holders };
        self.reply(client, pending, Outcome::Failed(rejection), now);
        self.grant_waiters(now);
    }

    fn holds(&self, request: u64, lock: &str) -> bool {
        self.locks[lock].holders.iter().any(|(holder, ..)| *holder == request)
    }

    /// Schedules the expiry after the TTL and a random delay: a service may expire leases late.
    fn schedule_expiry(&mut self, request: u64, lock: &str, now: u64) {
        let generation = self.generations.entry((request, lock.to_owned())).or_default();
        *generation += 1;
        let (generation, lock) = (*generation, lock.to_owned());
        let late = self.rng.below(30);
        self.at(now + TTL_MS + late, Event::Expire { request, lock, generation });
    }

    fn leave(&mut self, request: u64, lock: &str, now: u64) {
        self.generations.remove(&(request, lock.to_owned()));
        let of = self.locks.get_mut(lock).expect("the lock exists");
        of.holders.retain(|(holder, ..)| *holder != request);
        self.grant_waiters(now);
    }

    fn response(&mut self, client: u64, pending: InFlightOp, outcome: Outcome, now: u64) {
        match (&pending.call, &outcome) {
            (Call::Acquire { request, lock_requests, .. }, Outcome::Ok(_)) => {
                // Abandon one in seven grants, so that it expires.
                if self.rng.below(7) > 0 {
                    self.held.insert(client, (*request, lock_requests.clone()));
                }
            }
            (Call::Release { .. }, _) | (Call::Renew { .. }, Outcome::Failed(_)) => {
                let rest = self.held.remove(&client);
                // The client releases the other locks of the request one after the other.
                if let Some((request, lock_requests)) =
                    rest.filter(|(_, lock_requests)| lock_requests.len() > 1)
                {
                    self.held.insert(client, (request, lock_requests[1..].to_vec()));
                }
            }
            (_, _) => {}
        }
        let (called_at, returned_at) = (millis(pending.called_ms), millis(now));
        let call = pending.call;
        self.records.operations.push(Operation { client, call, called_at, returned_at, outcome });
        // Some pauses are long enough for a lease to expire.
        let pause = if self.rng.below(8) == 0 { 600 } else { 30 };
        let next = now + 1 + self.rng.below(pause);
        self.at(next, Event::NextOp(client));
    }
}

fn gone() -> Outcome {
    Outcome::Failed(Rejection { kind: "lease-gone".to_owned(), holders: Vec::new() })
}

fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}
