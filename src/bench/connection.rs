//! A small HTTP/1.1 client for the load generator. It sends one request at a time over one connection, and connects to
//! the next node after a failure.

use std::time::Duration;

use oarlock_client::{ClientError, Options, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::plan::BenchPlan;

/// Longest response that is read. The longest ones are grants of 64 locks and pages of metrics.
const ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// The id of a lease or a session.
pub(crate) type Id = u128;

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// The cluster rejected the request. Nothing changed.
    Refused(String),
    /// The outcome is unknown: the request may have had its effect.
    Lost(String),
}

impl Trouble {
    pub(crate) fn why(&self) -> &str {
        match self {
            Self::Refused(why) | Self::Lost(why) => why,
        }
    }
}

pub(crate) struct BenchConnection {
    /// The deadline covers each response, without the wait that the request asks for.
    options: Options,
    /// The `authorization` header with its line break. Empty for an anonymous caller.
    authorization: String,
    at: usize,
    stream: Option<Socket>,
    buffer: Vec<u8>,
}

impl BenchConnection {
    /// The connection of the client with this number. Clients spread over the endpoints.
    pub(crate) fn of(plan: &BenchPlan, client: usize) -> Self {
        Self::new(plan.options.clone(), if plan.leader_only { 0 } else { client })
    }

    /// Starts with the endpoint at this index. Connects at the first request.
    pub(crate) fn new(options: Options, at: usize) -> Self {
        let bearer = options.identity.bearer();
        let authorization = bearer.map(|it| format!("authorization: {it}\r\n")).unwrap_or_default();
        Self { options, authorization, at, stream: None, buffer: Vec::with_capacity(4096) }
    }

    pub(crate) async fn acquire(
        &mut self,
        name: &str,
        owner: usize,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Id, Trouble> {
        let ttl_ms = ttl.as_millis();
        let wait_ms = wait.as_millis();
        let body =
            format!("{{\"owner\":\"bench-{owner}\",\"ttl_ms\":{ttl_ms},\"wait_ms\":{wait_ms}}}");
        let path = format!("/v1/locks/{name}");
        let answer = self.ask("POST", &path, &body, wait).await?;
        ids(&answer, "lease_id").next().ok_or_else(|| Trouble::Lost("no lease id".to_owned()))
    }

    /// Acquires all locks in one request, for a TTL or in a session.
    pub(crate) async fn acquire_many(
        &mut self,
        names: impl Iterator<Item = String>,
        keeper: Keeper,
    ) -> Result<Vec<Id>, Trouble> {
        let keeper = match keeper {
            Keeper::Ttl(ttl) => format!("\"owner\":\"bench\",\"ttl_ms\":{}", ttl.as_millis()),
            Keeper::Session(id) => format!("\"session_id\":\"{id:032x}\""),
        };
        let locks: Vec<_> = names.map(|name| format!("{{\"name\":\"{name}\"}}")).collect();
        let body = format!("{{{keeper},\"locks\":[{}]}}", locks.join(","));
        let answer = self.ask("POST", "/v1/locks", &body, Duration::ZERO).await?;
        let leases: Vec<Id> = ids(&answer, "lease_id").collect();
        if leases.len() == locks.len() {
            return Ok(leases);
        }
        Err(Trouble::Lost(format!("{} leases for {} locks", leases.len(), locks.len())))
    }

    pub(crate) async fn open_session(&mut self, ttl: Duration) -> Result<Id, Trouble> {
        let body = format!("{{\"owner\":\"bench\",\"ttl_ms\":{}}}", ttl.as_millis());
        let answer = self.ask("POST", "/v1/sessions", &body, Duration::ZERO).await?;
        ids(&answer, "session_id").next().ok_or_else(|| Trouble::Lost("no session id".to_owned()))
    }

    pub(crate) async fn renew(&mut self, lease: Id) -> Result<(), Trouble> {
        self.simple("POST", &format!("/v1/leases/{lease:032x}/renew")).await
    }

    pub(crate) async fn renew_session(&mut self, session: Id) -> Result<(), Trouble> {
        self.simple("POST", &format!("/v1/sessions/{session:032x}/renew")).await
    }

    pub(crate) async fn release(&mut self, lease: Id) -> Result<(), Trouble> {
        self.simple("DELETE", &format!("/v1/leases/{lease:032x}")).await
    }

    pub(crate) async fn close_session(&mut self, session: Id) -> Result<(), Trouble> {
        self.simple("DELETE", &format!("/v1/sessions/{session:032x}")).await
    }

    pub(crate) async fn read(&mut self, name: &str) -> Result<(), Trouble> {
        self.simple("GET", &format!("/v1/locks/{name}")).await
    }

    pub(crate) async fn metrics(&mut self) -> Result<String, Trouble> {
        self.ask("GET", "/metrics", "", Duration::ZERO).await
    }

    async fn simple(&mut self, method: &str, path: &str) -> Result<(), Trouble> {
        self.ask(method, path, "", Duration::ZERO).await.map(drop)
    }

    async fn ask(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
        wait: Duration,
    ) -> Result<String, Trouble> {
        let asked = timeout(self.options.deadline + wait, self.exchange(method, path, body)).await;
        let result = asked.unwrap_or_else(|_| Err(Trouble::Lost("no answer in time".to_owned())));
        if let Err(Trouble::Lost(why)) = result {
            // Another node may answer.
            let endpoint = self.endpoint().to_owned();
            self.at += 1;
            self.stream = None;
            return Err(Trouble::Lost(format!("{endpoint}: {why}")));
        }
        result
    }

    fn endpoint(&self) -> &str {
        &self.options.endpoints[self.at % self.options.endpoints.len()]
    }

    async fn exchange(&mut self, method: &str, path: &str, body: &str) -> Result<String, Trouble> {
        if self.stream.is_none() {
            let connected = self.options.identity.connect(self.endpoint()).await;
            self.stream = Some(connected.map_err(|error| match error {
                ClientError::Insecure(why) => Trouble::Refused(why),
                other => lost(&other),
            })?);
        }
        let host = self.endpoint();
        let authorization = &self.authorization;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\n{authorization}content-length: {length}\r\n\r\n{body}"
        );
        let Some(stream) = &mut self.stream else {
            return Err(Trouble::Lost("no connection".to_owned()));
        };
        stream.write_all(request.as_bytes()).await.map_err(|e| lost(&e))?;
        // TLS buffers written data until a flush.
        stream.flush().await.map_err(|e| lost(&e))?;
        self.buffer.clear();
        loop {
            let read = stream.read_buf(&mut self.buffer).await.map_err(|e| lost(&e))?;
            if read == 0 {
                return Err(Trouble::Lost("the connection ended".to_owned()));
            }
            if self.buffer.len() > ANSWER_BYTES_MAX {
                return Err(Trouble::Lost("too long an answer".to_owned()));
            }
            if let Some((status, body)) = answer(&self.buffer)? {
                return judged(status, body);
            }
        }
    }
}

