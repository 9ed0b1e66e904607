//! Rule C: local lease deadlines never overlap (P3).
//!
//! A client may assume that it holds a lock from the response until its local deadline. At no time
//! may these intervals overlap for incompatible grants, or add up to more permits than the limit.

use super::is_compatible;
use crate::grant_facts::GrantFacts;

/// Checks the grants of one lock.
pub(super) fn check_no_overlap(grants: &[&GrantFacts]) -> Result<(), String> {
    let is_valid = |grant: &&&GrantFacts| grant.local_deadline > grant.returned_at;
    let mut grants: Vec<&GrantFacts> = grants.iter().filter(is_valid).copied().collect();
    grants.sort_by_key(|grant| grant.returned_at);
    let mut valid: Vec<&GrantFacts> = Vec::new();
    for grant in grants {
        valid.retain(|other| other.local_deadline > grant.returned_at);
        if !is_compatible(grant.mode, valid.iter().map(|other| other.mode)) {
            let lock = &grant.lock;
            return Err(format!(
                "too many clients had a valid lease on {lock}: {valid:?}, {grant:?}"
            ));
        }
        valid.push(grant);
    }
    Ok(())
}
