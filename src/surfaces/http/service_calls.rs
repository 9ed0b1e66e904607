//! The helpers through which handlers call the service.
//!
//! Besides converting errors to [`ApiError`], they handle two things that depend on the connection.
//! An acquire that waits in a queue must stop waiting when its client disconnects. On a multiplexed
//! connection, commands may be batched, and no request may wait for long.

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

/// Interval at which this node's state is polled to find out whether a request has been queued.
const QUEUED_LOOK: Duration = Duration::from_millis(20);

/// Maximum time that an acquire waits for its lock on a multiplexed connection. It is below the 250
/// ms after which the Rust client treats a node as unresponsive.
const SHARED_WAIT: Duration = Duration::from_millis(150);

/// Identifies the queue entry of an acquire: by its own lease id or, if the acquire is a retry, by
/// the deduplication key that it shares with the original request.
struct QueuePlace {
    lease_id: LeaseId,
    repeat_key: Option<RepeatKey>,
}

impl QueuePlace {
    /// Returns `None` unless the request is an acquire that may wait in a queue.
    fn of(call: &Call) -> Option<Self> {
        let Call::Propose(command) = call else { return None };
        let lease_id = Descriptor::of(command).queueing?.lease_id;
        Some(Self { lease_id, repeat_key: RepeatKey::of(command) })
    }
}

/// Returns the request id by which a command that does not wait could be a duplicate of a queued
/// request. The leader makes such a duplicate wait together with the original.
///
/// This does not apply to a named holder's request for persistent leases, which is either rejected
/// or queued in the background.
fn key_to_join(command: &Command) -> Option<RepeatKey> {
    RepeatKey::of(command).filter(|key| matches!(key, RepeatKey::Request(_)))
}

impl<R: Replicator> App<R> {
    /// Sends a request to the leader and returns its typed response. An acquire that waits in a
    /// queue stops waiting when its client disconnects.
    pub(super) async fn ask<T>(&self, ask: impl Into<Ask<T>>) -> Result<Reply<T>, Refusal> {
        let Ask { call, answer } = ask.into();
        Ok(answer.of(self.call(call).await?)?)
    }

    /// Sends a request to the leader, as part of the connection's batch if there is one.
    ///
    /// If the batch fails, the command is retried individually within what remains of its deadline.
    /// The batch may have been applied despite the error. In that case a retry that fails as "not
    /// applied" proves nothing, so the outcome is reported as unknown.
    async fn call(&self, call: Call) -> Result<Reply, Refusal> {
        if let Some(place) = QueuePlace::of(&call) {
            // Boxed to keep this future small: most requests do not wait.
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

    /// Whether the command is a duplicate of a queued request, according to this node's state.
    pub(super) fn repeats_waiter(&self, command: &Command) -> bool {
        key_to_join(command).is_some_and(|key| !self.service.waiting_of(&key).is_empty())
    }

    /// Completes once a request with this key is queued, and never if there is no key.
    ///
    /// The leader makes a duplicate wait together with the original. On a multiplexed connection,
    /// that would block all responses behind the duplicate.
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

    /// Decides when a waiting acquire is abandoned.
    ///
    /// On an ordinary connection, this future never completes. After the client has closed its side
    /// and the request is known to be queued, it has the connection dropped, and the request with
    /// it. EOF alone is not enough: a client such as `nc -N` half-closes the connection and still
    /// reads the response, and the lock may be granted immediately.
    ///
    /// On a multiplexed connection, only this request is abandoned, as soon as it is queued and
    /// [`MULTIPLEXED_WAIT_MAX`] has passed. The returned error tells the client to retry on a
    /// dedicated connection.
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
            // The outcome is unknown, because the lock may be granted at this very moment.
            return Refusal::stands_in_queue().unknown();
        }
        self.client.abort_on_eof();
        std::future::pending().await
    }

    /// Whether the request is queued in this node's state, which may lag behind the leader.
    async fn is_queued(&self, place: &QueuePlace) -> bool {
        if place.repeat_key.as_ref().is_some_and(|key| !self.service.waiting_of(key).is_empty()) {
            return true;
        }
        let seen = self.service.read_stale(self.caller(), ask::lease(place.lease_id)).await;
        seen.is_ok_and(|(reply, _)| matches!(reply.body, LeaseView::Waiting { .. }))
    }

    /// Proposes a command. A rejection by the state machine is returned as an error.
    pub(super) async fn propose<T>(&self, proposal: Proposal<T>) -> Result<Reply<T>, Refusal> {
        let Reply { now, body } = self.ask(proposal).await?;
        match body {
            Ok(body) => Ok(Reply { now, body }),
            Err(rejection) => Err(Box::pin(self.refusal(&rejection, now)).await),
        }
    }

    /// Runs a query: linearizably at the leader or, if `is_stale`, on this node's state. A stale
    /// read also returns the age of that state.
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
