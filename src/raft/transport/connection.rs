//! The requesting end of an accepted connection, which multiplexes requests and detects a dead
//! peer.
//!
//! ```text
//! start             -> frame queue         -> writer
//! wait              <- in-flight requests  <- reader
//! ping, each second -> frame queue
//! ```
//!
//! The writer, the reader and the pinger run in one task. When any of them ends, the connection
//! closes and all waiting callers get an error. A request that was already queued may have reached
//! the peer, so that error means an unknown outcome, not a failure.

use std::collections::{BTreeMap, VecDeque};
use std::convert::identity;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use oarlock_core::timing::is_shorter;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use tokio::io::AsyncRead;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::clock;
use crate::transport::frame::{self, FrameReader, FramedStream, SILENCE_MAX};
use crate::transport::late_requests::TimedIds;
use crate::transport::reachability::Reachability;
use crate::transport::verification::{ConnectionGuard, displaced};
use crate::transport::wire::{self, KIND_RESPONSE, Purpose, Request, Response};

/// Capacity of the outgoing frame queue. Callers wait when it is full.
const QUEUED_FRAMES_MAX: usize = 4096;

/// Maximum number of in-flight requests per connection. Further requests are rejected.
const PENDING_MAX: usize = 65_536;

/// Interval between pings. They detect a partitioned peer within seconds, and keep the peer's idle
/// timeout from expiring.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Number of pings whose round trips a connection remembers.
const ROUND_TRIPS_MAX: usize = 10;

/// Returns the read timeout of a connection. It is longer for appends and snapshots, where a ping
/// can be queued behind requests that wait for the disk.
pub(super) const fn silence_max(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Control | Purpose::Reverse | Purpose::Bootstrap => Duration::from_secs(3),
        Purpose::Append | Purpose::Snapshot => Duration::from_secs(10),
    }
}

// Pings keep a healthy connection from timing out at either end.
const _: () = assert!(is_shorter(PING_INTERVAL, silence_max(Purpose::Control)));
const _: () = assert!(is_shorter(PING_INTERVAL, silence_max(Purpose::Append)));
const _: () = assert!(is_shorter(PING_INTERVAL, SILENCE_MAX));

/// A stream whose handshake is complete. There is no guard if the peer is not a member yet.
pub(super) type AcceptedStream = (FramedStream, Option<ConnectionGuard>);

/// The response channels of in-flight requests by request id, or `None` once the connection has
/// closed. The map is ordered, so callers are notified of a failure in request order.
type InflightRequests = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Response>>>>>;

/// A shared handle to an open connection, which closes when the last handle is dropped.
#[derive(Clone)]
pub(super) struct PeerConnection {
    peer: NodeId,
    frames: mpsc::Sender<Vec<u8>>,
    inflight: InflightRequests,
    pongs: Arc<Mutex<Pongs>>,
    task: Arc<TaskGuard>,
}

/// The responses to the pings of one connection.
#[derive(Default)]
struct Pongs {
    round_trips: VecDeque<Duration>,
    last_at: Option<Instant>,
}

/// Aborts a background task of a peer connection when dropped, so that the task does not outlive
/// its owner.
pub(super) struct TaskGuard(pub(super) AbortHandle);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl PeerConnection {
    /// Spawns the task that writes the requests, reads the responses and sends the pings.
    /// `on_failure` receives the reason if the connection fails. `guard` signals that a newer
    /// process of the peer has replaced this one.
    pub(super) fn spawn(
        peer: NodeId,
        (stream, guard): AcceptedStream,
        timed_ids: Arc<TimedIds>,
        reachability: Arc<Reachability>,
        on_failure: impl FnOnce(io::Error) + Send + 'static,
    ) -> Self {
        let (frames, frame_queue) = mpsc::channel(QUEUED_FRAMES_MAX);
        let inflight: InflightRequests = Arc::new(Mutex::new(Some(BTreeMap::new())));
        // Ping first. The id of a ping contains its send time, from which the peer learns the usual
        // delay of this link. Only then can it tell whether a request arrives late.
        ping(&timed_ids, &frames);

        let pongs = Arc::<Mutex<Pongs>>::default();
        let on_pong = {
            let (timed_ids, pongs) = (Arc::clone(&timed_ids), Arc::clone(&pongs));
            move |id| {
                reachability.note_activity(peer);
                let Pongs { round_trips, last_at } = &mut *lock(&pongs);
                *last_at = Some(clock::timer_now());
                round_trips.extend(timed_ids.age_of(id));
                if round_trips.len() > ROUND_TRIPS_MAX {
                    round_trips.pop_front();
                }
            }
        };

        let task = tokio::spawn({
            let frames = frames.clone();
            let inflight = Arc::clone(&inflight);
            async move {
                let result = tokio::select! {
                    result = frame::write_frames(frame_queue, stream.writer, identity) => result,
                    result = read_responses(stream.reader, &inflight, on_pong) => result,
                    // Pinging cannot fail: it ends only when the writer has closed the queue.
                    () = keep_pinging(&timed_ids, frames) => Ok(()),
                    () = displaced(guard.as_ref()) => {
                        Err(io::Error::other("the peer was replaced by a newer process"))
                    }
                };

                // Dropping the response channels fails all requests in flight.
                *lock(&inflight) = None;
                if let Err(error) = result {
                    on_failure(error);
                }
            }
        });
        Self { peer, frames, inflight, pongs, task: Arc::new(TaskGuard(task.abort_handle())) }
    }

