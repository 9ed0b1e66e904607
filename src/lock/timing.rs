//! The timers whose values depend on a timer in another package, with the relations between them.
//!
//! A client and a node, or two layers of a node, often have a timer each for one event. If one of
//! them changes alone, a healthy node looks dead, or a guard has a gap. Each group below therefore
//! ends with assertions, which fail the build. A relation whose constants are all visible in one
//! module is asserted in that module.
//!
//! The state machine uses none of these timers. They are here because the client and every layer of
//! the node depend on this package. Released clients, and those in other languages, keep their own
//! values, so changing both sides of a relation here does not make a change of the node compatible.

use core::time::Duration;

// Requests

/// Default time limit of a request at a node, excluding any wait in a lock's queue. Long enough to
/// cover a leader election.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
/// Time without a response after which the client abandons an attempt.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);
/// Upper bound of the leader's wait for a leadership transfer.
pub const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(8);
/// Maximum wait for a learner to catch up before its promotion. The client may retry.
pub const PROMOTION_WAIT_MAX: Duration = Duration::from_secs(7);

// The node responds before the client gives up.
const _: () = assert!(is_shorter(REQUEST_DEADLINE, ATTEMPT_TIMEOUT));
// These requests end with their own result, and not with an unknown outcome at the deadline.
const _: () = assert!(is_shorter(TRANSFER_WAIT_MAX, REQUEST_DEADLINE));
const _: () = assert!(is_shorter(PROMOTION_WAIT_MAX, REQUEST_DEADLINE));

// Event streams

/// Interval of a node's keep-alive comments in an idle stream. They detect dead clients and prevent
/// proxies from closing the connection.
pub const STREAM_PING_INTERVAL: Duration = Duration::from_secs(10);
/// Silence after which the client treats the stream of a queued acquire as failed.
pub const WAIT_IDLE_TIMEOUT: Duration = Duration::from_secs(12);
/// Silence after which the client treats the stream of a watch as failed.
pub const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The `grace_ms` that the client sends by default, for which the cluster keeps a disconnected
/// waiter queued.
pub const CLIENT_GRACE_MS: u64 = 20_000;

// A healthy stream is never silent for long enough to time out.
const _: () = assert!(is_shorter(STREAM_PING_INTERVAL, WAIT_IDLE_TIMEOUT));
const _: () = assert!(is_shorter(STREAM_PING_INTERVAL, WATCH_IDLE_TIMEOUT));
// A waiter detects a hung node, and reaches another one, before it loses its queue position.
const _: () = assert!(is_shorter(WAIT_IDLE_TIMEOUT, Duration::from_millis(CLIENT_GRACE_MS)));

// Connections

/// Time without a response after which the client also sends a request to the next node. A healthy
/// node responds within a few milliseconds, but a shorter delay would duplicate requests whenever a
/// disk is slow.
pub const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Maximum time for which a node lets an acquire wait for its lock on a multiplexed connection.
pub const MULTIPLEXED_WAIT_MAX: Duration = Duration::from_millis(150);
/// After a wait of this length, the client's next acquires skip the multiplexed connection.
pub const LONG_WAIT_MS: u64 = 120;
/// Maximum idle time between two HTTP requests, after which a node closes the connection.
pub const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Idle time after which the client no longer uses a multiplexed connection.
pub const MULTIPLEXED_IDLE_MAX: Duration = Duration::from_mins(1);

// A wait does not make the node look unresponsive.
const _: () = assert!(is_shorter(MULTIPLEXED_WAIT_MAX, HEDGE_DELAY));
// The client leaves the connection before its waits are long enough for the node to end them.
const _: () = assert!(is_shorter(Duration::from_millis(LONG_WAIT_MS), MULTIPLEXED_WAIT_MAX));
// The client sends no request at the moment when the node closes the connection.
const _: () = assert!(is_shorter(MULTIPLEXED_IDLE_MAX, CONNECTION_IDLE_TIMEOUT));

// Late requests

/// EOF within this time after a client's last data is a half-close. A later EOF is a disconnect.
///
/// Tools that half-close do so within a few milliseconds, while the shortest timeout of common
/// clients is 100 ms.
pub const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(75);
/// A forwarded request is late if its transit to the leader takes this much longer than usual.
pub const TRANSIT_TOLERANCE_MS: i64 = 50;
/// Maximum rise of the usual transit after a single slow request.
pub const TRANSIT_STEP_MS: i64 = 25;

