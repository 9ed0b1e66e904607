//! Redis clients that keep one key busy.

use std::time::Duration;

use super::connection::Connection;
use super::sleep_ms;
use super::wire::Request;
use crate::random::Random;

/// The key that the crowd increments. Other writes of this key queue behind theirs at the leader.
pub(super) const BUSY_KEY: &str = "busy";

/// The key that several clients overwrite, each time with a new value.
pub(super) const SHARED_KEY: &str = "shared";

/// The range of the time between two writes of a client that overwrites a key.
const PAUSE_MS: (u64, u64) = (100, 200);

/// Increments the busy key without a pause, and waits for each reply.
pub(super) async fn increment(mut connection: Connection) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    connection.set_timeout(Duration::from_secs(5));
    connection.keep_open();
    let request = Request::redis(&["INCR", BUSY_KEY]);
    while !env.is_stopping() {
        if !connection.send_in_vain(&request).await.is_ok_and(|response| response.is_success()) {
            Connection::back_off().await;
        }
    }
}

/// Overwrites a key that other clients overwrite too, as the instances of a service do with a cache
/// entry.
pub(super) async fn overwrite(mut connection: Connection, mut random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    while !env.is_stopping() {
        let value = random.next();
        let request = Request::redis(&["SET", SHARED_KEY, &value.to_string()]);
        let mut copy = None;
        let record = |delivery| copy = Some(env.oracle().record_overwrite(value, delivery));
        if let Ok(response) = connection.send_by_name(&request, record).await {
            env.oracle().check_overwrite(copy.expect("the request was sent"), &response);
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}
