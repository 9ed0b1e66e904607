//! The encodings of commands, and the choice among them.

use serde::{Deserialize, Serialize};

use crate::types::command::{Acquire, AcquireExtras, Command, EncodingChoice, Operation};

/// The number at the start of a stored command, which determines the fields that follow.
///
/// The position of a variant is persisted and sent to peers, so append variants and never reorder
/// them. A variant without a comment is the only encoding of the operation with that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CommandEncoding {
    Advance,
    /// An acquire of one lock, without extras.
    Acquire,
    Attach,
    Detach,
    DetachAll,
    Renew,
    Release,
    ForceRelease,
    OpenSession,
    RenewSession,
    CloseSession,
    SetValue,
    DeleteValue,
    /// An acquire of a list of locks, without extras.
    AcquireMany,
    /// A hand-over without a named holder.
    HandOver,
    PutRecord,
    /// A transaction without a named holder.
    Transact,
    /// An account, a position in [`CHARGEABLE`], and the fields of that encoding.
    Charged,
    /// `AcquireMany`, followed by options.
    AcquireWithOptions,
    /// `AcquireWithOptions`, followed by a named holder, a take-over and a number of locks.
    AcquireExtended,
    /// `HandOver`, followed by a named holder and its TTL.
    HandOverTo,
    /// `Transact`, followed by a named holder.
    TransactAs,
    /// A renewal by name without a request id.
    RenewHolder,
    /// A release by name without a request id.
    ReleaseHolder,
    Edit,
    /// A request id, a [`HolderAction`], and the fields of `RenewHolder` or `ReleaseHolder`.
    HolderRequest,
    /// `AcquireWithOptions`, followed by the start of a scheduled job.
    AcquireOnce,
}

/// The encodings that can follow an account. There, an encoding is stored as its position in this
/// list, so append to it and never reorder it.
pub(super) const CHARGEABLE: [CommandEncoding; 11] = [
    CommandEncoding::Acquire,
    CommandEncoding::AcquireMany,
    CommandEncoding::HandOver,
    CommandEncoding::OpenSession,
    CommandEncoding::Transact,
    CommandEncoding::SetValue,
    CommandEncoding::AcquireWithOptions,
    CommandEncoding::AcquireExtended,
    CommandEncoding::HandOverTo,
    CommandEncoding::TransactAs,
    CommandEncoding::AcquireOnce,
];

/// The operation in a [`CommandEncoding::HolderRequest`]. The position of a variant is persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HolderAction {
    Renew,
    Release,
    ReleaseAbandoned,
}

impl CommandEncoding {
    /// Returns the oldest encoding that can hold the operation of a command, or `None` if there is
    /// none. The result is never `Charged`, which only precedes another encoding.
    #[inline]
    pub(super) fn of(command: &Command) -> Option<Self> {
        if command.account.is_some() && !command.operation.is_chargeable() {
            return None;
        }

        Some(match &command.operation {
            Operation::Acquire(acquire) => Self::of_acquire(acquire)?,
            Operation::HandOver(hand_over) if hand_over.holder.is_some() => Self::HandOverTo,
            Operation::HandOver(_) => Self::HandOver,
            Operation::Transact(txn) if txn.holder.is_some() => Self::TransactAs,
            Operation::Transact(_) => Self::Transact,
            Operation::RenewHolder(renew) if renew.request_id.is_some() => Self::HolderRequest,
            Operation::RenewHolder(_) => Self::RenewHolder,
            Operation::ReleaseHolder(release) => match release.request_id {
                Some(_) => Self::HolderRequest,
                None if release.only_abandoned => return None,
                None => Self::ReleaseHolder,
            },
            Operation::Advance => Self::Advance,
            Operation::Attach { .. } => Self::Attach,
            Operation::Detach { .. } => Self::Detach,
            Operation::DetachAll => Self::DetachAll,
            Operation::Renew { .. } => Self::Renew,
            Operation::Release { .. } => Self::Release,
            Operation::ForceRelease { .. } => Self::ForceRelease,
            Operation::OpenSession(_) => Self::OpenSession,
            Operation::RenewSession { .. } => Self::RenewSession,
            Operation::CloseSession { .. } => Self::CloseSession,
            Operation::SetValue { .. } => Self::SetValue,
            Operation::DeleteValue { .. } => Self::DeleteValue,
            Operation::PutRecord { .. } => Self::PutRecord,
            Operation::Edit(_) => Self::Edit,
        })
    }

    #[inline]
    fn of_acquire(acquire: &Acquire) -> Option<Self> {
        if acquire.plain_claim().is_some() {
            return Some(Self::Acquire);
        }
        let Some(extras) = &acquire.extras else { return Some(Self::AcquireMany) };

        match (is_extended(extras), extras.job_start) {
            (false, None) => Some(Self::AcquireWithOptions),
            (true, None) => Some(Self::AcquireExtended),
            (false, Some(_)) => Some(Self::AcquireOnce),
            // These two encodings extend the same one in different ways.
            (true, Some(_)) => None,
        }
    }
}

/// Whether an acquire with these extras needs [`CommandEncoding::AcquireExtended`], or was decoded
/// from it.
pub(super) fn is_extended(extras: &AcquireExtras) -> bool {
    let AcquireExtras { holder, take_over, any_count, encoding, options: _, job_start: _ } = extras;
    holder.is_some()
        || take_over.is_some()
        || any_count.is_some()
        || *encoding == EncodingChoice::Extended
}
