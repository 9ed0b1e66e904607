//! Posts without the lock while it keeps all instances out: it is frozen or closed for long, or another program holds it.
//!
//! The lock only prevents that a notice comes twice, and no notice at all is worse. Of the instances that wait, the first
//! in the queue posts. It cannot save its position, so an instance that replaces it repeats its notices.

use std::time::Duration;

use oarlock_client::wire::InspectedLock;
use tokio::time::sleep;

use super::cursor::{self, Position};
use super::watcher::Follower;
use super::{TTL, message};
use crate::cli::flags::time::ms;
use crate::cli::output::escape::in_one_line;
use crate::cli::output::rejection::NEVER;
use crate::cli::{Failure, note};

/// The key of metadata that marks the request of an instance. Its text tells the instances apart.
pub(super) const INSTANCE_KEY: &str = "oarlock.notifier";
/// Time between two looks at the lock. A new holder writes its position sooner.
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// Runs beside the wait for the lock. Returns only a failure that no repetition avoids.
pub(super) async fn stand_in(follower: &Follower<'_>, instance: &str) -> Failure {
    let own = follower.own.name;
    let mut is_announced = false;
    loop {
        let why = kept_out(follower, instance).await;
        let text = format!(
            "{own} keeps `oarlock notify` out ({why}); notices go on, and some may come twice"
        );
        note(&format!("oarlock: WARNING: {}", in_one_line(&text)));
        let posting = async {
            let position = match Position::without_lock(&follower.own).await {
                Ok(position) => position,
                Err(failure) => return failure,
            };
            if !is_announced {
                follower.send(&[message::of_kept_out(own, &why)]).await;
                is_announced = true;
            }
            follower.follow(Some(position)).await
        };
        let failure = tokio::select! {
            () = relieved(follower, instance) => None,
            failure = posting => Some(failure),
        };
        match failure {
            None => {
                note("oarlock: this instance no longer has to post without its lock");
                is_announced = false;
            }
            Some(failure) if failure.code == NEVER => return failure,
            Some(failure) => note(&format!("oarlock: {}; trying again", failure.text)),
        }
    }
}

/// Waits until two looks in a row find that this instance has to post, and returns why.
async fn kept_out(follower: &Follower<'_>, instance: &str) -> String {
    let mut was_kept_out = false;
    loop {
        let why = next_look(follower).await.and_then(|lock| obstacle(&lock, instance));
        match why {
            Some(why) if was_kept_out => return why,
            why => was_kept_out = why.is_some(),
        }
    }
}

/// Waits until another instance posts, or the lock is about to reopen.
async fn relieved(follower: &Follower<'_>, instance: &str) {
    while next_look(follower).await.is_none_or(|lock| obstacle(&lock, instance).is_some()) {}
}

async fn next_look(follower: &Follower<'_>) -> Option<InspectedLock> {
    sleep(LOOK_EVERY).await;
    follower.client.inspect_all(follower.own.name, false).await.ok()
}

/// What keeps all instances from the lock, if this is the one that has to post meanwhile.
fn obstacle(inspected: &InspectedLock, instance: &str) -> Option<String> {
    let lock = &inspected.lock;
    // The instances of every release write their position when they get the lock.
    let is_at_work = lock.value.as_ref().is_some_and(|it| it.current && cursor::is_one(&it.value));
    let first = lock.waiters.iter().find_map(|waiter| waiter.metadata.get(INSTANCE_KEY));
    // The lock of an instance that was lost is closed for at most its TTL, and that instance may post until then.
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
    fn only_a_holder_that_has_written_a_position_is_an_instance() {
        assert_eq!(obstacle(&lock(r#"{"revision":7}"#, true, &[]), "me"), None);
        for other in [lock(r#"{"revision":7}"#, false, &[]), lock("mine", true, &[])] {
            assert_eq!(obstacle(&other, "me").as_deref(), Some("held by eve"));
        }
    }

    #[test]
    fn the_first_instance_in_the_queue_posts() {
        let queue =
            [json!({}), json!({ INSTANCE_KEY: "first" }), json!({ INSTANCE_KEY: "second" })];
        let lock = lock("{}", false, &queue);
        assert!(obstacle(&lock, "first").is_some());
        assert!(obstacle(&lock, "second").is_none());
    }
}
