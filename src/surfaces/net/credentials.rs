//! The credentials that a client shows, in the headers of a request or by its certificate.

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oarlock_service::access::ShownCredential;
use oarlock_service::error::ServiceError;

use super::protocol::Peer;

/// The credentials in the headers of a request, or else of its connection.
pub(crate) fn credentials_of<'a>(
    headers: &'a HeaderMap,
    peer: Option<&'a Peer>,
) -> Result<ShownCredential<'a>, ServiceError> {
    let mut headers = headers.get_all(AUTHORIZATION).iter();
    let header = headers.next().map(|header| {
        // One that cannot be read, or comes twice, is no key.
        if headers.next().is_none() { header.to_str().unwrap_or_default() } else { "" }
    });
    credentials(header, peer)
}

/// The password of `Basic`, which clients of other protocols send: it is a token, whatever the user name.
pub(crate) fn password_of(headers: &HeaderMap) -> Option<String> {
    let mut headers = headers.get_all(AUTHORIZATION).iter();
    let (scheme, word) = headers.next()?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || headers.next().is_some() {
        return None;
    }
    let pair = String::from_utf8(STANDARD.decode(word.trim()).ok()?).ok()?;
    pair.split_once(':').map(|(_user, password)| password.to_owned())
}

/// The header wins over the certificate: it was sent for this request.
pub(crate) fn credentials<'a>(
    header: Option<&'a str>,
    peer: Option<&'a Peer>,
) -> Result<ShownCredential<'a>, ServiceError> {
    let Some(header) = header else {
        let certificate = peer.and_then(|peer| peer.certificate.as_deref());
        return Ok(certificate.map_or(ShownCredential::Nothing, ShownCredential::Certificate));
    };
    match header.split_once(' ') {
        Some((scheme, word)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(ShownCredential::Key(word))
        }
        Some(_) | None => Err(ServiceError::Unauthenticated(
            "the Authorization header has to be `Bearer` and one access token".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_may_be_the_password_of_any_user() {
        let password = |header: &'static str| {
            let header = [(AUTHORIZATION, axum::http::HeaderValue::from_static(header))];
            password_of(&header.into_iter().collect())
        };
        // `ci:word:1`, `:word` and `word`.
        assert_eq!(password("Basic Y2k6d29yZDox").as_deref(), Some("word:1"));
        assert_eq!(password("basic OndvcmQ=").as_deref(), Some("word"));
        for other in ["Basic d29yZA==", "Basic ?", "Bearer Y2k6d29yZDox", "Basic"] {
            assert_eq!(password(other), None, "{other}");
        }
    }
}
