//! Tests of reads whose response is still being sent.

use axum::body::BodyDataStream;
use futures_util::StreamExt as _;
use oarlock_core::command::{Precondition, Txn, TxnOp};
use oarlock_core::ids::Payload;
use oarlock_core::limits::PAYLOAD_BYTES_MAX;

use super::super::chunks::COMPRESSED_BYTES_MAX;
use super::super::compression::STEP_BYTES;
use super::super::versions::RETAINED_CHUNKS_MAX;
use super::*;

impl Node {
    /// Returns the `Content-Length` and the unread body of a successful read.
    async fn start_read(&self, method: &str) -> (usize, BodyDataStream) {
        let request = HttpRequest::builder().method(method).uri(NAME);
        let request = request.body(Body::empty()).expect("the request is valid");
        let response = self.0.handle(Ok(RequestContext::default()), request).await;
        assert_eq!(response.status(), 200);
        let length = response.headers()["content-length"].to_str().expect("the header is ASCII");
        (length.parse().expect("the length is a number"), response.into_body().into_data_stream())
    }

    /// Stores bytes in the form of a chunked state, without compressing them.
    async fn store_chunks(&self, id: usize, bytes: &[u8]) {
        let state = "terraform-state/prod/network";
        let chunks = bytes.chunks(PAYLOAD_BYTES_MAX);
        let manifest = format!("parts {id} {}", chunks.len());
        for (index, chunk) in chunks.enumerate() {
            self.put(&format!("{state}%part-{id}-{index}"), chunk).await;
        }
        self.put(state, manifest.as_bytes()).await;
    }

    async fn put(&self, name: &str, payload: &[u8]) {
        let service = &self.0.service;
        let owner = Owner::new("test").expect("the owner is valid");
        let payload = Payload::new(payload).expect("the payload is valid");
        let mutation = service.put_payload(owner, payload);
        let name = LockName::new(name).expect("the name is valid");
        let txn = Txn::new(vec![TxnOp { name, precondition: Precondition::Anything, mutation }]);
        assert!(service.propose_all(&RequestContext::default(), [txn].into()).await[0].is_ok());
    }
}

/// Returns the bytes of a body, and whether it ended without an error.
async fn read_rest(mut body: BodyDataStream) -> (Vec<u8>, bool) {
    let mut bytes = Vec::new();
    while let Some(piece) = body.next().await {
        let Ok(piece) = piece else { return (bytes, false) };
        assert!(piece.len() <= STEP_BYTES, "a piece has {} bytes", piece.len());
        bytes.extend_from_slice(&piece);
    }
    (bytes, true)
}

async fn assert_reads(body: BodyDataStream, state: &str) {
    let (bytes, is_complete) = read_rest(body).await;
    assert!(
        is_complete && bytes == state.as_bytes(),
        "got {} of {} bytes",
        bytes.len(),
        state.len()
    );
}

/// Returns the zlib format without compression, which is quick to create.
fn zlib(state: &[u8]) -> Vec<u8> {
    miniz_oxide::deflate::compress_to_vec_zlib(state, 0)
}

#[tokio::test]
async fn large_state_is_streamed_with_its_length() {
    let node = node();
    for state in ["0".repeat(1_000_000), noise(300_000), noise(2 * STEP_BYTES)] {
        assert_eq!(node.send("POST", NAME, state.clone()).await.0, 200);
        assert_eq!(node.start_read("HEAD").await.0, state.len());
        let (length, body) = node.start_read("GET").await;
        assert_eq!(length, state.len());
        assert_reads(body, &state).await;
    }
}

