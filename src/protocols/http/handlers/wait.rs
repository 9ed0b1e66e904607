//! Streams the progress of a waiting acquire as server-sent events: `queued` whenever its queue
//! position, the lock's freezes or the warning about its holder change, then `granted` or
//! `refused`.
//!
//! The acquire is the same service call as without events. If the client closes the stream, the
//! call is dropped and the disconnect is recorded in the log.
//!
//! Positions come from the service's `queue_positions`, which polls each queue once per second. A
//! grant therefore immediately wakes only the stream that received it, not all waiters of the lock.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use oarlock_client::stream::Place;
use oarlock_client::wire::Freeze;
use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::outcome::Grant;
use oarlock_core::time::LeaseTime;
use oarlock_core::timing::STREAM_PING_INTERVAL;
use oarlock_service::gateway::reads::duplicates::DedupKey;
use oarlock_service::gateway::streams::StreamPermit;
use oarlock_service::gateway::streams::queue_positions::{QueueSnapshot, QueueWatch};
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::typed;
use oarlock_service::telemetry::traces;
use serde::Serialize;

use super::acquire_result::{self, AcquireContext};
use super::sse;
use crate::http::app::App;
use crate::http::wire::error::ApiError;
use crate::http::wire::{contention, translate};

/// An acquire that completes within this time produces no `queued` event. If this node has not applied it
/// by then, the first event waits for the next poll of the queue.
const FIRST_EVENT_DELAY: Duration = Duration::from_millis(50);

/// The result of an acquire, with the lease clock at the time of the response.
type AcquireResult<T> = Result<(T, LeaseTime), ApiError>;

/// An acquire in progress, which also tracks its position in the queue of each requested lock.
pub(crate) struct Wait<T> {
    pub(crate) app: App,
    dedup_key: Option<DedupKey>,
    result: Pin<Box<dyn Future<Output = AcquireResult<T>> + Send>>,
    /// One entry per requested lock.
    trackers: Vec<PositionTracker>,
    /// The lease ids of the command.
    requested_ids: Vec<LeaseId>,
    has_started: bool,
}

/// Tracks the position of a waiting acquire in the queue of one lock.
struct PositionTracker {
    name: LockName,
    lease_id: LeaseId,
    snapshots: Option<QueueWatch>,
    /// The position, the freeze tokens and the first holder's warning that the last event reported.
    last_sent: Option<(u64, Vec<Token>, Option<String>)>,
}

/// The data of a `queued` event. The lease id authorizes leaving the queue and releasing the lock,
/// so it is sent only on the waiter's own connection.
#[derive(Serialize)]
pub(crate) struct QueuedEvent {
    #[serde(flatten)]
    pub(crate) place: Place,
    lease_id: String,
    /// Sent even if empty.
    freezes: Vec<Freeze>,
}

/// The next thing to send for a waiting acquire: a new position, a keep-alive or the result.
pub(crate) enum WaitStep<T> {
    Queued(Box<QueuedEvent>),
    Ping,
    Finished(Box<AcquireResult<T>>),
}

impl Wait<Box<Grant>> {
    pub(crate) fn one(app: &App, acquire: Command) -> Self {
        let trackers = trackers_for(&acquire);
        let task_app = app.clone();
        Self::new(app, trackers, DedupKey::of(&acquire), async move {
            let context = AcquireContext::of(&acquire);
            let response = task_app.call_leader(typed::outcome(acquire)).await?;
            acquire_result::granted(&task_app, response, &context).await
        })
    }
}

impl Wait<Vec<Grant>> {
    pub(crate) fn many(app: &App, acquire: Command) -> Self {
        let trackers = trackers_for(&acquire);
        let task_app = app.clone();
        Self::new(app, trackers, DedupKey::of(&acquire), async move {
            let context = AcquireContext::of(&acquire);
            let response = task_app.call_leader(typed::outcome(acquire)).await?;
            acquire_result::granted_many(&task_app, response, &context).await
        })
    }
}

