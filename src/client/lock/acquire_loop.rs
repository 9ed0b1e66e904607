//! The one loop that acquires locks: for guards, elections, scheduled jobs, named holders and the CLI.
//!
//! One request can end without a usable result, although the caller still has time:
//!
//! - It drops out of the queue, because no node was reachable for longer than its grace period.
//! - Its grant is already lost when it arrives; see `late_grant`.
//! - It waits to join the grant of its named holder, and a newer build ends that wait.
//!
//! The loop then sends a request with a new ID, because the old ID would return the old result. One
//! deadline covers all requests: the wait plus the client's timeout.

use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use oarlock_core::limits::{LONG_WAIT_MS_MAX, WAIT_MS_MAX};
use oarlock_core::timing::{CLIENT_GRACE_MS, HEDGE_DELAY};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::acquire::cancellation::PendingAcquire;
use crate::acquire::cluster_wait::Queued;
use crate::acquire::encoded::queuing_wait_ms;
use crate::acquire::id_source::IdSource;
use crate::acquire::route::acquire_by_route;
use crate::call::Call;
use crate::client::Client;
use crate::clock::{ms, since_boot};
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::lock::guard::LockGuard;
use crate::lock::keep_alive::{LateRelease, counts_as_lost, lease_ids_of, release_all};
use crate::lock::late_grant::{RELEASE_TIMEOUT, after_late_grant, has_dropped_out, is_late_grant};
use crate::request::id::request_id;
use crate::transport::backoff::jitter;
use crate::wire::{AcquireManyRequest, Lease, WithTerms};

/// Delay before another request after a late grant. A very short maximum hold time makes every grant
/// late, and would otherwise cause a busy loop.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The state that the steps of one acquire share.
pub struct Acquire<'a> {
    client: &'a Client,
    /// The current request. It always has a request ID.
    request: WithTerms<AcquireManyRequest>,
    id_source: IdSource,
    call: Call,
    /// The end of the wait, as time since boot.
    wait_until: Duration,
    on_queued: Mutex<&'a mut (dyn FnMut(Queued) + Send)>,
    /// See [`Acquire::reporting_unused`].
    failure: Option<&'static str>,
}

/// How an acquire has ended without its locks. `I` is the result of the caller's interruption.
#[derive(Debug)]
pub enum AcquireLoopError<I> {
    /// The request was rejected, or has no final response.
    Failed(ClientError),
    /// The locks were granted, but could not be used.
    Unused(ClientError),
    /// The caller has interrupted the request.
    Interrupted {
        /// The result of the interruption.
        by: I,
        /// Whether the cluster has confirmed that the request neither holds nor waits for a lock.
        is_cancelled: bool,
    },
}

impl From<AcquireLoopError<!>> for ClientError {
    fn from(error: AcquireLoopError<!>) -> Self {
        let (AcquireLoopError::Failed(error) | AcquireLoopError::Unused(error)) = error;
        error
    }
}

/// Leases that are still held, and their local deadline.
type Grant = (Vec<Lease>, Trust);
/// Returns the time before their deadline at which the guard of these leases reports a loss. It is
/// `None` for leases without a guard, and returns `None` for the default.
type Notice<'a> = Option<&'a (dyn Fn(&[Lease]) -> Option<Duration> + Sync)>;

impl<'a> Acquire<'a> {
    /// Starts the deadline of an acquire, which waits for the request's `wait_ms`. If the request
    /// has an ID, other calls may share its leases, so it is sent only once and as it is.
    pub fn new(
        client: &'a Client,
        mut request: WithTerms<AcquireManyRequest>,
        on_queued: &'a mut (dyn FnMut(Queued) + Send),
    ) -> Self {
        let id_source = IdSource::of_request(&mut request);
        // The grace period keeps the request queued while the client reconnects to another node.
        request.request.grace_ms.get_or_insert(CLIENT_GRACE_MS);

        let wait_ms = request.request.wait_ms;
        let wait = Duration::from_millis(wait_ms.unwrap_or(0));
        let (call, wait_until) = (client.waiting_call(wait), since_boot().saturating_add(wait));
        let on_queued = Mutex::new(on_queued);
        let mut acquire =
            Self { client, request, id_source, call, wait_until, on_queued, failure: None };
        if let Some(wait_ms) = wait_ms {
            acquire.set_wait(wait_ms);
        }
        acquire
    }

    /// Makes this the acquire of a job, whose release would count as a successful run. A grant that
    /// the job does not get is reported as failed, with this reason. Nothing is released in the
    /// background, so the caller must interrupt the acquire instead of dropping it.
    #[must_use]
    pub fn reporting_unused(mut self, reason: &'static str) -> Self {
        self.failure = Some(reason);
        self
    }

