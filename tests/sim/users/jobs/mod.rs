//! Jobs that use the real Rust client, with its retries, hedging, renewals and local deadline. This
//! module has their processes, `runner` has the jobs, `observers` read what the jobs do, and the
//! `operator` makes calls that must not be retried.

mod observers;
mod operator;
mod runner;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use oarlock_client::wire::Fate;
use oarlock_client::{Client, ClientError, Connector, Identity, Options};

use self::runner::JobRunner;
pub(super) use self::runner::{HELD_LOCK, SCHEDULED_LOCK};
use super::foreign_cluster::FOREIGN_HOST;
use super::process::UserProcess;
use super::{UserEnv, sleep_ms};
use crate::net::{API_PORT, CLUSTER_NAME, address_of};
use crate::random::Random;
use crate::trace::lock;

/// The range of the time after which a process dies, and after which the next one starts.
const LIFETIME_MS: (u64, u64) = (3_000, 60_000);
const DOWNTIME_MS: (u64, u64) = (100, 3_000);

/// The range of the time for which a process runs between two suspensions, and of their duration.
const AWAKE_MS: (u64, u64) = (500, 8_000);
const SUSPENSION_MS: (u64, u64) = (100, 10_000);

/// Probability, per mille, that a process has observers and an operator beside its jobs.
const OBSERVERS_PER_MILLE: u64 = 350;

/// Few faults outlast the default timeout of a call, so some processes have a short one.
const SHORT_DEADLINE: Duration = Duration::from_secs(1);
const SHORT_DEADLINE_PER_MILLE: u64 = 400;

/// Probability, per mille, that a connection leads to the foreign cluster, if the run has one.
const MISROUTED_PER_MILLE: u64 = 300;

/// The processes that run on one host, one after another.
pub(super) struct JobProcess {
    host: u64,
    env: UserEnv,
    random: Random,
    process: Option<UserProcess>,
    /// When the process dies, or the next one starts.
    changes_at: u64,
    /// The current or next suspension, if the host has any. The timers of a suspended process stand
    /// still, while its clock and its leases go on.
    suspension: Option<Range<u64>>,
    has_foreign_cluster: bool,
}

impl JobProcess {
    pub(super) fn new(host: u64, env: &UserEnv, random: Random) -> Self {
        Self {
            host,
            env: env.clone(),
            random,
            process: None,
            changes_at: u64::MAX,
            suspension: None,
            has_foreign_cluster: false,
        }
    }

    /// Starts the first process at the next tick.
    pub(super) fn start_jobs(&mut self, has_suspensions: bool, has_foreign_cluster: bool) {
        self.has_foreign_cluster = has_foreign_cluster;
        self.changes_at = 0;
        self.suspension = has_suspensions.then_some(0..0);
    }

    pub(super) fn tick(&mut self, ms: u64) {
        if self.env.now.ms() >= self.changes_at && !self.env.is_stopping() {
            if self.process.is_some() {
                self.die();
            } else {
                self.start_process(false);
            }
        }
        if self.is_suspended() {
            self.env.oracle().record_suspension(&self.name_prefix());
        } else if let Some(process) = &self.process {
            process.tick(ms);
        }
    }

    /// Returns whether the process is suspended now, and draws the next suspension if one has ended.
    fn is_suspended(&mut self) -> bool {
        let Some(suspension) = &mut self.suspension else { return false };
        let now = self.env.now.ms();
        if now >= suspension.end {
            let start = now + self.random.within(AWAKE_MS.0, AWAKE_MS.1);
            *suspension = start..start + self.random.within(SUSPENSION_MS.0, SUSPENSION_MS.1);
        }
        suspension.contains(&now) && !self.env.is_stopping()
    }

    /// Returns the start of the names of all jobs on this host.
    fn name_prefix(&self) -> String {
        format!("job-{}-", self.host)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.process.as_ref().is_none_or(UserProcess::is_idle)
    }

    pub(super) fn start_patient_jobs(&mut self) {
        self.process = None;
        self.suspension = None;
        self.start_process(true);
        self.changes_at = u64::MAX;
    }

    /// Kills the process, or cuts the power of its host.
    fn die(&mut self) {
        self.env.coverage.reach("a job that died");
        self.env.net.stop(self.host, self.random.per_mille(300));
        self.process = None;
        self.changes_at = self.env.now.ms() + self.random.within(DOWNTIME_MS.0, DOWNTIME_MS.1);
    }

