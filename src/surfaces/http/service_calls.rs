//! The ways in which a handler asks the service.

use std::time::Duration;

use oarlock_client::wire::{self};
use oarlock_core::command::Command;
use oarlock_core::ids::LeaseId;
use oarlock_core::query::LeaseView;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::call::{Call, Reply};
use oarlock_service::called::repeats::RepeatKey;
use oarlock_service::descriptor::Descriptor;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;

use super::wire::error::Refusal;
use super::wire::translate;

use super::app::App;
use oarlock_service::ask::{self, Ask, Proposal, Read};

/// Time between two checks whether the request of a client that hung up is queued.
const QUEUED_LOOK: Duration = Duration::from_millis(20);

/// How long a request waits for its lock on a shared connection. After 250 ms the Rust client takes a node for silent.
const SHARED_WAIT: Duration = Duration::from_millis(150);

/// What finds a request in a queue.
struct QueuePlace {
    lease_id: LeaseId,
    repeat_key: Option<RepeatKey>,
}

impl QueuePlace {
    /// The place of a call that may wait in a queue.
    fn of(call: &Call) -> Option<Self> {
        let Call::Propose(command) = call else { return None };
        let lease_id = Descriptor::of(command).queueing?.lease_id;
        Some(Self { lease_id, repeat_key: RepeatKey::of(command) })
    }
}

/// The key by which a command without a wait of its own may join the wait of an earlier request. A request for kept leases
/// never does: it is refused, or waits in the background.
fn key_to_join(command: &Command) -> Option<RepeatKey> {
    RepeatKey::of(command).filter(|key| matches!(key, RepeatKey::Request(_)))
}

impl<R: Replicator> App<R> {
    /// Asks the leader. A call that waits in a queue ends with its client.
    pub(super) async fn ask<T>(&self, ask: impl Into<Ask<T>>) -> Result<Reply<T>, Refusal> {
        let Ask { call, answer } = ask.into();
        Ok(answer.of(self.call(call).await?)?)
    }

    async fn call(&self, call: Call) -> Result<Reply, Refusal> {
        if let Some(place) = QueuePlace::of(&call) {
            // Boxed, because most calls do not wait and need not have room for this.
            return Box::pin(self.ask_in_queue(call, place)).await;
        }
        let mut rest = None;
        let mut is_in_doubt = false;
        if let Some(together) = &self.together {
            let stopwatch = Stopwatch::start();
            match together.propose(&self.request, &call).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(error)) => {
                    let left = self.request.deadline().saturating_sub(stopwatch.time());
                    if left.is_zero() {
                        return Err(error.into());
                    }
                    rest = Some(self.request.clone().within(left));
                    is_in_doubt = !error.is_not_done();
                }
                None => {}
            }
        }
        let request = rest.as_ref().unwrap_or(&self.request);
        let key = match &call {
            Call::Propose(command) if self.is_shared => key_to_join(command),
            _ => None,
        };
        let asked = tokio::select! {
            biased;
            answer = Box::pin(self.service.call_as(request, call)) => answer,
            () = self.until_queued(key) => return Err(Refusal::stands_in_queue()),
        };
        Ok(asked.map_err(|error| {
            if is_in_doubt && error.is_not_done() {
                return ServiceError::unknown(&error.to_string());
            }
            error
        })?)
    }

    /// Whether a command would join the wait of an earlier request, as far as this node knows.
    pub(super) fn repeats_waiter(&self, command: &Command) -> bool {
        key_to_join(command).is_some_and(|key| !self.service.waiting_of(&key).is_empty())
    }

    /// Returns once a request with this key stands in a queue. The leader lets its repeat wait there, too, and on a shared
    /// connection all answers behind would wait as well.
    async fn until_queued(&self, key: Option<RepeatKey>) {
        let Some(key) = key else { return std::future::pending().await };
        while self.service.waiting_of(&key).is_empty() {
            tokio::time::sleep(QUEUED_LOOK).await;
        }
    }

    async fn ask_in_queue(&self, call: Call, place: QueuePlace) -> Result<Reply, Refusal> {
        tokio::select! {
            biased;
            reply = self.service.call_as(&self.request, call) => Ok(reply?),
            refusal = self.stop_waiting(place) => Err(refusal),
        }
    }

    /// Ends the connection once its client has hung up and the request is known to be queued: until
    /// then the lock may be granted at once, and the client reads the answer. On a shared connection only the
    /// request ends, at the latest after a brief wait.
    async fn stop_waiting(&self, place: QueuePlace) -> Refusal {
        if self.is_shared {
            let _ = tokio::time::timeout(SHARED_WAIT, self.client.wait_for_eof()).await;
        } else {
            self.client.wait_for_eof().await;
        }
        while !self.is_queued(&place).await {
            tokio::time::sleep(QUEUED_LOOK).await;
        }
        if self.is_shared {
            // The lock may be granted at this moment.
            return Refusal::stands_in_queue().unknown();
        }
        self.client.abort_on_eof();
        std::future::pending().await
    }

    /// Whether the request stands in a queue, as far as this node has applied the log.
    async fn is_queued(&self, place: &QueuePlace) -> bool {
        if place.repeat_key.as_ref().is_some_and(|key| !self.service.waiting_of(key).is_empty()) {
            return true;
        }
        let seen = self.service.read_stale(self.caller(), ask::lease(place.lease_id)).await;
        seen.is_ok_and(|(reply, _)| matches!(reply.body, LeaseView::Waiting { .. }))
    }

    /// Proposes a command, and refuses the request if the lock rules reject it.
    pub(super) async fn propose<T>(&self, proposal: Proposal<T>) -> Result<Reply<T>, Refusal> {
        let Reply { now, body } = self.ask(proposal).await?;
        match body {
            Ok(body) => Ok(Reply { now, body }),
            Err(rejection) => Err(Box::pin(self.refusal(&rejection, now)).await),
        }
    }

    /// Reads from the leader, or from this node with the age of its state.
    pub(super) async fn read<T>(
        &self,
        read: Read<T>,
        is_stale: bool,
    ) -> Result<(Reply<T>, Option<wire::Staleness>), Refusal> {
        if is_stale {
            let (reply, age) = self.service.read_stale(self.caller(), read).await?;
            return Ok((reply, Some(translate::staleness(age))));
        }
        Ok((self.ask(read).await?, None))
    }
}
