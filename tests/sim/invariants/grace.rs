//! The grace period: a waiter without a connection keeps its queue position for exactly that long.
//!
//! The period is shortened to 3 s only if the client has closed its connection, so a waiter has its
//! whole period in a failover. A grant does not restart the period. Without a
//! fault, a waiter whose client stays connected is never detached. After a fault, it is
//! attached again.
//!
//! This tracks the requests for one lock with a TTL and without a named holder. Other leases can
//! share a grant, and then end without an event.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{Acquire, LeaseLifetime, Operation};
use oarlock_core::event::EventKind;
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{EndReason, Grant, LeaseEnd, Outcome};
use oarlock_core::time::LeaseTime;

use super::{ClientResponse, Entry, Invariant, LABEL_KEY, Observation, noted_in};
use crate::fault_coverage::FaultCoverage;

/// The longest grace period after a closed connection.
const AFTER_CLOSE_MS: u64 = 3_000;

/// The time after a fault in which a delayed attempt of a request can still arrive.
const SETTLE_MS: u64 = 2_000;

/// The time after a fault in which the gateway of a waiter reaches the leader again.
const ATTACH_MS: u64 = 1_500;

/// One `Advance` ends a limited number of leases. An entry with this many events may have reached
/// that limit.
const BUSY_EVENT_COUNT: usize = 32;

/// A request that waits, or whose client has not received its grant.
#[derive(Debug)]
struct Waiter {
    /// `None` for the requests of `users`, which do not report when they close a connection.
    label: Option<String>,
    queued_at_ms: u64,
    grace_ms: u64,
    /// Set while the waiter is detached.
    grace_until: Option<LeaseTime>,
    is_in_failover: bool,
    /// The time of the first entry that left it detached.
    detached_at_ms: Option<u64>,
}

impl Waiter {
    /// Starts the grace period, unless it is running.
    fn detach(&mut self, now: LeaseTime, grace_ms_max: u64) {
        self.grace_until.get_or_insert(now.plus_ms(self.grace_ms.min(grace_ms_max)));
    }
}

#[derive(Default)]
pub(super) struct Grace {
    coverage: FaultCoverage,
    /// The lease clock, which never moves backwards.
    now: LeaseTime,
    waiters: BTreeMap<LeaseId, Waiter>,
    /// The labels of the requests whose client has closed a connection.
    closed: BTreeSet<String>,
    /// The labels of the requests of which a connection has ended in any way.
    disconnected: BTreeSet<String>,
}

