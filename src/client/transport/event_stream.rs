//! Parser for server-sent events.

use std::collections::VecDeque;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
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
    reader: Reader,
    /// When the last bytes came.
    received_at: Instant,
}

impl EventStream {
    pub(crate) fn new(body: Incoming) -> Self {
        Self { body, reader: Reader::default(), received_at: Instant::now() }
    }

    /// The revision up to which all events have been returned, if the stream has reported one.
    pub(crate) fn complete_to(&self) -> Option<u64> {
        if self.reader.ready.is_empty() { self.reader.complete_to } else { None }
    }

    /// Returns the next event. SSE comments are skipped, but reset the idle timeout. This is
    /// cancel-safe: dropping the future neither loses an event nor resets the timeout.
    pub(crate) async fn next(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<StreamEvent, StreamError> {
        loop {
            if let Some(event) = self.reader.ready.pop_front() {
                return Ok(event);
            }
            let silent = |_| {
                StreamError::Disconnected(format!(
                    "no heartbeat on the event stream within {} s",
                    idle_timeout.as_secs()
                ))
            };
            let until = self.received_at + idle_timeout;
            let frame = timeout_at(until, self.body.frame()).await.map_err(silent)?;
            self.received_at = Instant::now();
            let Some(Ok(frame)) = frame else {
                return Err(StreamError::Disconnected(
                    "the event stream was interrupted".to_owned(),
                ));
            };
            let Ok(bytes) = frame.into_data() else { continue };
            self.reader.take(&bytes).map_err(StreamError::Malformed)?;
        }
    }
}

/// The client's incremental parser for server-sent events. It accepts input that is split at any
/// byte.
#[derive(Default)]
struct Reader {
    bytes: Vec<u8>,
    kind: String,
    revision: Option<u64>,
    data: String,
    ready: VecDeque<StreamEvent>,
    /// The last id, which may be that of a comment.
    complete_to: Option<u64>,
}

impl Reader {
    fn take(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.bytes.extend_from_slice(bytes);
        while let Some(end) = self.bytes.iter().position(|byte| *byte == b'\n') {
            let bytes: Vec<u8> = self.bytes.drain(..=end).collect();
            let line = String::from_utf8_lossy(&bytes);
            self.line(line.trim_end_matches(['\n', '\r']))?;
        }
        if self.bytes.len() + self.data.len() > EVENT_BYTES_MAX {
            return Err(format!("an event is longer than {EVENT_BYTES_MAX} bytes"));
        }
        Ok(())
    }

    fn line(&mut self, line: &str) -> Result<(), String> {
        if line.is_empty() {
            return self.end();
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

    fn end(&mut self) -> Result<(), String> {
        let kind = std::mem::take(&mut self.kind);
        let data = std::mem::take(&mut self.data);
        let revision = self.revision.take();
        self.complete_to = revision.or(self.complete_to);
        if data.is_empty() {
            return Ok(());
        }
        let data = serde_json::from_str(&data)
            .map_err(|error| format!("malformed `{kind}` event: {error}"))?;
        self.ready.push_back(StreamEvent { kind, revision, data });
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
            let mut reader = Reader::default();
            TWO.as_bytes().chunks(size).for_each(|part| reader.take(part).expect("events"));
            let kinds: Vec<_> =
                reader.ready.iter().map(|e| (e.kind.as_str(), e.revision)).collect();
            assert_eq!(kinds, [("granted", Some(7)), ("gap", None)]);
        }
        assert!(Reader::default().take(b"data: nonsense\n\n").is_err());
        let mut reader = Reader::default();
        reader.take(b"id: 7\n: ping\n\n").expect("a comment");
        assert_eq!((reader.ready.len(), reader.complete_to), (0, Some(7)));
    }
}
