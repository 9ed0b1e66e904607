//! The authenticated caller of a request, and what its identity uses on this node: requests per
//! second, waiting calls and streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use oarlock_core::ids::{AccountId, HolderName, LockName};
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{Freeze, Rejection};
use sha2::{Digest as _, Sha256};

use crate::access::required_permissions;
use crate::auth::credential::Credential;
use crate::auth::permission::{Action, Permission, Scope};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::RpcResponse;

/// A credential, and what its identity uses on this node.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) credential: Arc<Credential>,
    pub(crate) usage: Arc<Usage>,
}

impl Identity {
    pub(crate) fn new(credential: Credential) -> Self {
        Self { credential: Arc::new(credential), usage: Arc::default() }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Usage {
    waiting: Arc<AtomicU32>,
    streams: Arc<AtomicU32>,
    /// When the next request may come, in microseconds by the clock of the surface.
    next_request_us: AtomicU64,
}

/// The identity that sent a request, or an anonymous caller. `Service::identify` creates it.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    pub(crate) identity: Option<Arc<Identity>>,
}

impl Caller {
    pub(crate) fn new(identity: Option<Arc<Identity>>) -> Self {
        Self { identity }
    }

    /// Whether both have the same credential, as this node knows it now, or none.
    pub fn is_same(&self, other: &Self) -> bool {
        let at = |caller: &Self| caller.identity.as_ref().map(Arc::as_ptr);
        at(self) == at(other)
    }

    /// Whether the caller may learn of this lock.
    pub fn sees(&self, name: &LockName) -> bool {
        self.identity.as_ref().is_none_or(|identity| {
            let may = |action| identity.credential.may(action, Scope::Name(name.as_str()));
            may(Action::Inspect) || may(Action::Acquire)
        })
    }

    /// The name of the identity, for logs.
    pub fn name(&self) -> &str {
        self.credential_name().unwrap_or("-")
    }

    /// The name of the access token or certificate; `None` for an anonymous caller.
    pub fn credential_name(&self) -> Option<&str> {
        self.identity.as_ref().map(|identity| identity.credential.name.as_str())
    }

    /// The rights of the access token or certificate; none for an anonymous caller.
    pub fn rights(&self) -> &[Permission] {
        self.identity.as_ref().map_or(&[], |identity| &identity.credential.rights)
    }

    /// The holder that this caller is under a name. It belongs to the name of the credential, which survives a rotation.
    pub fn holder(&self, name: HolderName) -> HolderId {
        HolderId { identity: self.credential_name().map(digest), name }
    }

    /// The id of the credential, which a forwarded call carries to the leader.
    pub fn id(&self) -> Option<String> {
        self.identity.as_ref().map(|identity| identity.credential.id.clone())
    }

    /// Removes from a reply what the caller may not see.
    pub(crate) fn redact(&self, reply: &mut RpcResponse) {
        if let Some(identity) = &self.identity {
            required_permissions::redact(&identity.credential, reply);
        }
    }

    /// Removes from a refusal what the caller may not see.
    pub(crate) fn redact_rejection(&self, rejection: &mut Rejection) {
        if let Some(identity) = &self.identity {
            required_permissions::redact_rejection(&identity.credential, rejection);
        }
    }

    /// Removes from freezes what the caller may not see.
    pub(crate) fn redact_freezes(&self, freezes: &mut Vec<Freeze>) {
        if let Some(identity) = &self.identity {
            required_permissions::redact_freezes(&identity.credential, freezes);
        }
    }

    /// Counts a call that may wait in a queue against the quota of the caller.
    pub(crate) fn count_waiting(&self) -> Result<QuotaGuard, ServiceError> {
        let Some(identity) = &self.identity else { return Ok(QuotaGuard(None)) };
        let limit = identity.credential.quotas.waiting;
        QuotaGuard::new(&identity.usage.waiting, limit, "waiting calls at this node")
    }

    /// Whether a quota limits the calls of the caller that wait.
    pub fn has_waiting_quota(&self) -> bool {
        self.identity.as_ref().is_some_and(|it| it.credential.quotas.waiting.is_some())
    }

    /// Counts a stream against the quota of the caller.
    pub fn count_stream(&self) -> Result<QuotaGuard, ServiceError> {
        let Some(identity) = &self.identity else { return Ok(QuotaGuard(None)) };
        let limit = identity.credential.quotas.streams;
        QuotaGuard::new(&identity.usage.streams, limit, "streams at this node")
    }

    /// Counts a request against the quota of the caller. `now` is the time since any fixed moment.
    /// A caller that was idle may send the requests of one second at once.
    pub fn count_request(&self, now: Duration) -> Result<(), ServiceError> {
        let Some(identity) = &self.identity else { return Ok(()) };
        let Some(limit) = identity.credential.quotas.requests_per_second else { return Ok(()) };
        let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX).saturating_add(1_000_000);
        let step_us = 1_000_000 / u64::from(limit.max(1));
        let after = |next_us: u64| {
            let next_us = next_us.max(now_us.saturating_sub(1_000_000 - step_us));
            (next_us <= now_us).then(|| next_us.saturating_add(step_us))
        };
        let next_us = &identity.usage.next_request_us;
        let counted = next_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, after);
        counted.map(drop).map_err(|_| {
            let what = "requests per second at this node".to_owned();
            ServiceError::OverQuota { what, limit }
        })
    }
}

/// The number that stands for the id or the name of a credential in the log.
pub(crate) fn digest(text: &str) -> AccountId {
    let digest = Sha256::digest(text.as_bytes());
    AccountId(digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte)))
}

/// A waiting call or a stream that counts against a quota until it is dropped.
#[derive(Debug)]
pub struct QuotaGuard(Option<Arc<AtomicU32>>);

impl QuotaGuard {
    fn new(used: &Arc<AtomicU32>, limit: Option<u32>, what: &str) -> Result<Self, ServiceError> {
        let Some(limit) = limit else { return Ok(Self(None)) };
        let more = |used: u32| (used < limit).then_some(used + 1);
        match used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more) {
            Ok(_) => Ok(Self(Some(Arc::clone(used)))),
            Err(_) => Err(ServiceError::OverQuota { what: what.to_owned(), limit }),
        }
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        if let Some(used) = &self.0 {
            used.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
