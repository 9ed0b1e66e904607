//! C: clients that trust their leases only as long as they may never trust in incompatible grants
//! at once, nor in more permits than the limit (P3).

use super::fits;
use crate::grant_facts::Claim;

/// Takes the claims of one lock.
pub(super) fn never_overlaps(claims: &[&Claim]) -> Result<(), String> {
    let believes = |claim: &&&Claim| claim.believed_until > claim.returned_at;
    let mut claims: Vec<&Claim> = claims.iter().filter(believes).copied().collect();
    claims.sort_by_key(|claim| claim.returned_at);
    let mut believing: Vec<&Claim> = Vec::new();
    for claim in claims {
        believing.retain(|other| other.believed_until > claim.returned_at);
        if !fits(claim.mode, believing.iter().map(|other| other.mode)) {
            let lock = &claim.lock;
            return Err(format!("too many believed to hold {lock}: {believing:?}, {claim:?}"));
        }
        believing.push(claim);
    }
    Ok(())
}
