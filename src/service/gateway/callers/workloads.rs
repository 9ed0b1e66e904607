//! Authenticates workloads by their JWT. [`workload`](crate::identity::workload) explains the
//! design.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_core::timing::is_shorter;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Service;
use crate::access::caller::Caller;
use crate::access::cluster_clock::TimeRange;
use crate::access::presented_jwt::PresentedJwt;
use crate::access::verified_jwts::ProvenIdentity;
use crate::identity::workload::issuer::Issuer;
use crate::identity::workload::jwt::{JwtError, JwtRestriction, UnverifiedJwt};
use crate::rpc::error::ServiceError;
use crate::rpc::jwt_errors::{RejectedJwt, key_pending};
use crate::rpc::messages::{KeyFetch, ResponseBody, RpcRequest};

/// Time after its arrival at which a request stops waiting for the key of its JWT. If the issuer
/// hangs, a renewal needs the response in time to fall back to the previous JWT. A failover must
/// not extend the wait, although the new leader starts a fetch of its own.
const KEY_WAIT: Duration = Duration::from_millis(1_500);
/// Deadline of the request for a key fetch.
const KEY_REQUEST_DEADLINE: Duration = Duration::from_secs(2);
const _: () = assert!(is_shorter(KEY_WAIT, KEY_REQUEST_DEADLINE));
/// Interval at which a node checks whether the voters' clocks must be polled.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// For each issuer, the time before which the leader starts no further fetch for an unknown key.
/// Until then, a flood of unknown key ids is not forwarded.
#[derive(Debug, Default)]
pub(crate) struct NextKeyFetches(Mutex<BTreeMap<String, Instant>>);

impl NextKeyFetches {
    /// Returns the times that have not passed yet, by issuer.
    fn pending(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        let mut times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.retain(|_, allowed_at| *allowed_at > Instant::now());
        times
    }
}

impl Service {
    /// Returns the wall-clock time by which JWTs expire, in Unix milliseconds.
    pub fn cluster_wall_ms(&self) -> u64 {
        self.access.cluster_clock.estimate_ms(self.replicator.as_ref())
    }

    /// Returns the wall-clock time that all nodes show, in Unix milliseconds, or `None` while this
    /// node cannot tell which clocks are wrong.
    pub fn agreed_wall_ms(&self) -> Option<u64> {
        self.access.cluster_clock.now()?.agreed_ms()
    }

    /// Polls the voters' clocks now, unless a poll has already succeeded.
    pub async fn poll_clocks_if_unknown(&self) {
        if self.access.cluster_clock.now().is_none() {
            self.access.cluster_clock.update(self.replicator.as_ref()).await;
        }
    }

    /// Polls the voters' clocks periodically, while JWTs or Redis clients need them. Never returns.
    pub async fn watch_clocks(&self, serves_redis: bool) {
        loop {
            let is_needed = serves_redis || !self.access.credentials.current().issuers.is_empty();
            if is_needed {
                self.access.cluster_clock.update(self.replicator.as_ref()).await;
            }
            sleep(CLOCK_CHECK_INTERVAL).await;
        }
    }

    /// Returns the caller that a JWT proves. An expired JWT yields a caller that can only continue
    /// running work.
    pub(crate) async fn authenticate_jwt(&self, text: &str) -> Result<Caller, RejectedJwt> {
        // The generation counts changes of credentials and keys. It is read first, so that a change
        // during the verification causes another verification later.
        let generation = self.access.credentials.current().generation;
        let (identity, jwt) = match self.access.credentials.current().verify_jwt(text) {
            Ok(proven) => proven,
            Err(error) => Box::pin(self.verify_with_latest_state(text, error)).await?,
        };

        // The time is the median of the voters' clocks, because this node's clock may be wrong. It
        // is a range if an even number of clocks has two middle values.
        let now = match self.access.cluster_clock.now() {
            Some(now) => now,
            None => Box::pin(self.poll_clocks_for_first_jwt()).await?,
        };

        // Reject the JWT if it is too old even to continue running work, by the earliest possible
        // time.
        let mut restriction = jwt.restriction_at(now.earliest_ms);
        if let Some(reason) = restriction
            && now.earliest_ms >= jwt.continues_until_ms()
        {
            return Err(RejectedJwt { error: reason.into(), subject: jwt.subject.clone() });
        }

        // The verdict depends on which of two clocks is right, and this node cannot tell.
        if restriction != jwt.restriction_at(now.latest_ms) {
            restriction = Some(JwtRestriction::ClocksDisagree);
        }

        // A credential can extend the validity of its JWTs beyond `exp`. With this time, a later
        // verification can tell that the JWT relied on an extension that has been withdrawn.
        let valid_at_ms = restriction.is_none().then_some(now.earliest_ms);
        let presented = PresentedJwt::new(text, jwt, generation, valid_at_ms);
        Ok(Caller::of_workload(identity, presented, restriction))
    }

    /// Returns the time for a JWT that arrives before the first periodic poll has succeeded. This
    /// node's own clock is no substitute: if it is wrong, a final 401 would end a running job.
    async fn poll_clocks_for_first_jwt(&self) -> Result<TimeRange, ServiceError> {
        let clock = &self.access.cluster_clock;
        clock.update(self.replicator.as_ref()).await;
        clock.now().ok_or_else(|| {
            ServiceError::JwtUndecided(
                "this node has not yet compared its clock with a majority of the voters, and \
                 cannot tell whether the JWT has expired; retry, or try another node"
                    .to_owned(),
            )
        })
    }

