//! What a client and the audit log are told about a JWT that a node does not accept.
//!
//! Most rejections are final, but a client can recover from two. The HTTP API reports those in the
//! field `auth_error`. Released clients instead search the message for one of two phrases, so these
//! must stay as they are, and must not appear in the message of a final rejection.

/// The start of every message about a JWT that has expired, or whose key is retired.
pub(crate) const JWT_EXPIRED: &str = "the JWT has expired";
/// The start of every message about a JWT whose key the next fetch may bring.
pub(crate) const KEY_PENDING: &str =
    "the JWT is signed with an unknown key, and the keys of its issuer are being fetched";
/// The parts of these messages that released clients search for.
const PHRASES: [&str; 2] = ["JWT has expired", "being fetched"];

/// The way in which a client can recover from the rejection of its JWT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// Request a new JWT from the issuer.
    NewJwt,
    /// Retry, and meanwhile present the last JWT that the cluster has accepted.
    AwaitKey,
}

/// Escapes the spaces of the two phrases in a JSON text, which keeps its value. A released client
/// would otherwise mistake a final rejection that quotes such a claim for a recoverable one.
pub(crate) fn escape_phrases(json: &str) -> String {
    let mut escaped = json.to_owned();
    for phrase in PHRASES {
        escaped = escaped.replace(phrase, &phrase.replace(' ', "\\u0020"));
    }
    escaped
}
