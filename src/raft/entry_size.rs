//! Estimates the size of commands in the log without encoding them, and says which a full disk
//! rejects.
//!
//! An entry is written, sent and applied as a whole, so its size needs a bound: one that does not
//! fit into a frame between peers would stop replication for good.

use oarlock_core::command::{Command, Step};
use oarlock_core::ids::{Metadata, RequestId};
use oarlock_service::descriptor::Descriptor;

/// Maximum encoded bytes of commands in one entry. A single larger command gets an entry of its own.
/// Larger entries delay all later ones at disk and network; smaller ones split a burst into more
/// entries.
pub(crate) const ENTRY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes besides texts (ids, times, lengths) of a command, of a claim or step, and of a metadata
/// text.
const FIXED_BYTES: usize = 128;
const CLAIM_BYTES: usize = 64;
const TEXT_LENGTH_BYTES: usize = 3;

/// Returns a close upper bound of the bytes that the command and its time stamp take in the log.
pub(crate) fn command_bytes(command: &Command) -> usize {
    let it = Descriptor::of(command);
    let names: usize = it.locks().map(|name| name.as_str().len()).sum();
    let owner = it.owner.map_or(0, |owner| owner.as_str().len());
    let steps: usize = it.steps.iter().map(step_bytes).sum();
    let texts = names + owner + it.metadata.map_or(0, metadata) + steps + it.other_bytes;
    FIXED_BYTES + (it.claims.len() + it.steps.len()) * CLAIM_BYTES + texts
}

/// Whether a node with a full disk rejects the command, because it makes the state grow.
pub(crate) fn takes_room(command: &Command, is_known: impl Fn(RequestId) -> bool) -> bool {
    let Descriptor { grows_state, request_id, .. } = Descriptor::of(command);
    // A repeated request creates nothing, and its client must not get the answer *not done*.
    grows_state && !request_id.is_some_and(is_known)
}

/// Length of the texts and values of a step, without the name of its lock.
fn step_bytes(step: &Step) -> usize {
    step.put().map_or(0, |put| put.owner.as_str().len()) + step.payload_bytes()
}

