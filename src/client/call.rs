//! Calls: how often a request may be sent, which answers are final, and what an error may claim.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::http::request::Builder;
use hyper::{Method, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::client::{Client, STAGGER};
use crate::connection::{Answer, HttpConnection, Lost, Purpose, Sent, request, whole};
use crate::error::{ClientError, NOT_UPGRADED, OVERLOADED, refusal};
use crate::nodes::Nodes;
use crate::race::{Pace, Pauses, TryReport, Turn, after, race, silent_since};
use crate::shared::{SharedConnection, takes};
use crate::time::ms;
use crate::wire::{Fate, Problem};

/// Shortest stagger of renewals: with less, most would be sent twice.
const STAGGER_MIN: Duration = Duration::from_millis(10);
/// Staggers in a TTL, so that several nodes can be silent before a lease ends.
const STAGGERS_PER_TTL: u32 = 8;
/// A node ends each call within 10 s. One that is silent for longer is lost.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// How often a request may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// To several nodes side by side: all of them together have one effect.
    Freely,
    /// Again after a lost answer. Two at one time would confuse each other's answers, so a node is asked for
    /// a sign of life first.
    AfterLoss,
    /// Once: a second request would have a second effect.
    Never,
}

/// A call over a shared connection. If it ends without an answer after its stagger, later calls take another
/// connection: one endpoint may stand for several nodes, of which one hangs.
struct Hope<'a> {
    nodes: &'a Nodes,
    node: usize,
    shared: Arc<SharedConnection>,
    until: Instant,
    is_answered: bool,
}

impl Drop for Hope<'_> {
    fn drop(&mut self) {
        if !self.is_answered && Instant::now() >= self.until {
            self.nodes.forget_shared(self.node, &self.shared);
        }
    }
}

pub(crate) struct HttpCall<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) body: Bytes,
    pub(crate) repeat: Repeat,
    pub(crate) stagger: Duration,
    /// Whether it may go over a shared connection: no long wait fits there, and a try that failed there goes on over
    /// a connection of its own.
    pub(crate) may_share: AtomicBool,
    /// Whether it waits for its lock on a shared connection, as long as the node lets it.
    pub(crate) waits_briefly: bool,
}

impl<'a> HttpCall<'a> {
    pub(crate) fn new(method: Method, path: &'a str, body: Bytes, repeat: Repeat) -> Self {
        Self {
            method,
            path,
            body,
            repeat,
            stagger: STAGGER,
            may_share: true.into(),
            waits_briefly: false,
        }
    }

    fn head(&self) -> Builder {
        request(&self.method, self.path)
    }

    fn changes(&self) -> bool {
        self.method != Method::GET
    }
}

