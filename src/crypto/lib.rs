//! Selects the cryptographic library, which is AWS-LC.
//!
//! TLS and hashing use one library, so that a security review or an advisory concerns a single
//! dependency. The other packages reach it only through this crate. The exception is rcgen, which
//! generates certificates and selects the same library with a Cargo feature.

use std::fmt::Write as _;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use rustls::crypto::CryptoProvider;

/// Returns the provider for every TLS configuration. It prefers the post-quantum key exchange
/// `X25519MLKEM768`, and falls back to X25519 or a NIST curve with older peers.
///
/// oarlock never installs a process-wide default provider, because the client library runs inside
/// applications that make their own choice.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the SHA-256 digest of `data`.
pub fn sha256(data: impl AsRef<[u8]>) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, data.as_ref()).as_ref());
    bytes
}

/// Returns the SHA-256 digest of `data` as 64 lower-case hex digits.
pub fn sha256_hex(data: impl AsRef<[u8]>) -> String {
    hex(&sha256(data))
}

/// Returns the SHA-1 digest of `data` as 40 lower-case hex digits. SHA-1 is not collision-resistant,
/// so use it only where a foreign protocol requires it, as Redis does for `EVALSHA`.
pub fn sha1_hex(data: impl AsRef<[u8]>) -> String {
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, data.as_ref()).as_ref())
}

/// Encodes bytes as lowercase hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    use super::*;

    /// The digests of access tokens and audit records are stored, so they must never change.
    #[test]
    fn digests_match_the_test_vectors_of_fips_180() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(sha256_hex("abc"), expected);
        assert_eq!(sha1_hex("abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }

    #[test]
    fn provider_prefers_post_quantum_key_exchange_and_supports_older_peers() {
        let groups: Vec<_> = provider().kx_groups.iter().map(|group| group.name()).collect();
        assert_eq!(groups[0], NamedGroup::X25519MLKEM768);
        assert!(groups.contains(&NamedGroup::X25519), "{groups:?}");
    }
}
