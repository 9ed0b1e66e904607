//! The HTTP API of the in-memory fake.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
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

use super::outage::{Outage, no_leader, unknown_outcome};
use super::table::{Outcome, Progress, Table, problem};
use crate::acquire::route::to_multi_lock;
use crate::acquire::validation::{self, check, check_name};
use crate::clock::{ms, since_boot};
use crate::transport::connection::EVENT_STREAM;
use crate::wire::{
    AcquireManyRequest, AcquireRequest, FailureRequest, Lease, Lock, Problem, Terms, WithTerms,
};

/// Interval at which a stream checks for expired leases and sends a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The largest page of a listing that a node returns.
const PAGE_LOCKS_MAX: u64 = 1_000;

type HttpResponse = Response<Either<Full<Bytes>, EventBody>>;

/// The decoded query parameters of a request.
struct Query(BTreeMap<String, String>);

impl Query {
    fn parse(query: &str) -> Self {
        let mut parameters = BTreeMap::new();
        for (key, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            // In a query, a plus sign stands for a space.
            parameters.insert(key.to_owned(), percent_decode(&value.replace('+', " ")));
        }
        Self(parameters)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns `None` if the parameter is absent, and fails if it is not a number.
    fn number(&self, key: &str) -> Outcome<Option<u64>> {
        let Some(text) = self.text(key) else { return Ok(None) };
        text.parse().map(Some).map_err(bad_request)
    }
}

/// The request handler of the in-memory fake. Clones share their locks. Most tests use
/// [`TestCluster::in_memory`](super::TestCluster::in_memory) instead.
#[derive(Clone, Default)]
pub struct FakeNode {
    // The standard mutex: it is never held across an await.
    table: Arc<Mutex<Table>>,
    /// The revision of the last event, which wakes the streams.
    revision: watch::Sender<usize>,
    outage: watch::Sender<Option<Outage>>,
}

impl FakeNode {
    /// Starts an outage; see [`TestCluster::start_outage`](super::TestCluster::start_outage).
    pub fn start_outage(&self, outage: Outage) {
        self.outage.send_replace(Some(outage));
    }

    /// Ends the outage, if there is one.
    pub fn end_outage(&self) {
        self.outage.send_replace(None);
    }

    pub(super) fn has_outage(&self) -> bool {
        self.outage.borrow().is_some()
    }

    /// Returns a node with the same locks, which the outages of this node do not affect.
    pub(super) fn without_outages(&self) -> Self {
        Self { outage: watch::Sender::default(), ..self.clone() }
    }

    /// Serves HTTP/1.1 on one connection until it closes.
    pub async fn serve(self, connection: impl AsyncRead + AsyncWrite + Unpin) {
        let handler = service_fn(|request| {
            let node = self.clone();
            async move {
                let result = node.respond(request).await;
                Ok::<_, !>(result.unwrap_or_else(|problem| error_response(&problem)))
            }
        });

        // A client that disconnects is not an error of the fake.
        let _ = http1::Builder::new().serve_connection(TokioIo::new(connection), handler).await;
    }

    /// Runs an operation on the table at the current time.
    fn with_table<T>(&self, operation: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);

        // The fake has no timer, so expire leases first. Afterwards, grant what the operation
        // freed.
        let now = ms(since_boot());
        table.advance(now);
        let result = operation(&mut table);
        table.advance(now);

        // Wake the streams only for new events. They call this function too, and would otherwise
        // wake each other forever.
        let latest = table.events.len();
        self.revision.send_if_modified(|revision| std::mem::replace(revision, latest) != latest);
        result
    }

