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
use oarlock_core::time::LeaseTime;
use oarlock_core::txn_effect::TxnEffect;
use oarlock_service::gateway::kv::{KeySnapshot, ReadFreshness, WriteSet};

use super::value::type_of;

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
    pub(crate) snapshot: &'a KeySnapshot,
    /// The state of each written key, and the mutation that leads to it from `snapshot`.
    changed: BTreeMap<LockName, (KeyState<'a>, Mutation)>,
    messages: Vec<Message>,
    /// The keys of `snapshot` on which the computation depends so far.
    accessed: RefCell<BTreeSet<&'a LockName>>,
    /// The keys that were passed to [`Self::assume_absent`], in order.
    assumed: Vec<LockName>,
    has_read_ttl: Cell<bool>,
}

impl<'a> KeyOverlay<'a> {
    pub(crate) fn new(snapshot: &'a KeySnapshot) -> Self {
        Self {
            snapshot,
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

        // A key that was created and deleted again has nothing to commit.
        let by_name = self
            .changed
            .into_iter()
            .map(|(name, (_, mutation))| (name, mutation))
            .filter(|(_, mutation)| *mutation != Mutation::Nothing)
            .collect();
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
        let Some((name, view)) = self.snapshot.views.get_key_value(name) else {
            return Err(KeyNotLoaded(Some(name.clone())));
        };
        self.accessed.borrow_mut().insert(name);
        Ok(view)
    }

    /// Like [`Self::key`], but does not count as an access.
    pub(crate) fn peek(&self, name: &LockName) -> Option<KeyState<'a>> {
        match self.changed.get(name) {
            Some((key, _)) => Some(key.clone()),
            None => self.snapshot.views.get(name).map(KeyState::of),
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

    /// Treats a key as absent if it has another type than a list. The computation must not create
    /// that key.
    pub(crate) fn hide_unless_list(&mut self, name: &LockName) {
        if let Ok(KeyState::Held { payload, .. }) = self.key(name)
            && type_of(&payload) != "list"
        {
            self.changed.insert(name.clone(), (KeyState::Free, Mutation::Nothing));
        }
    }

    pub(crate) fn assumed(&self) -> &[LockName] {
        &self.assumed
    }

    /// Returns the lease time to which the remaining TTLs refer. Fails if the keys were read from
    /// this node's state, whose clock does not advance between log entries.
    pub(crate) fn now(&self) -> Result<LeaseTime, KeyNotLoaded> {
        self.record_ttl_read();
        if self.snapshot.age == ReadFreshness::Any {
            return Err(KeyNotLoaded(None));
        }
        Ok(self.snapshot.now)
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
            deleted += usize::from(self.apply_unchecked(op)?);
        }
        Ok(Ok(deleted))
    }

    /// Applies one operation without checking its precondition. Returns true if it deleted the key.
    fn apply_unchecked(&mut self, op: &TxnOp) -> Result<bool, KeyNotLoaded> {
        let old_state = self.key(&op.name)?;
        let (old_payload, remaining_ms, token) = match &old_state {
            KeyState::Free => (None, None, None),
            KeyState::Held { payload, remaining_ms, token } => {
                (Some(payload), *remaining_ms, *token)
            }
            // The lock is unavailable to Redis, for example because another protocol holds it. It
            // meets no precondition, so `apply` does not get here.
            KeyState::Other(_) => return Ok(false),
        };

        let new_state = match op.mutation.effect(old_payload) {
            TxnEffect::Nothing => return Ok(false),
            TxnEffect::Release => KeyState::Free,
            // A new grant gets its fencing token only at the commit.
            TxnEffect::Grant(put) => held(&put.payload, put.ttl, remaining_ms, None),
            TxnEffect::Write { payload: new_payload, ttl } => {
                // A write changes an existing key, and cannot create one.
                let Some(payload) = new_payload.or(old_payload) else { return Ok(false) };
                held(payload, ttl, remaining_ms, token)
            }
        };

        let mutation = self.merged(&op.name, &op.mutation, &new_state, old_payload.is_some());
        let is_deleted = new_state == KeyState::Free;
        self.changed.insert(op.name.clone(), (new_state, mutation));
        Ok(is_deleted)
    }

    /// Merges `next` with the key's earlier mutation, if any. `new_state` is the state after
    /// `next`, and `was_held` is true if the key existed just before it.
    ///
    /// A script may change a key many times, but its commit has only one mutation for each key.
    fn merged(
        &self,
        name: &LockName,
        next: &Mutation,
        new_state: &KeyState<'_>,
        was_held: bool,
    ) -> Mutation {
        // A put replaces the earlier mutation.
        if let Mutation::Put(put) = next {
            // If the overlay deleted the key, the state machine still sees the old grant. `Keep`
            // must not inherit that grant's deadline. Otherwise it keeps the TTL of the earlier
            // mutation, if there is one.
            let ttl = if put.ttl == NewTtl::Keep && !was_held {
                NewTtl::Never
            } else {
                self.resolve_keep(name, put.ttl)
            };
            return Mutation::Put(Put { ttl, ..put.clone() });
        }

        // A write amends the earlier mutation, which may still have to create the key.
        if let Mutation::Write { payload: new_payload, ttl } = next
            && let KeyState::Held { payload, .. } = new_state
        {
            let ttl = self.resolve_keep(name, *ttl);
            return match self.changed.get(name) {
                Some((_, Mutation::Put(put))) => {
                    Mutation::Put(Put { payload: payload.clone(), ttl, ..put.clone() })
                }
                Some((_, Mutation::Write { payload: earlier_payload, .. })) => {
                    let payload = new_payload.as_ref().or(earlier_payload.as_ref()).cloned();
                    Mutation::Write { payload, ttl }
                }
                Some(_) | None => Mutation::Write { payload: new_payload.clone(), ttl },
            };
        }

        // The key is deleted, because the caller passes no mutation without an effect. If it
        // existed only in the overlay, there is nothing to commit.
        match self.snapshot.views.get(name) {
            Some(KeyView::Free) => Mutation::Nothing,
            Some(_) | None => Mutation::Release,
        }
    }

    /// Resolves `Keep` to the TTL of the key's earlier mutation, if there is one.
    fn resolve_keep(&self, name: &LockName, ttl: NewTtl) -> NewTtl {
        if ttl != NewTtl::Keep {
            return ttl;
        }
        match self.changed.get(name) {
            Some((_, Mutation::Put(Put { ttl, .. }) | Mutation::Write { ttl, .. })) => *ttl,
            Some(_) | None => NewTtl::Keep,
        }
    }
}

fn held<'a>(
    payload: &Payload,
    ttl: NewTtl,
    remaining_ms: Option<u64>,
    token: Option<Token>,
) -> KeyState<'a> {
    let remaining_ms = match ttl {
        NewTtl::Keep => remaining_ms,
        NewTtl::Never => None,
        NewTtl::Ms(ttl) => Some(ttl.ms()),
    };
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
    use oarlock_core::time::PayloadTtl;

    use oarlock_core::command::{Command, Entry, LEVEL, Precondition, Txn};
    use oarlock_core::ids::{LeaseId, Owner};
    use oarlock_core::machine::Machine;
    use oarlock_core::outcome::{Outcome, Rejection, TxnOpResult};

    use super::*;

    fn payload(text: &str) -> Payload {
        Payload::new(text.as_bytes()).expect("the payload is valid")
    }

    fn apply(machine: &mut Machine, ops: Vec<TxnOp>) -> Outcome {
        let transact = Command::from(Txn::new(ops));
        let commands = vec![(machine.now(), transact)];
        let applied = machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands });
        applied.expect("a supported feature level").outcomes.remove(0)
    }

    /// Returns every kind of change to a key.
    fn changes(next_id: &mut u128) -> Vec<Mutation> {
        let owner = Owner::new("me").expect("the owner is valid");
        let ttls = [
            NewTtl::Keep,
            NewTtl::Never,
            NewTtl::Ms(PayloadTtl::new(9_000).expect("the TTL is valid")),
        ];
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
        let name = LockName::new("redis/0/k").expect("the name is valid");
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
                                overlay.apply(std::slice::from_ref(&op)).expect("a loaded key");
                            let outcome = apply(&mut one_by_one, vec![op]);
                            let expected = match outcome {
                                Outcome::Transacted(done) => {
                                    let is_end = |result: &&TxnOpResult| {
                                        matches!(result, TxnOpResult::Released(_))
                                    };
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
                            changes.map(|change| op(&Precondition::Anything, &change)).collect(),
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
