//! Rule C: lock values are linearizable (P6). A read must return a value that a holder wrote,
//! together with that holder's token. It must not return a value that was overwritten before the
//! read started.

use std::collections::BTreeMap;
use std::time::Duration;

use super::token_index::HighestTokenIndex;
use crate::grant_facts::GrantMap;
use crate::history::{Call, Mode, Operation, Outcome, Response};

/// A write of a lock's value, with the number of the request that acquired the writer's lease.
struct Write<'a> {
    request: u64,
    value: u64,
    operation: &'a Operation,
}

impl Write<'_> {
    fn is_acknowledged_before(&self, time: Duration) -> bool {
        self.operation.outcome.is_ok() && self.operation.returned_at < time
    }
}

/// All writes to the value of one lock, indexed for checking reads.
#[derive(Default)]
struct LockWrites<'a> {
    by_value: BTreeMap<u64, Write<'a>>,
    /// The values written under each lease, keyed by request number, in the order of the writes.
    by_request: BTreeMap<u64, Vec<u64>>,
    /// The tokens of the acknowledged writes by exclusive holders.
    exclusive_tokens: HighestTokenIndex,
    first_acknowledged_at: Option<Duration>,
}

pub(super) fn check_values(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    let writes_by_lock = index_writes(operations, grants);
    let no_writes = LockWrites::default();

    for operation in operations {
        let Call::GetValue { lock } = &operation.call else { continue };
        let Outcome::Ok(Response::Value(value)) = &operation.outcome else { continue };

        let writes = writes_by_lock.get(lock.as_str()).unwrap_or(&no_writes);
        if let Err(reason) = writes.check_read(operation, lock, *value, grants) {
            return Err(format!("a read of a value {reason}: {operation:?}"));
        }
    }
    Ok(())
}

fn index_writes<'a>(
    operations: &'a [Operation],
    grants: &GrantMap<'_>,
) -> BTreeMap<&'a str, LockWrites<'a>> {
    let mut by_lock: BTreeMap<&str, Vec<Write<'_>>> = BTreeMap::new();
    for operation in operations {
        if let Call::SetValue { request, lock, value } = &operation.call {
            let write = Write { request: *request, value: *value, operation };
            by_lock.entry(lock).or_default().push(write);
        }
    }
    by_lock
        .into_iter()
        .map(|(lock, writes)| (lock, LockWrites::new(lock, writes, grants)))
        .collect()
}

impl<'a> LockWrites<'a> {
    /// Indexes all writes to the value of one lock, so that reads of the value can be checked
    /// against them.
    fn new(lock: &str, writes: Vec<Write<'a>>, grants: &GrantMap<'_>) -> Self {
        // A read must reflect only the writes that were acknowledged.
        let mut acknowledged_at = Vec::new();
        let mut exclusive_tokens = Vec::new();
        for write in writes.iter().filter(|write| write.operation.outcome.is_ok()) {
            acknowledged_at.push(write.operation.returned_at);

            // Holders that share a lock may write in any order, so their tokens prove nothing.
            if let Some(grant) = grants.get(&(write.request, lock))
                && grant.mode == Mode::Exclusive
            {
                exclusive_tokens.push((write.operation.returned_at, grant.token));
            }
        }

        // A read may also return a write that was not acknowledged. Each write has a unique value.
        let mut by_request: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let mut by_value = BTreeMap::new();
        for write in writes {
            by_request.entry(write.request).or_default().push(write.value);
            by_value.insert(write.value, write);
        }

        Self {
            by_value,
            by_request,
            exclusive_tokens: HighestTokenIndex::new(exclusive_tokens),
            first_acknowledged_at: acknowledged_at.into_iter().min(),
        }
    }

    /// Checks a read of `lock` that returned `value_and_token`. The error completes the sentence
    /// "a read of a value".
    fn check_read(
        &self,
        read: &Operation,
        lock: &str,
        value_and_token: Option<(u64, u64)>,
        grants: &GrantMap<'_>,
    ) -> Result<(), String> {
        let Some((value, token)) = value_and_token else {
            // No client of the workload deletes values, so a lock has one after the first write.
            if self.first_acknowledged_at.is_some_and(|at| at < read.called_at) {
                return Err("missed every write".to_owned());
            }
            return Ok(());
        };

        // A write by a later exclusive holder replaces all values of earlier holders.
        let highest_token = self.exclusive_tokens.highest_before(read.called_at);
        if token < highest_token {
            return Err(format!("missed a write under token {highest_token}"));
        }

        // Each value is written only once, so it identifies its write.
        let write = match self.by_value.get(&value) {
            // A write that was sent only after the read returned cannot be its source.
            Some(write) if write.operation.called_at <= read.returned_at => write,
            Some(_) | None => return Err("shows what no client had written".to_owned()),
        };

        // A value is stored with its writer's fencing token, which is known only if a client
        // received that grant.
        let writer_grant = grants.get(&(write.request, lock));
        if writer_grant.is_some_and(|grant| grant.token != token) {
            return Err("shows another token than its writer's".to_owned());
        }

        if self.is_overwritten_before(write, read.called_at) {
            return Err("shows what had been overwritten".to_owned());
        }
        Ok(())
    }

    /// Whether the same holder certainly replaced `write` before `time`. Only the client that holds
    /// a token writes under it, so its writes are all under one request number.
    fn is_overwritten_before(&self, write: &Write<'_>, time: Duration) -> bool {
        let Some(holder_values) = self.by_request.get(&write.request) else { return false };
        let mut holder_writes = holder_values.iter().filter_map(|value| self.by_value.get(value));
        holder_writes.any(|other| {
            other.value != write.value
                && write.is_acknowledged_before(other.operation.called_at)
                && other.is_acknowledged_before(time)
        })
    }
}
