//! A key-value interface to locks, for protocols whose clients identify a lock by name and payload
//! instead of by lease id (Redis, Terraform, Tracker).
//!
//! ```text
//!  propose_all  proposes transactions that need no prior read
//!  read_keys    reads keys linearizably (P6)
//!  compute      runs a read-modify-write closure and commits its writes
//!  change       the same, for a closure that can fail
//! ```
//!
//! `compute` is optimistic. It first runs the closure on the local state, which may be stale, and
//! proposes the writes with the precondition that every key it read is unchanged. The state machine
//! checks this, so a result never depends on a stale read. After a conflict, the leader returns the
//! current state and latches the keys until the closure has run again.
//!
//! A transaction has at most 256 keys, but Redisson renews more with one script: each of its 100
//! read locks has a key for every thread that holds it. Such a closure ([`TxnDecision::Renews`]) is
//! committed in parts. It runs on one linearizable read, and takes effect as if it had preceded the
//! writes that other clients have made since then. If a part fails, the earlier parts stay applied.
//!
//! A commit in parts is not serializable: two closures can both see the same old TTL and replace
//! it, and `PEXPIRE key ttl NX` would then have two winners. It is therefore used only for a closure
//! that fits into no transaction, and only if the closure sets TTLs without reading any.

mod abandoned_releases;
mod node_keys;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;

use oarlock_core::command::{Command, Message, Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::{LockName, Owner, Payload, Token};
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{LeaseEnd, Outcome, Rejection, TxnOpResult};
use oarlock_core::query::KeyView;
use oarlock_core::time::LeaseTime;
use smallvec::SmallVec;

use crate::Service;
use crate::request::RequestContext;
use crate::rpc::batch;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NOT_PARKED, RpcRequest, RpcResponse};
use crate::rpc::typed::{self, LatchedTxnResult};

/// Maximum number of conflicts in one `compute`. With latches, a few attempts are enough, unless
/// expiries or leader changes interfere.
const COMPUTE_ATTEMPTS_MAX: usize = 32;

/// The number of conflicts after which a `compute` insists on its latches, so that it cannot starve.
const UNPARKED_CONFLICTS_MAX: usize = 8;

/// Maximum number of keys that one `compute` reads, including those that turn out to be unused.
pub const KEYS_READ_MAX: usize = 1_536;

/// A response shares the payloads of at least this size with the state machine, instead of holding
/// copies. Its memory then depends on the number of its keys, and not on the size of their values.
pub const SHARED_PAYLOAD_BYTES_MIN: usize = 512;

const CHANGED_EACH_TIME: &str = "every attempt conflicted with changes by other clients";

/// A list that stores a single item without allocating.
pub type OneOrMany<T> = SmallVec<T, 1>;

/// The state of a set of keys, as input to a read-modify-write closure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySnapshot {
    pub views: BTreeMap<LockName, KeyView>,
    /// The lease time of the read.
    pub now: LeaseTime,
    pub age: ReadFreshness,
}

/// The consistency that a key-value protocol such as Redis requires of a read, from weakest (local
/// state) to strongest (linearizable).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadFreshness {
    /// Read from the local state. On a follower, the lease clock only advances with log entries.
    Any,
    /// Read from a leader that may since have been deposed.
    Leader,
    /// Linearizable: includes every write that was acknowledged before the read started.
    Current,
}

/// The writes of a read-modify-write closure. They may include keys that it has not read, to
/// release them or to update them if they are held.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteSet {
    pub by_name: BTreeMap<LockName, Mutation>,
    pub messages: Vec<Message>,
    /// The named holder to which new grants are bound. They end when the holder ends.
    pub bound_to: Option<HolderId>,
    /// Keys of the snapshot that have influenced neither the result nor the writes. They get no
    /// precondition, and do not count toward the limit of a transaction.
    pub unused: BTreeSet<LockName>,
}

