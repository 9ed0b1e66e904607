//! A: an order of grants, releases and unseen expiries exists that explains all replies (P1, P3).
//!
//! Tokens give the order of the grants, so no search is needed. In that order, each grant takes
//! effect as early as it can, and each holder leaves as early as it may. If a grant would still
//! take effect only after a client saw it, no order explains the history. Requests with an unknown
//! outcome are treated as not executed, which only allows more orders.

use std::time::Duration;

use super::fits;
use crate::grant_facts::Claim;

/// Takes the grants of one lock in token order.
pub(super) fn follow_each_other(claims: &[&Claim]) -> Result<(), String> {
    // Possible holders, each with the earliest moment at which it may have left.
    let mut holders: Vec<(Duration, &Claim)> = Vec::new();
    let mut clock = Duration::ZERO;
    for claim in claims {
        clock = clock.max(claim.called_at);
        holders.retain(|(leaves_from, _)| *leaves_from > clock);
        let mut last = None;
        while !fits(claim.mode, holders.iter().map(|(_, holder)| holder.mode)) {
            // The holder that may leave first makes room, and the clock moves on to that moment.
            let next = holders.pop();
            clock = next.map_or(clock, |(leaves_from, _)| clock.max(leaves_from));
            last = next.or(last);
            if next.is_none() {
                return Err(format!("granted beyond what there is: {claim:?}"));
            }
        }
        if clock > claim.held_by {
            let last = last.map(|(_, holder)| holder);
            return Err(format!("granted before its time: {claim:?}, after {last:?}"));
        }
        let leaves_from = claim.leaves_from().max(clock);
        let at = holders.partition_point(|(other, _)| *other > leaves_from);
        holders.insert(at, (leaves_from, claim));
    }
    Ok(())
}

/// Checks that no lease ends early, and that none is held after its end.
pub(super) fn end_once_and_in_time(claims: &[&Claim]) -> Result<(), String> {
    for claim in claims {
        let Some(ended_by) = claim.ended_by else { continue };
        let may_end = claim.expires_from.min(claim.released_at.unwrap_or(Duration::MAX));
        if ended_by < may_end {
            return Err(format!("ended before its time, by {ended_by:?}: {claim:?}"));
        }
        if claim.held_at > ended_by {
            return Err(format!("held after it had ended by {ended_by:?}: {claim:?}"));
        }
    }
    Ok(())
}
