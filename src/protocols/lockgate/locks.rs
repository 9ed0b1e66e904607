//! Translates acquire, renew and release to state machine commands.
//!
//! A client that is told that it lost its lock either stops or blocks forever. That error is
//! therefore returned only when the lease is known to be gone or invalid. Any other failure, such
//! as a missing leader, has a different message, after which clients continue.

use std::time::Duration;

use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Owner, Token};
use oarlock_core::outcome::Rejection;
use oarlock_core::query::LeaseView;
use oarlock_core::time::{LockDelay, Ttl};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::gateway::callers::upkeep::UpkeepTarget;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::typed;
use oarlock_service::rpc::typed::{CommandResult, Proposal};
use oarlock_service::telemetry::labels;
use tokio::time::sleep;

/// Clients renew every 6 s. An election does not use up the TTL, because the lease clock stops
/// while there is no leader.
const TTL_MS: u64 = 10_000;
/// Time for which a failed release is retried. Clients send a release only once and wait for the
/// response indefinitely. If it fails, the lock stays held until its TTL expires.
const RELEASE_RETRY_TIMEOUT: Duration = Duration::from_mins(5);
/// Backoff between release attempts.
const RELEASE_BACKOFF: Duration = Duration::from_millis(200);

/// Error messages that clients match exactly. They are part of the protocol and must not change.
pub(super) const SHOULD_WAIT: &str = "should wait";
pub(super) const LOST_TO_OTHER_HOLDER: &str = "lock already leased";
pub(super) const LOST: &str = "no existing lock lease found";

/// The failure of an acquire, renewal or release in the protocol of lockgate, the lock library that
/// werf uses.
#[derive(Debug)]
pub(super) enum LockgateError {
    /// Returned in the `err` field of a `200 OK` response.
    Message(String),
    /// The caller is unauthenticated or lacks permission.
    Denied(ServiceError),
}

impl From<ServiceError> for LockgateError {
    fn from(error: ServiceError) -> Self {
        if error.is_denial() { Self::Denied(error) } else { Self::Message(error.to_string()) }
    }
}

/// Translates the acquire, renewal or release of one lockgate or werf request to commands of the
/// lock service.
pub(super) struct LockgateLocks<'a> {
    pub(super) service: &'a Service,
    pub(super) request: &'a RequestContext,
}

