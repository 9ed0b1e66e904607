//! `GET /v1/hold/{name}` holds a lock for as long as the connection stays open.
//!
//! The node acquires the lock with a TTL of `grace_ms` and renews it on the client's behalf, every
//! third of the TTL but at least once per ping. Renewals go through the log like any others.
//!
//! ```text
//!  acquire -> queued* -> granted -> renew periodically; `wanted` if other clients wait
//!                                     ├─ disconnect: renewals stop, the lease expires
//!                                     └─ lease expired or force-released: `lost`
//! ```
//!
//! The response is a stream of server-sent events, or of text lines if the client requests
//! `text/plain`.
//!
//! A client that reconnects to any node with the same request id resumes its lease. After `lost` or
//! a final `refused`, the node responds to a reconnect with 204. Browsers reconnect automatically
//! and would otherwise acquire the lock again without the user's intent.
//!
//! `lost` can arrive after another client was granted the lock, so the protected resource must
//! check fencing tokens (P10).

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use oarlock_client::stream::{End, Held};
use oarlock_client::wire::{self, WithTerms};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::limits;
use oarlock_core::outcome::{Grant, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_core::timing::STREAM_PING_INTERVAL;
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use oarlock_service::rpc::typed;
use oarlock_service::telemetry::labels;
use serde::de::{self, IntoDeserializer as _};
use serde::{Deserialize as _, Serialize};

use super::plain_text::{self, line};
use super::sse::StreamEnd;
use super::wait::{self, QueuedEvent, Wait, WaitStep};
use super::{command, leases, sse};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::query::Parameters;
use crate::http::wire::translate::{self, WithHolder};
use crate::http::wire::{contention, name, problems};
use crate::net::csrf;
use crate::net::http::TEXT;

pub(super) const QUERY_PARAMETERS: &[&str] =
    &["owner", "grace_ms", "wait_ms", "mode", "permits", "limit", "request_id", "as", "held"];
const GRACE_MS: u64 = 10_000;
/// Minimum `grace_ms`. The node renews three times per grace period, so a shorter one would cause
/// too much load.
const GRACE_MS_MIN: u64 = 1_000;
/// Makes a browser reconnect after one second instead of three or more. If a proxy closes the
/// connection of a waiter, its queue position lasts for `GRACE_MS_AFTER_CLOSE_MAX`.
const RETRY_FIELD: &[u8] = b"retry: 1000\n";
const NOTE: &str = "the node holds the lock while this connection is open, and releases it within \
                    grace_ms after a disconnect. Another client may get the lock before you \
                    detect the loss, so make the protected resource reject older fencing tokens";

/// The state of a hold stream. `Waiting` also carries the renewal interval.
enum HoldState {
    Waiting(Wait<Box<Grant>>, Duration),
    Held(Hold),
    Finished,
}

/// An event of a hold stream, before it is encoded as a server-sent event or as text lines.
enum HoldEvent {
    Queued(Box<QueuedEvent>),
    /// A keep-alive while the request is queued.
    Ping,
    Granted(Box<Grant>, LeaseTime),
    Rejected(ApiError),
    /// A renewal attempt has finished, successfully or not. `new_waiters` is set if the waiters
    /// have changed since they were last reported.
    Renewal {
        is_renewed: bool,
        new_waiters: Option<Box<wire::Wanted>>,
    },
    Lost(LostEvent),
    /// The node closes the stream for the given reason.
    End(&'static str),
}

/// A lease that this node renews on behalf of a connected client.
struct Hold {
    app: App,
    lease_id: LeaseId,
    lock: LockName,
    /// Delay before the next renewal.
    delay: Duration,
    interval: Duration,
    stream_end: StreamEnd,
    /// The waiters as of the last successful renewal.
    wanted: Option<wire::Wanted>,
}

/// `GET /v1/hold/{name}` acquires a lock, and renews it for as long as the response stream is open.
/// After a disconnect, the lease expires within `grace_ms` unless the client reconnects.
pub(crate) async fn open(request: ApiRequest) -> Result<Response, ApiError> {
    if sse::is_reconnect_after_final(request.headers()) {
        // A browser reconnects even after the final event, and would acquire the lock again. A 204
        // stops it (HTML standard, "Server-sent events").
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    if !csrf::allows_side_effects(request.headers()) {
        return Err(problems::FORBIDDEN.error(
            "request denied: it would acquire a lock, and may have come from a link or page on \
             another site; a browser can prove that a request is same-origin only over HTTPS or \
             on loopback",
        ));
    }

    let lock = request.lock()?;
    // An acquire rejects a name that users could confuse with another, for example because of an
    // invisible character. Other requests accept it, so that existing locks stay usable.
    name::check_new(lock.as_str())?;
    let parameters = request.query(QUERY_PARAMETERS)?;

    let grace_ms = parameters.number("grace_ms", limits::GRACE_MS_MAX)?.unwrap_or(GRACE_MS);
    if grace_ms < GRACE_MS_MIN {
        return Err(ApiError::bad_request("`grace_ms` must be at least 1000"));
    }

    let idempotency_key = request.idempotency_key()?;
    let is_plain_text = plain_text::is_requested(request.headers());
    // A client of an event stream reconnects automatically, and must then find its own lease. A
    // plain text client, such as curl, does not reconnect.
    if !is_plain_text && parameters.text("request_id").or(idempotency_key).is_none() {
        return Err(ApiError::bad_request(
            "`request_id` is required: a UUID that lets you resume the hold after a reconnect",
        ));
    }

    let app = &request.app;
    let params = acquire_request(&parameters, grace_ms)?;
    let acquire = command::one(app, lock.clone(), params, idempotency_key).await?;

    // Check the permission, the age of a JWT (`continue_work`, which proposes nothing) and the
    // stream limits before the stream starts, while the status code can still report a failure.
    app.service.permit(app.caller(), Action::Acquire, Scope::Name(lock.as_str()))?;
    app.service.continue_work(&app.request, RpcRequest::Propose(acquire.clone())).await?;
    let permit = app.service.stream_permit(app.caller())?;

    // `grace_ms` is also the TTL, so the lease outlasts a failed renewal.
    let interval = Duration::from_millis(grace_ms / 3).min(STREAM_PING_INTERVAL);
    let state = HoldState::Waiting(Wait::one(app, acquire), interval);
    let encode = if is_plain_text { HoldEvent::into_lines } else { HoldEvent::into_event };
    let mut response = sse::respond(permit, state, move |state| async move {
        let (event, next) = state.next().await?;
        Some((encode(event), next))
    });
    if is_plain_text {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
    }
    Ok(response)
}

/// Translates the query parameters to the equivalent body of an acquire.
fn acquire_request(
    parameters: &Parameters,
    grace_ms: u64,
) -> Result<WithTerms<wire::AcquireRequest>, ApiError> {
    let mode = parameters.text("mode").map(parse_mode).transpose()?;

    // `as` names a holder. Its lease is command-scoped (`inside`): it has its own TTL and does not
    // outlive the client, because it lasts as long as the connection.
    let mut options = wire::Terms::default();
    if let Some(holder_name) = parameters.text("as") {
        options.holder = Some(holder_name.to_owned());
        options.inside = Some(true);
    }

    // With `held`, the request fails unless that holder already has the lock.
    if parameters.is_set("held")? {
        options.held = Some(true);
    }

    let permits_max = u64::from(limits::PERMITS_MAX);
    // The grace period is also the TTL, so the lease expires that long after the renewals stop.
    let request = wire::AcquireRequest {
        owner: parameters.text("owner").map(str::to_owned),
        ttl_ms: wire::TtlMs::Ms(grace_ms),
        wait_ms: parameters.number("wait_ms", limits::WAIT_MS_MAX)?,
        mode,
        permits: parameters.number("permits", permits_max)?,
        limit: parameters.number("limit", permits_max)?,
        request_id: parameters.text("request_id").map(str::to_owned),
        grace_ms: Some(grace_ms),
        ..wire::AcquireRequest::default()
    };
    Ok(WithTerms { request, terms: options })
}

fn parse_mode(name: &str) -> Result<wire::Mode, ApiError> {
    wire::Mode::deserialize(name.into_deserializer()).map_err(|_: de::value::Error| {
        ApiError::bad_request("`mode` must be exclusive, shared or permits")
    })
}

impl HoldState {
    /// Waits for the next event, and returns it with the following state. `None` closes the stream.
    async fn next(self) -> Option<(HoldEvent, Self)> {
        match self {
            Self::Finished => None,
            Self::Waiting(mut wait, interval) => Some(match wait.step(interval).await {
                WaitStep::Queued(event) => {
                    (HoldEvent::Queued(event), Self::Waiting(wait, interval))
                }
                WaitStep::Ping => (HoldEvent::Ping, Self::Waiting(wait, interval)),
                WaitStep::Finished(result) => match *result {
                    Ok((grant, now)) => {
                        let hold = Hold::new(wait.app, &grant, now, interval);
                        (HoldEvent::Granted(grant, now), Self::Held(hold))
                    }
                    Err(error) => (HoldEvent::Rejected(error), Self::Finished),
                },
            }),
            // A renewal without a response is `Ok(false)`. The lock may still be held.
            Self::Held(mut hold) => Some(match hold.renew().await {
                Ok(is_renewed) => {
                    // The holder is told of new waiters only together with an acknowledged renewal.
                    let new_waiters = if is_renewed { hold.new_waiters() } else { None };
                    (HoldEvent::Renewal { is_renewed, new_waiters }, Self::Held(hold))
                }
                Err(final_event) => (final_event, Self::Finished),
            }),
        }
    }
}

impl HoldEvent {
    /// Encodes the event as a server-sent event. A client that reconnects with `FINAL_EVENT_ID`
    /// gets a 204, so that it does not acquire the lock again. A renewal, even a failed one, is
    /// only a keep-alive unless it reports new waiters.
    fn into_event(self) -> Bytes {
        match self {
            Self::Queued(event) => {
                [RETRY_FIELD, &sse::event("queued", None, &event)].concat().into()
            }
            Self::Ping | Self::Renewal { new_waiters: None, .. } => sse::ping(),
            Self::Granted(grant, now) => {
                let held = Held { lease: translate::lease(&grant, now), note: NOTE.to_owned() };
                sse::event("granted", None, &WithHolder::new(held, &grant))
            }
            // A server error is retryable, so it is not marked as final: a client that reconnects
            // keeps its queue position.
            Self::Rejected(error) if error.status() >= 500 => wait::error_event(&error),
            Self::Rejected(error) => {
                sse::event("refused", Some(sse::FINAL_EVENT_ID), error.problem())
            }
            Self::Renewal { new_waiters: Some(wanted), .. } => sse::event("wanted", None, &wanted),
            Self::Lost(lost) => sse::event("lost", Some(sse::FINAL_EVENT_ID), &lost),
            // Not final: the lease may still be held, and a reconnect to any node resumes it.
            Self::End(reason) => sse::event("end", None, &End { why: reason.to_owned() }),
        }
    }

    /// Encodes the event as lines of text, for a client that has requested `text/plain`.
    fn into_lines(self) -> Bytes {
        match self {
            Self::Queued(event) => line(&["queued", &event.place.position.to_string()]),
            Self::Ping => line(&["ping"]),
            Self::Granted(grant, _now) => {
                format!("granted\ntoken {}\nlease {}\n", grant.token.0, grant.lease_id).into()
            }
            Self::Rejected(error) => {
                let (kind, detail) = error.kind_and_detail();
                line(&["refused", kind, detail])
            }
            // Write nothing after a failed renewal. The client's read timeout then fires before
            // another client can acquire the lock.
            Self::Renewal { is_renewed: false, .. } => Bytes::new(),
            Self::Renewal { new_waiters: None, .. } => line(&["renewed"]),
            // The waiters have changed, so tell the holder how many clients want its lock.
            Self::Renewal { new_waiters: Some(wanted), .. } => {
                format!("renewed\nwanted {}\n", wanted.waiting).into()
            }
            Self::Lost(lost) => {
                line(&["lost", lost.how, lost.reason.as_deref().unwrap_or_default()])
            }
            Self::End(reason) => line(&["end", reason]),
        }
    }
}

/// The data of the `lost` event, which closes a hold stream whose lease no longer exists.
#[derive(Serialize)]
struct LostEvent {
    lock: String,
    how: &'static str,
    /// The reason that an operator gave for a force release.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl Hold {
    fn new(app: App, grant: &Grant, now: LeaseTime, interval: Duration) -> Self {
        // A lease that is resumed after a reconnect may be about to expire. Renew it immediately.
        let remaining_ms = translate::remaining(grant.deadline, now).unwrap_or(0);
        let expires_soon = Duration::from_millis(remaining_ms) <= interval * 2;
        let delay = if expires_soon { Duration::ZERO } else { interval };

        let stream_end = sse::stream_end(&app);
        let lock = grant.name.clone();
        Self { app, lease_id: grant.lease_id, lock, delay, interval, stream_end, wanted: None }
    }

    /// Returns the lock's waiters if the first waiter or the latest waiting build has changed since
    /// the previous renewal.
    fn new_waiters(&mut self) -> Option<Box<wire::Wanted>> {
        let previous =
            std::mem::replace(&mut self.wanted, leases::wanted(&self.app, self.lease_id));
        let wanted = self.wanted.as_ref()?;
        if previous.is_some_and(|previous| wanted.is_same(&previous)) {
            return None;
        }
        Some(Box::new(wanted.clone()))
    }

    /// Waits for the renewal delay, renews the lease, and returns whether the leader acknowledged
    /// the renewal. Returns the final event as an error if the lease is gone or the stream must
    /// close.
    ///
    /// A renewal without a response does not mean that the lock is lost. The next renewal follows,
    /// and the lease clock does not advance while there is no leader.
    async fn renew(&mut self) -> Result<bool, HoldEvent> {
        // The first renewal has no delay if the lease expires soon. Later ones wait one interval.
        let delay = std::mem::replace(&mut self.delay, self.interval);
        let Self { app, lease_id, lock, interval, stream_end, .. } = self;
        let renewal = async {
            tokio::time::sleep(delay).await;
            app.service.send(&app.request.clone().within(*interval), typed::renew(*lease_id)).await
        };
        let response = tokio::select! {
            biased;
            response = renewal => response,
            reason = stream_end => return Err(HoldEvent::End(reason)),
        };

        let Ok(RpcResponse { body: result, .. }) = response else { return Ok(false) };
        let (end_label, force_reason) = match result {
            Ok(_) => return Ok(true),
            Err(Rejection::LeaseGone(ended)) => {
                // If an operator has forced the release and given a reason, pass it on.
                let reason =
                    app.service.force_reason(&ended).await.filter(contention::is_specified);
                (labels::lease_end(ended.end_reason), reason.map(|reason| reason.to_string()))
            }
            Err(Rejection::LeaseUnknown) => ("unknown", None),
            // No other rejection proves that the lease is gone.
            Err(_) => return Ok(false),
        };

        let lost = LostEvent { lock: lock.to_string(), how: end_label, reason: force_reason };
        Err(HoldEvent::Lost(lost))
    }
}
