//! The guard of a held lock: its token, how long it may be trusted, and the news of its loss.
//!
//! ```text
//!  grant                                  lost() completes      lease ends: others may hold
//!    |--- renewals --- no answer --- … ---|--- stop_before ---|-|
//!                                                    trust ends
//! ```

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::alarm;
use crate::client::Client;
use crate::error::ClientError;
use crate::keeper::{GuardState, Keeper, Loss, Reply, release_all, renew_all};
use crate::time::{Trust, since_boot};
use crate::wire::{Lease, Wanted};

/// How long a lock that cannot be kept may take to be released.
const RELEASE_MAX: Duration = Duration::from_secs(2);

/// Locks that are held, and renewed by a task of the runtime that acquired them.
///
/// Dropping the guard releases the locks in that task. A program whose runtime ends at the same moment, as at
/// the end of `main`, calls [`LockGuard::release`] instead, or [`Client::given_back`] afterwards: otherwise others wait
/// until the TTL is over.
///
/// The task needs its share of the runtime, or the locks are lost. Work that blocks a thread belongs into
/// `spawn_blocking`. [`LockGuard::lost`] and [`LockGuard::is_held`] report the loss in time all the same.
#[must_use = "a lock is released when its guard is dropped"]
pub struct LockGuard {
    client: Client,
    leases: Vec<Lease>,
    state: watch::Receiver<GuardState>,
    /// Asks the keeper to release.
    keeper: Option<oneshot::Sender<Reply>>,
}

impl fmt::Debug for LockGuard {
    /// Without lease ids, which are the right to release the locks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let locks: Vec<_> = self.leases.iter().map(|lease| (&lease.lock, lease.token)).collect();
        f.debug_struct("LockGuard").field("locks", &locks).finish_non_exhaustive()
    }
}

impl Client {
    /// Keeps locks that this program took with [`Client::acquire`] or [`Client::acquire_many`], as
    /// [`LockBuilder::acquire`](crate::LockBuilder::acquire) does. Renews them first if little is left of the
    /// trust in them.
    pub async fn keep(
        &self,
        leases: Vec<Lease>,
        mut trust: Trust,
        stop_before: Option<Duration>,
    ) -> Result<LockGuard, ClientError> {
        let lease_ids: Arc<[String]> = leases.iter().map(|it| it.lease_id.clone()).collect();
        let ttl = leases.iter().filter_map(|lease| lease.remaining_ms).min();
        // A long wait takes from the trust, because the clocks of client and leader may differ in rate.
        let fresh = ttl.map(|ms| Duration::from_millis(ms) * 9 / 10);
        if trust.left() < fresh {
            let renewed = Box::pin(renew_all(self.clone(), Arc::clone(&lease_ids))).await;
            if renewed.is_err() {
                // If this fails, the locks are free after their TTL.
                let _ = timeout(RELEASE_MAX, release_all(self, &lease_ids)).await;
            }
            trust = renewed?.0;
        }
        let (task, state) = Keeper::new(self.clone(), lease_ids, trust, stop_before);
        let (keeper, end) = oneshot::channel();
        tokio::spawn(task.run(end));
        Ok(LockGuard { client: self.clone(), leases, state, keeper: Some(keeper) })
    }
}

impl LockGuard {
    /// The fencing token, for everything that is written under the lock. With several locks it is the token of
    /// the first one, and protects all: each later grant, of any lock, has a greater token.
    pub fn token(&self) -> u64 {
        self.leases.first().map(|lease| lease.token).unwrap_or_default()
    }

    /// The leases as they were granted, in the order in which the locks were named.
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// How long the lock may be trusted unless it is renewed. It grows with each renewal.
    pub fn trust(&self) -> Trust {
        self.state.borrow().trust
    }

    /// Whether the lock is held and not about to be lost.
    pub fn is_held(&self) -> bool {
        let state = self.state.borrow();
        state.loss.is_none() && state.over_at.is_none_or(|over_at| since_boot() < over_at)
    }

