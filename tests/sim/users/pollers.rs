//! A client that polls for a lock, works, and releases the lock, with the requests of a [`Recipe`].

use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::connection::{Connection, SendError};
use super::crowd::BUSY_KEY;
use super::oracle::{HoldId, Work};
use super::recipes::Recipe;
use super::wire::{Request, Response};
use super::writers::{Register, read_version, write_stale_state, write_version};
use super::{UserEnv, sleep_ms};
use crate::faults::ordinary::Conditions;
use crate::invariants::local_validity_ms;
use crate::random::Random;

/// The range of the time between two polls, and of the work under the lock.
const POLL_MS: (u64, u64) = (100, 500);
const WORK_MS: (u64, u64) = (50, 1_500);

/// A hasty poller needs at most this fraction of those times. Often it does not pause at all, so that
/// its next request can reach a node that has not applied the previous one.
const HASTE_FACTOR: u64 = 8;

/// Some steps of work are long, so that two of them outlast a TTL. Those are followed by a renewal
/// and another step, as are some of the others.
const LONG_WORK_PER_MILLE: u64 = 80;
const RENEWAL_PER_MILLE: u64 = 250;

/// The nodes agree on the wall-clock time, which Symfony uses, only within a second.
const WALL_CLOCK_MARGIN_MS: u64 = 1_500;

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

/// Probability, per mille, that a holder is paused until its TTL has expired, and then continues.
const PAUSE_PER_MILLE: u64 = 60;

/// Probability, per mille, that a holder uses its handle again after its release, and the range of
/// the time until then, in which another client can get the lock.
const STALE_USE_PER_MILLE: u64 = 200;
const STALE_USE_MS: (u64, u64) = (0, 800);

/// Probability, per mille, that a holder exits without reading the reply to its release, and that
/// its kernel then resets the connection.
const EXIT_PER_MILLE: u64 = 150;
const EXIT_RESET_PER_MILLE: u64 = 500;

/// The id of a holder has this prefix, and ends with a period.
const ID_PREFIX: &str = "poller-";

/// Returns the first id of a holder in a text.
pub(super) fn poller_id_in(text: &str) -> Option<&str> {
    text[text.find(ID_PREFIX)?..].split_inclusive('.').next()
}

pub(super) struct Poller {
    recipe: Recipe,
    /// The start of the ids of its holders.
    name: String,
    holders: u64,
    is_hasty: bool,
    /// Whether a copy of the latest acquire has had an unknown outcome, and can still take effect.
    has_late_acquire: bool,
    connection: Connection,
    env: UserEnv,
    random: Random,
}

impl Poller {
    pub(super) fn new(
        recipe: Recipe,
        number: u64,
        is_hasty: bool,
        connection: Connection,
        random: Random,
    ) -> Self {
        let name = format!("{ID_PREFIX}{number}-");
        let env = connection.env.clone();
        Self {
            recipe,
            name,
            holders: 0,
            is_hasty,
            has_late_acquire: false,
            connection,
            env,
            random,
        }
    }

    pub(super) async fn run(mut self) {
        self.connection.set_token(self.env.wait_for_token().await);
        while !self.env.is_stopping() {
            self.poll().await;
            sleep_ms(self.draw_ms(POLL_MS)).await;
        }
    }

    fn draw_ms(&mut self, (shortest_ms, longest_ms): (u64, u64)) -> u64 {
        if !self.is_hasty {
            return self.random.within(shortest_ms, longest_ms);
        }
        let longest_ms = *self.random.pick(&[1, longest_ms / HASTE_FACTOR]);
        self.random.within(0, longest_ms)
    }

