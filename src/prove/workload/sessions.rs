//! Workload: sessions. A lease lives as long as its session. The worker renews the session,
//! sometimes while it holds a lock, and finally closes or abandons it.

use std::time::Duration;

use oarlock_client::wire::SessionRequest;

use super::Worker;
use super::operations::{Lifetime, outcome};
use crate::history::{Call, Response};

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let (session, ttl_ms) = (worker.next_number(), worker.some_ttl_ms());
        let Some(session_id) = worker.open(session, ttl_ms).await else { continue };
        for _ in 0..=worker.rng.below(3) {
            let is_clear = hold(&mut worker, session, ttl_ms, &session_id).await;
            // A session that still holds the lock would get it again with the old token.
            if !is_clear || !worker.renew_session(session, ttl_ms, &session_id).await {
                break;
            }
        }
        if worker.once_in(2) {
            worker.close(session, &session_id).await;
        }
    }
}

/// Acquires one lock in the session, and either releases it or leaves it held. Returns true if the
/// session certainly holds no lock afterwards.
async fn hold(worker: &mut Worker, session: u64, ttl_ms: u64, session_id: &str) -> bool {
    let lock_request = worker.locks.exclusive(&mut worker.rng);
    let mut spec = worker.acquire_spec(vec![lock_request]);
    spec.wait_ms = 500;
    spec.lifetime = Lifetime::Session(session, session_id.to_owned());
    let Some(held) = worker.acquire(0, &spec).await else { return false };
    if worker.once_in(2) {
        worker.renew_session(session, ttl_ms, session_id).await;
    }
    let pause = Duration::from_millis(worker.rng.below(80));
    tokio::time::sleep(pause.min(held.trust.left().unwrap_or_default())).await;
    if held.is_valid() {
        worker.write(&held);
    }
    if worker.once_in(4) {
        worker.history.left();
        return false;
    }
    worker.release(held).await
}

impl Worker {
    async fn open(&self, session: u64, ttl_ms: u64) -> Option<String> {
        self.throttle().await;
        let owner = format!("session of {}", self.number);
        let request = SessionRequest { owner, ttl_ms, request_id: None, metadata: None };
        let called_at = self.now();
        let result = self.clients[0].open_session(request).await;
        let call = Call::OpenSession { session, ttl_ms };
        self.record(0, (called_at, self.now()), call, outcome(&result, |_| Response::Done));
        result.ok().map(|session| session.session_id)
    }

    async fn renew_session(&self, session: u64, ttl_ms: u64, session_id: &str) -> bool {
        self.throttle().await;
        let called_at = self.now();
        let result = self.clients[0].renew_session(session_id).await;
        let call = Call::RenewSession { session, ttl_ms };
        self.record(0, (called_at, self.now()), call, outcome(&result, |_| Response::Done));
        result.is_ok()
    }

    async fn close(&self, session: u64, session_id: &str) {
        self.count();
        let called_at = self.now();
        let result = self.clients[0].close_session(session_id).await;
        let call = Call::CloseSession { session };
        self.record(0, (called_at, self.now()), call, outcome(&result, |_| Response::Done));
    }
}
