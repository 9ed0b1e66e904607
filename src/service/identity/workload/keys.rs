//! Parses the public keys of an issuer from a JSON Web Key Set (RFC 7517).

use std::collections::BTreeSet;

use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of keys per issuer, including retired ones.
pub const KEYS_MAX: usize = 64;
/// Maximum length of a key id, in bytes.
const KEY_ID_BYTES_MAX: usize = 512;
/// The sizes of an RSA modulus that AWS-LC accepts, 2,048 to 8,192 bits, in bytes.
const MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1_024;
/// Maximum size of an RSA exponent, in bytes.
const EXPONENT_BYTES_MAX: usize = 8;
/// Length of an uncompressed point on the P-256 curve.
const POINT_BYTES: usize = 65;

/// A public key with which an issuer signs JWTs. Persisted as JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey {
    /// The id by which a JWT refers to the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kid: Option<String>,
    #[serde(flatten)]
    parameters: KeyParameters,
}

/// The numbers that define a key, in base64url.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kty")]
enum KeyParameters {
    #[serde(rename = "RSA")]
    Rsa { n: String, e: String },
    /// Always on the curve P-256.
    #[serde(rename = "EC")]
    Ec { x: String, y: String },
}

impl PublicKey {
    /// The only algorithm that the key verifies. It follows from the type of the key, and never
    /// from the JWT, which could otherwise have the public key used as an HMAC secret.
    pub(super) fn algorithm(&self) -> Algorithm {
        match self.parameters {
            KeyParameters::Rsa { .. } => Algorithm::RS256,
            KeyParameters::Ec { .. } => Algorithm::ES256,
        }
    }

    /// Returns `None` if the key is malformed, or has an unsupported size.
    pub(super) fn decoding_key(&self) -> Option<DecodingKey> {
        let key = match &self.parameters {
            KeyParameters::Rsa { n, e } => DecodingKey::from_rsa_components(n, e).ok()?,
            KeyParameters::Ec { x, y } => DecodingKey::from_ec_components(x, y).ok()?,
        };

        match key.kind() {
            DecodingKeyKind::SecretOrDer(point) if point.len() == POINT_BYTES => Some(key),
            DecodingKeyKind::SecretOrDer(_) => None,
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let modulus = without_leading_zeros(n);
                let exponent = without_leading_zeros(e);
                if !MODULUS_BYTES.contains(&modulus.len()) || exponent.len() > EXPONENT_BYTES_MAX {
                    return None;
                }
                Some(DecodingKey::from_rsa_raw_components(modulus, exponent))
            }
        }
    }

    /// Whether two entries describe the same key, whatever their key ids and encodings are.
    pub(super) fn has_same_material(&self, other: &Self) -> bool {
        // Decoding normalizes the numbers. A malformed key equals no other.
        let Some(key) = self.decoding_key() else { return false };
        let Some(other_key) = other.decoding_key() else { return false };

        match (key.kind(), other_key.kind()) {
            (DecodingKeyKind::SecretOrDer(point), DecodingKeyKind::SecretOrDer(other_point)) => {
                point == other_point
            }
            (
                DecodingKeyKind::RsaModulusExponent { n, e },
                DecodingKeyKind::RsaModulusExponent { n: other_n, e: other_e },
            ) => n == other_n && e == other_e,
            _ => false,
        }
    }

    /// Returns the key as an entry of a key set.
    pub fn to_entry(&self) -> Value {
        let mut entry = serde_json::json!(self);
        if matches!(self.parameters, KeyParameters::Ec { .. }) {
            entry["crv"] = "P-256".into();
        }
        entry
    }

    /// Returns `None` unless the entry of a key set is a valid key for RS256 or ES256 signatures.
    fn from_entry(entry: &Value) -> Option<Self> {
        let key = Self::deserialize(entry).ok()?;

        // `alg` and `use` are optional, but an entry may reserve the key for something else.
        let has_supported_algorithm = match key.parameters {
            KeyParameters::Rsa { .. } => is_absent_or(entry, "alg", "RS256"),
            KeyParameters::Ec { .. } => {
                is_absent_or(entry, "alg", "ES256") && entry["crv"] == "P-256"
            }
        };
        if !has_supported_algorithm || !is_absent_or(entry, "use", "sig") {
            return None;
        }

        // The key must fit into a record, and be able to verify a signature.
        let has_long_id = key.kid.as_ref().is_some_and(|id| id.len() > KEY_ID_BYTES_MAX);
        if has_long_id || key.decoding_key().is_none() {
            return None;
        }
        Some(key)
    }
}