    async fn poll(&mut self) {
        let reuses_id = self.recipe == Recipe::Spring;
        if !reuses_id {
            self.holders += 1;
        }
        let id = format!("{}{}.", self.name, self.holders);
        let sent_at = self.env.now.ms();
        let response = self.acquire(&id).await;
        let handle = response.as_ref().and_then(|response| self.recipe.handle_in(response, &id));
        let lock = self.recipe.lock();
        // After a lost response, the gateway can find that the grant has already ended.
        let has_ended = response.as_ref().is_some_and(|response| response.status == 410);
        if handle.is_none() && !self.has_late_acquire && !reuses_id && !has_ended {
            self.env.oracle().record_rejection(&lock, &id);
        }
        let Some(response) = response else { return };
        let Some(handle) = handle else {
            if self.recipe.is_held(&response) {
                self.env.oracle().check_held(&lock, sent_at);
            }
            if self.recipe == Recipe::Terraform && response.body.contains(&id) {
                self.env
                    .oracle()
                    .report(format!("refusals: the retry of {id} is blocked by its own lock"));
            }
            return self.release_orphan(&response).await;
        };

        let is_own = |hold: &_| self.recipe.is_hold_of(hold, &id, &handle, &response);
        let Some(hold) = self.env.oracle().accept_grant(&id, &lock, sent_at, is_own) else {
            return;
        };
        self.env.coverage.reach(self.recipe.grant_situation());
        if self.has_late_acquire {
            self.env.coverage.reach("a grant to a resent acquire");
        }
        self.work(hold, &id, &handle, sent_at).await;
        if let Some(ttl_ms) = self.recipe.ttl_ms()
            && !self.is_hasty
            && self.random.per_mille(PAUSE_PER_MILLE)
        {
            self.env.coverage.reach("a poller paused beyond its TTL");
            sleep_ms(ttl_ms + self.random.within(0, STALE_USE_MS.1)).await;
            self.renew_stale(hold, &handle).await;
        }
        if self.random.per_mille(EXIT_PER_MILLE) && self.may_exit() {
            return self.release_and_exit(hold, &handle).await;
        }
        if !self.release(Some(hold), &handle).await {
            return;
        }

        self.env.oracle().check_released(hold);
        // A late copy of any acquire with this id can take the lock again.
        let may_be_acquired_again = self.has_late_acquire || reuses_id;
        if may_be_acquired_again {
            return;
        }
        if self.random.per_mille(READ_BACK_PER_MILLE) {
            self.check_release(&id, &handle).await;
        }
        if self.random.per_mille(STALE_USE_PER_MILLE) {
            sleep_ms(self.random.within(STALE_USE_MS.0, STALE_USE_MS.1)).await;
            self.use_stale_handle(hold, &handle).await;
        }
    }

    /// Renews a lock that the holder may have lost. If that succeeds, the log has to justify it.
    async fn renew_stale(&mut self, hold: HoldId, handle: &str) {
        // A late copy of the acquire can start another hold with this handle.
        let Some(renewal) = self.recipe.renew(handle).filter(|_| !self.has_late_acquire) else {
            return;
        };
        let sent_at = self.env.now.ms();
        let Ok(response) = self.connection.send(&renewal).await else { return };
        if self.recipe.is_renewed(&response) {
            self.env.oracle().believe(hold, self.deadline(sent_at));
        } else if self.recipe.is_lost(&response) {
            self.env.oracle().check_not_held(hold, sent_at);
        }
    }

    /// Sends the requests of a holder that does not know that its lock has ended. None of them may
    /// succeed, or harm the next holder.
    async fn use_stale_handle(&mut self, hold: HoldId, handle: &str) {
        self.env.coverage.reach("a handle used after its release");
        self.renew_stale(hold, handle).await;
        if self.recipe == Recipe::Terraform {
            write_stale_state(&mut self.connection, handle).await;
        }
        if let Some(release) = self.recipe.release_by_handle(handle) {
            let _any_result = self.connection.send(&release).await;
        }
    }

    /// Whether the holder may exit without a reply. With faults, its release may then be lost, so
    /// the lock needs a TTL. Under ordinary conditions, that happens only in a stall.
    fn may_exit(&self) -> bool {
        match self.env.ordinary {
            Some(conditions) => !conditions.may_meet_stall(self.env.now.ms()),
            None => self.recipe.ttl_ms().is_some(),
        }
    }

