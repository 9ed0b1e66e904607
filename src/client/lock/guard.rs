//! The guard of a held lock, which exposes its fencing token, its local deadline and its loss.
//!
//! ```text
//!  grant                                  lost() completes      lease ends: others may hold
//!    |--- renewals -- no response -- … ---|--- stop_before ---|-|
//!                                                    local deadline
//! ```

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::acquire::self_conflict::HeldGuard;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::lock::keep_alive::{
    GuardState, KeepAlive, LateRelease, Loss, ReleaseRequest, lease_ids_of, release_all,
    release_or_report,
};
use crate::lock::late_grant::RELEASE_TIMEOUT;
use crate::lock::loss_timer;
use crate::wire::{FailureRequest, FailureResponse, Lease, Wanted, WorkResult};

/// The reason of a loss that the keep-alive task has not reported in time. The CLI prints it too, so
/// the advice for Rust programs is in the documentation of [`LockGuard`].
const OVERDUE_REASON: &str = "the process was paused, or the task that renews the lock was blocked";

/// Holds one or more locks, which a background task renews on the runtime that acquired them.
///
/// Dropping the guard releases the locks in that task. If the runtime is about to shut down, as at
/// the end of `main`, call [`LockGuard::release`], or [`Client::given_back`] after the drop.
/// Otherwise other clients must wait until the TTL expires.
///
/// A release counts as a success of the work. A guard that is dropped by a panic reports a failure
/// instead, and so does any dropped guard from [`Client::once`].
///
/// The locks are lost if the task is starved, so run blocking work in `spawn_blocking`.
/// [`LockGuard::lost`] and [`LockGuard::is_held`] report the loss in time even then.
#[must_use = "a lock is released when its guard is dropped"]
pub struct LockGuard {
    client: Client,
    leases: Vec<Lease>,
    state: watch::Receiver<GuardState>,
    /// Signals the keep-alive task to release the locks. Dropping the sender only stops the task.
    /// `None` once the guard is no longer responsible for the locks.
    release_sender: Mutex<Option<oneshot::Sender<ReleaseRequest>>>,
    releases_on_drop: AtomicBool,
    /// Whether only [`LockGuard::release`] counts as a success.
    fails_on_drop: bool,
    _held_guard: HeldGuard,
}

impl fmt::Debug for LockGuard {
    /// Omits the lease ids, which are secrets that allow releasing the locks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let locks: Vec<_> = self.leases.iter().map(|lease| (&lease.lock, lease.token)).collect();
        f.debug_struct("LockGuard").field("locks", &locks).finish_non_exhaustive()
    }
}

impl Client {
    /// Wraps leases from [`Client::acquire`] or [`Client::acquire_locks`] in a guard that renews
    /// them, as [`LockBuilder::acquire`](crate::LockBuilder::acquire) does. Renews them first if
    /// `trust` has less than 90 % of their remaining time left.
    ///
    /// If the locks are already lost, releases them and fails with [`ClientError::Unknown`].
    pub async fn keep(
        &self,
        leases: Vec<Lease>,
        trust: Trust,
        stop_before: Option<Duration>,
    ) -> Result<LockGuard, ClientError> {
        match self.confirm_grant(&self.call(), &leases, trust, stop_before).await {
            Ok(trust) => Ok(self.start_guard(leases, trust, stop_before, LateRelease::Harmful)),
            Err(error) => {
                // The caller gets no guard that could release the locks. If this fails too, they
                // are free after their TTL.
                let lease_ids = lease_ids_of(&leases);
                let _ = timeout(RELEASE_TIMEOUT, release_all(self, &lease_ids)).await;
                Err(error)
            }
        }
    }

    /// Starts the task that renews the leases, and returns their guard.
    pub(crate) fn start_guard(
        &self,
        leases: Vec<Lease>,
        trust: Trust,
        stop_before: Option<Duration>,
        late_release: LateRelease,
    ) -> LockGuard {
        let lease_ids = lease_ids_of(&leases);
        let client = self.clone();
        let (keep_alive, state) = KeepAlive::new(client.clone(), lease_ids, trust, stop_before);
        let (release_sender, release_receiver) = oneshot::channel();
        // Only a test cluster pushes revocations, which the task matches by fencing token.
        let fencing_tokens = leases.iter().map(|lease| lease.token).collect();
        tokio::spawn(keep_alive.run(fencing_tokens, late_release, release_receiver));

        // `HeldGuard` registers the grants, so that an error can say that this process holds the
        // lock.
        LockGuard {
            client,
            _held_guard: HeldGuard::new(&leases),
            leases,
            state,
            release_sender: Mutex::new(Some(release_sender)),
            releases_on_drop: AtomicBool::new(true),
            fails_on_drop: false,
        }
    }
}