/// What keeps leases alive.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Keeper {
    Ttl(Duration),
    Session(Id),
}

fn lost(error: &dyn std::fmt::Display) -> Trouble {
    Trouble::Lost(error.to_string())
}

/// Status and body of a response, or `None` until it is complete.
fn answer(bytes: &[u8]) -> Result<Option<(u16, String)>, Trouble> {
    let no_http = || Trouble::Lost("not an answer of oarlock".to_owned());
    let Some(end) = bytes.windows(4).position(|part| part == b"\r\n\r\n") else { return Ok(None) };
    let head = std::str::from_utf8(&bytes[..end]).map_err(|_| no_http())?;
    let length = head
        .lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        .and_then(|(_, value)| value.trim().parse::<usize>().ok())
        .ok_or_else(no_http)?;
    let Some(body) = bytes[end + 4..].get(..length) else { return Ok(None) };
    let status = head.get(9..12).and_then(|status| status.parse().ok()).ok_or_else(no_http)?;
    Ok(Some((status, String::from_utf8_lossy(body).into_owned())))
}

fn judged(status: u16, body: String) -> Result<String, Trouble> {
    match status {
        200 => Ok(body),
        // The node has no leader or does not know the outcome. A retry may succeed.
        503 | 504 => Err(Trouble::Lost(format!("{status} {body}"))),
        _ => Err(Trouble::Refused(format!("{status} {body}"))),
    }
}

/// The ids in a response, in order.
fn ids<'a>(answer: &'a str, field: &str) -> impl Iterator<Item = Id> + 'a {
    let key = format!("\"{field}\":\"");
    let places: Vec<usize> = answer.match_indices(&key).map(|(at, _)| at + key.len()).collect();
    places.into_iter().filter_map(|at| Id::from_str_radix(answer.get(at..at + 32)?, 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_read_once_all_of_it_is_there() {
        let whole = b"HTTP/1.1 409 Conflict\r\nContent-Length: 4\r\n\r\nheld".as_slice();
        for length in 0..whole.len() {
            assert!(answer(&whole[..length]).expect("so far it is HTTP").is_none(), "{length}");
        }
        let (status, body) = answer(whole).expect("it is HTTP").expect("it is whole");
        assert_eq!((status, body.as_str()), (409, "held"));
        assert!(matches!(judged(status, body), Err(Trouble::Refused(why)) if why == "409 held"));
        assert!(answer(b"HTTP/1.1 200 OK\r\n\r\n").is_err(), "no length");
        assert!(answer(b"SSH-2.0\r\ncontent-length: 0\r\n\r\n").is_err(), "no status");
    }

    #[test]
    fn only_what_may_have_happened_is_called_lost() {
        for (status, is_lost) in
            [(400, false), (409, false), (410, false), (503, true), (504, true)]
        {
            let trouble = judged(status, String::new()).expect_err("no success");
            assert_eq!(matches!(trouble, Trouble::Lost(_)), is_lost, "{status}");
        }
    }

    #[test]
    fn ids_are_found_in_their_order() {
        let both: [Id; 2] = [7, 1 << 100];
        let answer = both.map(|id| format!(r#"{{"lease_id":"{id:032x}"}}"#)).join(",");
        assert_eq!(ids(&answer, "lease_id").collect::<Vec<_>>(), both);
        assert_eq!(ids(r#"{"lease_id":"12"}"#, "lease_id").count(), 0);
    }
}
