//! Listening ports, and the connection attempts to them.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_protocols::net::listener::{self, NewConnection, OpenStream};
use oarlock_protocols::net::protocol::{Peer, Protocol};
use oarlock_raft::transport::stream::{self, Connector, Stream};
use tokio::sync::oneshot;

use super::{Net, PEER_PORT, RETRY_MS, Socket, State, address_of};
use crate::fault_coverage::HEALING;
use crate::trace::lock;

type Reply = oneshot::Sender<io::Result<Socket>>;

pub(super) struct PendingConnect {
    from: u64,
    to: u64,
    port: u16,
    at: u64,
    reply: Reply,
}

#[derive(Default)]
pub(super) struct Listener {
    backlog: VecDeque<Socket>,
    acceptor: Option<Waker>,
}

impl State {
    /// Adds a connection to the backlog of a listener, and returns the task that waits for one.
    pub(super) fn enqueue(&mut self, address: (u64, u16), socket: Socket) -> Option<Waker> {
        let listener = self.listeners.get_mut(&address).expect("the port is open");
        listener.backlog.push_back(socket);
        listener.acceptor.take()
    }
}

impl Net {
    pub(crate) fn listen(&self, host: u64, port: u16) -> SimAcceptor {
        lock(&self.state).listeners.insert((host, port), Listener::default());
        SimAcceptor { net: self.clone(), host, port }
    }

    /// Starts to connect. As with TCP, only a host that has power refuses a connection.
    pub(crate) fn connect(
        &self,
        from: u64,
        to: u64,
        port: u16,
    ) -> BoxFuture<'static, io::Result<Socket>> {
        let (reply, result) = oneshot::channel();
        let mut state = lock(&self.state);
        let at = self.now.ms() + state.random.within(1, 5) + 2 * state.distance_ms(from, to);
        state.pending_connects.push(PendingConnect { from, to, port, at, reply });
        result.map(|result| result.unwrap_or(Err(io::ErrorKind::ConnectionReset.into()))).boxed()
    }

    /// Decides the attempts that are due. The caller sends the results after it has unlocked the
    /// state.
    pub(super) fn complete_connects(
        &self,
        state: &mut State,
        now: u64,
        woken: &mut Vec<Waker>,
        results: &mut Vec<(Reply, io::Result<Socket>)>,
    ) {
        for mut pending in std::mem::take(&mut state.pending_connects) {
            let PendingConnect { from, to, port, .. } = pending;
            if pending.reply.is_closed() {
                continue;
            }
            if pending.at > now {
                state.pending_connects.push(pending);
                continue;
            }

            let blocked_dial = state.blocked_dials.get(&(from, to)).copied();
            let cut = state.cut_by(from, to).or(state.cut_by(to, from)).or(blocked_dial);
            if cut.is_some() || !state.powered.contains(&to) {
                state.held_up += 1;
                state.coverage.mark_triggered(cut.unwrap_or(HEALING));
                pending.at = now + state.random.within(RETRY_MS.0, RETRY_MS.1);
                state.pending_connects.push(pending);
                continue;
            }
            if !state.listeners.contains_key(&(to, port)) {
                results.push((pending.reply, Err(io::ErrorKind::ConnectionRefused.into())));
                continue;
            }

            let (there, back) = state.open(from, to, port);
            woken.extend(state.enqueue((to, port), Socket::new(self, there, back, from)));
            results.push((pending.reply, Ok(Socket::new(self, back, there, to))));
        }
    }
}

/// Opens the peer connections of one node.
pub(super) struct SimConnector {
    pub(super) net: Net,
    pub(super) node: u64,
}

impl Connector for SimConnector {
    fn connect(&self, _to: u64, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let to = address.trim_start_matches("node-").trim_end_matches(":1").parse();
        let connecting = self.net.connect(self.node, to.unwrap_or(0), PEER_PORT);
        connecting.map(|socket| socket.map(Socket::into_peer_stream)).boxed()
    }
}

/// A listening port of a node, for its peers or its clients.
pub(crate) struct SimAcceptor {
    net: Net,
    host: u64,
    port: u16,
}

impl SimAcceptor {
    fn poll_socket(&self, context: &Context<'_>) -> Poll<Socket> {
        let mut state = lock(&self.net.state);
        let Some(listener) = state.listeners.get_mut(&(self.host, self.port)) else {
            return Poll::Pending;
        };
        let Some(socket) = listener.backlog.pop_front() else {
            listener.acceptor = Some(context.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(socket)
    }
}

impl stream::Acceptor for SimAcceptor {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        Box::pin(async {
            let socket = std::future::poll_fn(|context| self.poll_socket(context)).await;
            let address = format!("node-{}:0", socket.remote_host);
            Ok((socket.into_peer_stream(), address))
        })
    }
}

impl listener::Acceptor for SimAcceptor {
    fn local_address(&self) -> Option<SocketAddr> {
        Some(address_of(self.host, self.port))
    }

    fn has_tls(&self) -> bool {
        false
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Box<dyn NewConnection>>> {
        self.poll_socket(context).map(|socket| Ok(Box::new(socket) as Box<dyn NewConnection>))
    }

    fn close(self: Box<Self>) -> Vec<Box<dyn NewConnection>> {
        let listener = lock(&self.net.state).listeners.remove(&(self.host, self.port));
        let backlog = listener.unwrap_or_default().backlog.into_iter();
        backlog.map(|socket| Box::new(socket) as Box<dyn NewConnection>).collect()
    }
}

impl NewConnection for Socket {
    fn address(&self) -> SocketAddr {
        address_of(self.remote_host, 0)
    }

    fn local_address(&self) -> Option<SocketAddr> {
        None
    }

    fn open<'a>(
        self: Box<Self>,
        _: &'a dyn Protocol,
        _: &'a mut Peer,
    ) -> BoxFuture<'a, Option<OpenStream>> {
        Box::pin(std::future::ready(Some(OpenStream { stream: self, certificate_end: None })))
    }
}
