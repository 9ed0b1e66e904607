//! A client that polls for a lock, works, and releases the lock, with the requests of a [`Recipe`].

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::connection::{Connection, SendError};
use super::oracle::{Mode, Work};
use super::recipes::Recipe;
use super::wire::{Request, Response};
use super::writers::{Register, read_version, write_version};
use super::{UserEnv, sleep_ms};
use crate::random::Random;

/// The range of the time between two polls, and of the work under the lock.
const POLL_MS: (u64, u64) = (100, 500);
const WORK_MS: (u64, u64) = (50, 1_500);

/// Some steps of work are long, so that two of them outlast a TTL. Those are followed by a renewal
/// and another step, as are some of the others.
const LONG_WORK_MS: u64 = 5_000;
const LONG_WORK_PER_MILLE: u64 = 50;
const RENEWAL_PER_MILLE: u64 = 250;

/// The nodes agree on the wall-clock time, which some recipes use, only within a second.
const DEADLINE_MARGIN_MS: u64 = 1_500;

/// Probability, per mille, that a holder dies, so that an operator releases its lock by name.
const DEATH_PER_MILLE: u64 = 400;

/// Probability, per mille, that a user interrupts an acquire that has no TTL, and the range of the
/// time after which that happens.
const INTERRUPTION_PER_MILLE: u64 = 30;
const INTERRUPTION_MS: (u64, u64) = (1, 20);

/// Probability, per mille, that Spring's failed release is not sent again.
const GIVE_UP_PER_MILLE: u64 = 500;

/// Probability, per mille, that a poller checks that its release has had an effect.
const READ_BACK_PER_MILLE: u64 = 300;

pub(super) struct Poller {
    recipe: Recipe,
    /// The start of the ids of its holders.
    name: String,
    holders: u64,
    /// Whether a copy of the latest acquire has had an unknown outcome, and can still take effect.
    has_late_acquire: bool,
    connection: Connection,
    env: UserEnv,
    random: Random,
}

impl Poller {
    pub(super) fn new(recipe: Recipe, number: u64, connection: Connection, random: Random) -> Self {
        let name = format!("poller-{number}-");
        let env = connection.env.clone();
        Self { recipe, name, holders: 0, has_late_acquire: false, connection, env, random }
    }

    pub(super) async fn run(mut self) {
        self.connection.set_token(self.env.wait_for_token().await);
        while !self.env.is_stopping() {
            self.poll().await;
            sleep_ms(self.random.within(POLL_MS.0, POLL_MS.1)).await;
        }
    }

    async fn poll(&mut self) {
        let reuses_id = self.recipe == Recipe::Spring;
        if !reuses_id {
            self.holders += 1;
        }
        let id = format!("{}{}.", self.name, self.holders);
        let sent_at = self.env.now.ms();
        let Some(response) = self.acquire(&id).await else { return };
        let Some(handle) = self.recipe.handle_in(&response, &id) else {
            return self.release_orphan(&response).await;
        };

        self.env.coverage.reach(self.recipe.grant_situation());
        if self.has_late_acquire {
            self.env.coverage.reach("a grant to a resent acquire");
        }
        self.work(&id, &handle, sent_at).await;
        let is_released = self.release(&handle).await;
        // A late copy of any acquire with this id can take the lock again.
        let may_be_acquired_again = self.has_late_acquire || reuses_id;
        if is_released && !may_be_acquired_again && self.random.per_mille(READ_BACK_PER_MILLE) {
            self.check_release(&id, &handle).await;
        }
    }

    /// Sends an acquire as often as the library would, and returns its definite response.
    async fn acquire(&mut self, id: &str) -> Option<Response> {
        let request = self.recipe.acquire(id);
        self.has_late_acquire = false;
        for attempt in 0..self.recipe.acquire_attempts() {
            if attempt > 0 {
                Connection::back_off().await;
            }
            let is_unknown = match self.send_interruptibly(&request).await {
                Ok(response) if response.is_decided() => return Some(response),
                Ok(response) => response.is_unknown(),
                Err(error) => error == SendError::Unknown,
            };
            self.has_late_acquire |= is_unknown;
            if is_unknown && self.recipe.ttl_ms().is_none() {
                self.env.oracle().allow_leftover(self.recipe.lock(), id);
            }
        }
        None
    }

    async fn send_interruptibly(&mut self, request: &Request) -> Result<Response, SendError> {
        let sending = self.connection.send(request);
        if self.recipe.ttl_ms().is_some() || !self.random.per_mille(INTERRUPTION_PER_MILLE) {
            return sending.await;
        }
        let delay = Duration::from_millis(self.random.within(INTERRUPTION_MS.0, INTERRUPTION_MS.1));
        timeout(delay, sending).await.unwrap_or(Err(SendError::Unknown))
    }

