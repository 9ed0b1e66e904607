//! Tests that every wait ends if a peer becomes unresponsive. Time is simulated and the network is
//! in memory, so no test waits for a real deadline.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use oarlock_core::command::LEVEL;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::messages::{Query, RpcRequest};
use oarlock_storage::log::SubmittedState;
use oarlock_storage::types::TypeConfig;
use openraft::errors::RPCError;
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{SnapshotResponse, VoteRequest};
use openraft::type_config::alias::SnapshotOf;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::fake::{
    CLUSTER, FakeRaft, MemoryNetwork, append, factory, halves, identity, log_id, member, snapshot,
    vote,
};
use crate::transport::NetworkFactory;
use crate::transport::frame::FrameReader;
use crate::transport::handlers::Handlers;
use crate::transport::local_node::LocalNode;
use crate::transport::peers::Peers;
use crate::transport::raft_messages::{AppendResponse, VoteResponse};
use crate::transport::server::listen;
use crate::transport::stream::{Acceptor, Connector, Stream};
use crate::transport::wire::{
    self, Hello, HelloReply, KIND_HELLO, KIND_REQUEST, KIND_RESPONSE, KIND_WELCOME, Purpose,
    Request, Response, Welcome,
};

const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(260);

fn call() -> RpcRequest {
    RpcRequest::Read(Query::Locks { prefix: String::new(), after: None, limit: 1 })
}

/// Node 1, and the far ends of its connections to node 2.
fn node() -> (Arc<Peers>, mpsc::Receiver<DuplexStream>) {
    let (memory, far) = MemoryNetwork::new();
    let local = LocalNode::new(1, vec![(2, "node2:1".to_owned())], Some(identity(1, CLUSTER)));
    (Peers::new(local, memory), far)
}

/// Responds to the hello as node 2, and to nothing else.
async fn welcome(far: &mut mpsc::Receiver<DuplexStream>) -> (Purpose, FrameReader<DuplexStream>) {
    let stream = far.recv().await.expect("a connection arrives");
    let mut reader = FrameReader::new(stream, 1024 * 1024, Duration::from_hours(1));
    let (_, hello) = reader.next::<Hello>(KIND_HELLO).await.expect("a hello arrives");
    let reply: HelloReply = Ok(Welcome {
        cluster_id: Some(CLUSTER),
        node_id: 2,
        instance_id: member(2).instance_id,
        mark: None,
        level: LEVEL,
    });
    let frame = wire::frame(KIND_WELCOME, 0, &reply);
    reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
    (hello.purpose, reader)
}

