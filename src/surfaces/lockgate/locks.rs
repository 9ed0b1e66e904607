//! The three calls about a lock, as commands of the core.
//!
//! Clients stop or wait for ever when they are told that they lost a lock. So that answer needs a committed
//! outcome; whatever else goes wrong has another text, with which they go on.

use std::time::Duration;

use oarlock_core::command::{Acquire, Command, LeaseTerm, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Token};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::LeaseView;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::call::{Call, Query, ReplyBody};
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
    Told(String),
    /// The caller has no right to the call.
    Denied(ServiceError),
}

impl From<ServiceError> for Failed {
    fn from(error: ServiceError) -> Self {
        if error.is_denial() { Self::Denied(error) } else { Self::Told(error.to_string()) }
    }
}

/// One client at one node.
pub(super) struct Locks<'a, R: Replicator> {
    pub(super) service: &'a Service<R>,
    pub(super) request: &'a Request,
}

impl<R: Replicator> Locks<'_, R> {
    /// Takes a lock, or fails at once. Clients then ask again every 2 s.
    pub(super) async fn acquire(
        &self,
        name: LockName,
        owner: Owner,
        is_shared: bool,
    ) -> Result<(LeaseId, Token), Failed> {
        let lease_id = self.service.mint_lease_id();
        let ttl = Ttl::new(TTL_MS).map_err(|invalid| Failed::Told(invalid.0))?;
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
        let taken = || Failed::Told(TAKEN.to_owned());
        match self.propose(Command::Acquire(acquire)).await {
            Ok(Outcome::Granted(grant)) => Ok((grant.lease_id, grant.token)),
            Ok(Outcome::Rejected(
                Rejection::LockHeld(_) | Rejection::HoldersFull { .. } | Rejection::Frozen(_),
            )) => Err(taken()),
            Ok(outcome) => Err(Failed::Told(unexpected(&outcome))),
            Err(error @ ServiceError::OverQuota { .. }) => Err(error.into()),
            Err(error) if error.is_denial() => Err(error.into()),
            // Programs that use lockgate give up at any other text.
            Err(error) if error.is_not_done() => Err(taken()),
            Err(_perhaps_done) => {
                // Otherwise the lock could stay taken for its TTL by a client that does not know it.
                let _may_expire = self.propose(Command::Release { lease_id }).await;
                Err(taken())
            }
        }
    }

    pub(super) async fn renew(&self, uuid: &str, name: &LockName) -> Result<(), Failed> {
        match self.propose_for(uuid, name, |lease_id| Command::Renew { lease_id }).await? {
            Outcome::Renewed(_) => Ok(()),
            outcome => Err(self.refusal(&outcome, name).await),
        }
    }

    /// Ends a lease. A repeat gets the answer of the first release.
    pub(super) async fn release(&self, uuid: &str, name: &LockName) -> Result<(), Failed> {
        let trying = Stopwatch::start();
        loop {
            match self.propose_for(uuid, name, |lease_id| Command::Release { lease_id }).await {
                Ok(Outcome::Released(_)) => return Ok(()),
                Ok(outcome) => return Err(self.refusal(&outcome, name).await),
                Err(error) if error.is_denial() || trying.time() > RELEASE_PATIENCE => {
                    return Err(error.into());
                }
                // It does not answer calls any more.
                Err(error) if self.service.is_draining() => return Err(error.into()),
                Err(_try_again) => sleep(RELEASE_PAUSE).await,
            }
        }
    }

    async fn propose(&self, command: Command) -> Result<Outcome, ServiceError> {
        self.service.propose_as(self.request, command).await
    }

    /// Proposes a command for the lease that a client names. One of another lock is unknown, like what is no
    /// lease id.
    async fn propose_for(
        &self,
        uuid: &str,
        name: &LockName,
        command: fn(LeaseId) -> Command,
    ) -> Result<Outcome, ServiceError> {
        let unknown = Outcome::Rejected(Rejection::LeaseUnknown);
        let Ok(uuid) = uuid::Uuid::parse_str(uuid) else { return Ok(unknown) };
        let lease_id = LeaseId(uuid.as_u128());
        let query = || Query::Lease(lease_id);
        let (mut reply, _age) = self.service.stale_as(&self.request.caller, query()).await?;
        if matches!(reply.body, ReplyBody::Lease(LeaseView::Unknown)) {
            // This node may not have applied the grant.
            let read = Call::Read(query());
            reply = self.service.call_as(self.request, read).await?;
        }
        let is_of_other_lock =
            matches!(&reply.body, ReplyBody::Lease(LeaseView::Held(grant)) if grant.name != *name);
        if is_of_other_lock { Ok(unknown) } else { self.propose(command(lease_id)).await }
    }

    /// What a client hears whose renewal or release had no effect. Mostly it has lost its lock.
    async fn refusal(&self, outcome: &Outcome, name: &LockName) -> Failed {
        let Outcome::Rejected(Rejection::LeaseGone(_) | Rejection::LeaseUnknown) = outcome else {
            return Failed::Told(unexpected(outcome));
        };
        let query = Call::Read(Query::Lock { name: name.clone(), waiters_max: 0 });
        let reply = self.service.call_as(self.request, query).await;
        let is_taken = reply.is_ok_and(
            |reply| matches!(reply.body, ReplyBody::Lock(lock) if lock.holder_count > 0),
        );
        Failed::Told(if is_taken { LOST_AND_TAKEN } else { LOST }.to_owned())
    }
}

fn unexpected(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Rejected(rejection) => format!("refused: {}", labels::rejection(rejection)),
        _ => "the answer is of another kind".to_owned(),
    }
}
