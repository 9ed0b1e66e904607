//! Tracker's lock operations.
//!
//! Each change is a read-modify-write closure. The service commits its writes only if the locks
//! that it read are unchanged, and otherwise runs it again.

use std::collections::BTreeSet;

use oarlock_core::command::{Mutation, NewTtl};
use oarlock_core::ids::{LockName, Payload};
use oarlock_core::query::{KeyPage, KeyView};
use oarlock_service::Service;
use oarlock_service::gateway::callers::continuation::KeySearch;
use oarlock_service::gateway::kv::{KeySnapshot, ReadFreshness};
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::typed;

use super::document::{LockDocument, LockFields, PREFIX};
use super::error::{Code, TrackerError};
use crate::net::owner::{owner, with_subject};

/// Number of locks per read when scanning.
const SCAN_PAGE_SIZE: u32 = 1_000;
/// Maximum number of attempts of an update whose lock is renamed by other updates.
const UPDATE_ATTEMPTS_MAX: usize = 8;

/// Performs the lock operation of one request to the Tracker-compatible API, using the key-value
/// interface of the lock service.
pub(super) struct TrackerLocks<'a> {
    pub(super) service: &'a Service,
    pub(super) request: &'a RequestContext,
    /// Wall-clock time in milliseconds since the Unix epoch, used as a new lock's creation time.
    pub(super) wall_ms: u64,
}

impl TrackerLocks<'_> {
    pub(super) async fn create(&self, fields: LockFields) -> Result<LockDocument, TrackerError> {
        let Self { service, request, .. } = self;
        let document = fields.document(self.service.mint_lease_id().0, self.wall_ms);
        let name = document.lock()?;
        let payload = Payload::new(&document.write())?;

        let result = service.change(request, [name.clone()], |keys, changes| {
            if let Some(holder) = holder(keys, &name) {
                return Err(TrackerError::already_locked(holder));
            }
            changes.insert(name.clone(), self.put(&document, payload.clone()));
            Ok(())
        });
        result.await?;
        Ok(document)
    }

    pub(super) async fn get(&self, id: &str) -> Result<LockDocument, TrackerError> {
        let request = &self.continue_with(id).await?;
        let lock = TrackerLocks { request, ..*self }.find(id).await?;
        lock.map(|(_, document)| document).ok_or_else(|| TrackerError::unknown_id(id))
    }

    /// Releases the lock with this id. The caller need not be the client that created it.
    pub(super) async fn unlock(&self, id: &str) -> Result<(), TrackerError> {
        // Scripts unlock as they exit and may not wait for the response. The request names its lock
        // by id, so it continues after a disconnect.
        let service = self.service;
        let request = &self.continue_with(id).await?.detached();
        let locks = TrackerLocks { service, request, wall_ms: self.wall_ms };

        // The rate quota always allows the unlock if this node's state has the lock. That state may
        // lag, so `confirm` checks a match with the leader, and otherwise searches there.
        let local = locks.scan_for_id(id, ReadFreshness::Any).await?;
        request.caller.count_upkeep(|| local.is_some())?;
        let Some((name, _)) = locks.confirm(id, local).await? else {
            return Err(TrackerError::unknown_id(id));
        };

        let result = service.change(request, [name.clone()], |keys, changes| {
            // The lock may have been released, and acquired again, since it was found.
            if holder_with_id(keys, &name, id).is_none() {
                return Err(TrackerError::unknown_id(id));
            }
            changes.insert(name.clone(), Mutation::Release);
            Ok(())
        });
        result.await
    }

    /// Applies the non-empty fields and returns the previous document, as Tracker does. If the lock
    /// name changes, the lock is moved atomically, provided that the new name is free.
    pub(super) async fn update(
        &self,
        id: &str,
        fields: &LockFields,
    ) -> Result<LockDocument, TrackerError> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let Some((name, document)) = self.find(id).await? else {
                return Err(no_lock_to_update(id));
            };
            let new_name = document.updated(fields).lock()?;
            if let Some(before) = self.try_update(id, fields, &name, &new_name).await? {
                return Ok(before);
            }
        }
        let message = "other requests keep renaming this lock; retry the update";
        Err(TrackerError::new(Code::UNAVAILABLE, message))
    }

    /// Performs an update whose lock names are known in advance, as a transaction requires. Returns
    /// `None`, and changes nothing, if a concurrent request has invalidated either name.
    async fn try_update(
        &self,
        id: &str,
        fields: &LockFields,
        name: &LockName,
        new_name: &LockName,
    ) -> Result<Option<LockDocument>, TrackerError> {
        let Self { service, request, .. } = self;
        let result = service.change(request, [name.clone(), new_name.clone()], |keys, changes| {
            let Some(before) = holder_with_id(keys, name, id) else { return Ok(None) };
            let after = before.updated(fields);
            if after.lock()? != *new_name {
                return Ok(None);
            }
            let payload = Payload::new(&after.write())?;

            // The lock keeps its grant, and with it its fencing token.
            if name == new_name {
                let write = Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep };
                changes.insert(name.clone(), write);
                return Ok(Some(before));
            }

            // The name derives from the fields, so the document moves to another lock.
            if let Some(holder) = holder(keys, new_name) {
                return Err(TrackerError::already_locked(holder));
            }
            changes.insert(name.clone(), Mutation::Release);
            changes.insert(new_name.clone(), self.put(&after, payload));
            Ok(Some(before))
        });
        result.await
    }

    /// Returns all locks, ordered by name.
    pub(super) async fn list(&self) -> Result<Vec<LockDocument>, TrackerError> {
        let mut documents = Vec::new();
        let mut after = None;
        loop {
            let page = self.page(after, ReadFreshness::Current).await?;
            documents.extend(page.keys.iter().filter_map(|(_, view)| document(view)));
            match page.next {
                Some(next) => after = Some(next.as_str().to_owned()),
                None => return Ok(documents),
            }
        }
    }

    /// Returns the context in which even an expired JWT can use its own lock with this id.
    async fn continue_with(&self, id: &str) -> Result<RequestContext, TrackerError> {
        let has_id = |payload: &Payload| {
            LockDocument::read(payload.as_bytes()).is_some_and(|document| document.id == id)
        };
        let request =
            self.service.continue_with_key(self.request, KeySearch::Prefix(PREFIX), has_id);
        request.await?.ok_or_else(|| TrackerError::unknown_id(id))
    }

    /// Finds the lock with this id.
    ///
    /// The name cannot be derived from the id, so this scans all locks. It first scans this node's
    /// possibly stale state, which needs no round trip, and confirms a match with the leader. Only
    /// if that fails does it scan at the leader.
    async fn find(&self, id: &str) -> Result<Option<(LockName, LockDocument)>, TrackerError> {
        self.confirm(id, self.scan_for_id(id, ReadFreshness::Any).await?).await
    }

    /// Completes [`Self::find`], given the result of the local scan.
    async fn confirm(
        &self,
        id: &str,
        local: Option<(LockName, LockDocument)>,
    ) -> Result<Option<(LockName, LockDocument)>, TrackerError> {
        if let Some((name, _)) = local {
            let names = BTreeSet::from([name.clone()]);
            let keys = self.service.read_keys(self.request, names).await?;
            if let Some(document) = holder_with_id(&keys, &name, id) {
                return Ok(Some((name, document)));
            }
        }
        self.scan_for_id(id, ReadFreshness::Current).await
    }

    /// Searches all Tracker locks for the one with this id. They are stored by name, not by id.
    async fn scan_for_id(
        &self,
        id: &str,
        freshness: ReadFreshness,
    ) -> Result<Option<(LockName, LockDocument)>, TrackerError> {
        let mut after = None;
        loop {
            let page = self.page(after, freshness).await?;
            for (name, view) in page.keys {
                if mentions(&view, id)
                    && let Some(document) = document(&view).filter(|document| document.id == id)
                {
                    return Ok(Some((name, document)));
                }
            }
            match page.next {
                Some(next) => after = Some(next.as_str().to_owned()),
                None => return Ok(None),
            }
        }
    }

    async fn page(
        &self,
        after: Option<String>,
        freshness: ReadFreshness,
    ) -> Result<KeyPage, TrackerError> {
        let query = typed::key_page(PREFIX.to_owned(), after, SCAN_PAGE_SIZE);
        Ok(match freshness {
            ReadFreshness::Any => {
                self.service.read_stale(&self.request.caller, query).await?.0.body
            }
            ReadFreshness::Leader | ReadFreshness::Current => {
                self.service.send(self.request, query).await?.body
            }
        })
    }

    fn put(&self, document: &LockDocument, payload: Payload) -> Mutation {
        let owner = with_subject(owner(&document.who, None), &self.request.caller);
        self.service.put_payload(owner, payload)
    }
}