/// Whether an entry of a key set either lacks a field or has the expected value in it.
fn is_absent_or(entry: &Value, field: &str, expected: &str) -> bool {
    entry.get(field).is_none_or(|value| value == expected)
}

/// Strips the leading zeros of a big-endian number. Some issuers start a number with a zero, as DER
/// does, and AWS-LC rejects that.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zero_count = number.iter().take_while(|byte| **byte == 0).count();
    &number[zero_count..]
}

/// Returns the signing keys of a key set. Keys for other algorithms or purposes are skipped,
/// because issuers publish them in the same set. The error never quotes the input.
pub fn parse_key_set(json: &[u8]) -> Result<BTreeSet<PublicKey>, String> {
    let key_set: Value = serde_json::from_slice(json)
        .map_err(|error| format!("the key set is not valid JSON: {error}"))?;
    let Some(entries) = key_set["keys"].as_array() else {
        return Err("the key set has no list `keys`; expected a JSON Web Key Set, such as the \
                    output of `kubectl get --raw /openid/v1/jwks`"
            .to_owned());
    };

    // `d` is the private part of both RSA and EC keys.
    if entries.iter().any(|entry| entry.get("d").is_some()) {
        return Err("the key set contains a private key; use only the public keys".to_owned());
    }

    let keys: BTreeSet<_> = entries.iter().filter_map(PublicKey::from_entry).collect();
    if keys.is_empty() {
        return Err("the key set has no usable key; oarlock supports RS256 with 2,048 to 8,192 \
                    bits, and ES256"
            .to_owned());
    }
    if keys.len() > KEYS_MAX {
        return Err(format!("the key set has {} keys; the limit is {KEYS_MAX}", keys.len()));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::issuer::TestKey;

    fn count(entries: &[Value]) -> Result<usize, String> {
        parse_key_set(json!({ "keys": entries }).to_string().as_bytes()).map(|keys| keys.len())
    }

    fn with(mut entry: Value, field: &str, value: Value) -> Value {
        entry[field] = value;
        entry
    }

    #[test]
    fn keys_for_other_purposes_are_skipped() {
        let rsa = TestKey::rsa("a").entry();
        let ec = TestKey::ec("b").entry();
        let others = [
            with(rsa.clone(), "use", json!("enc")),
            with(rsa.clone(), "alg", json!("PS256")),
            with(rsa.clone(), "n", json!("AQAB")),
            with(ec.clone(), "crv", json!("P-384")),
            with(ec.clone(), "x", json!("!")),
            json!({"kty": "oct", "k": "c2VjcmV0"}),
            json!(7),
        ];
        assert!(
            count(&others).expect_err("an empty key set is rejected").contains("no usable key")
        );
        let with_chain = with(rsa, "x5c", json!(["A".repeat(5_000)]));
        assert_eq!(count(&[&others[..], &[with_chain, ec]].concat()), Ok(2));
    }

    #[test]
    fn private_key_is_rejected() {
        let entry = with(TestKey::ec("a").entry(), "d", json!("c2VjcmV0"));
        assert!(count(&[entry]).expect_err("a secret key is rejected").contains("private key"));
    }

    #[test]
    fn number_of_keys_is_limited() {
        let entry = TestKey::ec("a").entry();
        let numbered = |at: usize| with(entry.clone(), "kid", json!(at.to_string()));
        let entries: Vec<Value> = (0..=KEYS_MAX).map(numbered).collect();
        assert_eq!(count(&entries[1..]), Ok(KEYS_MAX));
        assert!(count(&entries).expect_err("too many keys are rejected").contains("limit"));
    }
}
