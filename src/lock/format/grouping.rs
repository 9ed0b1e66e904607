//! Whether an acquire results in a single lease or in a group.
//!
//! The encodings differ here, and both the lease rows and the outcomes show the difference. A list
//! of one lock without extras forms a group of one, and is reported as a list of grants. With
//! extras, the list is the only way to store a claim, so a list of one lock is a single lease.

use alloc::boxed::Box;

use crate::types::command::{Acquire, Claim};
use crate::types::outcome::{Grant, Outcome, PerLock};

impl Acquire {
    /// Returns the claim of a request that results in a single lease, or `None` if its leases form
    /// a group.
    pub(crate) fn single(&self) -> Option<&Claim> {
        match self.claims() {
            [claim] if self.extras.is_some() => Some(claim),
            _ => self.plain_claim(),
        }
    }

    /// Builds the outcome that reports these grants.
    pub(crate) fn granted(&self, mut grants: impl Iterator<Item = Box<Grant>>) -> Outcome {
        let needs_any_one = self.is_any() && self.any_count().is_none();
        if self.single().is_some() || needs_any_one {
            return grants.next().map_or(Outcome::Done, Outcome::granted);
        }
        Outcome::Granted(PerLock::list(grants.map(|grant| *grant).collect()))
    }
}
