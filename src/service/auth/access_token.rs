//! The access token that proves an identity: `oarkey1-<id>-<secret>`.
//!
//! The id is public: it finds the credential and names it in lists. The secret has 128 random bits.
//! The cluster keeps only its hash, which needs neither a salt nor a slow hash function with this
//! many bits.

use std::fmt;

use sha2::{Digest, Sha256};

/// Prefix of the token, with the version of its form.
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
    /// Makes a key from two random numbers. Uses 64 bits of the first one.
    pub fn new(id: u128, secret: u128) -> Self {
        let id = format!("{:016x}", id & u128::from(u64::MAX));
        Self { id, secret }
    }

    /// The hash of the secret, which the cluster keeps.
    pub fn hash(&self) -> Hash {
        Sha256::digest(self.secret.to_be_bytes()).into()
    }

    /// The token as text. Show it only once.
    pub fn to_text(&self) -> String {
        format!("{VERSION}-{}-{:032x}", self.id, self.secret)
    }

    /// Reads a token; `None` if the text is none.
    pub fn parse(encoded: &str) -> Option<Self> {
        let rest = encoded.trim().strip_prefix(VERSION)?.strip_prefix('-')?;
        let (id, secret) = rest.split_once('-')?;
        let digits = |text: &str, count| {
            text.len() == count && text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        if !digits(id, ID_DIGITS) || !digits(secret, SECRET_DIGITS) {
            return None;
        }
        let secret = u128::from_str_radix(secret, 16).ok()?;
        Some(Self { id: id.to_owned(), secret })
    }
}

/// Compares two hashes in constant time.
pub fn same(left: &Hash, right: &Hash) -> bool {
    let differing = left.iter().zip(right).fold(0, |all, (l, r)| all | (l ^ r));
    std::hint::black_box(differing) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_one_word_that_reads_back_and_shows_no_secret() {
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
    fn hashes_are_the_same_only_in_full() {
        let hash = AccessToken::new(1, 2).hash();
        assert!(same(&hash, &AccessToken::new(9, 2).hash()));
        for at in 0..hash.len() {
            let mut other = hash;
            other[at] ^= 1;
            assert!(!same(&hash, &other), "byte {at}");
        }
    }
}
