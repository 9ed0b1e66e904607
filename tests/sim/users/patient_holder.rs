//! A Redis client that holds one lock through a partial fault. It keeps its lock only if the load
//! balancer can tell from the nodes' readiness which of them serve requests.

use std::time::Duration;

use tokio::time::timeout;

use super::connection::Connection;
use super::recipes::{COMPARE_AND_DELETE, COMPARE_AND_EXPIRE};
use super::sleep_ms;
use super::wire::{Request, Response};

const LOCK: &str = "work-patient";
const HOLDER: &str = "patient-holder";

/// Shorter than the fault, so that renewals have to succeed while it lasts.
const TTL_MS: u64 = 18_000;
const RENEWAL_INTERVAL_MS: u64 = 3_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds the lock until the users stop.
pub(super) async fn hold(mut connection: Connection) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    connection.use_balancer();
    connection.set_timeout(REQUEST_TIMEOUT);

    let ttl = TTL_MS.to_string();
    let acquire = Request::redis(&["SET", LOCK, HOLDER, "NX", "PX", &ttl]);
    if connection.send_until(&acquire, Response::is_decided).await.body != "OK" {
        // An earlier copy has got the lock.
        return;
    }

    let renew = Request::redis(&["EVAL", COMPARE_AND_EXPIRE, "1", LOCK, HOLDER, &ttl]);
    let time_left = Duration::from_millis(TTL_MS - RENEWAL_INTERVAL_MS);
    while !env.is_stopping() {
        sleep_ms(RENEWAL_INTERVAL_MS).await;
        let renewal = timeout(time_left, connection.send_until(&renew, Response::is_decided)).await;
        if !renewal.as_ref().is_ok_and(|response| response.body == "1") {
            return env.oracle().report_unavailable(HOLDER, &format!("its renewal: {renewal:?}"));
        }
    }

    env.coverage.reach("a Redis lock kept through a partial fault");
    let release = Request::redis(&["EVAL", COMPARE_AND_DELETE, "1", LOCK, HOLDER]);
    connection.send_until(&release, Response::is_decided).await;
}
