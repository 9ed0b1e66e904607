//! BLPOP, BRPOP, BLMOVE and BRPOPLPUSH, which block until a list has an item.
//!
//! A non-empty list is a held lock, so pushing to an empty list produces a grant event. That event
//! wakes the blocked clients on every node. Each of them retries its command, and one gets the
//! item.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_core::event::EventKind;
use oarlock_core::ids::LockName;
use oarlock_service::gateway::recent_events::FoundEvents;
use oarlock_service::replicator::Replicator;
use tokio::time::sleep;

use crate::redis::plans::plan::Plan;
use crate::redis::reply::Reply;
use crate::redis::session::Session;

impl<R: Replicator> Session<R> {
    /// Runs a blocking command, and retries it whenever one of its keys is created, until it gets
    /// an item or `timeout` elapses.
    pub(crate) async fn compute_blocking(&self, plan: &Plan, timeout: Duration) -> Reply {
        let service = &self.shared.service;
        let stream_slot = || Ok((service.stream_permit()?, self.request.caller.count_stream()?));
        let names = plan.names();
        let mut held_slot = None;
        let mut deadline = std::pin::pin!(sleep(timeout));
        loop {
            // Take the revision before reading the keys, so that no grant is missed in between.
            let (_, from) = service.recent().range();
            let reply = self.compute(plan).await;
            if !matches!(reply, Reply::NilArray | Reply::Nil) {
                return reply;
            }
            if held_slot.is_none() {
                match stream_slot() {
                    Ok(stream_slot) => held_slot = Some(stream_slot),
                    Err(error_reply) => return error_reply,
                }
            }
            tokio::select! {
                biased;
                // As in Redis, EOF ends the wait. Otherwise a dead client would consume the next
                // item.
                () = self.client.wait_for_eof() => return Reply::NilArray,
                why = service.streams_end(&self.request.caller) => {
                    return Reply::Error(format!("LOADING {why}"));
                }
                () = deadline.as_mut() => return Reply::NilArray,
                () = self.wait_for_grant(&names, from) => {}
            }
        }
    }

    /// Waits for a grant of one of these locks at revision `from` or later. Also returns if events
    /// were missed, since one of them may have been such a grant.
    async fn wait_for_grant(&self, names: &BTreeSet<LockName>, mut from: u64) {
        let events = self.shared.service.recent();
        let mut news = events.news();
        loop {
            news.borrow_and_update();
            match events.read(from) {
                FoundEvents::Gap { .. } => return,
                FoundEvents::Events(batch) => {
                    let is_grant = |kind: &EventKind| matches!(kind, EventKind::Granted { grant, .. } if names.contains(&grant.name));
                    let mut new = batch.iter().filter(|event| event.revision.0 >= from);
                    if new.any(|event| is_grant(&event.kind)) {
                        return;
                    }
                    from = batch.last().map_or(from, |last| last.revision.0 + 1);
                }
                FoundEvents::Nothing => {
                    if news.changed().await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}
