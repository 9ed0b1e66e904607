//! Workload: locks through the Redis protocol. As Redis lock libraries do, these workers acquire
//! with `SET key value NX PX ttl` and release with a compare-and-delete script. They compete with
//! the HTTP clients for the same locks.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Worker;
use super::operations::owner;
use crate::history::{Call, LockClaim, Outcome, Rejection, Response};

/// Locks with this prefix are the keys of database 0.
pub(super) const PREFIX: &str = "redis/0/";
/// Request timeout. It exceeds the time that the server may take for any command.
const TIMEOUT: Duration = Duration::from_secs(5);
const TOKEN_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('oarlock.token', KEYS[1]) end";
const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/// A RESP reply, reduced to the cases that these commands distinguish.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Reply {
    Ok,
    Nil,
    Number(u64),
    Error(String),
}

/// A Redis connection that fails over to the next node after an error.
struct Connection {
    addresses: Vec<String>,
    stream: Option<BufReader<TcpStream>>,
}

impl Connection {
    /// Sends the commands as a pipeline, and returns one reply per command.
    async fn send(&mut self, commands: &[&[&str]]) -> io::Result<Vec<Reply>> {
        let response = timeout(TIMEOUT, self.exchange(commands)).await;
        let response = response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if response.is_err() {
            self.stream = None;
            self.addresses.rotate_left(1);
        }
        response
    }

    /// Sends the commands as a pipeline in the Redis protocol (RESP), and reads one reply for each.
    async fn exchange(&mut self, commands: &[&[&str]]) -> io::Result<Vec<Reply>> {
        // The stream is stored again only after a complete exchange. After an error or a timeout,
        // a late reply would be mistaken for that of the next command.
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            // `send` rotates the addresses after each failure, so the first is the node to try.
            None => BufReader::new(TcpStream::connect(&*self.addresses[0]).await?),
        };

        // RESP encodes a command as an array of bulk strings.
        let mut bytes = Vec::new();
        for command in commands {
            bytes.extend(format!("*{}\r\n", command.len()).into_bytes());
            for argument in *command {
                bytes.extend(format!("${}\r\n{argument}\r\n", argument.len()).into_bytes());
            }
        }
        stream.write_all(&bytes).await?;

        let mut replies = Vec::new();
        for _ in commands {
            replies.push(read_reply(&mut stream).await?);
        }
        self.stream = Some(stream);
        Ok(replies)
    }
}

/// Reads one reply of the Redis protocol (RESP).
async fn read_reply(stream: &mut BufReader<TcpStream>) -> io::Result<Reply> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    // The first character is the type: `+` status, `-` error, `:` integer, and `$` a bulk string
    // with its length, where -1 means nil. The workload's commands return no other type.
    let line = line.trim_end();
    match line.split_at_checked(1) {
        Some(("+", _)) => Ok(Reply::Ok),
        Some(("-", message)) => Ok(Reply::Error(message.to_owned())),
        Some((":", digits)) => Ok(Reply::Number(digits.parse().map_err(|_| invalid_reply(line))?)),
        Some(("$", "-1")) => Ok(Reply::Nil),
        Some(("$", digits)) => {
            // No command needs the content of a bulk string, so skip it and its CRLF.
            let length: u64 = digits.parse().map_err(|_| invalid_reply(line))?;
            let mut content = vec![0; usize::try_from(length).unwrap_or(0) + 2];
            stream.read_exact(&mut content).await?;
            Ok(Reply::Ok)
        }
        _ => Err(invalid_reply(line)),
    }
}

fn invalid_reply(line: &str) -> io::Error {
    io::Error::other(line.to_owned())
}

/// A lock that a worker holds as a Redis key.
struct HeldKey {
    request: u64,
    lock: String,
    token: u64,
    local_deadline: Duration,
}

/// Acquires and releases locks through the Redis protocol, in competition with the HTTP workers,
/// and records the operations for the checker.
pub(super) async fn run(mut worker: Worker, mut addresses: Vec<String>) {
    // Spread the workers over the nodes.
    let first_node = usize::try_from(worker.number).unwrap_or(0) % addresses.len().max(1);
    addresses.rotate_left(first_node);
    let mut connection = Connection { addresses, stream: None };

    while worker.is_running() {
        // Only the locks under `PREFIX` are Redis keys. `Plan::with_redis` puts all locks there.
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let Some(key) = lock_request.lock.strip_prefix(PREFIX).map(str::to_owned) else { return };

        // The random sleep, below 100 ms, is the hold time. `SET NX` does not wait, so after a
        // failure it is the backoff.
        let held = acquire(&mut worker, &mut connection, lock_request, &key).await;
        worker.sleep_below(100).await;
        let Some(held) = held else { continue };

        // Use the fencing token. Then sometimes let the key expire, as a crashed client would.
        write_to_resource(&worker, &held);
        if worker.once_in(6) {
            worker.history.record_abandoned_grant();
        } else {
            release(&worker, &mut connection, held, &key).await;
        }
    }
}

