//! An overlay of uncommitted writes on top of the keys that were read.
//!
//! A script or transaction must see its own writes before anything is committed. The overlay
//! applies each operation by the same rules as the state machine. It also merges all operations on
//! a key into a single mutation, which leads from the state that was read to the final state.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{Message, Mutation, NewTtl, Put, TxnOp};
use oarlock_core::ids::{LockName, Payload, Token};
use oarlock_core::outcome::Contention;
use oarlock_core::query::KeyView;
use oarlock_core::time::{LeaseTime, PayloadTtl};
use oarlock_core::txn_effect::TxnEffect;
use oarlock_service::gateway::kv::{KeySnapshot, ReadFreshness, WriteSet};

/// The state of a Redis key, as a command sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyState<'a> {
    Free,
    Held {
        payload: Payload,
        /// `None` if the key does not expire.
        remaining_ms: Option<u64>,
        /// `None` if the grant exists only in the overlay and has no token yet.
        token: Option<Token>,
    },
    /// The lock is unavailable to Redis: it is held or waited for through another protocol, or is
    /// in its lock-delay.
    Other(&'a Contention),
}

/// The reason why a write of a Redis script or transaction could not be applied to its overlay of
/// uncommitted keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PreconditionError {
    /// A key does not meet the precondition of its operation.
    Unexpected,
    /// The lock is unavailable to Redis (see [`KeyState::Other`]).
    Other(Box<Contention>),
}

/// Aborts a computation that needs more data. The service reads it and runs the computation again.
///
/// `Some` is a key that has not been read. `None` requests the leader's state of the same keys,
/// because the computation depends on the current time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyNotLoaded(pub(crate) Option<LockName>);

/// The keys that were read for one computation, with its uncommitted writes and messages.
pub(crate) struct KeyOverlay<'a> {
    pub(crate) read: &'a KeySnapshot,
    changed: BTreeMap<LockName, (KeyState<'a>, Mutation)>,
    messages: Vec<Message>,
    /// The keys of `read` on which the computation depends so far.
    accessed: RefCell<BTreeSet<&'a LockName>>,
    /// The keys that were passed to [`Self::assume_absent`], in order.
    assumed: Vec<LockName>,
    has_read_ttl: Cell<bool>,
}

impl<'a> KeyOverlay<'a> {
    pub(crate) fn new(read: &'a KeySnapshot) -> Self {
        Self {
            read,
            changed: BTreeMap::new(),
            messages: Vec::new(),
            accessed: RefCell::default(),
            assumed: Vec::new(),
            has_read_ttl: Cell::new(false),
        }
    }

    /// Returns the merged changes and the messages to commit.
    pub(crate) fn changes(self) -> WriteSet {
        assert!(self.assumed.is_empty(), "changes that rest on a guess must not be committed");
        let changes = self.changed.into_iter().map(|(name, (_, change))| (name, change));
        let by_name = changes.filter(|(_, change)| *change != Mutation::Nothing).collect();
        WriteSet { by_name, messages: self.messages, ..WriteSet::default() }
    }

    pub(crate) fn publish(&mut self, message: Message) {
        self.messages.push(message);
    }

