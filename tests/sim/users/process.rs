//! One process on a client's host, with its own runtime, randomness and DNS cache.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::host::{self, DnsCache, FinishLookup, Host};
use oarlock_client::{ByteStream, Connector};
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinHandle;

use super::{UserEnv, sleep_ms};
use crate::net::host_of;
use crate::node::runtime;
use crate::random::Random;
use crate::trace::{lock, wall_ms};

/// The time for which a host has been up when the run starts.
const UPTIME: Duration = Duration::from_hours(1);

/// Converts a client's time since boot to the simulated time.
pub(super) fn simulated_ms(since_boot: Duration) -> u64 {
    since_boot.saturating_sub(UPTIME).as_millis() as u64
}

pub(super) struct UserProcess {
    /// `None` only while the process is dropped.
    runtime: Option<Runtime>,
    host: Arc<SimClientHost>,
    tasks: Vec<JoinHandle<()>>,
}

impl UserProcess {
    pub(super) fn start(number: u64, env: &UserEnv, mut random: Random) -> Self {
        env.net.start(number);
        let runtime = runtime(&mut random);
        let host = SimClientHost {
            number,
            env: env.clone(),
            random: Mutex::new(random),
            dns_cache: DnsCache::default(),
            runtime: runtime.handle().clone(),
        };
        Self { runtime: Some(runtime), host: Arc::new(host), tasks: Vec::new() }
    }

    pub(super) fn number(&self) -> u64 {
        self.host.number
    }

    /// Starts a task for whose end the run waits.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(self.host.runtime.spawn(task));
    }

    /// Starts a task that never ends.
    pub(super) fn spawn_daemon(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.host.runtime.spawn(task);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tasks.iter().all(JoinHandle::is_finished)
    }

    pub(super) fn tick(&self, ms: u64) {
        let runtime = self.runtime.as_ref().expect("the process runs");
        host::enter(self.host.clone(), || runtime.block_on(sleep_ms(ms)));
    }

    /// Returns the Rust client's access to the network.
    pub(super) fn connector(&self) -> Connector {
        let (net, from) = (self.host.env.net.clone(), self.host.number);
        Arc::new(move |address| {
            let connecting = net.connect(from, host_of(address), address.port());
            Box::pin(async { Ok(Box::new(connecting.await?) as Box<dyn ByteStream>) })
        })
    }
}

impl Drop for UserProcess {
    fn drop(&mut self) {
        // The runtime drops its tasks in any order, so the network closes their streams first.
        self.host.env.net.stop(self.host.number, false);
        host::enter(self.host.clone(), || drop(self.runtime.take()));
    }
}

struct SimClientHost {
    number: u64,
    env: UserEnv,
    random: Mutex<Random>,
    dns_cache: DnsCache,
    runtime: Handle,
}

impl Host for SimClientHost {
    fn since_boot(&self) -> Duration {
        UPTIME + Duration::from_millis(self.env.now.ms())
    }

    fn since_epoch(&self) -> Option<Duration> {
        Some(Duration::from_millis(wall_ms()))
    }

    fn random_u128(&self) -> u128 {
        lock(&self.random).next_u128()
    }

    fn start_lookup(&self, name: &str, finish: FinishLookup) -> io::Result<()> {
        let (env, name) = (self.env.clone(), name.to_owned());
        self.runtime.spawn(async move { finish(env.net.look_up(&name, &env.nodes).await) });
        Ok(())
    }

    fn dns_cache(&self) -> &DnsCache {
        &self.dns_cache
    }

    /// No task blocks in the simulation, so the process's own runtime will do.
    fn timer_runtime(&self) -> Option<Handle> {
        Some(self.runtime.clone())
    }
}
