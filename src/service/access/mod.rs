//! Access control: every call is checked here first, on the node that was called and again on the leader.
//!
//! ```text
//!  surface: credential in the request -> identify -> Caller
//!  call_as, read_stale, permit: check the rights of the Caller -> answer here, or
//!       forward with the id of the credential -> the leader checks again, with its newest records
//! ```
//! A node with old state may accept a revoked credential, but the leader then rejects the call.

pub mod break_glass;
pub mod caller;
pub(crate) mod credential_cache;
pub(crate) mod quota;
pub(crate) mod required_permissions;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_core::ids::LockName;
use oarlock_core::named::HolderId;
use oarlock_core::time::LeaseTime;

use crate::access::break_glass::BreakGlass;
use crate::access::caller::{Caller, Identity};
use crate::access::credential_cache::CredentialCache;
use crate::access::required_permissions::scope_of;
use crate::auth::credential::Credential;
use crate::auth::permission::{Action, Scope};
use crate::auth::route_actions;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::RpcRequest;
use crate::schedule::scheduled_freeze::ScheduledFreeze;

/// A stream checks its credential at least this often: the lease clock stands still without a
/// leader.
const EXPIRY_CHECK_MAX: Duration = Duration::from_secs(1);

/// The credential in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PresentedCredential<'a> {
    Nothing,
    /// The text of an access token, not checked yet.
    Token(&'a str),
    /// The name in a client certificate, which the connection has verified.
    Certificate(&'a str),
}

/// The credentials as this node knows them, and the checks of calls against them.
pub(super) struct Access<R> {
    pub(super) replicator: Arc<R>,
    pub(super) credentials: CredentialCache<R>,
    pub(super) break_glass: BreakGlass,
}

impl<R: Replicator> Access<R> {
    pub(super) fn new(replicator: Arc<R>, always_required: bool) -> Self {
        let credentials = CredentialCache::new(Arc::clone(&replicator), always_required);
        Self { replicator, credentials, break_glass: BreakGlass::default() }
    }

    /// The credential of the caller, if it is still valid. `None` while no credentials are
    /// required.
    fn valid_credential<'a>(
        &self,
        caller: &'a Caller,
    ) -> Result<Option<&'a Credential>, ServiceError> {
        if !self.credentials.is_required() {
            return Ok(None);
        }
        let Some(identity) = &caller.identity else {
            return Err(ServiceError::Unauthenticated(
                "this cluster requires authentication: send `Authorization: Bearer` with an access \
                 token, or use a client certificate"
                    .into(),
            ));
        };
        let current = match identity.credential.id.as_str() {
            break_glass::ID => self.break_glass.identity(),
            id => self.credentials.current().identities.get(id).cloned(),
        };
        if current.is_none_or(|current| current.credential != identity.credential) {
            return Err(ServiceError::Unauthenticated(UNKNOWN_TOKEN.into()));
        }
        if identity.credential.is_expired(self.replicator.lease_now()) {
            return Err(ServiceError::Unauthenticated(EXPIRED.into()));
        }
        Ok(Some(&identity.credential))
    }

    /// Requires one of the rights, without a line in the audit log; see
    /// [`Service::permit`](crate::Service::permit).
    pub(super) fn check_permission(
        &self,
        caller: &Caller,
        actions: &[Action],
        scope: Scope<'_>,
    ) -> Result<(), ServiceError> {
        match self.valid_credential(caller)? {
            Some(credential) => required_permissions::require(credential, actions, scope),
            None => Ok(()),
        }
    }

    fn identity(&self, id: &str) -> Option<Arc<Identity>> {
        self.credentials.current().identities.get(id).cloned()
    }

    /// Requires one of the rights of the credential with that id, which the node that received the call has
    /// verified.
    pub(super) fn check_permission_by_id(
        &self,
        id: Option<&str>,
        actions: &[Action],
        scope: Scope<'_>,
    ) -> Result<(), ServiceError> {
        if id == Some(break_glass::ID) {
            return Ok(());
        }
        self.check_permission(&Caller::new(id.and_then(|id| self.identity(id))), actions, scope)
    }

    /// The part of the names with a prefix over which the caller has one of the rights; `None` for all of them.
    pub(super) fn permitted_prefixes(
        &self,
        caller: &Caller,
        actions: &[Action],
        prefix: &str,
    ) -> Option<Vec<String>> {
        let credential = self.valid_credential(caller).ok().flatten()?;
        required_permissions::permitted_prefixes(credential, actions, prefix)
    }

    /// Whether a freeze concerns locks that the caller may take or see.
    pub(super) fn can_see_freeze(&self, caller: &Caller, covers: &LockName) -> bool {
        let is_visible = |it: &Credential| required_permissions::freeze_is_visible(it, covers);
        self.valid_credential(caller).is_ok_and(|credential| credential.is_none_or(is_visible))
    }

    /// Whether a plan freezes locks that the credential with that id may take, see or force.
    pub(super) fn can_see_schedule(&self, id: Option<&str>, plan: &ScheduledFreeze) -> bool {
        let frozen = plan.covers.of_freeze();
        let caller = Caller::new(id.and_then(|id| self.identity(id)));
        self.check_permission_by_id(id, route_actions::FORCE, scope_of(&frozen)).is_ok()
            || self.can_see_freeze(&caller, &plan.covers)
    }

    /// Requires that the identity with that credential made a plan, or may lift the freezes of others. Returns its name if it
    /// did not make the plan.
    pub(super) fn permit_removal(
        &self,
        id: Option<&str>,
        plan: &ScheduledFreeze,
    ) -> Result<Option<String>, ServiceError> {
        let frozen = plan.covers.of_freeze();
        let name = self.name_of(id);
        // A renewed token has the same name.
        let is_own = name.is_some() && plan.maker == name;
        let actions = if is_own { route_actions::UNPLAN } else { route_actions::FORCE };
        self.check_permission_by_id(id, actions, scope_of(&frozen))?;
        Ok(if is_own { None } else { name })
    }

    /// Requires the right to acquire every lock of a holder, for a command that can end them all. Another credential of the same
    /// name may have taken locks over which this one has no right.
    pub(super) fn permit_all_of(
        &self,
        id: Option<&str>,
        holder: &HolderId,
    ) -> Result<(), ServiceError> {
        let may_hold =
            |scope: Scope<'_>| self.check_permission_by_id(id, route_actions::HOLD, scope).is_ok();
        if may_hold(Scope::Prefix("")) {
            return Ok(());
        }
        let Some(view) = self.replicator.with_machine(|machine| machine.named_holder(holder))
        else {
            return Ok(());
        };
        let held = view.leases.iter().map(|lease| &lease.grant.name);
        let mut locks = held.chain(view.waiting.iter().map(|place| &place.name));
        if locks.all(|name| may_hold(scope_of(name))) {
            return Ok(());
        }
        Err(ServiceError::Forbidden(format!(
            "the holder `{}` has a lock over which this credential lacks the right acquire; use the credential that took \
             it, or release the other locks one by one",
            holder.name
        )))
    }

    /// The name of the identity with that credential.
    pub(super) fn name_of(&self, id: Option<&str>) -> Option<String> {
        self.identity(id?).map(|identity| identity.credential.name.clone())
    }

    /// Rejects a call that the caller has no right to.
    pub(super) fn authorize(&self, caller: &Caller, call: &RpcRequest) -> Result<(), ServiceError> {
        if required_permissions::needs_no_credential(call) {
            return Ok(());
        }
        if required_permissions::is_first_credential(call) {
            return self.permit_first_credential();
        }
        match self.valid_credential(caller)? {
            Some(credential) => required_permissions::check(credential, call),
            // The first token makes credentials required, so any client could lock out all others.
            None if matches!(call, RpcRequest::Tokens(_)) => Err(ServiceError::Forbidden(
                "the cluster has no token yet: create the first one with `oarlock tokens init` on the \
                 machine of a node"
                    .into(),
            )),
            None => Ok(()),
        }
    }

    /// Allows the first credential only while the cluster has no administrator. The surface has
    /// checked that the request comes from the machine of a node.
    pub(super) fn permit_first_credential(&self) -> Result<(), ServiceError> {
        if self.credentials.current().index.has_admin(self.replicator.lease_now(), None) {
            return Err(ServiceError::Forbidden(
                "this cluster has an administrator already: ask them for a token".into(),
            ));
        }
        Ok(())
    }

    /// Rejects a call that the credential with that id has no right to. The node that received the
    /// call has verified the credential.
    pub(super) fn authorize_id(
        &self,
        id: Option<&str>,
        call: &RpcRequest,
    ) -> Result<(), ServiceError> {
        let id = if self.credentials.is_required() { id } else { None };
        let caller = match id {
            // The hash is in the configuration of the other node and has been compared there.
            Some(break_glass::ID) if !required_permissions::is_first_credential(call) => {
                return required_permissions::check(&break_glass::credential([0; 32]), call);
            }
            Some(id) => Caller::new(self.identity(id)),
            None => Caller::default(),
        };
        self.authorize(&caller, call)
    }

    /// Returns when the credential of the caller is no longer valid.
    pub(super) async fn revoked(&self, caller: &Caller) {
        let mut changes = self.credentials.subscribe();
        while self.valid_credential(caller).is_ok() {
            let expires_at =
                caller.identity.as_ref().and_then(|identity| identity.credential.expires_at);
            let expiry = expires_at.map(|at| tokio::time::sleep(self.until(at)));
            tokio::select! {
                biased;
                // The sender lives as long as the service.
                _ = changes.changed() => {}
                Some(()) = OptionFuture::from(expiry) => {}
            }
        }
    }

    fn until(&self, at: LeaseTime) -> Duration {
        let left_ms = at.ms_since(self.replicator.lease_now()).saturating_add(1);
        Duration::from_millis(left_ms).min(EXPIRY_CHECK_MAX)
    }
}

pub(super) const UNKNOWN_TOKEN: &str = "this access token is unknown or was revoked";
pub(super) const EXPIRED: &str = "this credential has expired";
