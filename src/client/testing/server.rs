//! The HTTP API of the in-memory fake.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use oarlock_core::command::LEVEL;
use oarlock_core::ids::Reason;
use oarlock_core::limits::NAME_BYTES_MAX;
use oarlock_core::time::LockDelay;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::table::{Outcome, Progress, Table, problem};
use crate::acquire::route::to_multi_lock;
use crate::acquire::validation::{self, check, check_name};
use crate::clock::{ms, since_boot};
use crate::error::has_feature_level;
use crate::transport::connection::EVENT_STREAM;
use crate::wire::{AcquireManyRequest, AcquireRequest, Lease, Problem, Terms, WithTerms};

/// Interval at which a stream checks for expired leases and sends a heartbeat.
const TICK: Duration = Duration::from_millis(100);
/// The largest page of a listing that a node returns.
const PAGE_LOCKS_MAX: u64 = 1_000;

type Reply = Response<Either<Full<Bytes>, EventBody>>;
type Query = BTreeMap<String, String>;

/// The request handler of the in-memory fake. Clones share their locks. Most tests use
/// [`TestCluster::in_memory`](super::TestCluster::in_memory) instead.
#[derive(Clone, Default)]
pub struct FakeNode {
    // The standard mutex: it is never held across an await.
    table: Arc<Mutex<Table>>,
    /// The revision of the last event, which wakes the streams.
    revision: watch::Sender<usize>,
}

impl FakeNode {
    /// Serves HTTP/1.1 on one connection until it closes.
    pub async fn serve(self, connection: impl AsyncRead + AsyncWrite + Unpin) {
        let handler = service_fn(|request| {
            let node = self.clone();
            async move {
                let reply = node.route(request).await;
                Ok::<_, Infallible>(reply.unwrap_or_else(|problem| error_reply(&problem)))
            }
        });
        // A client that disconnects is not an error of the fake.
        let _ = http1::Builder::new().serve_connection(TokioIo::new(connection), handler).await;
    }

    /// Runs an operation on the table at the current time.
    fn with_table<T>(&self, operation: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let now = ms(since_boot());
        table.advance(now);
        let result = operation(&mut table);
        table.advance(now);
        let latest = table.events.len();
        self.revision.send_if_modified(|known| std::mem::replace(known, latest) != latest);
        result
    }

    async fn route(&self, request: Request<Incoming>) -> Outcome<Reply> {
        let (head, incoming) = request.into_parts();
        let body = incoming.collect().await.map_err(bad_request)?.to_bytes();
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let pairs =
            head.uri.query().unwrap_or_default().split('&').filter_map(|it| it.split_once('='));
        let query: Query =
            pairs.map(|(key, value)| (key.to_owned(), decode(&value.replace('+', " ")))).collect();
        let number =
            |key: &str| query.get(key).map(|it| it.parse::<u64>().map_err(bad_request)).transpose();
        let prefix = query.get("prefix").cloned().unwrap_or_default();
        let wants_stream = head.headers.get(ACCEPT).is_some_and(|it| it == EVENT_STREAM);
        let path = decode(head.uri.path());
        let segments: Vec<&str> = path.splitn(4, '/').skip(1).collect();
        if let ["v1", "locks", name] = segments.as_slice() {
            check_name(name)?;
        }
        if prefix.len() > NAME_BYTES_MAX {
            return Err(bad_request("`prefix` exceeds the maximum length of a lock name"));
        }
        let value = match (head.method.as_str(), segments.as_slice()) {
            ("GET", ["livez"]) => json!({}),
            ("POST", ["v1", "locks"]) => {
                return self.acquire(parse(&body)?, false, wants_stream).await;
            }
            ("POST", ["v1", "locks", name]) if query.is_empty() => {
                let WithTerms { request, terms } = parse::<WithTerms<AcquireRequest>>(&body)?;
                let request = WithTerms { terms, ..to_multi_lock(name, &request) };
                return self.acquire(request, true, wants_stream).await;
            }
            ("GET", ["v1", "locks", name]) => json!(self.with_table(|table| table.inspect(name))),
            ("GET", ["v1", "locks"]) => {
                self.list(&prefix, query.get("cursor"), number("limit")?)?
            }
            ("DELETE", ["v1", "locks", name]) => {
                let reason =
                    query.get("reason").ok_or_else(|| bad_request("`reason` is required"))?;
                let token = number("token")?;
                let delay_ms = number("lock_delay_ms")?;
                check(LockDelay::new(delay_ms.unwrap_or(0)))?;
                check(Reason::new(reason))?;
                let released =
                    self.with_table(|table| table.force_release(name, token, reason, delay_ms));
                json!({ "lock": name, "released": released })
            }
            ("POST", ["v1", "leases", rest]) if rest.ends_with("/renew") => {
                json!(self.with_table(|table| table.renew(rest.trim_end_matches("/renew")))?)
            }
            ("DELETE", ["v1", "leases", id]) => json!(self.with_table(|table| table.release(id))?),
            ("GET", ["v1", "watch"]) => {
                let resumed =
                    head.headers.get("last-event-id").and_then(|it| it.to_str().ok()?.parse().ok());
                let before_first = number("from_revision")?.map(|it| it.saturating_sub(1));
                return Ok(self.watch(prefix, resumed.or(before_first)));
            }
            (method, _) => return Err(unsupported(&format!("{method} {}", head.uri))),
        };
        Ok(json_reply(200, &value))
    }

