//! One identity's usage of this node.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oarlock_core::ids::{AccountId, RequestId};
use oarlock_crypto::sha256;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::rate::{RateLimiter, WindowSum};
use super::resource::Resource;
use super::retries::RetryBudget;

/// Rates are reported as the average over this many seconds.
const RATE_WINDOW_S: u64 = 10;
/// Rejections are reported for this many seconds, and logged at most once in this time. It equals
/// the retention of request ids.
const MINUTE_S: u64 = 60;
const US_PER_S: u64 = 1_000_000;

/// The usage of all credentials with one name on this node. It is not replicated, and starts at
/// zero when the node restarts.
#[derive(Debug)]
pub struct Account {
    name: String,
    id: AccountId,
    opened_at: Instant,
    meters: [Mutex<Meter>; Resource::ALL.len()],
    /// The separate budget for renewals and releases of leases that this node does not know.
    unknown_lease_limiter: Mutex<RateLimiter>,
    retry_budget: Mutex<RetryBudget>,
}

/// An account's usage of one resource. A resource is either held, like a connection, or spent at a
/// rate, like requests.
#[derive(Debug, Clone, Default)]
struct Meter {
    held: u64,
    spent: WindowSum,
    limiter: RateLimiter,
    rejected: WindowSum,
    rejected_total: u64,
    /// The time before which a rejection is not logged.
    next_warning_us: u64,
}

/// What one node has counted for one identity and resource. Sent between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeterReading {
    pub identity: String,
    pub resource: Resource,
    pub used: u64,
    /// Rejections and evictions in the last minute.
    pub rejected: u64,
    /// The same since the node started.
    pub rejected_total: u64,
}

/// Counts an amount of a resource as held by an account until it is dropped. The default charges
/// nobody, and is used for anonymous callers.
#[derive(Debug, Default)]
pub struct Charge(Option<(Arc<Account>, Resource, u64)>);

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((account, resource, amount)) = &self.0 {
            account.meter(*resource).held -= amount;
        }
    }
}

