//! Keeps a workload running while the cluster does not know its issuer's new signing key.
//!
//! After a key rotation, the client soon gets a JWT with the new key. If the cluster cannot fetch that
//! key, for example during an outage of the issuer, it rejects the JWT, and the client would lose its
//! locks. The client therefore keeps its last JWT with the former key, and presents that one for a while
//! after a rejection. Even an expired JWT can continue running work.

use std::time::Duration;

use hyper::header::HeaderValue;
use oarlock_text::jwt;

use crate::time::since_boot;

/// Time for which the former JWT is presented. The cluster fetches keys at most this often.
const FALLBACK_DURATION: Duration = Duration::from_secs(30);
/// Time after a change of the key for which the cluster accepts JWTs of the former key.
const RETENTION: Duration = Duration::from_hours(24);

/// The client's last JWT from before its issuer changed the signing key.
#[derive(Clone, Default)]
pub(crate) struct FormerJwt {
    authorization: Option<HeaderValue>,
    /// The time of the change, as time since boot.
    changed_at: Duration,
    /// The end of the current fallback, as time since boot.
    presented_until: Option<Duration>,
}

impl FormerJwt {
    /// Records that the client has replaced its `Authorization` header.
    pub(crate) fn observe(&mut self, old: Option<&HeaderValue>, new: Option<&HeaderValue>) {
        match (old.and_then(key_of), new.and_then(key_of)) {
            (Some(old_key), Some(new_key)) if old_key == new_key => {}
            // The cluster may never have accepted the key in between, so a recent JWT is kept.
            (Some(_), Some(_)) if self.is_younger_than(RETENTION / 2, since_boot()) => {}
            (Some(_), Some(_)) => {
                self.authorization = old.cloned();
                self.changed_at = since_boot();
            }
            _ => *self = Self::default(),
        }
    }

    /// Starts a fallback. Returns false if there is no usable former JWT, or if it is already presented.
    pub(crate) fn start_fallback(&mut self, now: Duration) -> bool {
        let can_start = self.is_younger_than(RETENTION, now) && self.presented_until.is_none();
        if can_start {
            self.presented_until = Some(now + FALLBACK_DURATION);
        }
        can_start
    }

    /// Ends a fallback whose time has passed, and returns whether it did.
    pub(crate) fn end_fallback(&mut self, now: impl FnOnce() -> Duration) -> bool {
        self.presented_until.take_if(|until| *until <= now()).is_some()
    }

    /// Returns the header to present instead of the latest one, during a fallback.
    pub(crate) fn presented(&self) -> Option<&HeaderValue> {
        self.presented_until.and(self.authorization.as_ref())
    }

    fn is_younger_than(&self, age: Duration, now: Duration) -> bool {
        self.authorization.is_some() && now < self.changed_at + age
    }
}

/// Returns the encoded header of a JWT, which names its signing key.
fn key_of(authorization: &HeaderValue) -> Option<&str> {
    jwt::find_all(authorization.to_str().ok()?).next()?.split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jwt(key: char, number: u8) -> Option<HeaderValue> {
        format!("Bearer eyJhbGciOiJSUzI1NiIsImtpZCI6{key}.e30.{number}").parse().ok()
    }

    #[test]
    fn last_jwt_of_former_key_is_presented_for_limited_time() {
        let mut former = FormerJwt::default();
        former.observe(jwt('a', 1).as_ref(), jwt('a', 2).as_ref());
        assert!(!former.start_fallback(Duration::ZERO), "the key has not changed");

        former.observe(jwt('a', 2).as_ref(), jwt('b', 3).as_ref());
        former.observe(jwt('b', 3).as_ref(), jwt('b', 4).as_ref());
        assert_eq!(former.presented(), None);
        assert!(former.start_fallback(Duration::ZERO));
        assert!(!former.start_fallback(Duration::ZERO), "a second rejection is final");
        assert!(!former.end_fallback(|| FALLBACK_DURATION / 2));
        assert_eq!(former.presented(), jwt('a', 2).as_ref());
        assert!(former.end_fallback(|| FALLBACK_DURATION));
        assert_eq!(former.presented(), None);
        assert!(!former.start_fallback(since_boot() + RETENTION), "the former JWT is too old");
    }

    #[test]
    fn second_change_of_key_keeps_recent_former_jwt() {
        let mut former = FormerJwt::default();
        former.observe(jwt('a', 1).as_ref(), jwt('b', 2).as_ref());
        former.observe(jwt('b', 2).as_ref(), jwt('c', 3).as_ref());
        assert!(former.start_fallback(Duration::ZERO));
        assert_eq!(former.presented(), jwt('a', 1).as_ref());
    }

    #[test]
    fn access_token_replaces_former_jwt() {
        let mut former = FormerJwt::default();
        former.observe(jwt('a', 1).as_ref(), jwt('b', 2).as_ref());
        former.observe(jwt('b', 2).as_ref(), Some(&HeaderValue::from_static("Bearer oarkey1-a")));
        assert!(!former.start_fallback(Duration::ZERO));
    }
}
