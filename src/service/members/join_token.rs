//! The text format of a join token: `oarlock1-<cluster id>-<node id>-<secret>`.
//!
//! A token lets its bearer add one node to the cluster. It is displayed once, and the cluster
//! stores only the hash of its secret.

use std::fmt;
use std::str::FromStr;

use oarlock_crypto::sha256;

use crate::rpc::messages::{JoinToken, Secret};

/// Prefix, with the version of the format.
const VERSION: &str = "oarlock1";

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

impl Secret {
    /// Returns the hash that the cluster stores. With 128 random bits, neither a salt nor a slow
    /// hash function is needed.
    pub fn hash(self) -> [u8; 32] {
        sha256(self.0.to_be_bytes())
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION}-{:032x}-{}-{:032x}", self.cluster_id, self.node_id, self.secret.0)
    }
}

/// The error message for a malformed join token.
const NOT_A_TOKEN: &str = "invalid join token: expected one word that starts with `oarlock1-`, as \
                           printed by `oarlock members add`";

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let parts: Vec<&str> = text.trim().split('-').collect();
        let [VERSION, cluster_id, node_id, secret] = parts[..] else { return Err(NOT_A_TOKEN) };

        Ok(Self {
            cluster_id: parse_hex_u128(cluster_id).ok_or(NOT_A_TOKEN)?,
            node_id: node_id.parse().map_err(|_| NOT_A_TOKEN)?,
            secret: Secret(parse_hex_u128(secret).ok_or(NOT_A_TOKEN)?),
        })
    }
}

/// Parses exactly 32 hexadecimal digits.
fn parse_hex_u128(digits: &str) -> Option<u128> {
    // `from_str_radix` alone would accept a sign, or a token that was truncated when it was copied.
    if digits.len() != 32 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_round_trips_and_debug_hides_secret() {
        let token = JoinToken { cluster_id: 7 << 100, node_id: 4, secret: Secret(0xabc << 90) };
        let word = token.to_string();
        assert!(!word.contains(char::is_whitespace), "{word}");
        assert_eq!(word.parse(), Ok(token.clone()));
        assert_eq!(format!(" {word}\n").parse(), Ok(token.clone()), "copied with its line");
        let hex = format!("{:x}", token.secret.0);
        assert!(word.contains(&hex) && !format!("{token:?}").contains(&hex));
        assert_ne!(token.secret.hash()[..16], token.secret.0.to_be_bytes());
        for bad in
            ["", "oarlock1", &word[1..], &word[..word.len() - 1], &word.replace("-4-", "-x-")]
        {
            assert_eq!(bad.parse::<JoinToken>(), Err(NOT_A_TOKEN), "{bad}");
        }
    }
}
