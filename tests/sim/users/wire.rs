//! Requests and responses of HTTP/1.1 and of the Redis protocol, as bytes. They are written apart
//! from the parsers of the server.

use std::fmt::{Display, Write as _};
use std::io;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::net::{API_PORT, REDIS_PORT, Socket};

/// The status of a Redis error from which a client cannot tell whether its command was applied, or
/// that no correct command should get.
pub(super) const UNDOCUMENTED_ERROR: u16 = 599;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    /// `target` has the method and the path, such as `GET /readyz`.
    Http { target: String, body: String },
    /// A pipeline of commands.
    Redis(Vec<Vec<String>>),
}

/// A response. That of a Redis pipeline has the first error, or else the last value, and the status
/// of an HTTP response with the same meaning.
#[derive(Debug, Clone)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
    /// The fencing token in the header `Oarlock-Token`.
    pub(super) token: Option<u64>,
    /// Each Redis reply, with its status. The elements of an array are joined with commas.
    pub(super) replies: Vec<(u16, String)>,
}

impl Response {
    pub(super) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether the request may have been applied, or may still be, although it has not succeeded.
    pub(super) fn is_unknown(&self) -> bool {
        // Only the native API states the outcome in the body.
        let outcome = self.json("/outcome");
        outcome == "unknown" || (outcome.is_null() && self.status == 504)
    }

    /// Whether the request has failed, and the response says that it had no effect. In a pipeline,
    /// that is the last command.
    pub(super) fn is_not_applied(&self) -> bool {
        match self.replies.last() {
            Some((status, _)) => !matches!(status, 200 | 504),
            None => !self.is_success() && !self.is_unknown(),
        }
    }

    /// Whether a retry would not change the result.
    pub(super) fn is_decided(&self) -> bool {
        // Tracker reports a held lock and an unknown one with 500. A node that has just started may
        // not know an access token yet.
        let is_rejected_by_tracker =
            self.body.contains("existingLock") || self.body.contains("no event found");
        is_rejected_by_tracker || (self.status < 500 && !matches!(self.status, 401 | 429))
    }

    /// Returns the JSON value at a pointer such as `/lockHandle/uuid`, or null.
    pub(super) fn json(&self, pointer: &str) -> serde_json::Value {
        let body: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        body.pointer(pointer).cloned().unwrap_or_default()
    }

    /// Returns the JSON string at a pointer, or an empty string.
    pub(super) fn text(&self, pointer: &str) -> String {
        self.json(pointer).as_str().unwrap_or_default().to_owned()
    }
}

impl Request {
    pub(super) fn http(target: impl Into<String>, body: impl Display) -> Self {
        Self::Http { target: target.into(), body: body.to_string() }
    }

    pub(super) fn redis(command: &[&str]) -> Self {
        Self::pipeline(&[command])
    }

    pub(super) fn pipeline(commands: &[&[&str]]) -> Self {
        let owned = |command: &&[&str]| command.iter().map(|word| (*word).to_owned()).collect();
        Self::Redis(commands.iter().map(owned).collect())
    }

    /// Returns a pipeline that has this command before the commands of the request.
    pub(super) fn behind(&self, command: &[&str]) -> Self {
        match (Self::redis(command), self) {
            (Self::Redis(first), Self::Redis(rest)) => Self::Redis([&first[..], rest].concat()),
            _ => self.clone(),
        }
    }

    pub(super) fn port(&self) -> u16 {
        match self {
            Self::Http { .. } => API_PORT,
            Self::Redis(_) => REDIS_PORT,
        }
    }

    /// Whether it looks like a read. Tracker's release does too.
    pub(super) fn is_read(&self) -> bool {
        const READS: [&str; 7] = ["GET", "HGET", "HKEYS", "LRANGE", "PING", "WATCH", "ZRANGE"];
        match self {
            Self::Http { target, .. } => target.starts_with("GET "),
            Self::Redis(commands) => commands.iter().all(|command| READS.contains(&&*command[0])),
        }
    }

    /// Whether a node serves it with one read or one commit, unless it waits for a latch.
    pub(super) fn is_plain(&self) -> bool {
        const PLAIN: [&str; 3] = ["GET", "SET", "DEL"];
        match self {
            Self::Http { target, .. } => {
                target.starts_with("POST /v1/locks/") || target.contains(" /v1/leases/")
            }
            // Options such as `GET` make a write depend on a read.
            Self::Redis(commands) => match &commands[..] {
                [command] if command.iter().skip(1).any(|word| word == "GET") => false,
                [command] => PLAIN.contains(&&*command[0]),
                _ => false,
            },
        }
    }

    /// Whether a plain request only reads.
    pub(super) fn is_plain_read(&self) -> bool {
        match self {
            Self::Http { target, .. } => target.starts_with("GET "),
            Self::Redis(commands) => commands[0][0] == "GET",
        }
    }