    /// The requests of others for these locks, so that the program can give way. It learns them with its renewals.
    pub fn requests(&self) -> Requests {
        Requests { state: self.state.clone(), returned: None }
    }

    /// Completes when the lock is lost, early enough to stop work before another client can hold it; see
    /// [`LockBuilder::stop_before`](crate::LockBuilder::stop_before). It completes as well when the lock is
    /// released, so that no task goes on without it.
    ///
    /// Two cases leave no time: an operator who takes the lock away without a lock-delay, and a machine that was
    /// suspended. Only the token protects then.
    pub fn lost(&self) -> UntilLost {
        UntilLost { state: self.state.clone(), wait: Mutex::default() }
    }

    /// Follows the renewals, for programs that pass the end of the trust on to others.
    pub fn renewals(&self) -> Renewals {
        Renewals(self.state.clone())
    }

    /// Releases the lock and waits until the cluster confirms it. Fails with `lease-gone` if the lock had ended
    /// before. Dropping this future does not stop the release.
    pub async fn release(mut self) -> Result<(), ClientError> {
        let (reply, released) = oneshot::channel();
        let end = (reply, self.client.begin_return());
        let is_asked = self.keeper.take().is_some_and(|keeper| keeper.send(end).is_ok());
        if is_asked && let Ok(released) = released.await {
            return released;
        }
        // The runtime that renewed the lock has ended.
        let lease_ids: Vec<_> = self.leases.iter().map(|lease| lease.lease_id.clone()).collect();
        release_all(&self.client, &lease_ids).await
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if let Some(keeper) = self.keeper.take() {
            let (reply, _) = oneshot::channel();
            // This fails if the runtime of the keeper has ended.
            let _ = keeper.send((reply, self.client.begin_return()));
        }
    }
}

/// Completes with the reason when a lock is lost. Clones can be waited for side by side.
pub struct UntilLost {
    state: watch::Receiver<GuardState>,
    /// In a mutex that is never locked, so that tasks may share references.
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

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Loss> {
        let mut state = self.state.clone();
        let slot = self.wait.get_mut().unwrap_or_else(PoisonError::into_inner);
        let wait = slot.get_or_insert_with(|| {
            Box::pin(async move {
                loop {
                    let GuardState { over_at, loss, .. } = state.borrow_and_update().clone();
                    if let Some(loss) = loss {
                        return loss;
                    }
                    let why = tokio::select! {
                        biased;
                        changed = state.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => "the runtime has ended",
                        },
                        () = alarm::reached(over_at) => "the runtime that renews it is busy",
                    };
                    return Loss::NotRenewed(why.to_owned());
                }
            })
        });
        let loss = wait.as_mut().poll(context);
        if loss.is_ready() {
            *slot = None;
        }
        loss
    }
}

/// The requests of others for a lock, as its renewals report them.
#[derive(Debug, Clone)]
pub struct Requests {
    state: watch::Receiver<GuardState>,
    returned: Option<Wanted>,
}

impl Requests {
    /// Completes when another request waits first, or a newer build; `None` once the lock is lost or released.
    pub async fn next(&mut self) -> Option<Wanted> {
        loop {
            let GuardState { loss, wanted, .. } = self.state.borrow_and_update().clone();
            if loss.is_some() {
                return None;
            }
            let is_news = match (&wanted, &self.returned) {
                (Some(wanted), Some(returned)) => !wanted.is_same(returned),
                (wanted, _) => wanted.is_some(),
            };
            self.returned.clone_from(&wanted);
            if is_news {
                return wanted;
            }
            self.state.changed().await.ok()?;
        }
    }
}

/// The renewals of a lock, as they happen.
#[derive(Debug, Clone)]
pub struct Renewals(watch::Receiver<GuardState>);

impl Renewals {
    /// The trust after the next renewal; `None` once the lock is lost or released.
    pub async fn next(&mut self) -> Option<Trust> {
        self.0.changed().await.ok()?;
        let state = self.0.borrow_and_update();
        state.loss.is_none().then_some(state.trust)
    }
}
