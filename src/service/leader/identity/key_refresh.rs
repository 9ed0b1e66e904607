//! Keeps the keys of issuers up to date, so that a rotation needs no operator.
//!
//! The leader fetches the keys of an issuer every hour. It fetches them every minute after a
//! failure, and for an hour after a key has disappeared, because a rotation may be rolled back. It
//! also fetches them on demand when no stored key verifies a JWT. Anyone can send such a JWT, so
//! that happens at most once in [`KEY_FETCH_INTERVAL_MS`] per issuer. A failed fetch keeps the
//! stored keys, and the next demand is allowed after [`KEY_FETCH_RETRY_MS`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use oarlock_core::time::LeaseTime;
use oarlock_core::timing::{KEY_FETCH_INTERVAL_MS, KEY_FETCH_RETRY_MS, KEY_FETCH_WAIT_MS};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::identity::workload::discovery::{HttpsGet, fetch_keys};
use crate::identity::workload::issuer::Issuer;
use crate::leader::LeaderService;
use crate::leader::identity::issuers::{PublishedKeys, has_same_source};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::KeyFetch;

const REFRESH_INTERVAL_MS: u64 = 60 * 60 * 1_000;
/// Interval of the scan for issuers that are due, and thus of retries.
const SCAN_INTERVAL: Duration = Duration::from_mins(1);

/// The leader's means of fetching keys, and the recent demands for a fetch by issuer.
#[derive(Default)]
pub(crate) struct KeyRefresh {
    pub(crate) https_get: OnceLock<HttpsGet>,
    demands: watch::Sender<BTreeMap<String, FetchDemand>>,
}

/// A fetch that an unknown key id has caused.
#[derive(Debug, Clone, Copy)]
struct FetchDemand {
    next_allowed_at: LeaseTime,
    /// After this time, requests no longer wait for the fetch.
    awaited_until: LeaseTime,
    is_finished: bool,
}

impl LeaderService {
    pub(crate) async fn fetch_keys(&self, issuer: &Issuer) -> PublishedKeys {
        let https_get = self.key_refresh.https_get.get().ok_or("this node cannot fetch keys")?;
        fetch_keys(https_get, issuer).await
    }

    /// Starts a fetch for an unknown key id unless there was a recent one, and waits briefly for
    /// it. The background task fetches, so a client that disconnects does not cancel the fetch.
    pub(crate) async fn demand_keys(&self, name: &str) -> KeyFetch {
        let now = self.replicator.lease_now();
        let demands_tx = &self.key_refresh.demands;

        // Join the issuer's running or recent demand, if it has one. Only a new demand wakes the
        // background task. A finished demand stays until the next fetch is allowed, so that JWTs
        // with unknown key ids cannot flood the issuer.
        let mut demand = FetchDemand {
            next_allowed_at: now.plus_ms(KEY_FETCH_INTERVAL_MS),
            awaited_until: now.plus_ms(KEY_FETCH_WAIT_MS),
            is_finished: false,
        };
        demands_tx.send_if_modified(|demands| {
            demands.retain(|_, demand| !demand.is_finished || demand.next_allowed_at > now);
            let is_new = !demands.contains_key(name);
            demand = *demands.entry(name.to_owned()).or_insert(demand);
            is_new
        });

        // A demand is removed only after it has finished.
        let mut changes = demands_tx.subscribe();
        let finished =
            changes.wait_for(|demands| demands.get(name).is_none_or(|demand| demand.is_finished));
        let wait = Duration::from_millis(demand.awaited_until.ms_since(now));
        let Ok(Ok(demands)) = timeout(wait, finished).await else { return KeyFetch::Running };

        // A failure allows the next fetch earlier than the demand had planned.
        let next_allowed_at = match demands.get(name) {
            Some(demand) => demand.next_allowed_at,
            None => now,
        };
        KeyFetch::Finished { next_in_ms: next_allowed_at.ms_since(self.replicator.lease_now()) }
    }

    /// Fetches the keys that are due or demanded, while this node is the leader. Issuers are
    /// fetched concurrently, so that a hanging one delays no other. Never returns.
    pub(crate) async fn refresh_keys(&self) {
        let mut demands_rx = self.key_refresh.demands.subscribe();
        let mut scans = interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut names_in_progress = BTreeSet::new();
        let mut fetches = FuturesUnordered::new();

        loop {
            let mut names_to_fetch = tokio::select! {
                biased;
                Some(name) = fetches.next() => {
                    names_in_progress.remove(&name);
                    Vec::new()
                }
                // Cannot fail: the sender lives as long as the service.
                _ = demands_rx.changed() => Vec::new(),
                _ = scans.tick() => self.issuers_due(),
            };

            let demands = demands_rx.borrow_and_update();
            for (name, demand) in demands.iter() {
                if !demand.is_finished {
                    names_to_fetch.push(name.clone());
                }
            }

            // A fetch in progress also finishes the demand for its issuer.
            for name in names_to_fetch {
                if names_in_progress.insert(name.clone()) {
                    fetches.push(self.refresh_issuer(name));
                }
            }
        }
    }