    fn start_process(&mut self, is_patient: bool) {
        let mut process = UserProcess::start(self.host, &self.env, self.random.fork());
        let names: Vec<String> = if self.random.per_mille(250) {
            vec![CLUSTER_NAME.to_owned()]
        } else {
            self.env.nodes.iter().map(|node| format!("node-{node}")).collect()
        };
        let mut endpoints: Vec<_> = names.iter().map(|name| format!("{name}:{API_PORT}")).collect();
        let first = self.random.within(0, endpoints.len() as u64) as usize;
        endpoints.rotate_left(first);
        let is_bound = Arc::default();
        let mut connector = process.connector();
        if self.has_foreign_cluster && !is_patient {
            connector = self.misrouting(connector, Arc::clone(&is_bound));
        }
        // A client takes the foreign cluster for a replacement if only that responds for its timeout.
        let has_short_deadline = !is_patient
            && !self.has_foreign_cluster
            && self.env.ordinary.is_none()
            && self.random.per_mille(SHORT_DEADLINE_PER_MILLE);
        let settings = Arc::new(Settings {
            endpoints,
            connector,
            deadline: if has_short_deadline { SHORT_DEADLINE } else { Options::default().deadline },
            is_bound,
            uses_jwts: self.env.auth_required
                && self.env.ordinary.is_none()
                && self.random.per_mille(400),
            shared_client: OnceLock::new(),
        });

        // With several tasks, the client of a service multiplexes their requests.
        for task in 0..*self.random.pick(&[1, 2, 2, 6]) {
            let runner = JobRunner {
                name: format!("{}{}-{task}", self.name_prefix(), self.env.now.ms()),
                settings: Arc::clone(&settings),
                env: self.env.clone(),
                random: self.random.fork(),
            };
            process.spawn(runner.run(is_patient));
        }
        if !is_patient && self.random.per_mille(OBSERVERS_PER_MILLE) {
            process.spawn(operator::run(
                Arc::clone(&settings),
                self.env.clone(),
                self.random.fork(),
            ));
            process.spawn(observers::run(settings, self.env.clone(), self.random.fork()));
        }
        self.process = Some(process);

        let dies_at = self.env.now.ms() + self.random.within(LIFETIME_MS.0, LIFETIME_MS.1);
        self.changes_at = if self.env.ordinary.is_some() { u64::MAX } else { dies_at };
    }

    /// Leads some connections to the foreign cluster, as a load balancer with a wrong backend does.
    /// A client may use the first cluster that it reaches, so this starts once `is_bound` is set.
    fn misrouting(&mut self, connector: Connector, is_bound: Arc<AtomicBool>) -> Connector {
        let (random, coverage) = (Mutex::new(self.random.fork()), self.env.coverage.clone());
        Arc::new(move |address| {
            if is_bound.load(Ordering::Relaxed) && lock(&random).per_mille(MISROUTED_PER_MILLE) {
                coverage.reach("a connection that led to another cluster");
                return connector(address_of(FOREIGN_HOST, address.port()));
            }
            connector(address)
        })
    }
}

/// How the jobs of one process reach the cluster.
struct Settings {
    endpoints: Vec<String>,
    connector: Connector,
    /// The timeout of each call.
    deadline: Duration,
    /// Whether each job has a client of its own, with a JWT that expires soon.
    uses_jwts: bool,
    shared_client: OnceLock<Client>,
    /// Whether the shared client has received the ID of its cluster.
    is_bound: Arc<AtomicBool>,
}

impl Settings {
    fn shared_client(&self, token: &str) -> Client {
        self.shared_client.get_or_init(|| self.new_client(token)).clone()
    }

    fn new_client(&self, token: &str) -> Client {
        let identity = Identity::default().with_token(token).expect("the token is valid");
        let identity = identity.with_connector(Arc::clone(&self.connector));
        Client::new(Options {
            endpoints: self.endpoints.clone(),
            deadline: self.deadline,
            identity,
        })
    }
}

/// Whether the error says that the call has had no effect, and will have none.
pub(super) fn is_not_applied(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(problem) => problem.outcome == Fate::NotDone,
        ClientError::Unreachable(_) => true,
        _ => false,
    }
}

async fn until_stopping(env: &UserEnv) {
    while !env.is_stopping() {
        sleep_ms(250).await;
    }
}
