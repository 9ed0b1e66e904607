//! P5 and P9 (reported as `effects`): a write is applied as often as its responses allow. For a
//! counter that clients increment, at every moment:
//!
//! ```text
//! acknowledged <= value in the log <= acknowledged + unknown + in flight
//! ```

use std::collections::BTreeSet;

use oarlock_core::command::{Mutation, Operation};
use oarlock_core::outcome::Outcome;

use super::UserOracle;
use crate::invariants::Entry;
use crate::users::recipes::short_name;

#[derive(Debug, Default)]
pub(super) struct Counter {
    /// The increments that were sent, except those that were reported as not applied.
    possible: u64,
    /// The value in each acknowledgement.
    acknowledged: BTreeSet<u64>,
    /// The value in the log.
    applied: u64,
}

impl Counter {
    fn check(&self, key: &str) -> Result<(), String> {
        let acknowledged = self.acknowledged.last().copied().unwrap_or(0);
        if acknowledged > self.applied || self.applied > self.possible {
            return Err(format!("effects: {key} has {self:?}"));
        }
        Ok(())
    }
}

impl UserOracle {
    /// Records that a client sends an increment.
    pub(crate) fn record_increment(&mut self, key: &str) {
        self.counters.entry(key.to_owned()).or_default().possible += 1;
    }

    /// Checks the definite response to an increment: the new value, or `None` for "not applied".
    pub(crate) fn check_increment(&mut self, key: &str, value: Option<u64>) {
        let counter = self.counters.get_mut(key).expect("the increment was recorded");
        let result = match value {
            Some(value) if value == 0 || !counter.acknowledged.insert(value) => {
                Err(format!("effects: an increment of {key} returned {value} after {counter:?}"))
            }
            Some(_) => counter.check(key),
            None => {
                counter.possible -= 1;
                counter.check(key)
            }
        };
        if let Err(why) = result {
            self.report(why);
        }
    }

    /// Checks the values that an entry writes to counters.
    pub(super) fn check_counters(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for (_, operation, outcome) in entry.operations() {
            let (Operation::Transact(txn), Outcome::Transacted(_)) = (operation, outcome) else {
                continue;
            };
            for op in &txn.ops {
                let payload = match &op.mutation {
                    Mutation::Put(put) => &put.payload,
                    Mutation::Write { payload: Some(payload), .. } => payload,
                    _ => continue,
                };
                let Some(key) = short_name(op.name.as_str()) else { continue };
                let Some(counter) = self.counters.get_mut(key) else { continue };

                // The first byte of a payload is the type of the Redis value.
                let value = String::from_utf8_lossy(&payload.as_bytes()[1..]).parse().unwrap_or(0);
                if value <= counter.applied {
                    return Err(format!("effects: {key} gets {value} after {counter:?}"));
                }
                counter.applied = value;
                counter.check(key)?;
            }
        }
        Ok(())
    }
}
