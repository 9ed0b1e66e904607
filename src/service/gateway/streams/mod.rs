//! Limits and terminates long-lived streams: watches, holds, waits that report their position, and
//! backups.

pub mod queue_positions;
pub mod recent_events;

use std::sync::Arc;
use std::time::Duration;

use oarlock_core::query::utilization::LimitUsage;
use tokio::sync::OwnedSemaphorePermit;

use crate::Service;
use crate::access::caller::Caller;
use crate::identity::accounts::{Charge, Resource};
use crate::rpc::error::ServiceError;

/// Interval at which a stream checks that this node is in contact with a quorum.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive failed checks that end a stream. Together they outlast an election.
const FAILED_CHECKS_MAX: u32 = 5;

/// Counts one stream against the node's limit and its caller's account until it is dropped.
#[derive(Debug)]
pub struct StreamPermit {
    _slot: OwnedSemaphorePermit,
    _charge: Charge,
}

impl Service {
    /// Reserves capacity for one stream of the caller.
    pub fn stream_permit(&self, caller: &Caller) -> Result<StreamPermit, ServiceError> {
        // A node that is stopping would end the stream immediately.
        if self.is_stopping() {
            return Err(ServiceError::ShuttingDown);
        }

        // The caller's quota and share apply first, and then the limit of the node.
        let charge = caller.charge(Resource::Streams, self.streams_open())?;
        let Ok(slot) = Arc::clone(&self.free_streams).try_acquire_owned() else {
            let limit = self.options.streams_max;
            return Err(ServiceError::Overloaded(format!(
                "{limit} streams are open; try another node"
            )));
        };
        Ok(StreamPermit { _slot: slot, _charge: charge })
    }

    /// Returns the caller with the permissions that its credential has now.
    ///
    /// A stream ends when its caller loses a permission. A connection that authenticates only once
    /// can gain permissions later, so it must open its streams with this caller.
    pub fn with_latest_permissions(&self, caller: &Caller) -> Caller {
        match self.access.valid_identity(caller) {
            Ok(Some(identity)) => caller.with_identity(identity),
            // An invalid credential is rejected when the stream is authorized.
            Ok(None) | Err(_) => caller.clone(),
        }
    }

    /// Returns the number of open streams, and their limit.
    pub(crate) fn streams_open(&self) -> LimitUsage {
        let limit = self.options.streams_max;
        LimitUsage::of(limit - self.free_streams.available_permits(), limit)
    }

    /// Waits until the caller's streams must end, and returns the reason.
    ///
    /// A node that has lost contact with the quorum receives no events. It ends its streams,
    /// because clients would otherwise conclude that nothing is happening.
    pub async fn streams_end(&self, caller: &Caller) -> &'static str {
        let mut shutdown = self.shutdown.subscribe();

        // A snapshot advances the revision without events. By the next check, all events up to the
        // revision that is read here are in the buffer, unless a snapshot skipped them.
        let mut revision_at_last_check = 0;
        let contact_lost = self.poll_contact(|| {
            self.recent_events.skip_to(revision_at_last_check);
            revision_at_last_check = self.replicator.with_machine(|machine| machine.revision().0);
        });

        tokio::select! {
            biased;
            _ = shutdown.wait_for(|phase| phase.is_stopping()) => "this node is shutting down",
            reason = contact_lost => reason,
            () = self.access.revoked(caller) => "the credential of this stream expired or was revoked",
        }
    }

    /// Waits until this node has been out of contact with a quorum for longer than an election
    /// takes, and returns the reason.
    pub(crate) async fn contact_lost(&self) -> &'static str {
        self.poll_contact(|| {}).await
    }

    /// Like [`Service::contact_lost`], and runs `on_check` at each check, so that an idle stream
    /// needs no second timer.
    async fn poll_contact(&self, mut on_check: impl FnMut()) -> &'static str {
        let mut failed_checks = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            on_check();

            // Only consecutive failures count, so that an election does not end every stream.
            let Err(reason) = self.readiness() else {
                failed_checks = 0;
                continue;
            };
            failed_checks += 1;
            if failed_checks >= FAILED_CHECKS_MAX {
                return reason;
            }
        }
    }
}