    pub(crate) fn key(&self, name: &LockName) -> Result<KeyState<'a>, KeyNotLoaded> {
        if let Some((key, _)) = self.changed.get(name) {
            return Ok(key.clone());
        }
        self.view(name).map(KeyState::of)
    }

    /// Returns a key as it was read, without the uncommitted writes.
    pub(crate) fn view(&self, name: &LockName) -> Result<&'a KeyView, KeyNotLoaded> {
        let Some((name, view)) = self.read.views.get_key_value(name) else {
            return Err(KeyNotLoaded(Some(name.clone())));
        };
        self.accessed.borrow_mut().insert(name);
        Ok(view)
    }

    /// Like [`Self::key`], but does not count as an access.
    pub(crate) fn peek(&self, name: &LockName) -> Option<KeyState<'a>> {
        match self.changed.get(name) {
            Some((key, _)) => Some(key.clone()),
            None => self.read.views.get(name).map(KeyState::of),
        }
    }

    pub(crate) fn has_accessed(&self, name: &LockName) -> bool {
        self.accessed.borrow().contains(name)
    }

    /// Returns the number of keys that were accessed or assumed to be absent.
    pub(crate) fn key_count(&self) -> usize {
        self.accessed.borrow().len() + self.assumed.len()
    }

    /// Treats a key as absent if it has not been read. The computation can then continue and reveal
    /// the other keys that it needs, but its result must be discarded.
    pub(crate) fn assume_absent(&mut self, name: &LockName) {
        if self.peek(name).is_none() {
            self.changed.insert(name.clone(), (KeyState::Free, Mutation::Nothing));
            self.assumed.push(name.clone());
        }
    }

    pub(crate) fn assumed(&self) -> &[LockName] {
        &self.assumed
    }

    /// Returns the lease time to which the remaining TTLs refer. Fails if the keys were read from
    /// this node's state, whose clock does not advance between log entries.
    pub(crate) fn now(&self) -> Result<LeaseTime, KeyNotLoaded> {
        self.record_ttl_read();
        if self.read.age > ReadFreshness::Any { Ok(self.read.now) } else { Err(KeyNotLoaded(None)) }
    }

    pub(crate) fn record_ttl_read(&self) {
        self.has_read_ttl.set(true);
    }

    /// Whether the computation may depend on the TTL of a key.
    pub(crate) fn has_read_ttl(&self) -> bool {
        self.has_read_ttl.get()
    }

    /// Applies all operations, or none if a precondition fails. Returns the number of deleted keys.
    pub(crate) fn apply(
        &mut self,
        ops: &[TxnOp],
    ) -> Result<Result<usize, PreconditionError>, KeyNotLoaded> {
        for op in ops {
            if let Err(error) = self.key(&op.name)?.check(op) {
                return Ok(Err(error));
            }
        }
        let mut deleted = 0;
        for op in ops {
            deleted += usize::from(self.change(op)?);
        }
        Ok(Ok(deleted))
    }

    /// Applies one operation without checking its precondition. Returns true if it deleted the key.
    fn change(&mut self, op: &TxnOp) -> Result<bool, KeyNotLoaded> {
        let before = self.key(&op.name)?;
        let (payload, remaining_ms, token) = match &before {
            KeyState::Free => (None, None, None),
            KeyState::Held { payload, remaining_ms, token } => {
                (Some(payload), *remaining_ms, *token)
            }
            KeyState::Other(_) => return Ok(false),
        };
        let key = match op.mutation.effect(payload) {
            TxnEffect::Nothing => return Ok(false),
            TxnEffect::Release => KeyState::Free,
            TxnEffect::Grant(put) => held(&put.payload, put.ttl, remaining_ms, None),
            TxnEffect::Write { payload: new, ttl } => {
                let Some(payload) = new.or(payload) else { return Ok(false) };
                held(payload, ttl, remaining_ms, token)
            }
        };
        let change = self.merged(&op.name, &op.mutation, &key, payload.is_some());
        let is_deleted = key == KeyState::Free;
        self.changed.insert(op.name.clone(), (key, change));
        Ok(is_deleted)
    }

    /// Merges `next` with the key's earlier change, if any. `key` is the state after `next`, and
    /// `was_held` is true if the key existed just before it.
    fn merged(
        &self,
        name: &LockName,
        next: &Mutation,
        key: &KeyState<'_>,
        was_held: bool,
    ) -> Mutation {
        match (next, key) {
            (Mutation::Put(put), _) => {
                // If the overlay deleted the key, the state machine still sees the old grant.
                // `Keep` must not inherit that grant's deadline.
                let kept = if was_held { self.ttl(name, put.ttl) } else { NewTtl::Never };
                let ttl = if put.ttl == NewTtl::Keep { kept } else { put.ttl };
                Mutation::Put(Put { ttl, ..put.clone() })
            }
            (Mutation::Write { payload: new, ttl }, KeyState::Held { payload, .. }) => {
                let ttl = self.ttl(name, *ttl);
                match self.changed.get(name) {
                    Some((_, Mutation::Put(put))) => {
                        Mutation::Put(Put { payload: payload.clone(), ttl, ..put.clone() })
                    }
                    Some((_, Mutation::Write { payload: earlier, .. })) => {
                        Mutation::Write { payload: new.clone().or_else(|| earlier.clone()), ttl }
                    }
                    Some(_) | None => Mutation::Write { payload: new.clone(), ttl },
                }
            }
            _ if matches!(self.read.views.get(name), Some(KeyView::Free)) => Mutation::Nothing,
            _ => Mutation::Release,
        }
    }

    /// Resolves `Keep` to the TTL of the key's earlier change, if there is one.
    fn ttl(&self, name: &LockName, new: NewTtl) -> NewTtl {
        match self.changed.get(name).map(|(_, change)| change) {
            Some(Mutation::Put(Put { ttl, .. }) | Mutation::Write { ttl, .. })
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
) -> KeyState<'a> {
    let remaining_ms = ttl.after(remaining_ms, |ttl| ttl.map(PayloadTtl::ms));
    KeyState::Held { payload: payload.clone(), remaining_ms, token }
}

