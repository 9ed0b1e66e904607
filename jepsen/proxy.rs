//! Fault-injecting TCP proxies, for runs that cannot drop packets because they lack root.
//!
//! ```text
//!   node 1 ──┐                    ┌── rule 1 -> 2 ──>┐
//!            ├──> proxy of node 2 ┤                  ├── node 2
//!   node 3 ──┘                    └<── rule 2 -> 1 ──┘
//! ```
//!
//! Each node has one proxy in front of its listener, and each direction between two parties has a
//! [`Rule`]. The proxy identifies the source node of a connection from the kernel's socket table
//! and the open files of the node processes. That lookup is slow, so client programs get dedicated
//! proxies instead.
//!
//! The proxies never discard or reorder data, because applications would not see that over TCP. A
//! cut holds data back until it is healed, and simulated packet loss adds a retransmission delay.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_prove::random::Rng;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// TCP's first retransmission timeout.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// Interval at which a blocked connection checks whether its cut has been healed.
const CUT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of buffered chunks per direction of a connection.
const CHUNKS_MAX: usize = 256;

const CHUNK_BYTES: usize = 16 * 1024;

/// The network faults that apply to traffic in one direction between two parties.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rule {
    pub(crate) cut: bool,
    /// Holds back both directions of the connections that are opened in this direction.
    pub(crate) blocks_dials: bool,
    pub(crate) lost_percent: u64,
    pub(crate) delay: Duration,
}

/// One direction of a connection.
#[derive(Clone, Copy)]
struct Flow {
    from: usize,
    to: usize,
    /// The party that has opened the connection, and the one that has accepted it.
    dial: (usize, usize),
}

/// The rules and counters that all connections of a set of proxies share.
#[derive(Default)]
struct ProxyState {
    /// Number of nodes, plus one if the proxies belong to a program.
    parties: usize,
    /// The party number of the client program, if these proxies are dedicated to one.
    program: Option<usize>,
    /// The rule of each pair, at `from * parties + to`.
    rules: Mutex<Vec<Rule>>,
    processes: Mutex<Vec<Option<u32>>>,
    /// The node and the process id of the latest clone, which shares the links of its original.
    clone: Mutex<Option<(usize, u32)>>,
    held: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A set of fault-injecting TCP proxies, one in front of each node.
pub(crate) struct Proxies {
    shared: Arc<ProxyState>,
    // Aborts all connections when dropped.
    _tasks: JoinSet<()>,
}

impl Proxies {
    /// Starts a proxy in front of each peer, and returns the addresses of the proxies.
    pub(crate) async fn start(peers: &[String]) -> Result<(Self, Vec<String>), String> {
        Self::for_parties(peers, peers.len(), None).await
    }

    /// Starts a dedicated proxy in front of each node for one client program, and returns their
    /// addresses. In rules, the program's party number is `nodes.len()`.
    pub(crate) async fn for_program(nodes: &[String]) -> Result<(Self, Vec<String>), String> {
        Self::for_parties(nodes, nodes.len() + 1, Some(nodes.len())).await
    }

    async fn for_parties(
        listeners: &[String],
        parties: usize,
        program: Option<usize>,
    ) -> Result<(Self, Vec<String>), String> {
        let (rules, processes) = (vec![Rule::default(); parties * parties], vec![None; parties]);
        let (rules, processes) = (Mutex::new(rules), Mutex::new(processes));
        let shared = ProxyState { parties, program, rules, processes, ..ProxyState::default() };
        let shared = Arc::new(shared);
        let (mut tasks, mut addresses) = (JoinSet::new(), Vec::new());
        for (to, peer) in listeners.iter().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await;
            let listener = listener.map_err(|error| format!("start a proxy: {error}"))?;
            let address = listener.local_addr().map_err(|error| format!("a proxy: {error}"))?;
            addresses.push(address.to_string());
            tasks.spawn(serve(listener, to, peer.clone(), Arc::clone(&shared)));
        }
        Ok((Self { shared, _tasks: tasks }, addresses))
    }

    pub(crate) fn set_process(&self, node: usize, process: Option<u32>) {
        lock(&self.shared.processes)[node] = process;
    }

    pub(crate) fn set_clone(&self, node: usize, process: Option<u32>) {
        *lock(&self.shared.clone) = process.map(|process| (node, process));
    }

