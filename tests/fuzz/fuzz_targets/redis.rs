//! Fuzzes the Redis protocol. Whatever a client sends, it must receive only well-formed replies,
//! and other clients must still be served.

use std::time::Duration;

use oarlock_protocols::net::protocol::{CloseReason, Peer, Protocol as _};
use oarlock_protocols::redis::Redis;
use oarlock_service::pause_detector::Checkpoint;
use oarlock_service::single_node;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

/// Longer than a connection can last after its client has finished sending. Time is paused, so the
/// test does not actually wait.
const DEADLINE: Duration = Duration::from_mins(10);

pub(crate) fn run(data: &[u8]) {
    let others = "*3\r\n$3\r\nSET\r\n$6\r\nothers\r\n$1\r\n1\r\n*1\r\n$4\r\nPING\r\n";
    let received = run_connections(&[data, others.as_bytes()]);
    assert_eq!(received[1], b"+OK\r\n+PONG\r\n");
}

/// Sends each input to the same node on a new connection, sequentially. Returns the bytes received
/// on each connection.
pub(super) fn run_connections(inputs: &[&[u8]]) -> Vec<Vec<u8>> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("the runtime starts");
    runtime.block_on(async {
        let redis = Redis::new(single_node::service());
        let mut all = Vec::new();
        for input in inputs {
            let received =
                tokio::time::timeout(DEADLINE, run_connection(redis.clone(), input)).await;
            let received = received.expect("the connection ends");
            let mut rest = received.as_slice();
            while !rest.is_empty() {
                rest = skip_reply(rest).expect("whole replies");
            }
            all.push(received);
        }
        all
    })
}

async fn run_connection(redis: Redis, input: &[u8]) -> Vec<u8> {
    let (client, server) = duplex(1 << 20);
    let address = "127.0.0.1:5".parse().expect("the address parses");
    let peer = Peer {
        address,
        local_address: None,
        certificate: None,
        slot: oarlock_protocols::net::connections::ConnectionSlot::default(),
        write_timeout: oarlock_protocols::net::slow_reader::WriteTimeoutMode::default(),
        connected_after: Checkpoint::default(),
    };
    let never = std::future::pending::<CloseReason>();
    let serve = redis.connection(Box::new(server), peer, Box::pin(never));
    let (mut reader, mut writer) = tokio::io::split(client);
    let mut received = Vec::new();
    let write = async {
        // The node may close the connection before it has read all input.
        let _may_be_closed = writer.write_all(input).await;
        let _may_be_closed = writer.shutdown().await;
    };
    let (read, (), ()) = tokio::join!(reader.read_to_end(&mut received), write, serve);
    read.expect("the stream ends in time");
    received
}

/// Skips one RESP2 or RESP3 reply and returns the rest. Returns `None` if the reply is malformed.
fn skip_reply(bytes: &[u8]) -> Option<&[u8]> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let (line, rest) = (&bytes[1..end], &bytes[end + 2..]);
    let count = || std::str::from_utf8(line).ok()?.parse::<i64>().ok();
    let skip_items = |per_item: usize| {
        let items = usize::try_from(count()?).unwrap_or(0) * per_item;
        (0..items).try_fold(rest, |rest, _| skip_reply(rest))
    };
    match bytes[0] {
        b'+' | b'-' | b'_' | b'#' | b',' | b'(' => Some(rest),
        b':' => count().map(|_| rest),
        b'$' | b'=' => match usize::try_from(count()?) {
            Ok(length) => rest.get(length..)?.strip_prefix(b"\r\n"),
            Err(_null) => Some(rest),
        },
        b'*' | b'~' | b'>' => skip_items(1),
        b'%' => skip_items(2),
        _ => None,
    }
}
