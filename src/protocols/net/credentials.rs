//! Extracts a client's credentials from the request headers or its TLS certificate.

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oarlock_service::access::PresentedCredential;
use oarlock_service::rpc::error::ServiceError;

use super::protocol::Peer;

/// Returns the bearer token in the `Authorization` header or, without that header, the client
/// certificate.
pub(crate) fn credentials_of<'a>(
    headers: &'a HeaderMap,
    peer: Option<&'a Peer>,
) -> Result<PresentedCredential<'a>, ServiceError> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else { return credentials(None, peer) };

    // A duplicate or non-ASCII header becomes an empty string, which is rejected as malformed.
    let is_duplicate = values.next().is_some();
    let header = if is_duplicate { "" } else { value.to_str().unwrap_or_default() };
    credentials(Some(header), peer)
}

/// Returns the password of HTTP Basic authentication. Clients of other protocols send their access
/// token this way. The user name is ignored.
///
/// Returns `None` unless there is exactly one `Authorization` header, and it is a valid Basic one.
pub(crate) fn password_of(headers: &HeaderMap) -> Option<String> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded) = values.next()?.to_str().ok()?.split_once(' ')?;
    let is_duplicate = values.next().is_some();
    if !scheme.eq_ignore_ascii_case("basic") || is_duplicate {
        return None;
    }

    let decoded = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (_user, password) = decoded.split_once(':')?;
    Some(password.to_owned())
}

/// Selects the credential of a request. The `Authorization` header takes precedence over the
/// certificate, because it is specific to this request.
pub(crate) fn credentials<'a>(
    header: Option<&'a str>,
    peer: Option<&'a Peer>,
) -> Result<PresentedCredential<'a>, ServiceError> {
    let Some(header) = header else {
        return Ok(match peer.and_then(|peer| peer.certificate.as_deref()) {
            Some(client_name) => PresentedCredential::Certificate(client_name),
            None => PresentedCredential::Nothing,
        });
    };
    match header.split_once(' ') {
        Some((scheme, value)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(PresentedCredential::Token(value))
        }
        Some(_) | None => Err(ServiceError::Unauthenticated(
            "the Authorization header must be `Bearer` followed by one access token".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_password_is_extracted_for_any_user() {
        let password = |header: &'static str| {
            let header = [(AUTHORIZATION, axum::http::HeaderValue::from_static(header))];
            password_of(&header.into_iter().collect())
        };
        // Base64 of `ci:word:1`, `:word` and `word`.
        assert_eq!(password("Basic Y2k6d29yZDox").as_deref(), Some("word:1"));
        assert_eq!(password("basic OndvcmQ=").as_deref(), Some("word"));
        for other in ["Basic d29yZA==", "Basic ?", "Bearer Y2k6d29yZDox", "Basic"] {
            assert_eq!(password(other), None, "{other}");
        }
    }
}