    /// Handles a request as the current outage allows.
    async fn respond(&self, request: Request<Incoming>) -> Outcome<HttpResponse> {
        let (head, incoming) = request.into_parts();
        let body = incoming.collect().await.map_err(bad_request)?.to_bytes();
        let wants_stream = head.headers.get(ACCEPT).is_some_and(|accept| accept == EVENT_STREAM);

        // A node is live even without a leader.
        if head.uri.path() == "/livez" {
            return Ok(json_response(200, &json!({})));
        }

        let outage = *self.outage.borrow();
        match outage {
            None => tokio::select! {
                biased;
                () = self.until_outage() => Err(unknown_outcome()),
                result = self.route(&head, &body, wants_stream) => result,
            },
            Some(Outage::Unreachable) => Err(no_leader()),
            Some(Outage::LostRequests) => Err(unknown_outcome()),
            Some(Outage::LostResponses) => {
                // As a stream, an acquire returns as soon as it is queued.
                let _lost = self.route(&head, &body, true).await;
                Err(unknown_outcome())
            }
        }
    }

    async fn until_outage(&self) {
        // The channel cannot close, because this node has a sender.
        let _ = self.outage.subscribe().wait_for(Option::is_some).await;
    }

    async fn route(&self, head: &Parts, body: &[u8], wants_stream: bool) -> Outcome<HttpResponse> {
        let query = Query::parse(head.uri.query().unwrap_or_default());

        // The third segment is the rest of the path, because a lock name may contain slashes.
        let path = percent_decode(head.uri.path());
        let segments: Vec<&str> = path.splitn(4, '/').skip(1).collect();
        if let ["v1", "locks", name] = segments.as_slice() {
            check_name(name)?;
        }

        let prefix = query.text("prefix").unwrap_or_default();
        if prefix.len() > NAME_BYTES_MAX {
            return Err(bad_request("`prefix` exceeds the maximum length of a lock name"));
        }

        let value = match (head.method.as_str(), segments.as_slice()) {
            ("POST", ["v1", "locks"]) => {
                return self.acquire(parse(body)?, multi_lock_body, wants_stream).await;
            }
            // The fake supports no query here, such as that of a dry run.
            ("POST", ["v1", "locks", name]) if query.is_empty() => {
                let WithTerms { request, terms } = parse::<WithTerms<AcquireRequest>>(body)?;
                let request = WithTerms { terms, ..to_multi_lock(name, &request) };
                return self.acquire(request, single_lock_body, wants_stream).await;
            }
            ("GET", ["v1", "locks", name]) => json!(self.with_table(|table| table.inspect(name))),
            ("GET", ["v1", "locks"]) => {
                self.list(prefix, query.text("cursor"), query.number("limit")?)?
            }
            ("DELETE", ["v1", "locks", name]) => self.force_release(name, &query)?,
            ("POST", ["v1", "leases", rest]) if rest.ends_with("/renew") => {
                let lease_id = rest.trim_end_matches("/renew");
                json!(self.with_table(|table| table.renew(lease_id))?)
            }
            ("DELETE", ["v1", "leases", lease_id]) => {
                json!(self.with_table(|table| table.release(lease_id))?)
            }
            ("POST", ["v1", "failures"]) => self.report_failure(&parse(body)?)?,
            ("GET", ["v1", "watch"]) => {
                let after_revision = watch_start(&head.headers, &query)?;
                return Ok(self.watch(prefix.to_owned(), after_revision));
            }
            (method, _) => return Err(unsupported(&format!("{method} {}", head.uri))),
        };
        Ok(json_response(200, &value))
    }

    fn report_failure(&self, report: &FailureRequest) -> Outcome<Value> {
        if report.keep {
            return Err(unsupported("keeping a lock after a failure"));
        }
        check(Reason::new(&report.reason))?;

        let leases: Vec<_> = self.with_table(|table| {
            report.lease_ids.iter().map(|lease_id| table.fail(lease_id, report.result)).collect()
        });
        Ok(json!({ "leases": leases }))
    }

    fn force_release(&self, name: &str, query: &Query) -> Outcome<Value> {
        let reason = query.text("reason").ok_or_else(|| bad_request("`reason` is required"))?;
        let token = query.number("token")?;
        let lock_delay_ms = query.number("lock_delay_ms")?;
        check(LockDelay::new(lock_delay_ms.unwrap_or(0)))?;
        check(Reason::new(reason))?;

        let released =
            self.with_table(|table| table.force_release(name, token, reason, lock_delay_ms));
        Ok(json!({ "lock": name, "released": released }))
    }