impl WriteSet {
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.messages.is_empty()
    }

    /// Whether the writes change nothing but the TTLs of existing keys.
    pub fn only_sets_ttls(&self) -> bool {
        self.messages.is_empty()
            && self
                .by_name
                .values()
                .all(|mutation| matches!(mutation, Mutation::Write { payload: None, .. }))
    }
}

/// The result of one run of the closure with which a protocol such as Redis reads and modifies
/// locks: writes to commit, or further keys to read before it runs again.
#[derive(Debug)]
pub enum TxnDecision<T> {
    /// Commit these writes and return the value. Other keys that were read stay unchanged.
    Done(T, WriteSet),
    /// Like `Done`, for writes that [only set TTLs](WriteSet::only_sets_ttls) and depend on no TTL.
    /// They are committed in parts if the keys do not fit into one transaction.
    Renews(T, WriteSet),
    /// Run again after a linearizable read that also includes these keys.
    Reads(Vec<LockName>),
}

/// The result of a read-modify-write closure whose writes were committed.
#[derive(Debug)]
pub struct Committed<T> {
    pub value: T,
    /// The lowest fencing token that the commit has granted.
    pub first_token: Option<Token>,
}

/// The progress of one `compute` across the runs of its closure.
#[derive(Default)]
struct Progress {
    conflicts: usize,
    /// The id from the last conflict, if the next transaction presents it.
    latch_id: Option<u64>,
    /// The TTLs that are already committed, with the fencing token of each key.
    renewed: BTreeMap<LockName, (Option<Token>, Mutation)>,
}

/// The result of proposing the writes of one run.
enum Commit {
    Applied {
        first_token: Option<Token>,
    },
    Rejected(Rejection),
    /// A key has changed. The current state is missing if the keys must be read again.
    Conflict(Option<KeySnapshot>),
}

impl Service {
    /// Proposes transactions in order, and returns one result for each.
    pub async fn propose_all(
        &self,
        context: &RequestContext,
        txns: OneOrMany<Txn>,
    ) -> OneOrMany<Result<Outcome, ServiceError>> {
        let releases: OneOrMany<_> =
            txns.iter().map(abandoned_releases::release_by_value).collect();
        let mut results = self.propose_in_order(context, txns).await;
        debug_assert_eq!(results.len(), releases.len(), "each transaction has a result");
        for outcome in results.iter().flatten() {
            self.observe_grant(outcome);
        }

        if let Some(token_max) = context.token_at_disconnect() {
            Box::pin(self.finish_releases(context, releases, &mut results, token_max)).await;
        }
        results
    }

    /// Records a grant at once, because this node may apply it only after its client has gone.
    fn observe_grant(&self, outcome: &Outcome) {
        if let Some(token) = first_token(outcome) {
            self.pauses.observe_token(token);
        }
    }

    async fn propose_in_order(
        &self,
        context: &RequestContext,
        txns: OneOrMany<Txn>,
    ) -> OneOrMany<Result<Outcome, ServiceError>> {
        // A transaction on its own may be resumed after a lost response, which a batch cannot.
        let count = txns.len();
        if count <= 1 {
            let mut results = OneOrMany::new();
            for txn in txns {
                results.push(self.propose_txn(context, txn).await);
            }
            return results;
        }

        // A batch is denied as a whole. Each transaction that could succeed on its own is then sent
        // again, from a copy.
        let copies = if self.requires_credentials() { txns.to_vec() } else { Vec::new() };
        let request = RpcRequest::ProposeAll(txns.into_iter().map(Command::from).collect());
        let mut results = batch::split_response(self.call_as(context, request).await, count).body;

        for (txn, result) in copies.into_iter().zip(&mut results) {
            // `needs_own_rpc` detects the denial, which another transaction may have caused.
            if batch::needs_own_rpc(result) {
                *result = self.propose_txn(context, txn).await;
            }
        }
        results.into()
    }

