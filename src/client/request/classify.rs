//! Separates final responses from failures that another node or a later attempt may not have.

use hyper::StatusCode;

use crate::auth::id_token::RefreshedIdToken;
use crate::client::Client;
use crate::error::{ClientError, ID_TOKEN_EXPIRED, NOT_UPGRADED, OVERLOADED, response_error};
use crate::transport::connection::{AttemptError, RawResponse};
use crate::wire::{Fate, Problem, ProblemExtensions};

impl Client {
    /// Applies [`classify`], but treats `not-upgraded` from an older cluster as final if this
    /// client does not wait for upgrades, and retries the rejection of an expired ID token. While
    /// the cluster fetches the key of the JWT, which can take longer than a short TTL, the retry
    /// uses the last accepted JWT.
    pub(crate) fn classify(&self, reply: RawResponse) -> Result<RawResponse, AttemptError> {
        let (status, body) = &reply;
        if *status == StatusCode::UNAUTHORIZED
            && let Some(id_token) = self.nodes.credentials.get().id_token
            && let Some(retry) = retry_if_expired(&id_token, body)
        {
            return Err(retry);
        }
        if *status == StatusCode::SERVICE_UNAVAILABLE && is_fetching_keys(body) {
            let credentials = &self.nodes.credentials;
            credentials.fall_back(credentials.generation());
        }
        let is_final = !self.waits_for_upgrade
            && *status == StatusCode::SERVICE_UNAVAILABLE
            && response_error(*status, body).may_be_unsupported();
        if is_final { Ok(reply) } else { classify(reply) }
    }
}

/// Passes final responses through, and converts retryable ones to errors: the node is at a limit,
/// has no leader, is shutting down or lost track of the request, or a proxy lost its upstream.
pub(crate) fn classify(reply: RawResponse) -> Result<RawResponse, AttemptError> {
    let (status, body) = reply;
    if status == StatusCode::TOO_MANY_REQUESTS {
        return Err(AttemptError::Busy((status, body)));
    }
    if !status.is_server_error() {
        return Ok((status, body));
    }
    match serde_json::from_slice::<Problem>(&body) {
        Ok(_) if !(502..=504).contains(&status.as_u16()) => Ok((status, body)),
        Ok(problem) if problem.outcome == Fate::Unknown => {
            Err(AttemptError::Ambiguous(problem.detail))
        }
        Ok(Problem { kind, detail, .. }) => Err(AttemptError::NotApplied(match kind.as_str() {
            "overloaded" => format!("{OVERLOADED}{detail}"),
            "not-upgraded" => format!("{NOT_UPGRADED}{detail}"),
            _ => detail,
        })),
        // The error came from a proxy, which may have forwarded the request.
        Err(_) => {
            Err(AttemptError::Ambiguous(format!("a proxy or gateway returned status {status}")))
        }
    }
}

/// Whether the nodes rejected the client's access token or certificate.
pub(crate) fn is_unauthenticated(reply: &Result<RawResponse, ClientError>) -> bool {
    match reply {
        Ok((status, _)) => *status == StatusCode::UNAUTHORIZED,
        Err(error) => error.is_certificate_rejected(),
    }
}

/// Requests a new ID token, and returns a retryable error, if the body of a 401 response says that
/// the ID token has expired.
///
/// A new token may arrive before the request's deadline, so a wait outlasts an outage of the issuer
/// even if the cluster does not know its request yet. Any other 401, such as that of a revoked
/// credential, is final.
fn retry_if_expired(id_token: &RefreshedIdToken, body: &[u8]) -> Option<AttemptError> {
    let Problem { detail, outcome, .. } = serde_json::from_slice(body).ok()?;
    if !has_auth_error(body, ProblemExtensions::JWT_EXPIRED, "JWT has expired") {
        return None;
    }
    id_token.refresh_early();
    let cause = id_token.error().map(|error| format!("; {error}")).unwrap_or_default();
    let reason = format!("{ID_TOKEN_EXPIRED}{detail}{cause}");
    let is_ambiguous = outcome == Fate::Unknown;
    Some(if is_ambiguous {
        AttemptError::Ambiguous(reason)
    } else {
        AttemptError::NotApplied(reason)
    })
}

/// Whether the body of a 503 response says that the cluster is fetching the key of the JWT.
fn is_fetching_keys(body: &[u8]) -> bool {
    has_auth_error(body, ProblemExtensions::JWT_KEY_PENDING, "being fetched")
}

/// Whether an error response has this `auth_error`. An older node omits the field, and has the
/// phrase in `detail` instead.
fn has_auth_error(body: &[u8], auth_error: &str, phrase: &str) -> bool {
    match serde_json::from_slice(body) {
        Ok(ProblemExtensions { auth_error: Some(reported), .. }) => reported == auth_error,
        _ => serde_json::from_slice::<Problem>(body).is_ok_and(|problem| {
            ["unauthenticated", "jwt-undecided"].contains(&problem.kind.as_str())
                && problem.detail.contains(phrase)
        }),
    }
}
