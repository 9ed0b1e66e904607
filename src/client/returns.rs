//! What a client gives back in tasks of its own: places in queues and locks that the program dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::client::{Client, IdFrom};
use crate::error::{AcquireError, ClientError};
use crate::take::{Way, take};
use crate::wait::{Queued, SHORTEST_WAIT_MS};
use crate::wire::{AcquireManyRequest, WithTerms};

/// One thing that is being given back, until it is dropped.
pub(crate) struct Return(Arc<watch::Sender<usize>>);

impl Drop for Return {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Client {
    /// Notes that something is being given back.
    pub(crate) fn begin_return(&self) -> Return {
        self.returns.send_modify(|count| *count += 1);
        Return(Arc::clone(&self.returns))
    }

    /// Gives something back in a task of its own. Without a runtime, a place in a queue ends with its grace, and a lock
    /// with its TTL.
    pub(crate) fn give_back(&self, giving: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return };
        let returned = self.begin_return();
        runtime.spawn(async move {
            giving.await;
            drop(returned);
        });
    }

    /// Completes when everything is given back that the program dropped: locks with their guards, and waits for locks
    /// with their futures. Clones of a client count together.
    ///
    /// Call it at the end of `main`, with a time limit, because the runtime ends these tasks. Otherwise others wait until
    /// the TTL of a lock is over, or for the 20 s for which the cluster keeps the place of a silent waiter.
    ///
    /// ```no_run
    /// # async fn example(client: oarlock_client::Client) {
    /// let _in_time = tokio::time::timeout(std::time::Duration::from_secs(3), client.given_back()).await;
    /// # }
    /// ```
    pub async fn given_back(&self) {
        // The client has the sender, so the channel stays open.
        let mut returns = self.returns.subscribe();
        let _ = returns.wait_for(|count| *count == 0).await;
    }
}

/// The lease ids of a request that waits, by the names of the locks.
type Places = BTreeMap<String, String>;

fn note(places: &mut Places, queued: &Queued) {
    if let Some(lease_id) = &queued.lease_id {
        places.insert(queued.place.lock.clone(), lease_id.clone());
    }
}

/// A request for locks whose end is not known. If it is dropped, the client leaves the queues, and gives back the locks
/// that were granted meanwhile.
pub(crate) struct Pending<'a, F: Fn() -> WithTerms<AcquireManyRequest>> {
    client: &'a Client,
    /// Makes a copy of the request.
    request: F,
    way: Way,
    places: Mutex<Places>,
    is_over: bool,
}

impl<'a, F: Fn() -> WithTerms<AcquireManyRequest>> Pending<'a, F> {
    pub(crate) fn new(client: &'a Client, id_from: IdFrom, way: Way, request: F) -> Self {
        // A program that chose the id may ask for the locks again.
        let is_over = id_from == IdFrom::Program;
        Self { client, request, way, places: Mutex::default(), is_over }
    }

    pub(crate) fn note(&self, queued: &Queued) {
        note(&mut self.places.lock().unwrap_or_else(PoisonError::into_inner), queued);
    }

    /// The caller knows what became of the request.
    pub(crate) fn end(&mut self) {
        self.is_over = true;
    }

    /// The request ended with this error. If it does not say whether the locks are held, they go back.
    pub(crate) fn failed(&mut self, failed: &AcquireError) {
        self.is_over |= !matches!(failed.error, ClientError::Unknown(_) | ClientError::Protocol(_));
    }
}

impl<F: Fn() -> WithTerms<AcquireManyRequest>> Drop for Pending<'_, F> {
    fn drop(&mut self) {
        if !self.is_over {
            let places = self.places.get_mut().unwrap_or_else(PoisonError::into_inner);
            let client = self.client.clone();
            let places = std::mem::take(places);
            self.client.give_back(take_back(client, (self.request)(), self.way, places));
        }
    }
}

async fn take_back(
    client: Client,
    mut request: WithTerms<AcquireManyRequest>,
    way: Way,
    places: Places,
) {
    let is_any = request.terms.any == Some(true);
    let count = request.request.locks.len();
    // The cluster remembers a request that waited, so that no copy of it takes a lock later.
    request.request.wait_ms = Some(SHORTEST_WAIT_MS);
    let mut lease_ids: Vec<String> = places.values().cloned().collect();
    // A request for any of several locks may hold one under the lease of another.
    if lease_ids.len() < count || is_any {
        let places = watch::Sender::new(places);
        let mut known = places.subscribe();
        // A repeat under the same request id finds the leases of the first request.
        let on_queued = |queued| places.send_modify(|places| note(places, &queued));
        let again = take(&client, &request, IdFrom::Program, way, on_queued);
        lease_ids = tokio::select! {
            answer = again => match answer {
                Ok((granted, _)) => granted.leases.into_iter().map(|it| it.lease_id).collect(),
                Err(_) => return,
            },
            Ok(places) = known.wait_for(|places| places.len() >= count) => {
                places.values().cloned().collect()
            }
        };
    }
    for lease_id in lease_ids {
        // If this fails, the lease ends with its grace or TTL.
        let _ = client.release(&lease_id).await;
    }
}