    async fn propose_txn(
        &self,
        context: &RequestContext,
        txn: Txn,
    ) -> Result<Outcome, ServiceError> {
        let response = self.send(context, typed::outcome(txn.into())).await?;
        Ok(as_transacted(response.body))
    }

    /// Proposes a read-modify-write transaction under the leader's latches.
    async fn transact_latched(
        &self,
        context: &RequestContext,
        latch_id: Option<u64>,
        command: Command,
    ) -> Result<RpcResponse<LatchedTxnResult>, ServiceError> {
        self.send(context, typed::latched_txn(RpcRequest::LatchedTxn { latch_id, command })).await
    }

    /// Reads keys linearizably.
    pub async fn read_keys(
        &self,
        context: &RequestContext,
        names: BTreeSet<LockName>,
    ) -> Result<KeySnapshot, ServiceError> {
        let response = self.send(context, typed::keys(names.iter().cloned().collect())).await?;
        let mut snapshot = as_snapshot(names, response, ReadFreshness::Current);
        self.share_local_payloads(&mut snapshot);
        Ok(snapshot)
    }

    /// Replaces long payloads with the equal ones of the local state. On a follower, each reader
    /// would otherwise hold its own copy from the leader until its client has received the response.
    fn share_local_payloads(&self, snapshot: &mut KeySnapshot) {
        for (name, view) in &mut snapshot.views {
            if let KeyView::Held { payload, .. } = view
                && payload.as_bytes().len() >= SHARED_PAYLOAD_BYTES_MIN
                && let KeyView::Held { payload: local, .. } = self.local_key(name)
                // On the leader, the payload is shared already, which saves comparing its bytes.
                && !std::ptr::eq(local.as_bytes(), payload.as_bytes())
                && local == *payload
            {
                *payload = local;
            }
        }
    }

    /// Runs a read-modify-write closure on these keys, and reruns it until its writes commit
    /// against exactly the state that it read. Conflicting writers are served in FIFO order.
    /// An error of the closure is returned immediately. The result has the closure's value and, if
    /// the writes have acquired keys, the lowest of their fencing tokens (`first_token`).
    ///
    /// A closure that only renews TTLs may use more keys than fit into one transaction, and is then
    /// committed in parts.
    pub async fn compute<T, F: Future<Output = Result<TxnDecision<T>, ServiceError>>>(
        &self,
        context: &RequestContext,
        mut names: BTreeSet<LockName>,
        mut run: impl FnMut(Arc<KeySnapshot>) -> F + Send,
    ) -> Result<Result<Committed<T>, Rejection>, ServiceError> {
        if names.len() > KEYS_READ_MAX {
            return Ok(Err(Rejection::TransactInvalid));
        }

        // The first run uses the local state, which saves a round trip unless it is stale. That is
        // safe, because a result counts only after a commit has checked the keys, or a linearizable
        // (`Current`) read.
        let query = typed::keys(names.iter().cloned().collect());
        let (response, _age) = self.read_stale(&context.caller, query).await?;
        let mut keys = Arc::new(as_snapshot(names.clone(), response, ReadFreshness::Any));
        let mut progress = Progress::default();
        loop {
            let is_current = keys.age == ReadFreshness::Current;
            let decision = run(Arc::clone(&keys)).await.map_err(|error| progress.failed(error))?;

            // `None` means that the closure must run again after a linearizable read.
            let attempt = match decision {
                TxnDecision::Reads(further_names) => {
                    names.extend(further_names);
                    None
                }
                TxnDecision::Renews(value, writes) if needs_parts(&keys, &writes) => {
                    // The parts do not check all keys, so the read itself must be linearizable.
                    if is_current {
                        let renewal = Box::pin(self.renew(context, &keys, writes, &mut progress));
                        Some((value, renewal.await))
                    } else {
                        None
                    }
                }
                TxnDecision::Done(value, writes) | TxnDecision::Renews(value, writes) => {
                    for name in &writes.unused {
                        names.remove(name);
                        Arc::make_mut(&mut keys).views.remove(name);
                    }
                    // This is the highest limit. Feature levels below 5 allow fewer keys.
                    if keys.views.len() > STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 {
                        return Ok(Err(Rejection::TransactInvalid));
                    }

                    // Even without writes, a transaction is needed to release parked latches.
                    if !writes.is_empty() || progress.has_parked_latches() {
                        Some((value, self.commit(context, &keys, writes, &mut progress).await))
                    } else if is_current {
                        return Ok(Ok(Committed { value, first_token: None }));
                    } else {
                        // No precondition would reveal that the result rests on a stale read.
                        None
                    }
                }
            };

            if let Some((value, commit)) = attempt {
                match commit.map_err(|error| progress.failed(error))? {
                    Commit::Applied { first_token } => {
                        return Ok(Ok(Committed { value, first_token }));
                    }
                    Commit::Rejected(rejection) => return Ok(Err(rejection)),
                    // The leader has sent the current state, so no read is needed.
                    Commit::Conflict(Some(latched)) => {
                        keys = Arc::new(latched);
                        continue;
                    }
                    Commit::Conflict(None) => {}
                }
            }

            // The closure may have added keys.
            if names.len() > KEYS_READ_MAX {
                return Ok(Err(Rejection::TransactInvalid));
            }
            let snapshot = self.read_keys(context, names.clone()).await;
            keys = Arc::new(snapshot.map_err(|error| progress.failed(error))?);
        }
    }

