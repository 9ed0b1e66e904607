//! What a command does to keys: steps for the core, a look at some keys, or a computation.
//!
//! ```text
//!  Write    one transaction, which needs nothing but its own expectations
//!  Look     a read
//!  Compute  depends on what it reads
//! ```
//! A script runs the same plans on the keys that were read for it.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_core::command::Step;
use oarlock_core::ids::LockName;
use oarlock_core::time::LeaseTime;

use super::compute::Operation;
use crate::redis::keys::write_reply::WriteAnswer;
use crate::redis::keys::read_reply::Look;
use crate::redis::keys::overlay::{Missing, Space};
use crate::redis::reply::Reply;

/// What a command does.
#[derive(Debug, Clone)]
pub(crate) enum Plan {
    Write(Vec<Step>, WriteAnswer),
    Look(Vec<LockName>, Look),
    Compute(Vec<LockName>, Operation),
}

impl Plan {
    /// The locks that it names.
    pub(crate) fn names(&self) -> BTreeSet<LockName> {
        match self {
            Self::Write(steps, _) => steps.iter().map(|step| step.name.clone()).collect(),
            Self::Look(names, _) | Self::Compute(names, _) => names.iter().cloned().collect(),
        }
    }

    /// Whether it changes nothing, whatever the keys are.
    pub(crate) fn only_reads(&self) -> bool {
        matches!(self, Self::Look(..) | Self::Compute(_, Operation::Edit(_, _, None)))
    }

    /// How long the client waits for an item if there is none.
    pub(crate) fn waits(&self) -> Option<Duration> {
        match self {
            Self::Compute(_, Operation::Pop(_, _, _, at_most)) => Some(*at_most),
            Self::Compute(_, Operation::Move(_, _, at_most)) => *at_most,
            _ => None,
        }
    }

    /// Runs the command on keys that were read.
    pub(crate) fn run(&self, space: &mut Space<'_>) -> Result<Reply, Missing> {
        match self {
            Self::Write(steps, answer) => answer.run(steps, space),
            Self::Look(names, look) => {
                let keys =
                    names.iter().map(|name| space.key(name)).collect::<Result<Vec<_>, _>>()?;
                let now = if look.needs_clock() { space.now()? } else { LeaseTime::default() };
                Ok(look.reply(&keys, now).unwrap_or_else(|refused| refused))
            }
            Self::Compute(names, operation) => operation.run(names, space),
        }
    }
}
