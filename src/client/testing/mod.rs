//! Clusters for the tests of applications: an in-memory fake, and a real node.
//!
//! Both are a [`TestCluster`], and hand out ordinary [`Client`]s, so the application runs with the
//! real guards and errors. Tests without an async runtime wrap the controls in
//! [`blocking::wait`](crate::blocking::wait).
//!
//! The fake implements exclusive, shared and permit locks, multi-lock acquires, FIFO waits,
//! renewals, releases, failure reports without `keep`, expiry, lock-delay, inspection, listing,
//! force release, `once` and watches. It rejects everything else with the problem type
//! `not-implemented`. It runs on real time, and reports the Unix epoch as the wall-clock time of
//! every grant. Only the fake can simulate an [`Outage`].

mod outage;
mod process;
mod server;
mod table;
mod ticks;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use tokio::io::duplex;
use tokio::sync::watch;

pub use self::outage::Outage;
use self::process::DevProcess;
pub use self::server::FakeNode;
use crate::ListOptions;
use crate::auth::identity::Identity;
use crate::client::{Client, Revocations};
use crate::config::options::Options;
use crate::fence::Fences;
use crate::net::dial::ByteStream;
use crate::wire::{AcquireRequest, Holder, Lease, TtlMs};

/// Buffer size of an in-memory connection, in each direction.
const PIPE_BYTES: usize = 64 * 1024;
/// Number of locks per page of a listing.
const PAGE_LOCKS: u32 = 100;

/// Returns fences that need no file. After a restart, they would accept a former holder, so a
/// service must use [`Fences::in_file`].
pub fn in_memory_fences() -> Fences {
    Fences::without_file()
}

/// A cluster that belongs to one test. The controls panic if they fail, like assertions.
pub struct TestCluster {
    options: Options,
    /// The options of the controls, which keep working during an outage.
    control_options: Options,
    revocations: watch::Sender<Revocations>,
    fake: Option<FakeNode>,
    _process: Option<DevProcess>,
}

impl TestCluster {
    /// Creates a fake that needs no binary and no socket.
    pub fn in_memory() -> Self {
        let node = FakeNode::default();
        Self {
            options: in_memory_options(node.clone()),
            control_options: in_memory_options(node.without_outages()),
            revocations: watch::Sender::default(),
            fake: Some(node),
            _process: None,
        }
    }

    /// Starts `oarlock dev --nodes 1` on free loopback ports, and blocks until it is ready. The
    /// binary is `OARLOCK_BIN`, or `oarlock` in `PATH`. Dropping the cluster stops the node.
    pub fn start() -> io::Result<Self> {
        let process = DevProcess::start()?;
        let options = Options { endpoints: vec![process.endpoint()], ..Options::default() };
        Ok(Self {
            control_options: options.clone(),
            options,
            revocations: watch::Sender::default(),
            fake: None,
            _process: Some(process),
        })
    }

    /// Creates a client for the code under test.
    pub fn client(&self) -> Client {
        Client { revocations: Some(self.revocations.subscribe()), ..Client::new(self.options()) }
    }

    /// The options for code that creates its own client. Such a client notices
    /// [`TestCluster::lose`] only at its next renewal.
    pub fn options(&self) -> Options {
        self.options.clone()
    }

    /// Cuts all clients off from the fake until [`TestCluster::end_outage`], and interrupts their
    /// waits and watches. The other controls keep working. Panics for a real node.
    ///
    /// A call fails only at [`Options::deadline`], so give the client a short one.
    pub fn start_outage(&self, outage: Outage) {
        self.fake().start_outage(outage);
    }

    /// Ends the outage, if there is one. Panics for a real node.
    pub fn end_outage(&self) {
        self.fake().end_outage();
    }

    fn fake(&self) -> &FakeNode {
        let Some(node) = &self.fake else {
            panic!("a real node cannot simulate an outage; use `TestCluster::in_memory`");
        };
        node
    }

    fn control(&self) -> Client {
        Client::new(self.control_options.clone())
    }

    /// Makes another client, `owner`, hold a free lock until [`TestCluster::release`].
    pub async fn hold(&self, name: &str, owner: &str) -> Lease {
        let request = AcquireRequest {
            owner: Some(owner.to_owned()),
            ttl_ms: TtlMs::Forever,
            ..AcquireRequest::default()
        };
        match self.control().acquire(name, request).await {
            Ok((lease, _)) => lease,
            Err(error) => panic!("cannot hold `{name}`: {error}"),
        }
    }

    /// Releases a lease from [`TestCluster::hold`].
    pub async fn release(&self, lease: &Lease) {
        if let Err(error) = self.control().release(&lease.lease_id).await {
            panic!("cannot release `{}`: {error}", lease.lock);
        }
    }

    /// Force-releases a held lock, without a lock-delay. Its guards notice the loss immediately,
    /// except during an outage.
    pub async fn lose(&self, name: &str, reason: &str) {
        let grants = match self.control().force_release(name, None, reason, Some(0)).await {
            Ok(response) => response.released,
            Err(error) => panic!("cannot lose `{name}`: {error}"),
        };
        assert!(!grants.is_empty(), "cannot lose `{name}`: the lock is not held");
        if self.fake.as_ref().is_some_and(FakeNode::has_outage) {
            return;
        }

        // Tell the guards directly. They would otherwise notice the loss only at their next
        // renewal.
        let problem = table::lease_gone(name, "forced", Some(reason));
        self.revocations.send_modify(|revocations| {
            for token in grants.iter().filter_map(|grant| grant.token) {
                revocations.insert(token, problem.clone());
            }
        });
    }

    /// Returns the holders of a lock.
    pub async fn holders(&self, name: &str) -> Vec<Holder> {
        match self.control().inspect(name, false).await {
            Ok(lock) => lock.holders,
            Err(error) => panic!("cannot inspect `{name}`: {error}"),
        }
    }

    /// Returns the names of all held locks, sorted.
    pub async fn held_locks(&self) -> Vec<String> {
        let client = self.control();
        let mut names = Vec::new();
        let mut cursor = None;
        loop {
            let page = match client
                .list(
                    "",
                    ListOptions {
                        limit: Some(PAGE_LOCKS),
                        cursor: cursor.as_deref(),
                        ..ListOptions::default()
                    },
                )
                .await
            {
                Ok(page) => page,
                Err(error) => panic!("cannot list the locks: {error}"),
            };

            // A listing also has the locks that only have waiters.
            names.extend(page.locks.into_iter().filter(|lock| lock.held).map(|lock| lock.lock));

            cursor = page.cursor;
            if cursor.is_none() {
                return names;
            }
        }
    }
}

/// Returns the options of a client that reaches `node` through in-memory connections.
fn in_memory_options(node: FakeNode) -> Options {
    // Distinct endpoints keep the local wait queues of concurrent tests apart. An IP address needs
    // no lookup, and nothing can listen on port 0.
    static CREATED: AtomicU32 = AtomicU32::new(0);
    let ip = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + CREATED.fetch_add(1, Relaxed));

    let identity = Identity::default().with_connector(Arc::new(move |_address| {
        let (client_end, node_end) = duplex(PIPE_BYTES);
        tokio::spawn(node.clone().serve(node_end));
        let stream: Box<dyn ByteStream> = Box::new(client_end);
        Box::pin(std::future::ready(Ok(stream)))
    }));
    Options { endpoints: vec![format!("{ip}:0")], identity, ..Options::default() }
}
