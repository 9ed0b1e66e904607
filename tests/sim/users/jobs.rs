//! Jobs that use the real Rust client, with its retries, hedging, renewals and local deadline.

use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use oarlock_client::wire::{AcquireManyRequest, ClaimRequest, Fate, TtlMs, WithTerms};
use oarlock_client::{
    Client, ClientError, Connector, Identity, LockBuilder, LockGuard, Loss, Options, Trust,
    tick_of_now,
};
use oarlock_core::command::Mode;
use tokio::time::{sleep, timeout};

use super::foreign_cluster::FOREIGN_HOST;
use super::oracle::{Hold, HoldId, Work};
use super::process::{UserProcess, simulated_ms};
use super::{UserEnv, jwt, sleep_ms};
use crate::net::{API_PORT, CLUSTER_NAME, address_of};
use crate::random::Random;
use crate::trace::lock;

/// A lock that the administrator holds throughout the run, like a long deployment.
pub(super) const HELD_LOCK: &str = "held";

/// The lock of a job that all hosts start, of which one may run in each period.
pub(super) const SCHEDULED_LOCK: &str = "work-cron";
const PERIOD: Duration = Duration::from_secs(2);

const LOCKS: [&str; 4] = ["work-a", "work-b", "work-c", HELD_LOCK];
const PATIENT_LOCKS: [&str; 3] = ["work-x", "work-y", "work-z"];

/// The TTL of a request that has none.
const DEFAULT_TTL_MS: u64 = 30_000;

const LONG_WAIT: Duration = Duration::from_mins(10);

/// The range of the time after which a process dies, and after which the next one starts.
const LIFETIME_MS: (u64, u64) = (3_000, 60_000);
const DOWNTIME_MS: (u64, u64) = (100, 3_000);

/// The range of the time for which a process runs between two suspensions, and of their duration.
const AWAKE_MS: (u64, u64) = (500, 8_000);
const SUSPENSION_MS: (u64, u64) = (100, 10_000);

