//! Tests of write coalescing, and of the limits and checks on reading frames.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::fake::{CLUSTER, Node, identity};
use crate::transport::frame::{FrameReader, write_frames};
use crate::transport::local_node::LocalNode;
use crate::transport::wire::{
    self, Bytes, HelloReply, KIND_HELLO, KIND_REQUEST, KIND_RESPONSE, KIND_WELCOME, Purpose,
    Request, Response,
};

const LONG: Duration = Duration::from_secs(5);

/// Records the size of each write.
#[derive(Clone, Default)]
struct Writes(Arc<Mutex<Vec<usize>>>);

impl AsyncWrite for Writes {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().expect("no thread panicked").push(bytes.len());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn queued_frames_are_coalesced_into_one_write() {
    let (frames, queue) = mpsc::channel(1000);
    for id in 0..1000 {
        frames.try_send(wire::request(id, &Request::Ping)).expect("the channel has room");
    }
    drop(frames);
    let writes = Writes::default();
    write_frames(queue, writes.clone(), |frame| frame).await.expect("the frames are written");
    let bytes = 1000 * wire::request(0, &Request::Ping).len();
    assert_eq!(*writes.0.lock().expect("no thread panicked"), [bytes]);
}

#[tokio::test]
async fn large_frame_ends_write_coalescing() {
    let (frames, queue) = mpsc::channel(10);
    let large = vec![7; 1024 * 1024];
    for frame in [vec![1; 10], vec![2; 10], large.clone(), vec![3; 10]] {
        frames.try_send(frame).expect("the channel has room");
    }
    drop(frames);
    let writes = Writes::default();
    write_frames(queue, writes.clone(), |frame| frame).await.expect("the frames are written");
    assert_eq!(*writes.0.lock().expect("no thread panicked"), [20 + large.len(), 10]);
}

#[tokio::test]
async fn queued_messages_stay_unencoded_while_peer_does_not_read() {
    let (messages, queue) = mpsc::channel(100);
    for _ in 0..100 {
        messages.try_send(1024 * 1024).expect("the channel has room");
    }
    let encoded_count = Cell::new(0);
    let encode = |bytes| {
        encoded_count.update(|count| count + 1);
        vec![0; bytes]
    };

    let (near, _far) = tokio::io::duplex(1024);
    assert!(write_frames(queue, near, encode).now_or_never().is_none());
    assert_eq!(encoded_count.get(), 1);
}

#[tokio::test]
async fn fragmented_frames_are_reassembled() {
    let (mut near, far) = tokio::io::duplex(7);
    let bytes = vec![9; 5000];
    let chunk = || Request::SnapshotChunk { offset: 3, bytes: Bytes(vec![9; 5000]) };
    let writing = tokio::spawn(async move {
        for id in 1..=3 {
            near.write_all(&wire::request(id, &chunk())).await.expect("the write succeeds");
        }
    });
    let mut reader = FrameReader::new(far, 10_000, LONG);
    for expected in 1..=3 {
        let (id, request) = reader.next::<Request>(KIND_REQUEST).await.expect("a frame arrives");
        assert_eq!(id, expected);
        assert!(
            matches!(request, Request::SnapshotChunk { offset: 3, bytes: Bytes(b) } if b == bytes)
        );
    }
    writing.await.expect("the task succeeds");
    let end = reader.next::<Request>(KIND_REQUEST).await.expect_err("the end");
    assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
}

#[tokio::test(start_paused = true)]
async fn transfer_of_frame_starts_with_its_first_byte() {
    let (mut near, far) = tokio::io::duplex(1_000);
    tokio::spawn(async move {
        for part in wire::request(1, &Request::Ping).chunks(10) {
            tokio::time::sleep(Duration::from_millis(100)).await;
            near.write_all(part).await.expect("the write succeeds");
        }
    });

    let mut reader = FrameReader::new(far, 10_000, LONG);
    reader.next::<Request>(KIND_REQUEST).await.expect("a frame arrives");
    let transfer = reader.last_transfer();
    let gaps = transfer.bytes.div_ceil(10) - 1;
    assert_eq!(transfer.duration.as_millis(), 100 * gaps as u128);
}

#[tokio::test]
async fn every_bit_flip_in_frame_is_detected() {
    let good = wire::request(5, &Request::Ping);
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let mut reader = FrameReader::new(bad.as_slice(), 10_000, LONG);
        let error = reader.next::<Request>(KIND_REQUEST).await.expect_err("the damage is detected");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "bit {bit}: {error}");
    }
}

#[tokio::test]
async fn frame_of_wrong_kind_is_rejected() {
    let frame = wire::response(5, &Response::Pong);
    let mut reader = FrameReader::new(frame.as_slice(), 10_000, LONG);
    let error = reader.next::<Request>(KIND_REQUEST).await.expect_err("the wrong kind is rejected");
    assert!(error.to_string().contains("kind"), "{error}");
}

/// Opens a connection and completes the hello.
async fn greeted(node: &Node, purpose: Purpose) -> TcpStream {
    let mut stream = TcpStream::connect(&node.address).await.expect("the connection opens");
    let local = LocalNode::new(1, vec![], Some(identity(1, CLUSTER)));
    let hello = wire::frame(KIND_HELLO, 0, &local.hello(node.id, purpose));
    stream.write_all(&hello).await.expect("the write succeeds");
    let mut reader = FrameReader::new(&mut stream, 1024, LONG);
    let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await.expect("a response");
    reply.expect("the peer is welcomed");
    stream
}

async fn assert_closed(mut stream: TcpStream) {
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(LONG, stream.read_to_end(&mut rest)).await;
    // A reset is also acceptable. It occurs if the peer closes with unread data.
    let _read = closed.expect("the node hangs up");
    assert!(rest.is_empty(), "nothing is answered");
}

#[tokio::test]
async fn oversized_frame_is_rejected_by_header() {
    let node = Node::start(2).await;
    for (purpose, length) in
        [(Purpose::Control, u32::MAX), (Purpose::Append, 33 << 20), (Purpose::Snapshot, 2 << 20)]
    {
        let mut stream = greeted(&node, purpose).await;
        let mut header = vec![1, KIND_REQUEST];
        header.extend_from_slice(&length.to_le_bytes());
        stream.write_all(&header).await.expect("the write succeeds");
        assert_closed(stream).await;
    }
}

#[tokio::test]
async fn corrupt_frame_closes_connection() {
    let node = Node::start(2).await;
    let mut stream = greeted(&node, Purpose::Control).await;
    let mut frame = wire::request(1, &Request::Ping);
    let last = frame.len() - 1;
    frame[last] ^= 1;
    stream.write_all(&frame).await.expect("the write succeeds");
    assert_closed(stream).await;
}

#[tokio::test]
async fn request_must_match_connection_purpose() {
    let node = Node::start(2).await;
    let mut stream = greeted(&node, Purpose::Append).await;
    stream.write_all(&wire::request(1, &Request::Probe)).await.expect("the write succeeds");
    assert_closed(stream).await;

    let mut stream = greeted(&node, Purpose::Bootstrap).await;
    let vote = openraft::raft::VoteRequest::new(super::fake::vote(), None).into();
    stream.write_all(&wire::request(1, &Request::Vote(vote))).await.expect("the write succeeds");
    let mut reader = FrameReader::new(&mut stream, 1024, LONG);
    let (_, response) = reader.next::<Response>(KIND_RESPONSE).await.expect("a response");
    assert!(matches!(response, Response::Failed(_)), "{response:?}");
    assert!(node.raft.did.lock().expect("no thread panicked").is_empty());
}
