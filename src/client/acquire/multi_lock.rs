//! Acquires multiple locks atomically, or one lock with options, through `POST /v1/locks`.

use std::time::Duration;

use oarlock_core::timing::CLIENT_GRACE_MS;

use crate::acquire::cancellation::PendingAcquire;
use crate::acquire::cluster_wait::{OnQueued, Queued};
use crate::acquire::encoded::EncodedAcquire;
use crate::acquire::id_source::IdSource;
use crate::acquire::route::acquire_by_route;
use crate::acquire::validation::check_acquire_many;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::request::json::{decode, encode};
use crate::wire::{AcquireManyRequest, Leases, WithTerms};

impl Client {
    /// Acquires all of the locks or none, with any options, and calls `on_queued` with each new
    /// position in each queue. A wait of less than 200 ms may report none. Returns the leases and the
    /// earliest of their local deadlines. A request for any one of its locks returns one lease.
    ///
    /// Request ids and cancellation work as in [`Client::acquire`]. Releasing one of the leases
    /// cancels the entire wait.
    pub async fn acquire_locks(
        &self,
        mut request: WithTerms<AcquireManyRequest>,
        on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        let id_source = IdSource::of_request(&mut request);

        // The grace period keeps the request queued while the client reconnects to another node.
        request.request.grace_ms.get_or_insert(CLIENT_GRACE_MS);

        let call = self.waiting_call(Duration::from_millis(request.request.wait_ms.unwrap_or(0)));
        let mut pending = PendingAcquire::new(self, &call, id_source, || request.clone());
        let result =
            acquire_by_route(self, &call, &request, id_source, &pending.listener(on_queued)).await;
        pending.record_result(&result);
        result
    }

    /// Sends a request that has a request id. The caller is responsible for any cleanup. Returns
    /// the leases and the earliest of their local deadlines.
    pub(crate) async fn acquire_all(
        &self,
        call: &Call,
        request: &WithTerms<AcquireManyRequest>,
        id_source: IdSource,
        on_queued: OnQueued<'_>,
    ) -> Result<(Leases, Trust), ClientError> {
        check_acquire_many(&request.request).map_err(ClientError::Refused)?;

        let acquire = EncodedAcquire {
            path: "/v1/locks",
            body: encode(request)?,
            wait: Duration::from_millis(request.request.wait_ms.unwrap_or(0)),
            id_source,
        };
        let key = self.lock_key(request.request.locks.iter().map(|claim| claim.name.as_str()));
        let ((status, body), sent_at) = self.send_acquire(call, acquire, key, on_queued).await?;
        let granted: Leases = decode(status, &body)?;

        // A short TTL makes later renewals try another node sooner.
        for lease in &granted.leases {
            self.observe_ttl(lease.ttl_ms);
        }

        // The local deadline is the send time plus the time in the queue plus the TTL. A named
        // holder may have been queued by an earlier request, so its queue time must not count.
        // The deadline for `IdSource::Holder` leaves it out, as it does for any retry.
        let id_source = if request.terms.holder.is_some() { IdSource::Holder } else { id_source };
        let deadlines = granted.leases.iter().map(|lease| id_source.lease_deadline(sent_at, lease));

        // The caller needs all locks, so it can rely on them only until the first one expires.
        let Some(earliest_deadline) = deadlines.reduce(Trust::earlier_of) else {
            return Err(ClientError::Protocol("the grant contains no lease".to_owned()));
        };
        Ok((granted, earliest_deadline))
    }
}
