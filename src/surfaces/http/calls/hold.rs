//! `GET /v1/hold/{name}`: a lock that lives as long as its connection.
//!
//! ```text
//!  acquire (TTL = grace) -> queued* -> granted -> renew every grace/3 (at most 10 s) while the client listens; `wanted` if others wait
//!                                                   | connection gone: renewals stop, free in grace
//!                                                   | lease over: `lost`
//! ```
//!
//! Renewals go through the log. A reconnect with the same request id, at any node, finds the lease and
//! continues it. After `lost` and after a final `refused` the node refuses a reconnect: browsers reconnect by
//! themselves, and would take the lock again without being asked. A client may learn of a loss after another
//! client was granted the lock, so the resource has to check the token (P10).

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use oarlock_client::stream::{End, Held};
use oarlock_client::wire;
use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::limits;
use oarlock_core::outcome::{Grant, Rejection};
use oarlock_service::ask;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::call::Reply;
use oarlock_service::labels;
use oarlock_service::replicator::Replicator;
use serde::de::{self, IntoDeserializer as _};
use serde::{Deserialize as _, Serialize};

use super::sse::StreamEnd;
use super::wait::{self, Wait, WaitStep};
use super::{command, leases, sse};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::Refusal;
use crate::http::wire::query::Parameters;
use crate::http::wire::{contention, name, problems, translate};
use crate::net::browser;

const KNOWN: &[&str] = &["owner", "grace_ms", "wait_ms", "mode", "permits", "limit", "request_id"];
const GRACE_MS: u64 = 10_000;
/// Shortest grace. The node renews three times in it, so a shorter one would cause too much load.
const GRACE_MS_MIN: u64 = 1_000;
const NOTE: &str = "the node keeps the lock while this connection lives, and frees it within grace_ms \
                    after the connection is lost. You may learn of a loss after another client was \
                    granted the lock: let the resource refuse smaller tokens";

enum HoldState<R: Replicator> {
    Waiting(Wait<R, Box<Grant>>, Duration),
    Held(Hold<R>),
    Over,
}

/// A lease that this node keeps alive for its client.
struct Hold<R: Replicator> {
    app: App<R>,
    lease_id: LeaseId,
    lock: LockName,
    /// Time to the next renewal.
    pause: Duration,
    every: Duration,
    ended: StreamEnd,
    /// Who waited when the client was told last.
    wanted: Option<wire::Wanted>,
}

