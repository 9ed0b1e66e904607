//! Clients that draw numbers from Redis keys: with `WATCH` and a transaction, or with an increment.

use super::connection::Connection;
use super::sleep_ms;
use super::wire::{Request, Response};
use crate::random::Random;

const KEY: &str = "counter";

/// Each increment with an unknown outcome could hide another that is applied twice, so the clients
/// move to a new key after this time.
const KEY_LIFETIME_MS: u64 = 3_000;

const INCREMENT_SCRIPT: &str = "return redis.call('incr', KEYS[1])";

/// The range of the time between two attempts.
const PAUSE_MS: (u64, u64) = (50, 600);

pub(super) async fn draw_numbers(mut connection: Connection, mut random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    connection.keep_open();
    while !env.is_stopping() {
        if let Some(number) = try_to_draw(&mut connection).await {
            env.oracle().check_unique(KEY, number);
            env.coverage.reach("a number drawn with WATCH");
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}

/// Returns the number if the transaction was committed.
async fn try_to_draw(connection: &mut Connection) -> Option<u64> {
    // Like the conditions of StackExchange.Redis, this ignores the reply to `WATCH`.
    connection.send(&Request::redis(&["WATCH", KEY])).await.ok()?;
    let read = connection.send_without_reconnect(&Request::redis(&["GET", KEY])).await.ok()?;
    if !read.is_success() {
        connection.close();
        return None;
    }

    let number = read.body.parse().unwrap_or(0) + 1_u64;
    let write = Request::pipeline(&[&["MULTI"], &["SET", KEY, &number.to_string()], &["EXEC"]]);
    let reply =
        connection.send_without_reconnect(&write).await.ok().filter(Response::is_success)?;
    (reply.body == "OK").then_some(number)
}

/// Sends increments, which are not idempotent, and retries none of them.
pub(super) async fn increment(mut connection: Connection, mut random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    while !env.is_stopping() {
        let key = format!("count-{}", env.now.ms() / KEY_LIFETIME_MS);
        let request = match random.within(0, 4) {
            0 => Request::pipeline(&[&["MULTI"], &["INCR", &key], &["EXEC"]]),
            1 => Request::redis(&["EVAL", INCREMENT_SCRIPT, "1", &key]),
            _ => Request::redis(&["INCR", &key]),
        };

        let record = |_| env.oracle().record_increment(&key);
        match connection.send_by_name(&request, record).await {
            Ok(response) if response.is_success() => {
                env.coverage.reach("an increment acknowledged");
                env.oracle().check_increment(&key, Some(response.body.parse().unwrap_or(0)));
            }
            Ok(response) if !response.is_unknown() => env.oracle().check_increment(&key, None),
            Ok(_) | Err(_) => {}
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}
