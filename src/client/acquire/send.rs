//! Sends an acquire within the process's budget of wait connections.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::acquire::cluster_wait::OnQueued;
use crate::acquire::encoded::{EncodedAcquire, SHORTEST_WAIT_MS, remaining_wait_ms};
use crate::acquire::id_source::IdSource;
use crate::acquire::local_wait::TimedGrant;
use crate::acquire::self_conflict::explain_self_conflict;
use crate::call::Call;
use crate::client::Client;
use crate::clock::{deadline_after, ms, since_boot};
use crate::error::ClientError;
use crate::transport::wait_budget::{LockKey, WaitAction};

impl Client {
    /// Identifies the local queue of a request for these locks.
    pub(crate) fn lock_key<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> LockKey {
        let mut hasher = DefaultHasher::new();
        self.options.endpoints.hash(&mut hasher);
        for name in names {
            name.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Returns a grant or a final rejection, after waiting for as long as the request may. Acquires
    /// with the same `key` share a queue in this process while no connection is free.
    pub(crate) async fn send_acquire(
        &self,
        call: &Call,
        mut acquire: EncodedAcquire<'_>,
        key: LockKey,
        on_queued: OnQueued<'_>,
    ) -> Result<TimedGrant, ClientError> {
        // A request without a wait is brief, and a cancellation has its own limit.
        let needs_ticket = !acquire.wait.is_zero() && acquire.id_source != IdSource::Cleanup;
        let ticket = if needs_ticket { Some(self.wait_queue.join(key)) } else { None };

        if let Some(ticket) = &ticket
            && ticket.action() != Some(WaitAction::Connect)
        {
            let wait_ends_at = deadline_after(acquire.wait);
            let waiting = Box::pin(self.wait_locally(call, &acquire, ticket, wait_ends_at));
            if let Some(grant) = waiting.await.map_err(explain_self_conflict)? {
                return Ok(grant);
            }
            acquire = acquire.with_wait(remaining_wait_ms(wait_ends_at))?;
        }

        // The cluster records the rejection of the shortest wait.
        let needs_confirmation = ms(acquire.wait) != SHORTEST_WAIT_MS;
        let sent_at = since_boot();
        let result = match self.wait_in_cluster(call, &acquire, on_queued).await {
            Err(error) if needs_confirmation => {
                Box::pin(self.confirm_rejection(call, &acquire, error)).await
            }
            result => result,
        };
        Ok((result.map_err(explain_self_conflict)?, sent_at))
    }
}
