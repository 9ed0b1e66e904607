//! The users of a cluster: programs on other hosts, which reach the nodes only through the
//! simulated network and the real protocols.
//!
//! ```text
//!  jobs ───────── the real Rust client ──── DNS ──┐
//!  pollers ─┬─ connection ── load balancer ───────┴─> net ─> listeners of the nodes
//!  writers ─┤
//!  counters ┤
//!  scripts ─┤
//!  crowd ───┤
//!  queues ──┤
//!  visitors ┤
//!  admin ───┘        what they saw ─> oracle <─ the log
//! ```
//!
//! `jobs` use the native API, and `pollers` take locks as the libraries of other protocols do.
//! `writers`, `counters`, `scripts`, `queues` and the `crowd` change data without a lock, and
//! `visitors` lose their credentials. Some connections of jobs lead to a `foreign_cluster`. Each seed turns on a random
//! subset of them; see `mix.rs`. Other seeds run the `directed` episodes instead.

mod admin;
mod balancer;
mod connection;
mod counters;
mod crowd;
mod directed;
mod foreign_cluster;
mod jobs;
mod jwt;
mod mix;
mod oracle;
mod patient_holder;
mod pollers;
mod process;
mod queues;
mod recipes;
mod scripts;
mod visitors;
mod wire;
mod writers;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use self::admin::Admin;
use self::balancer::Balancer;
use self::connection::Connection;
pub(crate) use self::directed::ClusterControl;
use self::directed::Director;
use self::foreign_cluster::ForeignCluster;
use self::jobs::JobProcess;
pub(crate) use self::mix::{UserKind, UserMix};
use self::oracle::UserOracle;
use self::pollers::Poller;
use self::process::UserProcess;
use self::recipes::Recipe;
use self::visitors::Visitors;
use self::writers::{Register, Writer};
use crate::cluster::Cluster;
use crate::fault_coverage::FaultCoverage;
use crate::faults::ordinary::Conditions;
use crate::net::{CLIENT_HOSTS, Net};
use crate::random::Random;
use crate::swarm::Breadth;
use crate::trace::{Now, lock};
use crate::workload::Workload;

/// The number of pollers that compete for the lock of one recipe.
const POLLERS_PER_LOCK: u64 = 3;

/// Probability, per mille, that a run with writers has a task queue, and that a run with jobs
/// suspends their processes.
const QUEUE_PER_MILLE: u64 = 300;
const SUSPENSIONS_PER_MILLE: u64 = 300;

/// The numbers of clients that overwrite one key, and of those that increment one in a crowd.
const OVERWRITERS: u64 = 3;
const CROWD_SIZE: u64 = 8;

/// Probability, per mille, that the pollers of a run hardly pause or work.
const HASTY_PER_MILLE: u64 = 500;

/// What all users of a run share.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is drawn separately")]
struct UserEnv {
    now: Now,
    net: Net,
    coverage: FaultCoverage,
    oracle: Arc<Mutex<UserOracle>>,
    /// The nodes whose names and addresses the users know.
    nodes: Vec<u64>,
    auth_required: bool,
    timeouts_ms: Vec<u64>,
    half_close_rates: Vec<u64>,
    /// Set once the cluster is prepared. It is empty without authentication.
    access_token: Arc<OnceLock<String>>,
    is_stopping: Arc<AtomicBool>,
    aims_at_any_write: bool,
    has_large_values: bool,
    may_have_quota: bool,
    has_crowd: bool,
    /// Set if the run has these conditions instead of faults.
    ordinary: Option<Conditions>,
    /// The node to which the latest write that is worth a fault was sent, until the run takes it.
    write_receiver: Arc<Mutex<Option<u64>>>,
}

impl UserEnv {
    fn oracle(&self) -> MutexGuard<'_, UserOracle> {
        lock(&self.oracle)
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Returns how many of these clients may compete for a key that each reads before it writes.
    /// They take turns, which needs a fast cluster if none may miss its deadline.
    fn competitors(&self, count: u64) -> u64 {
        if self.ordinary.is_none_or(Conditions::is_fast) { count } else { count.min(1) }
    }

