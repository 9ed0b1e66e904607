//! Clients of the Redis surface. They take the locks of the other clients with `SET key value NX PX ttl` and
//! release them with a compare-and-delete script, as Redis lock libraries do.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Worker;
use super::operations::owner;
use crate::history::{Answer, Call, Outcome, Refusal};

/// Locks with this prefix are the keys of database 0.
pub(super) const PREFIX: &str = "redis/0/";
/// Longer than the surface takes for any command.
const PATIENCE: Duration = Duration::from_secs(5);
const TOKEN: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('oarlock.token', KEYS[1]) end";
const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/// A reply, as far as these commands have different ones.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Reply {
    Ok,
    Nil,
    Number(u64),
    Error(String),
}

/// A connection that is made again, at the next node, after each failure.
struct Connection {
    addresses: Vec<String>,
    stream: Option<BufReader<TcpStream>>,
}

impl Connection {
    async fn ask(&mut self, commands: &[&[&str]]) -> io::Result<Vec<Reply>> {
        let answer = timeout(PATIENCE, self.exchange(commands)).await;
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if answer.is_err() {
            self.stream = None;
            self.addresses.rotate_left(1);
        }
        answer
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
    while worker.goes_on() {
        let ask = worker.locks.exclusive(&mut worker.chance);
        let Some(key) = ask.lock.strip_prefix(PREFIX).map(str::to_owned) else { return };
        let (request, ttl_ms) = (worker.next_number(), worker.some_ttl_ms());
        worker.turn().await;
        let called_at = worker.now();
        let value = owner(request);
        let grant = take(&mut connection, &key, &value, ttl_ms).await;
        let returned_at = worker.now();
        // A client counts the time to live from before its request.
        let until = called_at + Duration::from_millis(ttl_ms * 99 / 100);
        let outcome = match &grant {
            Ok(token) => Outcome::Ok(Answer::Granted {
                tokens: vec![*token],
                waited_ms: 0,
                believed_until: until.max(returned_at),
            }),
            Err(outcome) => outcome.clone(),
        };
        let lock = ask.lock.clone();
        let (asks, ttl_ms) = (vec![ask], Some(ttl_ms));
        let call = Call::Acquire { request, asks, wait_ms: 0, ttl_ms, session: None };
        worker.record(0, (called_at, returned_at), call, outcome);
        let Ok(token) = grant else {
            worker.sleep_below(100).await;
            continue;
        };
        worker.sleep_below(100).await;
        let believes = worker.now() < until;
        let written = worker.resource.write(&lock, token);
        worker.history.wrote(written.is_ok());
        if let Err(highest) = written
            && believes
            && worker.now() < until
        {
            worker.strands(&lock, token, highest);
        }
        if worker.once_in(6) {
            worker.history.left();
            continue;
        }
        let called_at = worker.now();
        let released = connection.ask(&[&["EVAL", RELEASE, "1", &key, &value]]).await;
        let outcome = match one(released) {
            Ok(Reply::Number(1)) => Outcome::Ok(Answer::Done),
            Ok(Reply::Number(_)) => refused("lease-gone"),
            other => failed(other),
        };
        let call = Call::Release { request, lock };
        worker.record(0, (called_at, worker.now()), call, outcome);
    }
}

/// The fencing token of a new lock, or why there is none.
async fn take(
    connection: &mut Connection,
    key: &str,
    value: &str,
    ttl_ms: u64,
) -> Result<u64, Outcome> {
    let ttl = ttl_ms.to_string();
    let named: &[&str] = &["CLIENT", "SETNAME", value];
    let set: &[&str] = &["SET", key, value, "NX", "PX", &ttl];
    let replies = connection.ask(&[named, set]).await;
    match one(replies) {
        Ok(Reply::Ok) => {}
        Ok(Reply::Nil) => return Err(refused("lock-held")),
        other => return Err(failed(other)),
    }
    let token = connection.ask(&[&["EVAL", TOKEN, "1", key, value]]).await;
    match one(token) {
        Ok(Reply::Number(token)) => Ok(token),
        // The lock was granted, and may have ended since.
        other => Err(Outcome::Unknown(format!("no token: {other:?}"))),
    }
}

/// The last reply.
fn one(replies: io::Result<Vec<Reply>>) -> io::Result<Reply> {
    replies?.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn refused(kind: &str) -> Outcome {
    Outcome::Failed(Refusal { kind: kind.to_owned(), holders: Vec::new() })
}

/// `LOADING` promises that nothing was done.
fn failed(reply: io::Result<Reply>) -> Outcome {
    match reply {
        Ok(Reply::Error(text)) if text.starts_with("LOADING") => refused("unreachable"),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => refused("unreachable"),
        other => Outcome::Unknown(format!("{other:?}")),
    }
}
