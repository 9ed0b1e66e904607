//! An issuer of JWTs with its signing keys, and the system records that store them.
//!
//! A record holds at most 4 KiB, so each key and each CA certificate has a record of its own:
//!
//! ```text
//!  keep/issuer/NAME           the URL, and the result of the latest fetch
//!  keep/issuer/NAME/key/HASH  a public key
//!  keep/issuer/NAME/ca/HASH   a CA certificate for the fetch
//! ```

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use oarlock_crypto::{hex, sha256};
use serde::{Deserialize, Serialize};

use crate::identity::workload::CONTINUATION_MS;
use crate::identity::workload::keys::{KEYS_MAX, PublicKey};

/// Key prefix of all records of issuers. Like all records under `keep/`, they survive a restore.
pub(crate) const RECORDS: &str = "keep/issuer/";
/// Maximum length of the URL of an issuer, in bytes.
pub const URL_BYTES_MAX: usize = 1_024;

/// A service that signs JWTs for workloads, such as GitHub Actions or a Kubernetes API server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Issuer {
    /// The `iss` claim of its JWTs.
    pub url: String,
    /// `None` if an administrator supplies the keys.
    pub discovery: Option<Discovery>,
    /// The entries of the key set. For an entry that the issuer no longer publishes, the value is
    /// the wall-clock time at which it was retired. `Issuer::retired_at_ms` has that time for a
    /// key.
    pub keys: BTreeMap<PublicKey, Option<u64>>,
    /// The CAs of the issuer's HTTPS server in DER format. If empty, those of the host apply.
    pub authorities: BTreeSet<Vec<u8>>,
}

/// The state of an issuer whose keys the leader fetches. Persisted as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discovery {
    /// The wall-clock time of the last successful fetch.
    pub fetched_at_ms: u64,
    /// The reason why the latest fetch failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The persisted JSON form of an issuer without its keys and CAs, since level 7.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IssuerRecord {
    url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    discovery: Option<Discovery>,
}

/// The persisted JSON form of one key, since level 7.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyRecord {
    key: PublicKey,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retired_at_ms: Option<u64>,
}

impl Issuer {
    /// Replaces the published keys. Any other key is retired: for [`CONTINUATION_MS`], its JWTs can
    /// still continue what they have started, but cannot start anything new.
    pub(crate) fn publish(&mut self, published: BTreeSet<PublicKey>, now_ms: u64) {
        let mut retired: Vec<(u64, PublicKey)> = Vec::new();
        for (key, retired_at_ms) in std::mem::take(&mut self.keys) {
            if published.contains(&key) {
                continue;
            }

            // A key that was retired earlier keeps its time, so that it is eventually dropped.
            let retired_at_ms = retired_at_ms.unwrap_or(now_ms);
            if now_ms.saturating_sub(retired_at_ms) < CONTINUATION_MS {
                retired.push((retired_at_ms, key));
            }
        }

        // The most recently retired keys get the capacity that the published ones leave.
        retired.sort();
        let retired_max = KEYS_MAX.saturating_sub(published.len());
        for (retired_at_ms, key) in retired.into_iter().rev().take(retired_max) {
            self.keys.insert(key, Some(retired_at_ms));
        }
        for key in published {
            self.keys.insert(key, None);
        }
    }

    /// Returns the time at which the issuer stopped publishing a key, or `None` if it still does.
    ///
    /// One key can have multiple entries, for example after the issuer has changed its key id. The
    /// former entry stays, because JWTs in use refer to it, but only the last entry retires the
    /// key.
    pub(super) fn retired_at_ms(&self, key: &PublicKey) -> Option<u64> {
        // If this entry is published, so is the key, and the other entries need not be compared.
        let mut latest_ms = self.keys.get(key).copied().flatten()?;

        for (entry, retired_at_ms) in &self.keys {
            if !entry.has_same_material(key) {
                continue;
            }
            let Some(retired_at_ms) = retired_at_ms else {
                // The key is still published under another entry.
                return None;
            };
            latest_ms = latest_ms.max(*retired_at_ms);
        }
        Some(latest_ms)
    }

    /// Returns the wall-clock time of the last successful fetch, if the issuer uses discovery.
    pub(crate) fn fetched_at_ms(&self) -> Option<u64> {
        self.discovery.as_ref().map(|discovery| discovery.fetched_at_ms)
    }

    /// Returns the reason why the latest fetch failed, if it did.
    pub(crate) fn fetch_error(&self) -> Option<&str> {
        self.discovery.as_ref()?.error.as_deref()
    }

    /// Iterates over the keys that the issuer currently publishes.
    pub fn published_keys(&self) -> impl Iterator<Item = &PublicKey> {
        self.keys.iter().filter(|(_, retired_at_ms)| retired_at_ms.is_none()).map(|(key, _)| key)
    }

    /// Returns the values of the issuer's records by key.
    pub(crate) fn records(&self, name: &str) -> BTreeMap<String, String> {
        let mut records = BTreeMap::new();
        for (key, retired_at_ms) in &self.keys {
            // The hash omits the time, so that retiring a key overwrites its record.
            let record = KeyRecord { key: key.clone(), retired_at_ms: *retired_at_ms };
            records.insert(key_of_part(name, "key", json(key).as_bytes()), json(&record));
        }
        for certificate in &self.authorities {
            records.insert(key_of_part(name, "ca", certificate), STANDARD.encode(certificate));
        }

        let main = IssuerRecord { url: self.url.clone(), discovery: self.discovery.clone() };
        records.insert(key_of(name), json(&main));
        records
    }

