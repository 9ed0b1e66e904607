//! The three calls about a lock, as commands of the core.
//!
//! Clients stop or wait for ever when they are told that they lost a lock. So that answer needs a committed
//! outcome; whatever else goes wrong has another text, with which they go on.

use std::time::Duration;

use oarlock_core::command::{Acquire, Command, LeaseTerm, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Token};
use oarlock_core::outcome::Rejection;
use oarlock_core::query::LeaseView;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::ask;
use oarlock_service::ask::{Proposal, Ruling};
use oarlock_service::error::ServiceError;
use oarlock_service::labels;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;
use tokio::time::sleep;

/// Clients renew every 6 s. The lease clock stands still while there is no leader.
const TTL_MS: u64 = 10_000;
/// How long a release is repeated. Clients send it once, wait for ever, and leave the lock to its TTL when
/// it fails.
const RELEASE_PATIENCE: Duration = Duration::from_mins(5);
/// Pause before a release is repeated.
const RELEASE_PAUSE: Duration = Duration::from_millis(200);

/// Texts that clients compare as a whole.
pub(super) const TAKEN: &str = "should wait";
pub(super) const LOST_AND_TAKEN: &str = "lock already leased";
pub(super) const LOST: &str = "no existing lock lease found";

/// Why a call failed.
#[derive(Debug)]
pub(super) enum Failed {
    /// Said in the `err` field.
    Message(String),
    /// The caller has no right to the call.
    Denied(ServiceError),
}

impl From<ServiceError> for Failed {
    fn from(error: ServiceError) -> Self {
        if error.is_denial() { Self::Denied(error) } else { Self::Message(error.to_string()) }
    }
}

/// One client at one node.
pub(super) struct LockgateLocks<'a, R: Replicator> {
    pub(super) service: &'a Service<R>,
    pub(super) request: &'a Request,
}

impl<R: Replicator> LockgateLocks<'_, R> {
    /// Takes a lock, or fails at once. Clients then ask again every 2 s.
    pub(super) async fn acquire(
        &self,
        name: LockName,
        owner: Owner,
        is_shared: bool,
    ) -> Result<(LeaseId, Token), Failed> {
        let lease_id = self.service.mint_lease_id();
        let ttl = Ttl::new(TTL_MS).map_err(|invalid| Failed::Message(invalid.0))?;
        let acquire = Acquire {
            lease_id,
            name,
            owner,
            mode: if is_shared { Mode::Shared } else { Mode::Exclusive },
            term: LeaseTerm::Ttl(ttl),
            wait: Wait::NONE,
            grace: Grace::NONE,
            request_id: None,
            metadata: Metadata::default(),
            lock_delay: LockDelay::NONE,
        };
        let taken = || Failed::Message(TAKEN.to_owned());
        match self.propose(ask::take(Command::Acquire(acquire))).await {
            Ok(Ok(grant)) => Ok((grant.lease_id, grant.token)),
            Ok(Err(
                Rejection::LockHeld(_) | Rejection::HoldersFull { .. } | Rejection::Frozen(_),
            )) => Err(taken()),
            Ok(Err(rejection)) => Err(Failed::Message(refused(&rejection))),
            Err(error @ ServiceError::OverQuota { .. }) => Err(error.into()),
            Err(error) if error.is_denial() => Err(error.into()),
            // Programs that use lockgate give up at any other text.
            Err(error) if error.is_not_done() => Err(taken()),
            Err(_perhaps_done) => {
                // Otherwise the lock could stay taken for its TTL by a client that does not know it.
                let _ = self.propose(ask::release(lease_id)).await;
                Err(taken())
            }
        }
    }

    pub(super) async fn renew(&self, uuid: &str, name: &LockName) -> Result<(), Failed> {
        match self.propose_for(uuid, name, ask::renew).await? {
            Ok(_) => Ok(()),
            Err(rejection) => Err(self.refusal(&rejection, name).await),
        }
    }

    /// Ends a lease. A repeat gets the answer of the first release.
    pub(super) async fn release(&self, uuid: &str, name: &LockName) -> Result<(), Failed> {
        let trying = Stopwatch::start();
        loop {
            match self.propose_for(uuid, name, ask::release).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(rejection)) => return Err(self.refusal(&rejection, name).await),
                Err(error) if error.is_denial() || trying.time() > RELEASE_PATIENCE => {
                    return Err(error.into());
                }
                // It does not answer calls any more.
                Err(error) if self.service.is_draining() => return Err(error.into()),
                Err(_try_again) => sleep(RELEASE_PAUSE).await,
            }
        }
    }

    async fn propose<T>(&self, proposal: Proposal<T>) -> Result<Ruling<T>, ServiceError> {
        Ok(self.service.ask(self.request, proposal).await?.body)
    }

    /// Proposes a command for the lease that a client names. One of another lock is unknown, like what is no
    /// lease id.
    async fn propose_for<T>(
        &self,
        uuid: &str,
        name: &LockName,
        proposal: fn(LeaseId) -> Proposal<T>,
    ) -> Result<Ruling<T>, ServiceError> {
        let Ok(uuid) = uuid::Uuid::parse_str(uuid) else { return Ok(Err(Rejection::LeaseUnknown)) };
        let lease_id = LeaseId(uuid.as_u128());
        let (mut lease, _age) =
            self.service.read_stale(&self.request.caller, ask::lease(lease_id)).await?;
        if lease.body == LeaseView::Unknown {
            // This node may not have applied the grant.
            lease = self.service.ask(self.request, ask::lease(lease_id)).await?;
        }
        if matches!(&lease.body, LeaseView::Held(grant) if grant.name != *name) {
            return Ok(Err(Rejection::LeaseUnknown));
        }
        self.propose(proposal(lease_id)).await
    }

    /// The answer to a renewal or release that had no effect. Mostly the client has lost its lock.
    async fn refusal(&self, rejection: &Rejection, name: &LockName) -> Failed {
        let (Rejection::LeaseGone(_) | Rejection::LeaseUnknown) = rejection else {
            return Failed::Message(refused(rejection));
        };
        let lock = self.service.ask(self.request, ask::lock(name.clone(), 0)).await;
        let is_taken = lock.is_ok_and(|lock| lock.body.holder_count > 0);
        Failed::Message(if is_taken { LOST_AND_TAKEN } else { LOST }.to_owned())
    }
}

fn refused(rejection: &Rejection) -> String {
    format!("refused: {}", labels::rejection(rejection))
}
