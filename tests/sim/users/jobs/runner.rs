//! A task that runs one job after another. Each job acquires a lock, works, and releases the lock.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, HandOverRequest, SessionRequest, TtlMs, WithTerms,
};
use oarlock_client::{Client, ClientError, LockBuilder, LockGuard, Loss, Trust, tick_of_now};
use oarlock_core::command::Mode;
use tokio::time::{sleep, timeout};

use super::{Settings, is_not_applied, until_stopping};
use crate::random::Random;
use crate::users::oracle::{Hold, HoldId, Work};
use crate::users::process::simulated_ms;
use crate::users::{UserEnv, jwt, sleep_ms};

/// A lock that the administrator holds throughout the run, like a long deployment.
pub(crate) const HELD_LOCK: &str = "held";

/// The lock of a job that all hosts start, of which one may run in each period.
pub(crate) const SCHEDULED_LOCK: &str = "work-cron";
const PERIOD: Duration = Duration::from_secs(2);

/// A lock that is never shared. Its holders store their fencing tokens as its value.
pub(super) const ELECTION_LOCK: &str = "work-c";

pub(super) const LOCKS: [&str; 4] = ["work-a", "work-b", ELECTION_LOCK, HELD_LOCK];
const PATIENT_LOCKS: [&str; 3] = ["work-x", "work-y", "work-z"];

/// A lock with two permits.
const POOL_LOCK: &str = "work-pool";

/// The TTLs of jobs that must keep their locks through a partial fault. The second is the default.
const PATIENT_TTLS_MS: [u64; 2] = [20_000, 30_000];

const LONG_WAIT: Duration = Duration::from_mins(10);

/// The cleanup of a failed acquire may leave a lease behind only if it has tried for this long.
const CLEANUP_MS_MIN: u64 = 500;

/// The duration of a step of work. A job checks its lock before each step.
const STEP: Duration = Duration::from_millis(100);

#[derive(Clone)]
struct Job {
    owner: String,
    locks: Vec<&'static str>,
    variant: Variant,
    client: Client,
    /// A time at which its JWT has certainly expired.
    jwt_expired_at: Option<u64>,
    work: Duration,
}

/// The feature that a job uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Plain,
    Shared,
    Permit,
    /// It needs only one of its locks.
    AnyLock,
    NamedHolder,
    Session,
    /// Its lock ends after twice its TTL, despite the renewals.
    MaxHold,
    /// It hands its lock over to a successor, which does the work.
    HandOver,
}

impl Variant {
    /// The variants of a job with one exclusive lock.
    const OF_ONE_LOCK: [Self; 8] = [
        Self::Plain,
        Self::Plain,
        Self::Plain,
        Self::NamedHolder,
        Self::NamedHolder,
        Self::Session,
        Self::MaxHold,
        Self::HandOver,
    ];

    fn has_mode(self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => !matches!(self, Self::Shared | Self::Permit),
            Mode::Shared => self == Self::Shared,
            Mode::Permits(_) => self == Self::Permit,
        }
    }
}

pub(super) struct JobRunner {
    pub(super) name: String,
    pub(super) settings: Arc<Settings>,
    pub(super) env: UserEnv,
    pub(super) random: Random,
}

impl JobRunner {
    pub(super) async fn run(mut self, is_patient: bool) {
        let token = self.env.wait_for_token().await;
        for number in 0.. {
            if self.env.is_stopping() {
                return;
            }
            let job = self.draw_job(&token, number, is_patient);
            self.env.oracle().record_timeout(&job.owner, self.settings.deadline);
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
            (settings.shared_client(token), None)
        };
        let ((locks, variant), work_ms) = if is_patient {
            let locks = vec![*self.random.pick(&PATIENT_LOCKS)];
            ((locks, Variant::Plain), *self.random.pick(&[500, 3_000, 6_000, 30_000]))
        } else {
            (self.draw_locks(), *self.random.pick(&[10, 200, 1_000, 5_000]))
        };
        Job { owner, locks, variant, client, jwt_expired_at, work: Duration::from_millis(work_ms) }
    }

