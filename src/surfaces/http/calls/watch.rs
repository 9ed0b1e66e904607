//! `GET /v1/watch`: the recent events of this node, as server-sent events.
//!
//! A watcher that reads too slowly gets `gap` and continues; the node never waits for it. No event has a
//! lease or session id, because that is the right to use the lease. The comments of a stream carry the revision up to
//! which it is complete, so that a watcher of quiet locks can resume on a busy node.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt;
use oarlock_client::stream::{End, Gap, Only, WatchEvent};
use oarlock_client::wire::{BACKGROUND_KEY, HOLDER_KEY};
use oarlock_core::event::{Event, EventKind, Notice, NoticeKind};
use oarlock_core::ids::LockName;
use oarlock_service::called::reads::concerns_one;
use oarlock_service::called::recent_events::FoundEvents;
use oarlock_service::labels;
use oarlock_service::replicator::Replicator;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

use super::command::OVERRIDE;
use super::sse;
use super::sse::StreamEnd;
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::Refusal;
use crate::http::wire::{problems, translate};
use crate::net::http::rfc3339;
use crate::net::patience::MayPause;

/// How far behind a follower in touch with its leader may be.
const CATCH_UP: Duration = Duration::from_secs(2);

/// An event with the wall clock of the leader. Programs construct a [`WatchEvent`] field by field, so it gets no new field.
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
}

impl<'a> TimedEvent<'a> {
    fn new(shown: &'a WatchEvent, event: &Event) -> Self {
        let (metadata, ends_in_ms) = match &event.kind {
            EventKind::Granted { grant, .. } => (Some(&grant.metadata), None),
            EventKind::Queued { metadata, .. } | EventKind::Ended { metadata, .. } => {
                (Some(metadata), None)
            }
            EventKind::LeaseChanged { notice: Some(notice), .. } => match notice.kind {
                NoticeKind::Edited { ends_in_ms } => (Some(&notice.metadata), ends_in_ms),
                NoticeKind::CommandExpired => (Some(&notice.metadata), None),
            },
            _ => (None, None),
        };
        let text = |key| translate::text_of(metadata?, key);
        let holder = text(HOLDER_KEY);
        let background = text(BACKGROUND_KEY).is_some();
        Self { event: shown, at: rfc3339(event.wall_ms), holder, background, ends_in_ms }
    }
}

struct Watch<R: Replicator> {
    app: App<R>,
    /// What the names of the watched locks begin with, one or the other.
    beginnings: Vec<String>,
    /// The revision that is wanted next.
    from: u64,
    ready: VecDeque<Bytes>,
    /// When the next comment is due.
    ping: Pin<Box<Sleep>>,
    /// Until when this node may still have to learn of the revision before the wanted one.
    catches_up: Pin<Box<Sleep>>,
    news: watch::Receiver<u64>,
    ended: StreamEnd,
    over: bool,
}

pub(crate) fn open<R: Replicator>(request: &ApiRequest<R>) -> Result<Response, Refusal> {
    let parameters = request.query(&["prefix", "from_revision"])?;
    let prefix = parameters.prefix()?.to_owned();
    let part = request.app.service.part(request.app.caller(), &prefix)?;
    // Subscribed before the range is read, so that no event falls in between.
    let news = request.app.service.recent().news();
    let (oldest, next) = request.app.service.recent().range();
    let from = match last_event_id(request.headers())? {
        Some(last) => last.saturating_add(1),
        None => parameters.number("from_revision", u64::MAX)?.unwrap_or(next),
    };
    if from < oldest {
        let refusal = problems::REVISION_GONE.refuse(format!(
            "this node keeps events from revision {oldest} on; inspect the locks, then watch from \
             that revision"
        ));
        return Err(refusal.with(|problem| problem.oldest_revision = Some(oldest)));
    }
    let place = (request.app.service.stream_place()?, request.app.caller().count_stream()?);
    let ended = sse::end_of(&request.app);
    let only = part.as_ref().map(|only| sse::event("only", None, &Only { only: only.clone() }));
    let ready = only.into_iter().chain([sse::complete_to(from)]).collect();
    let beginnings = part.unwrap_or(vec![prefix]);
    let ping = Box::pin(sleep(sse::PING_EVERY));
    let app = request.app.clone();
    let catches_up = Box::pin(sleep(CATCH_UP));
    let watch = Watch { app, beginnings, from, ready, ping, catches_up, news, ended, over: false };
    let mut response = sse::respond(place, watch, Watch::next);
    response.extensions_mut().insert(MayPause);
    Ok(response)
}

/// The header that browsers send when they come back; it wins over the query, which they repeat.
fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, Refusal> {
    let Some(value) = headers.get("last-event-id") else { return Ok(None) };
    let number = value.to_str().ok().and_then(|text| text.trim().parse().ok());
    number.map(Some).ok_or_else(|| {
        Refusal::bad_request("Last-Event-ID has to be a revision, which is a number")
    })
}

