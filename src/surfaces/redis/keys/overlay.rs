//! The keys of one computation, such as a script: as they were read, with the changes made so far.
//!
//! The changes follow the rules of the core, and in the end each key has one change that leads from
//! the state that was read to the last one.

use std::collections::BTreeMap;

use oarlock_core::command::{Change, Message, NewTtl, Put, Step};
use oarlock_core::effect::Effect;
use oarlock_core::ids::{LockName, Payload, Token};
use oarlock_core::outcome::Contention;
use oarlock_core::query::KeyView;
use oarlock_core::time::{LeaseTime, PayloadTtl};
use oarlock_service::called::keys::{Age, Changes, Keys};

/// The state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    Free,
    Held {
        payload: Payload,
        /// `None` without expiry.
        remaining_ms: Option<u64>,
        /// `None` for a grant of this computation.
        token: Option<Token>,
    },
    /// Held, waited for or closed through another protocol.
    Other(&'a Contention),
}

/// Why steps changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unmet {
    /// A key is not as its step expects.
    Unexpected,
    /// A key that is held, waited for or closed through another protocol.
    Other(Box<Contention>),
}

/// The computation needs a key that was not read, or the present state of the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Missing(pub(crate) Option<LockName>);

pub(crate) struct Space<'a> {
    pub(crate) read: &'a Keys,
    changed: BTreeMap<LockName, (Key<'a>, Change)>,
    messages: Vec<Message>,
}

impl<'a> Space<'a> {
    pub(crate) fn new(read: &'a Keys) -> Self {
        Self { read, changed: BTreeMap::new(), messages: Vec::new() }
    }

    /// The changes that lead to the present state.
    pub(crate) fn changes(self) -> Changes {
        let changes = self.changed.into_iter().map(|(name, (_, change))| (name, change));
        let by_name = changes.filter(|(_, change)| *change != Change::Nothing).collect();
        Changes { by_name, messages: self.messages, bound_to: None }
    }

    pub(crate) fn publish(&mut self, message: Message) {
        self.messages.push(message);
    }

    pub(crate) fn key(&self, name: &LockName) -> Result<Key<'a>, Missing> {
        if let Some((key, _)) = self.changed.get(name) {
            return Ok(key.clone());
        }
        let view = self.read.views.get(name).ok_or_else(|| Missing(Some(name.clone())))?;
        Ok(Key::of(view))
    }

    /// The clock by which the remaining times are right.
    pub(crate) fn now(&self) -> Result<LeaseTime, Missing> {
        if self.read.age > Age::Any { Ok(self.read.now) } else { Err(Missing(None)) }
    }

    /// Changes all keys as the steps say, or none. Returns how many were deleted.
    pub(crate) fn apply(&mut self, steps: &[Step]) -> Result<Result<usize, Unmet>, Missing> {
        for step in steps {
            if let Err(unmet) = self.key(&step.name)?.check(step) {
                return Ok(Err(unmet));
            }
        }
        let mut deleted = 0;
        for step in steps {
            deleted += usize::from(self.change(step)?);
        }
        Ok(Ok(deleted))
    }

    /// Changes a key. Returns whether that has deleted it.
    fn change(&mut self, step: &Step) -> Result<bool, Missing> {
        let before = self.key(&step.name)?;
        let (payload, remaining_ms, token) = match &before {
            Key::Free => (None, None, None),
            Key::Held { payload, remaining_ms, token } => (Some(payload), *remaining_ms, *token),
            Key::Other(_) => return Ok(false),
        };
        let key = match step.change.effect(payload) {
            Effect::Nothing => return Ok(false),
            Effect::Release => Key::Free,
            Effect::Grant(put) => held(&put.payload, put.ttl, remaining_ms, None),
            Effect::Write { payload: new, ttl } => {
                let Some(payload) = new.or(payload) else { return Ok(false) };
                held(payload, ttl, remaining_ms, token)
            }
        };
        let change = self.merged(&step.name, &step.change, &key, payload.is_some());
        let is_deleted = key == Key::Free;
        self.changed.insert(step.name.clone(), (key, change));
        Ok(is_deleted)
    }

    /// The one change that leads from the key as it was read to `key`, which `next` has made of a key that was
    /// held or free.
    fn merged(&self, name: &LockName, next: &Change, key: &Key<'_>, was_held: bool) -> Change {
        match (next, key) {
            (Change::Put(put), _) => {
                // The core may still see a grant that was released here, and must not keep its deadline.
                let kept = if was_held { self.ttl(name, put.ttl) } else { NewTtl::Never };
                let ttl = if put.ttl == NewTtl::Keep { kept } else { put.ttl };
                Change::Put(Put { ttl, ..put.clone() })
            }
            (Change::Write { payload: new, ttl }, Key::Held { payload, .. }) => {
                let ttl = self.ttl(name, *ttl);
                match self.changed.get(name) {
                    Some((_, Change::Put(put))) => {
                        Change::Put(Put { payload: payload.clone(), ttl, ..put.clone() })
                    }
                    Some((_, Change::Write { payload: earlier, .. })) => {
                        Change::Write { payload: new.clone().or_else(|| earlier.clone()), ttl }
                    }
                    Some(_) | None => Change::Write { payload: new.clone(), ttl },
                }
            }
            _ if matches!(self.read.views.get(name), Some(KeyView::Free)) => Change::Nothing,
            _ => Change::Release,
        }
    }

    /// The TTL after one more change: an earlier one stays if the new one keeps it.
    fn ttl(&self, name: &LockName, new: NewTtl) -> NewTtl {
        match self.changed.get(name).map(|(_, change)| change) {
            Some(Change::Put(Put { ttl, .. }) | Change::Write { ttl, .. })
                if new == NewTtl::Keep =>
            {
                *ttl
            }
            _ => new,
        }
    }
}

