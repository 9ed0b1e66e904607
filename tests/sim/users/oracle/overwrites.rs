//! P5 and P9 (reported as `overwrites`), for a key that several clients overwrite with unique values.
//!
//! A value shows which request has written it, so every late or repeated write shows in the log, even
//! if no client reads it. A write enters the log as its response says, at most once, and within the
//! limits in `late_requests`.

use std::collections::BTreeMap;

use oarlock_core::command::{Mutation, Operation};
use oarlock_core::outcome::Outcome;

use super::UserOracle;
use super::late_requests::CopyId;
use crate::invariants::Entry;
use crate::net::Delivery;
use crate::users::crowd::SHARED_KEY;
use crate::users::recipes::short_name;
use crate::users::wire::Response;

#[derive(Default)]
pub(super) struct Overwrites {
    /// The request of each value that is not in the log, and has not been reported as not applied.
    possible: BTreeMap<u64, CopyId>,
    /// The latest time at which a write was sent that is in the log.
    latest_sent_at: u64,
}

impl UserOracle {
    pub(crate) fn record_overwrite(&mut self, value: u64, delivery: Delivery) -> (u64, CopyId) {
        let copy = self.record_copy(SHARED_KEY, Some(value), delivery);
        self.overwrites.possible.insert(value, copy);
        (value, copy)
    }

    pub(crate) fn check_overwrite(&mut self, (value, copy): (u64, CopyId), response: &Response) {
        if response.is_unknown() {
            return self.record_unknown_outcome(copy);
        }

        self.coverage.reach("a shared key overwritten");
        let is_applied = self.overwrites.possible.remove(&value).is_none();
        if is_applied != response.is_success() {
            self.report(format!(
                "overwrites: {value} has applied={is_applied}, but got {response:?}"
            ));
        }
    }

    pub(super) fn check_overwrites(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for (_, operation, outcome) in entry.operations() {
            let (Operation::Transact(txn), Outcome::Transacted(_)) = (operation, outcome) else {
                continue;
            };
            for op in txn.ops.iter().filter(|op| short_name(op.name.as_str()) == Some(SHARED_KEY)) {
                let Mutation::Put(put) = &op.mutation else { continue };
                // The first byte of a payload is the type of the Redis value.
                let value = String::from_utf8_lossy(&put.payload.as_bytes()[1..]);
                self.check_applied_value(value.parse().unwrap_or(0))?;
            }
        }
        Ok(())
    }

    fn check_applied_value(&mut self, value: u64) -> Result<(), String> {
        let Some(copy) = self.overwrites.possible.remove(&value) else {
            return Err(format!("overwrites: {value} is applied again, or after its failure"));
        };
        let (sent_at, harmless_from) = self.by_name.lifetime_of(copy);
        let latest_sent_at = self.overwrites.latest_sent_at;
        if latest_sent_at >= harmless_from {
            return Err(format!(
                "overwrites: {value} had lost its client at {harmless_from} ms, but replaces a write \
                 that was sent at {latest_sent_at} ms"
            ));
        }
        self.overwrites.latest_sent_at = latest_sent_at.max(sent_at);
        Ok(())
    }
}
