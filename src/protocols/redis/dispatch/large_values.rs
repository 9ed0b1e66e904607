//! Stores strings that exceed the payload limit of a key. SET, SETNX, SETEX and PSETEX can write
//! such a value, and GET can read it.
//!
//! The chunks (see [`LargeValueRef`]) are written one by one, so that no single write delays other
//! clients. They have a short TTL in case this node fails meanwhile. A final transaction writes the
//! key, removes those TTLs and deletes the key's previous chunks, so the value appears atomically.
//! If the write is rejected, its chunks are deleted immediately.
//!
//! All writes use the caller's credential, so their bytes are charged to its identity. Deleting or
//! expiring the key leaves its chunks behind, until `orphans` finds them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oarlock_core::command::{Mutation, NewTtl, Precondition, Txn, TxnOp};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::KeyView;
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::rpc::error::ServiceError;

use crate::redis::arguments::{is, ttl};
use crate::redis::error;
use crate::redis::keys::large_value::{CHUNK_BYTES_MAX, LARGE_VALUE_BYTES_MAX, LargeValueRef};
use crate::redis::keys::overlay::{KeyOverlay, KeyState};
use crate::redis::keys::read_reply::get;
use crate::redis::keys::txn_ops::{delete, txn_op};
use crate::redis::keys::value::{LARGE_VALUE, VALUE_BYTES_MAX, raw, too_long};
use crate::redis::keys::write_reply::wants_free_key;
use crate::redis::orphans;
use crate::redis::output::share;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{CommandResult, Reply};
use crate::redis::session::Session;

/// TTL of a chunk until the key is written. It exceeds the time to store all chunks.
const CHUNK_TTL_MS: i64 = 60_000;
/// Number of attempts to read a value while other clients keep overwriting it.
const READ_ATTEMPTS_MAX: usize = 5;

type Views = BTreeMap<LockName, KeyView>;

/// The transactions that store one large value.
struct Upload {
    /// One operation for each chunk, which is proposed on its own.
    chunks: Vec<TxnOp>,
    commit: Vec<TxnOp>,
}

/// Returns true if the key's value is stored in chunks.
pub(crate) fn is_large(key: &KeyState<'_>) -> bool {
    matches!(key, KeyState::Held { payload, .. } if payload.as_bytes().first() == Some(&LARGE_VALUE))
}

/// Returns the index of the value argument if the command stores a large value.
pub(crate) fn value_index(request: &[Bytes]) -> Option<usize> {
    match request {
        [name, _key, value, ..] if value.len() > VALUE_BYTES_MAX => {
            (is(name, "SET") || is(name, "SETNX")).then_some(2)
        }
        [name, _key, _ttl, value, ..] if value.len() > VALUE_BYTES_MAX => {
            (is(name, "SETEX") || is(name, "PSETEX")).then_some(3)
        }
        _ => None,
    }
}

/// Handles a command that stores a large value. Returns `None` for other commands.
pub(crate) async fn handle(session: &Session, request: &[Bytes]) -> Option<CommandResult> {
    Some(write(session, request, value_index(request)?).await)
}

