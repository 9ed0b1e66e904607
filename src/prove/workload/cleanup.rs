//! Cleans up after a workload: checks that every lock can be acquired, and deletes all values.

use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, TtlMs};
use oarlock_client::{Client, ClientError, Options};

use super::Plan;

/// Maximum wait for a lock. It exceeds every TTL of the workload and the duration of an election.
const WAIT_MS: u64 = 30_000;
const DEADLINE: Duration = Duration::from_secs(30);
const ATTEMPTS_MAX: usize = 3;

/// A lock of the workload could not be acquired after all workers had stopped.
#[derive(Debug)]
pub enum CleanupError {
    /// The lock is still held, although every lease should have expired. This is a violation.
    Held(String),
    /// The cluster did not respond, so the result is inconclusive.
    Unreachable(String),
}

impl std::fmt::Display for CleanupError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Held(reason) | Self::Unreachable(reason)) = self;
        f.write_str(reason)
    }
}

/// Acquires each lock, deletes its value, and releases it.
pub async fn every_lock_is_acquirable(plan: &Plan) -> Result<(), CleanupError> {
    let options = Options {
        endpoints: plan.endpoints.clone(),
        deadline: DEADLINE,
        identity: plan.identity.clone(),
    };
    let client = Client::new(options);
    for name in plan.locks.names() {
        clean_up_lock(&client, &name).await?;
    }
    Ok(())
}

/// Cleans up one lock. Retries, because the cleanup's own lease may expire during an outage.
async fn clean_up_lock(client: &Client, name: &str) -> Result<(), CleanupError> {
    let mut last_error = String::new();
    for _ in 0..ATTEMPTS_MAX {
        match acquire_and_delete_value(client, name).await {
            Ok(()) => return Ok(()),
            // The wait exceeds every TTL of the workload, so a retry would not help.
            Err(ClientError::Refused(problem)) if is_held(&problem.kind) => {
                return Err(CleanupError::Held(format!("{name} is stuck: {}", problem.detail)));
            }
            Err(error) => last_error = format!("{name}: {error}"),
        }
    }
    Err(CleanupError::Unreachable(last_error))
}

/// Whether a rejection means that another client holds the lock.
fn is_held(kind: &str) -> bool {
    kind == "wait-timeout" || kind == "lock-held"
}

/// Acquires a lock, which shows that it is not stuck, deletes its value, and releases it.
async fn acquire_and_delete_value(client: &Client, name: &str) -> Result<(), ClientError> {
    let request = AcquireRequest {
        owner: Some("who clears up".to_owned()),
        ttl_ms: TtlMs::Ms(10_000),
        wait_ms: Some(WAIT_MS),
        ..AcquireRequest::default()
    };
    let (lease, _) = client.acquire(name, request).await?;
    client.delete_value(name, &lease.lease_id).await?;
    client.release(&lease.lease_id).await.map(drop)
}
