//! Keeps the annotations of one namespace equal to the state of its locks.
//!
//! A slow instance of the gate must not overwrite a newer state with an older one. Each sync
//! therefore reads the Namespace, then oarlock, and then patches the Namespace on the condition
//! that its `resourceVersion` is unchanged. A successful patch is thus based on a read that started
//! after the previous patch. After a conflict, the sync starts again.
//!
//! A freeze can wake a thousand mirrors at once, which would overload the API server. A sync
//! therefore needs one of the [`SyncSlots`].

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use hyper::StatusCode;
use oarlock_client::{Client, ClientError};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

use super::state::GateState;
use super::{CONCURRENCY_MAX, GatedNamespace, POLL_INTERVAL, RETRY_INTERVAL};
use crate::cli::commands::kubernetes::api_client::{ApiServer, KubernetesError};
use crate::cli::note;
use crate::cli::output::time_format::{from_wall_ms, now_ms, wall_ms};

/// The label by which the binding `oarlock-freeze` selects namespaces.
pub(super) const GATED: &str = "oarlock/gated";
const FROZEN: &str = "oarlock/frozen";
const PASS: &str = "oarlock/pass";
const CHECKED_AT: &str = "oarlock/checked-at";

/// Age of `oarlock/checked-at` at which a poll updates it. Each update wakes every controller that
/// watches namespaces.
const CHECKED_AT_AGE_MAX_MS: u64 = 30_000;
/// Minimum interval between syncs, so that a busy lock does not flood the API server.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Number of consecutive conflicts after which a sync counts as failed.
const CONFLICTS_MAX: u32 = 10;

/// The reason why the gate could not update the annotations of a namespace.
#[derive(Debug)]
enum SyncError {
    Oarlock(ClientError),
    Kubernetes(KubernetesError),
}

impl fmt::Display for SyncError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Oarlock(error) => write!(f, "cannot read the freezes: {error}"),
            Self::Kubernetes(error) => error.fmt(f),
        }
    }
}

impl SyncError {
    fn is_missing_namespace(&self) -> bool {
        matches!(self, Self::Kubernetes(error) if error.status() == Some(StatusCode::NOT_FOUND))
    }

    /// Identifies the kind of failure. The messages of consecutive failures differ in their details,
    /// such as the last node that was tried.
    fn summary(&self) -> String {
        match self {
            Self::Oarlock(ClientError::Refused(problem)) => format!("oarlock {}", problem.status),
            Self::Oarlock(_) => "oarlock".to_owned(),
            Self::Kubernetes(error) => format!("Kubernetes {:?}", error.status()),
        }
    }
}

/// Mirrors the namespaces until the future is dropped. Every error is retried.
pub(super) async fn run(client: &Client, api: &ApiServer, namespaces: &[GatedNamespace]) {
    let slots = &SyncSlots {
        all: Semaphore::new(CONCURRENCY_MAX),
        polls: Semaphore::new(CONCURRENCY_MAX / 2),
    };
    let mirror = |namespace| NamespaceMirror { client, api, slots, namespace }.sync_forever();
    join_all(namespaces.iter().map(mirror)).await;
}

/// Limits the concurrent syncs of all namespaces.
struct SyncSlots {
    /// Every sync holds one of these permits. They are granted in the order of the requests.
    all: Semaphore,
    /// A poll acquires one of these permits first. A round of polls therefore queues here, and a
    /// sync after an event overtakes it.
    polls: Semaphore,
}

/// The task of `oarlock gate` that writes the annotations of one namespace.
struct NamespaceMirror<'a> {
    client: &'a Client,
    api: &'a ApiServer,
    slots: &'a SyncSlots,
    namespace: &'a GatedNamespace,
}

