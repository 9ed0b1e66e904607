//! Accounting of shared resources, so that one team's mistake does not affect other teams.
//!
//! Permissions keep teams away from each other's locks, but all teams share the nodes' connections,
//! CPU and memory. A retry loop or a leak in one team's job could use them up. [`Resource`] lists
//! everything that is shared, and each entry follows the same three rules.
//!
//! 1. **Usage is charged to the identity.** An identity is the name of a credential. All of its
//!    tokens share one [`Account`], so a rotation does not reset the usage.
//! 2. **A quota limits the identity**, if the operator has set one.
//! 3. **The largest user gives way when a resource runs out**, with or without a quota. Where the
//!    node can reclaim the resource (an idle connection, a stored build number), it evicts from the
//!    largest user. Everywhere else it applies [`is_within_share`].
//!
//! ```text
//!  resource                    counted by                       checked by
//!  per node, held              Account::hold                    Caller::charge
//!  per node, rate              Account::spend                   Caller::count_request, check_cpu
//!  replicated                  the state machine                leader/quota, before the proposal
//! ```
//!
//! A caller is anonymous only while authentication is disabled. It has no account, and may use each
//! resource up to its limit.
//!
//! - [`resource`]: the list of resources.
//! - [`account`]: one identity's usage on this node.
//! - `rate`: rate limiting and rate measurement.
//!
//! [`usage`](crate::access::usage) builds the reports for operators.

pub mod account;
mod rate;
pub mod resource;
mod retries;

use oarlock_core::query::utilization::LimitUsage;

pub use self::account::{Account, Charge, MeterReading};
pub use self::resource::Resource;

/// An identity may use this multiple of the capacity that remains free. See [`is_within_share`].
const SHARE_FACTOR: u64 = 9;

/// Whether an identity that uses `used` units of a shared resource may take `amount` more.
///
/// It may, as long as it uses at most nine times what would remain free. A single identity can
/// therefore fill 90 % of a resource, a second one 90 % of the rest, and so on. As the resource
/// fills up, the largest user is rejected first, and an identity that uses nothing can take the
/// last unit. The rule needs no knowledge of the other identities. Network switches share their
/// packet buffers in the same way (dynamic thresholds, Choudhury and Hahne, 1998).
///
/// A request that exceeds the limit itself passes this check, so that it gets the error for a full
/// resource.
pub fn is_within_share(used: u64, amount: u64, shared: LimitUsage) -> bool {
    let Some(free_after) = shared.limit.checked_sub(shared.used.saturating_add(amount)) else {
        // The caller reports a full resource instead.
        return true;
    };

    // `used` may be an upper bound, but no identity uses more than all of them together.
    let used = used.min(shared.used);
    used <= free_after.saturating_mul(SHARE_FACTOR)
}

/// Returns how many more units an identity that uses `used` units could take, one at a time.
pub(crate) fn share_left(used: u64, shared: LimitUsage) -> u64 {
    // `is_within_share` allows the nth unit if `used + n - 1 <= (free - n) * SHARE_FACTOR`. This is
    // the largest such n.
    let free = shared.limit.saturating_sub(shared.used);
    (free.saturating_mul(SHARE_FACTOR) + 1).saturating_sub(used) / (SHARE_FACTOR + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets a new identity take single units until it is rejected, and returns how many it got.
    fn fill(shared: &mut LimitUsage) -> u64 {
        let mut used = 0;
        while shared.used < shared.limit && is_within_share(used, 1, *shared) {
            used += 1;
            shared.used += 1;
        }
        used
    }

    #[test]
    fn each_runaway_identity_leaves_a_tenth_of_what_was_free() {
        let mut shared = LimitUsage::of(0, 10_000);
        let taken = [(); 5].map(|()| fill(&mut shared));
        assert_eq!(taken, [9_000, 900, 90, 9, 1]);
    }

    #[test]
    fn share_left_predicts_what_is_allowed() {
        for limit in 0..200 {
            let mut shared = LimitUsage::of(limit / 3, limit);
            assert_eq!(share_left(0, shared), fill(&mut shared), "limit {limit}");
        }
    }

    #[test]
    fn small_user_is_allowed_while_large_user_is_rejected() {
        let shared = LimitUsage::of(950, 1_000);
        assert!(!is_within_share(600, 1, shared));
        assert!(is_within_share(350, 1, shared));
    }
}
