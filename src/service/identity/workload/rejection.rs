//! What a client and the audit log are told about a JWT that a node does not accept.
//!
//! Most rejections are final, but a client can recover from two. The HTTP API reports those in the
//! field `auth_error`.

/// The start of every message about a JWT that has expired, or whose key is retired.
pub(crate) const JWT_EXPIRED: &str = "the JWT has expired";
/// The start of every message about a JWT whose key the next fetch may bring.
pub(crate) const KEY_PENDING: &str =
    "the JWT is signed with an unknown key, and the keys of its issuer are being fetched";

/// The way in which a client can recover from the rejection of its JWT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// Request a new JWT from the issuer.
    NewJwt,
    /// Retry, and meanwhile present the last JWT that the cluster has accepted.
    AwaitKey,
}