    pub(crate) fn rule(
        &self,
        from: usize,
        to: usize,
        change: impl FnOnce(&mut Rule),
    ) -> Result<(), String> {
        let mut rules = lock(&self.shared.rules);
        let rule = rules.get_mut(from * self.shared.parties + to);
        rule.map(change).ok_or_else(|| format!("no link from {from} to {to}"))
    }

    pub(crate) fn held(&self) -> u64 {
        self.shared.held.load(Ordering::Relaxed)
    }

    pub(crate) fn heal(&self) -> u64 {
        lock(&self.shared.rules).fill(Rule::default());
        self.shared.held.swap(0, Ordering::Relaxed)
    }
}

async fn serve(listener: TcpListener, to: usize, peer: String, shared: Arc<ProxyState>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, from)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let (peer, shared) = (peer.clone(), Arc::clone(&shared));
        connections.spawn(async move {
            // Drop the connection if its source is not found: that node has exited.
            if let Some(party) = shared.program.or_else(|| shared.node_at(from)) {
                connect(stream, (party, to), &peer, &shared).await;
            }
        });
    }
}

async fn connect(stream: TcpStream, dial: (usize, usize), peer: &str, shared: &ProxyState) {
    let (dialer, listener) = dial;
    let outbound = Flow { from: dialer, to: listener, dial };
    let inbound = Flow { from: listener, to: dialer, dial };

    // A cut also blocks new connections, as it would block their SYN packet.
    shared.wait_for_link(outbound, Instant::now()).await;
    let Ok(onward) = TcpStream::connect(peer).await else { return };
    let _slower_without = (stream.set_nodelay(true), onward.set_nodelay(true));
    let (from_dialer, to_dialer) = stream.into_split();
    let (from_listener, to_listener) = onward.into_split();
    tokio::join!(
        shared.forward(outbound, from_dialer, to_listener),
        shared.forward(inbound, from_listener, to_dialer),
    );
}

impl ProxyState {
    fn rule(&self, from: usize, to: usize) -> Rule {
        lock(&self.rules)[from * self.parties + to]
    }

    /// Waits until data that was sent at `sent_at` may pass: its delay has elapsed and the link is
    /// not cut.
    async fn wait_for_link(&self, flow: Flow, sent_at: Instant) {
        let Flow { from, to, dial: (dialer, listener) } = flow;
        let delay = self.rule(from, to).delay;
        if !delay.is_zero() {
            self.held.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep_until(sent_at + delay).await;
        }
        let mut counted = false;
        while self.rule(from, to).cut || self.rule(dialer, listener).blocks_dials {
            if !std::mem::replace(&mut counted, true) {
                self.held.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(CUT_POLL_INTERVAL).await;
        }
    }

    /// Forwards one direction of a connection until EOF, then shuts down the output.
    async fn forward(
        &self,
        flow: Flow,
        mut input: impl AsyncRead + Unpin,
        mut output: impl AsyncWrite + Unpin,
    ) {
        let Flow { from, to, .. } = flow;
        let (chunks, mut queue) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let reading = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(read @ 1..) = input.read(&mut buffer).await {
                if chunks.send((Instant::now(), buffer[..read].to_vec())).await.is_err() {
                    break;
                }
            }
        };
        let writing = async {
            let mut rng = Rng::new((from * self.parties + to) as u64 + 1);
            while let Some((sent_at, chunk)) = queue.recv().await {
                if rng.below(100) < self.rule(from, to).lost_percent {
                    self.held.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(RETRANSMIT_DELAY).await;
                }
                self.wait_for_link(flow, sent_at).await;
                if output.write_all(&chunk).await.is_err() {
                    break;
                }
            }
            queue.close();
            self.wait_for_link(flow, Instant::now()).await;
            let _gone = output.shutdown().await;
        };
        tokio::join!(reading, writing);
    }

    /// Finds the node whose process owns the socket with the local address `from`.
    fn node_at(&self, from: SocketAddr) -> Option<usize> {
        let table = fs::read_to_string("/proc/net/tcp").ok()?;
        let port = format!(":{:04X}", from.port());
        let socket = table.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let inode = fields.get(9).filter(|inode| **inode != "0")?;
            fields[1].ends_with(&port).then(|| format!("socket:[{inode}]"))
        })?;
        let owns_socket = |pid: u32| {
            fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().any(|file| {
                fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str())
            })
        };

        let (processes, clone) = (lock(&self.processes).clone(), *lock(&self.clone));
        let original = processes.iter().position(|process| process.is_some_and(owns_socket));
        original.or_else(|| clone.filter(|(_, pid)| owns_socket(*pid)).map(|(node, _)| node))
    }
}
