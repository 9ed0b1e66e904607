//! Values that are too long for the payload of their key. SET and its kin write them, and GET returns them.
//!
//! Such a value lies in one of a few places. The lock `redis/parts/7` names the key whose value is in place 7, and
//! `redis/parts/7/0` and so on have the parts. The payload of the key names the place.
//!
//! The parts are stored one after the other, so that none delays other clients, and run out soon. The step that writes the
//! key makes them last, so the value appears at once or not at all. A command that deletes a key, and the end of its TTL,
//! leave the parts behind. The place is free again all the same: its key no longer names it, and a later value takes it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oarlock_core::command::{Change, Expect, NewTtl, Step, Transact};
use oarlock_core::ids::{LeaseId, LockName, Payload};
use oarlock_core::limits::PAYLOAD_BYTES_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::KeyView;
use oarlock_core::time::PayloadTtl;
use oarlock_service::replicator::Replicator;
use smallvec::smallvec;

use crate::redis::arguments::is;
use crate::redis::error;
use crate::redis::keys::write_reply::wants_free_key;
use crate::redis::keys::read_reply::get;
use crate::redis::keys::overlay::Key;
use crate::redis::keys::steps::step;
use crate::redis::keys::value::{LONG, VALUE_BYTES_MAX, raw, too_long};
use crate::redis::plans::commands::LeaseIds as _;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{Done, Reply};
use crate::redis::session::Session;

/// Longest value of a key.
const LONG_BYTES_MAX: usize = 1024 * 1024;
/// Keys with such a value at one time. Theirs take up to half of what all payloads may have, so that locks always have room.
const PLACES: usize = 128;
const PLACE: &str = "redis/parts/";
/// Each part begins with the id of its value, which has 32 digits.
const PART_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;
/// How long a part is kept before the key is written; longer than it takes to store all.
const PART_KEPT_MS: u64 = 60_000;
/// How often a key is read that other clients write meanwhile.
const READS_MAX: usize = 5;

type Views = BTreeMap<LockName, KeyView>;

/// Where a value lies, as the payload of its key tells it.
#[derive(Debug, PartialEq, Eq)]
struct Long {
    id: LeaseId,
    place: usize,
    length: usize,
}

impl Long {
    fn of(view: Option<&KeyView>) -> Option<Self> {
        let Some(KeyView::Held { payload, .. }) = view else { return None };
        let text = std::str::from_utf8(payload.as_bytes().strip_prefix(&[LONG])?).ok()?;
        let mut words = text.split(' ');
        let id = words.next()?.parse().ok()?;
        Some(Self { id, place: words.next()?.parse().ok()?, length: words.next()?.parse().ok()? })
    }

    fn payload(&self) -> Result<Payload, Reply> {
        let Self { id, place, length } = self;
        raw(format!("{}{id} {place} {length}", char::from(LONG)).as_bytes())
    }

    /// The payload of the place while the value of this key is there.
    fn claim(&self, key: &LockName) -> Result<Payload, Reply> {
        raw(format!("{} {}", self.id, key.as_str()).as_bytes())
    }

    fn parts(&self) -> Result<Vec<LockName>, Reply> {
        let count = self.length.min(LONG_BYTES_MAX).div_ceil(PART_BYTES_MAX);
        (0..count).map(|part| name(&format!("{}/{part}", self.place))).collect()
    }

    /// Changes the place and all parts, if the value of the key is still there.
    fn steps(&self, key: &LockName, change: &Change) -> Result<Vec<Step>, Reply> {
        let claim = Expect::Is(self.claim(key)?);
        let mut steps = vec![step(name(&self.place.to_string())?, claim, change.clone())];
        let parts = self.parts()?.into_iter();
        steps.extend(parts.map(|part| step(part, Expect::Anything, change.clone())));
        Ok(steps)
    }
}

fn name(rest: &str) -> Result<LockName, Reply> {
    LockName::new(&[PLACE, rest].concat()).map_err(|invalid| Reply::Error(format!("ERR {invalid}")))
}