impl Client {
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.send(Method::GET, path, Bytes::new(), Repeat::Freely).await
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        repeat: Repeat,
    ) -> Result<T, ClientError> {
        let (status, body) = self.answered(&HttpCall::new(method, path, body, repeat)).await?;
        read(status, &body)
    }

    /// A renewal, which reaches another node long before the lease ends.
    pub(crate) async fn keep_alive<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<T, ClientError> {
        let stagger = Duration::from_millis(self.renewal_stagger_ms.load(Relaxed));
        let call = HttpCall::new(Method::POST, path, Bytes::new(), Repeat::Freely);
        let (status, body) = self.answered(&HttpCall { stagger, ..call }).await?;
        read(status, &body)
    }

    /// Adapts the stagger of renewals to the shortest TTL that this client has seen.
    pub(crate) fn heed_ttl(&self, ttl_ms: Option<u64>) {
        let Some(ttl_ms) = ttl_ms else { return };
        let stagger = Duration::from_millis(ttl_ms) / STAGGERS_PER_TTL;
        let stagger_ms = ms(stagger.clamp(STAGGER_MIN, STAGGER));
        if stagger_ms < self.renewal_stagger_ms.load(Relaxed) {
            self.renewal_stagger_ms.fetch_min(stagger_ms, Relaxed);
        }
    }

    /// A pace at which several nodes have their try before the deadline.
    pub(crate) fn pace(
        &self,
        until: Instant,
        stagger: Duration,
        silence_max: Duration,
        changes: bool,
    ) -> Pace {
        let stagger = stagger.min(self.options.deadline / 4);
        Pace { until, stagger, silence_max, changes }
    }

    pub(crate) async fn answered(&self, call: &HttpCall<'_>) -> Result<Answer, ClientError> {
        self.nodes.look_who_asks();
        let identity = self.nodes.credentials.number();
        let answer = self.answered_once(call).await;
        if is_stranger(&answer) && self.nodes.has_new_identity(identity).await {
            return self.answered_once(call).await;
        }
        answer
    }

    async fn answered_once(&self, call: &HttpCall<'_>) -> Result<Answer, ClientError> {
        if call.repeat != Repeat::Freely {
            return Box::pin(self.one_after_the_other(call)).await;
        }
        self.raced(call).await.map(|(answer, _)| answer)
    }

    /// Sends a request to several nodes side by side if need be. Also returns whether another copy of it may still have
    /// an effect.
    pub(crate) async fn raced(&self, call: &HttpCall<'_>) -> Result<(Answer, bool), ClientError> {
        let until = after(self.options.deadline);
        let pace = self.pace(until, call.stagger, SILENCE_MAX, call.changes());
        let mut report = TryReport::default();
        let attempt = |turn| self.ask(call, turn);
        let (_, answer) = race(&self.nodes, pace, &mut report, attempt).await?;
        Ok((answer, report.in_doubt))
    }

    pub(crate) async fn ask(&self, call: &HttpCall<'_>, turn: Turn) -> Result<Answer, Lost> {
        // A second try at a node shall not share the fate of the first one.
        if turn.nth == 0
            && call.may_share.load(Relaxed)
            && let Some(answer) = self.ask_shared(call, turn.node, &turn.sent).await
        {
            let answer = answer.and_then(|it| self.useful(it));
            call.may_share.store(answer.is_ok(), Relaxed);
            return answer;
        }
        let (connection, response) = self.begin(call, Purpose::Answers, &turn).await?;
        let answer = whole(response).await?;
        self.nodes.keep(turn.node, connection);
        self.useful(answer)
    }

    /// Sends a request over the connection that calls to the node share. `None` if there is none, or it does not
    /// take the request.
    pub(crate) async fn ask_shared(
        &self,
        call: &HttpCall<'_>,
        node: usize,
        sent: &Sent,
    ) -> Option<Result<Answer, Lost>> {
        if !takes(&call.method, call.path, &call.body) {
            return None;
        }
        let shared = self.nodes.shared(node)?;
        let answered =
            shared.send(&call.method, call.path, &call.body, call.waits_briefly, sent)?;
        self.follow_leader();
        let until = after(call.stagger);
        let mut hope = Hope { nodes: &self.nodes, node, shared, until, is_answered: false };
        let answer = answered.await;
        hope.is_answered = true;
        Some(answer)
    }

    /// Sends a request that may be repeated, over an idle connection if there is one.
    pub(crate) async fn begin(
        &self,
        call: &HttpCall<'_>,
        purpose: Purpose,
        turn: &Turn,
    ) -> Result<(HttpConnection, Response<Incoming>), Lost> {
        // A second try at a node shall not share the fate of the first one's connection.
        let idle = if turn.nth == 0 { self.nodes.take(turn.node, purpose) } else { None };
        if let Some(mut idle) = idle {
            match idle.send(call.head(), &call.body, &turn.sent).await {
                Ok(response) => return Ok((idle, response)),
                // The node closes connections that were idle for long, which says nothing about the node.
                Err(_closed) => turn.sent.lose(),
            }
        }
        let mut connection = self.nodes.open(turn.node, turn.nth, purpose).await?;
        let response = connection.send(call.head(), &call.body, &turn.sent).await?;
        Ok((connection, response))
    }

    /// A connection to a node that answered a moment ago.
    pub(crate) async fn living(
        &self,
        until: Instant,
        report: &mut TryReport,
    ) -> Result<(usize, HttpConnection), ClientError> {
        let pace = self.pace(until, STAGGER, SILENCE_MAX, false);
        let call = HttpCall::new(Method::GET, "/livez", Bytes::new(), Repeat::Freely);
        let attempt = |turn| self.sign_of_life(&call, turn);
        race(&self.nodes, pace, report, attempt).await
    }

    /// Applies [`useful`], but returns `not-upgraded` as final if this client does not wait for it.
    pub(crate) fn useful(&self, answer: Answer) -> Result<Answer, Lost> {
        let (status, body) = &answer;
        let is_final = !self.waits_for_upgrade
            && *status == StatusCode::SERVICE_UNAVAILABLE
            && refusal(*status, body).may_be_unsupported();
        if is_final { Ok(answer) } else { useful(answer) }
    }

    async fn sign_of_life(&self, call: &HttpCall<'_>, turn: Turn) -> Result<HttpConnection, Lost> {
        let (connection, response) = self.begin(call, Purpose::Answers, &turn).await?;
        useful(whole(response).await?)?;
        Ok(connection)
    }

    async fn one_after_the_other(&self, call: &HttpCall<'_>) -> Result<Answer, ClientError> {
        let until = after(self.options.deadline);
        let mut report = TryReport::default();
        let mut pauses = Pauses::new();
        let pace = self.pace(until, STAGGER, SILENCE_MAX, call.changes());
        while !pace.is_too_late(&report, Instant::now()) {
            let (node, mut connection) = self.living(until, &mut report).await?;
            let began = Instant::now();
            let sent = Sent::default();
            let asked =
                async { whole(connection.send(call.head(), &call.body, &sent).await?).await };
            let answer = match timeout_at(until, asked).await {
                Ok(answer) => answer.and_then(|it| self.useful(it)),
                Err(_) => Err(Lost::InDoubt(silent_since(began))),
            };
            match answer {
                Ok(answer) => {
                    self.nodes.keep(node, connection);
                    return Ok(answer);
                }
                Err(Lost::Busy((status, body))) if !report.in_doubt => {
                    return Err(refusal(status, &body));
                }
                Err(lost) => {
                    let is_in_doubt = matches!(lost, Lost::InDoubt(_));
                    report.add(node, lost.to_string());
                    report.in_doubt |= is_in_doubt && call.changes();
                    if is_in_doubt && call.repeat == Repeat::Never {
                        return Err(report.error(&self.nodes));
                    }
                }
            }
            self.nodes.put_last(node);
            pauses.after_failure(&self.nodes).await;
        }
        Err(report.error(&self.nodes))
    }
}

