//! `GET /v1/watch` streams lock events from this node's buffer of recent events.
//!
//! The node never waits for a watcher. If events under its prefixes are evicted before it reads them,
//! it gets a `gap` event and continues after the last evicted one.
//!
//! Events never contain a lease id or session id, because possession of the id authorizes its use.
//!
//! Keep-alive comments carry the revision up to which the stream is complete. Without it, a watcher
//! of idle locks would resume from an old revision, which a restarted node no longer has.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt;
use oarlock_client::stream::{End, Gap, Only, WatchEvent};
use oarlock_client::wire::{BACKGROUND_KEY, HOLDER_KEY};
use oarlock_core::command::{KEPT_KEY, RESULT_KEY};
use oarlock_core::event::{Event, EventKind, Notice, NoticeKind};
use oarlock_core::outcome::Grant;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::timing::STREAM_PING_INTERVAL;
use oarlock_service::gateway::streams::recent_events::{
    Cursor, FoundEvents, Interest, InterestKind, UnreadEvents, watched_lock,
};
use oarlock_service::identity::auth::name_pattern::VisibleNames;
use oarlock_service::telemetry::labels;
use serde::Serialize;
use tokio::time::{Sleep, sleep};

use super::command::OVERRIDE;
use super::sse;
use super::sse::StreamEnd;
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::{problems, translate};
use crate::net::http::rfc3339;
use crate::net::slow_reader::SlowReaderAllowed;

/// Time that a follower with a working connection to the leader gets to catch up with the revision
/// that a watcher requests.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A [`WatchEvent`] with the leader's wall-clock time. The field cannot be added to `WatchEvent`,
/// because that would break users of the client library who construct it with a struct literal.
#[derive(Serialize)]
struct TimedEvent<'a> {
    #[serde(flatten)]
    event: &'a WatchEvent,
    at: String,
    /// The name of the holder.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    /// Whether the request waits or waited in the background.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    background: bool,
    /// Of `changed`: the time until the new end, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    ends_in_ms: Option<u64>,
    /// `failed` or `stopped`, if the holder has reported a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<String>,
}

impl<'a> TimedEvent<'a> {
    /// Adds the time of an event, and the details that its lease's metadata has, to its wire form.
    fn new(wire_event: &'a WatchEvent, event: &Event) -> Self {
        let (metadata, ends_in_ms) = match &event.kind {
            EventKind::Granted { grant, .. } => (Some(&grant.metadata), None),
            EventKind::Queued { metadata, .. } | EventKind::Ended { metadata, .. } => {
                (Some(metadata), None)
            }
            // Only a change with a notice is shown to watchers, and only an edit sets a new end.
            EventKind::LeaseChanged { notice: Some(notice), .. } => match notice.kind {
                NoticeKind::Edited { ends_in_ms } => (Some(&notice.metadata), ends_in_ms),
                NoticeKind::CommandExpired => (Some(&notice.metadata), None),
            },
            _ => (None, None),
        };

        let mut holder = None;
        let mut background = false;
        let mut result = None;
        if let Some(metadata) = metadata {
            holder = metadata.get(HOLDER_KEY).map(str::to_owned);
            background = metadata.get(BACKGROUND_KEY).is_some();

            // The persistent lease of a named holder stores the result of a failed command, but its
            // work goes on. The result is shown only once the lease ends, or is kept after the
            // failure.
            let has_ended = matches!(event.kind, EventKind::Ended { .. });
            if has_ended || metadata.get(KEPT_KEY).is_some() {
                result = metadata.get(RESULT_KEY).map(str::to_owned);
            }
        }
        let at = rfc3339(event.wall_ms);
        Self { event: wire_event, at, holder, background, ends_in_ms, result }
    }
}

/// The server's state for one `GET /v1/watch` stream, which sends a client the events of the locks
/// under its prefix.
struct Watch {
    app: App,
    /// The watched names that the caller may inspect.
    ranges: Vec<NameRange>,
    cursor: Cursor,
    /// Encoded frames that have not been sent yet.
    frames: VecDeque<Bytes>,
    /// Fires when the next keep-alive comment is due.
    ping: Pin<Box<Sleep>>,
    /// Fires after [`CATCH_UP_TIMEOUT`]. Until then, a requested revision in the future may only
    /// mean that this node lags.
    catch_up_timer: Pin<Box<Sleep>>,
    stream_end: StreamEnd,
    is_finished: bool,
}