    /// Returns one page of locks. The cursor is the last name of the previous page.
    fn list(&self, prefix: &str, cursor: Option<&str>, limit: Option<u64>) -> Outcome<Value> {
        let limit = match limit {
            Some(limit @ 1..=PAGE_LOCKS_MAX) => usize::try_from(limit).unwrap_or(usize::MAX),
            Some(_) => return Err(bad_request(format!("`limit` must be 1 to {PAGE_LOCKS_MAX}"))),
            None => usize::MAX,
        };

        self.with_table(|table| {
            let mut names = table.names();
            names.retain(|name| name.starts_with(prefix));
            if let Some(cursor) = cursor {
                names.retain(|name| *name > cursor);
            }

            let listed = |name: &&str| Lock { lock_delay_ms: Some(0), ..table.inspect(name) };
            let locks: Vec<_> = names.iter().take(limit).map(listed).collect();
            let has_next_page = names.len() > limit;
            let next_cursor =
                if has_next_page { locks.last().map(|last| &last.lock) } else { None };
            Ok(json!({ "cursor": next_cursor, "locks": locks }))
        })
    }

    /// Handles an acquire at either endpoint. `grant_body` encodes a grant for that endpoint.
    async fn acquire(
        &self,
        request: WithTerms<AcquireManyRequest>,
        grant_body: fn(&[Lease]) -> Value,
        wants_stream: bool,
    ) -> Outcome<HttpResponse> {
        // Ignoring an option would let a test pass for code that behaves differently in production.
        let other_options = Terms { once: None, ..request.terms };
        if other_options != Terms::default() {
            return Err(unsupported(&format!("the acquire options {}", json!(other_options))));
        }
        if request.request.session_id.is_some() {
            return Err(unsupported("sessions"));
        }

        let once = request.terms.once;
        let request_id = self.with_table(|table| table.acquire(request.request, once))?;
        if !wants_stream {
            let leases = self.wait(&request_id, None).await?;
            return Ok(json_response(200, &grant_body(&leases)));
        }

        let node = self.clone();
        Ok(self.stream(move |events| async move {
            let last_event = match node.wait(&request_id, Some(&events)).await {
                Ok(leases) => event("granted", &grant_body(&leases)),
                Err(problem) => event("refused", &json!(problem)),
            };
            send(&events, last_event).await;
        }))
    }

    /// Waits for the outcome of an accepted acquire, and reports each new queue position.
    async fn wait(
        &self,
        request_id: &str,
        events: Option<&mpsc::Sender<Bytes>>,
    ) -> Outcome<Vec<Lease>> {
        let mut revision = self.revision.subscribe();
        let mut reported_positions = BTreeMap::new();
        let _connection = WaitConnection { node: self, request_id };
        loop {
            let places = match self.with_table(|table| table.progress(request_id))? {
                Progress::Granted(leases) => return Ok(leases),
                Progress::Queued(places) => places,
            };

            let mut text = ": heartbeat\n\n".to_owned();
            for (lease_id, place) in places {
                let last_position = reported_positions.insert(lease_id.clone(), place.position);
                if last_position != Some(place.position) {
                    let mut data = json!(place);
                    data["lease_id"] = lease_id.into();
                    data["freezes"] = json!([]);
                    text += &event("queued", &data);
                }
            }
            if let Some(events) = events {
                send(events, text).await;
            }

            // Continue even without an event, because leases expire only when the table is used.
            let _ = timeout(HEARTBEAT_INTERVAL, revision.changed()).await;
        }
    }

