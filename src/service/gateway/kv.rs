//! Locks for clients that know a lock by its name and payload and keep no lease id (Redis, Terraform,
//! Tracker).
//!
//! ```text
//!  propose_all  sends transactions that need nothing but their own expectations
//!  read_keys    reads the present state (P6)
//!  compute      runs a function over the state of some locks, and writes what it decides
//!  change       does so for a function that can fail
//! ```
//! `compute` first uses the state of this node, which may be old. The log then checks that no lock has
//! changed since it was read, so the result never rests on an old state. If one has changed, the leader answers
//! with its state and lets no other client change the locks until the function has run again.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{Command, Message, Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::{LockName, Owner, Payload};
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5;
use oarlock_core::named::{HolderId, TransactAs};
use oarlock_core::outcome::{LeaseEnd, Outcome, Rejection, TxnOpResult};
use oarlock_core::query::KeyView;
use oarlock_core::time::LeaseTime;
use smallvec::{SmallVec, smallvec};

use crate::Service;
use crate::replicator::Replicator;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{RpcRequest, RpcResponse};
use crate::rpc::typed::{self, LatchedTxnResult};

/// How often `compute` starts again because other clients changed a lock that it had read. It takes turns with them,
/// so a few times are enough, unless the leader runs an older build without turns.
const COMPUTE_ATTEMPTS_MAX: usize = 32;

const CHANGED_EACH_TIME: &str = "other clients changed the locks each time";

/// A list that usually has one item, which then takes no memory of its own.
pub type OneOrMany<T> = SmallVec<[T; 1]>;

/// The state of some locks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySnapshot {
    pub views: BTreeMap<LockName, KeyView>,
    /// The lease clock of the answer.
    pub now: LeaseTime,
    pub age: ReadFreshness,
}

/// How old the state of locks may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadFreshness {
    /// It is from this node. Its clock stands still between log entries.
    Any,
    /// It is from a leader that may have been replaced since.
    Leader,
    /// It contains every change that was acknowledged before it was asked for.
    Current,
}

/// What a function over the state of some locks changes. It may also release locks that it has not read, and
/// write to them while they are held.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteSet {
    pub by_name: BTreeMap<LockName, Mutation>,
    pub messages: Vec<Message>,
    /// The named holder with which the new grants end.
    pub bound_to: Option<HolderId>,
}

impl WriteSet {
    fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.messages.is_empty()
    }
}

/// What a function over the state of some locks decides.
#[derive(Debug)]
pub enum TxnDecision<T> {
    /// The result, once these changes are made. Other locks that were read stay as they are.
    Done(T, WriteSet),
    /// It needs these locks too, or the present state and not an old one.
    Reads(Vec<LockName>),
}

impl<R: Replicator> Service<R> {
    /// Proposes transactions that enter the log in this order. Returns one result for each.
    pub async fn propose_all(
        &self,
        request: &RequestContext,
        mut transacts: OneOrMany<Txn>,
    ) -> OneOrMany<Result<Outcome, ServiceError>> {
        let count = transacts.len();
        if count > 1 {
            // The caller may have the rights for some only.
            let each = if self.requires_credentials() { transacts.clone() } else { smallvec![] };
            let commands = transacts.into_iter().map(Command::Transact).collect();
            match self.send(request, typed::outcomes(commands)).await {
                Ok(results) => return results.body.into(),
                Err(error) if error.is_denial() && !each.is_empty() => transacts = each,
                Err(error) => return smallvec![Err(error); count],
            }
        }
        let mut results = OneOrMany::new();
        for transact in transacts {
            let result = self.send(request, typed::outcome(Command::Transact(transact))).await;
            results.push(result.map(|reply| as_transacted(reply.body)));
        }
        results
    }

    /// Proposes a computed transaction once the other changes of its locks are done.
    async fn transact_latched(
        &self,
        request: &RequestContext,
        latch_id: Option<u64>,
        command: Command,
    ) -> Result<RpcResponse<LatchedTxnResult>, ServiceError> {
        let call = RpcRequest::LatchedTxn { latch_id, command: command.clone() };
        match self.send(request, typed::latched_txn(call)).await {
            // The leader may run an older build, which knows no turns.
            Err(ServiceError::Overloaded(_)) => {
                self.send(request, typed::latched_txn(RpcRequest::Propose(command))).await
            }
            result => result,
        }
    }

    /// Reads locks as of now.
    pub async fn read_keys(
        &self,
        request: &RequestContext,
        names: BTreeSet<LockName>,
    ) -> Result<KeySnapshot, ServiceError> {
        let reply = self.send(request, typed::keys(names.iter().cloned().collect())).await?;
        Ok(as_keys(names, reply, ReadFreshness::Current))
    }

