//! Tasks that read and watch the locks of jobs through the Rust client, as a dashboard or the
//! follower of an election does.

use std::sync::Arc;
use std::time::Duration;

use oarlock_client::wire::Lock;
use oarlock_client::{Change, Client, ClientError, ListOptions};
use tokio::time::timeout;

use super::Settings;
use super::runner::{ELECTION_LOCK, LOCKS};
use crate::random::Random;
use crate::users::{UserEnv, sleep_ms};

const WATCHED_PREFIX: &str = "work-";

/// The range of the time between two reads.
const PAUSE_MS: (u64, u64) = (20, 400);

/// The interval at which a task that waits for an event checks whether the run is over.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(settings: Arc<Settings>, env: UserEnv, random: Random) {
    let client = settings.shared_client(&env.wait_for_token().await);
    tokio::join!(
        read_locks(&client, &env, random),
        watch_locks(&client, &env),
        follow_election(&client, &env)
    );
}

async fn read_locks(client: &Client, env: &UserEnv, mut random: Random) {
    let mut last_token = 1;
    while !env.is_stopping() {
        let sent_at = env.now.ms();
        let result = match random.within(0, 4) {
            0 => read_value(client, env).await,
            1 => check_token(client, env, last_token).await,
            2 => client
                .list(WATCHED_PREFIX, ListOptions { limit: Some(100), ..ListOptions::default() })
                .await
                .map(|listing| {
                    for lock in &LOCKS[..3] {
                        let listed = listing.locks.iter().find(|listed| listed.lock == *lock);
                        let tokens = listed.map_or_default(tokens_of);
                        env.oracle().check_holders(lock, &tokens, sent_at);
                    }
                }),
            _ => client.inspect(ELECTION_LOCK, false).await.map(|lock| {
                env.oracle().check_holders(ELECTION_LOCK, &tokens_of(&lock), sent_at);
                last_token = tokens_of(&lock).pop().unwrap_or(last_token);
            }),
        };
        if let Err(error) = result {
            env.oracle().check_error(sent_at, &error);
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}

fn tokens_of(lock: &Lock) -> Vec<u64> {
    lock.holders.iter().map(|holder| holder.token).collect()
}

async fn check_token(client: &Client, env: &UserEnv, token: u64) -> Result<(), ClientError> {
    let sent_at = env.now.ms();
    let is_held = match client.fence(ELECTION_LOCK, token).await {
        Ok(fence) => fence.held,
        Err(ClientError::Refused(problem)) if problem.kind == "token-stale" => false,
        Err(error) => return Err(error),
    };
    env.oracle().check_fence(ELECTION_LOCK, token, is_held, sent_at);
    Ok(())
}

/// Reads the fencing token that the latest holder has stored. It never decreases.
async fn read_value(client: &Client, env: &UserEnv) -> Result<(), ClientError> {
    let sent_at = env.now.ms();
    let token = match client.value(ELECTION_LOCK).await {
        Ok(stored) => stored.value.parse().unwrap_or(u64::MAX),
        Err(ClientError::Refused(problem)) if problem.status == 404 => 0,
        Err(error) => return Err(error),
    };
    env.oracle().check_read(ELECTION_LOCK, token, sent_at);
    Ok(())
}

/// Watches until the users stop and the last change has arrived. If it never arrives, the run fails
/// for lack of progress.
async fn watch_locks(client: &Client, env: &UserEnv) {
    let mut watch = client.watch(WATCHED_PREFIX, None);
    let mut previous = None;
    let is_behind = |previous: Option<u64>| {
        previous
            .is_some_and(|revision| env.oracle().next_change(WATCHED_PREFIX, revision).is_some())
    };
    while !env.is_stopping() || is_behind(previous) {
        let started_at = env.now.ms();
        match timeout(STOP_CHECK_INTERVAL, watch.next_change()).await {
            Ok(Ok(Change::Lock(event))) => {
                if let Some(previous) = previous {
                    env.oracle().check_watched(WATCHED_PREFIX, previous, event.revision);
                }
                previous = Some(event.revision);
            }
            Ok(Ok(_gap)) => {
                env.oracle().check_error(started_at, &"a watch has missed events");
                previous = None;
            }
            Ok(Err(error)) => {
                env.oracle().check_error(started_at, &error);
                sleep_ms(PAUSE_MS.1).await;
            }
            Err(_elapsed) => {}
        }
    }
}

/// Follows the holder of a lock until the users stop and the last holder is known.
async fn follow_election(client: &Client, env: &UserEnv) {
    let mut observer = client.observe(ELECTION_LOCK);
    let mut known_token = None;
    let is_finished =
        |known_token| env.is_stopping() && env.oracle().current_token(ELECTION_LOCK) == known_token;
    loop {
        let until_finished = async {
            while !is_finished(known_token) {
                tokio::time::sleep(STOP_CHECK_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            biased;
            () = until_finished => return,
            result = observer.next() => result,
        };
        match result {
            Ok(leader) => known_token = leader.map(|holder| holder.token),
            Err(_) => sleep_ms(PAUSE_MS.1).await,
        }
    }
}