fn after(begun: Instant) -> Duration {
    Instant::now() - begun
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_without_welcome() {
    let (peers, mut far) = node();
    let begun = Instant::now();
    let result = peers.forward(2, None, call()).await;
    assert!(matches!(result, Err(ForwardError::NotSent(_))), "{result:?}");
    assert!(after(begun) <= Duration::from_secs(1));
    drop(far.recv().await);
}

#[tokio::test(start_paused = true)]
async fn forwarded_request_fails_when_pings_time_out() {
    let (peers, mut far) = node();
    let begun = Instant::now();
    let silent = tokio::spawn(async move {
        let (_, reader) = welcome(&mut far).await;
        (reader, far.recv().await)
    });
    let result = peers.forward(2, None, call()).await;
    assert!(matches!(result, Err(ForwardError::Broken(_))), "{result:?}");
    assert_eq!(after(begun).as_secs(), 3);
    silent.abort();
}

#[tokio::test(start_paused = true)]
async fn forwarded_request_waits_while_pings_succeed() {
    let (peers, mut far) = node();
    let peer = tokio::spawn(async move {
        let (purpose, mut reader) = welcome(&mut far).await;
        assert_eq!(purpose, Purpose::Control);
        let begun = Instant::now();
        let mut waiting = None;
        loop {
            let (id, request) =
                reader.next::<Request>(KIND_REQUEST).await.expect("a request arrives");
            let result = match request {
                Request::Ping => wire::response(id, &Response::Pong),
                Request::Call(_) => {
                    waiting = Some(id);
                    continue;
                }
                other => panic!("{other:?}"),
            };
            reader.stream_mut().write_all(&result).await.expect("the write succeeds");
            if let Some(id) = waiting.filter(|_| begun.elapsed() > Duration::from_hours(1)) {
                let done = wire::response(id, &Response::Failed("done".to_owned()));
                reader.stream_mut().write_all(&done).await.expect("the write succeeds");
                return reader;
            }
        }
    });
    let result = peers.forward(2, None, call()).await;
    assert_eq!(result, Err(ForwardError::Broken("done".to_owned())));
    drop(peer.await);
}

#[tokio::test(start_paused = true)]
async fn request_blocked_by_full_queue_is_not_sent() {
    let (peers, mut far) = node();
    let silent = tokio::spawn(async move { welcome(&mut far).await });
    let (_, reader) = {
        let first = tokio::spawn({
            let peers = Arc::clone(&peers);
            async move { peers.forward(2, None, call()).await }
        });
        let welcomed = silent.await.expect("the peer is welcomed");
        // The peer stops reading. First the stream fills up, and then the frame queue.
        let mut long = Vec::new();
        for _ in 0..20_000 {
            let peers = Arc::clone(&peers);
            long.push(tokio::spawn(async move { peers.forward(2, None, call()).await }));
        }
        let mut not_sent = 0;
        for task in long {
            match task.await.expect("the task succeeds") {
                Err(ForwardError::NotSent(_)) => not_sent += 1,
                Err(ForwardError::Broken(_)) => {}
                other => panic!("{other:?}"),
            }
        }
        assert!(not_sent > 5000, "{not_sent}");
        assert!(matches!(first.await.expect("the task succeeds"), Err(ForwardError::Broken(_))));
        welcomed
    };
    drop(reader);
}

#[tokio::test(start_paused = true)]
async fn pre_vote_uses_openraft_deadline() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let begun = Instant::now();
    let option = RPCOption::new(Duration::from_millis(400));
    let result = network.pre_vote(VoteRequest::new(vote(), None), option).await;
    assert!(matches!(result, Err(RPCError::Unreachable(_))), "{result:?}");
    assert_eq!(after(begun).as_millis(), 300, "the soft limit, connecting included");
    drop(far.recv().await);
}

#[tokio::test(start_paused = true)]
async fn connection_attempt_outlives_its_callers() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let option = || RPCOption::new(Duration::from_millis(100));
    let vote = || VoteRequest::new(vote(), None);
    assert!(network.pre_vote(vote(), option()).await.is_err());
    assert!(network.pre_vote(vote(), option()).await.is_err());
    let (_, mut reader) = welcome(&mut far).await;
    let responding = async {
        loop {
            let (id, request) =
                reader.next::<Request>(KIND_REQUEST).await.expect("a request arrives");
            if let Request::Vote(rpc) = request {
                let granted =
                    VoteResponse { vote: rpc.vote, vote_granted: true, last_log_id: None };
                let frame = wire::response(id, &Response::Vote(granted));
                reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
            }
        }
    };
    tokio::select! {
        () = responding => {}
        result = network.vote(vote(), option()) => assert!(result.expect("the peer votes").vote_granted),
    }
    assert!(far.try_recv().is_err(), "one connection was enough");
}

/// A network in which opening a stream takes two round trips, as it does with TLS.
struct DistantNetwork(Arc<MemoryNetwork>);