    /// Proposes writes in one transaction, on the precondition that all keys are unchanged.
    /// After `Conflict(None)`, the caller must read the keys again. `Conflict(Some(_))` has them.
    async fn commit(
        &self,
        context: &RequestContext,
        keys: &KeySnapshot,
        writes: WriteSet,
        progress: &mut Progress,
    ) -> Result<Commit, ServiceError> {
        // `transact_latched` sends no writes for a client that has disconnected, so others would
        // wait for its parked latches until they time out. A transaction without writes is still
        // sent, and frees the latches. `NoLeader` is the error that means "not applied".
        if context.is_cancelled() && progress.has_parked_latches() {
            let command = as_command(keys, WriteSet::default());
            self.transact_latched(context, progress.latch_id.take(), command).await?;
            return Err(ServiceError::NoLeader);
        }

        let command = as_command(keys, writes);
        let response = self.transact_latched(context, progress.latch_id.take(), command).await?;

        let latched = match response.body {
            LatchedTxnResult::Conflict { id, views } => {
                // Without an id, the retry counts as a first attempt, for which the leader may
                // again park nothing. Any id, even `NOT_PARKED`, makes the leader park the latches
                // at the next conflict, so that this transaction cannot starve.
                let presents_id = id != NOT_PARKED || progress.conflicts >= UNPARKED_CONFLICTS_MAX;
                progress.latch_id = presents_id.then_some(id);
                // The views follow the order of the operations, which start with the keys read.
                let views = keys.views.keys().cloned().zip(views).collect();
                // Views with any other id than `NOT_PARKED` may come from a deposed leader.
                let age =
                    if id == NOT_PARKED { ReadFreshness::Current } else { ReadFreshness::Leader };
                Some(KeySnapshot { views, now: response.now, age })
            }
            LatchedTxnResult::Applied(outcome) => match as_transacted(outcome) {
                Outcome::Rejected(rejection) => return Ok(Commit::Rejected(rejection)),
                outcome => {
                    self.observe_grant(&outcome);
                    return Ok(Commit::Applied { first_token: first_token(&outcome) });
                }
            },
        };

        progress.conflicts += 1;
        if progress.conflicts == COMPUTE_ATTEMPTS_MAX {
            return Err(ServiceError::Overloaded(CHANGED_EACH_TIME.to_owned()));
        }
        Ok(Commit::Conflict(latched))
    }

