//! Signs JWTs for tests, with keys that are generated for each run.

use std::collections::BTreeSet;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair,
    RsaPublicKeyComponents,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::identity::auth::jwt_conditions::JwtConditions;
use crate::identity::workload::keys::{PublicKey, parse_key_set};

pub(crate) const URL: &str = "https://issuer.invalid";
pub(crate) const AUDIENCE: &str = "oarlock:shop";

/// A private signing key with its key id.
pub(crate) struct TestKey {
    kid: String,
    pair: TestKeyPair,
}

enum TestKeyPair {
    Rsa(RsaKeyPair),
    Ec(EcdsaKeyPair),
}

impl TestKey {
    pub(crate) fn rsa(kid: &str) -> Self {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).expect("a key is generated");
        Self { kid: kid.to_owned(), pair: TestKeyPair::Rsa(pair) }
    }

    pub(crate) fn ec(kid: &str) -> Self {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a new key");
        Self { kid: kid.to_owned(), pair: TestKeyPair::Ec(pair) }
    }

    pub(crate) fn algorithm(&self) -> &'static str {
        match self.pair {
            TestKeyPair::Rsa(_) => "RS256",
            TestKeyPair::Ec(_) => "ES256",
        }
    }

    /// Returns the public key as an entry of a key set.
    pub(crate) fn entry(&self) -> Value {
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        match &self.pair {
            TestKeyPair::Rsa(pair) => {
                let key = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public_key());
                json!({"kid": self.kid, "kty": "RSA", "n": text(&key.n), "e": text(&key.e)})
            }
            TestKeyPair::Ec(pair) => {
                let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
                json!({"kid": self.kid, "kty": "EC", "crv": "P-256", "x": text(x), "y": text(y)})
            }
        }
    }

    pub(crate) fn sign(&self, payload: &Value) -> String {
        self.sign_with(&json!({"alg": self.algorithm(), "kid": self.kid}), payload)
    }

    pub(crate) fn sign_with(&self, header: &Value, payload: &Value) -> String {
        let message = format!("{}.{}", encode(header), encode(payload));
        let random = SystemRandom::new();
        let signature = match &self.pair {
            TestKeyPair::Rsa(pair) => {
                let mut bytes = vec![0; pair.public_modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &random, message.as_bytes(), &mut bytes)
                    .expect("the signing succeeds");
                bytes
            }
            TestKeyPair::Ec(pair) => pair
                .sign(&random, message.as_bytes())
                .expect("the signing succeeds")
                .as_ref()
                .to_vec(),
        };
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

pub(crate) fn encode(part: &Value) -> String {
    URL_SAFE_NO_PAD.encode(part.to_string())
}

pub(crate) fn key_set(keys: &[&TestKey]) -> String {
    json!({"keys": keys.iter().map(|key| key.entry()).collect::<Vec<_>>()}).to_string()
}

pub(crate) fn public_keys(keys: &[&TestKey]) -> BTreeSet<PublicKey> {
    parse_key_set(key_set(keys).as_bytes()).expect("the key set is valid")
}

/// Returns claims like those of GitHub Actions, which expire at this Unix time.
pub(crate) fn claims(expires_at_s: u64) -> Value {
    json!({
        "iss": URL, "aud": AUDIENCE, "exp": expires_at_s, "sub": "repo:acme/shop",
        "environment": "production", "run_id": "7", "run_attempt": "1",
    })
}

/// Returns conditions for the issuer `ci`.
pub(crate) fn conditions(claims: &[(&str, &str)]) -> JwtConditions {
    let owned = |(claim, pattern): &(&str, &str)| ((*claim).to_owned(), (*pattern).to_owned());
    JwtConditions {
        issuer: "ci".to_owned(),
        audience: AUDIENCE.to_owned(),
        claims: claims.iter().map(owned).collect(),
    }
}
