//! The execution plan of a command on keys.
//! ```text
//!  Write    one transaction with preconditions; needs no prior read
//!  Read     only reads keys
//!  Compute  reads keys, then writes depending on their values
//! ```
//!
//! Scripts and MULTI/EXEC run the same plans against an overlay.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_core::command::{NewTtl, TxnOp};
use oarlock_core::ids::LockName;
use oarlock_core::query::KeyView;
use oarlock_core::time::{LeaseTime, PayloadTtl};
use oarlock_service::gateway::kv::{KeySnapshot, WriteSet};

use super::compute::Operation;
use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay};
use crate::redis::keys::read_reply::ReadOp;
use crate::redis::keys::write_reply::WriteReply;
use crate::redis::reply::Reply;
use crate::redis::structures::edit::StructureOp;
use crate::redis::structures::lists;

/// A parsed and validated Redis command, classified by how it is executed.
#[derive(Debug, Clone)]
pub(crate) enum Plan {
    Write(Vec<TxnOp>, WriteReply),
    Read(Vec<LockName>, ReadOp),
    Compute(Vec<LockName>, Operation),
}

impl Plan {
    /// Returns the locks that the command accesses.
    pub(crate) fn names(&self) -> BTreeSet<LockName> {
        self.accesses().cloned().collect()
    }

    /// Returns the lock of each key argument, including duplicates.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = &LockName> {
        let (ops, names): (&[TxnOp], &[LockName]) = match self {
            Self::Write(ops, _) => (ops, &[]),
            Self::Read(names, _) | Self::Compute(names, _) => (&[], names),
        };
        ops.iter().map(|op| &op.name).chain(names)
    }

    /// Returns true if the command never writes.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Self::Read(..) | Self::Compute(_, Operation::Edit(_, _, None)))
    }

    /// Returns true if the command may decode the elements of a hash, list, set or sorted set.
    pub(crate) fn decodes_structures(&self) -> bool {
        matches!(
            self,
            Self::Read(_, ReadOp::Encoding)
                | Self::Compute(
                    _,
                    Operation::Edit(..)
                        | Operation::Pop(..)
                        | Operation::Move(..)
                        | Operation::Intersect(..)
                )
        )
    }

    /// Returns true if the command's cost is not bounded by that of decoding one or two values.
    pub(crate) fn decodes_many_values(&self) -> bool {
        matches!(self, Self::Compute(_, Operation::Intersect(..)))
    }

    /// Returns the timeout if this is a blocking command.
    pub(crate) fn blocking_timeout(&self) -> Option<Duration> {
        match self {
            Self::Compute(_, Operation::Pop(_, _, _, timeout)) => Some(*timeout),
            Self::Compute(_, Operation::Move(_, _, timeout)) => *timeout,
            _ => None,
        }
    }

    /// Returns the lists from which a blocking command takes its item.
    pub(crate) fn source_lists(&self) -> BTreeSet<LockName> {
        match self {
            // The second key is the destination.
            Self::Compute(names, Operation::Move(..)) => names.iter().take(1).cloned().collect(),
            _ => self.names(),
        }
    }

    /// Returns the push that undoes a BLPOP or BRPOP that has read `keys`, and has produced this reply
    /// and these writes. Returns `None` for any other command, and for a reply without an item.
    pub(crate) fn inverse_of_pop(
        &self,
        keys: &KeySnapshot,
        reply: &Reply,
        writes: &WriteSet,
    ) -> Option<Self> {
        let Self::Compute(_, Operation::Pop(side, _, template, _)) = self else { return None };
        let Reply::Array(key_and_item) = reply else { return None };
        let [_, Reply::Bulk(item)] = &key_and_item[..] else { return None };
        let (name, _) = writes.by_name.first_key_value()?;

        // A list is deleted with its last item, by this pop or by another client's pop before the
        // undo. The push cannot distinguish that from DEL, so it always creates an absent list
        // again. `template` is the put that does so, and gets the TTL that the list had left.
        let mut template = template.clone();
        if let Some(KeyView::Held { remaining_ms: Some(ms), .. }) = keys.views.get(name) {
            template.ttl = NewTtl::Ms(PayloadTtl::new((*ms).max(1)).ok()?);
        }

        let operation = Operation::Edit(
            StructureOp::ListEnd(lists::push, *side),
            vec![item.clone()],
            Some(template),
        );
        Some(Self::Compute(vec![name.clone()], operation))
    }

    /// Runs the command against an overlay.
    pub(crate) fn run(&self, overlay: &mut KeyOverlay<'_>) -> Result<Reply, KeyNotLoaded> {
        match self {
            Self::Write(ops, reply_kind) => reply_kind.run(ops, overlay),
            Self::Read(names, read_op) => {
                let keys =
                    names.iter().map(|name| overlay.key(name)).collect::<Result<Vec<_>, _>>()?;
                // Asking for the time can restart the computation, so it is done only if necessary.
                let now = if read_op.needs_clock() { overlay.now()? } else { LeaseTime::default() };
                Ok(read_op.reply(&keys, now).unwrap_or_else(|error_reply| error_reply))
            }
            Self::Compute(names, operation) => operation.run(names, overlay),
        }
    }
}