impl Grace {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, ..Self::default() }
    }

    fn on_operation(
        &mut self,
        entry: &Entry<'_>,
        now: LeaseTime,
        operation: &Operation,
        outcome: &Outcome,
    ) -> Result<(), String> {
        match (operation, outcome) {
            // A retry with another lease id does not attach the waiter.
            (Operation::Acquire(acquire), Outcome::Queued(queued))
                if !queued.is_list() && acquire.claims()[0].lease_id == queued[0].lease_id =>
            {
                self.queued(queued[0].lease_id, acquire, entry.at_ms);
            }
            (Operation::Attach { lease_id }, Outcome::Queued(queued)) if !queued.is_list() => {
                self.attached(*lease_id);
            }
            (Operation::Detach { lease_id }, _) => {
                self.detached(*lease_id, now, entry.calm_since)?;
            }
            (Operation::DetachClosed { lease_id }, _) => self.detached_as_closed(*lease_id, now)?,
            (Operation::DetachAll, _) => {
                for waiter in self.waiters.values_mut() {
                    waiter.is_in_failover = true;
                    waiter.detach(now, u64::MAX);
                }
            }
            (_, Outcome::Granted(grants)) => drop(self.waiters.remove(&grants[0].lease_id)),
            _ => {}
        }
        Ok(())
    }

    fn queued(&mut self, lease_id: LeaseId, acquire: &Acquire, at_ms: u64) {
        if acquire.holder().is_some() || !matches!(acquire.lifetime, LeaseLifetime::Ttl(_)) {
            return;
        }
        self.waiters.entry(lease_id).or_insert_with(|| Waiter {
            label: noted_in(&acquire.metadata, LABEL_KEY).map(str::to_owned),
            queued_at_ms: at_ms,
            grace_ms: acquire.grace.ms(),
            grace_until: None,
            is_in_failover: false,
            detached_at_ms: None,
        });
        self.attached(lease_id);
    }

    fn attached(&mut self, lease_id: LeaseId) {
        let Some(waiter) = self.waiters.get_mut(&lease_id) else { return };
        (waiter.grace_until, waiter.detached_at_ms) = (None, None);
        if std::mem::take(&mut waiter.is_in_failover) {
            self.coverage.reach("a waiter that kept its position in a failover");
        }
    }

    fn detached(
        &mut self,
        lease_id: LeaseId,
        now: LeaseTime,
        calm_since: u64,
    ) -> Result<(), String> {
        let Some(waiter) = self.waiters.get_mut(&lease_id) else { return Ok(()) };
        let is_connected =
            waiter.label.as_ref().is_some_and(|label| !self.disconnected.contains(label));
        if is_connected && calm_since + SETTLE_MS < waiter.queued_at_ms {
            return Err(format!("{waiter:?} is connected, but is detached without a fault"));
        }
        waiter.detach(now, u64::MAX);
        Ok(())
    }

    fn detached_as_closed(&mut self, lease_id: LeaseId, now: LeaseTime) -> Result<(), String> {
        let Some(waiter) = self.waiters.get_mut(&lease_id) else { return Ok(()) };
        if waiter.label.as_ref().is_some_and(|label| !self.closed.contains(label)) {
            return Err(format!(
                "{waiter:?} has closed no connection, but is detached as if it had"
            ));
        }
        if waiter.grace_until.is_none() && waiter.grace_ms > AFTER_CLOSE_MS {
            self.coverage.reach("a grace period shortened by a closed connection");
        }
        waiter.detach(now, AFTER_CLOSE_MS);
        Ok(())
    }

    /// Checks that no connected waiter has stayed detached in a healthy cluster.
    fn check_attached(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for waiter in self.waiters.values_mut().filter(|waiter| waiter.grace_until.is_some()) {
            let detached_at_ms = *waiter.detached_at_ms.get_or_insert(entry.at_ms);
            let is_connected =
                waiter.label.as_ref().is_some_and(|label| !self.disconnected.contains(label));
            if is_connected && detached_at_ms.max(entry.calm_since) + ATTACH_MS < entry.at_ms {
                return Err(format!("{waiter:?} is connected, but has not been attached again"));
            }
        }
        Ok(())
    }

    fn granted_while_detached(&self, grant: &Grant) {
        if self.waiters.contains_key(&grant.lease_id) {
            self.coverage.reach("a grant during a grace period");
        }
    }

    fn ended(&mut self, ended: &LeaseEnd) -> Result<(), String> {
        let Some(waiter) = self.waiters.remove(&ended.lease_id) else { return Ok(()) };
        let is_over = waiter.grace_until.is_some_and(|until| until <= ended.ended_at);
        if ended.end_reason == EndReason::Abandoned && !is_over {
            return Err(format!("{waiter:?} ended before its grace period: {ended:?}"));
        }
        Ok(())
    }
}

impl Invariant for Grace {
    fn name(&self) -> &'static str {
        "grace"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let mut advanced_to = None;
        for (at, operation, outcome) in entry.operations() {
            self.now = self.now.max(at);
            self.on_operation(entry, self.now, operation, outcome)?;
            if *operation == Operation::Advance {
                advanced_to = Some(self.now);
            }
        }

        // The events may come second, because no command attaches a waiter after its grant or end.
        for event in entry.events {
            match &event.kind {
                EventKind::Granted { grant, is_attached: true, .. } => {
                    self.waiters.remove(&grant.lease_id);
                }
                EventKind::Granted { grant, .. } => self.granted_while_detached(grant),
                EventKind::Ended { ended, .. } => self.ended(ended)?,
                _ => {}
            }
        }

        self.check_attached(entry)?;

        if let Some(now) = advanced_to
            && entry.events.len() < BUSY_EVENT_COUNT
            && let Some(waiter) = self
                .waiters
                .values()
                .find(|waiter| waiter.grace_until.is_some_and(|until| until < now))
        {
            return Err(format!("{waiter:?} is still there at {now:?}"));
        }
        Ok(())
    }

    fn checks_named_holders(&self) -> bool {
        // Their events count towards `BUSY_EVENT_COUNT`.
        true
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        if let Observation::Closing { label } = &response.what {
            self.closed.insert(label.clone());
        }
        if let Observation::Closing { label } | Observation::Disconnected { label } = &response.what
        {
            self.disconnected.insert(label.clone());
        }
        Ok(())
    }
}
