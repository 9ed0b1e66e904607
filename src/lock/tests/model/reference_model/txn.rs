//! Transactions and keys, which are locks that are held with a payload.

use std::collections::BTreeSet;

use oarlock_core::command::{Claim, Mode, Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, Metadata, Payload};
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{
    ActualKeyState, Contention, EndReason, Outcome, Rejection, TxnOpResult,
};
use oarlock_core::query::KeyView;
use oarlock_core::time::{LeaseTime, LockDelay};

use super::dedup::Subject;
use super::lease::{Kind, Lease};
use super::request::Request;
use super::{CommandResult, ReferenceModel, ids_of};

/// The payload of a lease, with its version and its last TTL.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) payload: Payload,
    version: u32,
    pub(super) ttl_ms: Option<u64>,
}

/// The named holder to which a transaction binds its new keys.
pub(super) struct Binding<'a> {
    holder: &'a HolderId,
    kind: Kind,
}

impl ReferenceModel {
    /// The request does not say which command it comes from. From level 7 on, its keys end with the
    /// running commands only if the holder has no persistent lock.
    pub(super) fn transact_as(&mut self, txn: &Txn, holder: &HolderId) -> CommandResult {
        if !self.holders.contains_key(holder) {
            return Err(Rejection::HolderUnknown);
        }
        self.check_holder_capacity(holder, txn.ops.iter().filter_map(TxnOp::put).count())?;

        let leases = self.leases_of_holder(holder);
        let is_running = leases.iter().any(|lease| lease.is_running_command());
        let keeps_lock = leases.iter().any(|lease| lease.holds() && lease.kind.is_persistent());
        let ends_with_commands = is_running && (self.level < 7 || !keeps_lock);
        self.transact(txn, Some(&Binding { holder, kind: Kind::Bound { ends_with_commands } }))
    }

    pub(super) fn transact(&mut self, txn: &Txn, binding: Option<&Binding>) -> CommandResult {
        if !self.is_valid_txn(txn) {
            return Err(Rejection::TransactInvalid);
        }
        self.check_preconditions(txn)?;
        self.check_txn_limits(txn)?;

        let in_group = txn.ops.iter().filter_map(|op| self.new_grant_of(op)).count() > 1;
        let results: Vec<TxnOpResult> =
            txn.ops.iter().map(|op| self.apply_op(op, binding, in_group)).collect();

        for (op, result) in txn.ops.iter().zip(&results) {
            if matches!(result, TxnOpResult::Released(_)) {
                self.grant_waiters(&op.name);
            }
        }
        for message in &txn.messages {
            self.emit(EventKind::Published(message.clone()));
        }
        Ok(Outcome::Transacted(results))
    }

    fn is_valid_txn(&self, txn: &Txn) -> bool {
        let ops_max = if self.level >= 5 { 256 } else { 64 };
        let names: BTreeSet<&LockName> = txn.ops.iter().map(|op| &op.name).collect();
        let puts: Vec<&Put> = txn.ops.iter().filter_map(TxnOp::put).collect();
        let ids: BTreeSet<LeaseId> = puts.iter().map(|put| put.lease_id).collect();
        txn.ops.len() + txn.messages.len() > 0
            && txn.ops.len() <= ops_max
            && txn.messages.len() <= 8
            && names.len() == txn.ops.len()
            && ids.len() == puts.len()
    }

    fn key_lease(&self, name: &LockName) -> Option<(&Lease, &Key)> {
        self.leases_at(name).find_map(|lease| Some((lease, lease.key.as_ref()?)))
    }

    /// Returns the freezes that a transaction bypasses. A freeze does not interrupt a client that
    /// releases a key, or that sets a key for the owner of another key in the transaction.
    fn freezes_bypassed_by(&self, txn: &Txn) -> Vec<LeaseId> {
        let mut bypassed = Vec::new();
        for op in &txn.ops {
            let Some((lease, _)) = self.key_lease(&op.name) else { continue };
            let mut puts = txn.ops.iter().filter_map(TxnOp::put);
            if op.mutation != Mutation::Release && !puts.any(|put| put.owner == lease.owner) {
                continue;
            }
            if self.level < 6 {
                return ids_of(self.freeze_leases());
            }
            bypassed.extend(self.freeze_ids_over(&op.name));
        }
        bypassed
    }

