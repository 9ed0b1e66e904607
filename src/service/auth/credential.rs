//! A credential: what proves an identity, and its rights. It is kept as a record of the cluster, so
//! that all nodes decide alike.

use std::fmt::Write as _;

use oarlock_core::time::LeaseTime;
use serde::{Deserialize, Serialize};

use crate::auth::access_token::{Hash, ID_DIGITS};
use crate::auth::permission::{Action, Permission, Scope, allow};

/// Prefix of the keys of these records.
pub const RECORDS: &str = oarlock_core::limits::CREDENTIAL_RECORDS;
/// Prefix of the ids of certificates. Ids of tokens are hexadecimal digits.
pub const CERTIFICATE: &str = "cert-";
/// Longest name of an identity, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Rights of one credential; each costs a comparison with every call.
pub const RIGHTS_MAX: usize = 32;
/// Version of the text in a record.
const VERSION: u32 = 1;

/// What proves the identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthMethod {
    /// A key whose secret has this hash.
    Token(Hash),
    /// A client certificate of the configured authority with the identity's name.
    Certificate,
}

/// Limits of one identity. They apply at each node unless the field says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quotas {
    /// Requests per second. After a second of rest as many may come at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Calls that wait for a lock at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<u32>,
    /// Streams open at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streams: Option<u32>,
    /// Locks held or waited for at once, in the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locks: Option<u32>,
    /// Sessions open at once, in the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u32>,
}

/// An identity with its proof and its rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    /// The id of the record; not a secret.
    pub id: String,
    /// The name of the identity. Several credentials may share it, for instance while one replaces
    /// another.
    pub name: String,
    pub proof: AuthMethod,
    pub rights: Vec<Permission>,
    /// When it expires, by the lease clock.
    pub expires_at: Option<LeaseTime>,
    pub quotas: Quotas,
}

/// The text of a record. Persisted: a new field needs a new version.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialRecord {
    version: u32,
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hash: Option<String>,
    rights: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_at_us: Option<u64>,
    #[serde(default)]
    quotas: Quotas,
}

/// Whether a text may be the name of an identity.
pub fn is_name(text: &str) -> bool {
    let plain = |it: u8| it.is_ascii_alphanumeric() || matches!(it, b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(plain)
}

/// Whether a text has the form of a credential's id. Any other text may be a misplaced secret, so
/// it is never logged.
pub fn is_id(text: &str) -> bool {
    let digit = |it: u8| matches!(it, b'0'..=b'9' | b'a'..=b'f');
    match text.strip_prefix(CERTIFICATE) {
        Some(name) => is_name(name),
        None => text.len() == ID_DIGITS && text.bytes().all(digit),
    }
}

impl Credential {
    /// The key of its record.
    pub fn record(&self) -> String {
        format!("{RECORDS}{}", self.id)
    }

    /// Whether it has expired at that time.
    pub fn is_expired(&self, now: LeaseTime) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Whether its rights are enough.
    pub fn may(&self, verb: Action, scope: Scope<'_>) -> bool {
        allow(&self.rights, verb, scope)
    }

    /// The text of its record.
    pub fn encode(&self) -> String {
        let hash = match &self.proof {
            AuthMethod::Token(hash) => Some(hex(hash)),
            AuthMethod::Certificate => None,
        };
        let record = CredentialRecord {
            version: VERSION,
            name: self.name.clone(),
            hash,
            rights: self.rights.iter().map(ToString::to_string).collect(),
            expires_at_us: self.expires_at.map(|at| at.0),
            quotas: self.quotas,
        };
        serde_json::to_string(&record).unwrap_or_default()
    }

    /// Reads a record; `None` if it is not one, or has another version.
    pub fn decode(key: &str, text: &[u8]) -> Option<Self> {
        let id = key.strip_prefix(RECORDS)?;
        let record: CredentialRecord = serde_json::from_slice(text).ok()?;
        let rights = record.rights.iter().map(|text| text.parse().ok()).collect::<Option<_>>()?;
        let proof = match &record.hash {
            Some(digits) => AuthMethod::Token(hash_of(digits)?),
            None => AuthMethod::Certificate,
        };
        (record.version == VERSION).then(|| Self {
            id: id.to_owned(),
            name: record.name,
            proof,
            rights,
            expires_at: record.expires_at_us.map(LeaseTime),
            quotas: record.quotas,
        })
    }
}

/// The hexadecimal digits of a hash or a number.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

/// Reads bytes from their hexadecimal digits.
pub fn bytes_of(digits: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Reads a hash from its hexadecimal digits.
pub fn hash_of(digits: &str) -> Option<Hash> {
    bytes_of(digits)?.try_into().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::auth::access_token::AccessToken;

    pub(crate) fn credential(key: &AccessToken, name: &str, rights: &[&str]) -> Credential {
        Credential {
            id: key.id.clone(),
            name: name.to_owned(),
            proof: AuthMethod::Token(key.hash()),
            rights: rights.iter().map(|text| text.parse().expect("a right")).collect(),
            expires_at: Some(LeaseTime(5)),
            quotas: Quotas { requests_per_second: Some(7), ..Quotas::default() },
        }
    }

    #[test]
    fn a_record_reads_back_and_holds_no_secret() {
        let key = AccessToken::new(1, 0xabcd << 80);
        let kept = credential(&key, "ci", &["acquire:a\"/", "admin"]);
        let text = kept.encode();
        assert!(!text.contains("abcd00"), "{text}");
        assert_eq!(Credential::decode(&kept.record(), text.as_bytes()), Some(kept.clone()));
        let certificate = Credential { proof: AuthMethod::Certificate, ..kept.clone() };
        let read = Credential::decode(&certificate.record(), certificate.encode().as_bytes());
        assert_eq!(read, Some(certificate));
        // This text never changes, because records that exist must stay readable.
        let golden = r#"{"version":1,"name":"ci","hash":"#;
        assert!(text.starts_with(golden), "{text}");
        for bad in ["", "{}", &text.replace("\"version\":1", "\"version\":2")] {
            assert_eq!(Credential::decode(&kept.record(), bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn an_id_is_not_taken_for_a_secret() {
        let key = AccessToken::new(1, 0xabcd << 80);
        for good in [&key.id, "cert-ci"] {
            assert!(is_id(good), "{good}");
        }
        let word = key.to_text();
        for bad in ["", "cert-", "cert-a b", &word, &word[25..], &key.id[1..]] {
            assert!(!is_id(bad), "{bad}");
        }
    }

    #[test]
    fn names_are_plain() {
        for good in ["ci", "team-a.deploy_2", &"n".repeat(64)] {
            assert!(is_name(good), "{good}");
        }
        for bad in ["", "a b", "a/b", "ü", &"n".repeat(65)] {
            assert!(!is_name(bad), "{bad}");
        }
    }
}
