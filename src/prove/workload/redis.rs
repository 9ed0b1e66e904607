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
use crate::history::{Call, Outcome, Rejection, Response};

/// Locks with this prefix are the keys of database 0.
pub(super) const PREFIX: &str = "redis/0/";
/// Request timeout. It exceeds the time that the server may take for any command.
const TIMEOUT: Duration = Duration::from_secs(5);
const TOKEN: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('oarlock.token', KEYS[1]) end";
const RELEASE: &str =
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
    async fn send(&mut self, commands: &[&[&str]]) -> io::Result<Vec<Reply>> {
        let response = timeout(TIMEOUT, self.exchange(commands)).await;
        let response = response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if response.is_err() {
            self.stream = None;
            self.addresses.rotate_left(1);
        }
        response
    }

    async fn exchange(&mut self, commands: &[&[&str]]) -> io::Result<Vec<Reply>> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect(&*self.addresses[0]).await?),
        };
        let mut bytes = Vec::new();
        for command in commands {
            bytes.extend(format!("*{}\r\n", command.len()).into_bytes());
            for word in *command {
                bytes.extend(format!("${}\r\n{word}\r\n", word.len()).into_bytes());
            }
        }
        stream.write_all(&bytes).await?;
        let mut replies = Vec::new();
        for _ in commands {
            replies.push(reply(&mut stream).await?);
        }
        self.stream = Some(stream);
        Ok(replies)
    }
}

async fn reply(stream: &mut BufReader<TcpStream>) -> io::Result<Reply> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let line = line.trim_end();
    let number = |digits: &str| digits.parse().map_err(|_| io::Error::other(line.to_owned()));
    Ok(match line.split_at_checked(1) {
        Some(("+", _)) => Reply::Ok,
        Some((":", digits)) => Reply::Number(number(digits)?),
        Some(("$", "-1")) => Reply::Nil,
        Some(("$", length)) => {
            let mut text = vec![0; usize::try_from(number(length)?).unwrap_or(0) + 2];
            stream.read_exact(&mut text).await?;
            Reply::Ok
        }
        Some(("-", text)) => Reply::Error(text.to_owned()),
        _ => return Err(io::Error::other(line.to_owned())),
    })
}

pub(super) async fn run(mut worker: Worker, mut addresses: Vec<String>) {
    let shift = usize::try_from(worker.number).unwrap_or(0) % addresses.len().max(1);
    addresses.rotate_left(shift);
    let mut connection = Connection { addresses, stream: None };
    while worker.is_running() {
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let Some(key) = lock_request.lock.strip_prefix(PREFIX).map(str::to_owned) else { return };
        let (request, ttl_ms) = (worker.next_number(), worker.some_ttl_ms());
        worker.throttle().await;
        let called_at = worker.now();
        let value = owner(request);
        let grant = take(&mut connection, &key, &value, ttl_ms).await;
        let returned_at = worker.now();
        // A Redis client counts the TTL from when it sent the request, less 1 % for clock drift.
        let until = called_at + Duration::from_millis(ttl_ms * 99 / 100);
        let outcome = match &grant {
            Ok(token) => Outcome::Ok(Response::Granted {
                tokens: vec![*token],
                waited_ms: 0,
                local_deadline: until.max(returned_at),
            }),
            Err(outcome) => outcome.clone(),
        };
        let lock = lock_request.lock.clone();
        let (lock_requests, ttl_ms) = (vec![lock_request], Some(ttl_ms));
        let call = Call::Acquire { request, lock_requests, wait_ms: 0, ttl_ms, session: None };
        worker.record(0, (called_at, returned_at), call, outcome);
        let Ok(token) = grant else {
            worker.sleep_below(100).await;
            continue;
        };
        worker.sleep_below(100).await;
        let is_valid = worker.now() < until;
        let written = worker.resource.write(&lock, token);
        worker.history.wrote(written.is_ok());
        if let Err(highest) = written
            && is_valid
            && worker.now() < until
        {
            worker.record_fenced_write(&lock, token, highest);
        }
        if worker.once_in(6) {
            worker.history.left();
            continue;
        }
        let called_at = worker.now();
        let released = connection.send(&[&["EVAL", RELEASE, "1", &key, &value]]).await;
        let outcome = match last_reply(released) {
            Ok(Reply::Number(1)) => Outcome::Ok(Response::Done),
            Ok(Reply::Number(_)) => rejected("lease-gone"),
            other => failed(other),
        };
        let call = Call::Release { request, lock };
        worker.record(0, (called_at, worker.now()), call, outcome);
    }
}

/// Acquires a lock and queries its fencing token. The error is the outcome to record instead.
async fn take(
    connection: &mut Connection,
    key: &str,
    value: &str,
    ttl_ms: u64,
) -> Result<u64, Outcome> {
    let ttl = ttl_ms.to_string();
    let named: &[&str] = &["CLIENT", "SETNAME", value];
    let set: &[&str] = &["SET", key, value, "NX", "PX", &ttl];
    let replies = connection.send(&[named, set]).await;
    match last_reply(replies) {
        Ok(Reply::Ok) => {}
        Ok(Reply::Nil) => return Err(rejected("lock-held")),
        other => return Err(failed(other)),
    }
    let token = connection.send(&[&["EVAL", TOKEN, "1", key, value]]).await;
    match last_reply(token) {
        Ok(Reply::Number(token)) => Ok(token),
        // The lock was granted, but without its token the grant cannot be recorded. It may also
        // have expired since.
        other => Err(Outcome::Unknown(format!("no token: {other:?}"))),
    }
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
fn failed(reply: io::Result<Reply>) -> Outcome {
    match reply {
        Ok(Reply::Error(text)) if text.starts_with("LOADING") => rejected("unreachable"),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => rejected("unreachable"),
        other => Outcome::Unknown(format!("{other:?}")),
    }
}