    /// Whether a transaction that bypasses these freezes could acquire the lock.
    fn is_free(&self, name: &LockName, bypassed: &[LeaseId]) -> bool {
        let has_waiter = if self.level < 6 {
            !self.queue_of(name).is_empty()
        } else {
            self.next_waiter(name).is_some()
        };
        !has_waiter
            && self.grants_of(name).is_empty()
            && !self.is_closed(name)
            && self.freeze_ids_over(name).iter().all(|id| bypassed.contains(id))
    }

    fn check_preconditions(&self, txn: &Txn) -> Result<(), Rejection> {
        let bypassed = self.freezes_bypassed_by(txn);
        for (step, op) in (0..).zip(&txn.ops) {
            let is_free = self.is_free(&op.name, &bypassed);
            let is_allowed = if op.mutation == Mutation::Nothing {
                // A read may expect the state that a client sees without bypassing any freeze.
                self.is_met(op, is_free)
                    || (self.level >= 6 && self.is_met(op, self.is_free(&op.name, &[])))
            } else {
                self.is_met(op, is_free) && (is_free || self.key_lease(&op.name).is_some())
            };
            if !is_allowed {
                return Err(Rejection::Unexpected {
                    op_index: step,
                    actual: self.actual_state(op, is_free),
                });
            }
        }
        Ok(())
    }

    fn is_met(&self, op: &TxnOp, is_free: bool) -> bool {
        let key = self.key_lease(&op.name).map(|(_, key)| key);
        let payload = key.map(|key| &key.payload);
        match &op.precondition {
            Precondition::Anything => is_free || key.is_some(),
            Precondition::Free => is_free,
            Precondition::Held => key.is_some(),
            Precondition::Is(wanted) => payload == Some(wanted),
            Precondition::IsNot(unwanted) => {
                is_free || (key.is_some() && payload != Some(unwanted))
            }
            Precondition::Seen { token, version } => {
                self.fence(&op.name, *token).is_some()
                    && key.map_or(0, |key| key.version) == *version
            }
            Precondition::Other => !is_free && key.is_none(),
        }
    }

    fn actual_state(&self, op: &TxnOp, is_free: bool) -> ActualKeyState {
        match self.key_lease(&op.name) {
            Some((lease, key)) => ActualKeyState::Held {
                token: lease.held().token,
                has_same_payload: op.put().is_some_and(|put| put.payload == key.payload),
            },
            None if is_free => ActualKeyState::Free,
            None => ActualKeyState::Other(Box::new(self.obstacles(&op.name))),
        }
    }