#[tokio::test]
async fn state_is_sent_compressed_if_client_accepts_that() {
    let node = node();
    let read = async |coding: &str| {
        let request = HttpRequest::builder().uri(NAME).header("accept-encoding", coding);
        let request = request.body(Body::empty()).expect("the request is valid");
        let (head, body) = node.0.handle(Ok(RequestContext::default()), request).await.into_parts();
        let (bytes, is_complete) = read_rest(body.into_data_stream()).await;
        assert!(is_complete);
        assert_eq!(head.headers["content-length"], bytes.len().to_string());
        assert_eq!(head.headers["content-encoding"], coding);
        assert_eq!(head.headers["vary"], "accept-encoding");
        bytes
    };

    // For some of these sizes, the trailer of zlib spans two chunks.
    let sizes = (PAYLOAD_BYTES_MAX - 24..PAYLOAD_BYTES_MAX - 4).step_by(2).chain([0, 9, 200_000]);
    for (id, size) in sizes.enumerate() {
        let state: Vec<u8> = (0..=u8::MAX).cycle().take(size).collect();
        node.store_chunks(id, &[zlib(&state), vec![0; id % 2 * 9]].concat()).await;
        assert_eq!(read("deflate").await, zlib(&state), "{size} bytes");

        let gzip = read("gzip").await;
        let (data, trailer) = gzip[10..].split_at(gzip.len() - 18);
        let size_field = u32::try_from(size).expect("the size fits").to_le_bytes();
        assert_eq!(gzip[..4], [0x1f, 0x8b, 8, 0]);
        assert_eq!(trailer, [crc32fast::hash(&state).to_le_bytes(), size_field].concat());
        assert!(data == &zlib(&state)[2..][..data.len()] && data.len() + 6 == zlib(&state).len());
    }
}

#[tokio::test]
async fn reader_gets_whole_version_although_state_is_replaced() {
    let node = node();
    let (old, new) = (noise(300_000), noise(200_000));
    assert_eq!(node.send("POST", NAME, old.clone()).await.0, 200);
    let (_, body) = node.start_read("GET").await;

    assert_eq!(node.send("POST", NAME, new.clone()).await.0, 200);
    assert_reads(node.start_read("GET").await.1, &new).await;
    assert_reads(body, &old).await;
}

#[tokio::test]
async fn readers_of_one_version_share_its_retained_chunks() {
    let node = node();
    let state = noise(300_000);
    assert_eq!(node.send("POST", NAME, state.clone()).await.0, 200);
    let (_, first_body) = node.start_read("GET").await;
    let mut later_reads = Vec::new();
    for _ in 0..RETAINED_CHUNKS_MAX {
        later_reads.push(node.start_read("GET").await);
    }

    assert_eq!(node.send("DELETE", NAME, "").await.0, 200);
    assert_reads(first_body, &state).await;
}

#[tokio::test]
async fn reader_of_replaced_version_is_displaced_only_by_other_replaced_versions() {
    let node = node();
    let state = noise(300_000);
    assert_eq!(node.send("POST", NAME, state.clone()).await.0, 200);
    let ((_, early_body), (_, late_body)) =
        (node.start_read("GET").await, node.start_read("GET").await);
    assert_eq!(node.send("DELETE", NAME, "").await.0, 200);

    // Without a write through the backend, the chunks of all these versions stay in the state.
    let largest = zlib(&vec![0; COMPRESSED_BYTES_MAX - 10_000]);
    let ids = 0..=RETAINED_CHUNKS_MAX * PAYLOAD_BYTES_MAX / COMPRESSED_BYTES_MAX;
    let mut later_reads = Vec::new();
    for id in ids.clone() {
        node.store_chunks(id, &largest).await;
        later_reads.push(node.start_read("GET").await);
    }
    assert_reads(early_body, &state).await;

    for id in ids {
        node.store_chunks(id, &largest).await;
        assert_eq!(node.send("DELETE", NAME, "").await.0, 200);
    }
    assert_eq!(node.send("POST", NAME, state.clone()).await.0, 200);
    later_reads.push(node.start_read("GET").await);
    let (bytes, is_complete) = read_rest(late_body).await;
    assert!(!is_complete && bytes.len() < state.len() && state.as_bytes().starts_with(&bytes));
}

#[tokio::test]
async fn data_that_is_not_a_state_fails_before_its_response_starts() {
    let valid = zlib(&vec![0; 200_000]);
    let mut corrupt = valid.clone();
    corrupt[190_000] = 1;
    let truncated = valid[..190_000].to_vec();
    let oversized = miniz_oxide::deflate::compress_to_vec_zlib(&vec![0; STATE_BYTES_MAX + 1], 1);

    let node = node();
    let cases = [(valid, 200), (corrupt, 500), (truncated, 500), (oversized, 500), (vec![1], 500)];
    for (id, (bytes, status)) in cases.into_iter().enumerate() {
        node.store_chunks(id, &bytes).await;
        assert_eq!(node.send("GET", NAME, "").await.0, status, "case {id}");
    }
}
