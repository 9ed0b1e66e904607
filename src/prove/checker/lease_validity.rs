//! Rule C: local lease deadlines never overlap (P3).
//!
//! A client may assume that it holds a lock from the response until its local deadline. At no time
//! may these intervals overlap for incompatible grants, or add up to more permits than the limit.

use super::is_compatible;
use crate::grant_facts::GrantFacts;

/// Checks the grants of one lock.
pub(super) fn check_no_overlap(grants: &[&GrantFacts]) -> Result<(), String> {
    // A client never relied on a grant that arrived after its local deadline.
    let mut grants = grants.to_vec();
    grants.retain(|grant| grant.local_deadline > grant.returned_at);
    grants.sort_by_key(|grant| grant.returned_at);

    // An overlap can only start when a client receives a grant, so only those times are checked.
    let mut valid_grants: Vec<&GrantFacts> = Vec::new();
    for grant in grants {
        valid_grants.retain(|other| other.local_deadline > grant.returned_at);
        if !is_compatible(grant.mode, valid_grants.iter().map(|other| other.mode)) {
            let lock = &grant.lock;
            return Err(format!(
                "too many clients had a valid lease on {lock}: {valid_grants:?}, {grant:?}"
            ));
        }
        valid_grants.push(grant);
    }
    Ok(())
}
