//! Acquires one lock through `POST /v1/locks/{name}`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use oarlock_core::timing::CLIENT_GRACE_MS;

use crate::acquire::cancellation::PendingAcquire;
use crate::acquire::cluster_wait::OnQueued;
use crate::acquire::encoded::EncodedAcquire;
use crate::acquire::id_source::IdSource;
use crate::acquire::route::to_multi_lock;
use crate::acquire::validation::check_acquire;
use crate::api::locks::lock_path;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::request::json::{decode, encode};
use crate::wire::{AcquireRequest, Lease};

impl Client {
    /// Acquires a lock, waiting for up to the request's `wait_ms`. Returns the lease and its local
    /// deadline.
    ///
    /// A request id is generated if there is none, so that retries cannot acquire twice. A request
    /// with a caller-supplied id may be a retry, so its time in the queue does not count towards
    /// the deadline: renew the lease before you rely on it.
    ///
    /// Specify the full wait in the first request. It costs nothing extra for a free lock, and
    /// saves a request for a held one.
    ///
    /// With a generated id, dropping this future leaves the queue and releases any grant in a
    /// background task. The same happens after [`ClientError::Unknown`].
    ///
    /// `grace_ms` defaults to 20 s, so that the queue position survives a hung node. For several
    /// locks, for options such as a build number, and to see the queue position, use
    /// [`Client::acquire_locks`].
    pub async fn acquire(
        &self,
        name: &str,
        mut request: AcquireRequest,
    ) -> Result<(Lease, Trust), ClientError> {
        let id_source = IdSource::of(&mut request.request_id);
        request.grace_ms.get_or_insert(CLIENT_GRACE_MS);

        // `pending` takes the multi-lock form, and the route leads back to the single-lock
        // endpoint.
        let call = self.waiting_call(Duration::from_millis(request.wait_ms.unwrap_or(0)));
        let mut pending =
            PendingAcquire::new(self, &call, id_source, || to_multi_lock(name, &request));
        let result =
            self.acquire_one(&call, name, &request, id_source, &pending.listener(drop)).await;
        pending.record_result(&result);
        result
    }

    /// Sends a request that has a request id. Returns the lease, and the local deadline until which
    /// the client may assume that it holds it. The caller is responsible for any cleanup.
    pub(crate) async fn acquire_one(
        &self,
        call: &Call,
        name: &str,
        request: &AcquireRequest,
        id_source: IdSource,
        on_queued: OnQueued<'_>,
    ) -> Result<(Lease, Trust), ClientError> {
        check_acquire(name, request).map_err(ClientError::Refused)?;

        let wait = Duration::from_millis(request.wait_ms.unwrap_or(0));
        let path = lock_path(name);
        let key = self.lock_key([name]);
        let acquire = EncodedAcquire { path: &path, body: encode(request)?, wait, id_source };
        let ((status, body), sent_at) = self.send_acquire(call, acquire, key, on_queued).await?;
        let lease: Lease = decode(status, &body)?;

        // A short TTL makes later renewals try another node sooner.
        self.observe_ttl(lease.ttl_ms);

        // A node allows only brief waits on the multiplexed connection, so after a long wait the
        // next acquire skips that connection. A request without a wait says nothing about this.
        if !wait.is_zero() {
            self.nodes.last_wait_ms.store(lease.waited_ms, Relaxed);
        }

        let lease_deadline = id_source.lease_deadline(sent_at, &lease);
        Ok((lease, lease_deadline))
    }
}
