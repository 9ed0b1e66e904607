//! Keeps notifications flowing while no instance can acquire the notifier's lock, because it is
//! frozen, in a long lock-delay, or held by another application.
//!
//! The lock only prevents duplicates, and missing notifications are worse than duplicates. The
//! first instance in the queue therefore posts without the lock. It cannot save its cursor, so its
//! successor posts the same notifications again.

use std::time::Duration;

use oarlock_client::wire::InspectedLock;
use tokio::time::sleep;

use super::cursor::{self, Cursor};
use super::watcher::EventWatcher;
use super::{TTL, message};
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
/// and returns only on a permanent error.
pub(super) async fn post_without_lock(watcher: &EventWatcher<'_>, instance: &str) -> CliError {
    let own = watcher.own.name;
    let mut is_announced = false;
    loop {
        let why = kept_out(watcher, instance).await;
        let text = format!(
            "`oarlock notify` cannot acquire its lock {own} ({why}); notifications continue, but \
             may be duplicated"
        );
        note(&format!("oarlock: WARNING: {}", escape_line(&text)));
        let posting = async {
            let position = match Cursor::without_lock(&watcher.own).await {
                Ok(position) => position,
                Err(failure) => return failure,
            };
            if !is_announced {
                watcher.send(&[message::of_kept_out(own, &why)]).await;
                is_announced = true;
            }
            watcher.follow(Some(position)).await
        };
        let failure = tokio::select! {
            () = wait_until_unblocked(watcher, instance) => None,
            failure = posting => Some(failure),
        };
        match failure {
            None => {
                note("oarlock: this instance has stopped posting without its lock");
                is_announced = false;
            }
            Some(failure) if failure.exit_code == PERMANENT => return failure,
            Some(failure) => note(&format!("oarlock: {}; retrying", failure.message)),
        }
    }
}

/// Waits until two consecutive polls show that this instance has to post, and returns the reason.
async fn kept_out(watcher: &EventWatcher<'_>, instance: &str) -> String {
    let mut was_kept_out = false;
    loop {
        let why = poll_lock(watcher).await.and_then(|lock| obstacle(&lock, instance));
        match why {
            Some(why) if was_kept_out => return why,
            why => was_kept_out = why.is_some(),
        }
    }
}

/// Waits until another instance posts, or the lock is about to become available.
async fn wait_until_unblocked(watcher: &EventWatcher<'_>, instance: &str) {
    while poll_lock(watcher).await.is_none_or(|lock| obstacle(&lock, instance).is_some()) {}
}

async fn poll_lock(watcher: &EventWatcher<'_>) -> Option<InspectedLock> {
    sleep(POLL_INTERVAL).await;
    watcher.client.inspect_all(watcher.own.name, false).await.ok()
}

/// Returns the reason why the lock is blocked, if this instance is the one that has to post in the
/// meantime.
fn obstacle(inspected: &InspectedLock, instance: &str) -> Option<String> {
    let lock = &inspected.lock;
    // Notifiers of every release write their cursor as soon as they acquire the lock.
    let is_at_work =
        lock.value.as_ref().is_some_and(|it| it.current && cursor::is_cursor(&it.value));
    let first = lock.waiters.iter().find_map(|waiter| waiter.metadata.get(INSTANCE_KEY));
    // After an instance is lost, the lock-delay lasts at most its TTL, and that instance may still
    // be posting until then.
    let reopens_in_ms = lock.why.as_ref().and_then(|why| why.reopens_in_ms);
    let reopens_soon = reopens_in_ms.is_some_and(|left_ms| left_ms <= ms(TTL));
    let has_to_post = !is_at_work && !reopens_soon && first.is_none_or(|first| first == instance);
    has_to_post.then(|| lock.why.as_ref().map(|why| why.text.clone()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn lock(value: &str, is_current: bool, waiters: &[Value]) -> InspectedLock {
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
        serde_json::from_value(lock).expect("a lock")
    }

    #[test]
    fn holder_is_notifier_only_if_it_wrote_cursor() {
        assert_eq!(obstacle(&lock(r#"{"revision":7}"#, true, &[]), "me"), None);
        for other in [lock(r#"{"revision":7}"#, false, &[]), lock("mine", true, &[])] {
            assert_eq!(obstacle(&other, "me").as_deref(), Some("held by eve"));
        }
    }

    #[test]
    fn first_queued_instance_posts_without_lock() {
        let queue =
            [json!({}), json!({ INSTANCE_KEY: "first" }), json!({ INSTANCE_KEY: "second" })];
        let lock = lock("{}", false, &queue);
        assert!(obstacle(&lock, "first").is_some());
        assert!(obstacle(&lock, "second").is_none());
    }
}