/// Creates a tracker for each lock that the command may wait for.
fn trackers_for(command: &Command) -> Vec<PositionTracker> {
    let CommandInfo { lock, queueing, claims, .. } = CommandInfo::of(command);
    let mut trackers = Vec::new();
    if let Some(lock) = lock
        && let Some(queueing) = queueing
    {
        trackers.push(PositionTracker::new(lock.clone(), queueing.lease_id));
    }
    for claim in claims {
        trackers.push(PositionTracker::new(claim.name.clone(), claim.lease_id));
    }
    trackers
}

impl<T> Wait<T> {
    fn new(
        app: &App,
        trackers: Vec<PositionTracker>,
        dedup_key: Option<DedupKey>,
        result: impl Future<Output = AcquireResult<T>> + Send + 'static,
    ) -> Self {
        let result = Box::pin(traces::carried(result));
        let requested_ids = trackers.iter().map(|tracker| tracker.lease_id).collect();
        Self { app: app.clone(), dedup_key, result, trackers, requested_ids, has_started: false }
    }

    /// Starts the acquire, and returns its result if that arrives within [`FIRST_EVENT_DELAY`]. Such an
    /// acquire never subscribes to queue positions. Later calls return `None` at once.
    async fn early_result(&mut self) -> Option<AcquireResult<T>> {
        if std::mem::replace(&mut self.has_started, true) {
            return None;
        }
        if let Ok(result) = tokio::time::timeout(FIRST_EVENT_DELAY, &mut self.result).await {
            return Some(self.finish(result));
        }
        self.subscribe_to_positions();
        None
    }

    /// Waits until the acquire completes, its position changes or a keep-alive is due.
    pub(crate) async fn step(&mut self, ping_interval: Duration) -> WaitStep<T> {
        if let Some(result) = self.early_result().await {
            return WaitStep::Finished(Box::new(result));
        }

        // The timer is outside the loop, so that snapshots without a change do not postpone it.
        let ping = tokio::time::sleep(ping_interval);
        tokio::pin!(ping);
        loop {
            tokio::select! {
                biased;
                result = &mut self.result => return WaitStep::Finished(Box::new(self.finish(result))),
                (index, snapshot) = next_snapshot(&mut self.trackers) => {
                    if let Some(event) = self.on_snapshot(index, &snapshot) {
                        return WaitStep::Queued(Box::new(event));
                    }
                }
                () = &mut ping => return WaitStep::Ping,
            }
        }
    }

    /// Passes a queue snapshot to the tracker at `index`, and returns the event to send, if any.
    fn on_snapshot(&mut self, index: usize, snapshot: &QueueSnapshot) -> Option<QueuedEvent> {
        let positions = Arc::clone(&self.app.service.queue_positions);
        let is_queued = |lease_id: &LeaseId| positions.position(snapshot, *lease_id).is_some();
        if !is_queued(&self.trackers[index].lease_id) {
            self.adopt_original_lease_ids();

            // A pool request that may only join is narrowed to the locks of its holder, which then
            // get its first lease ids.
            if let Some(lease_id) = self.requested_ids.iter().copied().find(is_queued) {
                self.trackers[index].lease_id = lease_id;
            }
        }
        self.trackers[index].event(&self.app, snapshot)
    }

    fn finish(&self, result: AcquireResult<T>) -> AcquireResult<T> {
        result.map_err(|error| error.with_feature_level(&self.app.service))
    }

    /// If this acquire is a retry, switches to the lease ids of the original request, under which
    /// it is queued.
    ///
    /// This runs again whenever a lease id is missing from a queue, because a follower may receive
    /// the retry before it has applied the original request.
    fn adopt_original_lease_ids(&mut self) {
        let Some(dedup_key) = &self.dedup_key else { return };
        for (name, lease_id) in self.app.service.queued_leases(dedup_key) {
            if let Some(tracker) = self.trackers.iter_mut().find(|tracker| tracker.name == name) {
                tracker.lease_id = lease_id;
            }
        }
    }

    fn subscribe_to_positions(&mut self) {
        self.adopt_original_lease_ids();
        for tracker in &mut self.trackers {
            tracker.snapshots = Some(self.app.service.queue_positions.watch(&tracker.name));
        }
    }
}

