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

/// Checks the grants of one lock, which must be sorted by token.
pub(super) fn check_grant_order(grants: &[&GrantFacts]) -> Result<(), String> {
    // Possible holders, each with the earliest time at which its lease may have ended. Sorted with
    // the earliest last.
    let mut holders: Vec<(Duration, &GrantFacts)> = Vec::new();
    let mut clock = Duration::ZERO;
    for grant in grants {
        clock = clock.max(grant.called_at);
        holders.retain(|(earliest_end, _)| *earliest_end > clock);
        let mut last = None;
        while !is_compatible(grant.mode, holders.iter().map(|(_, holder)| holder.mode)) {
            // Remove the holder that can finish first, and advance the clock to that time.
            let next = holders.pop();
            clock = next.map_or(clock, |(earliest_end, _)| clock.max(earliest_end));
            last = next.or(last);
            if next.is_none() {
                return Err(format!("granted beyond the lock's capacity: {grant:?}"));
            }
        }
        if clock > grant.held_by {
            let last = last.map(|(_, holder)| holder);
            return Err(format!(
                "granted before the previous holder could have ended: {grant:?}, after {last:?}"
            ));
        }
        let earliest_end = grant.earliest_end().max(clock);
        let at = holders.partition_point(|(other, _)| *other > earliest_end);
        holders.insert(at, (earliest_end, grant));
    }
    Ok(())
}

/// Checks that no lease was gone before its expiry or release, and that none was held again after
/// it was reported gone.
pub(super) fn check_lease_ends(grants: &[&GrantFacts]) -> Result<(), String> {
    for grant in grants {
        let Some(ended_by) = grant.ended_by else { continue };
        let may_exit = grant.expires_from.min(grant.released_at.unwrap_or(Duration::MAX));
        if ended_by < may_exit {
            return Err(format!("ended too early, by {ended_by:?}: {grant:?}"));
        }
        if grant.held_at > ended_by {
            return Err(format!("held after it had ended by {ended_by:?}: {grant:?}"));
        }
    }
    Ok(())
}