/// Executes a SET or a variant whose value exceeds one payload, by uploading it in chunks.
async fn write(session: &Session, request: &[Bytes], value_index: usize) -> CommandResult {
    let value = &request[value_index];
    if value.len() > LARGE_VALUE_BYTES_MAX {
        return Err(too_long(value.len(), LARGE_VALUE_BYTES_MAX));
    }

    // Plan the same command with an empty value. Its payload is replaced below.
    let mut without_value = request.to_vec();
    without_value[value_index] = Bytes::new();
    let plan = table::plan(&session.context(), &without_value).transpose()?;
    let Some(Plan::Write(ops, reply_kind)) = plan else {
        // SET with GET is a read-modify-write, which supports only values of one payload.
        return Err(too_long(value.len(), VALUE_BYTES_MAX));
    };
    let wants_free = wants_free_key(&ops);
    let [set @ TxnOp { name: key, mutation: Mutation::Put(_), .. }] = ops.as_slice() else {
        // The expiry time has already passed, so the plan deletes the key and stores nothing.
        return Ok(reply_kind.of_outcome(wants_free, propose(session, ops).await?));
    };

    // A write that lacks the permission for its key, or whose condition such as NX fails already,
    // needs no upload.
    let service = &session.shared.service;
    service.permit(&session.request.caller, Action::Acquire, Scope::Name(key.as_str()))?;
    let snapshot = service.read_keys(&session.request, [key.clone()].into()).await?;
    // These are dry runs on throwaway overlays: the first tests the condition (the inner result),
    // and the second builds the reply for its failure. The outer error of both means that a key was
    // not read, and the commit then decides.
    let would_succeed = matches!(KeyOverlay::new(&snapshot).apply(&ops), Ok(Ok(_)));
    if !would_succeed && let Ok(reply) = reply_kind.run(&ops, &mut KeyOverlay::new(&snapshot)) {
        return Ok(reply);
    }

    // The commit also deletes the chunks of the value that was just read. If another client
    // overwrites the key first, they are unused anyway, and a later sweep deletes the chunks of
    // that client's value.
    let replaced = LargeValueRef::of(snapshot.views.get(key));
    let mut result = Upload::new(session, set, value, replaced.as_ref())?.run(session).await;
    // Unused chunks take up space until a sweep, so sweep now, and retry if that deleted any.
    if is_out_of_space(&result) && delete_orphans(session).await? {
        result = Upload::new(session, set, value, replaced.as_ref())?.run(session).await;
    }

    Ok(match result? {
        // Only the first operation has the client's condition. The failure of a later one, on a
        // chunk, is an error and not a "not set" reply.
        outcome @ Outcome::Rejected(Rejection::Unexpected { op_index: 1.., .. }) => {
            error::failed_write(&outcome)
        }
        outcome => reply_kind.of_outcome(wants_free, outcome),
    })
}

impl Upload {
    /// Plans the write of `value`. `set` is the operation that would store a short value.
    fn new(
        session: &Session,
        set: &TxnOp,
        value: &[u8],
        replaced: Option<&LargeValueRef>,
    ) -> Result<Self, Reply> {
        let context = session.context();
        let value_ref = LargeValueRef::new(context.lease_ids.mint(), value.len());

        // The commit stores the reference in the key, and creates the slot: a lock that names the
        // key, by which a sweep finds the chunks of a deleted value.
        let mut set = set.clone();
        if let Mutation::Put(put) = &mut set.mutation {
            put.payload = value_ref.payload()?;
        }
        let marker = context.put_of(value_ref.slot_marker(&set.name)?, NewTtl::Never);
        let slot = txn_op(value_ref.slot_name()?, Precondition::Free, Mutation::Put(marker));
        let mut commit = vec![set, slot];

        // Chunks are uploaded with a TTL, in case this node fails. The commit removes each TTL, and
        // fails if a chunk has expired meanwhile. Each chunk starts with the id of its value, which
        // GET checks so that it never returns the chunks of another value in a reused slot.
        let mut chunks = Vec::new();
        let chunk_ttl = ttl(CHUNK_TTL_MS).unwrap_or(NewTtl::Never);
        let id = value_ref.id.to_string();
        let chunk_names = value_ref.chunk_names()?;
        for (name, chunk) in chunk_names.into_iter().zip(value.chunks(CHUNK_BYTES_MAX)) {
            let put = context.put_of(raw(&[id.as_bytes(), chunk].concat())?, chunk_ttl);
            chunks.push(txn_op(name.clone(), Precondition::Anything, Mutation::Put(put)));
            let persist = Mutation::Write { payload: None, ttl: NewTtl::Never };
            commit.push(txn_op(name, Precondition::Held, persist));
        }

        // The commit deletes the previous value. Older releases reused slots, so one of theirs may
        // belong to another value by then, and is left to the sweep.
        if let Some(replaced) = replaced
            && replaced.has_unique_slot()
        {
            let mut names = replaced.chunk_names()?;
            names.push(replaced.slot_name()?);
            commit.extend(delete(names));
        }
        Ok(Self { chunks, commit })
    }

