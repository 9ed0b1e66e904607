//! Validates a join token against its stored invitation.

use std::fmt;

use oarlock_core::time::LeaseTime;
use oarlock_crypto::hex;

use crate::identity::auth::access_token::{Hash, same};
use crate::identity::auth::credential::hash_of;
use crate::rpc::messages::{JoinToken, JoinTokenError};

/// An invitation, stored under the id of the new member.
///
/// The persisted text has four space-separated fields: the version, the secret's hash, the expiry
/// in lease time, and the id of the instance that used the invitation or `-`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Invitation {
    pub(super) hash: Hash,
    pub(super) expires_at: LeaseTime,
    pub(super) instance_id: Option<u128>,
}

const VERSION: &str = "1";

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION} {} {} ", hex(&self.hash), self.expires_at.0)?;
        match self.instance_id {
            Some(instance_id) => write!(f, "{instance_id:032x}"),
            None => f.write_str("-"),
        }
    }
}

impl Invitation {
    /// Returns `None` if the text is malformed or has an unknown version.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let parts: Vec<&str> = std::str::from_utf8(bytes).ok()?.split(' ').collect();
        let [VERSION, hash, expires_at, instance_id] = parts[..] else { return None };

        let instance_id = match instance_id {
            "-" => None,
            digits => Some(u128::from_str_radix(digits, 16).ok()?),
        };
        let expires_at = LeaseTime(expires_at.parse().ok()?);
        Some(Self { hash: hash_of(hash)?, expires_at, instance_id })
    }
}

/// The cluster state against which a join token is validated.
pub(super) struct JoinCheck {
    pub(super) cluster_id: u128,
    pub(super) invitation: Option<Invitation>,
    /// Whether the token's node was removed permanently.
    pub(super) is_removed: bool,
    /// Whether the token's node is already a voter.
    pub(super) is_voter: bool,
    pub(super) now: LeaseTime,
}

impl JoinCheck {
    /// Validates a join token. Returns the invitation bound to this instance, which the caller must
    /// store before adding the node, or `None` if it is already bound.
    pub(super) fn accept(
        &self,
        token: &JoinToken,
        instance_id: u128,
    ) -> Result<Option<Invitation>, JoinTokenError> {
        if token.cluster_id != self.cluster_id {
            return Err(JoinTokenError::OtherCluster);
        }
        // The id of a removed member is never reused, even if its invitation is still stored.
        if self.is_removed {
            return Err(JoinTokenError::Removed);
        }

        // The stored invitation has only the hash of the token's secret.
        let invitation = self.invitation.as_ref().ok_or(JoinTokenError::Unknown)?;
        if !same(&invitation.hash, &token.secret.hash()) {
            return Err(JoinTokenError::Unknown);
        }

        // A bound invitation does not expire, because its node may have lost the response and
        // retry. It becomes invalid when the node is promoted: a voter that tries to join again has
        // lost its log and its vote.
        if let Some(bound_instance_id) = invitation.instance_id {
            if self.is_voter || bound_instance_id != instance_id {
                return Err(JoinTokenError::Used);
            }
            return Ok(None);
        }

        if self.now >= invitation.expires_at {
            return Err(JoinTokenError::Expired);
        }
        Ok(Some(Invitation { instance_id: Some(instance_id), ..invitation.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::messages::Secret;

    const TOKEN: JoinToken = JoinToken { cluster_id: 7, node_id: 4, secret: Secret(99 << 80) };

    fn check(instance_id: Option<u128>) -> JoinCheck {
        let hash = TOKEN.secret.hash();
        let invitation = Some(Invitation { hash, expires_at: LeaseTime(1_000), instance_id });
        let now = LeaseTime(999);
        JoinCheck { cluster_id: 7, invitation, is_removed: false, is_voter: false, now }
    }

    #[test]
    fn voter_cannot_rejoin_with_old_token() {
        let voter = JoinCheck { is_voter: true, ..check(Some(5)) };
        assert_eq!(voter.accept(&TOKEN, 5), Err(JoinTokenError::Used));
    }

    #[test]
    fn invitation_binds_to_one_instance() {
        let bound =
            check(None).accept(&TOKEN, 5).expect("the token is valid").expect("a new binding");
        assert_eq!(bound.instance_id, Some(5));
        assert_eq!(bound.hash, TOKEN.secret.hash());
        assert_eq!(check(Some(5)).accept(&TOKEN, 5), Ok(None), "a repeat by the same");
        assert_eq!(
            check(Some(5)).accept(&TOKEN, 6),
            Err(JoinTokenError::Used),
            "another node used the token"
        );
    }

    #[test]
    fn invitation_expires_unless_used() {
        let late = |instance_id| JoinCheck { now: LeaseTime(1_000), ..check(instance_id) };
        assert_eq!(late(None).accept(&TOKEN, 5), Err(JoinTokenError::Expired));
        assert_eq!(late(Some(5)).accept(&TOKEN, 5), Ok(None), "a retry is accepted");
        assert_eq!(late(Some(5)).accept(&TOKEN, 6), Err(JoinTokenError::Used));
    }

    #[test]
    fn token_with_wrong_cluster_or_secret_is_rejected() {
        let foreign = JoinToken { cluster_id: 8, ..TOKEN };
        assert_eq!(check(None).accept(&foreign, 5), Err(JoinTokenError::OtherCluster));
        for bit in 0..128 {
            let guess = JoinToken { secret: Secret(TOKEN.secret.0 ^ (1 << bit)), ..TOKEN };
            assert_eq!(check(None).accept(&guess, 5), Err(JoinTokenError::Unknown));
            assert_eq!(
                check(Some(5)).accept(&guess, 5),
                Err(JoinTokenError::Unknown),
                "a wrong token stays unknown"
            );
        }
        let nobody = JoinCheck { invitation: None, ..check(None) };
        assert_eq!(nobody.accept(&TOKEN, 5), Err(JoinTokenError::Unknown));
        let removed = JoinCheck { is_removed: true, ..check(Some(5)) };
        assert_eq!(removed.accept(&TOKEN, 5), Err(JoinTokenError::Removed));
    }

    #[test]
    fn invitation_format_is_stable() {
        let hash = std::array::from_fn(|at| u8::try_from(at).expect("the number fits"));
        let open = Invitation { hash, expires_at: LeaseTime(12), instance_id: None };
        let used = Invitation { instance_id: Some(1 << 100), ..open.clone() };
        let digits = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
        assert_eq!(open.to_string(), format!("1 {digits} 12 -"));
        assert_eq!(used.to_string(), format!("1 {digits} 12 00000010000000000000000000000000"));
        for invitation in [open, used] {
            assert_eq!(Invitation::parse(invitation.to_string().as_bytes()), Some(invitation));
        }
        for bad in ["", "2 00 1 -", &format!("1 {digits} x -"), &format!("1 {digits}0 1 -")] {
            assert_eq!(Invitation::parse(bad.as_bytes()), None, "{bad}");
        }
    }
}
