//! Reading `GET /v1/watch`: a stream of events that resumes where it stopped.
//!
//! A stream that breaks, ends or falls silent is opened again, at another node first, with the last
//! revision seen, so that an event is neither lost nor delivered twice. What cannot be resumed is said:
//! the server answers `revision-gone`, or sends a `gap`.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;
use tokio::time::sleep;

use crate::call::useful;
use crate::client::{Client, QUERY, STAGGER, parameter};
use crate::connection::{HttpConnection, Lost, Purpose, request, whole};
use crate::error::{ClientError, refusal};
use crate::events::{Broken, Events, StreamEvent};
use crate::race::{TryReport, Turn, after, jitter, race};

/// A node writes at least a comment every 10 s; one that was silent for this long is gone.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Longest pause before a stream is opened again that broke: a node that ends each one at once is not
/// asked more often.
const PAUSE: Duration = Duration::from_millis(200);

/// Events of the locks whose names start with a prefix.
pub struct Watch<'a> {
    client: &'a Client,
    path: String,
    last: Option<u64>,
    open: Option<Open>,
}

struct Open {
    node: usize,
    // Dropping it would close the stream.
    _connection: HttpConnection,
    events: Events,
}

/// How a node answers the request for a stream.
enum Opening {
    Open(Box<Open>),
    /// No other node would answer differently.
    Refused(ClientError),
}

impl Client {
    /// Watches the locks whose names start with a prefix, from a revision on or from now on.
    pub fn watch(&self, prefix: &str, from_revision: Option<u64>) -> Watch<'_> {
        let from = parameter("from_revision", from_revision);
        let path = format!("/v1/watch?prefix={}{from}", utf8_percent_encode(prefix, QUERY));
        Watch { client: self, path, last: None, open: None }
    }
}

