//! Under [ordinary conditions](crate::faults::ordinary), any error is needless, and so is a slow path
//! (reported as `needless`). In other runs, these checks accept everything.

use std::fmt::Display;

use oarlock_core::outcome::EndReason;

use super::UserOracle;
use super::holds::HoldId;
use crate::faults::ordinary::{Conditions, DEADLINE_MS, SETTLED_AT_MS};
use crate::trace::lock;
use crate::users::recipes::{
    is_lockgate_failure, is_successful_compare_script, may_wait_for_latch,
};
use crate::users::wire::{Request, Response};

/// The most reads and commits in a row that any request needs. Terraform's write has that many.
const STEPS_MAX: u64 = 4;

impl UserOracle {
    /// Returns the conditions, if a request that was sent at this time has met no others.
    pub(super) fn ordinary_since(&self, sent_at: u64) -> Option<Conditions> {
        self.ordinary.filter(|_| sent_at >= SETTLED_AT_MS)
    }

    /// Checks the failure of a request or a lock that a client has relied on since `sent_at`.
    pub(crate) fn check_error(&self, sent_at: u64, error: &dyn Display) {
        if let Some(conditions) = self.ordinary_since(sent_at) {
            self.report(format!("needless: since {sent_at} ms, with {conditions:?}: {error}"));
        }
    }

    /// Checks the response of `node` to a request that was sent at `sent_at`.
    pub(crate) fn check_response(
        &mut self,
        request: &Request,
        response: &Response,
        node: u64,
        sent_at: u64,
    ) {
        let is_at_leader = lock(&self.run_oracle).leader == Some(node);
        let is_redis_write = matches!(request, Request::Redis(_)) && !request.is_read();
        let is_forwarded_write = is_redis_write && !is_at_leader && !request.may_block();
        let has_missed_deadline = !response.is_decided() && self.now.ms() >= sent_at + DEADLINE_MS;
        if is_forwarded_write && has_missed_deadline && self.excuse_late_write(sent_at) {
            return;
        }
        if !response.is_decided() || is_lockgate_failure(request, response) {
            self.check_error(sent_at, &format_args!("{request:?} got {response:?}"));
        }
        // A blocking command waits for other clients.
        if request.may_block() {
            return;
        }

        let shown = format_args!("{request:?}");
        let is_one_step = request.is_plain() || is_successful_compare_script(request, response);
        if !is_one_step || may_wait_for_latch(request) {
            self.check_duration(sent_at, STEPS_MAX.max(request.commands()), &shown);
            return;
        }

        let limit_ms = |conditions: Conditions| {
            let at_follower_ms = if request.is_plain_read() {
                conditions.step_ms_max()
            } else {
                conditions.write_ms_max()
            };
            if is_at_leader { at_follower_ms - conditions.forwarding_ms() } else { at_follower_ms }
        };
        self.check_time_limit(sent_at, limit_ms, &shown);
    }

    /// Whether a forwarded Redis write may miss its deadline. With jitter, each attempt is late by
    /// chance, so no deadline is enough for every write. That is rare, and a run may have only one.
    fn excuse_late_write(&mut self, sent_at: u64) -> bool {
        let has_jitter = self.ordinary_since(sent_at).is_some_and(Conditions::has_jitter);
        let is_excused = has_jitter && !self.has_late_write;
        self.has_late_write |= is_excused;
        is_excused
    }

    /// Checks the time of a request that needs this many reads or commits in a row.
    pub(crate) fn check_duration(&self, sent_at: u64, steps: u64, request: &dyn Display) {
        self.check_time_limit(sent_at, |conditions| steps * conditions.step_ms_max(), request);
    }

    /// If the conditions are unsteady, the leader rejects any number of attempts as late, and only the
    /// deadline applies.
    fn check_time_limit(
        &self,
        sent_at: u64,
        limit_ms: impl Fn(Conditions) -> u64,
        request: &dyn Display,
    ) {
        let Some(conditions) = self.ordinary_since(sent_at).filter(|it| it.is_steady()) else {
            return;
        };
        self.coverage.reach("a request timed under ordinary conditions");
        let (took_ms, limit_ms) = (self.now.ms() - sent_at, limit_ms(conditions));
        if took_ms > limit_ms {
            let error = format_args!("{request} took {took_ms} ms, and not at most {limit_ms}");
            self.check_error(sent_at, &error);
        }
    }

    /// Whether a follower may not have applied the start of a hold at this time.
    pub(crate) fn may_be_unapplied(&self, id: HoldId, at: u64, conditions: Conditions) -> bool {
        at < self.holds[id].started_at + conditions.step_ms_max()
    }

    /// Checks that a release has had its effect, although its client has not waited for the reply.
    pub(crate) fn check_unread_release(&self, id: HoldId, sent_at: u64, conditions: Conditions) {
        let hold = &self.holds[id];
        let has_ended = match hold.end {
            // The TTL may have expired before the release could arrive.
            Some((_, EndReason::Expired)) => hold.valid_until <= sent_at + conditions.step_ms_max(),
            Some(_) => true,
            None => false,
        };
        if !has_ended {
            self.check_error(sent_at, &format_args!("its release has left {hold:?}"));
        }
    }
}
