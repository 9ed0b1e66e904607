//! What a request may ask for besides its locks, since level 5.

use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::feature_level::{LEVEL_OF_LONG_MINIMUMS, LEVEL_OF_TERMS};
use crate::types::ids::{LeaseId, LockName, Reason, ValidationError};
use crate::types::limits::{MIN_HOLD_MS_MAX_BELOW_LEVEL_6, PRIORITY_MAX};
use crate::types::time::{LeaseTime, MaxHold, MinHold};

/// What a request asks for besides its locks. Persisted within its leases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireOptions {
    /// After how long the grant ends, however often it is renewed.
    pub max_hold: Option<MaxHold>,
    /// How long after the grant no other client gets the lock, even if it is released before.
    pub min_hold: Option<MinHold>,
    /// A number that grows with each build of the program that is deployed. A newer build takes the
    /// place of older ones that wait, and no older one follows it.
    pub build: Option<u64>,
    /// Requests with a greater one are served first.
    pub priority: Priority,
    /// One of the locks is enough: the first of the request that is free.
    pub is_any: bool,
    /// The freezes that do not keep the client out.
    pub passes: Option<Box<FreezeBypass>>,
    /// For a freeze: names, and prefixes that end in a slash, that it does not cover.
    pub except: Vec<LockName>,
}

/// Which freezes a request passes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeBypass {
    /// The one with this lease id, which only its owner knows.
    Under(LeaseId),
    /// All of them, and the memory of newer builds, for this reason.
    All(Reason),
}

/// 0 to 9. Greater ones are served first, equal ones in the order of their arrival.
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
            return Err(ValidationError(format!("priority is 0 to {PRIORITY_MAX}, not {number}")));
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
    /// The lowest level whose builds can read these terms.
    pub(crate) fn level(&self) -> u16 {
        let is_long = self.min_hold.is_some_and(|it| it.ms() > MIN_HOLD_MS_MAX_BELOW_LEVEL_6);
        if is_long { LEVEL_OF_LONG_MINIMUMS } else { LEVEL_OF_TERMS }
    }

    /// Whether the request overrides what would keep it out, for a reason.
    pub(crate) fn overrides(&self) -> bool {
        matches!(self.passes.as_deref(), Some(FreezeBypass::All(_)))
    }

    /// When a grant that began then ends at the latest.
    pub(crate) fn latest_end(&self, granted_at: LeaseTime) -> Option<LeaseTime> {
        self.max_hold.map(|max_hold| granted_at.plus_ms(max_hold.ms()))
    }

    /// The terms of a lease that takes over from one with these, which held for so long. The
    /// minimum hold time goes on.
    pub(crate) fn inherited(&self, held_ms: u64) -> Self {
        let left = |it: MinHold| MinHold::new(it.ms().saturating_sub(held_ms)).ok();
        let min_hold = self.min_hold.and_then(left);
        let max_hold = self.max_hold.map(|it| it.inherited(held_ms));
        Self { passes: None, is_any: false, min_hold, max_hold, ..self.clone() }
    }
}
