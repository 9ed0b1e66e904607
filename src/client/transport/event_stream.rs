//! Parser for server-sent events.

use std::collections::VecDeque;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::IgnoredAny;
use tokio::time::{Instant, timeout_at};

/// Maximum size of an event. Events from a node are far smaller.
const EVENT_BYTES_MAX: usize = 1024 * 1024;

/// One server-sent event that the client has parsed from a watch stream or from the stream of a
/// waiting acquire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamEvent {
    /// The type of the event, such as `granted`.
    pub kind: String,
    /// The revision from which the stream can be resumed.
    pub revision: Option<u64>,
    /// The JSON payload.
    pub data: serde_json::Value,
}

/// An event whose data is valid JSON, but is still text. A grant is then parsed only into its own type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnparsedEvent {
    pub(crate) kind: String,
    revision: Option<u64>,
    pub(crate) json: String,
}

impl UnparsedEvent {
    fn parse(self) -> Result<StreamEvent, String> {
        let Self { kind, revision, json } = self;
        let data = serde_json::from_str(&json).map_err(|error| malformed(&kind, &error))?;
        Ok(StreamEvent { kind, revision, data })
    }
}

fn malformed(kind: &str, error: &serde_json::Error) -> String {
    format!("malformed `{kind}` event: {error}")
}

/// The failure that ended the client's stream of server-sent events from a node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StreamError {
    /// The connection closed or timed out.
    Disconnected(String),
    /// The data is not a valid event.
    Malformed(String),
}

/// Reads server-sent events from an HTTP response body. The client uses it for watches and while it
/// waits for a lock.
pub(crate) struct EventStream {
    pub(crate) body: Incoming,
    parser: EventParser,
    /// When the last bytes arrived.
    received_at: Instant,
}

impl EventStream {
    pub(crate) fn new(body: Incoming) -> Self {
        Self { body, parser: EventParser::default(), received_at: Instant::now() }
    }

    /// The revision up to which all events have been returned, if the stream has reported one.
    pub(crate) fn complete_to(&self) -> Option<u64> {
        // The parser's revision includes events that the caller has not received yet.
        if !self.parser.events.is_empty() {
            return None;
        }
        self.parser.complete_to
    }

    /// Returns the next event. SSE comments are skipped, but reset the idle timeout. This is
    /// cancel-safe: dropping the future neither loses an event nor resets the timeout.
    pub(crate) async fn next(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<StreamEvent, StreamError> {
        self.next_unparsed(idle_timeout).await?.parse().map_err(StreamError::Malformed)
    }

    /// Like [`Self::next`], but leaves the data as text.
    pub(crate) async fn next_unparsed(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<UnparsedEvent, StreamError> {
        loop {
            if let Some(event) = self.parser.events.pop_front() {
                return Ok(event);
            }

            let idle_deadline = self.received_at + idle_timeout;
            let Ok(frame) = timeout_at(idle_deadline, self.body.frame()).await else {
                let seconds = idle_timeout.as_secs();
                let reason = format!("no heartbeat on the event stream within {seconds} s");
                return Err(StreamError::Disconnected(reason));
            };
            self.received_at = Instant::now();

            // A caller stops reading at the last event, so even a clean end is unexpected here.
            let Some(Ok(frame)) = frame else {
                let reason = "the event stream was interrupted".to_owned();
                return Err(StreamError::Disconnected(reason));
            };

            // A frame without data has HTTP trailers.
            let Ok(bytes) = frame.into_data() else { continue };
            self.parser.feed(&bytes).map_err(StreamError::Malformed)?;
        }
    }
}

/// The client's incremental parser for server-sent events. It accepts input that is split at any
/// byte.
#[derive(Default)]
struct EventParser {
    /// Input after the last complete line.
    unparsed: Vec<u8>,
    // The fields of the event that is being parsed.
    kind: String,
    revision: Option<u64>,
    data: String,
    /// Complete events that have not been returned yet.
    events: VecDeque<UnparsedEvent>,
    /// The last id, which may be that of a comment.
    complete_to: Option<u64>,
}

impl EventParser {
    /// Parses the lines that `bytes` completes, and buffers the rest.
    fn feed(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.unparsed.extend_from_slice(bytes);
        while let Some(newline) = self.unparsed.iter().position(|byte| *byte == b'\n') {
            let line_bytes: Vec<u8> = self.unparsed.drain(..=newline).collect();
            let line = String::from_utf8_lossy(&line_bytes);
            self.parse_line(line.trim_end_matches(['\n', '\r']))?;
        }

        // An event that never ends would otherwise use up the memory.
        if self.unparsed.len() + self.data.len() > EVENT_BYTES_MAX {
            return Err(format!("an event is longer than {EVENT_BYTES_MAX} bytes"));
        }
        Ok(())
    }

    /// Parses a line of the form `field: value`, or the empty line that ends an event.
    fn parse_line(&mut self, line: &str) -> Result<(), String> {
        if line.is_empty() {
            return self.finish_event();
        }

        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.kind),
            "id" => self.revision = value.parse().ok(),
            "data" => self.data.push_str(value),
            // A comment, or a field added by a newer server.
            _ => {}
        }
        Ok(())
    }

    fn finish_event(&mut self) -> Result<(), String> {
        let kind = std::mem::take(&mut self.kind);
        let data = std::mem::take(&mut self.data);
        let revision = self.revision.take();
        if revision.is_some() {
            self.complete_to = revision;
        }

        // A heartbeat has no data, and only advances the revision.
        if data.is_empty() {
            return Ok(());
        }

        serde_json::from_str::<IgnoredAny>(&data).map_err(|error| malformed(&kind, &error))?;
        self.events.push_back(UnparsedEvent { kind, revision, json: data });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: &str = ": ping\n\nid: 7\nevent: granted\ndata: {\"lock\":\"a\"}\n\nevent: gap\ndata: {\"oldest_revision\":9}\n\n";

    #[test]
    fn events_parse_at_any_chunk_boundary() {
        for size in 1..TWO.len() {
            let mut parser = EventParser::default();
            TWO.as_bytes()
                .chunks(size)
                .for_each(|part| parser.feed(part).expect("the events parse"));
            let kinds: Vec<_> =
                parser.events.iter().map(|e| (e.kind.as_str(), e.revision)).collect();
            assert_eq!(kinds, [("granted", Some(7)), ("gap", None)]);
        }
        assert!(EventParser::default().feed(b"data: nonsense\n\n").is_err());
        let mut parser = EventParser::default();
        parser.feed(b"id: 7\n: ping\n\n").expect("the comment parses");
        assert_eq!((parser.events.len(), parser.complete_to), (0, Some(7)));
    }
}