    /// Streams the events after a revision, or from now on.
    fn watch(&self, prefix: String, after_revision: Option<u64>) -> HttpResponse {
        let mut revision = self.revision.subscribe();

        // A revision is also the index of the event that follows it.
        let mut last_revision = match after_revision.map(usize::try_from) {
            Some(Ok(after_revision)) => after_revision,
            Some(Err(_)) | None => self.with_table(|table| table.events.len()),
        };

        let node = self.clone();
        self.stream(move |events| async move {
            loop {
                let changes = node.with_table(|table| {
                    table.events.get(last_revision..).unwrap_or_default().to_vec()
                });
                last_revision += changes.len();
                for change in changes.iter().filter(|change| change.lock.starts_with(&prefix)) {
                    let text = event(&change.kind, &json!(change));
                    send(&events, format!("id: {}\n{text}", change.revision)).await;
                }

                // The id lets the client resume after the events that the prefix has filtered out.
                send(&events, format!("id: {last_revision}\n: heartbeat\n\n")).await;
                let _ = timeout(HEARTBEAT_INTERVAL, revision.changed()).await;
            }
        })
    }

    /// Responds with an event stream, which a task fills until the client disconnects or an outage
    /// starts.
    fn stream<F: Future<Output = ()> + Send + 'static>(
        &self,
        fill: impl FnOnce(mpsc::Sender<Bytes>) -> F,
    ) -> HttpResponse {
        let (events, receiver) = mpsc::channel(1);
        let filling = fill(events.clone());

        let node = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = node.until_outage() => {}
                () = events.closed() => {}
                () = filling => {}
            }
        });

        let mut response = Response::new(Either::Right(EventBody(receiver)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
        response
    }
}

/// Reports the end of a wait's connection to the table. The future of a wait is dropped when its
/// client disconnects.
struct WaitConnection<'a> {
    node: &'a FakeNode,
    request_id: &'a str,
}

impl Drop for WaitConnection<'_> {
    fn drop(&mut self) {
        self.node.with_table(|table| table.disconnect(self.request_id));
    }
}

/// Returns the revision after which a watch starts, or `None` if it starts now.
fn watch_start(headers: &HeaderMap, query: &Query) -> Outcome<Option<u64>> {
    let from_revision = query.number("from_revision")?;

    // A client that resumes repeats its original query, so the header takes precedence.
    if let Some(header) = headers.get("last-event-id")
        && let Ok(text) = header.to_str()
        && let Ok(last_revision) = text.parse()
    {
        return Ok(Some(last_revision));
    }
    Ok(from_revision.map(|first_revision| first_revision.saturating_sub(1)))
}

fn single_lock_body(leases: &[Lease]) -> Value {
    json!(leases.first())
}

fn multi_lock_body(leases: &[Lease]) -> Value {
    json!({ "leases": leases })
}

fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn bad_request(error: impl std::fmt::Display) -> Box<Problem> {
    validation::bad_request(error.to_string())
}

fn unsupported(feature: &str) -> Box<Problem> {
    let advice = "use a real node, such as that of `TestCluster::start`";
    problem(
        "not-implemented",
        501,
        format!("the in-memory fake does not support {feature}; {advice}"),
    )
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Outcome<T> {
    serde_json::from_slice(body).map_err(bad_request)
}

/// Encodes an error like a node.
fn error_response(problem: &Problem) -> HttpResponse {
    let mut body = json!(problem);
    if problem.kind == "bad-request" {
        body["feature_level"] = LEVEL.into();
    }
    json_response(problem.status, &body)
}

fn json_response(status: u16, value: &Value) -> HttpResponse {
    let mut response = Response::new(Either::Left(Full::from(value.to_string())));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn event(kind: &str, data: &Value) -> String {
    format!("event: {kind}\ndata: {data}\n\n")
}

async fn send(events: &mpsc::Sender<Bytes>, text: String) {
    // If the client has disconnected, `stream` ends the task.
    let _ = events.send(text.into()).await;
}

/// The streaming response body through which the fake server for unit tests sends server-sent
/// events.
struct EventBody(mpsc::Receiver<Bytes>);

impl Body for EventBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.0.poll_recv(context).map(|text| text.map(|text| Ok(Frame::data(text))))
    }
}
