//! Workload: sessions. A lease lives as long as its session. The worker renews the session,
//! sometimes while it holds a lock, and finally closes or abandons it.

use std::time::Duration;

use oarlock_client::wire::SessionRequest;

use super::Worker;
use super::operations::{Lifetime, outcome_of};
use crate::history::Call;

/// A session that a worker has opened.
struct Session {
    /// Identifies the session in the history.
    number: u64,
    /// Identifies the session in the cluster.
    id: String,
    ttl_ms: u64,
}

/// Repeatedly opens a session, takes up to three locks in it one after another, and closes or
/// abandons it. The operations are recorded for the checker.
pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let number = worker.next_number();
        let ttl_ms = worker.random_ttl_ms();
        let Some(session) = worker.open_session(number, ttl_ms).await else { continue };

        for _ in 0..=worker.rng.below(3) {
            // A session that still holds the lock would get it again with the old token.
            let holds_no_lock = hold_one_lock(&mut worker, &session).await;
            if !holds_no_lock {
                break;
            }

            // After a failed renewal, the session may have expired.
            if !worker.renew_session(&session).await {
                break;
            }
        }

        // The other half of the sessions expire.
        if worker.once_in(2) {
            worker.close_session(&session).await;
        }
    }
}

/// Acquires one lock in the session, and either releases it or leaves it held. Returns true if the
/// session certainly holds no lock afterwards.
async fn hold_one_lock(worker: &mut Worker, session: &Session) -> bool {
    let lock_request = worker.locks.exclusive(&mut worker.rng);
    let mut spec = worker.acquire_spec(vec![lock_request]);
    // Nothing renews the session during the wait, so the wait is shorter than any TTL.
    spec.wait_ms = 500;
    spec.lifetime = Lifetime::Session(session.number, session.id.clone());

    // A worker has two clients, and sends all requests of a session through the first.
    let client_index = 0;
    // An acquire with an unknown outcome may have been granted.
    let Some(held) = worker.acquire(client_index, &spec).await else { return false };

    // Sometimes renew, so that the history has renewals of a session that holds a lock.
    if worker.once_in(2) {
        worker.renew_session(session).await;
    }

    // Act as a correct holder: write to the fenced resource only before the local deadline.
    let hold_time = Duration::from_millis(worker.rng.below(80));
    tokio::time::sleep(hold_time.min(held.time_left())).await;
    if held.is_valid() {
        worker.write(&held);
    }

    // An abandoned lease ends with its session.
    if worker.once_in(4) {
        worker.history.record_abandoned_grant();
        return false;
    }
    worker.release(held).await
}

impl Worker {
    /// Returns `None` unless the cluster acknowledged the session.
    async fn open_session(&self, number: u64, ttl_ms: u64) -> Option<Session> {
        self.throttle().await;
        let owner = format!("session of {}", self.number);
        let request = SessionRequest { owner, ttl_ms, request_id: None, metadata: None };
        let called_at = self.now();
        let result = self.clients[0].open_session(request).await;

        let call = Call::OpenSession { session: number, ttl_ms };
        self.record(0, (called_at, self.now()), call, outcome_of(&result));
        result.ok().map(|opened| Session { number, id: opened.session_id, ttl_ms })
    }

    /// Returns whether the cluster acknowledged the renewal.
    async fn renew_session(&self, session: &Session) -> bool {
        self.throttle().await;
        let called_at = self.now();
        let result = self.clients[0].renew_session(&session.id).await;

        let call = Call::RenewSession { session: session.number, ttl_ms: session.ttl_ms };
        self.record(0, (called_at, self.now()), call, outcome_of(&result));
        result.is_ok()
    }

    async fn close_session(&self, session: &Session) {
        self.charge_rate_limit();
        let called_at = self.now();
        let result = self.clients[0].close_session(&session.id).await;

        let call = Call::CloseSession { session: session.number };
        self.record(0, (called_at, self.now()), call, outcome_of(&result));
    }
}
