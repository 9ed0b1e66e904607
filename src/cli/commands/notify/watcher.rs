//! Follows the events, looks at the list of locks now and then, and passes on what is worth a notice.

use std::time::Duration;

use oarlock_client::stream::WatchEvent;
use oarlock_client::{Client, ClientError, StreamEvent, Watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::cursor::{OwnLock, Position};
use super::message::{self, Notice, TOGETHER_MAX};
use super::payload::Form;
use super::permissions::SEES_A_PART;
use super::thresholds::Long;
use super::webhook::Hook;
use super::{Notify, OWN, On, PAUSE};
use crate::cli::output::rejection::NEVER;
use crate::cli::output::time_format::now_ms;
use crate::cli::{Failure, note, print_text};

/// Time between two looks at the list of locks. It is longer if the list is so long that a look takes more than a tenth
/// of it.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// How long events are collected for one message, such as those of a session with many locks.
const COLLECTED_FOR: Duration = Duration::from_millis(200);

pub(super) struct Follower<'a> {
    pub(super) client: &'a Client,
    pub(super) notify: &'a Notify,
    /// Without it, notices go to the terminal.
    pub(super) hook: Option<&'a Hook>,
    /// The lock of the instance that posts.
    pub(super) own: OwnLock<'a>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        client: &'a Client,
        notify: &'a Notify,
        hook: Option<&'a Hook>,
        own: &'a str,
    ) -> Self {
        Self { client, notify, hook, own: OwnLock::new(client, own, notify.lock.is_some()) }
    }

    /// Goes on where the former instance ended. Returns only if that is not possible.
    pub(super) async fn work(&self, lease_id: &str) -> Failure {
        match Position::open(&self.own, lease_id).await {
            Ok(position) => {
                note(&format!(
                    "oarlock: this instance posts the notices, and holds {}",
                    self.own.name
                ));
                self.follow(Some(position)).await
            }
            Err(failure) => failure,
        }
    }

    /// Follows the events after a position, or from now on.
    pub(super) async fn follow(&self, mut position: Option<Position<'_>>) -> Failure {
        let saved = position.as_ref().map(|position| position.saved).unwrap_or_default();
        let mut long = Long::new(saved.looked_ms);
        let from = saved.revision.map(|revision| revision.saturating_add(1));
        let mut watch = self.client.watch(&self.notify.prefix, from);
        let mut look_at = Instant::now();
        loop {
            let done = if Instant::now() >= look_at {
                let looked = self.look(&mut long, &mut position, &watch).await;
                let pause = looked.as_ref().map_or(LOOK_EVERY, |took| LOOK_EVERY.max(10 * *took));
                look_at = Instant::now() + pause;
                looked.map(drop)
            } else {
                match timeout_at(look_at, watch.next()).await {
                    Err(_) => Ok(()),
                    Ok(Ok(event)) => self.announce(event, &mut position, &mut watch).await,
                    Ok(Err(error)) => self.resume(error, &mut position, &mut watch).await,
                }
            };
            match done {
                Err(failure) if position.is_some() || failure.code == NEVER => return failure,
                Err(failure) => {
                    note(&format!("oarlock: {}; trying again", failure.text));
                    sleep(PAUSE).await;
                }
                Ok(()) => {}
            }
        }
    }

    /// Posts notices about waits and holds that have become long. Returns how long it took to read the list.
    async fn look(
        &self,
        long: &mut Long,
        position: &mut Option<Position<'_>>,
        watch: &Watch<'_>,
    ) -> Result<Duration, Failure> {
        let began = Instant::now();
        let looked_ms = now_ms();
        let notices = long.look(self.client, self.notify, self.own.name).await?;
        let took = began.elapsed();
        self.send(&notices).await;
        if let Some(position) = position {
            position.save(watch.revision(), Some(looked_ms)).await?;
        }
        Ok(took)
    }

    /// Posts notices about an event, and about those that come with it.
    async fn announce(
        &self,
        first: StreamEvent,
        position: &mut Option<Position<'_>>,
        watch: &mut Watch<'_>,
    ) -> Result<(), Failure> {
        if first.kind == "only" {
            return Err(Failure::usage(SEES_A_PART));
        }
        let mut wanted: Vec<_> = self.wanted(&first).into_iter().collect();
        let until = Instant::now() + COLLECTED_FOR;
        while !wanted.is_empty() && wanted.len() < TOGETHER_MAX && Instant::now() < until {
            // A watch that failed fails again when it is asked next.
            let Ok(Ok(event)) = timeout_at(until, watch.next()).await else { break };
            wanted.extend(self.wanted(&event));
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let mut notices = Vec::with_capacity(wanted.len());
        for (on, event) in wanted {
            notices.push(match on {
                Some(on) => message::of_event(self.client, on, &event).await,
                None => message::of_gap(&self.notify.prefix),
            });
        }
        self.send(&notices).await;
        match position {
            Some(position) => position.save(watch.revision(), None).await,
            None => Ok(()),
        }
    }

    /// The event if there is a notice about it. A gap has no kind.
    fn wanted(&self, event: &StreamEvent) -> Option<(Option<On>, WatchEvent)> {
        if event.kind == "gap" {
            return Some((None, WatchEvent::default()));
        }
        let is_background = event.data["background"] == true;
        let on = On::of(&event.kind, event.data["how"].as_str(), is_background)?;
        let event: WatchEvent = serde_json::from_value(event.data.clone()).ok()?;
        let is_own = event.lock == self.own.name || event.lock.starts_with(OWN);
        (!is_own && self.notify.on.contains(&on)).then_some((Some(on), event))
    }

    /// Goes on after a failed watch, also if the nodes no longer have all events.
    async fn resume(
        &self,
        error: ClientError,
        position: &mut Option<Position<'_>>,
        watch: &mut Watch<'a>,
    ) -> Result<(), Failure> {
        let oldest = match &error {
            ClientError::Refused(problem) if problem.kind == "revision-gone" => {
                problem.oldest_revision
            }
            _ => None,
        };
        let Some(oldest) = oldest else { return Err(error.into()) };
        self.send(&[message::of_gap(&self.notify.prefix)]).await;
        *watch = self.client.watch(&self.notify.prefix, Some(oldest));
        match position {
            Some(position) => position.save(Some(oldest.saturating_sub(1)), None).await,
            None => Ok(()),
        }
    }

    /// Returns once the webhook has accepted the notices.
    pub(super) async fn send(&self, notices: &[Notice]) {
        match self.hook {
            _ if notices.is_empty() => {}
            Some(hook) => hook.send(notices).await,
            None => print_text(&format!("{}\n", Form::text(notices, now_ms()))),
        }
    }
}