/// `GET /v1/watch` streams the events of the locks under a prefix.
pub(crate) fn open(request: &ApiRequest) -> Result<Response, ApiError> {
    let app = &request.app;
    let parameters = request.query(&["prefix", "from_revision"])?;
    let VisibleNames { ranges, only } =
        app.service.inspectable_names(app.caller(), parameters.prefix()?)?;

    let next_revision = app.service.recent().next_revision();
    // A reconnecting client repeats its original URL, so the id of its last event takes precedence.
    // Without either, the stream has only future events.
    let from_revision = match last_event_id(request.headers())? {
        Some(last_revision) => last_revision.saturating_add(1),
        None => parameters.number("from_revision", u64::MAX)?.unwrap_or(next_revision),
    };

    // A caller that may inspect only part of the prefix is first told which part it gets.
    let mut frames = VecDeque::new();
    if !only.is_empty() {
        frames.push_back(sse::event("only", None, &Only { only }));
    }
    frames.push_back(sse::progress_comment(from_revision));

    let cursor = open_cursor(app, &ranges, from_revision);
    let oldest = cursor.oldest_revision();
    // The node retains only recent events, and the client must not miss any without knowing.
    if from_revision < oldest {
        let error = problems::REVISION_GONE.error(format!(
            "the oldest revision on this node is {oldest}; read the current state of the locks, \
             then watch from that revision"
        ));
        return Err(error.with(|problem| problem.oldest_revision = Some(oldest)));
    }

    let permit = app.service.stream_permit(app.caller())?;
    let watch = Watch {
        app: app.clone(),
        ranges,
        cursor,
        frames,
        ping: Box::pin(sleep(STREAM_PING_INTERVAL)),
        catch_up_timer: Box::pin(sleep(CATCH_UP_TIMEOUT)),
        stream_end: sse::stream_end(app),
        is_finished: false,
    };
    let mut response = sse::respond(permit, watch, Watch::next);
    response.extensions_mut().insert(SlowReaderAllowed);
    Ok(response)
}

fn open_cursor(app: &App, ranges: &[NameRange], from: u64) -> Cursor {
    let interests =
        ranges.iter().map(|range| Interest::new(InterestKind::LocksUnder, range.start()));
    app.service.recent().cursor(from, interests)
}

/// Parses `Last-Event-ID`. It takes precedence over `from_revision`, because a reconnecting browser
/// sends the header together with its original query string.
fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get("last-event-id") else { return Ok(None) };
    if let Ok(text) = value.to_str()
        && let Ok(revision) = text.trim().parse::<u64>()
    {
        return Ok(Some(revision));
    }
    Err(ApiError::bad_request("Last-Event-ID must be a revision number"))
}

impl Watch {
    /// Waits for the next frame of the stream. Returns `None` after the last one.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        loop {
            if let Some(frame) = self.frames.pop_front() {
                return Some((frame, self));
            }
            if self.is_finished {
                return None;
            }

            // Also checked here, because a watcher that lags always finds events and never reaches
            // `wait`.
            if let Some(reason) = self.stream_end.as_mut().now_or_never() {
                self.end(reason);
                continue;
            }

            // The same applies to the keep-alive.
            if self.ping.as_mut().now_or_never().is_some() {
                self.ping = Box::pin(sleep(STREAM_PING_INTERVAL));
                self.frames.push_back(sse::progress_comment(self.cursor.position()));
                continue;
            }

            match self.cursor.read() {
                FoundEvents::Events(unread) => self.enqueue(&unread),
                // The watcher has lagged behind the events that this node retains.
                FoundEvents::Gap { oldest } => {
                    let gap = Gap { oldest_revision: oldest };
                    self.frames.push_back(sse::event("gap", None, &gap));
                }
                FoundEvents::Nothing if self.is_from_another_cluster() => self.restart_at_oldest(),
                FoundEvents::Nothing => self.wait().await,
            }
        }
    }

    fn enqueue(&mut self, unread: &UnreadEvents) {
        for event in unread.events() {
            let Some(name) = watched_lock(&event.kind) else { continue };
            if self.ranges.iter().any(|range| range.concerns(name)) {
                let frame = self.app.watch_frames.get_or_encode(event.revision.0, || encode(event));
                self.frames.extend(frame);
            }
        }
    }

    /// Whether the requested revision is still in the future after this node had time to catch up.
    /// The client must then have the revision from another cluster that no longer exists.
    fn is_from_another_cluster(&self) -> bool {
        self.catch_up_timer.is_elapsed()
            && self.cursor.position() > self.app.service.recent().next_revision()
    }

    fn restart_at_oldest(&mut self) {
        let oldest_revision = self.cursor.oldest_revision();
        self.cursor = open_cursor(&self.app, &self.ranges, oldest_revision);
        self.frames.push_back(sse::event("gap", None, &Gap { oldest_revision }));
    }

    fn end(&mut self, reason: &str) {
        self.is_finished = true;
        // In a rolling restart, the next node may have started after the last keep-alive comment.
        self.frames.push_back(sse::progress_comment(self.cursor.position()));
        self.frames.push_back(sse::event("end", None, &End { why: reason.to_owned() }));
    }

    async fn wait(&mut self) {
        tokio::select! {
            biased;
            () = self.cursor.changed() => {}
            reason = &mut self.stream_end => self.end(reason),
            () = &mut self.ping => {}
            () = &mut self.catch_up_timer, if !self.catch_up_timer.is_elapsed() => {}
        }
    }
}