/// Whether the value of the key lies in parts.
pub(crate) fn is_long(key: &Key<'_>) -> bool {
    matches!(key, Key::Held { payload, .. } if payload.as_bytes().first() == Some(&LONG))
}

/// Where the value stands in a command that stores one which is too long for a payload.
pub(crate) fn value_at(request: &[Bytes]) -> Option<usize> {
    let is_long = |at: &usize| request.get(*at).is_some_and(|it| it.len() > VALUE_BYTES_MAX);
    let at = (2..4).find(is_long)?;
    let stores = if at == 2 { ["SET", "SETNX"] } else { ["SETEX", "PSETEX"] };
    stores.iter().any(|store| is(&request[0], store)).then_some(at)
}

/// The reply to such a command; `None` if this is another one.
pub(crate) async fn answer<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> Option<Done> {
    Some(write(session, request, value_at(request)?).await)
}

async fn write<R: Replicator>(session: &Session<R>, request: &[Bytes], at: usize) -> Done {
    let value = &request[at];
    if value.len() > LONG_BYTES_MAX {
        return Err(too_long(value.len(), LONG_BYTES_MAX));
    }
    // But for the payload, the plan is that of the same command with a short value.
    let mut short = request.to_vec();
    short[at] = Bytes::new();
    let plan = table::plan(&session.context(), &short).transpose()?;
    let Some(Plan::Write(mut steps, answer)) = plan else {
        return Err(too_long(value.len(), VALUE_BYTES_MAX));
    };
    let wants_free = wants_free_key(&steps);
    let [Step { name: key, change: Change::Put(put), .. }] = steps.as_mut_slice() else {
        // The time of the key is over already.
        return Ok(answer.of_outcome(wants_free, propose(session, steps).await?));
    };
    let key = key.clone();
    let (long, before) = take_place(session, &key, value.len()).await?;
    put.payload = long.payload()?;
    store(session, &long, value).await?;
    let last = Change::Write { payload: None, ttl: NewTtl::Never };
    steps.extend(long.steps(&key, &last)?);
    let outcome = propose(session, steps).await?;
    let is_done = matches!(outcome, Outcome::Transacted(_));
    let unused = if is_done { before } else { Some(long) };
    if let Some(unused) = unused {
        // Without this, a later value takes the place.
        let _ = propose(session, unused.steps(&key, &Change::Release)?).await;
    }
    Ok(answer.of_outcome(wants_free, outcome))
}

/// Takes a place for a value of this length. Returns also where the present value of the key lies.
async fn take_place<R: Replicator>(
    session: &Session<R>,
    key: &LockName,
    length: usize,
) -> Result<(Long, Option<Long>), Reply> {
    let id = session.mint();
    let places =
        (0..PLACES).map(|place| name(&place.to_string())).collect::<Result<Vec<_>, _>>()?;
    let views = read(session, places.iter().chain([key])).await?;
    let before = Long::of(views.get(key));
    let mut free = Vec::new();
    let mut used = Vec::new();
    for (place, name) in places.iter().enumerate() {
        match views.get(name) {
            Some(KeyView::Free) | None => free.push((place, Expect::Free)),
            Some(KeyView::Held { payload, remaining_ms: None, .. }) => used.push((place, payload)),
            // Another client stores a value there.
            Some(KeyView::Held { .. } | KeyView::Other(_)) => {}
        }
    }
    if free.is_empty() {
        free = left_behind(session, used).await?;
    }
    for (place, expect) in free {
        let long = Long { id, place, length };
        let claim = put(session, long.claim(key)?)?;
        let steps = vec![step(places[place].clone(), expect, claim)];
        match propose(session, steps).await? {
            Outcome::Transacted(_) => return Ok((long, before)),
            // Another client was first.
            Outcome::Rejected(Rejection::Unexpected { .. }) => {}
            other => return Err(error::refused(&other)),
        }
    }
    Err(Reply::Error(format!(
        "OOM at most {PLACES} keys have values of more than {VALUE_BYTES_MAX} bytes"
    )))
}