// A delay that the leader tolerates hides no disconnect, unless the request had already waited at
// the gateway.
const _: () = assert!(
    (TRANSIT_TOLERANCE_MS + TRANSIT_STEP_MS).unsigned_abs() as u128
        <= HALF_CLOSE_WINDOW.as_millis()
);

// Redis clients

/// The timeout of common Redis clients.
const REDIS_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline of a Redis command's request to the leader. It is long enough for a failover.
pub const REDIS_DEADLINE: Duration = Duration::from_millis(1_800);
/// Time limit for a follower to catch up with the leader before it rejects a request for something
/// that it does not know, such as a new token. It covers a typical failover.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time for which the leader lets requests wait for a fetch of an issuer's keys.
///
/// If the issuer hangs, a client needs the 503 response to fall back to its previous JWT. With a
/// short TTL, its attempts time out sooner than this. The time therefore counts from the start of
/// the fetch and not from each request, so that a retry gets the 503.
pub const KEY_FETCH_WAIT_MS: u64 = 1_500;

// The client receives an error that it can retry, such as `LOADING`, before it times out.
const _: () = assert!(is_shorter(REDIS_DEADLINE, REDIS_CLIENT_TIMEOUT));
const _: () = assert!(is_shorter(CATCH_UP_TIMEOUT, REDIS_CLIENT_TIMEOUT));
const _: () = assert!(is_shorter(Duration::from_millis(KEY_FETCH_WAIT_MS), REDIS_CLIENT_TIMEOUT));

// Key rotation of a JWT issuer

/// Minimum time between two fetches of one issuer's keys for unknown key ids.
pub const KEY_FETCH_INTERVAL_MS: u64 = 30_000;
/// Maximum time for which the client presents its last accepted JWT instead of its latest one.
pub const JWT_FALLBACK_DURATION: Duration = Duration::from_secs(30);

// When the client presents its latest JWT again, the cluster may fetch the keys again.
const _: () = assert!(KEY_FETCH_INTERVAL_MS as u128 <= JWT_FALLBACK_DURATION.as_millis());

// Recovery

/// The time within which the service recovers after a fault has ended.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);
/// Upper bound of every measured wait for the disks, and of the pause of elections after a vote. A
/// node is idle for one sync of its peers at a time, so elections succeed as long as a sync is
/// shorter than this.
pub const DISK_WAIT_MAX: Duration = Duration::from_secs(6);
/// Time limit of the leader's fetch of an issuer's keys, including the discovery document.
pub const KEY_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between a failed fetch of the keys and the next one for an unknown key id.
pub const KEY_FETCH_RETRY_MS: u64 = 4_000;
/// Time limit of the client's request for an ID token, from connecting to the end of the response.
pub const ID_TOKEN_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum backoff between the client's requests for an ID token.
pub const ID_TOKEN_BACKOFF_MAX: Duration = Duration::from_secs(4);

// Time is left for an election after a stall of the disks.
const _: () = assert!(is_shorter(DISK_WAIT_MAX, RECOVERY_TIME_MAX));
// After an outage of an issuer, a request that hangs and the backoff after it end in time.
const _: () = assert!(is_shorter(
    KEY_FETCH_TIMEOUT.saturating_add(Duration::from_millis(KEY_FETCH_RETRY_MS)),
    RECOVERY_TIME_MAX
));
const _: () = assert!(is_shorter(
    ID_TOKEN_FETCH_TIMEOUT.saturating_add(ID_TOKEN_BACKOFF_MAX),
    RECOVERY_TIME_MAX
));

// Backups

/// Time without progress after which a node aborts a backup.
pub const BACKUP_STALL_MAX: Duration = Duration::from_mins(2);
/// Time without progress after which the client abandons a node's backup.
pub const CLIENT_BACKUP_STALL_MAX: Duration = Duration::from_secs(150);

// The client receives the node's error, which has the advice.
const _: () = assert!(is_shorter(BACKUP_STALL_MAX, CLIENT_BACKUP_STALL_MAX));

/// Returns `left < right`, an operator that a `const` assertion cannot apply to durations.
pub const fn is_shorter(left: Duration, right: Duration) -> bool {
    left.as_nanos() < right.as_nanos()
}