    /// Commits TTLs in as many transactions as they need.
    ///
    /// Among hundreds of keys, some change all the time, and a new run of the read-modify-write
    /// closure can outlast the latches, with which the leader reserves the keys after a conflict. A
    /// part that conflicts is therefore proposed again at once, without the TTLs that are no longer
    /// [valid](RenewalStatus). Returns `Conflict(None)` if the closure that has chosen the TTLs
    /// must run again.
    async fn renew(
        &self,
        context: &RequestContext,
        keys: &KeySnapshot,
        writes: WriteSet,
        progress: &mut Progress,
    ) -> Result<Commit, ServiceError> {
        debug_assert!(writes.only_sets_ttls(), "other writes must be atomic");

        // Skip the TTLs that an earlier run of the closure has committed for the same grants.
        let mut pending: Vec<(LockName, Mutation)> = writes.by_name.into_iter().collect();
        pending.retain(|(name, mutation)| {
            progress.renewed.get(name) != Some(&renewal_of(keys, name, mutation))
        });

        let mut needs_rerun = false;
        for chunk in pending.chunks(STEPS_PER_TRANSACT_MAX_AT_LEVEL_5) {
            let mut part: BTreeMap<LockName, Mutation> = chunk.iter().cloned().collect();
            let mut expected = keys.clone();
            while !part.is_empty() {
                expected.views.retain(|name, _| part.contains_key(name));
                let writes = WriteSet { by_name: part.clone(), ..WriteSet::default() };
                match self.commit(context, &expected, writes, progress).await? {
                    Commit::Applied { .. } => break,
                    Commit::Conflict(Some(latched)) => expected = latched,
                    failure @ (Commit::Conflict(None) | Commit::Rejected(_)) => return Ok(failure),
                }

                // Keep the TTLs that still apply. A key that another client has deleted or replaced
                // is dropped, and an outdated one makes the closure run again.
                let elapsed_ms = expected.now.ms_since(keys.now);
                part.retain(|name, mutation| {
                    let read = keys.views.get(name);
                    let status =
                        renewal_status(read, expected.views.get(name), elapsed_ms, mutation);
                    needs_rerun |= status == RenewalStatus::Outdated;
                    status == RenewalStatus::Valid
                });
            }

            for (name, mutation) in &part {
                progress.renewed.insert(name.clone(), renewal_of(keys, name, mutation));
            }
        }

        if needs_rerun {
            return Ok(Commit::Conflict(None));
        }
        if progress.has_parked_latches() {
            // A conflict has left nothing to commit. An empty transaction releases its latches. If
            // that fails, they time out.
            let release = Command::from(Txn::default());
            let _ = self.transact_latched(context, progress.latch_id.take(), release).await;
        }
        Ok(Commit::Applied { first_token: None })
    }

    /// Runs a read-modify-write closure on a fixed set of keys. If the closure fails, nothing is
    /// written.
    pub async fn change<T: Send, E: Send + From<ServiceError> + From<Rejection>>(
        &self,
        context: &RequestContext,
        names: impl IntoIterator<Item = LockName>,
        run: impl Fn(&KeySnapshot, &mut BTreeMap<LockName, Mutation>) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        self.change_as(context, None, names, run).await
    }

    /// Runs [`Self::change`], and binds the new grants to a named holder, if there is one.
    pub async fn change_as<T: Send, E: Send + From<ServiceError> + From<Rejection>>(
        &self,
        context: &RequestContext,
        holder: Option<&HolderId>,
        names: impl IntoIterator<Item = LockName>,
        run: impl Fn(&KeySnapshot, &mut BTreeMap<LockName, Mutation>) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        let run = move |keys: Arc<KeySnapshot>| {
            let mut writes = WriteSet { bound_to: holder.cloned(), ..WriteSet::default() };
            let result = run(&keys, &mut writes.by_name);
            // The error may rest on a stale read, so `compute` confirms it like any other result.
            if result.is_err() {
                writes = WriteSet::default();
            }
            ready(Ok(TxnDecision::Done(result, writes)))
        };
        let names = names.into_iter().collect();
        self.compute(context, names, run).await??.value
    }

