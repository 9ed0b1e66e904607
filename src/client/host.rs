//! The interface between the client and the computer on which it runs. It is not a stable API.
//!
//! The client reads clocks, draws random numbers and looks up names only through [`Host`], so that
//! oarlock's simulation can run it from a seed. The host belongs to the thread and not to a client,
//! because values such as a [`Trust`](crate::Trust) read the clock without one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oarlock_platform::platform;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::cause::Reason;

/// The clocks, the randomness and the resolver of a client process.
pub trait Host: Send + Sync {
    /// Returns the time since boot, suspension included.
    fn since_boot(&self) -> Duration;

    /// Returns the wall-clock time, or `None` before 1970.
    fn since_epoch(&self) -> Option<Duration>;

    /// Returns 128 random bits.
    fn random_u128(&self) -> u128;

    /// Starts to resolve a host name, and passes the result to `finish`. Fails if the lookup cannot
    /// start.
    fn start_lookup(&self, name: &str, finish: FinishLookup) -> io::Result<()>;

    /// Returns the results of this process's lookups.
    fn dns_cache(&self) -> &DnsCache;

    /// Returns a runtime whose timers fire even while the application's runtimes are blocked.
    fn timer_runtime(&self) -> Option<Handle>;
}

/// Receives the addresses of a name. Their ports are 0. An error of the kind `NotFound` means that
/// the name does not exist, or has no address.
pub type FinishLookup = Box<dyn FnOnce(io::Result<Vec<SocketAddr>>) + Send>;

/// The lookup state of each host name. A channel notifies at the end of each lookup.
#[derive(Default)]
pub struct DnsCache(pub(crate) Mutex<BTreeMap<String, watch::Sender<CacheEntry>>>);

/// The lookup state of one host name.
#[derive(Default)]
pub(crate) struct CacheEntry {
    /// The result of the last lookup to which a name server has responded. The ports are 0.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The reason of the last failed lookup.
    pub(crate) error: Option<Reason>,
    pub(crate) is_lookup_running: bool,
}

thread_local! {
    static ENTERED: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
}

/// Runs `work` with another host than the operating system, on the current thread.
pub fn enter<T>(host: Arc<dyn Host>, work: impl FnOnce() -> T) -> T {
    let previous = ENTERED.replace(Some(host));
    let result = work();
    ENTERED.set(previous);
    result
}

/// Calls `work` with the host of the current thread.
pub(crate) fn with_host<T>(work: impl FnOnce(&dyn Host) -> T) -> T {
    // The variable is gone if another thread-local value drops a guard while its thread exits.
    let entered = ENTERED.try_with(|entered| entered.borrow().clone()).ok().flatten();
    work(entered.as_deref().unwrap_or(&SystemHost))
}

/// The operating system.
struct SystemHost;

impl Host for SystemHost {
    fn since_boot(&self) -> Duration {
        platform().since_boot()
    }

    #[expect(clippy::disallowed_methods, reason = "it orders request ids, and schedules follow it")]
    fn since_epoch(&self) -> Option<Duration> {
        SystemTime::now().duration_since(UNIX_EPOCH).ok()
    }

    fn random_u128(&self) -> u128 {
        // Two requests with the same id would count as one, so there is no fallback.
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
        u128::from_le_bytes(bytes)
    }

    /// The system's resolver blocks, and cannot be canceled. Each lookup has a dedicated thread,
    /// because in tokio's blocking pool it could wait behind the application's work, and would
    /// delay the shutdown of the runtime.
    fn start_lookup(&self, name: &str, finish: FinishLookup) -> io::Result<()> {
        let name = name.to_owned();
        let look_up = move || finish(look_up(&name));
        match std::thread::Builder::new().name("oarlock-dns".to_owned()).spawn(look_up) {
            Ok(_) => Ok(()),
            Err(error) => {
                Err(io::Error::other(format!("cannot start a thread; check `ulimit -u`: {error}")))
            }
        }
    }

    fn dns_cache(&self) -> &DnsCache {
        static CACHE: DnsCache = DnsCache(Mutex::new(BTreeMap::new()));
        &CACHE
    }

    fn timer_runtime(&self) -> Option<Handle> {
        static TIMERS: LazyLock<Option<Handle>> = LazyLock::new(start_timer_runtime);
        TIMERS.clone()
    }
}

/// The texts of `EAI_NONAME` and `EAI_NODATA` in glibc, musl and macOS. The standard library passes
/// on only the text of such an error.
const NO_SUCH_NAME: [&str; 6] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
    "nodename nor servname provided, or not known",
    "No address associated with nodename",
];

/// Resolves a name with the system's resolver, which blocks.
fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    match (name, 0).to_socket_addrs() {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) if NO_SUCH_NAME.iter().any(|text| error.to_string().ends_with(text)) => {
            Err(io::Error::new(io::ErrorKind::NotFound, error))
        }
        Err(error) => Err(error),
    }
}

/// Starts a runtime that executes no application task. Returns `None` if its thread cannot start.
fn start_timer_runtime() -> Option<Handle> {
    // The thread builds the runtime itself. If the caller did and the thread could not start, the
    // runtime would be dropped in an async task, which panics.
    let (sender, receiver) = sync_channel(1);
    let thread = std::thread::Builder::new().name("oarlock-timers".to_owned());
    let _ = thread.spawn(move || {
        let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return };
        let _ = sender.send(runtime.handle().clone());
        runtime.block_on(std::future::pending::<()>());
    });

    // If the thread or its runtime cannot start, the sender is dropped without a handle.
    receiver.recv().ok()
}
