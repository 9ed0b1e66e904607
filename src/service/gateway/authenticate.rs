//! Who calls: the node that was called identifies the caller of each request, and watches the credentials for its
//! surfaces.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::Service;
use crate::access::break_glass::UseListener;
use crate::access::caller::Caller;
use crate::access::{EXPIRED, PresentedCredential, UNKNOWN_TOKEN};
use crate::auth::access_token::{AccessToken, Hash};
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

/// How often a node checks whether a snapshot has changed the credentials.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl<R: Replicator> Service<R> {
    /// Identifies the caller of a request, which `request` names for the audit log. Every caller is
    /// anonymous while the cluster requires no credentials.
    pub fn identify(
        &self,
        presented: PresentedCredential<'_>,
        request: fmt::Arguments<'_>,
    ) -> Result<Caller, ServiceError> {
        if !self.requires_credentials() {
            return Ok(Caller::default());
        }
        let current = self.access.credentials.current();
        let key = if let PresentedCredential::Token(text) = presented {
            AccessToken::parse(text)
        } else {
            None
        };
        let found = match presented {
            PresentedCredential::Nothing => return Ok(Caller::default()),
            PresentedCredential::Token(_) => {
                key.as_ref().and_then(|key| current.index.find_by_token(key))
            }
            PresentedCredential::Certificate(name) => current.index.find_by_certificate(name),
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
            let error = ServiceError::Unauthenticated(match presented {
                PresentedCredential::Certificate(name) => format!(
                    "the client certificate names `{name}`, which has no rights here; give it some \
                     with `oarlock tokens create --certificate`"
                ),
                PresentedCredential::Nothing | PresentedCredential::Token(_) => {
                    UNKNOWN_TOKEN.into()
                }
            });
            self.audit_unauthenticated(presented, request, &error);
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
        let mut ticks = tokio::time::interval(SNAPSHOT_POLL_INTERVAL);
        loop {
            ticks.tick().await;
            self.access.credentials.detect_snapshot();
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