impl LockgateLocks<'_> {
    /// Tries to acquire a lock without waiting. After `SHOULD_WAIT`, clients retry every 2 s.
    pub(super) async fn acquire(
        &self,
        name: LockName,
        owner: Owner,
        is_shared: bool,
    ) -> Result<(LeaseId, Token), LockgateError> {
        let lease_id = self.service.mint_lease_id();
        let ttl = Ttl::new(TTL_MS).map_err(|invalid| LockgateError::Message(invalid.0))?;
        let mode = if is_shared { Mode::Shared } else { Mode::Exclusive };
        let claim = Claim { lease_id, name, mode, lock_delay: LockDelay::NONE };
        let mut acquire = Acquire::new(Claims::One(claim), owner, LeaseLifetime::Ttl(ttl));
        // Record which workload holds the lock.
        if let Some(jwt) = self.request.caller.jwt() {
            acquire.metadata = jwt.origin.metadata();
        }

        match self.propose(typed::acquire(acquire)).await {
            Ok(Ok(grant)) => Ok((grant.lease_id, grant.token)),
            Ok(Err(
                Rejection::LockHeld(_) | Rejection::HoldersFull { .. } | Rejection::Frozen(_),
            )) => Err(should_wait()),
            Ok(Err(rejection)) => Err(LockgateError::Message(rejection_message(&rejection))),
            // An exceeded quota and a denial are reported as such, so that they do not look like a
            // held lock.
            Err(error @ ServiceError::OverQuota { .. }) => Err(error.into()),
            Err(error) if error.is_denial() => Err(error.into()),
            // Applications that use lockgate give up on any other message, so a transient failure
            // is reported as contention.
            Err(error) if error.is_not_applied() => Err(should_wait()),
            Err(_unknown_outcome) => {
                // The outcome is unknown. If the lock was granted, the client would not know, and
                // it would stay held until its TTL expires. Try to release it.
                let _ = self.propose(typed::release(lease_id)).await;
                Err(should_wait())
            }
        }
    }

    pub(super) async fn renew(&self, uuid: &str, name: &LockName) -> Result<(), LockgateError> {
        self.count_upkeep(uuid).await?;
        match self.propose_for(uuid, name, typed::renew).await? {
            Ok(_) => Ok(()),
            Err(rejection) => Err(self.rejection_error(&rejection, name).await),
        }
    }

    /// Releases a lease, retrying transient failures. A duplicate release gets the same response as
    /// the first.
    pub(super) async fn release(&self, uuid: &str, name: &LockName) -> Result<(), LockgateError> {
        self.count_upkeep(uuid).await?;

        // A client sends its release only once, so the node retries for it.
        let stopwatch = Stopwatch::start();
        loop {
            match self.propose_for(uuid, name, typed::release).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(rejection)) => return Err(self.rejection_error(&rejection, name).await),
                Err(error) if error.is_denial() || stopwatch.time() > RELEASE_RETRY_TIMEOUT => {
                    return Err(error.into());
                }
                // The node is shutting down, so a retry cannot succeed.
                Err(error) if self.service.is_draining() => return Err(error.into()),
                Err(_transient) => sleep(RELEASE_BACKOFF).await,
            }
        }
    }

    async fn count_upkeep(&self, uuid: &str) -> Result<(), ServiceError> {
        let caller = &self.request.caller;
        // An invalid UUID refers to no lease, so the request counts like any other.
        let Ok(uuid) = uuid::Uuid::parse_str(uuid) else { return caller.count_request() };
        self.service.count_upkeep(caller, UpkeepTarget::Lease(LeaseId(uuid.as_u128()))).await
    }

    async fn propose<T>(&self, proposal: Proposal<T>) -> Result<CommandResult<T>, ServiceError> {
        Ok(self.service.send(self.request, proposal).await?.body)
    }

    /// Proposes a command for the lease in a client's handle. An invalid UUID, or the lease of a
    /// lock other than `name`, is rejected as `LeaseUnknown`.
    async fn propose_for<T>(
        &self,
        uuid: &str,
        name: &LockName,
        proposal: fn(LeaseId) -> Proposal<T>,
    ) -> Result<CommandResult<T>, ServiceError> {
        let Ok(uuid) = uuid::Uuid::parse_str(uuid) else { return Ok(Err(Rejection::LeaseUnknown)) };
        let lease_id = LeaseId(uuid.as_u128());

        let (mut lease, _age) =
            self.service.read_stale(&self.request.caller, typed::lease(lease_id)).await?;
        if lease.body == LeaseView::Unknown {
            // This node may not have applied the grant yet, so query the leader.
            lease = self.service.send(self.request, typed::lease(lease_id)).await?;
        }

        // A handle names both a lease and its lock, and is invalid if they do not match. A lease
        // that is not held has no grant to compare, and is left to the state machine.
        if matches!(&lease.body, LeaseView::Held(grant) if grant.name != *name) {
            return Ok(Err(Rejection::LeaseUnknown));
        }
        self.propose(proposal(lease_id)).await
    }

    /// Converts a rejected renewal or release to the error that clients expect. Usually the lease
    /// is gone, and the message then depends on whether the lock has another holder.
    async fn rejection_error(&self, rejection: &Rejection, name: &LockName) -> LockgateError {
        let (Rejection::LeaseGone(_) | Rejection::LeaseUnknown) = rejection else {
            return LockgateError::Message(rejection_message(rejection));
        };

        let lock = self.service.send(self.request, typed::lock(name.clone(), 0)).await;
        let is_held = lock.is_ok_and(|lock| lock.body.holder_count > 0);
        LockgateError::Message(if is_held { LOST_TO_OTHER_HOLDER } else { LOST }.to_owned())
    }
}

/// The error after which a client repeats its acquire.
fn should_wait() -> LockgateError {
    LockgateError::Message(SHOULD_WAIT.to_owned())
}

fn rejection_message(rejection: &Rejection) -> String {
    format!("refused: {}", labels::rejection(rejection))
}
