//! The long-lived streams of this node: watches, holds, waits that report their position, and
//! backups.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use crate::Service;
use crate::access::caller::Caller;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

/// How often a stream checks whether its node is in contact with a majority.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A stream ends after this many failed checks in a row, which take longer than an election.
const FAILED_CHECKS_MAX: u32 = 5;

impl<R: Replicator> Service<R> {
    /// Counts one more stream of this node until the permit is dropped.
    pub fn stream_permit(&self) -> Result<OwnedSemaphorePermit, ServiceError> {
        if self.is_draining() {
            return Err(ServiceError::ShuttingDown);
        }
        Arc::clone(&self.free_streams).try_acquire_owned().map_err(|_full| {
            let limit = self.options.streams_max;
            ServiceError::Overloaded(format!("{limit} streams are open here; ask another node"))
        })
    }

    /// Returns when the streams of that caller must end, with the reason. A node without contact to
    /// a majority ends them because it sees no events, and its silence would mislead the clients.
    pub async fn streams_end(&self, caller: &Caller) -> &'static str {
        let mut draining = self.draining.subscribe();
        tokio::select! {
            biased;
            _ = draining.wait_for(|draining| *draining) => "this node is shutting down",
            why = self.contact_lost() => why,
            never = self.skip_quiet_events() => match never {},
            () = self.access.revoked(caller) => "the credential of this stream expired or was revoked",
        }
    }

    /// Returns when this node has been without contact to a majority for longer than an election, with the reason.
    pub(crate) async fn contact_lost(&self) -> &'static str {
        let mut failed = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match self.readiness() {
                Ok(()) => failed = 0,
                Err(why) => {
                    failed += 1;
                    if failed >= FAILED_CHECKS_MAX {
                        return why;
                    }
                }
            }
        }
    }

    /// Lets the streams of this node go on over revisions without an event, without end.
    async fn skip_quiet_events(&self) -> Infallible {
        let mut revision = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Events of the state at the last check are in the ring by now, unless it was a
            // snapshot.
            self.recent_events.skip_to(revision);
            revision = self.replicator.with_machine(|machine| machine.revision().0);
        }
    }
}