pub(crate) async fn open<R: Replicator>(request: ApiRequest<R>) -> Result<Response, Refusal> {
    if sse::is_return(request.headers()) {
        // Stops a browser from reconnecting (HTML standard, "Server-sent events").
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    if !browser::may_act(request.headers()) {
        return Err(problems::FORBIDDEN.refuse(
            "a link or a page of another site can have caused this request, and it would take a lock; \
             browsers tell a node over HTTPS and on loopback that its own page asks",
        ));
    }
    let lock = request.lock()?;
    name::check_new(lock.as_str())?;
    let parameters = request.query(KNOWN)?;
    let grace_ms = parameters.number("grace_ms", limits::GRACE_MS_MAX)?.unwrap_or(GRACE_MS);
    if grace_ms < GRACE_MS_MIN {
        return Err(Refusal::bad_request("`grace_ms` has to be at least 1000"));
    }
    let key = request.idempotency_key()?;
    if parameters.text("request_id").or(key).is_none() {
        return Err(Refusal::bad_request(
            "`request_id` is missing: send a UUID, with which a reconnect finds its lock again",
        ));
    }
    let wanted = wanted(&parameters, grace_ms)?;
    let acquire = command::acquire(&request.app, lock, wanted, key).await?;
    // Before the answer begins, so that a refusal has its status.
    let scope = Scope::Name(acquire.name.as_str());
    request.app.service.permit(request.app.caller(), Verb::Acquire, scope)?;
    let place = (request.app.service.stream_place()?, request.app.caller().count_stream()?);
    let every = Duration::from_millis(grace_ms / 3).min(sse::PING_EVERY);
    let state = HoldState::Waiting(Wait::one(&request.app, Command::Acquire(acquire)), every);
    Ok(sse::respond(place, state, HoldState::next))
}

/// The body of an acquire that says the same as these parameters.
fn wanted(parameters: &Parameters, grace_ms: u64) -> Result<wire::AcquireRequest, Refusal> {
    let text = |key| parameters.text(key).map(str::to_owned);
    let parsed =
        parameters.text("mode").map(|name| wire::Mode::deserialize(name.into_deserializer()));
    let mode = parsed.transpose().map_err(|_: de::value::Error| {
        Refusal::bad_request("`mode` has to be exclusive, shared or permits")
    })?;
    let permits_max = u64::from(limits::PERMITS_MAX);
    Ok(wire::AcquireRequest {
        owner: text("owner"),
        ttl_ms: wire::TtlMs::Ms(grace_ms),
        wait_ms: parameters.number("wait_ms", limits::WAIT_MS_MAX)?,
        mode,
        permits: parameters.number("permits", permits_max)?,
        limit: parameters.number("limit", permits_max)?,
        request_id: text("request_id"),
        grace_ms: Some(grace_ms),
        ..wire::AcquireRequest::default()
    })
}

impl<R: Replicator> HoldState<R> {
    async fn next(self) -> Option<(Bytes, Self)> {
        match self {
            Self::Over => None,
            Self::Waiting(mut wait, every) => match wait.step(every.min(sse::PING_EVERY)).await {
                WaitStep::Send(frame) => Some((frame, Self::Waiting(wait, every))),
                WaitStep::Over(answer) => Some(match *answer {
                    Ok((grant, now)) => {
                        let lease = translate::lease(&grant, now);
                        let granted = Held { lease, note: NOTE.to_owned() };
                        let lease_id = grant.lease_id;
                        let lock = grant.name;
                        let app = wait.app;
                        // A lease that a reconnect continues may expire soon.
                        let left = Duration::from_millis(granted.lease.remaining_ms.unwrap_or(0));
                        let pause = if left > every * 2 { every } else { Duration::ZERO };
                        let ended = sse::end_of(&app);
                        let wanted = None;
                        let hold = Hold { app, lease_id, lock, pause, every, ended, wanted };
                        (sse::event("granted", None, &granted), Self::Held(hold))
                    }
                    Err(refusal) => (refused(&refusal), Self::Over),
                }),
            },
            Self::Held(mut hold) => Some(match hold.renew().await {
                Ok(()) => (hold.news().unwrap_or_else(sse::ping), Self::Held(hold)),
                Err(last) => (last, Self::Over),
            }),
        }
    }
}

/// A refusal as the last event. A client may come back after one that another try can mend: it then keeps its
/// place in the queue.
fn refused(refusal: &Refusal) -> Bytes {
    if refusal.status() >= 500 {
        return wait::refused(refusal);
    }
    sse::event("refused", Some(sse::LAST), refusal.problem())
}

/// The last event of a hold whose lease has ended.
#[derive(Serialize)]
struct Lost {
    lock: String,
    how: &'static str,
    /// The reason that an operator gave for a force release.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl<R: Replicator> Hold<R> {
    /// An event if another request waits first, or a newer build.
    fn news(&mut self) -> Option<Bytes> {
        let previous = std::mem::replace(&mut self.wanted, leases::wanted(&self.app, &self.lock));
        let wanted = self.wanted.as_ref()?;
        let is_sent = previous.is_some_and(|previous| wanted.is_same(&previous));
        (!is_sent).then(|| sse::event("wanted", None, wanted))
    }

    /// Renews the lease once, after the pause. If the lease or the stream has ended, returns the last
    /// event. A renewal without an answer is no loss: the next one follows, and the lease clock stands
    /// still without a leader.
    async fn renew(&mut self) -> Result<(), Bytes> {
        let pause = std::mem::replace(&mut self.pause, self.every);
        let Self { app, lease_id, lock, every, ended, .. } = self;
        let renewed = async {
            tokio::time::sleep(pause).await;
            app.service.ask(&app.request.clone().within(*every), ask::renew(*lease_id)).await
        };
        let reply = tokio::select! {
            biased;
            reply = renewed => reply,
            why = ended => return Err(sse::event("end", None, &End { why: why.to_owned() })),
        };
        let Ok(Reply { body: Err(rejection), .. }) = reply else { return Ok(()) };
        let (how, reason) = match rejection {
            Rejection::LeaseGone(ended) => {
                let reason = app.service.reason_of(&ended).await.filter(contention::is_given);
                (labels::lease_end(ended.how), reason.map(|reason| reason.to_string()))
            }
            Rejection::LeaseUnknown => ("unknown", None),
            _ => return Ok(()),
        };
        let lost = Lost { lock: lock.to_string(), how, reason };
        Err(sse::event("lost", Some(sse::LAST), &lost))
    }
}
