//! Streams the progress of a waiting acquire as server-sent events: `queued` whenever its queue
//! position or the lock's freezes change, then `granted` or `refused`.
//!
//! The acquire is the same service call as without events. If the client closes the stream, the
//! call is dropped and the disconnect is recorded in the log.
//!
//! Positions come from the service's `queue_positions`, which reads each queue at most once per
//! second. A grant therefore immediately wakes only the stream that received it, not all waiters of
//! the lock.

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
use oarlock_service::ask;
use oarlock_service::called::queue_positions::QueueSnapshot;
use oarlock_service::called::repeats::RepeatKey;
use oarlock_service::descriptor::Descriptor;
use oarlock_service::replicator::Replicator;
use oarlock_service::traces;
use serde::Serialize;
use tokio::sync::watch;

use super::acquire_result::{self, AskedFor};
use super::sse;
use crate::http::app::App;
use crate::http::wire::contention;
use crate::http::wire::error::Refusal;

/// An acquire that completes within this time produces no `queued` event.
const QUIET: Duration = Duration::from_millis(50);

/// The result of an acquire, with the lease clock at the time of the response.
type Answer<T> = Result<(T, LeaseTime), Refusal>;

/// An acquire in progress, which also tracks its position in the queue of each requested lock.
pub(crate) struct Wait<R: Replicator, T> {
    pub(crate) app: App<R>,
    repeat_key: Option<RepeatKey>,
    answer: Pin<Box<dyn Future<Output = Answer<T>> + Send>>,
    /// One entry per requested lock.
    places: Vec<Queued>,
    began: bool,
}

/// Tracks the position of a waiting acquire in the queue of one lock.
struct Queued {
    name: LockName,
    lease_id: LeaseId,
    rounds: Option<watch::Receiver<Arc<QueueSnapshot>>>,
    /// The position and the freeze tokens that the last event reported.
    last_sent: Option<(u64, Vec<Token>)>,
}

/// The data of a `queued` event. The lease id authorizes leaving the queue and releasing the lock,
/// so it is sent only on the waiter's own connection.
#[derive(Serialize)]
pub(crate) struct QueuedEvent {
    #[serde(flatten)]
    pub(crate) place: Place,
    lease_id: String,
    /// Sent even if empty, so that a client can distinguish "no freezes" from an older node that
    /// omits the field.
    freezes: Vec<Freeze>,
}

/// The next thing to send for a waiting acquire: a new position, a keep-alive or the result.
pub(crate) enum WaitStep<T> {
    Queued(Box<QueuedEvent>),
    Ping,
    Over(Box<Answer<T>>),
}

impl<R: Replicator> Wait<R, Box<Grant>> {
    pub(crate) fn one(app: &App<R>, acquire: Command) -> Self {
        let places = places_of(&acquire);
        let asks = app.clone();
        Self::new(app, places, RepeatKey::of(&acquire), async move {
            let asked = AskedFor::of(&acquire);
            let reply = asks.ask(ask::outcome(acquire)).await?;
            acquire_result::granted(&asks, reply, &asked).await
        })
    }
}

impl<R: Replicator> Wait<R, Vec<Grant>> {
    pub(crate) fn many(app: &App<R>, many: Command) -> Self {
        let places = places_of(&many);
        let asks = app.clone();
        Self::new(app, places, RepeatKey::of(&many), async move {
            let asked = AskedFor::of(&many);
            let reply = asks.ask(ask::outcome(many)).await?;
            acquire_result::granted_many(&asks, reply, &asked).await
        })
    }
}

/// Creates a tracker for each lock that the command may wait for.
fn places_of(command: &Command) -> Vec<Queued> {
    let Descriptor { lock, queueing, claims, .. } = Descriptor::of(command);
    let one = lock.cloned().zip(queueing.map(|it| it.lease_id));
    let many = claims.iter().map(|claim| (claim.name.clone(), claim.lease_id));
    let place = |(name, lease_id)| Queued { name, lease_id, rounds: None, last_sent: None };
    one.into_iter().chain(many).map(place).collect()
}

impl<R: Replicator, T> Wait<R, T> {
    fn new(
        app: &App<R>,
        places: Vec<Queued>,
        repeat_key: Option<RepeatKey>,
        answer: impl Future<Output = Answer<T>> + Send + 'static,
    ) -> Self {
        let answer = Box::pin(traces::carried(answer));
        Self { app: app.clone(), repeat_key, answer, places, began: false }
    }