    /// Returns a mutation that holds a key with this payload and no expiry.
    pub fn put_payload(&self, owner: Owner, payload: Payload) -> Mutation {
        let lease_id = self.mint_lease_id();
        Mutation::Put(Put { lease_id, owner, payload, ttl: NewTtl::Never })
    }
}

impl Progress {
    fn has_parked_latches(&self) -> bool {
        self.latch_id.is_some_and(|id| id != NOT_PARKED)
    }

    /// Corrects an error that says "not applied" if a part of a renewal was applied.
    fn failed(&self, error: ServiceError) -> ServiceError {
        if self.renewed.is_empty() {
            return error;
        }
        ServiceError::Unknown(format!("only some of the keys may have been renewed ({error})"))
    }
}

/// Whether the keys that a closure has used are too many for one transaction.
fn needs_parts(keys: &KeySnapshot, writes: &WriteSet) -> bool {
    keys.views.len() - writes.unused.len() > STEPS_PER_TRANSACT_MAX_AT_LEVEL_5
}

/// Returns the entry of [`Progress::renewed`] for this TTL.
fn renewal_of(
    keys: &KeySnapshot,
    name: &LockName,
    mutation: &Mutation,
) -> (Option<Token>, Mutation) {
    (keys.views.get(name).and_then(token_of), mutation.clone())
}

/// What a conflict means for a TTL that a closure has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalStatus {
    /// The key is unchanged, or is still the same grant and is extended by the TTL.
    Valid,
    /// Another client has deleted or replaced the key before it could expire. That would have
    /// discarded the TTL anyway, so the closure's result stands.
    Superseded,
    /// The closure must run again. For example, the key may have expired, or the TTL would shorten
    /// the one on which another client relies.
    Outdated,
}

/// Decides whether the TTL in `mutation`, which was chosen for a key as it was `read`, still
/// applies to the key as it is `now`, `elapsed_ms` later. `Outdated` means that it must be chosen
/// again, and `Superseded` that it no longer needs to be written.
fn renewal_status(
    read: Option<&KeyView>,
    now: Option<&KeyView>,
    elapsed_ms: u64,
    mutation: &Mutation,
) -> RenewalStatus {
    // A key that was not held has no grant to compare with.
    let Some(KeyView::Held { token: read_token, version: read_version, remaining_ms, .. }) = read
    else {
        return RenewalStatus::Outdated;
    };
    let cannot_have_expired = remaining_ms.is_some_and(|left_ms| elapsed_ms < left_ms);

    match now {
        // It is the same grant. If another client has written it since, the TTL must not shorten
        // the one on which that client relies.
        Some(KeyView::Held { token, version, remaining_ms, .. }) if token == read_token => {
            let is_extension = match (mutation, remaining_ms) {
                (Mutation::Write { ttl: NewTtl::Ms(ttl), .. }, Some(left_ms)) => {
                    ttl.ms() >= *left_ms
                }
                _ => false,
            };
            if version == read_version || is_extension {
                RenewalStatus::Valid
            } else {
                RenewalStatus::Outdated
            }
        }
        Some(KeyView::Held { .. } | KeyView::Free) if cannot_have_expired => {
            RenewalStatus::Superseded
        }
        // The key may have expired. Or it is in the lock-delay of a force release, which covers
        // only the old TTL.
        _ => RenewalStatus::Outdated,
    }
}

/// Returns the fencing token of a key that is held with a payload.
pub fn token_of(view: &KeyView) -> Option<Token> {
    match view {
        KeyView::Held { token, .. } => Some(*token),
        KeyView::Free | KeyView::Other(_) => None,
    }
}