/// Whether the nodes refuse the identity of this client.
pub(crate) fn is_stranger(answer: &Result<Answer, ClientError>) -> bool {
    match answer {
        Ok((status, _)) => *status == StatusCode::UNAUTHORIZED,
        Err(error) => error.is_uncertified(),
    }
}

/// Sorts out answers after which another node may do better: the node has no leader, is stopping or lost
/// track of the request, or a proxy lost its node.
pub(crate) fn useful(answer: Answer) -> Result<Answer, Lost> {
    let (status, body) = answer;
    if status == StatusCode::TOO_MANY_REQUESTS {
        return Err(Lost::Busy((status, body)));
    }
    if !status.is_server_error() {
        return Ok((status, body));
    }
    match serde_json::from_slice::<Problem>(&body) {
        Ok(_) if !(502..=504).contains(&status.as_u16()) => Ok((status, body)),
        Ok(problem) if problem.outcome == Fate::Unknown => Err(Lost::InDoubt(problem.detail)),
        Ok(Problem { kind, detail, .. }) => Err(Lost::NotDone(match kind.as_str() {
            "overloaded" => format!("{OVERLOADED}{detail}"),
            "not-upgraded" => format!("{NOT_UPGRADED}{detail}"),
            _ => detail,
        })),
        // A proxy may have passed the request on.
        Err(_) => Err(Lost::InDoubt(format!("status {status}"))),
    }
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, ClientError> {
    let encoded = serde_json::to_vec(value);
    encoded.map(Bytes::from).map_err(|error| ClientError::Protocol(error.to_string()))
}

pub(crate) fn read<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, ClientError> {
    if status.is_success() {
        return serde_json::from_slice(body).map_err(|e| ClientError::Protocol(e.to_string()));
    }
    Err(refusal(status, body))
}