impl LockGuard {
    /// The fencing token to send with every write under the lock. With multiple locks this is the
    /// token of the first. It protects all of them, because every later grant of any lock has a
    /// greater token.
    pub fn token(&self) -> u64 {
        self.leases.first().map_or_default(|lease| lease.token)
    }

    /// The leases as originally granted, in request order.
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// The local deadline until which the lock may be assumed held. Each renewal extends it.
    pub fn trust(&self) -> Trust {
        self.state.borrow().lease_deadline
    }

    /// Whether the lock is held and not about to be lost.
    pub fn is_held(&self) -> bool {
        // A test expects a force release to take effect before the keep-alive task has run.
        if let Some(revocations) = &self.client.revocations
            && self.leases.iter().any(|lease| revocations.borrow().contains_key(&lease.token))
        {
            return false;
        }

        // A successful `report_failure` removes the sender and ends the hold, but the keep-alive
        // task may not have published that yet.
        if self.release_sender().is_none() {
            return false;
        }

        let state = self.state.borrow();
        if state.loss.is_some() {
            return false;
        }

        // The keep-alive task reports nothing while its runtime is blocked, so check the clock too.
        !state.is_overdue()
    }

    /// Why the current renewal has not succeeded yet, if an attempt has already failed.
    #[doc(hidden)]
    pub fn renewal_error(&self) -> Option<String> {
        self.state.borrow().renewal_error.clone()
    }

    /// Reports other clients that wait for these locks, so that the application can yield. The
    /// information is updated with each renewal.
    pub fn requests(&self) -> Requests {
        Requests { state: self.state.clone(), last_seen: None }
    }

    /// Completes when the lock is lost, early enough to stop work before another client can acquire
    /// it; see [`LockBuilder::stop_before`](crate::LockBuilder::stop_before). Also completes when
    /// the lock is released, so that no task continues without it.
    ///
    /// There is no advance warning when the host was suspended, or when the lease was ended without
    /// this guard: by a release with its lease ID, or by a force-release without a lock-delay. The
    /// next renewal detects those. Only the fencing token protects the resource until then.
    pub fn lost(&self) -> UntilLost {
        UntilLost { state: self.state.clone(), wait: Mutex::default() }
    }

    /// Reports each renewal, for applications that pass the local deadline on to other components.
    pub fn renewals(&self) -> Renewals {
        Renewals(self.state.clone())
    }

    /// Releases the lock and waits for confirmation. Fails with `lease-gone` if the lease had
    /// already ended. Dropping this future does not cancel the release. If no node responds in
    /// time, this fails, and the release is retried in the background, except after [`Client::keep`].
    ///
    /// Does nothing after [`LockGuard::report_failure`] has succeeded.
    pub async fn release(self) -> Result<(), ClientError> {
        self.end(None).await
    }

    /// Releases the lock, with a report if there is the reason of a `failure`.
    pub(crate) async fn end(self, failure: Option<&'static str>) -> Result<(), ClientError> {
        let Some(release_sender) = self.release_sender().take() else { return Ok(()) };

        // The keep-alive task sends the release, so that it continues if this future is dropped.
        let (result_sender, result_receiver) = oneshot::channel();
        let request =
            ReleaseRequest { failure, result_sender, cleanup_guard: self.client.begin_cleanup() };
        if release_sender.send(request).is_ok()
            && let Ok(result) = result_receiver.await
        {
            return result;
        }

        // The runtime of the keep-alive task has shut down, so release directly.
        release_or_report(&self.client, &self.lease_ids(), failure).await
    }