    /// Waits until the cluster is prepared, and returns the access token of the users.
    async fn wait_for_token(&self) -> String {
        loop {
            if let Some(token) = self.access_token.get() {
                return token.clone();
            }
            sleep_ms(10).await;
        }
    }
}

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub(crate) struct Users {
    env: UserEnv,
    random: Random,
    /// The host of all clients with one address, and its load balancer.
    scripts: UserProcess,
    balancer: Balancer,
    job_processes: Vec<JobProcess>,
    foreign_cluster: Option<ForeignCluster>,
    aims_at_jobs: bool,
}

impl Users {
    pub(crate) fn start(
        cluster: &Cluster,
        nodes: Vec<u64>,
        mix: &UserMix,
        mut random: Random,
    ) -> Self {
        let common = &cluster.common;
        let env = UserEnv {
            now: cluster.now.clone(),
            net: common.net.clone(),
            coverage: common.coverage.clone(),
            oracle: UserOracle::start(cluster, mix.ordinary),
            nodes,
            auth_required: common.auth_required,
            timeouts_ms: mix.timeouts_ms.clone(),
            half_close_rates: mix.half_close_rates.clone(),
            access_token: Arc::default(),
            is_stopping: Arc::default(),
            aims_at_any_write: mix.aims_at_any_write,
            has_large_values: mix.has_large_values,
            may_have_quota: mix.may_have_quota,
            has_crowd: mix.has(UserKind::Crowd),
            ordinary: mix.ordinary,
            write_receiver: Arc::default(),
        };

        let scripts = UserProcess::start(CLIENT_HOSTS.start, &env, random.fork());
        let balancer = Balancer::start(&scripts, &env);
        let job_hosts = CLIENT_HOSTS.skip(1).take(random.within(2, 6) as usize);
        let job_processes = job_hosts.map(|host| JobProcess::new(host, &env, random.fork()));
        let job_processes = job_processes.collect();

        // Without other clients, the aimed faults would have no target.
        let has_pollers = mix.has(UserKind::Pollers) || mix.has(UserKind::Impatient);
        let aims_at_jobs = mix.aims_at_any_write || !has_pollers;
        // Jobs never half-close a connection.
        let aims_at_jobs = aims_at_jobs && !mix.has(UserKind::Pipes);
        let foreign_cluster = None;
        let mut users =
            Self { env, random, scripts, balancer, job_processes, foreign_cluster, aims_at_jobs };
        users.start_scripts(mix);
        if mix.has(UserKind::Jobs) {
            let has_suspensions =
                mix.ordinary.is_none() && users.random.per_mille(SUSPENSIONS_PER_MILLE);
            for process in &mut users.job_processes {
                process.start_jobs(has_suspensions, mix.has_foreign_cluster);
            }
        }
        if mix.has_foreign_cluster {
            users.foreign_cluster = Some(ForeignCluster::start(cluster, users.random.fork()));
        }
        users
    }

    fn start_scripts(&mut self, mix: &UserMix) {
        let admin = self.admin();
        self.scripts.spawn(admin.run());
        if mix.has(UserKind::Visitors) {
            let (admin, visitor, subscriber) =
                (self.connection(), self.connection(), self.connection());
            let visitors = Visitors::new(admin, visitor, subscriber, self.random.fork());
            self.scripts.spawn(visitors.run());
        }
        let is_impatient = mix.has(UserKind::Impatient);
        let is_hasty = is_impatient || self.random.per_mille(HASTY_PER_MILLE);
        if mix.has(UserKind::Crowd) {
            for _ in 0..CROWD_SIZE {
                let member = crowd::increment(self.connection());
                self.scripts.spawn(member);
            }
            self.start_pollers(&[Recipe::CacheAdd, Recipe::Spring], is_hasty);
        } else if is_impatient {
            self.start_pollers(&Recipe::WITH_RELEASE_BY_NAME, is_hasty);
        } else if mix.has(UserKind::Pollers) {
            self.start_pollers(&Recipe::ALL, is_hasty);
        } else if mix.has(UserKind::Pipes) {
            self.start_pollers(&[Recipe::RedisPy, Recipe::Spring], is_hasty);
        }
        if mix.has(UserKind::Scripts) {
            for number in 0..self.random.within(1, 4) {
                let script = scripts::run(number, self.connection(), self.random.fork());
                self.scripts.spawn(script);
            }
        }
        if mix.has(UserKind::Overwriters) {
            for _ in 0..OVERWRITERS {
                let overwriter = crowd::overwrite(self.connection(), self.random.fork());
                self.scripts.spawn(overwriter);
            }
        }
        if mix.has(UserKind::Writers) || is_impatient {
            self.start_writers();
        }
    }

