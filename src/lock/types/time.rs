//! Lease time, and the durations that clients may request.
//!
//! Lease time is the replicated clock. It advances only through timestamps in the log and never
//! moves backwards, so all nodes expire the same leases at the same log position. It counts
//! microseconds, so that rounding makes a timestamp at most one microsecond early.
//!
//! Clients specify durations in milliseconds. They are validated on construction and on
//! deserialization.

use alloc::format;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::ids::ValidationError;
use crate::types::limits;

/// A point in time on the replicated lease clock: microseconds since the cluster was created,
/// excluding outages.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LeaseTime(pub u64);

impl LeaseTime {
    /// The moment `ms` milliseconds later. Saturates instead of wrapping.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1000)))
    }

    /// Whole milliseconds from `earlier` to this moment, rounded down; zero if it is not earlier.
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Checks the bounds of a duration.
fn within<T: TryFrom<u64>>(field: &str, min: u64, max: u64, ms: u64) -> Result<T, ValidationError> {
    match T::try_from(ms) {
        Ok(value) if (min..=max).contains(&ms) => Ok(value),
        _ => Err(ValidationError(format!("{field} must be {min} to {max} milliseconds, got {ms}"))),
    }
}

macro_rules! bounded_ms {
    ($name:ident($inner:ty), $what:literal, $min:expr, $max:expr, $doc:literal) => {
        #[doc = $doc]
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(try_from = "u64", into = "u64")]
        // Each lease has several durations, so the type is as small as the longest one allows,
        // and needs no padding beside 32-bit fields.
        #[repr(Rust, packed(4))]
        pub struct $name($inner);

        impl $name {
            /// Checks the bounds; `ms` is in milliseconds.
            pub fn new(ms: u64) -> Result<Self, ValidationError> {
                within($what, $min, $max, ms).map(Self)
            }

            /// The duration in milliseconds.
            pub fn ms(self) -> u64 {
                u64::from(self.0)
            }
        }

        impl TryFrom<u64> for $name {
            type Error = ValidationError;

            fn try_from(ms: u64) -> Result<Self, ValidationError> {
                Self::new(ms)
            }
        }

        impl From<$name> for u64 {
            fn from(duration: $name) -> u64 {
                duration.ms()
            }
        }
    };
}

bounded_ms!(
    Ttl(u32),
    "ttl_ms",
    limits::TTL_MS_MIN,
    limits::TTL_MS_MAX,
    "How long a lease or session lives without a renewal."
);

/// The maximum time that an acquire may wait in the queue; zero means that it never queues.
///
/// Every acquire has a wait, so it is stored in 32 bits: milliseconds up to one hour, and whole
/// seconds beyond that. It is serialized as milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub struct Wait(u32);

impl Wait {
    /// The request is granted or rejected immediately.
    pub const NONE: Self = Self(0);

    /// Checks the bounds; `ms` is in milliseconds. The part above one hour is rounded up to
    /// seconds.
    pub fn new(ms: u64) -> Result<Self, ValidationError> {
        let ms: u64 = within("wait_ms", 0, limits::LONG_WAIT_MS_MAX, ms)?;

        let extra_seconds = ms.saturating_sub(limits::WAIT_MS_MAX).div_ceil(1000);
        let units = ms.min(limits::WAIT_MS_MAX).saturating_add(extra_seconds);
        Ok(Self(u32::try_from(units).unwrap_or(u32::MAX)))
    }

    /// The duration in milliseconds.
    pub fn ms(self) -> u64 {
        let units = u64::from(self.0);
        let extra_seconds = units.saturating_sub(limits::WAIT_MS_MAX);
        units.min(limits::WAIT_MS_MAX).saturating_add(extra_seconds.saturating_mul(1000))
    }
}

impl TryFrom<u64> for Wait {
    type Error = ValidationError;

    fn try_from(ms: u64) -> Result<Self, ValidationError> {
        Self::new(ms)
    }
}

impl From<Wait> for u64 {
    fn from(wait: Wait) -> u64 {
        wait.ms()
    }
}