    /// Reports that the work under the lock has ended without success, instead of releasing the
    /// lock. With `keep`, the lock stays held until [`Client::release_kept`] or a release by its
    /// lease id. Otherwise it is released, with its lock-delay if the work was
    /// [stopped](WorkResult::Stopped). See [`Client::report_failure`].
    ///
    /// Stop the other tasks that work under the lock first. Unlike a release, a report can free the
    /// lock before [`LockGuard::lost`] completes.
    ///
    /// `Ok` means that the cluster has processed the report, so check the `status` of each lease. A
    /// lease that had already ended is [`Lost`](crate::wire::FailedLeaseStatus::Lost), and its lock
    /// is not kept.
    ///
    /// From the start of this call, dropping the guard no longer releases the lock: the next
    /// holder must not start because a report has failed. After an error, the guard still renews
    /// the lock. Call this method again, call [`LockGuard::release`], or drop the guard to let the
    /// lease expire. After a success, the guard has no effect on the lock.
    pub async fn report_failure(
        &self,
        result: WorkResult,
        reason: impl Into<String>,
        keep: bool,
    ) -> Result<FailureResponse, ClientError> {
        // This comes first, because the report may be applied even if this future is dropped.
        self.releases_on_drop.store(false, Relaxed);

        let request =
            FailureRequest { keep, ..FailureRequest::new(self.lease_ids(), result, reason) };
        let response = self.client.report_failure(&request).await?;

        *self.release_sender() = None;
        Ok(response)
    }

    /// Stops the renewals without a release. The lease expires after its TTL, and its lock-delay
    /// then applies, unless something else renews or releases it.
    pub fn stop_renewing(self) {
        self.releases_on_drop.store(false, Relaxed);
    }

    /// Whether dropping the guard releases the locks.
    pub(crate) fn releases_on_drop(&self) -> bool {
        self.releases_on_drop.load(Relaxed)
    }

    /// Makes a drop report a failure.
    pub(crate) fn failing_on_drop(mut self) -> Self {
        self.fails_on_drop = true;
        self
    }

    /// The reason of the failure that a drop on this thread reports, if any.
    pub(crate) fn failure_on_drop(&self) -> Option<&'static str> {
        if std::thread::panicking() {
            return Some("panic");
        }
        self.fails_on_drop.then_some("the guard was dropped without a release")
    }

    fn release_sender(&self) -> MutexGuard<'_, Option<oneshot::Sender<ReleaseRequest>>> {
        self.release_sender.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lease_ids(&self) -> Vec<String> {
        self.leases.iter().map(|lease| lease.lease_id.clone()).collect()
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // After `release`, there is nothing left to do.
        let Some(release_sender) = self.release_sender().take() else { return };

        if self.releases_on_drop() {
            // No caller waits for the result. Sending fails if the task's runtime has shut down.
            let (result_sender, _) = oneshot::channel();
            let _ = release_sender.send(ReleaseRequest {
                failure: self.failure_on_drop(),
                result_sender,
                cleanup_guard: self.client.begin_cleanup(),
            });
        }
    }
}

/// A future that completes with the reason when a lock is lost. Clones can be awaited concurrently.
pub struct UntilLost {
    state: watch::Receiver<GuardState>,
    /// The mutex is never locked; it only makes this type `Sync`.
    wait: Mutex<Option<Pin<Box<dyn Future<Output = Loss> + Send>>>>,
}

impl Clone for UntilLost {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), wait: Mutex::default() }
    }
}

impl fmt::Debug for UntilLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UntilLost").field(&self.state.borrow().loss).finish()
    }
}

impl Future for UntilLost {
    type Output = Loss;

    /// Completes once the keep-alive task reports the loss of the lock, or the time has come at
    /// which the lock counts as lost even without a report.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Loss> {
        let Self { state, wait } = &mut *self;
        let slot = wait.get_mut().unwrap_or_else(PoisonError::into_inner);
        let future = slot.get_or_insert_with(|| Box::pin(wait_for_loss(state.clone())));

        // A finished future must not be polled again, so a later poll starts a new one.
        let poll = future.as_mut().poll(context);
        if poll.is_ready() {
            *slot = None;
            return poll;
        }