impl NamespaceMirror<'_> {
    async fn sync_forever(self) -> Infallible {
        let mut logged = String::new();
        let mut has_failed = false;
        let mut poll_permit = None;
        loop {
            let permit = self.slots.all.acquire().await;
            let started_at = Instant::now();
            // This sync also covers the events that arrived while it waited for its permits.
            let has_event = self.namespace.changed.notified().now_or_never().is_some();
            let is_poll = poll_permit.is_some() && !has_event && !has_failed;
            let result = Box::pin(self.sync(is_poll)).await;
            drop((permit, poll_permit));
            self.report(&result, &mut logged);

            // The policy rejects deployments to a new namespace until its first sync, so a missing
            // namespace is urgent. Other lasting failures cause no more load than polls do.
            let is_urgent =
                result.as_ref().is_err_and(|error| error.is_missing_namespace() || !has_failed);
            has_failed = result.is_err();
            if has_failed {
                sleep(RETRY_INTERVAL).await;
            } else {
                sleep_until(started_at + SYNC_INTERVAL_MIN).await;
            }
            poll_permit = if is_urgent { None } else { self.wait(started_at).await };
        }
    }

    /// Waits for an event or for the next poll. Returns a permit in the second case.
    async fn wait(&self, last_sync_at: Instant) -> Option<SemaphorePermit<'_>> {
        let poll = async {
            sleep_until(last_sync_at + POLL_INTERVAL).await;
            self.slots.polls.acquire().await
        };
        tokio::select! {
            biased;
            () = self.namespace.changed.notified() => None,
            permit = poll => permit.ok(),
        }
    }

    /// Updates the metrics, and logs the result if it differs from the one that `logged` summarizes.
    fn report(&self, result: &Result<GateState, SyncError>, logged: &mut String) {
        let GatedNamespace { name, metrics, .. } = self.namespace;
        match result {
            Ok(state) => metrics.record_sync(state.frozen.is_some()),
            Err(SyncError::Oarlock(_)) => metrics.record_oarlock_error(),
            Err(SyncError::Kubernetes(_)) => metrics.record_kubernetes_error(),
        }
        let (summary, line) = match result {
            Ok(state) => {
                let text = state.frozen.as_deref().unwrap_or("not frozen");
                (text.to_owned(), text.to_owned())
            }
            Err(error) if error.is_missing_namespace() => {
                (error.summary(), format!("{error}; the gate waits until it is created"))
            }
            Err(error) => (error.summary(), format!("{error}; its last state stays in force")),
        };
        if summary != *logged {
            note(&format!("oarlock: namespace {name}: {line}"));
            *logged = summary;
        }
    }

    async fn sync(&self, is_poll: bool) -> Result<GateState, SyncError> {
        let path = self.namespace.path();
        let mut conflicts = 0;
        loop {
            let object = self.namespace.get(self.api).await.map_err(SyncError::Kubernetes)?;
            let metadata = &object["metadata"];
            let read = GateState::read(self.client, &self.namespace.locks).await;
            let state = read.map_err(SyncError::Oarlock)?;
            // After an event, write even an unchanged state. The new `resourceVersion` rejects the
            // pending patch of an instance that read oarlock before the event. After a conflict,
            // another write has already had that effect.
            if (is_poll || conflicts > 0) && is_up_to_date(metadata, &state, now_ms()) {
                return Ok(state);
            }
            match self.api.patch(&path, &patch(metadata, &state, now_ms())).await {
                Ok(()) => return Ok(state),
                Err(error)
                    if error.status() == Some(StatusCode::CONFLICT)
                        && conflicts < CONFLICTS_MAX =>
                {
                    conflicts += 1;
                }
                Err(error) => return Err(SyncError::Kubernetes(error)),
            }
        }
    }
}

fn pass(state: &GateState) -> Option<String> {
    let tokens: Vec<String> = state.pass.iter().map(u64::to_string).collect();
    (!tokens.is_empty()).then(|| tokens.join(","))
}

fn is_up_to_date(metadata: &Value, state: &GateState, now_ms: u64) -> bool {
    let annotation = |key: &str| metadata["annotations"][key].as_str();
    let checked_at_ms = annotation(CHECKED_AT).and_then(wall_ms);
    metadata["labels"][GATED] == "true"
        && annotation(FROZEN) == state.frozen.as_deref()
        && annotation(PASS) == pass(state).as_deref()
        && checked_at_ms.is_some_and(|at_ms| at_ms.abs_diff(now_ms) < CHECKED_AT_AGE_MAX_MS)
}

fn patch(metadata: &Value, state: &GateState, now_ms: u64) -> Value {
    json!({ "metadata": {
        "resourceVersion": metadata["resourceVersion"],
        "labels": { GATED: "true" },
        "annotations": {
            FROZEN: state.frozen,
            PASS: pass(state),
            CHECKED_AT: from_wall_ms(now_ms).to_string(),
        },
    }})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_poll_rewrites_only_edited_or_old_annotations() {
        let state = GateState { frozen: Some("frozen".to_owned()), pass: [7, 12].into() };
        let now_ms = 1_800_000_000_000;
        let written = &patch(&json!({ "resourceVersion": "5" }), &state, now_ms)["metadata"];
        assert_eq!(written["resourceVersion"], "5");
        assert_eq!(written["annotations"][PASS], "7,12");
        assert!(is_up_to_date(written, &state, now_ms + CHECKED_AT_AGE_MAX_MS - 1));
        assert!(!is_up_to_date(written, &state, now_ms + CHECKED_AT_AGE_MAX_MS));
        for (map, key) in [("labels", GATED), ("annotations", FROZEN), ("annotations", PASS)] {
            let mut edited = written.clone();
            edited[map][key] = Value::Null;
            assert!(!is_up_to_date(&edited, &state, now_ms), "{key}");
        }
    }
}
