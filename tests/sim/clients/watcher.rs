//! A client that watches all events. When a node ends the stream, the client resumes at another
//! node from the next revision.

use std::sync::Arc;

use oarlock_service::Service;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::streams::recent_events::FoundEvents;
use tokio::task::JoinHandle;

use super::ClientEnv;
use crate::invariants::Seen;
use crate::random::Random;
use crate::trace::lock;

/// Batches that a watcher reads in one millisecond.
const BATCHES_MAX: usize = 64;

/// An open stream, and a task that finishes when the node closes it.
struct Open {
    node: u64,
    service: Arc<Service>,
    ends: JoinHandle<()>,
}

pub(crate) struct Watcher {
    id: u64,
    env: ClientEnv,
    random: Random,
    from: u64,
    open: Option<Open>,
}

impl Watcher {
    pub(crate) fn new(id: u64, env: ClientEnv, random: Random) -> Self {
        Self { id, env, random, from: 1, open: None }
    }

    /// Reads new events. Connects first if there is no stream.
    pub(crate) fn tick(&mut self) {
        let alive = |open: &Open| self.env.listeners.is_open(open.node, &open.service);
        if self.open.as_ref().is_some_and(|open| open.ends.is_finished() || !alive(open)) {
            self.leave();
        }
        // Occasionally switch to another node.
        if self.open.is_some() && self.random.per_mille(1) {
            self.leave();
        }
        if self.open.is_none() {
            let node = *self.random.pick(&self.env.nodes);
            self.open = self.env.listeners.service(node).map(|(handle, service)| {
                let ends = Arc::clone(&service);
                let ends = handle.spawn(async move {
                    ends.streams_end(&Caller::default()).await;
                });
                Open { node, service, ends }
            });
        }
        self.read();
    }

    fn leave(&mut self) {
        if let Some(open) = self.open.take() {
            open.ends.abort();
        }
    }

    fn read(&mut self) {
        let Some(open) = &self.open else { return };
        let mut oracle = lock(&self.env.oracle);
        for _ in 0..BATCHES_MAX {
            match open.service.recent().read(self.from) {
                FoundEvents::Events(unread) => {
                    for event in unread.events() {
                        oracle.watched(self.id, &Seen::Event(event));
                    }
                    self.from = unread.next_revision();
                }
                FoundEvents::Gap { oldest } => {
                    oracle.watched(self.id, &Seen::Gap(oldest));
                    self.from = oldest;
                }
                FoundEvents::Nothing => return,
            }
        }
    }

    /// Whether the watcher has received every event up to this revision, or a gap notice for it.
    pub(crate) fn has_seen(&self, newest: u64) -> bool {
        self.from > newest
    }

    /// Reports the end of the run with the newest revision.
    pub(crate) fn rest(&self, newest: u64) {
        lock(&self.env.oracle).watched(self.id, &Seen::End(newest));
    }
}
