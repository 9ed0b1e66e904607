//! Fetches the keys of an issuer through `OpenID` Connect discovery. The node supplies the HTTPS
//! client.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use oarlock_core::timing::KEY_FETCH_TIMEOUT;
use serde_json::Value;
use tokio::time::timeout;

use crate::identity::workload::issuer::{Issuer, URL_BYTES_MAX, is_https};
use crate::identity::workload::keys::{PublicKey, parse_key_set};

/// Maximum size of each document.
const DOCUMENT_BYTES_MAX: usize = 256 * 1024;

/// A request for a document of an issuer.
#[derive(Debug, Clone)]
pub struct DocumentRequest {
    /// Always an `https` URL.
    pub url: String,
    /// The CAs to trust in DER format; if empty, those of the host.
    pub authorities: Vec<Vec<u8>>,
    pub bytes_max: usize,
}

/// Returns the body of a document, without following redirects. The error is a phrase that can
/// follow the URL, such as "returned HTTP 404".
pub type HttpsGet =
    Box<dyn Fn(DocumentRequest) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// Returns the keys that an issuer publishes. The error is meant for an administrator.
pub(crate) async fn fetch_keys(
    https_get: &HttpsGet,
    issuer: &Issuer,
) -> Result<BTreeSet<PublicKey>, String> {
    let fetch = async {
        let base_url = issuer.url.trim_end_matches('/');
        let configuration_url = format!("{base_url}/.well-known/openid-configuration");
        let configuration = download(https_get, issuer, &configuration_url).await?;

        let key_set_url = key_set_url(&configuration, &issuer.url)?;
        let key_set = download(https_get, issuer, &key_set_url).await?;
        parse_key_set(&key_set)
    };

    let Ok(keys) = timeout(KEY_FETCH_TIMEOUT, fetch).await else {
        return Err(format!(
            "{} did not respond within {} s",
            issuer.url,
            KEY_FETCH_TIMEOUT.as_secs()
        ));
    };
    keys
}

/// Downloads one document, trusting the CAs of the issuer.
async fn download(https_get: &HttpsGet, issuer: &Issuer, url: &str) -> Result<Vec<u8>, String> {
    let request = DocumentRequest {
        url: url.to_owned(),
        authorities: issuer.authorities.iter().cloned().collect(),
        bytes_max: DOCUMENT_BYTES_MAX,
    };
    https_get(request).await.map_err(|reason| format!("{url} {reason}"))
}

/// Returns `jwks_uri` from the discovery document of the issuer with this URL.
fn key_set_url(configuration: &[u8], issuer_url: &str) -> Result<String, String> {
    const MALFORMED: &str = "the discovery document is not JSON with `issuer` and `jwks_uri`";

    // Invalid JSON becomes `null`, which has no fields.
    let document: Value = serde_json::from_slice(configuration).unwrap_or_default();

    // OpenID Connect Discovery requires the document to name exactly the issuer that was asked. The
    // error quotes only the start of this untrusted text.
    let stated_issuer = url_field(&document, "issuer").ok_or(MALFORMED)?;
    if stated_issuer != issuer_url {
        let excerpt = &stated_issuer[..stated_issuer.floor_char_boundary(256)];
        return Err(format!(
            "the discovery document is for the issuer {excerpt:?}; the URL must be exactly the same"
        ));
    }

    // Whoever can replace the keys in transit can sign any JWT.
    let url = url_field(&document, "jwks_uri").ok_or(MALFORMED)?;
    if !is_https(url) {
        return Err("`jwks_uri` of the discovery document is not HTTPS".to_owned());
    }
    Ok(url.to_owned())
}

/// Returns a field of the discovery document, if it is a string within the length limit of a URL.
fn url_field<'a>(document: &'a Value, field: &str) -> Option<&'a str> {
    document[field].as_str().filter(|url| url.len() <= URL_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn document_must_name_the_issuer_and_an_https_key_set() {
        let url_of = |document: Value| key_set_url(document.to_string().as_bytes(), "https://a");
        let valid = json!({"issuer": "https://a", "jwks_uri": "https://b/keys?v=1"});
        assert_eq!(url_of(valid).as_deref(), Ok("https://b/keys?v=1"));
        for (document, expected) in [
            (json!({"issuer": "https://a/", "jwks_uri": "https://b"}), "exactly the same"),
            (json!({"issuer": "https://a", "jwks_uri": "http://b"}), "not HTTPS"),
            (json!({"issuer": "https://a"}), "`jwks_uri`"),
            (json!("<html>"), "not JSON"),
        ] {
            assert!(url_of(document).is_err_and(|why| why.contains(expected)), "{expected}");
        }
    }
}