        // The timer's thread may not have run yet after a process pause. Without this check, a
        // biased `select!` would run one more step of the work.
        let published = state.borrow();
        if published.is_overdue() {
            let timeout = || published.loss_by_timeout(OVERDUE_REASON.to_owned());
            return Poll::Ready(published.loss.clone().unwrap_or_else(timeout));
        }
        Poll::Pending
    }
}

/// Waits until the keep-alive task reports a loss, or fails to report anything in time.
async fn wait_for_loss(mut state: watch::Receiver<GuardState>) -> Loss {
    loop {
        let published = state.borrow_and_update().clone();
        if let Some(loss) = published.loss {
            return loss;
        }

        // A report takes precedence over the timer: it has a later deadline or the exact reason.
        tokio::select! {
            biased;
            changed = state.changed() => {
                if changed.is_err() {
                    let reason = "the runtime that renews the lock has shut down";
                    return Loss::NotRenewed(reason.to_owned());
                }
            }
            () = loss_timer::reached(published.assume_lost_at) => {
                return published.loss_by_timeout(OVERDUE_REASON.to_owned());
            }
        }
    }
}

/// A stream of competing requests for a held lock, as reported by its renewals.
#[derive(Debug, Clone)]
pub struct Requests {
    state: watch::Receiver<GuardState>,
    /// The competing request of the last renewal that `next` has seen.
    last_seen: Option<Wanted>,
}

impl Requests {
    /// Completes when the first waiter changes or a newer build waits. Returns `None` once the lock
    /// is lost or released.
    pub async fn next(&mut self) -> Option<Wanted> {
        loop {
            let GuardState { loss, competing_request, .. } = self.state.borrow_and_update().clone();
            if loss.is_some() {
                return None;
            }

            // Every renewal reports the first waiter again, with a longer waiting time.
            let previous = std::mem::replace(&mut self.last_seen, competing_request.clone());
            if let Some(current) = competing_request
                && previous.is_none_or(|previous| !current.is_same(&previous))
            {
                return Some(current);
            }

            // This fails if the runtime of the keep-alive task has shut down.
            self.state.changed().await.ok()?;
        }
    }
}

/// A stream that notifies the application each time the client renews the lease of a held lock in
/// the background.
#[derive(Debug, Clone)]
pub struct Renewals(watch::Receiver<GuardState>);

impl Renewals {
    /// Returns the local deadline after the next renewal, or `None` once the lock is lost or
    /// released.
    pub async fn next(&mut self) -> Option<Trust> {
        // This fails once the keep-alive task has ended.
        self.0.changed().await.ok()?;

        let state = self.0.borrow_and_update();
        if state.loss.is_some() { None } else { Some(state.lease_deadline) }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::clock::since_boot;

    /// The state of a guard whose keep-alive task has missed its time.
    fn overdue_state(is_at_max_hold: bool) -> GuardState {
        let now = since_boot();
        GuardState {
            renewal_error: None,
            lease_deadline: Trust::new(now, 0, Some(1_000)),
            assume_lost_at: Some(now),
            is_at_max_hold,
            loss: None,
            competing_request: None,
        }
    }

    async fn loss_without_report(is_at_max_hold: bool) -> Loss {
        let (_stalled_task, state) = watch::channel(overdue_state(is_at_max_hold));
        wait_for_loss(state).await
    }

    #[test]
    fn overdue_lock_is_lost_at_the_first_poll() {
        // Repeat, because the timer's thread can win the race.
        for _ in 0..100 {
            let (_stalled_task, state) = watch::channel(overdue_state(false));
            let mut lost = UntilLost { state, wait: Mutex::default() };
            let poll = Pin::new(&mut lost).poll(&mut Context::from_waker(Waker::noop()));
            assert!(matches!(poll, Poll::Ready(Loss::NotRenewed(_))), "{poll:?}");
        }
    }

    #[tokio::test]
    async fn overdue_loss_gives_no_advice_about_rust() {
        let message = loss_without_report(false).await.to_string();
        assert!(message.contains("paused") && !message.contains("spawn_blocking"), "{message}");
    }

    #[tokio::test]
    async fn stalled_renewal_task_does_not_hide_max_hold() {
        assert!(matches!(loss_without_report(true).await, Loss::MaxHoldOver));
        assert!(matches!(loss_without_report(false).await, Loss::NotRenewed(_)));
    }
}