impl Watch<'_> {
    /// The next event. Waits for ever while nodes answer; fails once none has for the deadline,
    /// which begins when the stream breaks, however long it was silent before. Dropping the future loses no event.
    pub async fn next(&mut self) -> Result<StreamEvent, ClientError> {
        loop {
            if let Some(event) = self.advance().await? {
                return Ok(event);
            }
        }
    }

    /// The revision up to which all events were returned, as far as the nodes say. A later watch can go on after it.
    pub fn revision(&self) -> Option<u64> {
        self.open.as_ref().and_then(|open| open.events.complete_to()).or(self.last)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The next event, or `None` when a stream was opened. It resumes after the last event, and before the first
    /// one it begins at that moment.
    pub(crate) async fn advance(&mut self) -> Result<Option<StreamEvent>, ClientError> {
        loop {
            let Some(open) = &mut self.open else {
                self.open = Some(self.connect().await?);
                return Ok(None);
            };
            match open.events.next(SILENCE_MAX).await {
                Ok(event) if event.kind != "end" => {
                    self.last = event.revision.or(self.last);
                    return Ok(Some(event));
                }
                Ok(_) | Err(Broken::Lost(_)) => {}
                Err(Broken::Nonsense(why)) => return Err(ClientError::Protocol(why)),
            }
            self.client.nodes.put_last(open.node);
            self.last = self.revision();
            self.open = None;
            sleep(jitter(PAUSE)).await;
        }
    }

    async fn connect(&self) -> Result<Open, ClientError> {
        let nodes = &self.client.nodes;
        nodes.look_who_asks();
        let identity = nodes.credentials.number();
        match self.connect_once().await {
            Err(ClientError::Refused(problem))
                if problem.status == 401 && nodes.has_new_identity(identity).await =>
            {
                self.connect_once().await
            }
            connected => connected,
        }
    }

    async fn connect_once(&self) -> Result<Open, ClientError> {
        let until = after(self.client.options.deadline);
        let pace = self.client.pace(until, STAGGER, SILENCE_MAX, false);
        let attempt = |turn| self.attempt(turn);
        let (_, opening) =
            race(&self.client.nodes, pace, &mut TryReport::default(), attempt).await?;
        match opening {
            Opening::Open(open) => Ok(*open),
            Opening::Refused(error) => Err(error),
        }
    }

    /// Asks one node for a stream.
    async fn attempt(&self, turn: Turn) -> Result<Opening, Lost> {
        let node = turn.node;
        let mut connection = self.client.nodes.open(node, turn.nth, Purpose::Events).await?;
        let mut head = request(&Method::GET, &self.path);
        if let Some(id) = self.last {
            head = head.header("last-event-id", id);
        }
        let response = connection.send(head, &Bytes::new(), &turn.sent).await?;
        if response.status().is_success() {
            let events = Events::new(response.into_body());
            return Ok(Opening::Open(Box::new(Open { node, _connection: connection, events })));
        }
        let (status, body) = useful(whole(response).await?)?;
        let error = refusal(status, &body);
        if status.is_client_error() {
            Ok(Opening::Refused(error))
        } else {
            Err(Lost::NotDone(error.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Options;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    /// What a node does with one connection.
    enum Turn {
        /// Takes the request and hangs up.
        HangsUp,
        /// Sends an event of this revision, is silent for this long, and hangs up.
        Tells(u64, Duration),
    }

    /// A node that does these one after the other, and then tells what it was asked.
    async fn node(turns: Vec<Turn>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let task = tokio::spawn(async move {
            let mut asked = Vec::new();
            for turn in turns {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let mut bytes = vec![0; 4096];
                let count = stream.read(&mut bytes).await.expect("a request");
                asked.push(String::from_utf8_lossy(&bytes[..count]).into_owned());
                let Turn::Tells(revision, silence) = turn else { continue };
                let event = format!(
                    "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nid: {revision}\nevent: released\ndata: {{}}\n\n"
                );
                stream.write_all(event.as_bytes()).await.expect("written");
                sleep(silence).await;
            }
            asked
        });
        (address, task)
    }

    #[tokio::test]
    async fn a_broken_stream_is_resumed_after_the_last_revision_seen() {
        let turns = vec![Turn::Tells(7, Duration::ZERO), Turn::Tells(8, Duration::ZERO)];
        let (address, node) = node(turns).await;
        let options = Options { endpoints: vec![address], ..Options::default() };
        let client = Client::new(options);
        let mut watch = client.watch("a/b", Some(5));
        assert_eq!(watch.next().await.expect("an event").revision, Some(7));
        assert_eq!(watch.next().await.expect("an event").revision, Some(8));
        let asked = node.await.expect("it ended");
        assert!(asked[0].starts_with("GET /v1/watch?prefix=a%2Fb&from_revision=5 "), "{asked:?}");
        assert!(asked[1].contains("last-event-id: 7\r\n"), "{asked:?}");
    }

    #[tokio::test]
    async fn a_stream_that_breaks_after_a_long_silence_is_tried_again_until_the_deadline() {
        let deadline = Duration::from_millis(500);
        let turns = vec![
            Turn::Tells(7, 2 * deadline),
            Turn::HangsUp,
            Turn::HangsUp,
            Turn::Tells(8, Duration::ZERO),
        ];
        let (address, node) = node(turns).await;
        let client =
            Client::new(Options { endpoints: vec![address], deadline, ..Options::default() });
        let mut watch = client.watch("", None);
        assert_eq!(watch.next().await.expect("an event").revision, Some(7));
        assert_eq!(watch.next().await.expect("an event").revision, Some(8));
        let asked = node.await.expect("it ended");
        assert!(asked[1..].iter().all(|it| it.contains("last-event-id: 7\r\n")), "{asked:?}");
        // The node is gone: it was asked again for as long as that may take, and no longer.
        let broke = Instant::now();
        let lost = watch.next().await;
        assert!(matches!(lost, Err(ClientError::Unreachable(_))), "{lost:?}");
        assert!(broke.elapsed() >= deadline, "{:?}", broke.elapsed());
    }
}