    pub(super) fn may_block(&self) -> bool {
        matches!(self, Self::Redis(commands) if commands[0][0] == "BLMOVE")
    }

    /// Returns the number of commands.
    pub(super) fn commands(&self) -> u64 {
        match self {
            Self::Http { .. } => 1,
            Self::Redis(commands) => commands.len() as u64,
        }
    }

    /// Encodes the request. Only HTTP has the token in each request.
    pub(super) fn encode(&self, token: &str) -> String {
        let mut text = String::new();
        match self {
            Self::Http { target, body } => {
                let _ = write!(text, "{target} HTTP/1.1\r\nhost: 10.0.0.1\r\n");
                if !token.is_empty() {
                    let _ = write!(text, "authorization: Bearer {token}\r\n");
                }
                let _ = write!(text, "content-length: {}\r\n\r\n{body}", body.len());
            }
            Self::Redis(commands) => {
                for command in commands {
                    let _ = write!(text, "*{}\r\n", command.len());
                    for word in command {
                        let _ = write!(text, "${}\r\n{word}\r\n", word.len());
                    }
                }
            }
        }
        text
    }

    /// Reads the response, and returns whether the node keeps the connection open after it.
    pub(super) async fn read_response(
        &self,
        socket: &mut BufReader<Socket>,
    ) -> io::Result<(Response, bool)> {
        match self {
            Self::Http { .. } => read_http(socket).await,
            Self::Redis(commands) => Ok((read_redis(socket, commands.len()).await?, true)),
        }
    }
}

async fn read_http(socket: &mut BufReader<Socket>) -> io::Result<(Response, bool)> {
    let status = read_line(socket).await?[9..12].parse().expect("the status parses");
    let mut length = 0;
    let mut stays_open = true;
    let mut token = None;
    loop {
        let line = read_line(socket).await?.to_ascii_lowercase();
        match line.split_once(": ") {
            Some(("content-length", value)) => length = value.parse().expect("the length parses"),
            Some(("connection", "close")) => stays_open = false,
            Some(("oarlock-token", value)) => token = value.parse().ok(),
            Some((name, _)) => assert_ne!(name, "transfer-encoding", "no response is a stream"),
            None => break,
        }
    }
    let body = read_text(socket, length).await?;
    Ok((Response { status, body, token, replies: Vec::new() }, stays_open))
}

async fn read_redis(socket: &mut BufReader<Socket>, count: usize) -> io::Result<Response> {
    let mut replies = Vec::new();
    let mut last_value = String::new();
    for _ in 0..count {
        match read_reply(socket).await? {
            Ok(values) => {
                last_value = values.last().cloned().unwrap_or_default();
                replies.push((200, values.join(",")));
            }
            Err(error) => replies.push((status_of(&error), error)),
        }
    }

    let first_error = replies.iter().find(|(status, _)| *status != 200).cloned();
    let (status, body) = first_error.unwrap_or((200, last_value));
    Ok(Response { status, body, token: None, replies })
}

/// Reads one reply, and returns its values or its first error. Nested arrays are flattened.
async fn read_reply(socket: &mut BufReader<Socket>) -> io::Result<Result<Vec<String>, String>> {
    let mut error = None;
    let mut values = Vec::new();
    let mut unread = 1;
    while unread > 0 {
        unread -= 1;
        let line = read_line(socket).await?;
        let (kind, rest) = line.split_at(1);
        match (kind, rest.parse::<usize>()) {
            ("-", _) => error = error.or(Some(rest.to_owned())),
            ("*", Ok(count)) => unread += count,
            ("$", Ok(length)) => {
                values.push(read_text(socket, length + 2).await?.trim_end().to_owned());
            }
            ("$" | "*", Err(_)) => values.push("nil".to_owned()),
            _ => values.push(rest.to_owned()),
        }
    }
    Ok(error.map_or(Ok(values), Err))
}

fn status_of(redis_error: &str) -> u16 {
    match redis_error.split(' ').next() {
        Some("NOAUTH" | "WRONGPASS") => 401,
        Some("NOPERM") => 403,
        Some("LOADING") => 503,
        _ if redis_error.contains("quota") => 429,
        _ if redis_error.starts_with("ERR a value must be at most") => 413,
        _ if redis_error.starts_with("ERR the outcome is unknown") => 504,
        _ => UNDOCUMENTED_ERROR,
    }
}

async fn read_line(socket: &mut BufReader<Socket>) -> io::Result<String> {
    let mut line = String::new();
    socket.read_line(&mut line).await?;
    let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(line.to_owned())
}

async fn read_text(socket: &mut BufReader<Socket>, length: usize) -> io::Result<String> {
    let mut bytes = vec![0; length];
    socket.read_exact(&mut bytes).await?;
    Ok(String::from_utf8(bytes).expect("a response is text"))
}
