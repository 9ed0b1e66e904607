//! Who calls: the node that was called identifies the caller of each request, and watches the credentials for its
//! surfaces.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::Service;
use crate::access::{EXPIRED, ShownCredential, UNKNOWN_TOKEN};
use crate::auth::key::{Hash, Key};
use crate::break_glass::UseListener;
use crate::caller::Caller;
use crate::error::ServiceError;
use crate::replicator::Replicator;

/// How often a node checks whether a snapshot has changed the credentials.
const SNAPSHOT_CHECK_EVERY: Duration = Duration::from_millis(200);

impl<R: Replicator> Service<R> {
    /// Identifies the caller of a request, which `request` names for the audit log. Every caller is
    /// anonymous while the cluster requires no credentials.
    pub fn identify(
        &self,
        shown: ShownCredential<'_>,
        request: fmt::Arguments<'_>,
    ) -> Result<Caller, ServiceError> {
        if !self.requires_credentials() {
            return Ok(Caller::default());
        }
        let current = self.access.credentials.current();
        let key = if let ShownCredential::Key(word) = shown { Key::read(word) } else { None };
        let found = match shown {
            ShownCredential::Nothing => return Ok(Caller::default()),
            ShownCredential::Key(_) => key.as_ref().and_then(|key| current.book.of_key(key)),
            ShownCredential::Certificate(name) => current.book.of_certificate(name),
        };
        if found.is_none()
            && let Some(identity) = key.and_then(|key| self.access.break_glass.unlock(&key))
        {
            self.access.break_glass.report_use(request);
            return Ok(Caller::new(Some(identity)));
        }
        let Some(identity) = found.and_then(|credential| current.identities.get(&credential.id))
        else {
            // One answer for unknown and revoked tokens, so that guessing reveals nothing.
            let error = ServiceError::Unauthenticated(match shown {
                ShownCredential::Certificate(name) => format!(
                    "the client certificate names `{name}`, which has no rights here; give it some \
                     with `oarlock tokens create --certificate`"
                ),
                ShownCredential::Nothing | ShownCredential::Key(_) => UNKNOWN_TOKEN.into(),
            });
            self.audit_unauthenticated(shown, request, &error);
            return Err(error);
        };
        let caller = Caller::new(Some(Arc::clone(identity)));
        if identity.credential.is_expired(self.replicator.lease_now()) {
            let error = ServiceError::Unauthenticated(EXPIRED.into());
            self.audit_denied(&caller, request, &[], &error);
            return Err(error);
        }
        Ok(caller)
    }

    /// Whether callers need a credential.
    pub fn requires_credentials(&self) -> bool {
        self.access.credentials.is_required()
    }

    /// Returns when the credential of the caller is no longer valid.
    pub async fn revoked(&self, caller: &Caller) {
        self.access.revoked(caller).await;
    }

    /// Notices credentials that arrive with snapshots. Never returns.
    pub async fn watch_credentials(&self) {
        let mut ticks = tokio::time::interval(SNAPSHOT_CHECK_EVERY);
        loop {
            ticks.tick().await;
            self.access.credentials.look_for_snapshot();
        }
    }

    /// Sets, changes or removes the break-glass key of this node. Returns whether that changed
    /// anything. Callers that used another key lose access.
    pub fn set_break_glass(&self, hash: Option<Hash>) -> bool {
        let has_changed = self.access.break_glass.set(hash);
        if has_changed {
            self.access.credentials.wake_streams();
        }
        has_changed
    }

    /// Sets the listener for uses of the break-glass key. Call it once.
    pub fn on_break_glass(&self, listener: UseListener) {
        let _ = self.access.break_glass.listener.set(listener);
    }
}