    /// The ID of the last request, with which a later call can learn its outcome.
    pub fn request_id(&self) -> &str {
        self.request.request.request_id.as_deref().unwrap_or_default()
    }

    /// Acquires the locks, and returns a guard that renews them. `stop_before` chooses its notice of
    /// a loss. If `interrupt` completes first, the request is cancelled.
    pub async fn guard<I>(
        &mut self,
        stop_before: impl Fn(&[Lease]) -> Option<Duration> + Sync,
        interrupt: impl Future<Output = I>,
    ) -> Result<LockGuard, AcquireLoopError<I>> {
        let (leases, trust) = self.acquire_loop(Some(&stop_before), interrupt).await?;
        let stop_before = stop_before(&leases);
        Ok(self.client.start_guard(leases, trust, stop_before, LateRelease::Harmless))
    }

    /// Like [`Acquire::guard`], for leases that the caller renews itself.
    pub async fn leases<I>(
        &mut self,
        interrupt: impl Future<Output = I>,
    ) -> Result<(Vec<Lease>, Trust), AcquireLoopError<I>> {
        self.acquire_loop(None, interrupt).await
    }

    /// Sends requests until one has a grant that is still held, or until the deadline.
    async fn acquire_loop<I>(
        &mut self,
        notice: Notice<'_>,
        interrupt: impl Future<Output = I>,
    ) -> Result<Grant, AcquireLoopError<I>> {
        let mut interrupt = pin!(interrupt);
        let mut had_late_grant = false;
        let mut superseded_by = None;
        loop {
            match self.acquire_once(notice, interrupt.as_mut()).await {
                Err(AcquireLoopError::Unused(error)) if self.retries_after(&error) => {
                    had_late_grant = true;
                    sleep(jitter(RETRY_DELAY)).await;
                }
                Err(AcquireLoopError::Failed(error))
                    if self.requeues(&error, &mut superseded_by) => {}
                Err(AcquireLoopError::Failed(error)) if had_late_grant => {
                    return Err(AcquireLoopError::Failed(after_late_grant(error)));
                }
                result => return result,
            }

            self.request.request.request_id = Some(request_id());
            self.set_wait(queuing_wait_ms(self.wait_left_ms()));
        }
    }

    /// Sends the current request, and returns its grant if that is still held.
    async fn acquire_once<I>(
        &self,
        notice: Notice<'_>,
        interrupt: Pin<&mut impl Future<Output = I>>,
    ) -> Result<Grant, AcquireLoopError<I>> {
        let (client, request, id_source) = (self.client, &self.request, self.id_source);
        let call = self.call.follow_up();
        let mut pending = PendingAcquire::new(client, &call, id_source, || request.clone());
        if self.failure.is_some() {
            pending.disarm();
        }

        let result = {
            let on_queued = pending.listener(|queued| {
                self.on_queued.lock().unwrap_or_else(PoisonError::into_inner)(queued);
            });
            let mut acquiring = Box::pin(async {
                let (granted, trust) = tokio::select! {
                    biased;
                    result = acquire_by_route(client, &call, request, id_source, &on_queued) => result?,
                    never = keep_session(client, &request.request) => never,
                };
                pending.record_grant(&granted.leases);
                Ok::<_, ClientError>(self.accept(&call, granted.leases, trust, notice).await)
            });
            tokio::select! {
                biased;
                by = interrupt => {
                    // The cluster rejects the report of an unused grant if the waiter was
                    // disconnected at the grant, so a queued request stays connected.
                    let _connection_guard = pending.has_lease_ids().then_some(acquiring);
                    let cancelling = Box::pin(pending.cancel(self.failure));
                    let is_cancelled = timeout(RELEASE_TIMEOUT, cancelling).await.unwrap_or(false);
                    return Err(AcquireLoopError::Interrupted { by, is_cancelled });
                }
                result = &mut acquiring => result,
            }
        };
        pending.record_result(&result);

        match result {
            Ok(accepted) => accepted.map_err(AcquireLoopError::Unused),
            // The lease has expired before a node could respond, so there is nothing to release.
            Err(error) if is_late_grant(&error) && id_source != IdSource::Application => {
                Err(AcquireLoopError::Unused(ClientError::late_grant(&error.to_string())))
            }
            Err(error) => Err(AcquireLoopError::Failed(error)),
        }
    }

