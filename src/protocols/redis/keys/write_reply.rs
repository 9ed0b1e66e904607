//! Builds the replies to writes, including the errors for locks held through another protocol.

use oarlock_core::command::{Precondition, TxnOp};
use oarlock_core::outcome::{ActualKeyState, Contention, Outcome, Rejection, TxnOpResult};
use oarlock_text::escape::escape_line;

use super::overlay::{KeyNotLoaded, KeyOverlay, PreconditionError};
use crate::redis::error;
use crate::redis::reply::Reply;

/// Selects how the outcome of a write is converted to a Redis reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteReply {
    /// `OK`, or nil if a precondition failed.
    Ok,
    /// 1, or 0 if a precondition failed.
    One,
    /// The number of deleted keys.
    Deleted,
    /// The write replaces a recognized script, and replies 1. If the precondition failed, the
    /// script must run to produce the reply.
    CompareScript,
}

impl WriteReply {
    /// Builds the reply from the state machine's outcome. See [`wants_free_key`] for `wants_free`.
    pub(crate) fn of_outcome(self, wants_free: bool, outcome: Outcome) -> Reply {
        let result = match outcome {
            Outcome::Transacted(results) => {
                let deleted =
                    results.iter().filter(|result| matches!(result, TxnOpResult::Released(_)));
                Ok(deleted.count())
            }
            Outcome::Rejected(Rejection::Unexpected { actual, .. }) => Err(match actual {
                ActualKeyState::Other(contention) => PreconditionError::Other(contention),
                ActualKeyState::Free | ActualKeyState::Held { .. } => PreconditionError::Unexpected,
            }),
            other => return error::failed_write(&other),
        };
        self.reply(wants_free, result)
    }

    /// Applies the operations to the overlay, and builds the same reply as if the state machine had
    /// applied them.
    pub(crate) fn run(
        self,
        ops: &[TxnOp],
        overlay: &mut KeyOverlay<'_>,
    ) -> Result<Reply, KeyNotLoaded> {
        let result = overlay.apply(ops)?;
        Ok(self.reply(wants_free_key(ops), result))
    }

    /// Builds the reply from the number of deleted keys, or from the failed precondition.
    fn reply(self, wants_free: bool, result: Result<usize, PreconditionError>) -> Reply {
        match (self, result) {
            (Self::Ok, Ok(_)) => Reply::ok(),
            (Self::One | Self::CompareScript, Ok(_)) => Reply::Integer(1),
            (Self::Deleted, Ok(deleted)) => Reply::count(deleted),
            (_, Err(PreconditionError::Other(contention))) if !wants_free => {
                held_elsewhere(&contention)
            }
            (Self::Ok, Err(_)) => Reply::Nil,
            (Self::One | Self::Deleted | Self::CompareScript, Err(_)) => Reply::Integer(0),
        }
    }
}

/// Returns true if the write requires an absent key, as `SET NX` does.
///
/// For such a write, a holder from another protocol is ordinary contention and gets the normal
/// negative reply. For any other write it is an error.
pub(crate) fn wants_free_key(ops: &[TxnOp]) -> bool {
    ops.iter().any(|op| op.precondition == Precondition::Free)
}

/// Applies one operation to the overlay. Returns `reply`, or an error if the lock is held through
/// another protocol.
pub(crate) fn write(
    op: &TxnOp,
    reply: Reply,
    overlay: &mut KeyOverlay<'_>,
) -> Result<Reply, KeyNotLoaded> {
    Ok(match WriteReply::One.run(std::slice::from_ref(op), overlay)? {
        error_reply if error_reply.is_error() => error_reply,
        _ => reply,
    })
}

/// Describes why a lock is unavailable: its holder from another protocol, its waiters, or its
/// lock-delay.
pub(crate) fn holder(contention: &Contention) -> String {
    match contention.holders.first() {
        Some(holder) => escape_line(&format!("held by {}", holder.owner)),
        None if contention.queue_length > 0 => "reserved for a waiter".to_owned(),
        None => "in a lock-delay or minimum hold time".to_owned(),
    }
}

fn held_elsewhere(contention: &Contention) -> Reply {
    let name = contention.name.as_str();
    let holder = holder(contention);
    Reply::Rejected(format!(
        "ERR the lock {name} is {holder} through another protocol, so Redis commands cannot \
         change it"
    ))
}