    /// Stores the chunks and commits them. Deletes them if the write is rejected.
    async fn run(self, session: &Session) -> Result<Outcome, ServiceError> {
        let mut stored = Vec::new();
        let result = self.store_and_commit(session, &mut stored).await;

        // After an unknown outcome, the key may refer to the chunks. Without a leader, they cannot
        // be deleted.
        let is_rejected = match &result {
            Ok(outcome) => matches!(outcome, Outcome::Rejected(_)),
            Err(error) => error.is_not_applied() && *error != ServiceError::NoLeader,
        };
        if is_rejected && !stored.is_empty() {
            // Best effort, also after a disconnect. If it fails, the chunks expire.
            let deletes = [Txn::new(delete(stored))].into();
            session.shared.service.propose_all(&session.request.detached(), deletes).await;
        }
        result
    }

    /// Proposes each chunk and then the commit, and stops at the first failure. Adds the name of
    /// each stored chunk to `stored`.
    async fn store_and_commit(
        self,
        session: &Session,
        stored: &mut Vec<LockName>,
    ) -> Result<Outcome, ServiceError> {
        for chunk in self.chunks {
            let name = chunk.name.clone();
            match propose(session, vec![chunk]).await? {
                Outcome::Transacted(_) => stored.push(name),
                // The index 0 would be taken for the client's condition.
                Outcome::Rejected(Rejection::Unexpected { actual, .. }) => {
                    return Ok(Outcome::Rejected(Rejection::Unexpected { op_index: 1, actual }));
                }
                other => return Ok(other),
            }
        }
        propose(session, self.commit).await
    }
}

fn is_out_of_space(result: &Result<Outcome, ServiceError>) -> bool {
    matches!(
        result,
        Err(ServiceError::OverQuota { .. }) | Ok(Outcome::Rejected(Rejection::PayloadsFull { .. }))
    )
}

/// Deletes the chunks of deleted values without waiting for the next sweep. Returns true if there
/// were any.
async fn delete_orphans(session: &Session) -> Result<bool, ServiceError> {
    let service = &session.shared.service;
    let request = &session.request;

    // An identity runs one search at a time, because a search reads the slots of all teams.
    let work = service.work.start_over_quota(&request.caller, None);
    let _search_guard = work.search_turn(request.deadline()).await?;
    let deletes = orphans::find(service).await;
    Ok(!service.propose_all(request, deletes.into()).await.is_empty())
}

async fn propose(session: &Session, ops: Vec<TxnOp>) -> Result<Outcome, ServiceError> {
    let txn = Txn::new(ops);
    session.shared.service.propose_all(&session.request, [txn].into()).await.remove(0)
}

async fn read<'a>(
    session: &Session,
    names: impl IntoIterator<Item = &'a LockName>,
) -> Result<Views, Reply> {
    let names: BTreeSet<LockName> = names.into_iter().cloned().collect();
    Ok(session.shared.service.read_keys(&session.request, names).await?.views)
}

/// Builds the reply to GET for a key that may have a large value.
pub(crate) async fn value(session: &Session, key: &LockName) -> Reply {
    for _ in 0..READ_ATTEMPTS_MAX {
        match try_read_value(session, key).await {
            Ok(Some(value)) => return value,
            // Another client overwrote the key during the read. Retry.
            Ok(None) => {}
            Err(error_reply) => return error_reply,
        }
    }
    Reply::error("LOADING this key is being written by other clients; retry the command")
}

/// Makes one attempt to read the value. Returns `None` if the chunks no longer match the reference.
///
/// That happens if another client overwrites the key between the two reads. The caller then
/// retries.
async fn try_read_value(session: &Session, key: &LockName) -> Result<Option<Reply>, Reply> {
    let views = read(session, [key]).await?;
    let Some(value_ref) = LargeValueRef::of(views.get(key)) else {
        // The key has been deleted or has got an ordinary value since the caller read it.
        let state = views.get(key).map_or(KeyState::Free, KeyState::of);
        return Ok(Some(get(&state)?));
    };

    let chunk_names = value_ref.chunk_names()?;
    let chunks = read(session, &chunk_names).await?;

    // A chunk that is missing, or has the id of another value, leaves the result too short.
    let id = value_ref.id.to_string();
    let mut value = Vec::with_capacity(chunk_names.len());
    for name in &chunk_names {
        if let Some(KeyView::Held { payload, .. }) = chunks.get(name)
            && payload.as_bytes().starts_with(id.as_bytes())
        {
            value.push(share(payload, id.len()));
        }
    }
    if value.iter().map(Bytes::len).sum::<usize>() != value_ref.length {
        return Ok(None);
    }
    Ok(Some(Reply::Chunks(value)))
}
