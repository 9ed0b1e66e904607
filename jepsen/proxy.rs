//! A proxy in front of each node's listener, for machines where packets cannot be dropped.
//!
//! ```text
//!   node 1 ──┐                    ┌── rule 1 -> 2 ──>┐
//!            ├──> proxy of node 2 ┤                  ├── node 2
//!   node 3 ──┘                    └<── rule 2 -> 1 ──┘
//! ```
//! The kernel's socket table and the open files of the node processes show which node has
//! connected. That lookup is slow, so any other program gets its own proxies. A cut holds bytes
//! back until it ends, as TCP would send them again. Lost data arrives late. A delay keeps the
//! order.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_jepsen::random::Chance;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// TCP's first retransmission timeout.
const SENT_AGAIN: Duration = Duration::from_millis(200);

/// Pause between two checks whether a cut has ended.
const CUT_PAUSE: Duration = Duration::from_millis(10);

/// The most pieces in flight over one connection.
const PIECES_MAX: usize = 256;

const PIECE_BYTES: usize = 16 * 1024;

/// What happens to bytes from one node to another.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rule {
    pub(crate) cut: bool,
    pub(crate) lost_percent: u64,
    pub(crate) delay: Duration,
}

#[derive(Default)]
struct Shared {
    /// Number of nodes, plus one if the proxies belong to a program.
    parties: usize,
    /// Number of the program if only it connects.
    program: Option<usize>,
    /// The rule of each pair, at `from * parties + to`.
    rules: Mutex<Vec<Rule>>,
    processes: Mutex<Vec<Option<u32>>>,
    held: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Proxies {
    shared: Arc<Shared>,
    // Aborts all connections when dropped.
    _tasks: JoinSet<()>,
}

impl Proxies {
    /// Starts a proxy in front of each peer, and returns the addresses of the proxies.
    pub(crate) async fn start(peers: &[String]) -> Result<(Self, Vec<String>), String> {
        Self::for_parties(peers, peers.len(), None).await
    }

    /// Starts a proxy in front of each node for one program, and returns the addresses of the
    /// proxies. The program's number follows those of the nodes.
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
        let shared = Shared { parties, program, rules, processes, ..Shared::default() };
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

    pub(crate) fn lives_in(&self, node: usize, process: Option<u32>) {
        lock(&self.shared.processes)[node] = process;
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

async fn serve(listener: TcpListener, to: usize, peer: String, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, from)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let (peer, shared) = (peer.clone(), Arc::clone(&shared));
        connections.spawn(async move {
            // A node that has died since needs no connection.
            if let Some(party) = shared.program.or_else(|| shared.who_connects_from(from)) {
                connect(stream, (party, to), &peer, &shared).await;
            }
        });
    }
}

async fn connect(stream: TcpStream, (one, other): (usize, usize), peer: &str, shared: &Shared) {
    // A cut also prevents new connections, because the first packet must get through.
    shared.pass(one, other, Instant::now()).await;
    let Ok(onward) = TcpStream::connect(peer).await else { return };
    let _slower_without = (stream.set_nodelay(true), onward.set_nodelay(true));
    let (from_one, to_one) = stream.into_split();
    let (from_other, to_other) = onward.into_split();
    tokio::join!(
        shared.carry((one, other), from_one, to_other),
        shared.carry((other, one), from_other, to_one),
    );
}

impl Shared {
    fn rule(&self, from: usize, to: usize) -> Rule {
        lock(&self.rules)[from * self.parties + to]
    }

    /// Waits as long as the rule requires for data that was sent at `sent_at`.
    async fn pass(&self, from: usize, to: usize, sent_at: Instant) {
        let delay = self.rule(from, to).delay;
        if !delay.is_zero() {
            self.held.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep_until(sent_at + delay).await;
        }
        let mut counted = false;
        while self.rule(from, to).cut {
            if !std::mem::replace(&mut counted, true) {
                self.held.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(CUT_PAUSE).await;
        }
    }

    /// Forwards one direction of a connection until it ends, then closes the other side.
    async fn carry(
        &self,
        (from, to): (usize, usize),
        mut input: impl AsyncRead + Unpin,
        mut output: impl AsyncWrite + Unpin,
    ) {
        let (pieces, mut queue) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_MAX);
        let reading = async move {
            let mut buffer = vec![0; PIECE_BYTES];
            while let Ok(read @ 1..) = input.read(&mut buffer).await {
                if pieces.send((Instant::now(), buffer[..read].to_vec())).await.is_err() {
                    break;
                }
            }
        };
        let writing = async {
            let mut chance = Chance::new((from * self.parties + to) as u64 + 1);
            while let Some((sent_at, piece)) = queue.recv().await {
                if chance.below(100) < self.rule(from, to).lost_percent {
                    self.held.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(SENT_AGAIN).await;
                }
                self.pass(from, to, sent_at).await;
                if output.write_all(&piece).await.is_err() {
                    break;
                }
            }
            queue.close();
            self.pass(from, to, Instant::now()).await;
            let _gone = output.shutdown().await;
        };
        tokio::join!(reading, writing);
    }

    /// The node whose process has the other end of the socket.
    fn who_connects_from(&self, from: SocketAddr) -> Option<usize> {
        let table = fs::read_to_string("/proc/net/tcp").ok()?;
        let port = format!(":{:04X}", from.port());
        let socket = table.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let inode = fields.get(9).filter(|inode| **inode != "0")?;
            fields[1].ends_with(&port).then(|| format!("socket:[{inode}]"))
        })?;
        let processes = lock(&self.processes).clone();
        processes.iter().position(|process| {
            let files = process.and_then(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
            files.into_iter().flatten().flatten().any(|file| {
                fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str())
            })
        })
    }
}