    /// Returns the names of the issuers whose keys the periodic scan must fetch.
    fn issuers_due(&self) -> Vec<String> {
        let now_ms = self.access.cluster_clock.estimate_ms(self.replicator.as_ref());
        let credentials = self.access.credentials.latest();
        let due = credentials.issuers.iter().filter(|(_, issuer)| is_due(issuer, now_ms));
        due.map(|(name, _)| name.clone()).collect()
    }

    /// Fetches and stores the keys of one issuer, and finishes its demand. Returns the name, which
    /// tells the caller which of its concurrent fetches has ended.
    async fn refresh_issuer(&self, name: String) -> String {
        // The issuer may have been removed, or given fixed keys, since the fetch was demanded.
        let mut has_failed = false;
        if let Some(issuer) = self.issuer(&name)
            && issuer.discovery.is_some()
        {
            let published = self.fetch_keys(&issuer).await;
            has_failed = published.is_err();
            // A failure is stored too: the issuer keeps its keys, and the recorded error makes the
            // periodic scan retry.
            if let Err(error) = self.exclusively(self.store_keys(&name, &issuer, published)).await {
                tracing::warn!(issuer = name, %error, "cannot store the keys of an issuer");
                has_failed = true;
            }
        }

        // Fetches on demand are rate-limited, but a failed one may be repeated sooner.
        let retry_at = self.replicator.lease_now().plus_ms(KEY_FETCH_RETRY_MS);
        self.key_refresh.demands.send_modify(|demands| {
            // A periodic fetch has no demand.
            let Some(demand) = demands.get_mut(&name) else { return };
            demand.is_finished = true;
            if has_failed {
                demand.next_allowed_at = demand.next_allowed_at.min(retry_at);
            }
        });
        name
    }

    /// Stores the result of a fetch, even a failed one. Must run
    /// [`exclusively`](Self::exclusively).
    async fn store_keys(
        &self,
        name: &str,
        fetched_from: &Issuer,
        published: PublishedKeys,
    ) -> Result<(), ServiceError> {
        // An administrator may have removed or changed the issuer during the fetch.
        let Some(previous) = self.issuer(name) else { return Ok(()) };
        if !has_same_source(&previous, fetched_from) {
            return Ok(());
        }

        // Keys that exceed a limit count as a failed fetch, so the stored keys stay in use.
        let mut issuer = previous.clone();
        self.record_fetch(&mut issuer, published);
        if let Err(reason) = self.check_issuer_limits(name, &issuer) {
            issuer.clone_from(&previous);
            self.record_fetch(&mut issuer, Err(reason));
        }

        self.write_issuer(name, &issuer.records(name)).await?;
        log_change(name, &previous, &issuer);
        Ok(())
    }
}

/// Whether the periodic scan must fetch the keys of an issuer.
fn is_due(issuer: &Issuer, now_ms: u64) -> bool {
    // Keys that an administrator supplies are never fetched.
    let Some(discovery) = &issuer.discovery else { return false };

    // A rotation may be rolled back, which would publish the retired key again.
    let mut retirements_ms = issuer.keys.values().flatten();
    let is_rotating = retirements_ms.any(|retired_at_ms| is_recent(*retired_at_ms, now_ms));

    discovery.error.is_some() || is_rotating || !is_recent(discovery.fetched_at_ms, now_ms)
}

/// Whether a stored time is within the refresh interval. A time far in the future comes from a
/// wrong clock, and is not.
fn is_recent(time_ms: u64, now_ms: u64) -> bool {
    now_ms.abs_diff(time_ms) < REFRESH_INTERVAL_MS
}

fn log_change(name: &str, previous: &Issuer, issuer: &Issuer) {
    // Only the start and the end of an outage are logged, and not each retry.
    match (previous.fetch_error(), issuer.fetch_error()) {
        (None, Some(error)) => tracing::warn!(
            issuer = name,
            error,
            "cannot refresh the keys of an issuer; the stored keys stay in use"
        ),
        (Some(_), None) => tracing::info!(issuer = name, "the keys of an issuer refresh again"),
        _ => {}
    }

    if previous.published_keys().ne(issuer.published_keys()) {
        tracing::info!(audit = true, issuer = name, "an issuer has rotated its keys");
    }
}
