//! Clients that draw numbers from one Redis key, with `WATCH` and a transaction.

use super::connection::Connection;
use super::sleep_ms;
use super::wire::{Request, Response};
use crate::random::Random;

const KEY: &str = "counter";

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