/// Acquires a lock through its key, and records the operation. Returns `None` unless it was
/// granted.
async fn acquire(
    worker: &mut Worker,
    connection: &mut Connection,
    lock_request: LockClaim,
    key: &str,
) -> Option<HeldKey> {
    let request = worker.next_number();
    let ttl_ms = worker.random_ttl_ms();

    worker.throttle().await;
    let called_at = worker.now();
    let result = set_key(connection, key, &owner(request), ttl_ms).await;
    let returned_at = worker.now();

    // A Redis client counts the TTL from when it sent the request, less 1 % for clock drift.
    let local_deadline = called_at + Duration::from_millis(ttl_ms * 99 / 100);
    let outcome = match &result {
        Ok(token) => Outcome::Ok(Response::Granted {
            tokens: vec![*token],
            waited_ms: 0,
            // A deadline at `returned_at` tells the checker that the client never relied on the
            // lease, because the response came too late.
            local_deadline: local_deadline.max(returned_at),
        }),
        Err(outcome) => outcome.clone(),
    };
    let lock = lock_request.lock.clone();
    let call = Call::Acquire {
        request,
        lock_requests: vec![lock_request],
        wait_ms: 0,
        ttl_ms: Some(ttl_ms),
        session: None,
    };
    // A Redis worker has only one connection, which is recorded as its client 0.
    worker.record(0, (called_at, returned_at), call, outcome);

    result.ok().map(|token| HeldKey { request, lock, token, local_deadline })
}

/// Sets a key unless it exists, and queries its fencing token. The error is the outcome to record
/// instead.
async fn set_key(
    connection: &mut Connection,
    key: &str,
    value: &str,
    ttl_ms: u64,
) -> Result<u64, Outcome> {
    // The client name becomes the owner of the lock, from which reads recover the request number.
    let ttl = ttl_ms.to_string();
    let set_name: &[&str] = &["CLIENT", "SETNAME", value];
    let set: &[&str] = &["SET", key, value, "NX", "PX", &ttl];
    let replies = connection.send(&[set_name, set]).await;

    // `SET NX` replies nil if the key exists, which means that the lock is held.
    match last_reply(replies) {
        Ok(Reply::Ok) => {}
        Ok(Reply::Nil) => return Err(rejected("lock-held")),
        other => return Err(failure_outcome(other)),
    }

    // `SET` cannot return the token. The script returns it only if the key still has this value.
    let replies = connection.send(&[&["EVAL", TOKEN_SCRIPT, "1", key, value]]).await;
    match last_reply(replies) {
        Ok(Reply::Number(token)) => Ok(token),
        // The lock was granted, but without its token the grant cannot be recorded. It may also
        // have expired since.
        other => Err(Outcome::Unknown(format!("no token: {other:?}"))),
    }
}

/// Writes to the fenced resource. A rejection is a violation if the local deadline has not passed.
fn write_to_resource(worker: &Worker, held: &HeldKey) {
    let was_valid = worker.now() < held.local_deadline;
    let result = worker.resource.write(&held.lock, held.token);
    worker.history.record_write(result.is_ok());

    // Check the deadline again, because it may have passed just before the write.
    if let Err(highest) = result
        && was_valid
        && worker.now() < held.local_deadline
    {
        worker.record_fenced_write(&held.lock, held.token, highest);
    }
}

/// Deletes the key if it still has this holder's value, and records the operation.
async fn release(worker: &Worker, connection: &mut Connection, held: HeldKey, key: &str) {
    let value = owner(held.request);
    let called_at = worker.now();
    let replies = connection.send(&[&["EVAL", RELEASE_SCRIPT, "1", key, &value]]).await;

    // The script returns the number of keys that it deleted.
    let outcome = match last_reply(replies) {
        Ok(Reply::Number(1)) => Outcome::Ok(Response::Done),
        Ok(Reply::Number(_)) => rejected("lease-gone"),
        other => failure_outcome(other),
    };
    let call = Call::Release { request: held.request, lock: held.lock };
    worker.record(0, (called_at, worker.now()), call, outcome);
}

/// Returns the reply to the last command of a pipeline.
fn last_reply(replies: io::Result<Vec<Reply>>) -> io::Result<Reply> {
    replies?.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn rejected(kind: &str) -> Outcome {
    Outcome::Failed(Rejection { kind: kind.to_owned(), holders: Vec::new() })
}

/// Classifies a failure. Only `LOADING` and a refused connection guarantee that nothing was
/// applied.
fn failure_outcome(reply: io::Result<Reply>) -> Outcome {
    match reply {
        Ok(Reply::Error(text)) if text.starts_with("LOADING") => rejected("unreachable"),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => rejected("unreachable"),
        other => Outcome::Unknown(format!("{other:?}")),
    }
}
