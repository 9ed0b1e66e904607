//! Turns the response to a batch of commands into one result for each command.
//!
//! An RPC costs more than a command in it, so three senders combine commands into an
//! [`RpcRequest::ProposeAll`](crate::rpc::messages::RpcRequest::ProposeAll):
//!
//! | sender | combines | sends them when |
//! |---|---|---|
//! | `forwarding::batching` | the requests of a multiplexed connection | all have been polled |
//! | `gateway::kv` | the transactions of a Redis pipeline | it is called |
//! | a follower's transport | the commands of all its clients | other tasks have had a turn |
//!
//! Each sender has its own queue and its own way to send a single command. They share the rules
//! here, so that a command gets the same result whichever of them has batched it.

use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::{Grant, Outcome};
use oarlock_core::time::LeaseTime;

use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};
use crate::rpc::typed::UNEXPECTED_RESPONSE;

/// Maximum number of commands in a batch that may contain acquires. A command for several locks
/// counts once for each. The outcome for a lock may list ten holders with their metadata, and all
/// outcomes must fit into one frame of the peer protocol.
pub const BATCH_COMMANDS_MAX: usize = 64;

/// The most locks in an acquire that is not [large](large_acquire_size).
const SMALL_ACQUIRE_LOCKS_MAX: usize = 8;

/// Returns the number of locks of a large acquire, and `None` for any other command.
///
/// The leader lets other commands overtake a burst of large acquires. They are never batched,
/// because the other commands of a batch would have to wait with them.
pub fn large_acquire_size(command: &Command) -> Option<usize> {
    let Operation::Acquire(acquire) = &command.operation else { return None };
    Some(acquire.claims().len()).filter(|locks| *locks > SMALL_ACQUIRE_LOCKS_MAX)
}

/// The result of one command of a batch.
pub type BatchedResult = Result<Outcome, ServiceError>;

/// Splits the response to a batch of `count` commands. If the batch has failed as a whole, each
/// command gets the error.
///
/// The outcome of a retry can be a grant whose deadline has passed. The leader looks such a lease
/// up only for a single command, so in a batch its outcome is unknown, and the sender retries it.
pub fn split_response(
    response: Result<RpcResponse, ServiceError>,
    count: usize,
) -> RpcResponse<Vec<BatchedResult>> {
    let (now, mut results) = match response {
        Ok(RpcResponse { now, body: ResponseBody::Outcomes(results) }) => (now, results),
        Ok(other) => (other.now, vec![Err(ServiceError::unknown(UNEXPECTED_RESPONSE)); count]),
        Err(error) => (LeaseTime::default(), vec![Err(error); count]),
    };

    for result in &mut results {
        if result.as_ref().is_ok_and(|outcome| has_expired_grant(outcome, now)) {
            *result = Err(ServiceError::unknown("the grant has expired"));
        }
    }
    RpcResponse { now, body: results }
}

/// Whether a command can get its final result only from an RPC of its own.
pub fn needs_own_rpc(result: &BatchedResult) -> bool {
    match result {
        // The command is the retry of a request that is queued, and a batch does not wait.
        Ok(outcome) => matches!(outcome, Outcome::Queued(_)),
        // A batch is denied as a whole, even if the caller may send some of its commands.
        Err(error) => error.is_denial(),
    }
}

/// Returns the response that a command with this result would have received on its own.
pub fn single_response(now: LeaseTime, result: BatchedResult) -> Result<RpcResponse, ServiceError> {
    result.map(|outcome| RpcResponse { now, body: ResponseBody::Outcome(outcome) })
}

/// Whether an outcome reports a new grant whose deadline has passed. It must not reach the client,
/// which would work under a lock that it may have lost.
fn has_expired_grant(outcome: &Outcome, now: LeaseTime) -> bool {
    match outcome {
        Outcome::Granted(grants) => grants.iter().any(|grant| is_expired(grant, now)),
        _ => false,
    }
}

/// Whether the deadline in a grant has passed.
pub(crate) fn is_expired(grant: &Grant, now: LeaseTime) -> bool {
    grant.deadline.is_some_and(|deadline| deadline <= now)
}
