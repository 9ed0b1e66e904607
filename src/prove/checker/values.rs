//! Rule C: lock values are linearizable (P6). A read must return a value that a holder wrote,
//! together with that holder's token. It must not return a value that was overwritten before the
//! read started.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grant_facts::GrantMap;
use crate::history::{Call, Mode, Operation, Outcome, Response};

/// A write of a lock's value, with the number of the request that acquired the writer's lease.
struct Write<'a> {
    request: u64,
    value: u64,
    operation: &'a Operation,
}

impl Write<'_> {
    fn done_at(&self) -> Option<Duration> {
        matches!(self.operation.outcome, Outcome::Ok(_)).then_some(self.operation.returned_at)
    }
}

/// All writes to the value of one lock, indexed for checking reads.
#[derive(Default)]
struct Writes<'a> {
    by_value: BTreeMap<u64, Write<'a>>,
    /// The values written under each lease, keyed by request number, in the order of the writes.
    by_request: BTreeMap<u64, Vec<u64>>,
    /// The acknowledgement times of writes by exclusive holders in order, each with the highest
    /// token that had written by then.
    known: Vec<(Duration, u64)>,
    first_done_at: Option<Duration>,
}

pub(super) fn check_values(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    let writes = writes(operations, grants);
    let none = Writes::default();
    for operation in operations {
        if let (Call::GetValue { lock }, Outcome::Ok(Response::Value(read))) =
            (&operation.call, &operation.outcome)
        {
            let of_lock = writes.get(lock.as_str()).unwrap_or(&none);
            of_lock
                .explain(operation, *read, (lock, grants))
                .map_err(|why| format!("a read of a value {why}: {operation:?}"))?;
        }
    }
    Ok(())
}

fn writes<'a>(operations: &'a [Operation], grants: &GrantMap<'_>) -> BTreeMap<&'a str, Writes<'a>> {
    let mut writes: BTreeMap<&str, Writes<'_>> = BTreeMap::new();
    for operation in operations {
        let Call::SetValue { request, lock, value } = &operation.call else { continue };
        let of_lock = writes.entry(lock).or_default();
        let write = Write { request: *request, value: *value, operation };
        let first = of_lock.first_done_at.into_iter().chain(write.done_at()).min();
        of_lock.first_done_at = first;
        if let (Some(at), Some(grant)) = (write.done_at(), grants.get(&(*request, lock.as_str()))) {
            // Holders that share a lock may write in any order.
            if grant.mode == Mode::Exclusive {
                of_lock.known.push((at, grant.token));
            }
        }
        of_lock.by_request.entry(*request).or_default().push(*value);
        of_lock.by_value.insert(*value, write);
    }
    for of_lock in writes.values_mut() {
        of_lock.known.sort_unstable();
        let mut highest = 0;
        for (_, token) in &mut of_lock.known {
            highest = highest.max(*token);
            *token = highest;
        }
    }
    writes
}

impl Writes<'_> {
    fn explain(
        &self,
        read: &Operation,
        shown: Option<(u64, u64)>,
        (lock, grants): (&str, &GrantMap<'_>),
    ) -> Result<(), String> {
        let before = self.known.partition_point(|(at, _)| *at < read.called_at);
        let highest = before.checked_sub(1).and_then(|at| self.known.get(at)).map_or(0, |it| it.1);
        let Some((value, token)) = shown else {
            // No client in this test deletes values.
            let missed = self.first_done_at.is_some_and(|at| at < read.called_at);
            return if missed { Err("missed every write".to_owned()) } else { Ok(()) };
        };
        if token < highest {
            return Err(format!("missed a write under token {highest}"));
        }
        let write = self.by_value.get(&value);
        let Some(write) = write.filter(|it| it.operation.called_at <= read.returned_at) else {
            return Err("shows what no client had written".to_owned());
        };
        let writer = grants.get(&(write.request, lock));
        if writer.is_some_and(|grant| grant.token != token) {
            return Err("shows another token than its writer's".to_owned());
        }
        // Only the client that holds the token writes under it.
        let of_writer = self.by_request.get(&write.request).into_iter().flatten();
        let mut others = of_writer.filter_map(|value| self.by_value.get(value));
        let missed = others.any(|other| {
            other.value != write.value
                && write.done_at().is_some_and(|at| at < other.operation.called_at)
                && other.done_at().is_some_and(|at| at < read.called_at)
        });
        if missed { Err("shows what had been overwritten".to_owned()) } else { Ok(()) }
    }
}
