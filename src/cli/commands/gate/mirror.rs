//! Keeps the annotations of one namespace equal to the state of its locks.
//!
//! A slow instance of the gate must not overwrite a newer state with an older one. Each sync
//! therefore reads the Namespace, then oarlock, and then patches the Namespace on the condition
//! that its `resourceVersion` is unchanged. A successful patch is thus based on a read that started
//! after the previous patch. After a conflict, the sync starts again.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use futures_util::future::{join, join_all};
use hyper::StatusCode;
use oarlock_client::stream::WatchEvent;
use oarlock_client::{Change, Client, ClientError};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::GatedNamespace;
use super::state::GateState;
use crate::cli::kubernetes::{ApiServer, KubernetesError};
use crate::cli::note;
use crate::cli::output::time_format::{from_wall_ms, now_ms, span, wall_ms};

/// The label by which the admission policy selects namespaces.
const GATED: &str = "oarlock/gated";
const FROZEN: &str = "oarlock/frozen";
const PASS: &str = "oarlock/pass";
const CHECKED_AT: &str = "oarlock/checked-at";

/// Interval between syncs without an event. It bounds the delay if a watch hangs, or if somebody
/// has edited the annotations.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Age of `oarlock/checked-at` at which a poll updates it. Each update wakes every controller that
/// watches namespaces.
const CHECKED_AT_AGE_MAX_MS: u64 = 30_000;
/// Minimum interval between syncs, so that a busy lock does not flood the API server.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Backoff after a failed sync or watch.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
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

/// Mirrors the namespace until the future is dropped. Every error is retried.
pub(super) async fn run(client: &Client, api: &ApiServer, namespace: &GatedNamespace) {
    let changed = Notify::new();
    let watches = namespace.locks.iter().map(|lock| watch(client, lock, &changed));
    let mirror = NamespaceMirror { client, api, namespace };
    join(join_all(watches), mirror.sync_forever(&changed)).await;
}

/// Notifies `changed` after each event that can change the lock's freezes or holders.
async fn watch(client: &Client, lock: &str, changed: &Notify) -> Infallible {
    let mut logged_kind = String::new();
    loop {
        // A watch "from now" would miss the events between the first read and the opening of the
        // stream. From the first revision, it either replays them or reports a gap once it is open.
        let mut events = client.watch(lock, Some(1));
        let error = loop {
            match events.next_change().await {
                Ok(Change::Lock(event)) if !affects(&event, lock) => {}
                Ok(_) => changed.notify_one(),
                Err(error) => break error,
            }
        };
        // The next poll reports an outage, but not a rejection of only the watch, as by a quota.
        if let ClientError::Refused(problem) = error
            && problem.kind != logged_kind
        {
            let interval = span(POLL_INTERVAL);
            note(&format!(
                "oarlock: cannot watch {lock}, so a freeze can take {interval} to apply: {}",
                problem.detail
            ));
            logged_kind = problem.kind;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn affects(event: &WatchEvent, lock: &str) -> bool {
    let name = event.lock.as_str();
    let covers = name == lock || name == "/" || (name.ends_with('/') && lock.starts_with(name));
    covers && !matches!(event.kind.as_str(), "queued" | "left-queue" | "value-changed")
}

/// The task of `oarlock gate` that writes the annotations of one namespace.
struct NamespaceMirror<'a> {
    client: &'a Client,
    api: &'a ApiServer,
    namespace: &'a GatedNamespace,
}

impl NamespaceMirror<'_> {
    async fn sync_forever(&self, changed: &Notify) -> Infallible {
        let GatedNamespace { name, metrics, .. } = self.namespace;
        let mut logged = String::new();
        let mut is_poll = false;
        loop {
            let started_at = Instant::now();
            let result = self.sync(is_poll).await;
            match &result {
                Ok(state) => metrics.record_sync(state.frozen.is_some()),
                Err(SyncError::Oarlock(_)) => metrics.record_oarlock_error(),
                Err(SyncError::Kubernetes(_)) => metrics.record_kubernetes_error(),
            }
            let (summary, line) = match &result {
                Ok(state) => {
                    let text = state.frozen.as_deref().unwrap_or("not frozen");
                    (text.to_owned(), text.to_owned())
                }
                Err(error) => (error.summary(), format!("{error}; its last state stays in force")),
            };
            if summary != logged {
                note(&format!("oarlock: namespace {name}: {line}"));
                logged = summary;
            }
            if result.is_ok() {
                sleep_until(started_at + SYNC_INTERVAL_MIN).await;
                is_poll = timeout(POLL_INTERVAL, changed.notified()).await.is_err();
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn sync(&self, is_poll: bool) -> Result<GateState, SyncError> {
        let path = self.namespace.path();
        let mut connection = self.api.connect().await.map_err(SyncError::Kubernetes)?;
        let mut conflicts = 0;
        loop {
            let object = connection.get(&path).await.map_err(SyncError::Kubernetes)?;
            let read = GateState::read(self.client, &self.namespace.locks).await;
            let state = read.map_err(SyncError::Oarlock)?;
            // After an event, write even an unchanged state. The new `resourceVersion` rejects the
            // pending patch of an instance that read oarlock before the event.
            if is_poll && is_up_to_date(&object["metadata"], &state, now_ms()) {
                return Ok(state);
            }
            match connection.patch(&path, &patch(&object["metadata"], &state, now_ms())).await {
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

    #[test]
    fn gate_syncs_after_events_of_its_lock_and_of_covering_freezes() {
        let is_relevant = |kind: &str, lock: &str| {
            let event = json!({ "type": kind, "lock": lock, "revision": 1, "at": "" });
            affects(&serde_json::from_value(event).expect("an event"), "prod/shop")
        };
        assert!(is_relevant("granted", "prod/shop") && is_relevant("expired", "prod/shop"));
        assert!(is_relevant("frozen", "/") && is_relevant("changed", "prod/"));
        assert!(!is_relevant("granted", "prod/shop2") && !is_relevant("frozen", "prod/shop/"));
        assert!(!is_relevant("queued", "prod/shop"));
    }
}
