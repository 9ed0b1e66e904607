//! Acquires multiple locks atomically, or one lock with options, through `POST /v1/locks`.

use std::time::Duration;

use oarlock_core::timing::CLIENT_GRACE_MS;

use crate::acquire::cleanup::PendingAcquire;
use crate::acquire::cluster_wait::Queued;
use crate::acquire::id_source::IdSource;
use crate::acquire::local_wait::EncodedAcquire;
use crate::acquire::route::acquire_by_route;
use crate::acquire::self_conflict::explain_self_conflict;
use crate::acquire::validation::check_acquire_many;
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
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        let mut id_source = IdSource::of(&mut request.request.request_id);

        // The grace period keeps the request queued while the client reconnects to another node.
        request.request.grace_ms.get_or_insert(CLIENT_GRACE_MS);

        // A named holder's lease outlives the process, unless `inside` asks for an ordinary lease.
        let is_persistent = request.terms.holder.is_some() && request.terms.inside != Some(true);
        if is_persistent && id_source == IdSource::Generated {
            id_source = IdSource::Holder;
        }

        // A success or a definite failure disarms `pending`.
        let mut pending = PendingAcquire::new(self, id_source, || request.clone());
        if request.terms.once.is_some() {
            // `once` grants the lock once per tick of a scheduled job. A release would record a
            // successful run, although the job has not started.
            pending.disarm();
        }
        let on_queued = |queued: Queued| {
            pending.record_queued(&queued);
            on_queued(queued);
        };
        let result = acquire_by_route(pending.client(), &request, id_source, on_queued).await;

        match &result {
            Ok(_) => pending.disarm(),
            Err(failure) => pending.record_error(failure),
        }
        result
    }

    /// Sends a request that has a request id. The caller is responsible for any cleanup. Returns
    /// the leases and the earliest of their local deadlines.
    pub(crate) async fn acquire_all(
        &self,
        request: &WithTerms<AcquireManyRequest>,
        id_source: IdSource,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        check_acquire_many(&request.request).map_err(ClientError::Refused)?;

        let acquire = EncodedAcquire {
            path: "/v1/locks",
            body: encode(request)?,
            wait: Duration::from_millis(request.request.wait_ms.unwrap_or(0)),
            id_source,
            key: self.lock_key(request.request.locks.iter().map(|claim| claim.name.as_str())),
        };
        let ((status, body), sent_at) = self.send_acquire(acquire, &mut on_queued).await?;
        let granted: Leases = decode(status, &body).map_err(explain_self_conflict)?;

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