    /// Returns a grant that is still held, and gives any other back.
    async fn accept(
        &self,
        call: &Call,
        leases: Vec<Lease>,
        trust: Trust,
        notice: Notice<'_>,
    ) -> Result<Grant, ClientError> {
        // Leases without a guard are renewed only if they would otherwise count as lost.
        if notice.is_none() && !counts_as_lost(trust, None) {
            return Ok((leases, trust));
        }

        let stop_before = notice.and_then(|notice| notice(&leases));
        match self.client.confirm_grant(call, &leases, trust, stop_before).await {
            Ok(trust) => Ok((leases, trust)),
            Err(error) => {
                // A failure stays with a joined grant, so it is only for a job that finally fails.
                let spares_joined = notice.is_none() || self.retries_after(&error);
                Box::pin(self.discard_grant(&leases, &error, spares_joined)).await;
                Err(error)
            }
        }
    }

    /// Gives back a grant that cannot be used because of `error`. At the deadline of the acquire,
    /// the release continues in the background; see [`Client::given_back`].
    async fn discard_grant(&self, leases: &[Lease], error: &ClientError, spares_joined: bool) {
        // Other jobs of the named holder, or other calls with the same ID, may rely on the leases.
        if self.id_source != IdSource::Generated {
            return;
        }

        if let Some(reason) = self.failure {
            let holder = self.request.terms.holder.as_ref().filter(|_| spares_joined);
            let lease_ids = unjoined_lease_ids(self.client, holder, leases).await;
            self.client.report_unused(lease_ids, reason).await;
        }
        // If the report has not arrived, a release would tell other hosts that the job is done.
        if self.request.terms.once.is_some() {
            return;
        }

        // If the release fails, the locks are free after their TTL.
        let (client, lease_ids) = (self.client.clone(), lease_ids_of(leases));
        let (result_sender, result_receiver) = oneshot::channel();
        self.client.spawn_cleanup(async move {
            let _ = result_sender.send(release_all(&client, &lease_ids).await);
        });

        // Another request must not overtake the release, or the caller's own lease would block it.
        let mut wait_until = self.call.request_deadline(Duration::ZERO);
        if !is_late_grant(error) {
            wait_until = wait_until.min(Instant::now() + RELEASE_TIMEOUT);
        }
        let _ = timeout_at(wait_until, result_receiver).await;
    }

    /// Whether the loop may replace the request. The application's own ID may have the result of an
    /// earlier call, and the grant of a scheduled job has used up its tick.
    fn may_send_again(&self) -> bool {
        self.id_source != IdSource::Application && self.request.terms.once.is_none()
    }

    /// Whether another request follows a grant that cannot be used because of `error`.
    fn retries_after(&self, error: &ClientError) -> bool {
        self.may_send_again()
            && is_late_grant(error)
            && Instant::now() + RETRY_DELAY < self.call.deadline()
    }

    /// Whether another request follows this error. `superseded_by` is the newest build that has
    /// ended an earlier request.
    fn requeues(&self, error: &ClientError, superseded_by: &mut Option<u64>) -> bool {
        let ClientError::Refused(problem) = error else { return false };
        if !self.may_send_again() {
            return false;
        }

        // A newer build ends the waits of older ones as soon as it queues, even a wait to join the
        // holder's own grant. A new request to join is rejected only if the newer build was granted
        // the lock, so send one for each higher build number. `None` compares as less.
        if self.request.terms.inside == Some(true) && problem.newer_build > *superseded_by {
            *superseded_by = problem.newer_build;
            return true;
        }

        // A request without a wait would fail with `lock-held`, and hide how the wait has ended.
        has_dropped_out(error) && self.wait_left_ms() > 0
    }

    fn wait_left_ms(&self) -> u64 {
        ms(self.wait_until.saturating_sub(since_boot()))
    }

    fn set_wait(&mut self, wait_ms: u64) {
        // The server reads a take-over that waits for exactly an hour as having no time limit.
        let looks_unlimited = wait_ms == WAIT_MS_MAX && self.request.terms.take_over.is_some();
        let wait_ms = if looks_unlimited { wait_ms + 1 } else { wait_ms.min(LONG_WAIT_MS_MAX) };
        self.request.request.wait_ms = Some(wait_ms);
    }
}