impl Account {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            id: digest(name),
            opened_at: Instant::now(),
            meters: Default::default(),
            unknown_lease_limiter: Mutex::default(),
            retry_budget: Mutex::default(),
        }
    }

    /// Returns a copy on which a dry run can check quotas. Its rejections are neither reported nor
    /// logged.
    pub(crate) fn scratch_copy(&self) -> Self {
        let copy_meter = |resource| {
            Mutex::new(Meter { next_warning_us: u64::MAX, ..self.meter(resource).clone() })
        };
        Self {
            name: self.name.clone(),
            id: self.id,
            opened_at: self.opened_at,
            meters: Resource::ALL.map(copy_meter),
            unknown_lease_limiter: Mutex::default(),
            retry_budget: Mutex::default(),
        }
    }

    /// The name of the identity.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The id under which the state machine counts the identity's usage.
    pub(crate) fn id(&self) -> AccountId {
        self.id
    }

    /// Charges an amount without any check. Also returns the amount that was held before.
    pub fn hold(self: &Arc<Self>, resource: Resource, amount: u64) -> (Charge, u64) {
        let mut meter = self.meter(resource);
        let held_before = meter.held;
        meter.held += amount;
        (Charge(Some((Arc::clone(self), resource, amount))), held_before)
    }

    /// Records the use of a resource that is measured as a rate. CPU time is given in microseconds.
    /// With a quota, the amount is also deducted from the budget, even if that is exhausted.
    pub fn spend(&self, resource: Resource, amount: u64, quota: Option<u32>) {
        let now_us = self.now_us();
        let mut meter = self.meter(resource);

        meter.spent.add(amount, window_us(resource), now_us);
        if let Some(quota) = quota {
            meter.limiter.spend(cost_us(resource, amount, quota), now_us);
        }
    }

    /// Like [`Account::spend`], but spends nothing and returns false if the amount would exceed the
    /// quota.
    pub fn try_spend(&self, resource: Resource, amount: u64, quota: Option<u32>) -> bool {
        let now_us = self.now_us();
        let mut meter = self.meter(resource);

        if let Some(quota) = quota
            && !meter.limiter.try_spend(cost_us(resource, amount, quota), now_us)
        {
            return false;
        }
        meter.spent.add(amount, window_us(resource), now_us);
        true
    }

    /// Takes one request from the budget for leases that this node does not know. Returns false if
    /// that budget is exhausted.
    pub(crate) fn try_unknown_lease(&self, quota: u32) -> bool {
        let cost_us = cost_us(Resource::Requests, 1, quota);
        let now_us = self.now_us();
        let mut limiter = self.unknown_lease_limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.try_spend(cost_us, now_us)
    }

    /// Takes one retry from the budget of a running acquire. Returns false if that is exhausted.
    pub(crate) fn try_retry(&self, request_id: RequestId) -> bool {
        let mut budget = self.retry_budget.lock().unwrap_or_else(PoisonError::into_inner);
        budget.try_spend(request_id, self.now_us() / US_PER_S)
    }

    /// Returns the amount that is held, or the recent rate, in the unit of the resource.
    pub fn used(&self, resource: Resource) -> u64 {
        let now_us = self.now_us();
        let mut meter = self.meter(resource);
        let spent_in_window = meter.spent.sum(window_us(resource), now_us);

        let rate = match resource {
            // Request ids are reported per minute, which is their whole window.
            Resource::RequestIds => spent_in_window,
            // CPU time is spent in microseconds, and reported in milliseconds per second.
            Resource::Cpu => spent_in_window.div_ceil(RATE_WINDOW_S * 1_000),
            _ => spent_in_window.div_ceil(RATE_WINDOW_S),
        };

        // A resource is either held or spent, so one of the two is zero.
        meter.held + rate
    }

    /// Returns the number of rejections and evictions in the last minute, and since the node
    /// started.
    pub(crate) fn rejections(&self, resource: Resource) -> (u64, u64) {
        let now_us = self.now_us();
        let mut meter = self.meter(resource);
        (meter.rejected.sum(MINUTE_S * US_PER_S, now_us), meter.rejected_total)
    }

    /// Records that a request was rejected or a resource was evicted, and warns the operator at
    /// most once a minute.
    pub fn record_rejection(&self, resource: Resource) {
        let now_us = self.now_us();
        let mut meter = self.meter(resource);
        meter.rejected.add(1, MINUTE_S * US_PER_S, now_us);
        meter.rejected_total += 1;

        if now_us < meter.next_warning_us {
            return;
        }
        meter.next_warning_us = now_us + MINUTE_S * US_PER_S;
        drop(meter);

        tracing::warn!(
            identity = self.name,
            resource = resource.label(),
            "an identity has reached its quota or its share of a resource; see `oarlock usage`"
        );
    }

    fn meter(&self, resource: Resource) -> MutexGuard<'_, Meter> {
        self.meters[resource as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_us(&self) -> u64 {
        u64::try_from((Instant::now() - self.opened_at).as_micros()).unwrap_or(u64::MAX)
    }
}

/// Returns the length of the sliding window in which the rate of a resource is measured.
fn window_us(resource: Resource) -> u64 {
    let window_s = if resource == Resource::RequestIds { MINUTE_S } else { RATE_WINDOW_S };
    window_s * US_PER_S
}

/// Returns the time in which a per-second quota provides `amount`.
fn cost_us(resource: Resource, amount: u64, quota: u32) -> u64 {
    let mut amount_per_second = u64::from(quota.max(1));
    if resource == Resource::Cpu {
        // CPU time is spent in microseconds, and its quota is in milliseconds.
        amount_per_second *= 1_000;
    }
    amount.saturating_mul(US_PER_S) / amount_per_second
}

/// Hashes an identity's name, or a credential's id, into the fixed-size id that the Raft log
/// stores.
pub(crate) fn digest(text: &str) -> AccountId {
    let hash = sha256(text);
    let first_half = hash.first_chunk().copied().unwrap_or_default();
    AccountId(u128::from_be_bytes(first_half))
}
