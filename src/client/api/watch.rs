//! A resumable client for `GET /v1/watch`.
//!
//! When the stream breaks, ends or stalls, it is reopened from the last revision seen, preferably
//! at another node, so that no event is lost or delivered twice. If that is impossible, the server
//! responds with `revision-gone` or sends a `gap` event.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use oarlock_core::timing::{HEDGE_DELAY, WATCH_IDLE_TIMEOUT};
use percent_encoding::utf8_percent_encode;
use tokio::time::sleep;

use crate::call::Call;
use crate::client::Client;
use crate::error::{ClientError, response_error};
use crate::net::url::{QUERY, parameter};
use crate::stream::WatchEvent;
use crate::transport::attempt_log::AttemptLog;
use crate::transport::backoff::jitter;
use crate::transport::connection::{
    AttemptError, EVENT_STREAM, HttpConnection, accepting_events, is_streamed_success, request_head,
};
use crate::transport::event_stream::{EventStream, StreamError, StreamEvent};
use crate::transport::hedge::{AttemptContext, hedge};

/// Maximum delay before reopening a stream. Prevents a busy loop if a node closes each stream
/// immediately.
const RECONNECT_DELAY_MAX: Duration = Duration::from_millis(200);

/// Events of one lock, or of the locks whose names start with a prefix. An open watch uses one
/// connection.
pub struct Watch<'a> {
    client: &'a Client,
    prefix: String,
    /// Whether `prefix` is the full name of the only lock to report.
    is_exact: bool,
    from_revision: Option<u64>,
    /// The revision after which a new stream resumes.
    last_revision: Option<u64>,
    stream: Option<WatchStream>,
    /// Whether events were missed, and [`Watch::next_change`] has not reported that yet.
    has_gap: bool,
}

/// A typed event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A lock changed.
    Lock(Box<WatchEvent>),
    /// Events may have been missed. Read the locks again; the watch reports every later change.
    Gap,
}

/// An established `GET /v1/watch` event stream from one node. The client's watch replaces it with a
/// new stream when it breaks or stalls.
struct WatchStream {
    node: usize,
    // Dropping it would close the stream.
    _connection: HttpConnection,
    events: EventStream,
}

/// A node's final response when the client opens a watch: an event stream, or a rejection that a
/// retry would not change.
enum OpenResult {
    Opened(Box<WatchStream>),
    /// A rejection that every node would return.
    Rejected(ClientError),
}

impl Client {
    /// Watches the locks whose names start with a prefix, from a revision on or from now on.
    pub fn watch(&self, prefix: &str, from_revision: Option<u64>) -> Watch<'_> {
        Watch {
            client: self,
            prefix: prefix.to_owned(),
            is_exact: false,
            from_revision,
            last_revision: None,
            stream: None,
            has_gap: false,
        }
    }

    /// Like [`Client::watch`], but omits the events of other locks that start with `name`. Freezes
    /// of a prefix that covers the lock are reported.
    pub fn watch_lock(&self, name: &str, from_revision: Option<u64>) -> Watch<'_> {
        Watch { is_exact: true, ..self.watch(name, from_revision) }
    }
}

/// Whether an event belongs in the watch of the single lock `name`. Nodes match only by prefix.
fn concerns(event: &StreamEvent, name: &str) -> bool {
    // An event without a lock, such as `gap`, is about the whole watch.
    let Some(lock) = event.data["lock"].as_str() else { return true };
    if lock == name {
        return true;
    }

    // In the event of a freeze, `lock` can be a prefix. `/` covers all locks.
    let is_freeze = matches!(event.kind.as_str(), "frozen" | "thawed");
    let covers_name = lock == "/" || (lock.ends_with('/') && name.starts_with(lock));
    is_freeze && covers_name
}