/// Tracker words this error differently from [`TrackerError::unknown_id`].
fn no_lock_to_update(id: &str) -> TrackerError {
    TrackerError::new(Code::UNKNOWN, format!("no lock found in tracker for id {id}"))
}

fn document(view: &KeyView) -> Option<LockDocument> {
    match view {
        KeyView::Held { payload, .. } => LockDocument::read(payload.as_bytes()),
        KeyView::Free | KeyView::Other(_) => None,
    }
}

/// Returns true if the payload contains `id`. This filter is much cheaper than parsing the JSON.
fn mentions(view: &KeyView, id: &str) -> bool {
    let KeyView::Held { payload, .. } = view else { return false };
    std::str::from_utf8(payload.as_bytes()).is_ok_and(|text| text.contains(id))
}

/// Returns the document of the lock's current holder. For a lock that is held through another
/// protocol, it returns a placeholder without an id.
fn holder(keys: &KeySnapshot, name: &LockName) -> Option<LockDocument> {
    match keys.views.get(name)? {
        KeyView::Free => None,
        KeyView::Held { payload, owner, .. } => {
            let document = LockDocument::read(payload.as_bytes());
            Some(document.unwrap_or_else(|| foreign(name, owner.as_str())))
        }
        KeyView::Other(contention) => {
            let who = contention.holders.first().map(|holder| holder.owner.as_str());
            Some(foreign(name, who.unwrap_or("a waiting or lost client")))
        }
    }
}

/// Returns the document of the lock's current holder, if it has this id.
fn holder_with_id(keys: &KeySnapshot, name: &LockName, id: &str) -> Option<LockDocument> {
    holder(keys, name).filter(|document| document.id == id)
}

fn foreign(name: &LockName, who: &str) -> LockDocument {
    let service = name.as_str().strip_prefix(PREFIX).unwrap_or_default().to_owned();
    LockDocument { service, who: who.to_owned(), ..LockDocument::default() }
}