    /// Adds the key or CA certificate in a record. A malformed or unknown record is ignored.
    fn read_part(&mut self, kind: &str, value: &[u8]) {
        if kind == "key"
            && let Ok(KeyRecord { key, retired_at_ms }) = serde_json::from_slice(value)
        {
            self.keys.insert(key, retired_at_ms);
        } else if kind == "ca"
            && let Ok(certificate) = STANDARD.decode(value)
        {
            self.authorities.insert(certificate);
        }
    }
}

/// Builds all issuers from their records, which must be ordered by key. Parts without a main record
/// belong to an unfinished change, and are ignored.
pub(crate) fn read_all<'a>(
    records: impl Iterator<Item = (&'a str, &'a [u8])>,
) -> BTreeMap<String, Issuer> {
    let mut issuers: BTreeMap<String, Issuer> = BTreeMap::new();
    for (key, value) in records {
        let mut segments = key.strip_prefix(RECORDS).unwrap_or_default().split('/');
        let name = segments.next().unwrap_or_default();

        // The main record, `NAME`, sorts before its parts, `NAME/KIND/HASH`.
        if let Some(kind) = segments.next() {
            if let Some(issuer) = issuers.get_mut(name) {
                issuer.read_part(kind, value);
            }
        } else if let Ok(IssuerRecord { url, discovery }) = serde_json::from_slice(value) {
            issuers.insert(name.to_owned(), Issuer { url, discovery, ..Issuer::default() });
        }
    }
    issuers
}

/// Returns the key of an issuer's main record.
pub(crate) fn key_of(name: &str) -> String {
    format!("{RECORDS}{name}")
}

/// Returns the key of the record for a public key or CA certificate with this content.
fn key_of_part(name: &str, kind: &str, content: &[u8]) -> String {
    format!("{}/{kind}/{}", key_of(name), hex(&sha256(content)[..16]))
}

/// Checks the URL of an issuer. Without discovery it is only compared with `iss`, so any word will
/// do.
pub fn validate_url(url: &str, uses_discovery: bool) -> Result<(), String> {
    let is_word = url.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_word || !(1..=URL_BYTES_MAX).contains(&url.len()) {
        return Err(format!("`url` must be 1 to {URL_BYTES_MAX} ASCII characters without spaces"));
    }

    // Discovery appends a path to the URL, which a query or fragment would swallow.
    if uses_discovery && (!is_https(url) || url.contains(['?', '#'])) {
        return Err("`url` must start with https://, and have no user name, query or fragment; \
                    for an issuer without HTTPS discovery, supply its keys"
            .to_owned());
    }
    Ok(())
}

/// Whether a node may fetch this URL: it uses HTTPS, and contains no credentials.
pub(crate) fn is_https(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };

    let has_host = uri.host().is_some_and(|host| !host.is_empty());
    let has_user = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
    uri.scheme_str() == Some("https") && has_host && !has_user
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use oarlock_core::limits::KEPT_RECORDS;

    use super::*;
    use crate::tests::issuer::{TestKey, public_keys};

    #[test]
    fn records_have_fixed_format_and_survive_restore() {
        let key = r#"{"key":{"kid":"k","kty":"EC","x":"AA","y":"AQ"},"retired_at_ms":5}"#;
        let main = r#"{"url":"https://a","discovery":{"fetched_at_ms":7,"error":"down"}}"#;
        let records = [
            ("keep/issuer/a", main),
            ("keep/issuer/a-b/key/1", key),
            ("keep/issuer/a/ca/1", "AQI="),
            ("keep/issuer/a/key/1", key),
        ];
        let issuers = read_all(records.iter().map(|(key, value)| (*key, value.as_bytes())));
        assert_eq!(issuers.keys().collect::<Vec<_>>(), ["a"]);
        let written = issuers["a"].records("a");
        assert_eq!(written.values().collect::<Vec<_>>(), [main, "AQI=", key]);
        assert!(written.keys().all(|key| key.starts_with(KEPT_RECORDS)));
    }

    #[test]
    fn unpublished_key_is_retired_and_later_dropped() {
        let old = TestKey::ec("old");
        let new = TestKey::ec("new");
        let mut issuer = Issuer::default();
        let mut publish = |key, now_ms| {
            issuer.publish(public_keys(&[key]), now_ms);
            issuer.keys.values().copied().collect::<Vec<_>>()
        };
        assert_eq!(publish(&old, 1), [None]);
        assert_eq!(publish(&new, 2), [None, Some(2)]);
        assert_eq!(publish(&new, CONTINUATION_MS + 1), [None, Some(2)]);
        assert_eq!(publish(&new, CONTINUATION_MS + 2), [None]);
    }

    #[test]
    fn discovery_needs_plain_https_url() {
        for good in ["https://a.example", "https://a.example:8443/tenant/", "https://[::1]:6443"] {
            assert_eq!(validate_url(good, true), Ok(()), "{good}");
        }
        for bad in
            ["", "a.example", "http://a", "https://", "https://u:p@a", "https://a?b", "https://a b"]
        {
            assert!(validate_url(bad, true).is_err(), "{bad}");
        }
        assert_eq!(validate_url("kubernetes/serviceaccount", false), Ok(()));
    }
}
