//! Access tokens, in the format `oarkey1-<id>-<secret>`.
//!
//! The id is public: it locates the credential and appears in listings. The secret is 128 random
//! bits, and the cluster stores only its hash. With that much entropy, neither a salt nor a slow
//! hash function is needed.

use std::fmt;

use oarlock_crypto::sha256;

/// The token prefix, which includes the format version.
const VERSION: &str = "oarkey1";
pub(super) const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 32;

/// The hash of a secret.
pub type Hash = [u8; 32];

/// An access token with its secret. `Debug` does not show the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken {
    /// 16 hexadecimal digits.
    pub id: String,
    secret: u128,
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("id", &self.id).finish_non_exhaustive()
    }
}

impl AccessToken {
    /// Creates a token from two random numbers. Only the low 64 bits of `id` are used.
    pub fn new(id: u128, secret: u128) -> Self {
        let id = format!("{:016x}", id & u128::from(u64::MAX));
        Self { id, secret }
    }

    /// Returns the hash of the secret, which is what the cluster stores.
    pub fn hash(&self) -> Hash {
        sha256(self.secret.to_be_bytes())
    }

    /// Returns the token's text form. It contains the secret and should be displayed only once.
    pub fn to_text(&self) -> String {
        format!("{VERSION}-{}-{:032x}", self.id, self.secret)
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Option<Self> {
        let id_and_secret = text.trim().strip_prefix(VERSION)?.strip_prefix('-')?;
        let (id, secret) = id_and_secret.split_once('-')?;
        if !is_lowercase_hex(id, ID_DIGITS) || !is_lowercase_hex(secret, SECRET_DIGITS) {
            return None;
        }

        let secret = u128::from_str_radix(secret, 16).ok()?;
        Some(Self { id: id.to_owned(), secret })
    }
}

/// Whether `text` consists of exactly `digit_count` lowercase hexadecimal digits.
pub(super) fn is_lowercase_hex(text: &str, digit_count: usize) -> bool {
    text.len() == digit_count && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Compares two hashes in constant time.
pub fn same(left: &Hash, right: &Hash) -> bool {
    let mut differing_bits = 0;
    for (left_byte, right_byte) in left.iter().zip(right) {
        differing_bits |= left_byte ^ right_byte;
    }

    // `black_box` discourages the compiler from ending the loop at the first difference.
    std::hint::black_box(differing_bits) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_debug_hides_secret() {
        let key = AccessToken::new(7 << 40, 0xabc << 90);
        let encoded = key.to_text();
        assert_eq!(AccessToken::parse(&encoded), Some(key.clone()));
        assert_eq!(
            AccessToken::parse(&format!("{encoded}\n")),
            Some(key.clone()),
            "copied with its line"
        );
        assert!(!format!("{key:?}").contains("abc"), "{key:?}");
        for bad in
            ["", "oarkey1", &encoded[1..], &encoded[..encoded.len() - 1], &encoded.to_uppercase()]
        {
            assert_eq!(AccessToken::parse(bad), None, "{bad}");
        }
        // A join token must never pass as an access token.
        assert_eq!(AccessToken::parse(&format!("oarlock1-{}", &encoded[8..])), None);
    }

    #[test]
    fn hash_comparison_checks_every_byte() {
        let hash = AccessToken::new(1, 2).hash();
        assert!(same(&hash, &AccessToken::new(9, 2).hash()));
        for at in 0..hash.len() {
            let mut other = hash;
            other[at] ^= 1;
            assert!(!same(&hash, &other), "byte {at}");
        }
    }
}