impl Grace {
    /// The waiter leaves the queue as soon as its connection is gone.
    pub const NONE: Self = Self(0);
}

impl LockDelay {
    /// No lock-delay: the lock can be granted again immediately, however its lease ends.
    pub const NONE: Self = Self(0);
}

bounded_ms!(
    LockDelay(u32),
    "lock_delay_ms",
    0,
    limits::LOCK_DELAY_MS_MAX,
    "How long a lock stays unavailable after its holder expired or was force-released."
);
bounded_ms!(
    Grace(u32),
    "grace_ms",
    0,
    limits::GRACE_MS_MAX,
    "How long a disconnected waiter keeps its queue position."
);

bounded_ms!(
    HolderTtl(u64),
    "ttl_ms",
    limits::TTL_MS_MIN,
    limits::HOLDER_TTL_MS_MAX,
    "How long a named holder lives without a use of its name."
);

impl HolderTtl {
    /// The TTL of a holder whose client sets none.
    pub(crate) const DEFAULT: Self = Self(limits::HOLDER_TTL_MS_DEFAULT);
}

bounded_ms!(
    Period(u64),
    "period_ms",
    1,
    limits::PERIOD_MS_MAX,
    "The time between two ticks of a scheduled job."
);

/// The maximum hold time: a grant expires after this duration, regardless of renewals.
/// Deserialization accepts any value, because repeated edits of a lease add up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MaxHold(u64);

impl MaxHold {
    /// Marks a duration that represents a fixed end time. It is a flag bit because the stored
    /// options cannot get a new field.
    const FIXED_END: u64 = 1 << 63;

    /// Checks the bounds; `ms` is in milliseconds.
    pub fn new(ms: u64) -> Result<Self, ValidationError> {
        within("max_hold_ms", limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX, ms).map(Self)
    }

    /// The duration in milliseconds.
    pub fn ms(self) -> u64 {
        self.0 & !Self::FIXED_END
    }

    /// Returns the maximum hold time of a grant that continues for this duration from `now`,
    /// rounded up.
    pub(crate) fn after(self, granted_at: LeaseTime, now: LeaseTime) -> Self {
        let held_ms = now.0.saturating_sub(granted_at.0).div_ceil(1000);
        Self(self.ms().saturating_add(held_ms) | Self::FIXED_END)
    }

    /// The maximum hold time with which a grant ends at `end`, rounded up.
    pub(crate) fn until(granted_at: LeaseTime, end: LeaseTime) -> Self {
        Self(0).after(granted_at, end)
    }

    /// Returns the maximum hold time of the successor of a grant that was held for `held_ms`. A
    /// fixed end is preserved; a plain duration restarts.
    pub(crate) fn inherited(self, held_ms: u64) -> Self {
        if self.0 & Self::FIXED_END == 0 {
            return self;
        }
        Self(self.ms().saturating_sub(held_ms) | Self::FIXED_END)
    }
}

bounded_ms!(
    MinHold(u64),
    "min_hold_ms",
    0,
    limits::MIN_HOLD_MS_MAX,
    "How long after a grant no other client gets the lock, even if it is released before."
);
bounded_ms!(
    PayloadTtl(u64),
    "the TTL of a payload",
    1,
    limits::PAYLOAD_TTL_MS_MAX,
    "How long a lock is held with a payload. Other protocols allow shorter and longer times than
[`Ttl`]."
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_above_one_hour_is_rounded_up_to_seconds() {
        let stored = |ms| Wait::new(ms).map(Wait::ms).ok();
        for exact in [0, 1, 3_599_999, 3_600_000, 3_601_000, limits::LONG_WAIT_MS_MAX] {
            assert_eq!(stored(exact), Some(exact));
        }
        assert_eq!(stored(3_600_001), Some(3_601_000));
        assert_eq!(stored(limits::LONG_WAIT_MS_MAX + 1), None);
    }

    #[test]
    fn ms_truncates_and_saturates() {
        assert_eq!(ms(Duration::from_micros(1_999)), 1);
        assert_eq!(ms(Duration::MAX), u64::MAX);
    }
}