    fn start_pollers(&mut self, recipes: &[Recipe], is_hasty: bool) {
        // A few recipes in quick succession have more grants and releases for a fault to hit.
        let recipes = if is_hasty {
            Breadth::Narrow.choose(&mut self.random, recipes)
        } else {
            self.random.some_of(recipes)
        };
        for recipe in recipes {
            let count = if recipe.reads_before_writing() {
                self.env.competitors(POLLERS_PER_LOCK)
            } else {
                POLLERS_PER_LOCK
            };
            for number in 0..count {
                let poller =
                    Poller::new(recipe, number, is_hasty, self.connection(), self.random.fork());
                self.scripts.spawn(poller.run());
            }
        }
    }

    fn start_writers(&mut self) {
        for register in self.random.some_of(&Register::ALL) {
            let writer = Writer::new(register, self.connection(), self.random.fork());
            self.scripts.spawn(writer.run());
        }
        for _ in 0..self.env.competitors(*self.random.pick(&[0, 0, 3])) {
            let counter = counters::draw_numbers(self.connection(), self.random.fork());
            self.scripts.spawn(counter);
        }
        for _ in 0..self.env.competitors(*self.random.pick(&[0, 1, 3])) {
            let counter = counters::increment(self.connection(), self.random.fork());
            self.scripts.spawn(counter);
        }
        if self.env.ordinary.is_none_or(Conditions::is_fast)
            && self.random.per_mille(QUEUE_PER_MILLE)
        {
            let producer = queues::produce(self.connection(), self.random.fork());
            self.scripts.spawn(producer);
            for _ in 0..self.random.within(1, 6) {
                let worker = queues::work(self.connection(), self.random.fork());
                self.scripts.spawn(worker);
            }
        }
    }

    fn connection(&mut self) -> Connection {
        Connection::new(&self.env, &self.balancer, &mut self.random)
    }

    fn admin(&mut self) -> Admin {
        Admin::new(self.connection(), self.random.fork())
    }

    /// Starts the directed episodes, which continue at least until `upto_ms`.
    pub(crate) fn start_episodes(&mut self, control: ClusterControl, upto_ms: u64) {
        let (env, balancer) = (self.env.clone(), self.balancer.clone());
        let director =
            Director::new(env, balancer, self.scripts.connector(), control, self.random.fork());
        self.scripts.spawn(director.run(upto_ms));
    }

    /// Starts jobs that must keep their locks and queue positions until [`Workload::stop`].
    pub(crate) fn start_patient_jobs(&mut self) {
        self.env.is_stopping.store(false, Ordering::Relaxed);
        self.env.oracle().expect_availability(true);
        self.job_processes.iter_mut().for_each(JobProcess::start_patient_jobs);
    }

    /// Starts a Redis client that must keep its lock for as long as the patient jobs.
    pub(crate) fn start_patient_holder(&mut self) {
        let holder = patient_holder::hold(self.connection());
        self.scripts.spawn(holder);
    }
}

impl Workload for Users {
    fn tick(&mut self, ms: u64) {
        if let Some(foreign_cluster) = &self.foreign_cluster {
            foreign_cluster.tick(ms);
            if foreign_cluster.has_granted_a_lock() {
                self.env.oracle().report("cluster: another cluster has granted a lock".to_owned());
            }
        }
        self.scripts.tick(ms);
        for process in &mut self.job_processes {
            process.tick(ms);
        }
        self.env.oracle().check_progress();
    }

    fn take_write_receiver(&mut self) -> Option<u64> {
        let receiver_of_job = self.env.net.take_receiver_of_job();
        lock(&self.env.write_receiver).take().or(receiver_of_job.filter(|_| self.aims_at_jobs))
    }

    fn stop(&mut self) {
        self.env.is_stopping.store(true, Ordering::Relaxed);
        self.env.oracle().expect_availability(false);
    }

    fn is_idle(&self) -> bool {
        self.scripts.is_idle() && self.job_processes.iter().all(JobProcess::is_idle)
    }

    fn start_final_checks(&mut self, _: &Cluster) {
        let admin = self.admin();
        self.scripts.spawn(admin.run_final_checks());
    }

    fn has_caught_up(&self, _: &Cluster) -> bool {
        true
    }

    fn report_unfinished(&self, _: &Cluster) {
        self.env.oracle().report_unfinished();
    }
}
