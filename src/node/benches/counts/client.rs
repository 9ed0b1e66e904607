//! The tasks that acquire and release locks with the Rust client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use oarlock_client::wire::{AcquireManyRequest, AcquireRequest, ClaimRequest, TtlMs};
use oarlock_client::{Client, Options};
use tokio::task::JoinHandle;

use crate::participant::{Participant, Turn};

const TTL: TtlMs = TtlMs::Ms(60_000);
const WAIT_MS: Option<u64> = Some(60_000);

/// How the tasks send their acquires.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// All tasks share one client, and so one multiplexed connection.
    Shared,
    /// Each task has its own client, and so its own connection.
    Dedicated,
    /// Like `Dedicated`, but with the request for multiple locks, which names one lock.
    MultiLock,
}

impl Form {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "shared" => Some(Self::Shared),
            "dedicated" => Some(Self::Dedicated),
            "multi-lock" => Some(Self::MultiLock),
            _ => None,
        }
    }
}

pub(crate) struct CountedClient {
    pairs: Arc<AtomicUsize>,
    tasks: Vec<JoinHandle<()>>,
}

impl CountedClient {
    pub(crate) fn start(form: Form, gateway: &str, task_count: usize) -> Self {
        let options = Options { endpoints: vec![gateway.to_owned()], ..Options::default() };
        let shared = Client::new(options.clone());
        let pairs = Arc::<AtomicUsize>::default();
        let mut tasks = Vec::new();
        for task in 0..task_count {
            let client =
                if form == Form::Shared { shared.clone() } else { Client::new(options.clone()) };
            tasks.push(tokio::spawn(repeat_pairs(client, form, task, Arc::clone(&pairs))));
        }
        Self { pairs, tasks }
    }
}

impl Participant for CountedClient {
    fn work_in_background(&self, _: Turn) -> bool {
        false
    }

    fn progress(&self) -> usize {
        assert!(!self.tasks.iter().any(JoinHandle::is_finished), "a request failed");
        self.pairs.load(Ordering::Relaxed)
    }
}

/// Acquires and releases one lock until the runtime is dropped, after the last turn.
async fn repeat_pairs(client: Client, form: Form, task: usize, pairs: Arc<AtomicUsize>) {
    let (name, owner) = (format!("counts/lock-{task}"), format!("task-{task}"));
    loop {
        let lease_id = match form {
            Form::Shared | Form::Dedicated => acquire(&client, &name, &owner).await,
            Form::MultiLock => acquire_as_list(&client, &name, &owner).await,
        };
        assert!(client.release(&lease_id).await.expect("the request is answered").released);
        pairs.fetch_add(1, Ordering::Relaxed);
    }
}

async fn acquire(client: &Client, name: &str, owner: &str) -> String {
    let owner = Some(owner.to_owned());
    let request =
        AcquireRequest { owner, ttl_ms: TTL, wait_ms: WAIT_MS, ..AcquireRequest::default() };
    let (lease, _) = client.acquire(name, request).await.expect("the lock is granted");
    lease.lease_id
}

async fn acquire_as_list(client: &Client, name: &str, owner: &str) -> String {
    let request = AcquireManyRequest {
        locks: vec![ClaimRequest { name: name.to_owned(), ..ClaimRequest::default() }],
        owner: Some(owner.to_owned()),
        ttl_ms: TTL,
        wait_ms: WAIT_MS,
        ..AcquireManyRequest::default()
    };
    let (mut granted, _) =
        client.acquire_locks(request.into(), |_| {}).await.expect("the lock is granted");
    granted.leases.remove(0).lease_id
}
