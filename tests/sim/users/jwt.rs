//! The issuers of the JWTs with which CI jobs authenticate.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::trace::wall_ms;

/// The issuer of all jobs.
pub(super) const CI: Issuer<'static> = Issuer { name: "ci", host: "ci" };

/// A node accepts a JWT for this long after its `exp`.
const LEEWAY_S: u64 = 60;

/// The public key is stored in the log, so it has to be the same in every run. The private key is
/// the number 1, whose public key is the base point of P-256.
const BASE_POINT: [&str; 2] =
    ["axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY", "T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"];

/// An issuer, whose name is also the audience of its JWTs.
#[derive(Clone, Copy)]
pub(super) struct Issuer<'a> {
    pub(super) name: &'a str,
    pub(super) host: &'a str,
}

impl Issuer<'_> {
    /// Returns the body of the request that adds or replaces the issuer.
    pub(super) fn to_json(self) -> Value {
        let key = json!({"kty": "EC", "crv": "P-256", "x": BASE_POINT[0], "y": BASE_POINT[1]});
        json!({"name": self.name, "url": self.url(), "keys": {"keys": [key]}})
    }

    /// Returns the conditions of a credential that accepts its JWTs.
    pub(super) fn conditions(self) -> Value {
        json!({"issuer": self.name, "audience": self.name, "claims": {"team": "shop"}})
    }

    /// Returns the JWT of a run, which counts as expired in about `valid_s` seconds.
    pub(super) fn sign(self, run: &str, valid_s: u64) -> String {
        let payload = json!({
            "iss": self.url(),
            "aud": self.name,
            "sub": "shop",
            "team": "shop",
            "run_id": run,
            "run_attempt": "1",
            "exp": wall_ms() / 1_000 + valid_s - LEEWAY_S,
        });
        let parts = [json!({"alg": "ES256"}), payload];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature =
            key().sign(&SystemRandom::new(), message.as_bytes()).expect("the JWT is signed");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    fn url(self) -> String {
        format!("https://{}.invalid", self.host)
    }
}

fn key() -> EcdsaKeyPair {
    const UNCOMPRESSED_POINT: u8 = 4;

    let mut private = [0; 32];
    private[31] = 1;
    let mut public = vec![UNCOMPRESSED_POINT];
    for coordinate in BASE_POINT {
        public.extend(URL_SAFE_NO_PAD.decode(coordinate).expect("the text is base64"));
    }
    EcdsaKeyPair::from_private_key_and_public_key(
        &ECDSA_P256_SHA256_FIXED_SIGNING,
        &private,
        &public,
    )
    .expect("a key pair")
}