    async fn release_and_exit(&mut self, hold: HoldId, handle: &str) {
        let by_handle = self.recipe.release_by_handle(handle);
        let is_by_name = by_handle.is_none();
        let request = by_handle.or(self.recipe.release_by_name(handle));
        let request = request.expect("each recipe has a release");
        // A reset stops a release that needs a read or a second attempt.
        let survives_reset = |conditions: Conditions| {
            conditions.is_steady()
                && (self.recipe == Recipe::Spring || !self.recipe.reads_before_writing())
        };
        let resets = self.random.per_mille(EXIT_RESET_PER_MILLE)
            && self.env.ordinary.is_none_or(survives_reset);

        self.env.oracle().start_release(hold, is_by_name);
        let Some(delivery) = self.connection.send_and_exit(&request, resets).await else { return };
        self.env.coverage.reach("a release whose reply nobody read");
        if is_by_name {
            self.env.oracle().record_copy(&self.recipe.lock(), None, delivery);
        }

        let sent_at = self.env.now.ms();
        let Some(conditions) = self.env.ordinary else { return };
        sleep_ms(2 * conditions.step_ms_max()).await;

        // Connecting may have taken until a stall, which can stop the release. After a reset, a
        // release by value ends only a grant that its node has already applied.
        let may_precede_grant = resets
            && self.recipe == Recipe::Spring
            && self.env.oracle().may_be_unapplied(hold, sent_at, conditions);
        if conditions.may_meet_stall(sent_at) || may_precede_grant {
            self.env.oracle().allow_leftover(self.recipe.lock(), &self.name);
        } else {
            self.env.oracle().check_unread_release(hold, sent_at, conditions);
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
        let is_held = self.env.oracle().is_held(&self.recipe.lock());
        let sending = async {
            if is_held {
                self.connection.send_in_vain(request).await
            } else {
                self.connection.send(request).await
            }
        };
        let is_patient = self.recipe.ttl_ms().is_some() || self.env.ordinary.is_some();
        if is_patient || !self.random.per_mille(INTERRUPTION_PER_MILLE) {
            return sending.await;
        }
        let delay = Duration::from_millis(self.random.within(INTERRUPTION_MS.0, INTERRUPTION_MS.1));
        timeout(delay, sending).await.unwrap_or(Err(SendError::Unknown))
    }

    async fn work(&mut self, hold: HoldId, id: &str, handle: &str, sent_at: u64) {
        self.env.oracle().believe(hold, self.deadline(sent_at));
        if self.time_left(sent_at).is_zero() {
            return;
        }
        let mut work = Some(Work::start(&self.env.oracle, hold));
        if self.recipe == Recipe::Terraform {
            return self.apply(id).await;
        }

        let mut renewed_at = sent_at;
        loop {
            let is_long = !self.is_hasty && self.random.per_mille(LONG_WORK_PER_MILLE);
            let long_ms = self.recipe.ttl_ms().filter(|_| is_long).map(|ttl_ms| ttl_ms * 5 / 8);
            let work_ms = long_ms.unwrap_or_else(|| self.draw_ms(WORK_MS));
            sleep(self.time_left(renewed_at).min(Duration::from_millis(work_ms))).await;

            let continues = is_long || self.random.per_mille(RENEWAL_PER_MILLE);
            let Some(renewal) = self.recipe.renew(handle).filter(|_| continues) else { return };
            let renewal_sent_at = self.env.now.ms();
            let _in_flight = self.env.coverage.renewing();
            // The work ends at the local deadline, but the library still waits for its response.
            let result = {
                let time_left = self.time_left(renewed_at);
                let mut sending = pin!(self.connection.send(&renewal));
                if let Ok(result) = timeout(time_left, sending.as_mut()).await {
                    result
                } else {
                    work = None;
                    sending.await
                }
            };
            match result {
                Ok(response) if self.recipe.is_renewed(&response) && work.is_some() => {
                    renewed_at = renewal_sent_at;
                    self.env.oracle().believe(hold, self.deadline(renewed_at));
                }
                Ok(response) if self.recipe.is_lost(&response) => {
                    return self.env.oracle().check_not_held(hold, renewal_sent_at);
                }
                _ => return,
            }
            self.env.coverage.reach("a renewal by a client with one address");
        }
    }

    /// Returns the local deadline of a lease that was requested or renewed at `sent_at`.
    fn deadline(&self, sent_at: u64) -> u64 {
        match self.recipe.ttl_ms() {
            None => u64::MAX,
            Some(ttl_ms) if self.recipe == Recipe::Symfony => {
                sent_at + ttl_ms - WALL_CLOCK_MARGIN_MS
            }
            Some(ttl_ms) => sent_at + local_validity_ms(ttl_ms),
        }
    }

    fn time_left(&self, sent_at: u64) -> Duration {
        Duration::from_millis(self.deadline(sent_at).saturating_sub(self.env.now.ms()))
    }

    /// Reads the state of Terraform, and writes newer ones under the lock.
    async fn apply(&mut self, lock_id: &str) {
        let register = Register::LockedState;
        let mut serial = read_version(&mut self.connection, register).await;
        for _ in 0..self.random.within(1, 4) {
            sleep_ms(self.draw_ms(WORK_MS) / 2).await;
            serial += 1;
            if !write_version(&mut self.connection, register, serial, lock_id).await {
                return;
            }
        }
    }

    /// Releases the lock, and returns whether a node has confirmed that the holder no longer has it.
    /// An orphan has no `hold`, because no client has relied on it.
    async fn release(&mut self, hold: Option<HoldId>, handle: &str) -> bool {
        let by_handle = self.recipe.release_by_handle(handle);
        let by_name = self.recipe.release_by_name(handle);
        let by_name =
            by_name.filter(|_| by_handle.is_none() || self.random.per_mille(DEATH_PER_MILLE));
        if let Some(hold) = hold {
            self.env.oracle().start_release(hold, by_name.is_some());
        }
        if let Some(by_name) = by_name {
            return self.release_by_name(&by_name).await;
        }

        let by_handle = by_handle.expect("each recipe has a release");
        // Once a copy may have been applied, a response says nothing about the end of the hold.
        let mut unreleased = hold;
        loop {
            let sent_at = self.env.now.ms();
            let response = self.connection.send(&by_handle).await.ok();
            match (unreleased, &response) {
                (Some(hold), Some(response)) if self.recipe.is_lost(response) => {
                    self.env.oracle().check_not_held(hold, sent_at);
                }
                (Some(hold), Some(response)) if response.is_not_applied() => {
                    self.env.oracle().check_not_released(hold);
                }
                _ => unreleased = None,
            }

            if self.recipe == Recipe::Lockgate {
                // lockgate sends its release only once, and reports a failure with the status 200.
                return response
                    .is_some_and(|it| it.json("/err") == "" || self.recipe.is_lost(&it));
            }
            if response.is_some_and(|response| response.is_decided()) {
                return true;
            }
            Connection::back_off().await;
        }
    }

    /// Checks that a read no longer shows a holder whose release is confirmed.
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
    /// oracle about each copy. Returns whether it has a definite response.
    async fn release_by_name(&mut self, request: &Request) -> bool {
        // The first copy is part of a pipeline that queues behind the crowd. Its retry does not.
        let mut pipeline = self.env.has_crowd.then(|| request.behind(&["EXPIRE", BUSY_KEY, "600"]));
        loop {
            let mut copy = None;
            let record = |delivery| {
                copy = Some(self.env.oracle().record_copy(&self.recipe.lock(), None, delivery));
            };
            let attempt = pipeline.take().unwrap_or_else(|| request.clone());
            if let Ok(response) = self.connection.send_by_name(&attempt, record).await {
                let copy = copy.expect("the request was sent");
                if response.is_decided() {
                    self.env.oracle().record_answer(copy);
                    return true;
                }
                self.env.oracle().record_failure(copy, &response);
            }
            if self.recipe == Recipe::Spring && self.random.per_mille(GIVE_UP_PER_MILLE) {
                return false;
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
            self.release(None, &rejection.text("/existingLock/id")).await;
        }
    }
}
