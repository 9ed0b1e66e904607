//! What happens to a request whose client has disconnected.
//!
//! A client that times out closes its connection, and repeats its request at another node. The first
//! copy may still wait at a paused node, or on a stalled link to the leader. If it is a release that
//! has only the name of a lock, it would later end the grant of the next holder. One rule prevents
//! this:
//!
//! **A write that does not name its grant or version enters the log only while its client is
//! connected.**
//!
//! ```text
//!  the request waits         what stops it
//!  at the gateway            the gateway does not send it     gateway/forwarding/cancellation
//!  on the way to the leader  the leader rejects it as late    `late_requests` in the peer transport
//!  at the leader             the gateway drops the attempt    gateway/forwarding/cancellation
//! ```
//!
//! A request that the network delays on its way to the gateway looks like a new one. Only the
//! client can make that safe, by naming its target.

use oarlock_core::command::{Mutation, Precondition, Txn, TxnOp};

/// How a request is treated after its client has disconnected. The variants are ordered by
/// strictness, and a batch has the strictest policy of its commands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DisconnectPolicy {
    /// The request only reads, or it ends or renews something that the client has named by an id or
    /// a token. A client may send a release just before it exits.
    Continue,
    /// The gateway does not send the request. A copy that it has already sent harms no other
    /// holder, because the request only creates something, or has a condition.
    Stop,
    /// The request acts on whatever has its name or value when it arrives. The gateway does not send it,
    /// and drops an attempt that is running. The leader rejects a copy that was delayed between the nodes.
    #[default]
    StopInFlight,
}

impl DisconnectPolicy {
    /// Classifies a transaction on keys.
    pub(crate) fn of_txn(txn: &Txn) -> Self {
        let of_messages = if txn.messages.is_empty() { Self::Continue } else { Self::Stop };
        txn.ops.iter().map(Self::of_op).fold(of_messages, Self::max)
    }

    fn of_op(op: &TxnOp) -> Self {
        if op.mutation == Mutation::Nothing {
            return Self::Continue;
        }

        match op.precondition {
            // A value names no grant. Spring Integration uses one for all acquires of a process, so
            // its late release would end its next lock. See `gateway/kv/abandoned_releases`.
            Precondition::Is(_)
            | Precondition::IsNot(_)
            | Precondition::Anything
            | Precondition::Held => Self::StopInFlight,
            // `Seen` does not let a release continue. The gateway has built it from its own read,
            // which may have followed the disconnect.
            Precondition::Seen { .. } | Precondition::Free | Precondition::Other => Self::Stop,
        }
    }
}