fn metadata(metadata: &Metadata) -> usize {
    metadata.entries().map(|(key, value)| key.len() + value.len() + 2 * TEXT_LENGTH_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use oarlock_core::command::{
        Acquire, AcquireMany, Change, Claim, Expect, Expected, ForceTarget, HandOver, LeaseTerm,
        Message, Mode, NewTtl, OpenSession, Put, Step, Transact,
    };
    use oarlock_core::ids::{
        LeaseId, LockName, Owner, Payload, Permits, Reason, RecordKey, RecordValue, RequestId,
        Revision, SessionId, Token, Value,
    };
    use oarlock_core::limits::{
        GRACE_MS_MAX, LOCK_DELAY_MS_MAX, LOCKS_PER_ACQUIRE_MAX, MESSAGES_PER_TRANSACT_MAX,
        METADATA_BYTES_MAX, NAME_BYTES_MAX, OWNER_BYTES_MAX, PAYLOAD_TTL_MS_MAX, PERMITS_MAX,
        REASON_BYTES_MAX, RECORD_BYTES_MAX, RECORD_KEY_BYTES_MAX,
        STEPS_PER_TRANSACT_MAX_AT_LEVEL_5, TRANSACT_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX,
        WAIT_MS_MAX,
    };
    use oarlock_core::time::{Grace, LeaseTime, LockDelay, PayloadTtl, Ttl, Wait};
    use oarlock_storage::codec;

    use super::*;

    /// As many entries as fit. Short keys without values have the most overhead beside their texts.
    fn most_metadata() -> Metadata {
        let mut map = BTreeMap::new();
        let mut bytes = 0;
        let letters = || (b'!'..=b'~').map(char::from);
        for text in letters().flat_map(|a| letters().map(move |b| format!("{a}{b}"))) {
            bytes += text.len();
            if bytes > METADATA_BYTES_MAX {
                break;
            }
            map.insert(text, String::new());
        }
        Metadata::try_from(map).expect("metadata")
    }

    fn term() -> LeaseTerm {
        LeaseTerm::Session(SessionId(u128::MAX))
    }

    /// A transaction with the greatest number of steps and bytes.
    fn largest_transact(name: &LockName, owner: &Owner) -> Transact {
        let bytes = TRANSACT_BYTES_MAX / STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 / 2;
        let payload = |bytes| Payload::new(&vec![7; bytes]).expect("a payload");
        let step = Step {
            name: name.clone(),
            expect: Expect::Is(payload(bytes)),
            change: Change::Put(Put {
                lease_id: LeaseId(u128::MAX),
                owner: owner.clone(),
                payload: payload(bytes),
                ttl: NewTtl::Ms(PayloadTtl::new(PAYLOAD_TTL_MS_MAX).expect("a ttl")),
            }),
        };
        let message = Message { channel: payload(0), text: payload(0) };
        Transact {
            steps: vec![step; STEPS_PER_TRANSACT_MAX_AT_LEVEL_5],
            messages: vec![message; MESSAGES_PER_TRANSACT_MAX],
        }
    }

    /// The largest command of every kind that has texts.
    fn largest() -> Vec<Command> {
        let name = LockName::new(&"n".repeat(NAME_BYTES_MAX)).expect("a name");
        let owner = Owner::new(&"o".repeat(OWNER_BYTES_MAX)).expect("an owner");
        let lease_id = LeaseId(u128::MAX);
        let request_id = Some(RequestId(u128::MAX));
        let limit = u64::from(PERMITS_MAX);
        let mode = Mode::Permits(Permits::new(limit, limit).expect("permits"));
        let lock_delay = LockDelay::new(LOCK_DELAY_MS_MAX).expect("a lock-delay");
        let (wait, grace) = (Wait::new(WAIT_MS_MAX), Grace::new(GRACE_MS_MAX));
        let (wait, grace) = (wait.expect("a wait"), grace.expect("a grace"));
        let metadata = most_metadata();
        let claim = Claim { lease_id, name: name.clone(), mode, lock_delay };
        let value = Value::new(&"v".repeat(VALUE_BYTES_MAX)).expect("a value");
        vec![
            Command::Transact(largest_transact(&name, &owner)),
            Command::Acquire(Acquire {
                lease_id,
                name: name.clone(),
                owner: owner.clone(),
                mode,
                term: term(),
                wait,
                grace,
                request_id,
                metadata: metadata.clone(),
                lock_delay,
            }),
            Command::AcquireMany(AcquireMany {
                claims: vec![claim; LOCKS_PER_ACQUIRE_MAX],
                owner: owner.clone(),
                term: term(),
                wait,
                grace,
                request_id,
                metadata: metadata.clone(),
            }),
            Command::OpenSession(OpenSession {
                session_id: SessionId(u128::MAX),
                owner: owner.clone(),
                ttl: Ttl::new(TTL_MS_MAX).expect("a ttl"),
                request_id,
                metadata: metadata.clone(),
            }),
            Command::HandOver(HandOver {
                lease_id,
                new_lease_id: lease_id,
                owner,
                term: term(),
                request_id,
                metadata,
            }),
            Command::ForceRelease {
                name: name.clone(),
                target: ForceTarget::Token(Token(u64::MAX)),
                reason: Reason::new(&"r".repeat(REASON_BYTES_MAX)).expect("a reason"),
                lock_delay: Some(lock_delay),
            },
            Command::SetValue { name: name.clone(), lease_id, value: Some(value) },
            Command::DeleteValue { name },
            Command::PutRecord {
                key: RecordKey::new(&"k".repeat(RECORD_KEY_BYTES_MAX)).expect("a key"),
                value: RecordValue::new(&[7; RECORD_BYTES_MAX]).ok(),
                expected: Expected::At(Revision(u64::MAX)),
            },
            Command::Renew { lease_id },
            Command::CloseSession { session_id: SessionId(u128::MAX) },
        ]
    }

    #[test]
    fn no_command_takes_more_bytes_in_the_log_than_it_is_counted_for() {
        for command in largest() {
            let encoded = codec::encode(&(LeaseTime(u64::MAX), &command)).len();
            let counted = command_bytes(&command);
            assert!(encoded <= counted, "{encoded} bytes, counted {counted}: {command:?}");
            assert!(counted <= 2 * encoded + FIXED_BYTES, "{encoded} bytes, counted {counted}");
            assert!(counted < ENTRY_BYTES_MAX);
        }
    }
}