fn held<'a>(
    payload: &Payload,
    ttl: NewTtl,
    remaining_ms: Option<u64>,
    token: Option<Token>,
) -> Key<'a> {
    let remaining_ms = ttl.after(remaining_ms, |ttl| ttl.map(PayloadTtl::ms));
    Key::Held { payload: payload.clone(), remaining_ms, token }
}

impl<'a> Key<'a> {
    pub(crate) fn of(view: &'a KeyView) -> Self {
        match view {
            KeyView::Free => Self::Free,
            KeyView::Held { payload, token, remaining_ms, .. } => Self::Held {
                payload: payload.clone(),
                remaining_ms: *remaining_ms,
                token: Some(*token),
            },
            KeyView::Other(contention) => Self::Other(contention),
        }
    }

    fn check(&self, step: &Step) -> Result<(), Unmet> {
        let held = match self {
            Self::Free => None,
            Self::Held { payload, .. } => Some(payload),
            Self::Other(contention) => return Err(Unmet::Other(Box::new((*contention).clone()))),
        };
        if step.expect.is_met_by(held) { Ok(()) } else { Err(Unmet::Unexpected) }
    }
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::{Command, Entry, Expect, LEVEL, Transact};
    use oarlock_core::ids::{LeaseId, Owner};
    use oarlock_core::machine::Machine;
    use oarlock_core::outcome::{Outcome, Rejection, StepDone};

    use super::*;

    fn payload(text: &str) -> Payload {
        Payload::new(text.as_bytes()).expect("a payload")
    }

    fn apply(machine: &mut Machine, steps: Vec<Step>) -> Outcome {
        let transact = Command::Transact(Transact { steps, messages: Vec::new() });
        let commands = vec![(machine.now(), transact)];
        let applied = machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands });
        applied.expect("its own level").outcomes.remove(0)
    }

    /// Every change of one key.
    fn changes(next_id: &mut u128) -> Vec<Change> {
        let owner = Owner::new("me").expect("an owner");
        let ttls = [NewTtl::Keep, NewTtl::Never, NewTtl::Ms(PayloadTtl::new(9_000).expect("it"))];
        let mut changes = vec![Change::Release];
        for ttl in ttls {
            changes.push(Change::Write { payload: None, ttl });
            changes.push(Change::Write { payload: Some(payload("w")), ttl });
            for text in ["a", "b"] {
                *next_id += 1;
                let (lease_id, owner) = (LeaseId(*next_id), owner.clone());
                changes.push(Change::Put(Put { lease_id, owner, payload: payload(text), ttl }));
            }
        }
        changes
    }

    /// All sequences of two steps on a free and on a held key: the one change that the space makes of
    /// them leads the core to the same payload and TTL as the steps one by one.
    #[test]
    fn the_changes_of_a_computation_end_where_the_single_steps_do() {
        let name = LockName::new("redis/0/k").expect("a name");
        let step = |expect: &Expect, change: &Change| Step {
            name: name.clone(),
            expect: expect.clone(),
            change: change.clone(),
        };
        let expects = [
            Expect::Anything,
            Expect::Free,
            Expect::Held,
            Expect::Is(payload("a")),
            Expect::IsNot(payload("a")),
        ];
        let mut ids = 0;
        for begins in [None, Some(changes(&mut ids).remove(3))] {
            for first in changes(&mut ids) {
                for second in changes(&mut ids) {
                    for expect in &expects {
                        let (mut one_by_one, mut at_once) = (Machine::new(), Machine::new());
                        if let Some(begin) = &begins {
                            apply(&mut one_by_one, vec![step(&Expect::Anything, begin)]);
                            apply(&mut at_once, vec![step(&Expect::Anything, begin)]);
                        }
                        let (now, age) = (at_once.now(), Age::Current);
                        let views =
                            [(name.clone(), at_once.keys([&name].into_iter(), now).remove(0))]
                                .into();
                        let read = Keys { views, now, age };
                        let mut space = Space::new(&read);
                        for step in [step(&Expect::Anything, &first), step(expect, &second)] {
                            let deleted =
                                space.apply(std::slice::from_ref(&step)).expect("it was read");
                            let outcome = apply(&mut one_by_one, vec![step]);
                            let expected = match outcome {
                                Outcome::Transacted(done) => {
                                    let is_end =
                                        |it: &&StepDone| matches!(it, StepDone::Released(_));
                                    Ok(done.iter().filter(is_end).count())
                                }
                                Outcome::Rejected(Rejection::Unexpected { .. }) => {
                                    Err(Unmet::Unexpected)
                                }
                                other => panic!("{other:?}"),
                            };
                            assert_eq!(deleted, expected, "{first:?}, {expect:?}, {second:?}");
                        }
                        let changes = space.changes().by_name.into_values();
                        apply(
                            &mut at_once,
                            changes.map(|it| step(&Expect::Anything, &it)).collect(),
                        );
                        let end = |machine: &Machine| match machine
                            .keys([&name].into_iter(), now)
                            .remove(0)
                        {
                            KeyView::Held { payload, remaining_ms, .. } => {
                                Some((payload, remaining_ms))
                            }
                            KeyView::Free | KeyView::Other(_) => None,
                        };
                        assert_eq!(end(&at_once), end(&one_by_one), "{first:?}, {second:?}");
                    }
                }
            }
        }
    }
}