    /// Verifies a rejected JWT again, if the credential or the key may be too new for this node.
    /// Clients treat a failed authentication as final.
    async fn verify_with_latest_state(
        &self,
        text: &str,
        error: JwtError,
    ) -> Result<ProvenIdentity, RejectedJwt> {
        // No credential or key can make such a JWT valid.
        if matches!(error, JwtError::TooLong | JwtError::Malformed | JwtError::Algorithm) {
            return Err(error.into_rejection(text));
        }
        let wait_until = Instant::now() + KEY_WAIT;

        // The leader may have a credential or key that this node has not applied yet.
        self.require_catch_up().await?;
        let error = match self.access.credentials.current().verify_jwt(text) {
            Ok(proven) => return Ok(proven),
            Err(error) => error,
        };

        // The issuer may have a key that the leader has not fetched yet. That can also explain an
        // invalid signature, because an issuer may replace a key and keep its id.
        let (JwtError::UnknownKey(issuer_name) | JwtError::Signature(issuer_name)) = &error else {
            return Err(error.into_rejection(text));
        };
        let issuers_before_fetch = self.issuers();
        let may_have_new_keys = self.request_key_fetch(issuer_name, wait_until).await?;
        if !may_have_new_keys {
            return Err(error.into_rejection(text));
        }

        // The fetched keys reach this node through the log.
        self.require_catch_up().await?;
        let error = match self.access.credentials.current().verify_jwt(text) {
            Ok(proven) => return Ok(proven),
            Err(error) => error,
        };

        // The rejection must not be final while a later fetch may still bring the key. Fetches are
        // rate-limited and can fail, so only a comparison with `issuers_before_fetch` shows whether
        // the keys were really fetched during this request.
        if let JwtError::UnknownKey(issuer_name) | JwtError::Signature(issuer_name) = &error
            && self.may_fetch_key_later(text, issuer_name, &issuers_before_fetch)
        {
            return Err(key_pending().into());
        }
        Err(error.into_rejection(text))
    }

    /// Whether a later fetch may bring the key of a JWT. The leader limits the rate of fetches, and
    /// a fetch can fail, so the stored keys may be older than a rotation. `issuers_before_fetch` is
    /// the state before this request demanded a fetch.
    fn may_fetch_key_later(
        &self,
        text: &str,
        issuer_name: &str,
        issuers_before_fetch: &BTreeMap<String, Issuer>,
    ) -> bool {
        // The issuer may have been removed meanwhile.
        let issuers = self.issuers();
        let Some(issuer) = issuers.get(issuer_name) else { return false };
        let Ok(jwt) = UnverifiedJwt::parse(text) else { return false };

        // Keys that were fetched during this request are newer than its JWT, whatever `iat` says.
        let previous_fetch_ms =
            issuers_before_fetch.get(issuer_name).and_then(Issuer::fetched_at_ms);
        if issuer.fetched_at_ms() != previous_fetch_ms {
            return false;
        }
        jwt.is_newer_than_keys(issuer, self.cluster_wall_ms())
    }

    /// Catches up with the leader, or returns the error after which clients try another node.
    async fn require_catch_up(&self) -> Result<(), ServiceError> {
        // A node that has been cut off for seconds responds immediately.
        if self.has_lost_quorum() || !self.catch_up().await {
            return Err(ServiceError::Unverified);
        }
        Ok(())
    }

    /// Requests that the leader fetches the keys of an issuer. Returns false if no fetch can have
    /// changed them.
    async fn request_key_fetch(
        &self,
        issuer_name: &str,
        wait_until: Instant,
    ) -> Result<bool, ServiceError> {
        // Keys that an administrator supplies cannot be fetched.
        let request = RpcRequest::FetchKeys(issuer_name.to_owned());
        let credentials = self.access.credentials.current();
        let uses_discovery =
            credentials.issuers.get(issuer_name).is_some_and(|issuer| issuer.discovery.is_some());
        if !uses_discovery {
            return Ok(false);
        }

        // The leader limits the rate of fetches, and would not fetch again yet. The result is still
        // true, because the previous fetch may have finished after the caller last caught up with
        // the leader.
        if self.next_key_fetches.pending().contains_key(issuer_name) {
            return Ok(true);
        }

        // If the fetch is still running, the client should retry or use its previous JWT.
        let fetch = self.call(request, KEY_REQUEST_DEADLINE);
        let Ok(result) = timeout_at(wait_until, fetch).await else { return Err(key_pending()) };
        let Ok(response) = result else { return Err(ServiceError::Unverified) };
        let ResponseBody::KeyFetch(KeyFetch::Finished { next_in_ms }) = response.body else {
            return Err(key_pending());
        };

        // Remember when the leader allows the next fetch, to spare it the requests until then.
        let next_allowed_at = Instant::now() + Duration::from_millis(next_in_ms);
        self.next_key_fetches.pending().insert(issuer_name.to_owned(), next_allowed_at);
        Ok(true)
    }
}
