//! Runs the clients that call the service directly, in a runtime of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::connection::ClientEnv;
use super::habits::Habits;
use super::named::probe_by_name;
use super::options::OptionRates;
use super::probe::probe;
use super::watcher::Watcher;
use super::work::Client;
use crate::cluster::Cluster;
use crate::invariants::metadata::Metadata;
use crate::node::runtime;
use crate::random::Random;
use crate::swarm::Breadth;
use crate::trace::lock;
use crate::workload::Workload;

/// Number of clients that act as named holders.
const JOBS: u64 = 4;

/// Number of clients that watch all events.
const WATCHERS: u64 = 2;

#[derive(Clone, Copy)]
enum ClientKind {
    Anonymous,
    NamedHolders,
    ScheduledJob,
    Migrations,
    Rollbacks,
}

impl ClientKind {
    const ALL: [Self; 5] = [
        Self::Anonymous,
        Self::NamedHolders,
        Self::ScheduledJob,
        Self::Migrations,
        Self::Rollbacks,
    ];
}

pub(crate) struct ServiceClients {
    runtime: Runtime,
    tasks: Vec<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
    watchers: Vec<Watcher>,
    env: ClientEnv,
    locks: u64,
    random: Random,
}

impl ServiceClients {
    /// Starts clients that send their requests to these nodes.
    pub(crate) fn start(
        cluster: &Cluster,
        nodes: Vec<u64>,
        breadth: Breadth,
        mut random: Random,
    ) -> Self {
        lock(&cluster.common.oracle).add_invariant(Metadata);
        let env = ClientEnv {
            now: cluster.now.clone(),
            listeners: cluster.listeners.clone(),
            oracle: Arc::clone(&cluster.common.oracle),
            coverage: cluster.common.coverage.clone(),
            nodes,
        };
        let habits = Habits::draw(&mut random);
        let runtime = runtime(&mut random);
        let stop: Arc<AtomicBool> = Arc::default();
        let (client_count, kinds) = if habits.is_sparse && breadth == Breadth::Narrow {
            (JOBS + 1, vec![ClientKind::Anonymous])
        } else {
            (JOBS + random.within(6, 20), breadth.choose(&mut random, &ClientKind::ALL))
        };
        let option_rates = OptionRates::draw(&mut random);
        let mut client = |id| Client {
            id,
            env: env.clone(),
            random: random.fork(),
            habits,
            option_rates,
            stop: Arc::clone(&stop),
            claims: 0,
            session: None,
        };

        let mut tasks = Vec::new();
        for kind in kinds {
            match kind {
                ClientKind::Anonymous => {
                    let ids = JOBS + 1..=client_count;
                    tasks.extend(ids.map(|id| runtime.spawn(client(id).run())));
                }
                ClientKind::NamedHolders => {
                    tasks.extend((1..=JOBS).map(|id| runtime.spawn(client(id).run_by_name())));
                }
                ClientKind::ScheduledJob => {
                    tasks.push(runtime.spawn(client(client_count + 1).poll_job()));
                }
                ClientKind::Migrations => {
                    tasks.push(runtime.spawn(client(client_count + 2).run_migrations()));
                }
                ClientKind::Rollbacks => {
                    tasks.push(runtime.spawn(client(client_count + 3).run_rollbacks()));
                }
            }
        }
        let watchers = (1..=WATCHERS).map(|id| Watcher::new(id, env.clone(), random.fork()));
        let watchers = watchers.collect();
        Self { runtime, tasks, stop, watchers, env, locks: habits.locks, random }
    }
}

impl Workload for ServiceClients {
    fn tick(&mut self, ms: u64) {
        self.watchers.iter_mut().for_each(Watcher::tick);
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(ms)).await });
    }

    fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    fn is_idle(&self) -> bool {
        self.tasks.iter().all(JoinHandle::is_finished)
    }

    /// Checks that every lock can be acquired.
    fn start_final_checks(&mut self, cluster: &Cluster) {
        let env = ClientEnv { nodes: cluster.there(), ..self.env.clone() };
        for number in 0..self.locks {
            self.tasks.push(self.runtime.spawn(probe(env.clone(), number, self.random.fork())));
        }
        self.tasks.push(self.runtime.spawn(probe_by_name(env, self.random.fork())));
    }

    fn has_caught_up(&self, cluster: &Cluster) -> bool {
        let newest = cluster.newest_revision();
        self.watchers.iter().all(|watcher| watcher.has_seen(newest))
    }

    fn report_unfinished(&self, cluster: &Cluster) {
        let newest = cluster.newest_revision();
        self.watchers.iter().for_each(|watcher| watcher.rest(newest));
    }
}
