//! What clients do with locks and states, as functions over both, whose result the log checks.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use oarlock_core::command::{Change, NewTtl, Put};
use oarlock_core::ids::{LockName, Owner, Payload};
use oarlock_core::named::HolderId;
use oarlock_core::query::KeyView;
use oarlock_core::time::PayloadTtl;
use oarlock_service::Service;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::called::keys::Keys;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;

use super::error::Failed;
use super::lock_info::{Info, as_sent, of_other, signed};
use super::chunks::{self, Stored};
use crate::net::owner::owner;

/// How long a part is kept before its state is written.
const PART_KEPT_MS: u64 = 10 * 60 * 1_000;
/// A megabyte.
const PARTS_PER_READ: usize = 16;
/// How often a state is read that other clients write meanwhile.
const READS_MAX: usize = 5;

/// A state with its lock, for one caller.
pub(super) struct Backend<'a, R: Replicator> {
    pub(super) service: &'a Service<R>,
    pub(super) request: &'a Request,
    pub(super) lock: LockName,
    pub(super) state: LockName,
}

impl<R: Replicator> Backend<'_, R> {
    /// Locks for the client that `body` describes. A repeat of the same request succeeds. With a holder, the lock ends
    /// with the run of that holder.
    pub(super) async fn lock(&self, body: &[u8], holder: Option<&HolderId>) -> Result<(), Failed> {
        let Self { service, request, lock, .. } = self;
        let credential = request.caller.id();
        let payload = Payload::new(&signed(body, credential.as_deref()))?;
        let info = Info::read(payload.as_bytes())?;
        let put = || service.put_payload(owner(&info.who, None), payload.clone());
        let changed = service.change_as(request, holder, [lock.clone()], |keys, changes| {
            match view(keys, lock) {
                KeyView::Free => {
                    changes.insert(lock.clone(), put());
                }
                KeyView::Held { payload, .. } if self.own(payload, &info.id).is_some() => {}
                held => return Err(held.into()),
            }
            Ok(())
        });
        changed.await
    }

    /// What the lock is held with, if it has this id and is not of another credential.
    fn own(&self, payload: &Payload, id: &str) -> Option<Info> {
        let info = Info::read(payload.as_bytes()).ok()?;
        (info.id == id && !info.is_of_other(self.request.caller.id().as_deref())).then_some(info)
    }

    /// Unlocks for the client with this id. Without one it takes the lock from any client, which needs the right to
    /// force. `OpenTofu` sends the id of the holder then, so another credential needs that right, too.
    pub(super) async fn unlock(&self, id: Option<&str>) -> Result<(), Failed> {
        let Self { service, request, lock, .. } = self;
        let may_force = || service.permit(&request.caller, Verb::Force, Scope::Name(lock.as_str()));
        if id.is_none() {
            may_force()?;
        }
        let is_of = |payload: &Payload| {
            id.is_none_or(|id| Info::read(payload.as_bytes()).is_ok_and(|info| info.id == id))
        };
        let changed = service.change(request, [lock.clone()], |keys, changes| {
            match view(keys, lock) {
                KeyView::Free => {}
                KeyView::Held { payload, .. } if is_of(payload) => {
                    if id.is_some_and(|id| self.own(payload, id).is_none()) {
                        may_force()?;
                    }
                    changes.insert(lock.clone(), Change::Release);
                }
                held => return Err(held.into()),
            }
            Ok(())
        });
        changed.await
    }

    /// The packed state.
    pub(super) async fn read(&self) -> Result<Option<Vec<u8>>, Failed> {
        for _ in 0..READS_MAX {
            let found = self.payloads(std::slice::from_ref(&self.state)).await?;
            let Some(payload) = found.first() else { return Ok(None) };
            let names = chunks::names(&self.state, payload);
            if names.is_empty() {
                return Ok(Some(payload.as_bytes().to_vec()));
            }
            let mut packed = Vec::new();
            let mut count = 0;
            for some in names.chunks(PARTS_PER_READ) {
                let found = self.payloads(some).await?;
                count += found.len();
                for part in found {
                    packed.extend_from_slice(part.as_bytes());
                }
            }
            if count == names.len() {
                return Ok(Some(packed));
            }
            // Another client has written the state meanwhile.
        }
        let why = "other clients write this state; try again";
        Err(Failed::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }

    /// What those of the locks are held with that are held, in their order.
    async fn payloads(&self, names: &[LockName]) -> Result<Vec<Payload>, Failed> {
        let asked = names.iter().cloned().collect::<BTreeSet<_>>();
        let keys = self.service.read_keys(self.request, asked).await?;
        let payload = |name| match view(&keys, name) {
            KeyView::Held { payload, .. } => Some(payload.clone()),
            KeyView::Free | KeyView::Other(_) => None,
        };
        Ok(names.iter().filter_map(payload).collect())
    }

    /// Stores a part of a state that is not written yet.
    async fn keep(&self, name: &LockName, part: &Payload, writer: &Owner) -> Result<(), Failed> {
        let ttl = PayloadTtl::new(PART_KEPT_MS).map(NewTtl::Ms)?;
        let lease_id = self.service.mint_lease_id();
        let put = Put { lease_id, owner: writer.clone(), payload: part.clone(), ttl };
        // Beside the lock and for its holder, whom a freeze does not stop.
        let names = [self.lock.clone(), name.clone()];
        let changed = self.service.change(self.request, names, |keys, changes| {
            let owner = match view(keys, &self.lock) {
                KeyView::Held { owner, .. } => owner.clone(),
                KeyView::Free | KeyView::Other(_) => writer.clone(),
            };
            changes.insert(name.clone(), Change::Put(Put { owner, ..put.clone() }));
            Ok(())
        });
        changed.await
    }

    /// Writes a state for the client that has the lock with this id, or for an `anonymous` one while the lock
    /// is free.
    pub(super) async fn write(
        &self,
        id: Option<&str>,
        packed: &[u8],
        anonymous: &Owner,
    ) -> Result<(), Failed> {
        let Self { service, request, lock, state } = self;
        let Stored { payload, parts } = chunks::divide(state, packed, service.mint_lease_id())?;
        for (name, part) in &parts {
            self.keep(name, part, anonymous).await?;
        }
        let changed = service.change(request, [lock.clone(), state.clone()], |keys, changes| {
            let writer = match (view(keys, lock), id) {
                (KeyView::Free, None) => anonymous.clone(),
                (held @ KeyView::Held { payload, .. }, Some(id)) => {
                    owner(&self.own(payload, id).ok_or(held)?.who, None)
                }
                (held, _) => return Err(held.into()),
            };
            if let held @ KeyView::Other(_) = view(keys, state) {
                return Err(held.into());
            }
            changes.extend(release_parts(keys, state));
            let last = Change::Write { payload: None, ttl: NewTtl::Never };
            changes.extend(parts.iter().map(|(name, _)| (name.clone(), last.clone())));
            changes.insert(state.clone(), service.put_payload(writer, payload.clone()));
            Ok(())
        });
        changed.await
    }

    /// Deletes the state while the lock is free.
    pub(super) async fn delete(&self) -> Result<(), Failed> {
        let Self { service, request, lock, state } = self;
        let changed = service.change(request, [lock.clone(), state.clone()], |keys, changes| {
            match (view(keys, lock), view(keys, state)) {
                (KeyView::Free, KeyView::Free) => {}
                (KeyView::Free, KeyView::Held { .. }) => {
                    changes.extend(release_parts(keys, state));
                    changes.insert(state.clone(), Change::Release);
                }
                (KeyView::Free, held) | (held, _) => return Err(held.into()),
            }
            Ok(())
        });
        changed.await
    }
}

/// Deletes the parts of the present state.
fn release_parts(keys: &Keys, state: &LockName) -> Vec<(LockName, Change)> {
    let KeyView::Held { payload, .. } = view(keys, state) else { return Vec::new() };
    chunks::names(state, payload).into_iter().map(|name| (name, Change::Release)).collect()
}

fn view<'a>(keys: &'a Keys, name: &LockName) -> &'a KeyView {
    keys.views.get(name).unwrap_or(&KeyView::Free)
}

/// Describes the holder that is in the way, or says that the lock is free.
impl From<&KeyView> for Failed {
    fn from(view: &KeyView) -> Self {
        match view {
            KeyView::Free => Self::new(
                StatusCode::CONFLICT,
                "the lock with this ID was released or forced, or has ended with its run: another client may have changed the state",
            ),
            KeyView::Held { payload, .. } => Self::held(as_sent(payload.as_bytes())),
            KeyView::Other(contention) => Self::held(of_other(contention)),
        }
    }
}
