//! Keeps a workload running while the cluster does not know its issuer's new signing key.
//!
//! After a key rotation, the client soon gets a JWT with the new key. If the cluster cannot fetch
//! that key, for example during an outage of the issuer, it rejects the JWT, and the client would
//! lose its locks. The client therefore keeps the last JWT that the cluster has accepted, and
//! presents that JWT for a while after a rejection. Even an expired JWT can continue running work.

use std::time::Duration;

use hyper::header::HeaderValue;
use oarlock_core::timing::JWT_FALLBACK_DURATION;
use oarlock_text::jwt;

/// The last JWT that the cluster has accepted, and whether the client presents it. All tokens are
/// given as `Authorization` headers.
#[derive(Clone, Default)]
pub(crate) struct JwtFallback {
    /// The last accepted JWT before the latest token. It stays available after the latest token has
    /// been accepted, for a concurrent request that was rejected just before the key arrived.
    accepted: Option<HeaderValue>,
    is_latest_accepted: bool,
    /// The end of the current fallback, as time since boot.
    presented_until: Option<Duration>,
}

impl JwtFallback {
    /// Records that the client has a new token. That ends a fallback, because the cluster may
    /// accept the new token.
    pub(crate) fn on_new_token(&mut self, old: Option<&HeaderValue>, new: Option<&HeaderValue>) {
        // Only a JWT can be rejected for an unknown key, so an access token needs no fallback.
        let accepted =
            if new.is_some_and(is_jwt) { self.last_accepted(old).cloned() } else { None };
        *self = Self { accepted, ..Self::default() };
    }

    /// Returns the last JWT that the cluster has accepted, given the client's latest token.
    ///
    /// The first JWT counts even without a response, because a request with it may be queued.
    pub(crate) fn last_accepted<'a>(
        &'a self,
        latest: Option<&'a HeaderValue>,
    ) -> Option<&'a HeaderValue> {
        let token = match &self.accepted {
            Some(accepted) if !self.is_latest_accepted => accepted,
            _ => latest?,
        };
        if is_jwt(token) { Some(token) } else { None }
    }

    /// Records that the cluster has accepted the token that the client currently presents.
    pub(crate) fn on_accepted(&mut self) {
        // During a fallback, that token is the earlier JWT, not the latest one.
        if self.presented_until.is_none() {
            self.is_latest_accepted = true;
        }
    }

    /// Starts a fallback after a rejection. Returns false if there is no other JWT to present.
    pub(crate) fn start(&mut self, latest: Option<&HeaderValue>, now: Duration) -> bool {
        // The cluster has rejected the earlier JWT as well.
        if self.presented_until.is_some() {
            return false;
        }

        let has_other_jwt = self.accepted.is_some() && self.accepted.as_ref() != latest;
        if has_other_jwt {
            self.presented_until = Some(now + JWT_FALLBACK_DURATION);
        }
        has_other_jwt
    }

    /// Ends a fallback whose time has passed, and returns whether it did. Every request calls this,
    /// so the clock is read only during a fallback.
    pub(crate) fn end_if_due(&mut self, now: impl FnOnce() -> Duration) -> bool {
        let is_due = self.presented_until.is_some_and(|until| until <= now());
        if is_due {
            self.presented_until = None;
        }
        is_due
    }

    /// Returns the token to present instead of the latest token, during a fallback.
    pub(crate) fn presented(&self) -> Option<&HeaderValue> {
        if self.presented_until.is_some() { self.accepted.as_ref() } else { None }
    }
}

pub(crate) fn is_jwt(authorization: &HeaderValue) -> bool {
    authorization.to_str().is_ok_and(|bearer| jwt::find_all(bearer).next().is_some())
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;
    use crate::{Client, Identity, Options};

    const NOW: Duration = Duration::ZERO;

    /// All these JWTs have the same header, as if the issuer reused its key ID.
    fn jwt(number: u8) -> Option<HeaderValue> {
        format!("Bearer eyJhbGciOiJSUzI1NiJ9.e30.{number}").parse().ok()
    }

    fn refresh(fallback: &mut JwtFallback, to: u8) {
        fallback.on_new_token(jwt(to - 1).as_ref(), jwt(to).as_ref());
    }

    #[test]
    fn last_accepted_jwt_is_presented_for_limited_time() {
        let mut fallback = JwtFallback::default();
        assert!(!fallback.start(jwt(1).as_ref(), NOW), "there is no other JWT");
        refresh(&mut fallback, 2);
        fallback.on_accepted();
        refresh(&mut fallback, 3);
        refresh(&mut fallback, 4);
        assert_eq!(fallback.presented(), None);
        assert!(fallback.start(jwt(4).as_ref(), NOW));
        assert!(!fallback.start(jwt(4).as_ref(), NOW), "a second rejection is final");
        fallback.on_accepted();
        assert!(!fallback.end_if_due(|| JWT_FALLBACK_DURATION / 2));
        assert_eq!(fallback.presented(), jwt(2).as_ref());
        assert!(fallback.end_if_due(|| JWT_FALLBACK_DURATION));
        assert_eq!(fallback.presented(), None);

        refresh(&mut fallback, 5);
        assert!(fallback.start(jwt(5).as_ref(), NOW));
        assert_eq!(fallback.presented(), jwt(2).as_ref(), "JWT 4 was never accepted");
    }

    #[test]
    fn late_rejection_of_accepted_jwt_is_not_final() {
        let mut fallback = JwtFallback::default();
        refresh(&mut fallback, 2);
        fallback.on_accepted();
        assert!(fallback.start(jwt(2).as_ref(), NOW));
    }

    #[test]
    fn new_token_ends_fallback_to_first_jwt() {
        let mut fallback = JwtFallback::default();
        for number in [2, 3] {
            refresh(&mut fallback, number);
            assert_eq!(fallback.presented(), None);
            assert!(fallback.start(jwt(number).as_ref(), NOW));
            assert_eq!(fallback.presented(), jwt(1).as_ref());
        }
    }

    #[tokio::test]
    async fn running_key_fetch_starts_fallback() {
        let (old, new) = ("eyJhbGciOiJSUzI1NiJ9.e30.1", "eyJhbGciOiJSUzI1NiJ9.e30.2");
        for (detail, auth_error, presented) in [
            ("the clocks disagree", None, 2),
            ("the keys are being fetched", Some("other"), 2),
            ("in other words", Some("jwt-key-pending"), 1),
        ] {
            let identity = Identity::default()
                .with_token(new)
                .expect("the token is valid")
                .with_former_jwt(old);
            let client = Client::new(Options { identity, ..Options::default() });
            let problem = serde_json::json!({
                "type": "jwt-undecided", "title": "", "status": 503, "outcome": "not_done",
                "detail": detail, "auth_error": auth_error,
            });
            let reply = (StatusCode::SERVICE_UNAVAILABLE, problem.to_string().into());
            assert!(client.classify(reply).is_err(), "the request is retried");
            assert_eq!(client.nodes.credentials.get().authorization, jwt(presented));
        }
    }

    #[test]
    fn there_is_no_fallback_from_or_to_access_token() {
        let access_token = HeaderValue::from_static("Bearer oarkey1-a");
        let mut fallback = JwtFallback::default();
        fallback.on_new_token(jwt(1).as_ref(), Some(&access_token));
        assert!(!fallback.start(Some(&access_token), NOW));
        fallback.on_accepted();
        fallback.on_new_token(Some(&access_token), jwt(2).as_ref());
        assert!(!fallback.start(jwt(2).as_ref(), NOW));
    }
}
