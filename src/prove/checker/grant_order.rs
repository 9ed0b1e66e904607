//! Rule A: there is an order of grants, releases and unobserved expiries that explains all
//! responses (P1, P3).
//!
//! Fencing tokens reveal the order of the grants, so no search is needed. The check replays the
//! grants in token order. Each grant takes effect as early as possible, and each holder gives up
//! the lock as early as the history allows. If a grant could still only take effect after a client
//! had observed it, no valid order exists.
//!
//! Requests with an unknown outcome are treated as not applied. That can only make more orders
//! valid, so it causes no false alarm.

use std::time::Duration;

use super::is_compatible;
use crate::grant_facts::GrantFacts;

/// Checks that the grants of one lock can have taken effect in token order without conflicting
/// holders. Each is placed at its earliest possible time. `grants` must be sorted by token.
pub(super) fn check_grant_order(grants: &[&GrantFacts]) -> Result<(), String> {
    // Possible holders, each with the earliest time at which its lease may have ended. Sorted with
    // the earliest last.
    let mut holders: Vec<(Duration, &GrantFacts)> = Vec::new();
    // The earliest time by which all grants so far can have taken effect.
    let mut clock = Duration::ZERO;

    for grant in grants {
        // A grant cannot take effect before it was requested.
        clock = clock.max(grant.called_at);
        // Assume that each lease ends as early as it can, which leaves the most room for grants.
        holders.retain(|(earliest_end, _)| *earliest_end > clock);

        // While the grant conflicts, wait for the holder whose lease can end first.
        let mut previous_holder = None;
        while !is_compatible(grant.mode, holders.iter().map(|(_, holder)| holder.mode)) {
            let Some((earliest_end, holder)) = holders.pop() else {
                // The grant conflicts without any holder: it has more permits than the limit.
                return Err(format!("granted beyond the lock's capacity: {grant:?}"));
            };
            clock = clock.max(earliest_end);
            previous_holder = Some(holder);
        }

        // A client first observed the grant at `held_by`, before it can have taken effect.
        if clock > grant.held_by {
            return Err(format!(
                "granted before the previous holder could have ended: {grant:?}, after \
                 {previous_holder:?}"
            ));
        }

        // The lease cannot end before it is granted.
        let earliest_end = grant.earliest_end().max(clock);
        let position = holders.partition_point(|(other_end, _)| *other_end > earliest_end);
        holders.insert(position, (earliest_end, grant));
    }
    Ok(())
}

/// Checks that no lease was gone before its expiry or release, and that none was held again after
/// it was reported gone.
pub(super) fn check_lease_ends(grants: &[&GrantFacts]) -> Result<(), String> {
    for grant in grants {
        // No response reported this lease as gone.
        let Some(ended_by) = grant.ended_by else { continue };

        let may_end_from = grant.expires_from.min(grant.released_at.unwrap_or(Duration::MAX));
        if ended_by < may_end_from {
            return Err(format!("ended too early, by {ended_by:?}: {grant:?}"));
        }
        if grant.held_at > ended_by {
            return Err(format!("held after it had ended by {ended_by:?}: {grant:?}"));
        }
    }
    Ok(())
}