/// The places whose keys no longer name them.
async fn left_behind<R: Replicator>(
    session: &Session<R>,
    used: Vec<(usize, &Payload)>,
) -> Result<Vec<(usize, Expect)>, Reply> {
    let owner = |claim: &Payload| {
        let (id, key) = std::str::from_utf8(claim.as_bytes()).ok()?.split_once(' ')?;
        Some((id.parse::<LeaseId>().ok()?, LockName::new(key).ok()?))
    };
    let used: Vec<_> = used.into_iter().filter_map(|it| Some((it, owner(it.1)?))).collect();
    let views = read(session, used.iter().map(|(_, (_, key))| key)).await?;
    let is_left =
        |id: &LeaseId, key: &LockName| Long::of(views.get(key)).is_none_or(|long| long.id != *id);
    let left = used.iter().filter(|(_, (id, key))| is_left(id, key));
    Ok(left.map(|((place, claim), _)| (*place, Expect::Is((*claim).clone()))).collect())
}

/// Holds a lock of a place for a short time.
fn put<R: Replicator>(session: &Session<R>, payload: Payload) -> Result<Change, Reply> {
    let ttl =
        PayloadTtl::new(PART_KEPT_MS).map_err(|invalid| Reply::Error(format!("ERR {invalid}")))?;
    Ok(Change::Put(session.context().put_of(payload, NewTtl::Ms(ttl))))
}

async fn store<R: Replicator>(
    session: &Session<R>,
    long: &Long,
    value: &[u8],
) -> Result<(), Reply> {
    for (name, part) in long.parts()?.into_iter().zip(value.chunks(PART_BYTES_MAX)) {
        let payload = raw(&[&long.id.digits(), part].concat())?;
        let steps = vec![step(name, Expect::Anything, put(session, payload)?)];
        let outcome = propose(session, steps).await?;
        if !matches!(outcome, Outcome::Transacted(_)) {
            return Err(error::refused(&outcome));
        }
    }
    Ok(())
}

async fn propose<R: Replicator>(session: &Session<R>, steps: Vec<Step>) -> Result<Outcome, Reply> {
    let transact = Transact { steps, messages: Vec::new() };
    let service = &session.shared.service;
    Ok(service.propose_all(&session.request, smallvec![transact]).await.remove(0)?)
}

async fn read<'a, R: Replicator>(
    session: &Session<R>,
    names: impl IntoIterator<Item = &'a LockName>,
) -> Result<Views, Reply> {
    let names: BTreeSet<LockName> = names.into_iter().cloned().collect();
    Ok(session.shared.service.read_keys(&session.request, names).await?.views)
}

/// The reply to GET for a key whose value may lie in parts.
pub(crate) async fn value<R: Replicator>(session: &Session<R>, key: &LockName) -> Reply {
    for _ in 0..READS_MAX {
        match value_now(session, key).await {
            Ok(Some(value)) => return value,
            // Another client has written the key meanwhile.
            Ok(None) => {}
            Err(refused) => return refused,
        }
    }
    Reply::error("LOADING other clients write this key; try again")
}

/// `None` if the parts are no longer those that the key names.
async fn value_now<R: Replicator>(
    session: &Session<R>,
    key: &LockName,
) -> Result<Option<Reply>, Reply> {
    let views = read(session, [key]).await?;
    let Some(long) = Long::of(views.get(key)) else {
        return get(&views.get(key).map_or(Key::Free, Key::of)).map(Some);
    };
    let names = long.parts()?;
    let id = long.id.digits();
    let views = read(session, &names).await?;
    let mut value = Vec::with_capacity(long.length.min(LONG_BYTES_MAX));
    for name in &names {
        if let Some(KeyView::Held { payload, .. }) = views.get(name)
            && let Some(part) = payload.as_bytes().strip_prefix(&id)
        {
            value.extend_from_slice(part);
        }
    }
    Ok((value.len() == long.length).then(|| Reply::Bulk(value.into())))
}