    /// Runs a function over the state of these locks until its changes apply to exactly that state.
    /// Other clients that change the locks wait for their turn.
    pub async fn compute<T>(
        &self,
        request: &RequestContext,
        mut names: BTreeSet<LockName>,
        mut run: impl FnMut(&KeySnapshot) -> TxnDecision<T> + Send,
    ) -> Result<Result<T, Rejection>, ServiceError> {
        let read = typed::keys(names.iter().cloned().collect());
        let (reply, _age) = self.read_stale(&request.caller, read).await?;
        let mut keys = as_keys(names.clone(), reply, ReadFreshness::Any);
        let mut attempts = 0;
        let mut latch_id = None;
        loop {
            match run(&keys) {
                TxnDecision::Reads(more) => names.extend(more),
                TxnDecision::Done(result, changes) if changes.is_empty() && latch_id.is_none() => {
                    if keys.age == ReadFreshness::Current {
                        return Ok(Ok(result));
                    }
                }
                TxnDecision::Done(result, changes) => {
                    let command = as_command(&keys, changes);
                    let reply = self.transact_latched(request, latch_id.take(), command).await?;
                    match reply.body {
                        LatchedTxnResult::Conflict { id, views } => {
                            let views = keys.views.into_keys().zip(views).collect();
                            keys =
                                KeySnapshot { views, now: reply.now, age: ReadFreshness::Leader };
                            latch_id = Some(id);
                        }
                        LatchedTxnResult::Applied(outcome) => match as_transacted(outcome) {
                            Outcome::Rejected(Rejection::Unexpected { .. }) => {}
                            Outcome::Rejected(rejection) => return Ok(Err(rejection)),
                            _ => return Ok(Ok(result)),
                        },
                    }
                    attempts += 1;
                    if attempts == COMPUTE_ATTEMPTS_MAX {
                        return Err(ServiceError::Overloaded(CHANGED_EACH_TIME.to_owned()));
                    }
                    if latch_id.is_some() {
                        continue;
                    }
                }
            }
            if names.len() > STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 {
                return Ok(Err(Rejection::TransactInvalid));
            }
            keys = self.read_keys(request, names.clone()).await?;
        }
    }

    /// Runs a function that changes some of these locks, and needs no others. If it fails, nothing
    /// changes.
    pub async fn change<T, E: From<ServiceError> + From<Rejection>>(
        &self,
        request: &RequestContext,
        names: impl IntoIterator<Item = LockName>,
        run: impl Fn(&KeySnapshot, &mut BTreeMap<LockName, Mutation>) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        self.change_as(request, None, names, run).await
    }

    /// Runs [`Self::change`], and binds the new grants to a named holder, if there is one.
    pub async fn change_as<T, E: From<ServiceError> + From<Rejection>>(
        &self,
        request: &RequestContext,
        holder: Option<&HolderId>,
        names: impl IntoIterator<Item = LockName>,
        run: impl Fn(&KeySnapshot, &mut BTreeMap<LockName, Mutation>) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        let run = move |keys: &KeySnapshot| {
            let mut changes = WriteSet { bound_to: holder.cloned(), ..WriteSet::default() };
            let result = run(keys, &mut changes.by_name);
            let changes = if result.is_ok() { changes } else { WriteSet::default() };
            TxnDecision::Done(result, changes)
        };
        let names = names.into_iter().collect();
        self.compute(request, names, run).await??
    }

    /// The change that holds a lock with this payload, without expiry.
    pub fn put_payload(&self, owner: Owner, payload: Payload) -> Mutation {
        let lease_id = self.mint_lease_id();
        Mutation::Put(Put { lease_id, owner, payload, ttl: NewTtl::Never })
    }
}

/// The outcome of a transaction whose first answer may have been lost.
fn as_transacted(outcome: Outcome) -> Outcome {
    let granted = |token| Outcome::Transacted(vec![TxnOpResult::Granted(token)]);
    match outcome {
        // The lease proves that the put was done.
        Outcome::Granted(grant) => granted(grant.token),
        // The same, and another client has ended the grant since, by a force release or an overwrite.
        Outcome::Rejected(Rejection::LeaseGone(LeaseEnd { token: Some(token), .. })) => {
            granted(token)
        }
        outcome => outcome,
    }
}

/// The changes, on the condition that all locks are still as they were read.
fn as_command(keys: &KeySnapshot, mut changes: WriteSet) -> Command {
    let step = |(name, view): (&LockName, &KeyView)| TxnOp {
        name: name.clone(),
        expect: match view {
            KeyView::Free => Precondition::Free,
            KeyView::Held { token, version, .. } => {
                Precondition::Seen { token: *token, version: *version }
            }
            KeyView::Other(_) => Precondition::Other,
        },
        change: changes.by_name.remove(name).unwrap_or(Mutation::Nothing),
    };
    let mut steps: Vec<TxnOp> = keys.views.iter().map(step).collect();
    // A lock that was not read may only be released, or has to be held.
    steps.extend(changes.by_name.into_iter().map(|(name, change)| {
        let expect =
            if change == Mutation::Release { Precondition::Anything } else { Precondition::Held };
        TxnOp { name, expect, change }
    }));
    let transact = Txn { steps, messages: changes.messages };
    match changes.bound_to {
        Some(holder) => Command::TransactAs(Box::new(TransactAs { transact, holder })),
        None => Command::Transact(transact),
    }
}

fn as_keys(
    names: BTreeSet<LockName>,
    reply: RpcResponse<Vec<KeyView>>,
    age: ReadFreshness,
) -> KeySnapshot {
    KeySnapshot { views: names.into_iter().zip(reply.body).collect(), now: reply.now, age }
}