    fn draw_locks(&mut self) -> (Vec<&'static str>, Variant) {
        let random = &mut self.random;
        match random.within(0, 12) {
            0 => (vec![SCHEDULED_LOCK], Variant::Plain),
            1 => (random.some_of(&LOCKS), Variant::Plain),
            2 => (vec![*random.pick(&LOCKS[..2])], Variant::Shared),
            3 => (vec![POOL_LOCK], Variant::Permit),
            4 => (LOCKS[1..].to_vec(), Variant::AnyLock),
            _ => (vec![*random.pick(&LOCKS)], *random.pick(&Variant::OF_ONE_LOCK)),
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
        let ttl_ms = self.draw_ttl_ms();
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

    /// Under ordinary conditions, a TTL has to leave time for the slowest renewal.
    fn draw_ttl_ms(&mut self) -> u64 {
        let ttl_ms = *self.random.pick(&[1_000, 3_000, 8_000]);
        ttl_ms.max(self.env.ordinary.map_or(0, |conditions| 6 * conditions.step_ms_max()))
    }

    /// Returns the time after which a job is canceled if it has no lock yet. Some are canceled while
    /// their first request is in flight.
    fn draw_patience(&mut self) -> Duration {
        let ms_max = *self.random.pick(&[30, 12_000, 12_000, 12_000]);
        Duration::from_millis(self.random.within(1, ms_max))
    }

    /// Runs a job with a short TTL, which may give up or cancel its wait.
    async fn run_impatient(&mut self, job: &Job) {
        let ttl_ms = self.draw_ttl_ms();
        let wait = *self.random.pick(&[Duration::ZERO, Duration::from_secs(2), LONG_WAIT]);

        let sent_at = self.env.now.ms();
        let result = timeout(self.draw_patience(), job.acquire(ttl_ms, wait)).await;
        let is_canceled = result.is_err();
        let has_failed = !matches!(result, Ok(Ok(_)));
        match result {
            Ok(Ok(guard)) if job.variant == Variant::HandOver => {
                self.work_as_successor(job, guard, ttl_ms).await;
            }
            Ok(Ok(guard)) => {
                if self.work(job, guard, sent_at, ttl_ms).await.is_some() {
                    self.env.coverage.reach("a job that lost its lock");
                }
            }
            Ok(Err(error)) if is_definite_rejection(&error) => {
                self.check_rejection(job, sent_at, wait);
            }
            Ok(Err(error)) => {
                if is_not_applied(&error) && !self.may_hide_earlier_attempt(job, &error, sent_at) {
                    self.env.oracle().record_rejected_job(&job.owner);
                }
                self.env.oracle().check_error(sent_at, &error);
            }
            Err(_) => {}
        }

        // A fault can make the cleanup fail, and so can the expiry of a JWT.
        let cleanup_started_at = self.env.now.ms();
        job.client.given_back().await;
        let mut oracle = self.env.oracle();
        let has_tried = self.env.now.ms() >= cleanup_started_at + CLEANUP_MS_MIN;
        if has_failed && !has_tried && job.jwt_expired_at.is_none() {
            oracle.check_failed(&job.owner);
        }
        if oracle.is_calm_since(sent_at) && job.jwt_expired_at.is_none() {
            oracle.check_finished(&job.owner);
            if is_canceled {
                self.env.coverage.reach("a canceled job that has cleaned up");
            }
        }
    }

    /// Whether the job's JWT may have expired after an attempt whose response a fault has withheld. The
    /// client then returns the 401, although that attempt can hold the lock; see P9.
    fn may_hide_earlier_attempt(&self, job: &Job, error: &ClientError, sent_at: u64) -> bool {
        // A JWT has whole seconds, so it expires up to two of them before it has certainly expired.
        let may_have_expired = job.jwt_expired_at.is_some_and(|at| at <= self.env.now.ms() + 2_000);
        let is_unauthenticated =
            matches!(error, ClientError::Refused(problem) if problem.status == 401);
        is_unauthenticated && may_have_expired && !self.env.oracle().is_calm_since(sent_at)
    }

    /// Checks the result "not available" of an acquire that could wait this long.
    fn check_rejection(&self, job: &Job, sent_at: u64, wait: Duration) {
        let mut oracle = self.env.oracle();
        oracle.record_rejected_job(&job.owner);
        // The clock of the leader may be faster.
        let wait_end = sent_at + wait.as_millis() as u64 * 99 / 100;
        if self.env.now.ms() < wait_end && oracle.is_calm_since(sent_at) {
            oracle.report(format!("refusals: {} has waited for less than {wait:?}", job.owner));
        }
        oracle.check_duration(wait_end.min(self.env.now.ms()), 4, &"a rejected acquire");
    }

    async fn work_as_successor(&self, job: &Job, guard: LockGuard, ttl_ms: u64) {
        let sent_at = self.env.now.ms();
        match job.hand_over(guard, ttl_ms).await {
            Ok((successor, guard)) if guard.is_held() => {
                self.env.coverage.reach("a job that handed its lock over");
                self.work(&successor, guard, sent_at, ttl_ms).await;
            }
            Ok(_) => self.env.oracle().check_error(sent_at, &"a successor has got a lost lock"),
            Err(error) => self.env.oracle().check_error(sent_at, &error),
        }
    }

    /// Runs a job with a long TTL, which waits until it gets its lock.
    async fn run_patient(&mut self, job: &Job) {
        let sent_at = self.env.now.ms();
        let ttl_ms = *self.random.pick(&PATIENT_TTLS_MS);
        self.env.oracle().record_waiter(job.locks[0], &job.owner);
        let (env, owner) = (self.env.clone(), job.owner.clone());
        let request = job.request(ttl_ms).wait(LONG_WAIT);
        let request = request.on_queued(move |_| env.oracle().record_queued(&owner));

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
        if let Some(loss) = self.work(job, guard, sent_at, ttl_ms).await {
            self.env.oracle().report_unavailable(&job.owner, &loss);
        }
    }

    /// Works under the lock, and releases it. Returns the loss that has ended the work, if any.
    async fn work(&self, job: &Job, guard: LockGuard, sent_at: u64, ttl_ms: u64) -> Option<Loss> {
        if !guard.is_held() {
            self.env.oracle().report(format!("late grant: {} has got a lost lock", job.owner));
        }
        let holds = self.accept_grants(job, &guard, sent_at, ttl_ms)?;
        if job.variant != Variant::Session && guard.leases()[0].waited_ms == 0 {
            // The client renews a grant at once if its response has been slow.
            self.env.oracle().check_duration(sent_at, 2, &"the acquire of a free lock");
        }
        self.believe(&holds, guard.trust());
        let work: Vec<_> = holds.iter().map(|hold| Work::start(&self.env.oracle, *hold)).collect();
        if work.len() > 1 {
            self.env.coverage.reach("a job with several locks");
        }

        let loss = tokio::select! {
            biased;
            loss = guard.lost() => Some(loss),
            never = self.check_renewals(&holds, &guard) => never,
            () = until_stopping(&self.env) => None,
            () = self.run_work(job, &guard, &work) => None,
        };
        match loss {
            // The work may take until the local deadline to stop.
            Some(Loss::NotRenewed(_) | Loss::MaxHoldOver) => {
                sleep(guard.trust().left().unwrap_or_default()).await;
            }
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
        let released_at = self.env.now.ms();
        match guard.release().await {
            Ok(()) => holds.iter().for_each(|hold| self.env.oracle().check_released(*hold)),
            Err(error) => self.env.oracle().check_error(released_at, &error),
        }
        self.env.oracle().check_duration(released_at, 1, &"a job's release");

        // Near the maximum hold time, a client cannot always tell why it has to stop.
        let is_at_max_hold = job.variant == Variant::MaxHold && released_at > sent_at + ttl_ms;
        let loss = loss.filter(|_| !is_at_max_hold)?;
        self.env.oracle().check_error(sent_at, &loss);
        Some(loss)
    }

    async fn run_work(&self, job: &Job, guard: &LockGuard, work: &[Work]) {
        let lease = &guard.leases()[0];
        // The token of a named holder can outlast this lease.
        if lease.lock != ELECTION_LOCK || job.variant == Variant::NamedHolder {
            return run_steps(work, job.work).await;
        }

        let store_token = async {
            let sent_at = self.env.now.ms();
            self.env.oracle().record_attempt(ELECTION_LOCK, lease.token);
            let value = lease.token.to_string();
            if job.client.set_value(ELECTION_LOCK, &lease.lease_id, &value).await.is_ok() {
                self.env.oracle().record_write(ELECTION_LOCK, "", lease.token, sent_at);
            }
        };
        tokio::join!(run_steps(work, job.work), store_token);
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
        let mut locks = job.locks.clone();
        if job.variant == Variant::AnyLock {
            let granted = locks.iter().position(|lock| guard.leases()[0].lock == *lock);
            locks = vec![locks[granted.unwrap_or(0)]];
        }

        let mut holds = Vec::new();
        for (position, lock) in locks.iter().enumerate() {
            let lease = guard.leases().get(position).filter(|lease| lease.lock == *lock);
            let is_requested = |Hold { holder, grant, .. }: &Hold| {
                lease.is_some_and(|lease| lease.token == grant.token.0)
                    && (holder, grant.ttl_ms) == (&job.owner, Some(ttl_ms))
                    && job.variant.has_mode(grant.mode)
            };
            holds.push(self.env.oracle().accept_grant(&job.owner, lock, sent_at, is_requested)?);
        }
        Some(holds)
    }

    async fn check_renewals(&self, holds: &[HoldId], guard: &LockGuard) -> ! {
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
    matches!(error, ClientError::Refused(problem) if problem.status == 409) && is_not_applied(error)
}

impl Job {
    fn request(&self, ttl_ms: u64) -> LockBuilder {
        // The default has the id of the real process, which differs between runs.
        let request = self.client.locks(self.locks.iter().copied());
        let request = request.owner(&self.owner).metadata("host", "simulated");
        let ttl = Duration::from_millis(ttl_ms);
        match self.variant {
            // The session has the TTL.
            Variant::Session => request,
            Variant::Plain | Variant::HandOver => request.ttl(ttl),
            Variant::Shared => request.ttl(ttl).shared(),
            Variant::Permit => request.ttl(ttl).permits(1, 2),
            Variant::AnyLock => request.ttl(ttl).any(),
            Variant::NamedHolder => request.ttl(ttl).holder(&self.owner),
            Variant::MaxHold => request.ttl(ttl).max_hold(2 * ttl),
        }
    }

    async fn acquire(&self, ttl_ms: u64, wait: Duration) -> Result<LockGuard, ClientError> {
        let request = self.request(ttl_ms).wait(wait);
        if self.variant != Variant::Session {
            return request.acquire().await;
        }

        let session =
            SessionRequest { owner: self.owner.clone(), ttl_ms, request_id: None, metadata: None };
        let session = self.client.open_session(session).await?;
        request.session(session.session_id).acquire().await
    }

    /// Hands the lock over to a job with another owner, and returns that job with its guard.
    async fn hand_over(
        &self,
        guard: LockGuard,
        ttl_ms: u64,
    ) -> Result<(Self, LockGuard), ClientError> {
        let successor = Self { owner: format!("{}-successor", self.owner), ..self.clone() };
        let request = HandOverRequest {
            owner: Some(successor.owner.clone()),
            ttl_ms: TtlMs::Ms(ttl_ms),
            ..HandOverRequest::default()
        };
        let (lease, trust) = self.client.hand_over(&guard.leases()[0].lease_id, request).await?;
        guard.stop_renewing();
        Ok((successor, self.client.keep(vec![lease], trust, None).await?))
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