/// Maps the outcome of a resumed transaction, which comes from an attach, to the outcome that the
/// transaction itself had.
fn as_transacted(outcome: Outcome) -> Outcome {
    let token = match outcome {
        // The lease exists, so the put was applied.
        Outcome::Granted(grants) if !grants.is_empty() => grants[0].token,
        // The put was applied, and another client has since force-released or overwritten the
        // grant.
        Outcome::Rejected(Rejection::LeaseGone(LeaseEnd { token: Some(token), .. })) => token,
        outcome => return outcome,
    };
    Outcome::Transacted(vec![TxnOpResult::Granted(token)])
}

/// Returns the lowest fencing token that a transaction has granted.
fn first_token(outcome: &Outcome) -> Option<Token> {
    let Outcome::Transacted(results) = outcome else { return None };
    let tokens = results.iter().filter_map(|result| match result {
        TxnOpResult::Granted(token) => Some(*token),
        _ => None,
    });
    tokens.min()
}

/// Builds a transaction with the writes, on the precondition that all keys that were read are
/// unchanged.
fn as_command(keys: &KeySnapshot, mut writes: WriteSet) -> Command {
    let mut ops = Vec::with_capacity(keys.views.len());
    for (name, view) in &keys.views {
        let precondition = match view {
            KeyView::Free => Precondition::Free,
            KeyView::Held { token, version, .. } => {
                Precondition::Seen { token: *token, version: *version }
            }
            KeyView::Other(_) => Precondition::Other,
        };
        let mutation = writes.by_name.remove(name).unwrap_or(Mutation::Nothing);
        ops.push(TxnOp { name: name.clone(), precondition, mutation });
    }

    // A closure may release a key without reading it, or update it if it is held. To create a key,
    // it must have read it.
    for (name, mutation) in writes.by_name {
        let precondition =
            if mutation == Mutation::Release { Precondition::Anything } else { Precondition::Held };
        ops.push(TxnOp { name, precondition, mutation });
    }

    Txn { ops, messages: writes.messages, holder: writes.bound_to.map(Box::new) }.into()
}

fn as_snapshot(
    names: BTreeSet<LockName>,
    response: RpcResponse<Vec<KeyView>>,
    age: ReadFreshness,
) -> KeySnapshot {
    KeySnapshot { views: names.into_iter().zip(response.body).collect(), now: response.now, age }
}

#[cfg(test)]
mod tests {
    use oarlock_core::time::PayloadTtl;

    use super::*;

    #[test]
    fn renewal_of_changed_key_is_valid_only_if_it_extends_same_grant() {
        use RenewalStatus::{Outdated, Superseded, Valid};

        let held = |token, version, remaining_ms| KeyView::Held {
            payload: Payload::new(b"value").expect("the payload is valid"),
            token: Token(token),
            owner: Owner::new("me").expect("the owner is valid"),
            version,
            remaining_ms,
        };
        let ttl = NewTtl::Ms(PayloadTtl::new(30_000).expect("the TTL is valid"));
        let change = Mutation::Write { payload: None, ttl };
        let read = held(7, 1, Some(60_000));
        for (now, elapsed_ms, status) in [
            (read.clone(), 0, Valid),
            (held(7, 2, Some(30_000)), 0, Valid),
            (held(7, 2, Some(30_001)), 0, Outdated),
            (held(7, 2, None), 0, Outdated),
            (held(8, 1, Some(1)), 59_999, Superseded),
            (held(8, 1, Some(1)), 60_000, Outdated),
            (KeyView::Free, 59_999, Superseded),
            (KeyView::Free, 60_000, Outdated),
        ] {
            let actual = renewal_status(Some(&read), Some(&now), elapsed_ms, &change);
            assert_eq!(actual, status, "{now:?} after {elapsed_ms} ms");
        }
    }
}