/// The duration of a step of work. A job checks its lock before each step.
const STEP: Duration = Duration::from_millis(100);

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
        let settings = Arc::new(Settings {
            endpoints,
            connector,
            is_bound,
            uses_jwts: self.env.auth_required && self.random.per_mille(400),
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
        self.process = Some(process);
        self.changes_at = self.env.now.ms() + self.random.within(LIFETIME_MS.0, LIFETIME_MS.1);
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
    /// Whether each job has a client of its own, with a JWT that expires soon.
    uses_jwts: bool,
    shared_client: OnceLock<Client>,
    /// Whether the shared client has received the ID of its cluster.
    is_bound: Arc<AtomicBool>,
}

impl Settings {
    fn new_client(&self, token: &str) -> Client {
        let identity = Identity::default().with_token(token).expect("the token is valid");
        let identity = identity.with_connector(Arc::clone(&self.connector));
        Client::new(Options { endpoints: self.endpoints.clone(), identity, ..Options::default() })
    }
}

/// One job: it acquires a lock, works, and releases the lock.
struct Job {
    owner: String,
    locks: Vec<&'static str>,
    mode: Mode,
    client: Client,
    /// A time at which its JWT has certainly expired.
    jwt_expired_at: Option<u64>,
    work: Duration,
}

/// A task that runs one job after another.
struct JobRunner {
    name: String,
    settings: Arc<Settings>,
    env: UserEnv,
    random: Random,
}

impl JobRunner {
    async fn run(mut self, is_patient: bool) {
        let token = self.env.wait_for_token().await;
        for number in 0.. {
            if self.env.is_stopping() {
                return;
            }
            let job = self.draw_job(&token, number, is_patient);
            if is_patient {
                self.run_patient(&job).await;
            } else if job.locks == [SCHEDULED_LOCK] {
                self.run_scheduled(&job).await;
            } else {
                self.run_impatient(&job).await;
            }
            job.client.given_back().await;
            if !self.settings.uses_jwts && job.client.cluster_id().is_some() {
                self.settings.is_bound.store(true, Ordering::Relaxed);
            }
            sleep_ms(self.random.within(0, 600)).await;
        }
    }

    fn draw_job(&mut self, token: &str, number: u64, is_patient: bool) -> Job {
        let owner = format!("{}-{number}", self.name);
        let settings = &self.settings;
        let (client, jwt_expired_at) = if settings.uses_jwts {
            // A patient job has to be queued before its JWT expires, which a fault can delay.
            let valid_s = if is_patient { 18 } else { self.random.within(2, 6) };
            let expired_at = self.env.now.ms() + (valid_s + 1) * 1_000;
            (settings.new_client(&jwt::CI.sign(&owner, valid_s)), Some(expired_at))
        } else {
            (settings.shared_client.get_or_init(|| settings.new_client(token)).clone(), None)
        };
        let ((locks, mode), work_ms) = if is_patient {
            let locks = vec![*self.random.pick(&PATIENT_LOCKS)];
            ((locks, Mode::Exclusive), *self.random.pick(&[500, 3_000, 6_000, 30_000]))
        } else {
            (self.draw_locks(), *self.random.pick(&[10, 200, 1_000, 5_000]))
        };
        Job { owner, locks, mode, client, jwt_expired_at, work: Duration::from_millis(work_ms) }
    }

    fn draw_locks(&mut self) -> (Vec<&'static str>, Mode) {
        match self.random.within(0, 8) {
            0 => (vec![SCHEDULED_LOCK], Mode::Exclusive),
            1 => (self.random.some_of(&LOCKS), Mode::Exclusive),
            2 => (vec![*self.random.pick(&LOCKS[..2])], Mode::Shared),
            _ => (vec![*self.random.pick(&LOCKS)], Mode::Exclusive),
        }
    }

    /// Starts a scheduled job, which may be canceled. These are the steps of `Client::once`, whose
    /// owner has the id of the real process.
    async fn run_scheduled(&mut self, job: &Job) {
        let mut claim = ClaimRequest::default();
        SCHEDULED_LOCK.clone_into(&mut claim.name);
        let mut start = WithTerms::<AcquireManyRequest>::default();
        start.request.locks = vec![claim];
        start.request.owner = job.owner.clone().into();
        let ttl_ms = *self.random.pick(&[1_000, 3_000]);
        start.request.ttl_ms = TtlMs::Ms(ttl_ms);
        start.terms.once = Some(tick_of_now(PERIOD));
        let acquire = async {
            let (granted, trust) = job.client.acquire_locks(start, |_| {}).await.ok()?;
            job.client.keep_for_job(granted.leases, trust, None).await.ok()
        };

        let sent_at = self.env.now.ms();
        if let Ok(Some(guard)) = timeout(self.draw_patience(), acquire).await {
            self.env.oracle().record_run(guard.token());
            self.work(job, guard, sent_at, ttl_ms).await;
        }
    }

    /// Returns the time after which a job is canceled if it has no lock yet. Some are canceled while
    /// their first request is in flight.
    fn draw_patience(&mut self) -> Duration {
        let ms_max = *self.random.pick(&[30, 12_000, 12_000, 12_000]);
        Duration::from_millis(self.random.within(1, ms_max))
    }

    /// Runs a job with a short TTL, which may give up or cancel its wait.
    async fn run_impatient(&mut self, job: &Job) {
        let ttl_ms = *self.random.pick(&[1_000, 3_000, 8_000]);
        let wait = *self.random.pick(&[Duration::ZERO, Duration::from_secs(2), LONG_WAIT]);
        let mut request = job.request().ttl(Duration::from_millis(ttl_ms)).wait(wait);
        if self.random.per_mille(200) {
            request = request.holder(&job.owner);
        }

        let sent_at = self.env.now.ms();
        let result = timeout(self.draw_patience(), request.acquire()).await;
        let is_canceled = result.is_err();
        match result {
            Ok(Ok(guard)) => {
                if self.work(job, guard, sent_at, ttl_ms).await.is_some() {
                    self.env.coverage.reach("a job that lost its lock");
                }
            }
            Ok(Err(error)) if is_definite_rejection(&error) => {
                self.env.oracle().check_finished(&job.owner);
            }
            Ok(Err(_)) | Err(_) => {}
        }

        // A fault can make the cleanup fail, and so can the expiry of a JWT.
        job.client.given_back().await;
        let mut oracle = self.env.oracle();
        if oracle.is_calm_since(sent_at) && job.jwt_expired_at.is_none() {
            oracle.check_finished(&job.owner);
            if is_canceled {
                self.env.coverage.reach("a canceled job that has cleaned up");
            }
        }
    }

    /// Runs a job with the default TTL, which waits until it gets its lock.
    async fn run_patient(&mut self, job: &Job) {
        let sent_at = self.env.now.ms();
        self.env.oracle().record_waiter(job.locks[0], &job.owner);
        let (env, owner) = (self.env.clone(), job.owner.clone());
        let request =
            job.request().wait(LONG_WAIT).on_queued(move |_| env.oracle().record_queued(&owner));

        let result = tokio::select! {
            biased;
            () = until_stopping(&self.env) => return,
            result = request.acquire() => result,
        };
        let guard = match result {
            Ok(guard) => guard,
            Err(error) => return self.env.oracle().report_unavailable(&job.owner, &error),
        };
        self.env.oracle().check_turn(&job.owner);
        if let Some(loss) = self.work(job, guard, sent_at, DEFAULT_TTL_MS).await {
            self.env.oracle().report_unavailable(&job.owner, &loss);
        }
    }

    /// Works under the lock, and releases it. Returns the loss that has ended the work, if any.
    async fn work(&self, job: &Job, guard: LockGuard, sent_at: u64, ttl_ms: u64) -> Option<Loss> {
        if !guard.is_held() {
            self.env.oracle().report(format!("late grant: {} has got a lost lock", job.owner));
        }
        let holds = self.accept_grants(job, &guard, sent_at, ttl_ms)?;
        self.believe(&holds, guard.trust());
        let work: Vec<_> = holds.iter().map(|hold| Work::start(&self.env.oracle, *hold)).collect();
        if work.len() > 1 {
            self.env.coverage.reach("a job with several locks");
        }

        let loss = tokio::select! {
            biased;
            loss = guard.lost() => Some(loss),
            never = self.check_renewals(&holds, &guard) => match never {},
            () = until_stopping(&self.env) => None,
            () = run_steps(&work, job.work) => None,
        };
        match loss {
            // The work may take until the local deadline to stop.
            Some(Loss::NotRenewed(_)) => sleep(guard.trust().left().unwrap_or_default()).await,
            Some(_) => holds.iter().for_each(|hold| self.env.oracle().check_loss(*hold)),
            None => {}
        }
        drop(work);

        if loss.is_none() && job.jwt_expired_at.is_some_and(|at| at < self.env.now.ms()) {
            self.env.coverage.reach("a job that outlived its JWT");
        }
        for hold in &holds {
            self.env.oracle().start_release(*hold, false);
        }
        if guard.release().await.is_ok() {
            for hold in holds {
                self.env.oracle().check_released(hold);
            }
        }
        loss
    }

    /// Finds the grant of each lock in the log, with the parameters that the job has requested and
    /// the fencing token that it has received.
    fn accept_grants(
        &self,
        job: &Job,
        guard: &LockGuard,
        sent_at: u64,
        ttl_ms: u64,
    ) -> Option<Vec<HoldId>> {
        let mut holds = Vec::new();
        for (position, lock) in job.locks.iter().enumerate() {
            let lease = guard.leases().get(position).filter(|lease| lease.lock == *lock);
            let is_requested = |Hold { holder, grant, .. }: &Hold| {
                lease.is_some_and(|lease| lease.token == grant.token.0)
                    && (holder, grant.mode, grant.ttl_ms) == (&job.owner, job.mode, Some(ttl_ms))
            };
            holds.push(self.env.oracle().accept_grant(&job.owner, lock, sent_at, is_requested)?);
        }
        Some(holds)
    }

    async fn check_renewals(&self, holds: &[HoldId], guard: &LockGuard) -> Infallible {
        let mut renewals = guard.renewals();
        while let Some(trust) = renewals.next().await {
            self.believe(holds, trust);
        }
        pending().await
    }

    fn believe(&self, holds: &[HoldId], trust: Trust) {
        let until = trust.until().map_or(u64::MAX, simulated_ms);
        for hold in holds {
            self.env.oracle().believe(*hold, until);
        }
    }
}

/// Whether the error says that the lock was not available, and that the acquire had no effect.
fn is_definite_rejection(error: &ClientError) -> bool {
    let ClientError::Refused(problem) = error else { return false };
    problem.status == 409 && problem.outcome == Fate::NotDone
}

impl Job {
    fn request(&self) -> LockBuilder {
        // The default has the id of the real process, which differs between runs.
        let request = self.client.locks(self.locks.iter().copied());
        let request = request.owner(&self.owner).metadata("host", "simulated");
        if self.mode == Mode::Shared { request.shared() } else { request }
    }
}

async fn run_steps(work: &[Work], mut time_left: Duration) {
    while time_left > STEP {
        sleep(STEP).await;
        time_left = time_left.saturating_sub(STEP);
        work.iter().for_each(Work::step);
    }
    sleep(time_left).await;
}

async fn until_stopping(env: &UserEnv) {
    while !env.is_stopping() {
        sleep_ms(250).await;
    }
}