    fn list(&self, prefix: &str, cursor: Option<&String>, limit: Option<u64>) -> Outcome<Value> {
        if limit.is_some_and(|limit| !(1..=PAGE_LOCKS_MAX).contains(&limit)) {
            return Err(bad_request(format!("`limit` must be 1 to {PAGE_LOCKS_MAX}")));
        }
        let limit = limit.and_then(|it| usize::try_from(it).ok()).unwrap_or(usize::MAX);
        self.with_table(|table| {
            let is_wanted = |name: &&str| {
                name.starts_with(prefix) && cursor.is_none_or(|it| *name > it.as_str())
            };
            let names: Vec<&str> = table.names().into_iter().filter(is_wanted).collect();
            let locks: Vec<_> = names.iter().take(limit).map(|name| table.inspect(name)).collect();
            let next = if names.len() > limit { locks.last().map(|it| &it.lock) } else { None };
            Ok(json!({ "cursor": next, "locks": locks }))
        })
    }

    async fn acquire(
        &self,
        request: WithTerms<AcquireManyRequest>,
        is_single: bool,
        wants_stream: bool,
    ) -> Outcome<Reply> {
        let others = Terms { once: None, ..request.terms };
        if others != Terms::default() {
            return Err(unsupported(&format!("the acquire options {}", json!(others))));
        }
        if request.request.session_id.is_some() {
            return Err(unsupported("sessions"));
        }
        let once = request.terms.once;
        let id = self.with_table(|table| table.acquire(request.request, once))?;
        let body = move |leases: Vec<Lease>| {
            if is_single { json!(leases.first()) } else { json!({ "leases": leases }) }
        };
        if !wants_stream {
            return Ok(json_reply(200, &body(self.wait(&id, None).await?)));
        }
        let node = self.clone();
        Ok(stream(move |events| async move {
            let last = match node.wait(&id, Some(&events)).await {
                Ok(leases) => event("granted", &body(leases)),
                Err(problem) => event("refused", &json!(problem)),
            };
            send(&events, last).await;
        }))
    }

    /// Waits for the outcome of an accepted acquire, and reports each new queue position.
    async fn wait(&self, id: &str, events: Option<&mpsc::Sender<Bytes>>) -> Outcome<Vec<Lease>> {
        let mut revision = self.revision.subscribe();
        let mut reported = BTreeMap::new();
        loop {
            let places = match self.with_table(|table| table.progress(id))? {
                Progress::Granted(leases) => return Ok(leases),
                Progress::Queued(places) => places,
            };
            let mut text = ": heartbeat\n\n".to_owned();
            for (lease_id, place) in places {
                if reported.insert(lease_id.clone(), place.position) != Some(place.position) {
                    let mut data = json!(place);
                    data["lease_id"] = lease_id.into();
                    text += &event("queued", &data);
                }
            }
            if let Some(events) = events {
                send(events, text).await;
            }
            let _ = timeout(TICK, revision.changed()).await;
        }
    }

    /// Streams the events after a revision, or from now on.
    fn watch(&self, prefix: String, after: Option<u64>) -> Reply {
        let mut revision = self.revision.subscribe();
        let after = after.and_then(|it| usize::try_from(it).ok());
        let mut sent = after.unwrap_or_else(|| self.with_table(|table| table.events.len()));
        let node = self.clone();
        stream(move |events| async move {
            loop {
                let new =
                    node.with_table(|table| table.events.get(sent..).unwrap_or_default().to_vec());
                sent += new.len();
                for change in new.iter().filter(|it| it.lock.starts_with(&prefix)) {
                    let text = event(&change.kind, &json!(change));
                    send(&events, format!("id: {}\n{text}", change.revision)).await;
                }
                send(&events, format!("id: {sent}\n: heartbeat\n\n")).await;
                let _ = timeout(TICK, revision.changed()).await;
            }
        })
    }
}

fn bad_request(error: impl std::fmt::Display) -> Box<Problem> {
    validation::bad_request(error.to_string())
}

fn unsupported(what: &str) -> Box<Problem> {
    let advice = "use a real node, such as that of `TestCluster::start`";
    problem("not-implemented", 501, format!("the in-memory fake does not support {what}; {advice}"))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Outcome<T> {
    serde_json::from_slice(body).map_err(bad_request)
}

/// Encodes an error like a node of a current cluster.
fn error_reply(problem: &Problem) -> Reply {
    let mut body = json!(problem);
    if has_feature_level(problem) {
        body["feature_level"] = LEVEL.into();
    }
    json_reply(problem.status, &body)
}

fn json_reply(status: u16, value: &Value) -> Reply {
    let mut reply = Response::new(Either::Left(Full::from(value.to_string())));
    *reply.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    reply
}

fn event(kind: &str, data: &Value) -> String {
    format!("event: {kind}\ndata: {data}\n\n")
}

async fn send(events: &mpsc::Sender<Bytes>, text: String) {
    // If the client has disconnected, `stream` ends the task.
    let _ = events.send(text.into()).await;
}

/// Responds with an event stream, which a task fills until the client disconnects.
fn stream<F: Future<Output = ()> + Send + 'static>(
    fill: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> Reply {
    let (events, receiver) = mpsc::channel(1);
    let filling = fill(events.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = filling => {}
            () = events.closed() => {}
        }
    });
    let mut reply = Response::new(Either::Right(EventBody(receiver)));
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
    reply
}

/// The streaming response body through which the fake server for unit tests sends server-sent
/// events.
struct EventBody(mpsc::Receiver<Bytes>);

impl Body for EventBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|text| text.map(|text| Ok(Frame::data(text))))
    }
}