impl Connector for DistantNetwork {
    fn connect(&self, to: u64, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let network = Arc::clone(&self.0);
        Box::pin(async move {
            sleep(2 * DISTANT_ROUND_TRIP).await;
            network.connect(to, address).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeat_to_distant_region_is_acknowledged() {
    let (memory, mut far) = MemoryNetwork::new();
    let local = LocalNode::new(1, vec![(2, "node2:1".to_owned())], Some(identity(1, CLUSTER)));
    let peers = Peers::new(local, Arc::new(DistantNetwork(memory)));
    let peer = tokio::spawn(async move {
        // The hello and the reports take another two round trips.
        sleep(4 * DISTANT_ROUND_TRIP).await;
        let (_, mut reader) = welcome(&mut far).await;
        while let Ok((id, request)) = reader.next::<Request>(KIND_REQUEST).await {
            if let Request::Append(_) = request {
                sleep(DISTANT_ROUND_TRIP).await;
                let frame = wire::response(id, &Response::Append(AppendResponse::Success));
                reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
            }
        }
    });

    // The membership has another address than the configuration, so there are two to try.
    let channels = peers.upsert(2, "moved:1", 0);
    channels.control.connection().await.expect("each step has its own timeout");

    let mut network = factory(peers).new_heartbeat_client(2, &member(2)).await;
    let response = network.append_entries(append(1), RPCOption::new(Duration::from_millis(100)));
    assert!(matches!(response.await, Ok(Ok(_))));
    peer.abort();
}

#[tokio::test(start_paused = true)]
async fn vote_request_waits_while_pings_succeed() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let begun = Instant::now();
    let voter = tokio::spawn(async move {
        let (_, mut reader) = welcome(&mut far).await;
        let mut vote_request_id = None;
        while let Ok((id, request)) = reader.next::<Request>(KIND_REQUEST).await {
            if matches!(request, Request::Vote(_)) {
                vote_request_id = Some(id);
            }
            let granted = VoteResponse { vote: vote(), vote_granted: true, last_log_id: None };
            let frame = match vote_request_id.take_if(|_| after(begun) > Duration::from_hours(1)) {
                Some(id) => wire::response(id, &Response::Vote(granted)),
                None => wire::response(0, &Response::Pong),
            };
            reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
        }
    });
    let option = RPCOption::new(Duration::from_millis(400));
    let response = network.vote(VoteRequest::new(vote(), None), option).await;
    assert!(response.expect("the request is answered").vote_granted);
    voter.abort();
}

#[tokio::test(start_paused = true)]
async fn append_waits_for_the_longest_timeout_while_pings_succeed() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let begun = Instant::now();
    let follower = tokio::spawn(async move {
        let (_, mut reader) = welcome(&mut far).await;
        while let Ok((id, request)) = reader.next::<Request>(KIND_REQUEST).await {
            if matches!(request, Request::Ping) {
                let frame = wire::response(id, &Response::Pong);
                let _closed_at_the_end = reader.stream_mut().write_all(&frame).await;
            }
        }
    });

    let option = RPCOption::new(Duration::from_millis(100));
    let responses = network.stream_append(stream::iter([append(1)]), option).await;
    let responses: Vec<_> = responses.expect("the stream opens").collect().await;
    assert!(matches!(responses.as_slice(), [Err(RPCError::Timeout(_))]), "{responses:?}");
    assert_eq!(after(begun).as_secs(), 10);
    follower.abort();
}

#[tokio::test(start_paused = true)]
async fn stalled_append_stream_closes_connection() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let begun = Instant::now();
    let peer = tokio::spawn(async move {
        let (purpose, mut reader) = welcome(&mut far).await;
        assert_eq!(purpose, Purpose::Append);
        // The first two appends get slow responses, which is progress. The third gets none.
        for index in 0..3 {
            let id = loop {
                let (id, request) =
                    reader.next::<Request>(KIND_REQUEST).await.expect("a request arrives");
                if matches!(request, Request::Append(_)) {
                    break id;
                }
            };
            if index < 2 {
                sleep(Duration::from_millis(900)).await;
                let result = Response::Append(AppendResponse::Success);
                let frame = wire::response(id, &result);
                reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
            }
        }
        // Wait until the other end disconnects.
        loop {
            if let Err(error) = reader.next::<Request>(KIND_REQUEST).await {
                return error.kind();
            }
        }
    });
    let option = RPCOption::new(Duration::from_millis(100));
    let input = stream::iter((1..=3).map(append));
    let responses = network.stream_append(input, option).await.expect("the stream opens");
    let responses: Vec<_> = responses.collect().await;
    assert!(
        matches!(responses.as_slice(), [Ok(Ok(_)), Ok(Ok(_)), Err(RPCError::Timeout(_))]),
        "{responses:?}"
    );
    assert_eq!(after(begun).as_millis(), 900 + 900 + 3 * 900, "the timeout follows the responses");
    assert_eq!(peer.await.expect("the task succeeds"), io::ErrorKind::UnexpectedEof);
}

/// Receives a snapshot on a slow disk: five seconds per chunk, and `works_for` after the last one.
async fn receive_slowly(reader: &mut FrameReader<DuplexStream>, works_for: Duration) -> io::Error {
    let (mut left, mut last) = (0, None);
    loop {
        let (id, response) = match reader.next::<Request>(KIND_REQUEST).await {
            Ok((id, Request::SnapshotBegin { bytes, .. })) => {
                left = bytes;
                (id, Response::SnapshotWanted)
            }
            Ok((id, Request::SnapshotChunk { bytes, .. })) => {
                sleep(Duration::from_secs(5)).await;
                left -= bytes.0.len() as u64;
                if left == 0 {
                    last = Some((id, Instant::now()));
                    continue;
                }
                (id, Response::SnapshotWanted)
            }
            Ok((id, Request::Ping)) => match last.take_if(|(_, since)| after(*since) > works_for) {
                Some((id, _)) => (id, Response::Snapshot(SnapshotResponse::new(vote()))),
                None => (id, Response::Pong),
            },
            Ok((_, other)) => panic!("{other:?}"),
            Err(error) => return error,
        };
        reader.stream_mut().write_all(&wire::response(id, &response)).await.expect("no I/O error");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_transfer_waits_while_pings_succeed() {
    let (peers, mut far) = node();
    let mut network = factory(peers).new_client(2, &member(2)).await;
    let source = FakeRaft::new(BTreeMap::new());
    let file = snapshot(&source.snapshots, 5_000);
    let hour = Duration::from_hours(1);
    let peer = tokio::spawn(async move {
        let (purpose, mut reader) = welcome(&mut far).await;
        assert_eq!(purpose, Purpose::Snapshot);
        receive_slowly(&mut reader, hour).await
    });
    let begun = Instant::now();
    let sent = SnapshotOf::<TypeConfig, _> { meta: file.meta().clone(), snapshot: file };
    let option = RPCOption::new(Duration::from_millis(200));
    let sent = network.full_snapshot(vote(), sent, std::future::pending(), option).await;
    assert!(sent.is_ok() && after(begun) > hour, "{sent:?} after {:?}", after(begun));
    peer.abort();
}

#[tokio::test(start_paused = true)]
async fn commit_only_append_is_delayed_briefly() {
    // A commit-only request also waits for an outstanding response.
    let cases = [(4, 0, 4), (1_000, 0, 10), (1_000, 30, 30), (20, 30, 20)];
    for (grows_after_ms, responded_after_ms, requested_after_ms) in cases {
        let (peers, mut far) = node();
        let log = |index| SubmittedState { last: Some(log_id(index)), ..SubmittedState::default() };
        let (log_end, grown) = watch::channel(log(2));
        let mut network = NetworkFactory::new(peers, grown).new_client(2, &member(2)).await;
        let peer = tokio::spawn(async move {
            let (_, mut reader) = welcome(&mut far).await;
            while let Ok((id, request)) = reader.next::<Request>(KIND_REQUEST).await {
                if let Request::Append(append) = request {
                    if append.prev_log_id.is_some_and(|id| id.index > 0) {
                        sleep(Duration::from_millis(responded_after_ms)).await;
                    }
                    let result = Response::Append(AppendResponse::Success);
                    let frame = wire::response(id, &result);
                    reader.stream_mut().write_all(&frame).await.expect("the write succeeds");
                }
            }
        });
        let begun = Instant::now();
        let (asked, mut heard) = mpsc::channel(4);
        let mut requests = (1..=2).map(append);
        // Without an entry openraft would now create a request with only a commit index.
        let input = stream::poll_fn(move |_| {
            let next = requests.next();
            if next.is_none() {
                asked.try_send(after(begun).as_millis()).expect("the channel has room");
            }
            std::task::Poll::Ready(next)
        });
        let option = RPCOption::new(Duration::from_millis(100));
        let responses = network.stream_append(input, option).await.expect("the stream opens");
        let growing = async {
            sleep(Duration::from_millis(grows_after_ms)).await;
            log_end.send_replace(log(3));
        };
        let (responses, ()) = tokio::join!(responses.collect::<Vec<_>>(), growing);
        assert!(matches!(responses.as_slice(), [Ok(Ok(_)), Ok(Ok(_))]), "{responses:?}");
        assert_eq!(heard.recv().await, Some(requested_after_ms));
        peer.abort();
    }
}

/// A listener over a network in memory.
struct Ends(mpsc::Receiver<DuplexStream>);

impl Acceptor for Ends {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        Box::pin(async move {
            match self.0.recv().await {
                Some(stream) => Ok((halves(stream), "memory:1".to_owned())),
                None => std::future::pending().await,
            }
        })
    }
}

/// Node 2 as a listener, and a way to connect to it.
fn listener() -> (mpsc::Sender<DuplexStream>, tokio::task::JoinHandle<()>) {
    let (sender, receiver) = mpsc::channel(16);
    let local = LocalNode::new(2, vec![], Some(identity(2, CLUSTER)));
    let handlers = Handlers::default();
    assert!(handlers.raft.set(Arc::new(FakeRaft::new(BTreeMap::new()))).is_ok());
    let serving = listen(Box::new(Ends(receiver)), local, Arc::new(handlers));
    (sender, tokio::spawn(serving))
}

async fn hangs_up(reader: &mut FrameReader<DuplexStream>) -> bool {
    let ended = reader.next::<Response>(KIND_RESPONSE);
    matches!(timeout(Duration::from_mins(10), ended).await, Ok(Err(_)))
}

#[tokio::test(start_paused = true)]
async fn connection_without_hello_is_closed() {
    let (connect, serving) = listener();
    let (near, far) = tokio::io::duplex(1024);
    connect.send(far).await.expect("the connection is handed over");
    let begun = Instant::now();
    let mut reader = FrameReader::new(near, 1024, Duration::from_hours(1));
    assert!(hangs_up(&mut reader).await);
    assert_eq!(after(begun).as_secs(), 5);
    serving.abort();
}

#[tokio::test(start_paused = true)]
async fn peer_stalling_inside_or_between_frames_is_disconnected() {
    let (connect, serving) = listener();
    for bytes in [5, 0] {
        let (mut near, far) = tokio::io::duplex(1024);
        connect.send(far).await.expect("the connection is handed over");
        let local = LocalNode::new(1, vec![], Some(identity(1, CLUSTER)));
        let hello = wire::frame(KIND_HELLO, 0, &local.hello(2, Purpose::Control));
        near.write_all(&hello).await.expect("the write succeeds");
        let mut reader = FrameReader::new(near, 1024, Duration::from_hours(1));
        let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await.expect("a response");
        reply.expect("the peer is welcomed");
        let half = &wire::request(1, &Request::Ping)[..bytes];
        reader.stream_mut().write_all(half).await.expect("the write succeeds");
        let begun = Instant::now();
        assert!(hangs_up(&mut reader).await);
        assert_eq!(after(begun).as_secs(), 10);
    }
    serving.abort();
}