impl<R: Replicator> Watch<R> {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        loop {
            if let Some(frame) = self.ready.pop_front() {
                return Some((frame, self));
            }
            if self.over {
                return None;
            }
            // Checked here too, because a watcher that is behind always finds events and never waits.
            if let Some(why) = self.ended.as_mut().now_or_never() {
                self.end(why);
                continue;
            }
            // So is the comment: events of other locks may come all the time.
            if self.ping.as_mut().now_or_never().is_some() {
                self.ping = Box::pin(sleep(sse::PING_EVERY));
                self.ready.push_back(sse::complete_to(self.from));
                continue;
            }
            self.news.borrow_and_update();
            match self.app.service.recent().read(self.from) {
                FoundEvents::Events(batch) => self.take(&batch),
                FoundEvents::Gap { oldest } => {
                    self.from = oldest;
                    let gap = Gap { oldest_revision: oldest };
                    self.ready.push_back(sse::event("gap", None, &gap));
                }
                FoundEvents::Nothing if self.is_of_another_cluster() => self.begin_anew(),
                FoundEvents::Nothing => self.wait().await,
            }
        }
    }

    fn take(&mut self, batch: &[Event]) {
        for event in batch.iter().filter(|event| event.revision.0 >= self.from) {
            if let Some(shown) = watch_event(event, &self.beginnings) {
                let id = shown.revision.to_string();
                let timed = TimedEvent::new(&shown, event);
                self.ready.push_back(sse::event(&shown.kind, Some(&id), &timed));
            }
        }
        if let Some(last) = batch.last() {
            self.from = last.revision.0.saturating_add(1);
        }
    }

    /// Whether the wanted revision is not the next one, although this node had time to catch up: the client knows it from a
    /// cluster that is gone.
    fn is_of_another_cluster(&self) -> bool {
        self.catches_up.is_elapsed() && self.from > self.app.service.recent().range().1
    }

    fn begin_anew(&mut self) {
        (self.from, _) = self.app.service.recent().range();
        self.ready.push_back(sse::event("gap", None, &Gap { oldest_revision: self.from }));
    }

    fn end(&mut self, why: &str) {
        self.over = true;
        self.ready.push_back(sse::event("end", None, &End { why: why.to_owned() }));
    }

    async fn wait(&mut self) {
        tokio::select! {
            biased;
            _ = self.news.changed() => {}
            why = &mut self.ended => self.end(why),
            () = &mut self.ping => {}
            () = &mut self.catches_up, if !self.catches_up.is_elapsed() => {}
        }
    }
}

/// The lock that an event is about.
fn lock_of(kind: &EventKind) -> Option<&LockName> {
    match kind {
        EventKind::Granted { grant, .. } => Some(&grant.name),
        EventKind::Ended { ended, .. } => Some(&ended.name),
        EventKind::Queued { name, .. }
        | EventKind::Reopened { name }
        | EventKind::LeaseChanged { name, notice: Some(_), .. }
        | EventKind::ValueChanged { name, .. } => Some(name),
        EventKind::SessionOpened { .. }
        | EventKind::SessionEnded { .. }
        | EventKind::LeaseChanged { .. }
        | EventKind::Published(_) => None,
    }
}

/// An event as watchers see it; `None` if it is about no lock, or about another. A freeze has the name of what it
/// covers.
fn watch_event(event: &Event, beginnings: &[String]) -> Option<WatchEvent> {
    let name = lock_of(&event.kind).filter(|name| concerns_one(name, beginnings))?;
    let frozen = name.frozen();
    let of_kind = |kind: &str| WatchEvent {
        kind: kind.to_owned(),
        lock: name.shown().to_owned(),
        revision: event.revision.0,
        ..WatchEvent::default()
    };
    Some(match &event.kind {
        EventKind::Granted { grant, .. } if frozen.is_some() => WatchEvent {
            token: Some(grant.token.0),
            owner: Some(translate::who(&grant.owner, &grant.metadata)),
            reason: translate::text_of(&grant.metadata, "reason"),
            ..of_kind("frozen")
        },
        EventKind::Granted { grant, queued, .. } => {
            let overridden = translate::text_of(&grant.metadata, OVERRIDE);
            let is_background =
                *queued && translate::text_of(&grant.metadata, BACKGROUND_KEY).is_some();
            let how =
                overridden.as_ref().map(|_| "override").or(is_background.then_some("background"));
            WatchEvent {
                token: Some(grant.token.0),
                owner: Some(translate::who(&grant.owner, &grant.metadata)),
                mode: Some(translate::mode(grant.mode).0),
                queued: Some(*queued),
                how: how.map(str::to_owned),
                reason: overridden,
                ..of_kind("granted")
            }
        }
        EventKind::Queued { owner, metadata, queue_length, .. } => WatchEvent {
            owner: Some(translate::who(owner, metadata)),
            queue_length: Some(*queue_length),
            ..of_kind("queued")
        },
        EventKind::Ended { ended, owner, metadata, held_ms, reason } => {
            let how = labels::lease_end(ended.how);
            let kind = match ended.token {
                Some(_) if frozen.is_some() => "thawed",
                Some(_) => how,
                None => "left-queue",
            };
            WatchEvent {
                token: ended.token.map(|token| token.0),
                owner: Some(translate::who(owner, metadata)),
                how: (kind != how).then(|| how.to_owned()),
                held_ms: ended.token.map(|_| *held_ms),
                reason: reason.as_ref().map(ToString::to_string),
                ..of_kind(kind)
            }
        }
        EventKind::LeaseChanged { notice: Some(notice), .. } => noticed(notice, of_kind),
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

/// The event for a change of a lease whose grant continues.
fn noticed(notice: &Notice, of_kind: impl Fn(&str) -> WatchEvent) -> WatchEvent {
    let (kind, reason) = match notice.kind {
        NoticeKind::Edited { .. } => ("changed", translate::text_of(&notice.metadata, "reason")),
        NoticeKind::CommandExpired => ("command-expired", None),
    };
    let owner = Some(translate::who(&notice.owner, &notice.metadata));
    WatchEvent { token: Some(notice.token.0), owner, reason, ..of_kind(kind) }
}