    async fn work(&mut self, id: &str, handle: &str, sent_at: u64) {
        if self.time_left(sent_at).is_zero() {
            return;
        }
        let _work =
            Work::start(&self.env.oracle, &self.recipe.lock(), id, Mode::Exclusive, sent_at);
        if self.recipe == Recipe::Terraform {
            return self.apply(id).await;
        }

        let mut renewed_at = sent_at;
        loop {
            let is_long = self.random.per_mille(LONG_WORK_PER_MILLE);
            let work_ms =
                if is_long { LONG_WORK_MS } else { self.random.within(WORK_MS.0, WORK_MS.1) };
            sleep(self.time_left(renewed_at).min(Duration::from_millis(work_ms))).await;

            let continues = is_long || self.random.per_mille(RENEWAL_PER_MILLE);
            let Some(renewal) = self.recipe.renew(handle).filter(|_| continues) else { return };
            let renewal_sent_at = self.env.now.ms();
            let _in_flight = self.env.coverage.renewing();
            match timeout(self.time_left(renewed_at), self.connection.send(&renewal)).await {
                Ok(Ok(response)) if self.recipe.is_renewed(&response) => {
                    renewed_at = renewal_sent_at;
                }
                Ok(Ok(response)) if self.recipe.is_lost(&response) => {
                    let why =
                        format!("early loss: {id} lost {} within its TTL", self.recipe.lock());
                    return self.env.oracle().report(why);
                }
                _ => return,
            }
            self.env.coverage.reach("a renewal by a client with one address");
        }
    }

    /// Returns the time until the local deadline of a lease that was requested or renewed at
    /// `sent_at`.
    fn time_left(&self, sent_at: u64) -> Duration {
        let Some(ttl_ms) = self.recipe.ttl_ms() else { return Duration::MAX };
        let deadline = sent_at + ttl_ms - DEADLINE_MARGIN_MS;
        Duration::from_millis(deadline.saturating_sub(self.env.now.ms()))
    }

    /// Reads the state of Terraform, and writes newer ones under the lock.
    async fn apply(&mut self, lock_id: &str) {
        let register = Register::LockedState;
        let mut serial = read_version(&mut self.connection, register).await;
        for _ in 0..self.random.within(1, 4) {
            sleep_ms(self.random.within(WORK_MS.0, WORK_MS.1 / 2)).await;
            serial += 1;
            if !write_version(&mut self.connection, register, serial, lock_id).await {
                return;
            }
        }
    }

    /// Releases the lock, and returns whether a node has confirmed that the holder no longer has it.
    async fn release(&mut self, handle: &str) -> bool {
        let by_name = self.recipe.release_by_name(handle);
        match (self.recipe.release_by_handle(handle), by_name) {
            // lockgate sends its release only once, and reports a failure with the status 200.
            (Some(by_handle), _) if self.recipe == Recipe::Lockgate => {
                let Ok(response) = self.connection.send(&by_handle).await else { return false };
                return response.json("/err") == "" || self.recipe.is_lost(&response);
            }
            (Some(_), Some(by_name)) if self.random.per_mille(DEATH_PER_MILLE) => {
                self.release_by_name(&by_name).await;
            }
            (Some(by_handle), _) => {
                self.connection.send_until(&by_handle, Response::is_decided).await;
            }
            (None, by_name) => self.release_by_name(&by_name.expect("a release by name")).await,
        }
        true
    }

    /// Checks that a holder whose release is confirmed no longer has the lock.
    async fn check_release(&mut self, id: &str, handle: &str) {
        let inspect = self.recipe.inspect(handle);
        let response = self.connection.send_until(&inspect, Response::is_success).await;
        self.env.coverage.reach("a release read back");
        if self.recipe.shows_holder(&response, id) {
            let why = format!("leftover: {id} holds {} after its release", self.recipe.lock());
            self.env.oracle().report(why);
        }
    }

    /// Sends a release until it has a definite response or the library gives up, and tells the
    /// oracle about each copy.
    async fn release_by_name(&mut self, request: &Request) {
        loop {
            let mut copy = None;
            let record = |delivery| {
                copy = Some(self.env.oracle().record_copy(&self.recipe.lock(), None, delivery));
            };
            if let Ok(response) = self.connection.send_by_name(request, record).await {
                self.env.oracle().record_answer(copy.expect("the request was sent"));
                if response.is_decided() {
                    return;
                }
            }
            if self.recipe == Recipe::Spring && self.random.per_mille(GIVE_UP_PER_MILLE) {
                return;
            }
            Connection::back_off().await;
        }
    }

    /// Frees a lock without a TTL that an earlier acquire of this client has got without its
    /// knowledge, as an operator would.
    async fn release_orphan(&mut self, rejection: &Response) {
        if !self.env.oracle().allows_leftover(&self.recipe.lock()) {
            return;
        }
        // Only huey's rejection does not show the holder.
        let is_own = if self.recipe == Recipe::Huey {
            let holder = self.connection.send(&self.recipe.inspect("")).await;
            holder.is_ok_and(|holder| self.recipe.shows_holder(&holder, &self.name))
        } else {
            rejection.body.contains(&self.name)
        };
        if !is_own {
            return;
        }

        self.env.coverage.reach("a lock left behind by an unknown outcome");
        if let Some(request) = self.recipe.release_by_name("") {
            self.release_by_name(&request).await;
        } else {
            self.release(&rejection.text("/existingLock/id")).await;
        }
    }
}