impl<'a> KeyState<'a> {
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

    fn check(&self, op: &TxnOp) -> Result<(), PreconditionError> {
        let held = match self {
            Self::Free => None,
            Self::Held { payload, .. } => Some(payload),
            Self::Other(contention) => {
                return Err(PreconditionError::Other(Box::new((*contention).clone())));
            }
        };
        if op.precondition.is_met_by(held) { Ok(()) } else { Err(PreconditionError::Unexpected) }
    }
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::{Command, Entry, LEVEL, Precondition, Txn};
    use oarlock_core::ids::{LeaseId, Owner};
    use oarlock_core::machine::Machine;
    use oarlock_core::outcome::{Outcome, Rejection, TxnOpResult};

    use super::*;

    fn payload(text: &str) -> Payload {
        Payload::new(text.as_bytes()).expect("a payload")
    }

    fn apply(machine: &mut Machine, ops: Vec<TxnOp>) -> Outcome {
        let transact = Command::from(Txn::new(ops));
        let commands = vec![(machine.now(), transact)];
        let applied = machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands });
        applied.expect("its own level").outcomes.remove(0)
    }

    /// Returns every kind of change to a key.
    fn changes(next_id: &mut u128) -> Vec<Mutation> {
        let owner = Owner::new("me").expect("an owner");
        let ttls = [NewTtl::Keep, NewTtl::Never, NewTtl::Ms(PayloadTtl::new(9_000).expect("it"))];
        let mut changes = vec![Mutation::Release];
        for ttl in ttls {
            changes.push(Mutation::Write { payload: None, ttl });
            changes.push(Mutation::Write { payload: Some(payload("w")), ttl });
            for text in ["a", "b"] {
                *next_id += 1;
                let (lease_id, owner) = (LeaseId(*next_id), owner.clone());
                changes.push(Mutation::Put(Put { lease_id, owner, payload: payload(text), ttl }));
            }
        }
        changes
    }

    /// For all sequences of two operations on an absent and on an existing key, the merged change
    /// must yield the same payload and TTL as applying them to the state machine one by one.
    #[test]
    fn merged_change_equals_individual_operations() {
        let name = LockName::new("redis/0/k").expect("a name");
        let op = |expect: &Precondition, change: &Mutation| TxnOp {
            name: name.clone(),
            precondition: expect.clone(),
            mutation: change.clone(),
        };
        let expects = [
            Precondition::Anything,
            Precondition::Free,
            Precondition::Held,
            Precondition::Is(payload("a")),
            Precondition::IsNot(payload("a")),
        ];
        let mut ids = 0;
        for begins in [None, Some(changes(&mut ids).remove(3))] {
            for first in changes(&mut ids) {
                for second in changes(&mut ids) {
                    for expect in &expects {
                        let (mut one_by_one, mut merged_machine) = (Machine::new(), Machine::new());
                        if let Some(begin) = &begins {
                            apply(&mut one_by_one, vec![op(&Precondition::Anything, begin)]);
                            apply(&mut merged_machine, vec![op(&Precondition::Anything, begin)]);
                        }
                        let (now, age) = (merged_machine.now(), ReadFreshness::Current);
                        let views = [(
                            name.clone(),
                            merged_machine.keys([&name].into_iter(), now).remove(0),
                        )]
                        .into();
                        let read = KeySnapshot { views, now, age };
                        let mut overlay = KeyOverlay::new(&read);
                        for op in [op(&Precondition::Anything, &first), op(expect, &second)] {
                            let deleted =
                                overlay.apply(std::slice::from_ref(&op)).expect("it was read");
                            let outcome = apply(&mut one_by_one, vec![op]);
                            let expected = match outcome {
                                Outcome::Transacted(done) => {
                                    let is_end =
                                        |it: &&TxnOpResult| matches!(it, TxnOpResult::Released(_));
                                    Ok(done.iter().filter(is_end).count())
                                }
                                Outcome::Rejected(Rejection::Unexpected { .. }) => {
                                    Err(PreconditionError::Unexpected)
                                }
                                other => panic!("{other:?}"),
                            };
                            assert_eq!(deleted, expected, "{first:?}, {expect:?}, {second:?}");
                        }
                        let changes = overlay.changes().by_name.into_values();
                        apply(
                            &mut merged_machine,
                            changes.map(|it| op(&Precondition::Anything, &it)).collect(),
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
                        assert_eq!(end(&merged_machine), end(&one_by_one), "{first:?}, {second:?}");
                    }
                }
            }
        }
    }
}