/// Encodes an event. All watchers share the frame, so it must not depend on the caller.
fn encode(event: &Event) -> Option<Bytes> {
    let wire_event = watch_event(event)?;
    let id = wire_event.revision.to_string();
    Some(sse::event(&wire_event.kind, Some(&id), &TimedEvent::new(&wire_event, event)))
}

/// Converts an event to its wire form. Returns `None` if it is not reported to watchers. For a
/// freeze, `lock` is the frozen name or prefix.
fn watch_event(event: &Event) -> Option<WatchEvent> {
    let name = watched_lock(&event.kind)?;

    // A freeze is stored as a lease on a special lock name, so it has the events of a lease.
    let is_freeze = name.frozen().is_some();
    let of_kind = |kind: &str| WatchEvent {
        kind: kind.to_owned(),
        lock: name.shown().to_owned(),
        revision: event.revision.0,
        ..WatchEvent::default()
    };
    Some(match &event.kind {
        EventKind::Granted { grant, .. } if is_freeze => WatchEvent {
            token: Some(grant.token.0),
            owner: Some(translate::who(&grant.owner, &grant.metadata)),
            reason: grant.metadata.get("reason").map(str::to_owned),
            ..of_kind("frozen")
        },
        EventKind::Granted { grant, was_queued, .. } => {
            granted_event(grant, *was_queued, of_kind("granted"))
        }
        EventKind::Queued { owner, metadata, queue_length, .. } => WatchEvent {
            owner: Some(translate::who(owner, metadata)),
            queue_length: Some(*queue_length),
            ..of_kind("queued")
        },
        EventKind::Ended { ended, owner, metadata, held_ms, reason, .. } => {
            // A lease without a fencing token never held the lock.
            let end_label = labels::lease_end(ended.end_reason);
            let kind = match ended.token {
                Some(_) if is_freeze => "thawed",
                Some(_) => end_label,
                None => "left-queue",
            };
            // `how` is omitted if it would only repeat the kind.
            WatchEvent {
                token: ended.token.map(|token| token.0),
                owner: Some(translate::who(owner, metadata)),
                how: (kind != end_label).then(|| end_label.to_owned()),
                held_ms: ended.token.map(|_| *held_ms),
                reason: reason.as_ref().map(ToString::to_string),
                ..of_kind(kind)
            }
        }
        EventKind::LeaseChanged { notice: Some(notice), .. } => notice_event(notice, of_kind),
        EventKind::Reopened { .. } => of_kind("reopened"),
        EventKind::ValueChanged { token, .. } => {
            WatchEvent { token: token.map(|token| token.0), ..of_kind("value-changed") }
        }
        EventKind::SessionOpened { .. }
        | EventKind::SessionEnded { .. }
        | EventKind::LeaseChanged { .. }
        | EventKind::Published(_) => return None,
    })
}

/// Adds the details of a lock's grant to `base`, which has the fields common to all events.
fn granted_event(grant: &Grant, was_queued: bool, base: WatchEvent) -> WatchEvent {
    let override_reason = grant.metadata.get(OVERRIDE).map(str::to_owned);
    let label = if override_reason.is_some() {
        Some("override")
    } else if was_queued && grant.metadata.get(BACKGROUND_KEY).is_some() {
        Some("background")
    } else {
        None
    };

    WatchEvent {
        token: Some(grant.token.0),
        owner: Some(translate::who(&grant.owner, &grant.metadata)),
        mode: Some(translate::mode(grant.mode).0),
        queued: Some(was_queued),
        how: label.map(str::to_owned),
        reason: override_reason,
        ..base
    }
}

/// The event for a change of a lease whose grant continues.
fn notice_event(notice: &Notice, of_kind: impl Fn(&str) -> WatchEvent) -> WatchEvent {
    let (kind, reason) = match notice.kind {
        NoticeKind::Edited { .. } => ("changed", notice.metadata.get("reason").map(str::to_owned)),
        NoticeKind::CommandExpired => ("command-expired", None),
    };
    let owner = Some(translate::who(&notice.owner, &notice.metadata));
    WatchEvent { token: Some(notice.token.0), owner, reason, ..of_kind(kind) }
}