    /// Queues the frame of the request `id`. If this fails or is cancelled, nothing was sent. The
    /// error kind is `QuotaExceeded` if too many requests are in flight.
    pub(super) async fn start(self, id: u64, frame: Vec<u8>) -> io::Result<PendingResponse> {
        // Register the request before it is queued, so that the reader finds it for the response.
        let (reply, reply_rx) = oneshot::channel();
        match &mut *lock(&self.inflight) {
            Some(inflight) if inflight.len() >= PENDING_MAX => {
                let peer = self.peer;
                let message = format!("too many pending RPCs to node {peer} (limit {PENDING_MAX})");
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
            }
            Some(inflight) => inflight.insert(id, reply),
            // The connection has closed in the meantime.
            None => return Err(broken()),
        };

        // If the frame cannot be queued, dropping this value unregisters the request.
        let pending = PendingResponse {
            reply_rx,
            id,
            request_bytes: frame.len(),
            connection: self,
            cancel_on_drop: false,
        };
        pending.connection.frames.send(frame).await.map_err(|_| broken())?;
        Ok(pending)
    }

    /// Sends a one-way message, or drops it if the queue is full. The next message supersedes it.
    pub(super) fn notify(&self, request: &Request) {
        let _ = self.frames.try_send(wire::request(0, request));
    }

    /// Closes the connection and fails all in-flight requests.
    pub(super) fn close(&self) {
        *lock(&self.inflight) = None;
        self.task.0.abort();
    }

    /// Waits until the connection has closed.
    pub(super) async fn closed(&self) {
        self.frames.closed().await;
    }

    /// Returns the round trips of the latest pings, oldest first.
    pub(super) fn round_trips(&self) -> Vec<Duration> {
        lock(&self.pongs).round_trips.iter().copied().collect()
    }

    /// Returns the time at which the peer will have missed a ping, unless it responds before. Returns
    /// `None` if it has not responded to any.
    pub(super) fn alive_until(&self) -> Option<Instant> {
        lock(&self.pongs).last_at.map(|last_at| last_at + 2 * PING_INTERVAL)
    }

    pub(super) fn is_open(&self) -> bool {
        lock(&self.inflight).is_some()
    }
}

/// The latest [reverse connection](super::reverse) that each peer has opened to this node. The
/// references are weak, so that the connections close when the peer listener stops.
#[derive(Default)]
pub(super) struct ReverseConnections(Mutex<BTreeMap<NodeId, Weak<PeerConnection>>>);

impl ReverseConnections {
    /// Returns the peer's connection, if it is open.
    pub(super) fn get(&self, peer: NodeId) -> Option<PeerConnection> {
        let connection = lock(&self.0).get(&peer)?.upgrade()?;
        connection.is_open().then(|| PeerConnection::clone(&connection))
    }

    pub(super) fn insert(&self, peer: NodeId, connection: &Arc<PeerConnection>) {
        let mut connections = lock(&self.0);
        connections.retain(|_, earlier| earlier.strong_count() > 0);
        connections.insert(peer, Arc::downgrade(connection));
    }
}

/// A request in flight. Dropping it stops the wait for the response.
pub(super) struct PendingResponse {
    reply_rx: oneshot::Receiver<Response>,
    id: u64,
    /// The size of the request's frame.
    pub(super) request_bytes: usize,
    pub(super) connection: PeerConnection,
    cancel_on_drop: bool,
}

impl PendingResponse {
    /// Makes a drop before the response also cancel the request at the peer.
    pub(super) fn cancel_on_drop(&mut self) {
        self.cancel_on_drop = true;
    }

    /// Waits for the response. Fails if the connection closes first.
    pub(super) async fn wait(&mut self) -> io::Result<Response> {
        let result = (&mut self.reply_rx).await;
        // The request has ended either way, so there is nothing left to cancel.
        self.cancel_on_drop = false;
        result.map_err(|_| broken())
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(inflight) = &mut *lock(&self.connection.inflight) {
            inflight.remove(&self.id);
        }

        if self.cancel_on_drop {
            // If the queue is full, the peer is dead or stuck, and closing the connection cancels
            // the request.
            let cancel = wire::request(self.id, &Request::Cancel);
            let _ = self.connection.frames.try_send(cancel);
        }
    }
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection was lost")
}

/// Sends pings until the connection closes.
async fn keep_pinging(timed_ids: &TimedIds, frames: mpsc::Sender<Vec<u8>>) {
    while !frames.is_closed() {
        sleep(PING_INTERVAL).await;
        ping(timed_ids, &frames);
    }
}

fn ping(timed_ids: &TimedIds, frames: &mpsc::Sender<Vec<u8>>) {
    // A full queue needs no ping: the write timeout detects a peer that stops reading.
    let id = timed_ids.at(clock::timer_now());
    let _ = frames.try_send(wire::request(id, &Request::Ping));
}

/// Passes each response to the caller that waits for it, until the connection fails.
async fn read_responses(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    inflight: &InflightRequests,
    on_pong: impl Fn(u64),
) -> io::Result<()> {
    loop {
        let (id, response) = reader.next::<Response>(KIND_RESPONSE).await?;
        if matches!(response, Response::Pong) {
            on_pong(id);
        }

        // No caller waits for a pong, and the caller of a request may have stopped waiting.
        let reply = lock(inflight).as_mut().and_then(|inflight| inflight.remove(&id));
        if let Some(reply) = reply {
            let _ = reply.send(response);
        }
    }
}