    /// Waits until the acquire completes, its position changes or a keep-alive is due.
    pub(crate) async fn step(&mut self, ping_every: Duration) -> WaitStep<T> {
        if !self.began {
            self.began = true;
            tokio::select! {
                biased;
                answer = &mut self.answer => return WaitStep::Over(Box::new(answer)),
                () = tokio::time::sleep(QUIET) => {}
            }
            self.look_at_places();
        }
        let ping = tokio::time::sleep(ping_every);
        tokio::pin!(ping);
        loop {
            tokio::select! {
                biased;
                answer = &mut self.answer => return WaitStep::Over(Box::new(answer)),
                (at, round) = round(&mut self.places) => {
                    let is_placed = |place: &Queued| round.position(place.lease_id).is_some();
                    if !self.places.get(at).is_some_and(is_placed) {
                        self.resume();
                    }
                    let place = self.places.get_mut(at);
                    if let Some(event) = place.and_then(|place| place.event(&self.app, &round)) {
                        return WaitStep::Queued(Box::new(event));
                    }
                }
                () = &mut ping => return WaitStep::Ping,
            }
        }
    }

    /// If this acquire is a retry, switches to the lease ids of the original request, under which
    /// it is queued.
    ///
    /// This runs again whenever a lease id is missing from a queue, because a follower may receive
    /// the retry before it has applied the original request.
    fn resume(&mut self) {
        let first = self.repeat_key.as_ref().map(|key| self.app.service.waiting_of(key));
        for (name, lease_id) in first.into_iter().flatten() {
            if let Some(place) = self.places.iter_mut().find(|place| place.name == name) {
                place.lease_id = lease_id;
            }
        }
    }

    fn look_at_places(&mut self) {
        self.resume();
        for place in &mut self.places {
            let mut rounds = self.app.service.queue_positions.watch(&place.name);
            rounds.mark_changed();
            place.rounds = Some(rounds);
        }
    }
}

impl Queued {
    /// Returns a `queued` event if the position or the freezes have changed since the last event.
    fn event<R: Replicator>(
        &mut self,
        app: &App<R>,
        ranked: &QueueSnapshot,
    ) -> Option<QueuedEvent> {
        let position = ranked.position(self.lease_id)?;
        let news = Some((position, ranked.frozen_by.clone()));
        if self.last_sent == news {
            return None;
        }
        self.last_sent = news;
        let contention = contention::of_view(&ranked.view);
        let why = app.why_here(&contention, position.saturating_sub(1), ranked.view.now);
        let estimate_ms = why.estimate_ms;
        let place = Place { lock: self.name.to_string(), position, estimate_ms, why };
        let lease_id = self.lease_id.to_string();
        let freezes = app.freezes_over(&self.name, ranked.view.now);
        Some(QueuedEvent { place, lease_id, freezes })
    }
}

/// Waits for the next snapshot of any of the queues, and returns it with the index of its tracker.
async fn round(places: &mut [Queued]) -> (usize, Arc<QueueSnapshot>) {
    let changes = places
        .iter_mut()
        .enumerate()
        .filter_map(|(at, place)| {
            let rounds = place.rounds.as_mut()?;
            Some(Box::pin(async move {
                match rounds.changed().await {
                    Ok(()) => (at, Arc::clone(&rounds.borrow_and_update())),
                    Err(_closed) => std::future::pending().await,
                }
            }))
        })
        .collect::<Vec<_>>();
    if changes.is_empty() {
        return std::future::pending().await;
    }
    futures_util::future::select_all(changes).await.0
}

/// Builds the event stream of an acquire. `granted` produces the data of the `granted` event.
pub(crate) fn respond<R: Replicator, T: Send + 'static, B: Serialize + 'static>(
    wait: Wait<R, T>,
    granted: fn(&T, LeaseTime) -> B,
) -> Result<Response, Refusal> {
    let service = &wait.app.service;
    let place = (service.stream_place()?, wait.app.caller().count_stream()?);
    Ok(sse::respond(place, Some(wait), move |wait| async move {
        let mut wait = wait?;
        Some(match wait.step(sse::PING_EVERY).await {
            WaitStep::Queued(event) => (sse::event("queued", None, &event), Some(wait)),
            WaitStep::Ping => (sse::ping(), Some(wait)),
            WaitStep::Over(answer) => match *answer {
                Ok((grant, now)) => (sse::event("granted", None, &granted(&grant, now)), None),
                Err(refusal) => (refused(&refusal), None),
            },
        })
    }))
}

/// Encodes an error as a `refused` event.
pub(crate) fn refused(refusal: &Refusal) -> Bytes {
    sse::event("refused", None, refusal.problem())
}
