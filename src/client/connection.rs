//! One HTTP/1.1 connection that is kept alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use crate::error::refusal;
use crate::identity::Identity;
use crate::tls::refused_certificate;

/// Largest answer that is read; a page of a listing is far below it.
pub(crate) const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long a connection may take to end an answer whose last event came before.
const REST_DEADLINE: Duration = Duration::from_millis(100);
/// What a node sends where a client asks for events.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// Why a try brought no useful answer.
#[derive(Debug)]
pub(crate) enum Lost {
    /// The request had no effect: nothing was sent, or the node says so.
    NotDone(String),
    /// The request was sent, at least in part, and may have an effect.
    InDoubt(String),
    /// The request must not be sent there, now or later.
    Leaks(String),
    /// The node refuses the certificate of this client, and had read nothing.
    Uncertified(String),
    /// A limit keeps the node from doing it now, which says nothing of other copies of the request.
    Busy(Answer),
}

impl std::fmt::Display for Lost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotDone(why) | Self::InDoubt(why) | Self::Leaks(why) | Self::Uncertified(why) => {
                f.write_str(why)
            }
            Self::Busy((status, body)) => refusal(*status, body).fmt(f),
        }
    }
}

/// What a connection is used for. A node answers plain requests faster on connections that had no
/// others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Answers,
    Events,
}

/// What one try handed over to connections, for calls that end before the try does.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    any: AtomicBool,
    lost: AtomicBool,
}

impl Sent {
    /// Whether the node may have the request.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Relaxed)
    }

    /// The node may have the request from now on.
    pub(crate) fn note(&self) {
        self.any.store(true, Relaxed);
    }

    /// The outcome of the request is open, and the try goes on with another copy.
    pub(crate) fn lose(&self) {
        self.lost.store(self.any(), Relaxed);
    }

    /// Whether the request may have an effect although a later copy had none.
    pub(crate) fn was_lost(&self) -> bool {
        self.lost.load(Relaxed)
    }
}

/// A connection to one node.
pub(crate) struct HttpConnection {
    pub(crate) purpose: Purpose,
    sender: SendRequest<Full<Bytes>>,
    host: HeaderValue,
    authorization: Option<HeaderValue>,
    /// Number of the identity with which it was opened.
    pub(crate) identity: u64,
    /// An answer that was read to its last event, but not to its end.
    rest: Option<Incoming>,
    /// Counts the connections of its node.
    _count: Arc<()>,
}

pub(crate) fn not_done(error: impl std::fmt::Display) -> Lost {
    Lost::NotDone(error.to_string())
}

fn in_doubt(error: impl std::fmt::Display) -> Lost {
    Lost::InDoubt(error.to_string())
}

impl HttpConnection {
    pub(crate) async fn open(
        address: &str,
        turn: usize,
        identity: &Identity,
        purpose: Purpose,
        count: Arc<()>,
    ) -> Result<Self, Lost> {
        let host = HeaderValue::from_str(address).map_err(not_done)?;
        let socket = identity.open(address, turn).await?;
        let (sender, connection) = handshake(TokioIo::new(socket)).await.map_err(not_done)?;
        // The task ends with the sender, or when the node closes the connection.
        tokio::spawn(connection);
        let authorization = identity.authorization.clone();
        let identity = identity.number;
        Ok(Self { purpose, sender, host, authorization, identity, rest: None, _count: count })
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Keeps what remains of an answer, which the next request reads to its end.
    pub(crate) fn leave(&mut self, rest: Incoming) {
        self.rest = Some(rest);
    }

    /// Sends a request and reads the head of its answer.
    pub(crate) async fn send(
        &mut self,
        request: Builder,
        body: &Bytes,
        sent: &Sent,
    ) -> Result<Response<Incoming>, Lost> {
        let mut request = request.header(HOST, &self.host);
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if self.purpose == Purpose::Events {
            request = request.header(ACCEPT, EVENT_STREAM);
        }
        let request = request
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body.clone()))
            .map_err(not_done)?;
        if let Some(rest) = self.rest.take() {
            // Without its end, the connection closes, and `ready` says so.
            let _ = timeout(REST_DEADLINE, rest.collect()).await;
        }
        self.sender.ready().await.map_err(not_done)?;
        sent.note();
        self.sender.send_request(request).await.map_err(|error| {
            // The node read nothing before it accepted the certificate.
            let refused = refused_certificate(&error).map(str::to_owned);
            refused.map_or_else(|| in_doubt(&error), Lost::Uncertified)
        })
    }
}

/// Status and body.
pub(crate) type Answer = (StatusCode, Bytes);

/// Reads an answer to its end.
pub(crate) async fn whole(response: Response<Incoming>) -> Result<Answer, Lost> {
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    Ok((status, body.map_err(in_doubt)?.to_bytes()))
}

/// Whether an answer comes as events.
pub(crate) fn is_events(response: &Response<Incoming>) -> bool {
    let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    response.status().is_success() && kind.is_some_and(|kind| kind.starts_with(EVENT_STREAM))
}

/// Begins a request.
pub(crate) fn request(method: &hyper::Method, path: &str) -> Builder {
    Request::builder().method(method).uri(path)
}