    /// Returns the put of an operation that starts a grant. An equal payload keeps the old grant.
    fn new_grant_of<'a>(&self, op: &'a TxnOp) -> Option<&'a Put> {
        let current = self.key_lease(&op.name).map(|(_, key)| &key.payload);
        op.put().filter(|put| current != Some(&put.payload))
    }

    /// Checks the limits against the state before the command. What it frees does not count.
    fn check_txn_limits(&self, txn: &Txn) -> Result<(), Rejection> {
        let mut new_grants = 0;
        let mut new_leases = 0;
        let mut payload_bytes: usize = self.leases.iter().map(Lease::payload_bytes).sum();
        for op in &txn.ops {
            let bytes_before = self.key_lease(&op.name).map(|(lease, _)| lease.payload_bytes());
            if let Some(put) = self.new_grant_of(op) {
                if self.is_known(Subject::Lease(put.lease_id)) {
                    return Err(Rejection::RequestIdReused);
                }
                new_grants += 1;
                new_leases += usize::from(bytes_before.is_none());
            }

            let bytes_after = match &op.mutation {
                Mutation::Put(put) => put.payload.as_bytes().len(),
                Mutation::Write { payload: Some(payload), .. } if bytes_before.is_some() => {
                    payload.as_bytes().len()
                }
                _ => 0,
            };
            payload_bytes += bytes_after.saturating_sub(bytes_before.unwrap_or(0));
        }

        if self.tokens_left() < new_grants {
            return Err(Rejection::TokensExhausted);
        }
        // As released, this rejects even a transaction that adds no lease, such as a release, while
        // the cluster is beyond its limit.
        self.check_lease_capacity(new_leases)?;
        if payload_bytes > self.limits.total_payload_bytes_max {
            return Err(Rejection::PayloadsFull {
                limit: self.limits.total_payload_bytes_max as u64,
            });
        }
        Ok(())
    }

    fn apply_op(&mut self, op: &TxnOp, binding: Option<&Binding>, in_group: bool) -> TxnOpResult {
        if let Some(put) = self.new_grant_of(op) {
            return self.grant_key(&op.name, put, binding, in_group);
        }
        let Some((lease, _)) = self.key_lease(&op.name) else { return TxnOpResult::Unchanged };
        let id = lease.id;
        let token = lease.held().token;

        match &op.mutation {
            Mutation::Nothing => return TxnOpResult::Unchanged,
            Mutation::Release => {
                self.end_lease(id, EndReason::Released, None);
                return TxnOpResult::Released(token);
            }
            Mutation::Write { payload, ttl } => self.write_key(id, payload.as_ref(), *ttl),
            Mutation::Put(put) => self.write_key(id, None, put.ttl),
        }
        TxnOpResult::Continued(token)
    }

    fn grant_key(
        &mut self,
        name: &LockName,
        put: &Put,
        binding: Option<&Binding>,
        in_group: bool,
    ) -> TxnOpResult {
        let claim = Claim {
            lease_id: put.lease_id,
            name: name.clone(),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        };
        let mut request = Request::plain(vec![claim], &put.owner, &Metadata::default());
        if let Some(&Binding { holder, kind }) = binding {
            request.holder = Some(holder.clone());
            request.kind = kind;
            request.metadata = request
                .metadata
                .with("oarlock.as", holder.name.as_str())
                .expect("the metadata is valid");
        }

        let token = self.next_token();
        let mut lease = self.with_new_grant(self.new_lease(&request, &request.claims[0]), token);
        let mut key = Key { payload: put.payload.clone(), version: 1, ttl_ms: None };

        // With `NewTtl::Keep`, the new key has the deadline of the key that it overwrites.
        if let Some((old, old_key)) = self.key_lease(name) {
            key.ttl_ms = old_key.ttl_ms;
            lease.held_mut().expires_at = old.held().expires_at;
            self.end_lease(old.id, EndReason::Overwritten, None);
        }
        lease.key = Some(key);
        set_ttl(&mut lease, put.ttl, self.clock);

        self.insert_grant(&request, lease, in_group);
        TxnOpResult::Granted(token)
    }

    fn write_key(&mut self, id: LeaseId, payload: Option<&Payload>, ttl: NewTtl) {
        let now = self.clock;
        let lease = self.lease_mut(id);
        set_ttl(lease, ttl, now);

        let key = lease.key.as_mut().expect("the lease is a key");
        key.version += 1;
        if let Some(payload) = payload {
            key.payload = payload.clone();
        }
    }

    /// Describes what blocks a key: its holders or, if it has none, the owners of its freezes.
    fn obstacles(&self, name: &LockName) -> Contention {
        let mut found = self.contention(name);
        if found.holders.is_empty() {
            found.holders =
                self.freezes_over(name).into_iter().map(|freeze| freeze.holder).collect();
            found.holder_count = found.holders.len() as u64;
        }
        found
    }

    pub(crate) fn key_view(&self, name: &LockName) -> KeyView {
        match self.key_lease(name) {
            Some((lease, key)) => KeyView::Held {
                payload: key.payload.clone(),
                token: lease.held().token,
                version: key.version,
                owner: lease.owner.clone(),
                remaining_ms: lease.deadline().map(|deadline| deadline.ms_since(self.clock)),
            },
            None if self.is_free(name, &[]) => KeyView::Free,
            None => KeyView::Other(Box::new(self.obstacles(name))),
        }
    }
}

/// Gives a key a new TTL, even if that shortens its life.
fn set_ttl(lease: &mut Lease, ttl: NewTtl, now: LeaseTime) {
    let ttl_ms = match ttl {
        NewTtl::Keep => return,
        NewTtl::Never => None,
        NewTtl::Ms(ttl) => Some(ttl.ms()),
    };
    lease.key.as_mut().expect("the lease is a key").ttl_ms = ttl_ms;
    lease.held_mut().renewed_at = now;
    lease.held_mut().expires_at = lease.expiry_after(now);
}
