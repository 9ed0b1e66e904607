//! Separates final responses from failures that another node or a later attempt may not have.

use hyper::StatusCode;

use crate::auth::id_token::RefreshedIdToken;
use crate::cause::{Cause, Reason};
use crate::client::Client;
use crate::error::{ClientError, response_error};
use crate::transport::connection::{AttemptError, RawResponse, gateway_error};
use crate::wire::{Fate, Problem};

impl Client {
    /// Decides whether a response is final (`Ok`) or a failed attempt that may be retried (`Err`).
    /// This adds the cases that depend on the client to the free function [`classify`].
    pub(crate) fn classify(&self, response: RawResponse) -> Result<RawResponse, AttemptError> {
        self.nodes.quorum_hint.record_response(&response);
        let (status, body) = &response;
        let credentials = &self.nodes.credentials;

        // A 401 is normally final. But a client that fetches its own ID tokens (short-lived JWTs)
        // can expect a new one before the deadline, so it retries if its token has expired.
        if *status == StatusCode::UNAUTHORIZED
            && let Some(id_token) = credentials.get().id_token
            && let Some(retryable_error) = retry_if_expired(&id_token, body)
        {
            return Err(retryable_error);
        }

        // The cluster does not know the signing key of this JWT yet. Fetching it can take longer than
        // a short TTL, so the retry uses the last JWT that the cluster accepted.
        if *status == StatusCode::SERVICE_UNAVAILABLE && is_fetching_keys(body) {
            credentials.fall_back(credentials.generation());
        }

        classify(response)
    }
}

/// Passes final responses through, and converts retryable ones to errors: the node is at a limit,
/// has no leader, is shutting down or lost track of the request, or a proxy lost its upstream.
pub(crate) fn classify(response: RawResponse) -> Result<RawResponse, AttemptError> {
    let (status, body) = response;

    // Whether a 429 is final depends on the other attempts, so the retry loop decides.
    if status == StatusCode::TOO_MANY_REQUESTS {
        return Err(AttemptError::Busy((status, body)));
    }
    if !status.is_server_error() {
        return Ok((status, body));
    }

    // A body that is not a problem came from a proxy, which may have forwarded the request.
    let Ok(problem) = serde_json::from_slice::<Problem>(&body) else {
        return Err(gateway_error(status));
    };

    // Other server errors, such as 501 for a missing feature, are not temporary.
    let is_temporary = (502..=504).contains(&status.as_u16());
    if !is_temporary {
        return Ok((status, body));
    }
    if problem.outcome == Fate::Unknown {
        return Err(AttemptError::Ambiguous(unavailable(&problem)));
    }
    Err(AttemptError::NotApplied(unavailable(&problem)))
}

/// Says why a node cannot serve a request now.
pub(crate) fn unavailable(problem: &Problem) -> Reason {
    let (cause, label) = match problem.kind.as_str() {
        "overloaded" => (Cause::Overloaded, "overloaded, retry later: "),
        "not-upgraded" => (Cause::NotUpgraded, "rejected until all nodes are upgraded: "),
        _ if problem.starting => (Cause::Starting, "still starting: "),
        _ => (Cause::Unavailable, ""),
    };
    Reason::new(cause, &problem.detail).reword(|detail| format!("{label}{detail}"))
}

/// Passes a successful response through, and converts any other to its error.
pub(crate) fn into_success((status, body): RawResponse) -> Result<RawResponse, ClientError> {
    if status.is_success() { Ok((status, body)) } else { Err(response_error(status, &body)) }
}

/// Whether the state machine has rejected an acquire. It records such a rejection if the request has
/// a wait of 1 ms, but not a 401 or the 429 of a quota.
pub(crate) fn is_decision(Problem { kind, status, outcome, .. }: &Problem) -> bool {
    let is_full = kind.ends_with("-full") && kind != "answers-full";
    *outcome != Fate::Unknown && (is_full || matches!(status, 409 | 410 | 412))
}

/// Requests a new ID token, and returns a retryable error, if the body of a 401 response says that
/// the ID token has expired.
///
/// A new token may arrive before the request's deadline, so a wait outlasts an outage of the issuer
/// even if the cluster does not know its request yet. Any other 401, such as that of a revoked
/// credential, is final.
fn retry_if_expired(id_token: &RefreshedIdToken, body: &[u8]) -> Option<AttemptError> {
    // A body that is not a problem did not come from a node.
    let Problem { detail, outcome, auth_error, .. } = serde_json::from_slice(body).ok()?;
    if auth_error.as_deref() != Some(Problem::JWT_EXPIRED) {
        return None;
    }

    id_token.refresh_early();

    // If no new token arrives in time, the user needs to know why the refreshes fail.
    let refresh_error = id_token.error().map_or_default(|error| format!("; {error}"));
    let message = format!("waiting for a new ID token: {detail}{refresh_error}");
    let reason = Reason::new(Cause::CredentialOutdated, message);

    // A token that expires during a wait leaves the request queued.
    if outcome == Fate::Unknown {
        Some(AttemptError::Ambiguous(reason))
    } else {
        Some(AttemptError::NotApplied(reason))
    }
}

/// Whether the body of a 503 response says that the cluster is fetching the key of the JWT.
fn is_fetching_keys(body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(body)
        .is_ok_and(|problem| problem.auth_error.as_deref() == Some(Problem::JWT_KEY_PENDING))
}