impl Watch<'_> {
    /// Returns the next event, waiting indefinitely while nodes respond. Fails if no node responds
    /// within the deadline, measured from when the stream breaks. This is cancel-safe.
    pub async fn next(&mut self) -> Result<StreamEvent, ClientError> {
        loop {
            if let Some(event) = self.advance().await? {
                return Ok(event);
            }
        }
    }

    /// Like [`Watch::next`], but returns typed events. If the watch cannot resume where it broke,
    /// it continues with new events and returns [`Change::Gap`] instead of failing.
    pub async fn next_change(&mut self) -> Result<Change, ClientError> {
        loop {
            // The caller reads the locks after a gap, so the stream must be open by then.
            if self.has_gap && self.is_open() {
                self.has_gap = false;
                return Ok(Change::Gap);
            }

            match self.advance().await {
                // The node itself reports that events are missing, on a stream that stays open.
                Ok(Some(event)) if event.kind == "gap" => return Ok(Change::Gap),
                Ok(Some(event)) if event.data["lock"].is_string() => {
                    let watch_event = serde_json::from_value(event.data)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                    return Ok(Change::Lock(watch_event));
                }
                // A stream has been opened, or the event is not about a lock.
                Ok(_) => {}
                // The nodes no longer have the missed events, so continue with new ones.
                Err(ClientError::Refused(problem)) if problem.kind == "revision-gone" => {
                    self.from_revision = None;
                    self.last_revision = None;
                    self.has_gap = true;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The revision up to which all events have been returned, as reported by the nodes. A later
    /// watch can resume after it.
    pub fn revision(&self) -> Option<u64> {
        if let Some(stream) = &self.stream
            && let Some(revision) = stream.events.complete_to()
        {
            return Some(revision);
        }
        self.last_revision
    }

    pub(crate) fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Returns the next event, or `None` after opening a stream. The stream resumes after the last
    /// event; before the first event, it starts as originally requested.
    ///
    /// `None` lets a caller read the current state once the stream is open, so that no change falls
    /// in between, and then call this again.
    pub(crate) async fn advance(&mut self) -> Result<Option<StreamEvent>, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.stream = Some(self.connect().await?);
                return Ok(None);
            };

            match stream.events.next(WATCH_IDLE_TIMEOUT).await {
                Ok(event) if event.kind != "end" => {
                    // An event that is filtered out still advances the revision.
                    self.last_revision = event.revision.or(self.last_revision);

                    // Nodes match only by prefix, so the watch of one lock filters here.
                    if self.is_exact && !concerns(&event, &self.prefix) {
                        continue;
                    }
                    return Ok(Some(event));
                }
                // The node has ended the stream, or has failed.
                Ok(_) | Err(StreamError::Disconnected(_)) => {}
                Err(StreamError::Malformed(reason)) => return Err(ClientError::Protocol(reason)),
            }

            // Resume at another node. Without a revision to resume from, the new stream starts at
            // the present, and misses what happens until then.
            self.client.nodes.demote(stream.node);
            // Heartbeats may have advanced the stream's revision beyond that of the last event.
            self.last_revision = self.revision();
            if self.last_revision.is_none() && self.from_revision.is_none() {
                self.has_gap = true;
            }
            self.stream = None;

            sleep(jitter(RECONNECT_DELAY_MAX)).await;
        }
    }

    /// Opens a stream at any node, with another identity if the nodes reject the current one.
    async fn connect(&self) -> Result<WatchStream, ClientError> {
        let call = &self.client.call();
        self.client.send_authenticated(call, || self.connect_with_current_identity(call)).await
    }

    async fn connect_with_current_identity(&self, call: &Call) -> Result<WatchStream, ClientError> {
        let is_write = false;
        let mut hedge_config =
            self.client.hedge_config(call.deadline(), HEDGE_DELAY, WATCH_IDLE_TIMEOUT, is_write);
        hedge_config.is_local = true;
        let mut attempt_log = AttemptLog::new(call);

        let (_node, result) =
            hedge(&self.client.nodes, hedge_config, &mut attempt_log, |context| {
                self.attempt(context)
            })
            .await?;
        match result {
            OpenResult::Opened(stream) => Ok(*stream),
            OpenResult::Rejected(error) => Err(error),
        }
    }

    /// Opens a stream at one node.
    async fn attempt(&self, context: AttemptContext) -> Result<OpenResult, AttemptError> {
        let AttemptContext { node, attempts_in_flight, send_state, .. } = context;

        // Hedging gives a new connection more time before it tries the same node again.
        send_state.record_new_connection();
        let mut connection = self.client.nodes.open(node, attempts_in_flight).await?;

        let prefix = utf8_percent_encode(&self.prefix, QUERY);
        let from_revision = parameter("from_revision", self.from_revision);
        let path = format!("/v1/watch?prefix={prefix}{from_revision}");
        let mut head = accepting_events(request_head(&Method::GET, &path));

        // After a broken stream, this header of server-sent events resumes after the last event.
        if let Some(last_revision) = self.last_revision {
            head = head.header("last-event-id", last_revision);
        }

        let response = connection.send(head, &Bytes::new(), &send_state).await?;
        if is_streamed_success(&response, EVENT_STREAM) {
            let events = EventStream::new(response.into_body());
            let stream = WatchStream { node, _connection: connection, events };
            return Ok(OpenResult::Opened(Box::new(stream)));
        }

        // Every node would return the same client error, but another node may not have this node's
        // server error.
        let is_success_body = |_: &[u8]| false;
        let response = connection.read(response, is_success_body).await?;
        let (status, body) = self.client.classify(response)?;
        let error = response_error(status, &body);
        if status.is_server_error() {
            Err(AttemptError::NotApplied(error.to_reason()))
        } else {
            Ok(OpenResult::Rejected(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    /// The fake node's behaviour on one connection.
    enum Step {
        /// Reads the request and disconnects.
        Disconnects,
        /// Sends an event with this revision, idles for this long, and disconnects.
        SendsEvent(u64, Duration),
    }

    /// Starts a fake node that performs these steps in order, and returns the requests that it
    /// received.
    async fn node(steps: Vec<Step>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let task = tokio::spawn(async move {
            let mut requests = Vec::new();
            for step in steps {
                let (mut stream, _) = listener.accept().await.expect("a client connects");
                let mut bytes = vec![0; 4096];
                let count = stream.read(&mut bytes).await.expect("a request arrives");
                requests.push(String::from_utf8_lossy(&bytes[..count]).into_owned());
                let Step::SendsEvent(revision, silence) = step else { continue };
                let event = format!(
                    "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n\
                     id: {revision}\nevent: released\ndata: {{}}\n\n"
                );
                stream.write_all(event.as_bytes()).await.expect("the write succeeds");
                sleep(silence).await;
            }
            requests
        });
        (address, task)
    }

    #[tokio::test]
    async fn a_broken_stream_is_resumed_after_the_last_revision_seen() {
        let steps = vec![Step::SendsEvent(7, Duration::ZERO), Step::SendsEvent(8, Duration::ZERO)];
        let (address, node) = node(steps).await;
        let options = Options { endpoints: vec![address], ..Options::default() };
        let client = Client::new(options);
        let mut watch = client.watch("a/b", Some(5));
        assert_eq!(watch.next().await.expect("an event arrives").revision, Some(7));
        assert_eq!(watch.next().await.expect("an event arrives").revision, Some(8));
        let requests = node.await.expect("the fake node has finished");
        assert!(
            requests[0].starts_with("GET /v1/watch?prefix=a%2Fb&from_revision=5 "),
            "{requests:?}"
        );
        assert!(requests[1].contains("last-event-id: 7\r\n"), "{requests:?}");
    }

    #[tokio::test]
    async fn stream_broken_after_idle_period_is_retried_until_deadline() {
        let deadline = Duration::from_millis(500);
        let steps = vec![
            Step::SendsEvent(7, 2 * deadline),
            Step::Disconnects,
            Step::Disconnects,
            Step::SendsEvent(8, Duration::ZERO),
        ];
        let (address, node) = node(steps).await;
        let client =
            Client::new(Options { endpoints: vec![address], deadline, ..Options::default() });
        let mut watch = client.watch("", None);
        assert_eq!(watch.next().await.expect("an event arrives").revision, Some(7));
        assert_eq!(watch.next().await.expect("an event arrives").revision, Some(8));
        let requests = node.await.expect("the fake node has finished");
        assert!(
            requests[1..].iter().all(|head| head.contains("last-event-id: 7\r\n")),
            "{requests:?}"
        );
        // The node is down, so the watch retries until the deadline and then fails.
        let broke = Instant::now();
        let lost = watch.next().await;
        assert!(matches!(lost, Err(ClientError::Unreachable(_))), "{lost:?}");
        assert!(broke.elapsed() >= deadline, "{:?}", broke.elapsed());
    }
}
