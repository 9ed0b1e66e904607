//! Optional parameters of a lock request (since level 5).

use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::ids::{LeaseId, LockName, Pipeline, Reason, ValidationError};
use crate::types::limits::PRIORITY_MAX;
use crate::types::time::{LeaseTime, MaxHold, MinHold};

/// The metadata key that tells clients of [`AcquireOptions::covers_below`]. No rule reads it.
pub const BELOW_KEY: &str = "oarlock.below";
/// The metadata key that marks a freeze which its client renews while it works. No rule reads it.
pub const RENEWED_KEY: &str = "renewed_by";

/// The optional parameters of a lock request: hold limits, build number, priority and freeze
/// handling. The leases of the request keep them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AcquireOptions {
    /// The time after which the grant expires, regardless of renewals.
    pub max_hold: Option<MaxHold>,
    /// The time after the grant during which no other client gets the lock, even if it is released
    /// earlier.
    pub min_hold: Option<MinHold>,
    /// A number that increases with each build of the deployed application. A newer build
    /// supersedes older waiting builds, and no older build is granted after it.
    pub build: Option<u64>,
    /// The pipeline that has numbered the build, since level 8. A build is compared only with those
    /// of the same pipeline, and one without a pipeline only with others that have none.
    pub pipeline: Option<Pipeline>,
    /// Requests with a higher priority are served first.
    pub priority: Priority,
    /// Makes this an any-of request, which is granted the first of its locks that is free.
    pub is_any: bool,
    /// The freezes that do not apply to the request.
    pub bypass: Option<Box<FreezeBypass>>,
    /// For a freeze: the names, and prefixes ending in a slash, that it does not cover.
    pub except: Vec<LockName>,
    /// For a freeze: its name and each exception also cover the locks below them. Since level 10.
    pub covers_below: bool,
    /// The lease is kept if it expires, as after a failure report. Since level 10, and set only by
    /// [`Operation::KeepOnLoss`](crate::command::Operation::KeepOnLoss).
    pub keeps_on_loss: bool,
    /// The time that the lease had waited when a duplicate by name restarted its wait. Only the
    /// history reads it. Since level 10, and never set in a request.
    pub earlier_wait_ms: u64,
}

/// Exempts a request from one freeze or from all freezes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeBypass {
    /// Bypasses the freeze with this lease id, which only its owner has.
    Under(LeaseId),
    /// An override with this reason: bypasses all freezes and the build order.
    All(Reason),
}

/// The queue priority of a request, from 0 to 9. Higher priorities are served first, and equal ones
/// in arrival order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "u8", into = "u8")]
pub struct Priority(u8);

impl Priority {
    /// The priority as a number.
    pub fn number(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for Priority {
    type Error = ValidationError;

    fn try_from(number: u8) -> Result<Self, ValidationError> {
        if number > PRIORITY_MAX {
            return Err(ValidationError(format!(
                "priority must be 0 to {PRIORITY_MAX}, got {number}"
            )));
        }
        Ok(Self(number))
    }
}

impl From<Priority> for u8 {
    fn from(priority: Priority) -> Self {
        priority.0
    }
}

impl AcquireOptions {
    /// Whether the request overrides all freezes and the build order.
    pub(crate) fn overrides(&self) -> bool {
        matches!(self.bypass.as_deref(), Some(FreezeBypass::All(_)))
    }

    /// Returns when a grant that started at `granted_at` reaches its maximum hold time.
    pub(crate) fn latest_end(&self, granted_at: LeaseTime) -> Option<LeaseTime> {
        self.max_hold.map(|max_hold| granted_at.plus_ms(max_hold.ms()))
    }

    /// Returns the options for the successor in a hand-over, after the lock was held for `held_ms`.
    /// The minimum hold continues rather than restarting.
    pub(crate) fn inherited(&self, held_ms: u64) -> Self {
        let min_hold = match self.min_hold {
            Some(min_hold) => MinHold::new(min_hold.ms().saturating_sub(held_ms)).ok(),
            None => None,
        };
        let max_hold = self.max_hold.map(|max_hold| max_hold.inherited(held_ms));
        Self {
            bypass: None,
            is_any: false,
            keeps_on_loss: false,
            earlier_wait_ms: 0,
            min_hold,
            max_hold,
            ..self.clone()
        }
    }
}
