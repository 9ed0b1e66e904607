//! Keeps notifications flowing while no instance can acquire the notifier's lock, because it is
//! frozen, in a long lock-delay, or held by another application.
//!
//! The lock only prevents duplicates, and missing notifications are worse than duplicates. The
//! first instance in the queue therefore posts without the lock. It cannot save its cursor, so its
//! successor posts the same notifications again.

use std::time::Duration;

use oarlock_client::wire::Lock;
use tokio::time::sleep;

use super::cursor::{self, Cursor};
use super::watcher::EventWatcher;
use super::{TTL, log_retry, message};
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::flags::duration::ms;
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::PERMANENT;
use crate::cli::{CliError, note};

/// The metadata key that marks a request as coming from a notifier. The value identifies the
/// instance.
pub(super) const INSTANCE_KEY: &str = "oarlock.notifier";
/// Interval between polls of the lock. A new holder writes its cursor in less time than this.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Posts notifications whenever the lock is blocked. Runs concurrently with the wait for the lock,
/// and returns only on a permanent error. `instance_id` identifies this instance in the lock's
/// queue.
pub(super) async fn post_without_lock(watcher: &EventWatcher<'_>, instance_id: &str) -> CliError {
    let lock_name = watcher.lock.name;
    let mut is_announced = false;
    loop {
        let reason = wait_until_blocked(watcher, instance_id).await;
        let warning = format!(
            "`oarlock notify` cannot acquire its lock {lock_name} ({reason}); notifications \
             continue, but may be duplicated"
        );
        note(&format!("oarlock: WARNING: {}", escape_line(&warning)));

        let post = async {
            let cursor = match Cursor::without_lock(&watcher.lock).await {
                Ok(cursor) => cursor,
                Err(error) => return error,
            };
            // The chat gets one warning for each blockage, not one for each retry after an error.
            if !is_announced {
                watcher.send(&[message::of_blocked_lock(lock_name, &reason)]).await;
                is_announced = true;
            }
            watcher.follow(Some(cursor)).await
        };
        let result = tokio::select! {
            () = wait_until_unblocked(watcher, instance_id) => Ok(()),
            error = post => Err(error),
        };

        // A retry needs no backoff, because the next wait starts with one poll interval.
        match result {
            Ok(()) => {
                note("oarlock: this instance has stopped posting without its lock");
                is_announced = false;
            }
            Err(error) if error.exit_code == PERMANENT => return error,
            Err(error) => log_retry(&error),
        }
    }
}

/// Waits until two consecutive polls show that this instance has to post, and returns the reason.
/// One poll is not enough, because it can see a new holder that has not written its cursor yet.
async fn wait_until_blocked(watcher: &EventWatcher<'_>, instance_id: &str) -> String {
    let mut was_blocked = false;
    loop {
        if let Some(lock) = poll_lock(watcher).await
            && let Some(reason) = reason_to_post(&lock, instance_id)
        {
            if was_blocked {
                return reason;
            }
            was_blocked = true;
        } else {
            was_blocked = false;
        }
    }
}

/// Waits until another instance posts, or the lock is about to become available. A failed poll
/// shows neither, so posting continues.
async fn wait_until_unblocked(watcher: &EventWatcher<'_>, instance_id: &str) {
    loop {
        if let Some(lock) = poll_lock(watcher).await
            && reason_to_post(&lock, instance_id).is_none()
        {
            return;
        }
    }
}

/// Inspects the lock after one poll interval. Returns `None` if the request fails.
async fn poll_lock(watcher: &EventWatcher<'_>) -> Option<Lock> {
    sleep(POLL_INTERVAL).await;
    watcher.client.inspect(watcher.lock.name, LINEARIZABLE).await.ok()
}

/// Returns the reason why no instance can acquire the notifier's lock, if this instance is the one
/// that has to post notifications without it.
fn reason_to_post(lock: &Lock, instance_id: &str) -> Option<String> {
    // If the current holder has written a cursor (its position in the event stream) as the value,
    // it is a notifier, which posts. Notifiers of every release do so as soon as they acquire the
    // lock.
    if lock.value.as_ref().is_some_and(|value| value.current && cursor::is_cursor(&value.value)) {
        return None;
    }

    // A lock-delay of at most the TTL can follow the loss of an instance, which may still be
    // posting until it ends. Only a longer delay counts as blocked.
    if let Some(why) = &lock.why
        && why.reopens_in_ms.is_some_and(|remaining_ms| remaining_ms <= ms(TTL))
    {
        return None;
    }

    // To avoid duplicates, only the first instance in the queue posts. If none is queued, this one
    // does.
    let first_instance = lock.waiters.iter().find_map(|waiter| waiter.metadata.get(INSTANCE_KEY));
    if first_instance.is_some_and(|first_id| first_id != instance_id) {
        return None;
    }
    // Even without an explanation from the node, no notifier is known to be posting.
    Some(lock.why.as_ref().map_or_default(|why| why.text.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn lock(value: &str, is_current: bool, waiters: &[Value]) -> Lock {
        let waiter = |metadata| {
            json!({ "owner": "o", "mode": "exclusive", "position": 1, "waiting_ms": 1, "attached": true,
                "metadata": metadata })
        };
        let lock = json!({
            "lock": "a", "held": true, "holders": [], "holder_count": 1, "queue_length": 0, "token_ceiling": 9,
            "waiters": waiters.iter().map(waiter).collect::<Vec<_>>(),
            "why": { "cause": "held", "text": "held by eve", "holders": [], "ahead": 0 },
            "value": { "lock": "a", "value": value, "token": 1, "owner": "o", "written": "", "revision": 1,
                "current": is_current },
        });
        serde_json::from_value(lock).expect("the JSON fits the type")
    }

    #[test]
    fn holder_is_notifier_only_if_it_wrote_cursor() {
        assert_eq!(reason_to_post(&lock(r#"{"revision":7}"#, true, &[]), "me"), None);
        for other in [lock(r#"{"revision":7}"#, false, &[]), lock("mine", true, &[])] {
            assert_eq!(reason_to_post(&other, "me").as_deref(), Some("held by eve"));
        }
    }

    #[test]
    fn first_queued_instance_posts_without_lock() {
        let queue =
            [json!({}), json!({ INSTANCE_KEY: "first" }), json!({ INSTANCE_KEY: "second" })];
        let lock = lock("{}", false, &queue);
        assert!(reason_to_post(&lock, "first").is_some());
        assert!(reason_to_post(&lock, "second").is_none());
    }
}