/// Returns the IDs of the leases that share their grant with no other lease of the named holder.
/// Without a holder, or if the cluster does not tell, returns all of them.
async fn unjoined_lease_ids(
    client: &Client,
    holder_name: Option<&String>,
    leases: &[Lease],
) -> Vec<String> {
    let mut holder_leases = Vec::new();
    if let Some(name) = holder_name
        && let Ok(Ok(Some(holder))) = timeout(RELEASE_TIMEOUT, client.holder(name).inspect()).await
    {
        holder_leases = holder.leases;
    }

    let is_joined = |own: &Lease| {
        let mut others = holder_leases.iter().filter(|other| other.lease.lease_id != own.lease_id);
        others.any(|other| other.lease.lock == own.lock && other.lease.token == own.token)
    };
    leases.iter().filter(|own| !is_joined(own)).map(|own| own.lease_id.clone()).collect()
}

/// Renews the session of a request during its wait, in which the caller may be unable to.
async fn keep_session(client: &Client, request: &AcquireManyRequest) -> ! {
    if let Some(session_id) = &request.session_id
        && request.wait_ms > Some(0)
    {
        loop {
            let interval = match Box::pin(client.renew_session(session_id)).await {
                Ok(session) => Duration::from_millis(session.ttl_ms) / 3,
                // Retry soon. If the session has ended, the acquire fails too, and reports that.
                Err(_) => HEDGE_DELAY,
            };
            sleep(interval).await;
        }
    }
    pending().await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::options::Options;
    use crate::wire::{ClaimRequest, TtlMs};

    /// Returns the listener of a fake node, a client of it, and a request without a wait.
    async fn fake_node() -> (TcpListener, Client, WithTerms<AcquireManyRequest>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let endpoints = vec![listener.local_addr().expect("the socket is bound").to_string()];
        let locks = vec![ClaimRequest { name: "a".to_owned(), ..ClaimRequest::default() }];
        let owner = Some("test".to_owned());
        let request = AcquireManyRequest {
            locks,
            owner,
            ttl_ms: TtlMs::Ms(30_000),
            ..AcquireManyRequest::default()
        };
        (listener, Client::new(Options { endpoints, ..Options::default() }), request.into())
    }

    async fn reject(listener: &TcpListener, status: u16, kind: &str) {
        let problem = serde_json::json!({ "type": kind, "title": "", "status": status, "detail": "",
            "outcome": "not_done", "retry_after_ms": (status == 429).then_some(300) });
        respond(listener, status, &problem).await;
    }

    /// Responds to one acquire, and waits until the client has read the response.
    async fn respond(listener: &TcpListener, status: u16, body: &serde_json::Value) {
        let (mut stream, _) = listener.accept().await.expect("a client connects");
        let mut received = Vec::new();
        while !received.ends_with(b"}") {
            assert!(stream.read_buf(&mut received).await.expect("the read succeeds") > 0);
        }

        let body = body.to_string();
        let head = format!("HTTP/1.1 {status} x\r\nconnection: close\r\n");
        let response = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.expect("the write succeeds");
        let _ = stream.read_to_end(&mut received).await;
    }

    #[tokio::test]
    async fn interruption_during_rate_pause_sends_nothing() {
        // Only the first request gets a response, so a second one would stay unconfirmed.
        let (listener, client, request) = fake_node().await;
        let interrupted = async {
            reject(&listener, 429, "quota-exceeded").await;

            // The acquire has to see the response before the interruption.
            tokio::task::yield_now().await;
        };

        let result = Acquire::new(&client, request, &mut drop).leases(interrupted).await;
        assert!(
            matches!(result, Err(AcquireLoopError::Interrupted { is_cancelled: true, .. })),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn interruption_during_first_renewal_ends_acquire() {
        let (listener, client, request) = fake_node().await;
        let interrupted = async {
            // The grant has too little time left for its guard, and its renewal gets no response.
            let lease = serde_json::json!({ "lock": "a", "lease_id": "1", "token": 1, "owner": "test",
                "mode": "exclusive", "ttl_ms": 30_000, "remaining_ms": 100, "waited_ms": 0 });
            respond(&listener, 200, &lease).await;
            listener.accept().await.expect("the client sends a renewal")
        };

        let result = Acquire::new(&client, request, &mut drop).guard(|_| None, interrupted).await;
        assert!(matches!(result, Err(AcquireLoopError::Interrupted { .. })), "{result:?}");
    }

    #[tokio::test]
    async fn rejection_after_rate_pause_needs_no_confirmation() {
        let (listener, client, request) = fake_node().await;
        tokio::spawn(async move {
            reject(&listener, 429, "quota-exceeded").await;
            reject(&listener, 409, "lock-held").await;
        });

        let result = Acquire::new(&client, request, &mut drop).leases(pending::<!>()).await;
        let error = ClientError::from(result.expect_err("the lock is held"));
        assert!(
            matches!(&error, ClientError::Refused(problem) if problem.status == 409),
            "{error}"
        );
    }
}
