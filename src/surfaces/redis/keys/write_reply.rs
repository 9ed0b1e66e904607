//! Replies to writes, and what they say about locks that another protocol holds.

use oarlock_core::command::{Expect, Step};
use oarlock_core::outcome::{Contention, Found, Outcome, Rejection, StepDone};

use super::overlay::{Missing, Space, Unmet};
use crate::redis::error;
use crate::redis::reply::Reply;

/// How the reply tells what the steps of a write did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteAnswer {
    /// `OK`, or nil if a key is not as expected.
    Ok,
    /// 1, or 0 if a key is not as expected.
    One,
    /// The number of deleted keys.
    Deleted,
    /// 1. If a key is not as expected, the script behind the write has to run.
    Owned,
}

impl WriteAnswer {
    /// The reply to a write that the core decided about. `wants_free` as in [`wants_free_key`].
    pub(crate) fn of_outcome(self, wants_free: bool, outcome: Outcome) -> Reply {
        let deleted = match outcome {
            Outcome::Transacted(done) => {
                Ok(done.iter().filter(|done| matches!(done, StepDone::Released(_))).count())
            }
            Outcome::Rejected(Rejection::Unexpected { found, .. }) => Err(match found {
                Found::Other(contention) => Unmet::Other(contention),
                Found::Free | Found::Held { .. } => Unmet::Unexpected,
            }),
            other => return error::refused(&other),
        };
        self.reply(wants_free, deleted)
    }

    /// Does the steps on keys that were read, and replies as the core would.
    pub(crate) fn run(self, steps: &[Step], space: &mut Space<'_>) -> Result<Reply, Missing> {
        let deleted = space.apply(steps)?;
        Ok(self.reply(wants_free_key(steps), deleted))
    }

    fn reply(self, wants_free: bool, deleted: Result<usize, Unmet>) -> Reply {
        match (self, deleted) {
            (Self::Ok, Ok(_)) => Reply::ok(),
            (Self::One | Self::Owned, Ok(_)) => Reply::Integer(1),
            (Self::Deleted, Ok(deleted)) => Reply::count(deleted),
            (_, Err(Unmet::Other(contention))) if !wants_free => held_elsewhere(&contention),
            (Self::Ok, Err(_)) => Reply::Nil,
            (Self::One | Self::Deleted | Self::Owned, Err(_)) => Reply::Integer(0),
        }
    }
}

/// Whether the write is refused, and not wrong, if another client holds the lock in any way.
pub(crate) fn wants_free_key(steps: &[Step]) -> bool {
    steps.iter().any(|step| step.expect == Expect::Free)
}

/// Does one step on a key that was read. Replies with `reply`, unless another protocol holds the key.
pub(crate) fn write(step: &Step, reply: Reply, space: &mut Space<'_>) -> Result<Reply, Missing> {
    Ok(match WriteAnswer::One.run(std::slice::from_ref(step), space)? {
        refused @ Reply::Error(_) => refused,
        _ => reply,
    })
}

/// The owner who holds a lock through another protocol, or what keeps it closed.
pub(crate) fn holder(contention: &Contention) -> String {
    match contention.holders.first() {
        Some(holder) => format!("held by {}", holder.owner.as_str()),
        None if contention.queue_length > 0 => "waited for".to_owned(),
        None => "closed by a lock-delay".to_owned(),
    }
}

fn held_elsewhere(contention: &Contention) -> Reply {
    let name = contention.name.as_str();
    let holder = holder(contention);
    Reply::Error(format!(
        "ERR the lock {name} is {holder} through another protocol, which Redis commands do not change"
    ))
}
