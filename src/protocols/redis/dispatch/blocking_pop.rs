//! BLPOP, BRPOP, BLMOVE and BRPOPLPUSH, which block until a list has an item.
//!
//! A non-empty list is a held lock, so pushing to an empty list produces a grant event. That event
//! wakes the first blocked client on each node (see `clients::pop_queues`). Each of
//! them retries its command, and one gets the item.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_core::event::EventKind;
use oarlock_core::ids::LockName;
use oarlock_service::gateway::streams::recent_events::{FoundEvents, Interest, InterestKind};
use oarlock_service::rpc::error::ServiceError;
use tokio::time::sleep;

use super::batch::Computed;
use crate::redis::clients::pop_queues::QueuedPop;
use crate::redis::plans::plan::Plan;
use crate::redis::reply::Reply;
use crate::redis::session::Session;

impl Session {
    /// Runs a blocking command, and retries it whenever one of its lists is created, until it gets
    /// an item or `timeout` elapses.
    pub(crate) async fn compute_blocking(&self, plan: &Plan, timeout: Duration) -> Reply {
        let service = &self.shared.service;
        let queued = self.shared.pop_queues.join(plan.source_lists());
        let mut stream_permit = None;
        let mut awaited_lists = Vec::new();
        let mut deadline = std::pin::pin!(sleep(timeout));
        loop {
            // A new list appears as the grant of its lock. Take the revision before reading the
            // keys, so that no grant is missed in between.
            let from_revision = service.recent().next_revision();
            let Computed { reply, put_back } =
                self.compute_as(&self.request, plan, &awaited_lists).await;
            let are_lists_empty = matches!(reply, Reply::NilArray | Reply::Nil);
            if !are_lists_empty {
                // A close ends a wait, so it is no half-close, and nobody would read the reply.
                let has_waited = stream_permit.is_some();
                if let Some(push) = put_back.filter(|_| has_waited && self.client.is_eof())
                    && self.put_back(&push).await
                {
                    return Reply::NilArray;
                }
                return reply;
            }

            // The command counts towards the caller's limit of open streams only once it has to
            // wait.
            if stream_permit.is_none() {
                match service.stream_permit(&self.request.caller) {
                    Ok(permit) => stream_permit = Some(permit),
                    Err(error) => return error.into(),
                }
                // As in Redis, a key of another type is an error only before the wait.
                awaited_lists.extend(plan.source_lists());
            }

            tokio::select! {
                biased;
                // As in Redis, a killed client gets no reply, which would look like a timeout.
                () = self.registration().killed() => {
                    self.interrupt();
                    return Reply::NilArray;
                }
                // As in Redis, EOF ends the wait. Otherwise a dead client would consume the next
                // item.
                () = self.client.wait_for_eof() => return Reply::NilArray,
                // This node is stopping or has lost its quorum, or the credential has ended.
                reason = service.streams_end(&self.request.caller) => {
                    if service.is_stopping() {
                        return ServiceError::ShuttingDown.into();
                    }
                    // Clients take LOADING for a temporary error, and retry.
                    return Reply::Error(format!("LOADING {reason}"));
                }
                () = deadline.as_mut() => return Reply::NilArray,
                () = self.wait_for_item(&queued, from_revision) => {}
            }
        }
    }

    /// Returns an item to its list, for the next waiter. If that fails, the result is false, and the
    /// reply must not claim that nothing was popped.
    ///
    /// The pop takes a commit, in which a client can time out. The item may be the only signal
    /// that wakes the waiters of a lock.
    async fn put_back(&self, push: &Plan) -> bool {
        let pushed = self.compute_as(&self.request.detached(), push, &[]).await;
        if let Reply::Error(error) | Reply::Rejected(error) = pushed.reply {
            tracing::info!(?error, "cannot return the item that a disconnected client has popped");
            return false;
        }
        true
    }

    /// Waits until a list was created at `from_revision` or later, and the command is the first in
    /// its queue. An earlier client may have taken the item meanwhile.
    async fn wait_for_item(&self, queued: &QueuedPop<'_>, from_revision: u64) {
        loop {
            let lists = queued.watched_lists();
            tokio::select! {
                biased;
                () = queued.promoted() => {}
                () = self.wait_for_grant(&lists, from_revision), if !lists.is_empty() => return,
            }
        }
    }

    /// Waits for a grant of one of these locks at `from_revision` or later. Also returns if events
    /// were missed, since one of them may have been such a grant.
    async fn wait_for_grant(&self, names: &BTreeSet<LockName>, from_revision: u64) {
        let interests =
            names.iter().map(|name| Interest::new(InterestKind::GrantsOf, name.as_str()));
        let mut cursor = self.shared.service.recent().cursor(from_revision, interests);
        loop {
            match cursor.read() {
                FoundEvents::Gap { .. } => return,
                FoundEvents::Events(unread) => {
                    for event in unread.events() {
                        if let EventKind::Granted { grant, .. } = &event.kind
                            && names.contains(&grant.name)
                        {
                            return;
                        }
                    }
                }
                FoundEvents::Nothing => cursor.changed().await,
            }
        }
    }
}
