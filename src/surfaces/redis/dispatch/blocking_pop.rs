//! BLPOP and its kin: clients that sleep until a list has an item.
//!
//! A list with items is a lock that is held. So the grant of the lock wakes the clients, from the log and on every
//! node, and one of them takes the item.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_core::event::EventKind;
use oarlock_core::ids::LockName;
use oarlock_service::called::recent_events::FoundEvents;
use oarlock_service::replicator::Replicator;
use tokio::time::sleep;

use crate::redis::plans::plan::Plan;
use crate::redis::reply::Reply;
use crate::redis::session::Session;

impl<R: Replicator> Session<R> {
    /// Runs a command again whenever one of its keys comes to life, until it has a reply or this time is over.
    pub(crate) async fn compute_patiently(&self, plan: &Plan, at_most: Duration) -> Reply {
        let service = &self.shared.service;
        let place = || Ok((service.stream_place()?, self.request.caller.count_stream()?));
        let names = plan.names();
        let mut place_kept = None;
        let mut over = std::pin::pin!(sleep(at_most));
        loop {
            // Before the keys are read, so that no grant falls in between.
            let (_, from) = service.recent().range();
            let reply = self.compute(plan).await;
            if !matches!(reply, Reply::NoArray | Reply::Nil) {
                return reply;
            }
            if place_kept.is_none() {
                match place() {
                    Ok(place) => place_kept = Some(place),
                    Err(refused) => return refused,
                }
            }
            tokio::select! {
                biased;
                // As in Redis, the wait ends with its client: it would take the next item all the same.
                () = self.client.wait_for_eof() => return Reply::NoArray,
                why = service.streams_end(&self.request.caller) => {
                    return Reply::Error(format!("LOADING {why}"));
                }
                () = over.as_mut() => return Reply::NoArray,
                () = self.granted(&names, from) => {}
            }
        }
    }

    /// Waits until one of the locks was granted since a revision, or may have been.
    async fn granted(&self, names: &BTreeSet<LockName>, mut from: u64) {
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
