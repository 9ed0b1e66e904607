//! Turns lock events and periodic scans of the lock list into notifications.

use std::time::Duration;

use oarlock_client::stream::WatchEvent;
use oarlock_client::{Client, ClientError, StreamEvent, Watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::cursor::{Cursor, CursorLock};
use super::message::{self, BATCH_MAX, Notification};
use super::payload::PayloadFormat;
use super::permissions::PARTIAL_ACCESS;
use super::thresholds::ThresholdTracker;
use super::webhook::Webhook;
use super::{EventFilter, LOCK_PREFIX, NotifyArgs, RETRY_INTERVAL};
use crate::cli::output::rejection::PERMANENT;
use crate::cli::output::time_format::now_ms;
use crate::cli::{CliError, note, print_text};

/// Bounds of the interval between scans of the lock list; see [`scan_interval`].
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(30);
const SCAN_INTERVAL_MAX: Duration = Duration::from_mins(2);
/// Time during which events are batched into one message, for example when a session with many
/// locks expires.
const BATCH_WINDOW: Duration = Duration::from_millis(200);

/// The main loop of `oarlock notify`. It watches lock events, scans the lock list periodically, and
/// posts the resulting notifications to the webhook.
pub(super) struct EventWatcher<'a> {
    pub(super) client: &'a Client,
    pub(super) notify: &'a NotifyArgs,
    /// `None` in a dry run, which prints notifications to stdout.
    pub(super) webhook: Option<&'a Webhook>,
    /// The lock that elects the posting instance and stores the cursor.
    pub(super) own: CursorLock<'a>,
}

impl<'a> EventWatcher<'a> {
    pub(super) fn new(
        client: &'a Client,
        notify: &'a NotifyArgs,
        webhook: Option<&'a Webhook>,
        own: &'a str,
    ) -> Self {
        Self { client, notify, webhook, own: CursorLock::new(client, own, notify.lock.is_some()) }
    }

    /// Resumes from the previous instance's cursor. Returns only on an error.
    pub(super) async fn work(&self, lease_id: &str) -> CliError {
        match Cursor::open(&self.own, lease_id).await {
            Ok(position) => {
                note(&format!(
                    "oarlock: this instance holds {} and posts the notifications",
                    self.own.name
                ));
                self.follow(Some(position)).await
            }
            Err(failure) => failure,
        }
    }

    /// Processes the events after the cursor or, without a cursor, from now on.
    pub(super) async fn follow(&self, mut position: Option<Cursor<'_>>) -> CliError {
        let saved = position.as_ref().map(|position| position.saved).unwrap_or_default();
        let mut long = ThresholdTracker::new(saved.looked_ms);
        let from = saved.revision.map(|revision| revision.saturating_add(1));
        let mut watch = self.client.watch(&self.notify.prefix, from);
        let mut scan_at = Instant::now();
        loop {
            let done = if Instant::now() >= scan_at {
                let scanned = self.scan(&mut long, &mut position, &watch).await;
                let took = scanned.as_ref().copied().unwrap_or_default();
                scan_at = Instant::now() + scan_interval(took);
                scanned.map(drop)
            } else {
                match timeout_at(scan_at, watch.next()).await {
                    Err(_) => Ok(()),
                    Ok(Ok(event)) => self.announce(event, &mut position, &mut watch).await,
                    Ok(Err(error)) => self.resume(error, &mut position, &mut watch).await,
                }
            };
            match done {
                Err(failure) if position.is_some() || failure.exit_code == PERMANENT => {
                    return failure;
                }
                Err(failure) => {
                    note(&format!("oarlock: {}; retrying", failure.message));
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(()) => {}
            }
        }
    }

    /// Posts notifications for waits and holds that have exceeded their thresholds. Returns the
    /// duration of the scan.
    async fn scan(
        &self,
        long: &mut ThresholdTracker,
        position: &mut Option<Cursor<'_>>,
        watch: &Watch<'_>,
    ) -> Result<Duration, CliError> {
        let started_at = Instant::now();
        let looked_ms = now_ms();
        let notifications = long.scan(self.client, self.notify, self.own.name).await?;
        let took = started_at.elapsed();
        self.send(&notifications).await;
        if let Some(position) = position {
            position.save(watch.revision(), Some(looked_ms)).await?;
        }
        Ok(took)
    }

    /// Posts the notifications for `first` and for the events that follow within the batch window,
    /// and then saves the cursor.
    async fn announce(
        &self,
        first: StreamEvent,
        position: &mut Option<Cursor<'_>>,
        watch: &mut Watch<'_>,
    ) -> Result<(), CliError> {
        if first.kind == "only" {
            return Err(CliError::usage(PARTIAL_ACCESS));
        }
        let mut wanted: Vec<_> = self.wanted(&first).into_iter().collect();
        // While the webhook's rate limit delays the message, further events join it.
        let window_end = Instant::now() + BATCH_WINDOW;
        let until = self.webhook.map_or(window_end, |it| it.next_post_at().max(window_end));
        while !wanted.is_empty() && wanted.len() < BATCH_MAX && Instant::now() < until {
            // An error can be ignored here, because the next read of the watch returns it again.
            let Ok(Ok(event)) = timeout_at(until, watch.next()).await else { break };
            wanted.extend(self.wanted(&event));
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let mut notifications = Vec::with_capacity(wanted.len());
        for (on, event) in wanted {
            notifications.push(match on {
                Some(on) => message::of_event(self.client, on, &event).await,
                None => message::of_gap(&self.notify.prefix),
            });
        }
        self.send(&notifications).await;
        match position {
            Some(position) => position.save(watch.revision(), None).await,
            None => Ok(()),
        }
    }

    /// Returns the event and its category if it causes a notification. A gap has no category.
    fn wanted(&self, event: &StreamEvent) -> Option<(Option<EventFilter>, WatchEvent)> {
        if event.kind == "gap" {
            return Some((None, WatchEvent::default()));
        }
        let is_background = event.data["background"] == true;
        let on = EventFilter::of(&event.kind, event.data["how"].as_str(), is_background)?;
        let event: WatchEvent = serde_json::from_value(event.data.clone()).ok()?;
        let is_own = event.lock == self.own.name || event.lock.starts_with(LOCK_PREFIX);
        (!is_own && self.notify.on.contains(&on)).then_some((Some(on), event))
    }

    /// Recovers from `revision-gone` by posting a gap notification and restarting the watch at the
    /// oldest retained revision. Other errors are returned.
    async fn resume(
        &self,
        error: ClientError,
        position: &mut Option<Cursor<'_>>,
        watch: &mut Watch<'a>,
    ) -> Result<(), CliError> {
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

    /// Returns once the webhook has accepted the notifications.
    pub(super) async fn send(&self, notifications: &[Notification]) {
        match self.webhook {
            _ if notifications.is_empty() => {}
            Some(webhook) => webhook.send(notifications).await,
            None => print_text(&format!("{}\n", PayloadFormat::text(notifications, now_ms()))),
        }
    }
}

/// Returns the time until the next scan, so that scans of a long list take about 10 % of the time. A
/// scan can also be slow because of a fault, which must not suspend scanning for ten times as long.
fn scan_interval(last_scan: Duration) -> Duration {
    (10 * last_scan).clamp(SCAN_INTERVAL_MIN, SCAN_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_interval_stays_bounded_after_stalled_scan() {
        let intervals = [0, 5, 3_600].map(|seconds| scan_interval(Duration::from_secs(seconds)));
        assert_eq!(intervals, [30, 50, 120].map(Duration::from_secs));
    }
}
