//! A client that polls for a lock, works, and releases the lock, with the requests of a [`Recipe`].

use super::connection::{Connection, SendError};
use super::oracle::Work;
use super::recipes::Recipe;
use super::wire::{Request, Response};
use super::writers::{Register, read_version, write_version};
use super::{UserEnv, sleep_ms};
use crate::random::Random;

/// The range of the time between two polls, and of the work under the lock.
const POLL_MS: (u64, u64) = (100, 500);
const WORK_MS: (u64, u64) = (50, 1_500);

/// Probability, per mille, that a holder dies, so that an operator releases its lock by name.
const DEATH_PER_MILLE: u64 = 400;

pub(super) struct Poller {
    recipe: Recipe,
    /// The start of the ids of its holders.
    name: String,
    holders: u64,
    connection: Connection,
    env: UserEnv,
    random: Random,
}

impl Poller {
    pub(super) fn new(recipe: Recipe, number: u64, connection: Connection, random: Random) -> Self {
        let name = format!("poller-{number}-");
        Self { recipe, name, holders: 0, env: connection.env.clone(), connection, random }
    }

    pub(super) async fn run(mut self) {
        self.connection.set_token(self.env.wait_for_token().await);
        while !self.env.is_stopping() {
            self.poll().await;
            sleep_ms(self.random.within(POLL_MS.0, POLL_MS.1)).await;
        }
    }

    async fn poll(&mut self) {
        self.holders += 1;
        let id = format!("{}{}", self.name, self.holders);
        let sent_at = self.env.now.ms();
        let response = match self.connection.send(&self.recipe.acquire(&id)).await {
            Ok(response) if !response.is_unknown() => response,
            Err(SendError::NotSent) => return,
            Ok(_) | Err(SendError::Unknown) => {
                if self.recipe.ttl_ms().is_none() {
                    self.env.oracle().allow_leftover(self.recipe.lock());
                }
                return;
            }
        };

        let Some(handle) = self.recipe.handle_in(&response, &id) else {
            return self.release_orphan(response).await;
        };
        self.work(&id, sent_at).await;
        self.release(&handle).await;
    }

    /// Works for a while, but not beyond the local lease deadline.
    async fn work(&mut self, id: &str, sent_at: u64) {
        let mut work_ms = self.random.within(WORK_MS.0, WORK_MS.1);
        if let Some(ttl_ms) = self.recipe.ttl_ms() {
            // The nodes agree on the wall-clock time only within a second.
            let deadline = sent_at + ttl_ms - 1_500;
            let Some(left_ms) = deadline.checked_sub(self.env.now.ms()) else { return };
            work_ms = work_ms.min(left_ms);
        }

        let _work = Work::start(&self.env.oracle, &self.recipe.lock(), id, sent_at);
        if self.recipe == Recipe::Terraform {
            self.apply(id).await;
        } else {
            sleep_ms(work_ms).await;
        }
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

    async fn release(&mut self, handle: &str) {
        let by_name = self.recipe.release_by_name();
        match (self.recipe.release_by_handle(handle), by_name) {
            (Some(_), Some(by_name)) if self.random.per_mille(DEATH_PER_MILLE) => {
                self.release_by_name(&by_name).await;
            }
            (Some(by_handle), _) => {
                self.connection.send_until(&by_handle, Response::is_decided).await;
            }
            (None, by_name) => self.release_by_name(&by_name.expect("a release")).await,
        }
    }

    /// Sends a release until it has a definite response, and tells the oracle about each copy.
    async fn release_by_name(&mut self, request: &Request) {
        loop {
            let mut copy = None;
            let record = |delivery| {
                copy = Some(self.env.oracle().record_copy(&self.recipe.lock(), None, delivery));
            };
            if let Ok(response) = self.connection.send_observed(request, record).await {
                self.env.oracle().record_answer(copy.expect("it was sent"));
                if response.is_decided() {
                    return;
                }
            }
            Connection::back_off().await;
        }
    }

    /// Frees a lock without a TTL that an earlier acquire of this client has got without its
    /// knowledge, as an operator would.
    async fn release_orphan(&mut self, mut rejection: Response) {
        if !self.env.oracle().allows_leftover(&self.recipe.lock()) {
            return;
        }
        if let Some(inspect) = self.recipe.inspect() {
            let Ok(holder) = self.connection.send(&inspect).await else { return };
            rejection = holder;
        }
        if !rejection.body.contains(&self.name) {
            return;
        }

        self.env.coverage.reach("a lock left behind by an unknown outcome");
        match self.recipe.release_by_name() {
            Some(request) => self.release_by_name(&request).await,
            None => self.release(&rejection.text("/existingLock/id")).await,
        }
    }
}