impl PositionTracker {
    fn new(name: LockName, lease_id: LeaseId) -> Self {
        Self { name, lease_id, snapshots: None, last_sent: None }
    }

    /// Returns a `queued` event if it has news for the client since the last event.
    fn event(&mut self, app: &App, snapshot: &QueueSnapshot) -> Option<QueuedEvent> {
        // The request is missing if it is not queued yet on this node, or has left the queue.
        let position = app.service.queue_positions.position(snapshot, self.lease_id)?;
        let now = snapshot.read_at;
        let first_holder = snapshot.view.holders.first();
        let warning = first_holder.and_then(|holder| translate::holder(holder, now).warning());
        let current = Some((position, snapshot.frozen_by.clone(), warning));
        if self.last_sent == current {
            return None;
        }
        self.last_sent = current;

        let contention = contention::of_view(&snapshot.view);
        let waiters_ahead = position.saturating_sub(1);
        let explanation = app.explain_locally(&contention, waiters_ahead, now);
        let estimate_ms = explanation.estimate_ms;
        let place = Place { lock: self.name.to_string(), position, estimate_ms, why: explanation };
        let lease_id = self.lease_id.to_string();
        let freezes = app.freezes_covering(&self.name, now);
        Some(QueuedEvent { place, lease_id, freezes })
    }
}

/// Waits for the next snapshot of any of the queues, and returns it with the index of its tracker.
async fn next_snapshot(trackers: &mut [PositionTracker]) -> (usize, Arc<QueueSnapshot>) {
    let mut changes = Vec::new();
    for (index, tracker) in trackers.iter_mut().enumerate() {
        let Some(snapshots) = &mut tracker.snapshots else { continue };
        changes.push(Box::pin(async move { (index, snapshots.next().await) }));
    }

    // `select_all` panics on an empty list.
    if changes.is_empty() {
        return std::future::pending().await;
    }
    futures_util::future::select_all(changes).await.0
}

/// The events of an acquire that has not started yet, or is still waiting.
pub(crate) struct WaitEvents<T, B> {
    wait: Wait<T>,
    /// Produces the data of the `granted` event.
    granted: fn(&T, LeaseTime) -> B,
    permit: StreamPermit,
}

impl<T: Send + 'static, B: Serialize + 'static> WaitEvents<T, B> {
    /// Fails if the node or the caller has too many streams.
    pub(crate) fn new(wait: Wait<T>, granted: fn(&T, LeaseTime) -> B) -> Result<Self, ApiError> {
        let permit = wait.app.service.stream_permit(wait.app.caller())?;
        Ok(Self { wait, granted, permit })
    }

    /// Starts the acquire. If it ends before a position is reported, returns the only event of the stream.
    pub(crate) async fn only_event(&mut self) -> Option<Bytes> {
        let result = self.wait.early_result().await?;
        Some(last_event(result, self.granted))
    }

    /// Returns a response that streams the remaining events.
    pub(crate) fn into_response(self) -> Response {
        let Self { wait, granted, permit } = self;
        sse::respond(permit, Some(wait), move |wait| async move {
            // The state is `None` after the result has been sent, which closes the stream.
            let mut wait = wait?;
            Some(match wait.step(STREAM_PING_INTERVAL).await {
                WaitStep::Queued(event) => (sse::event("queued", None, &event), Some(wait)),
                WaitStep::Ping => (sse::ping(), Some(wait)),
                WaitStep::Finished(result) => (last_event(*result, granted), None),
            })
        })
    }
}

fn last_event<T, B: Serialize>(result: AcquireResult<T>, granted: fn(&T, LeaseTime) -> B) -> Bytes {
    match result {
        Ok((grant, now)) => sse::event("granted", None, &granted(&grant, now)),
        Err(error) => error_event(&error),
    }
}

/// Encodes an error as a `refused` event.
pub(crate) fn error_event(error: &ApiError) -> Bytes {
    sse::event("refused", None, error.problem())
}
