//! The calls of Tracker, as functions over the locks that they read, whose result the log checks.

use std::collections::BTreeSet;

use oarlock_core::command::{Change, NewTtl};
use oarlock_core::ids::{LockName, Payload};
use oarlock_core::query::{KeyPage, KeyView};
use oarlock_service::Service;
use oarlock_service::ask;
use oarlock_service::called::keys::{Age, Keys};
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;

use super::document::{Document, LockRequest, PREFIX};
use super::error::{Code, Failed};
use crate::net::owner::owner;

/// Locks that are read at once.
const PAGE: u32 = 1_000;

/// The locks of Tracker, for one caller.
pub(super) struct TrackerLocks<'a, R: Replicator> {
    pub(super) service: &'a Service<R>,
    pub(super) request: &'a Request,
    /// The wall clock in milliseconds since 1970, for the date of a lock.
    pub(super) wall_ms: u64,
}

impl<R: Replicator> TrackerLocks<'_, R> {
    pub(super) async fn create(&self, wanted: LockRequest) -> Result<Document, Failed> {
        let Self { service, request, .. } = self;
        let document = wanted.document(self.service.mint_lease_id().0, self.wall_ms);
        let name = document.lock()?;
        let payload = Payload::new(&document.write())?;
        let changed = service.change(request, [name.clone()], |keys, changes| {
            if let Some(holder) = holder(keys, &name) {
                return Err(Failed::taken(holder));
            }
            changes.insert(name.clone(), self.put(&document, payload.clone()));
            Ok(())
        });
        changed.await?;
        Ok(document)
    }

    pub(super) async fn get(&self, id: &str) -> Result<Document, Failed> {
        let found = self.find(id).await?;
        found.map(|(_, document)| document).ok_or_else(|| Failed::unknown_id(id))
    }

    /// Releases the lock, also for clients that have not taken it.
    pub(super) async fn unlock(&self, id: &str) -> Result<(), Failed> {
        // Scripts unlock when they end, and may not wait for the answer.
        let service = self.service;
        let request = &self.request.detached();
        let locks = TrackerLocks { service, request, wall_ms: self.wall_ms };
        let Some((name, _)) = locks.find(id).await? else { return Err(Failed::unknown_id(id)) };
        let changed = service.change(request, [name.clone()], |keys, changes| {
            holder(keys, &name).filter(|it| it.id == id).ok_or_else(|| Failed::unknown_id(id))?;
            changes.insert(name.clone(), Change::Release);
            Ok(())
        });
        changed.await
    }

    /// Changes the fields that are not empty, and returns the document as it was.
    pub(super) async fn update(&self, id: &str, wanted: &LockRequest) -> Result<Document, Failed> {
        let Self { service, request, .. } = self;
        let unknown =
            || Failed::new(Code::UNKNOWN, format!("no lock found in tracker for id {id}"));
        let Some((name, found)) = self.find(id).await? else { return Err(unknown()) };
        let new_name = found.updated(wanted).lock()?;
        let changed = service.change(request, [name.clone(), new_name.clone()], |keys, changes| {
            let before = holder(keys, &name).filter(|it| it.id == id).ok_or_else(unknown)?;
            let after = before.updated(wanted);
            let payload = Payload::new(&after.write())?;
            if name == new_name {
                let write = Change::Write { payload: Some(payload), ttl: NewTtl::Keep };
                changes.insert(name.clone(), write);
                return Ok(before);
            }
            if let Some(holder) = holder(keys, &new_name) {
                return Err(Failed::taken(holder));
            }
            changes.insert(name.clone(), Change::Release);
            changes.insert(new_name.clone(), self.put(&after, payload));
            Ok(before)
        });
        changed.await
    }

    /// All locks, in the order of their names.
    pub(super) async fn list(&self) -> Result<Vec<Document>, Failed> {
        let mut documents = Vec::new();
        let mut after = None;
        loop {
            let page = self.page(after, Age::Current).await?;
            documents.extend(page.keys.iter().filter_map(|(_, view)| document(view)));
            match page.next {
                Some(next) => after = Some(next.as_str().to_owned()),
                None => return Ok(documents),
            }
        }
    }

    /// The lock with this id. An id says nothing of the name, so this looks through all locks: first those of
    /// this node, which costs no way to the leader.
    async fn find(&self, id: &str) -> Result<Option<(LockName, Document)>, Failed> {
        if let Some((name, _)) = self.look_for(id, Age::Any).await? {
            let names = BTreeSet::from([name.clone()]);
            let keys = self.service.read_keys(self.request, names).await?;
            if let Some(found) = holder(&keys, &name).filter(|holder| holder.id == id) {
                return Ok(Some((name, found)));
            }
        }
        self.look_for(id, Age::Current).await
    }

    async fn look_for(&self, id: &str, age: Age) -> Result<Option<(LockName, Document)>, Failed> {
        let mut after = None;
        loop {
            let page = self.page(after, age).await?;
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

    async fn page(&self, after: Option<String>, age: Age) -> Result<KeyPage, Failed> {
        let read = ask::key_page(PREFIX.to_owned(), after, PAGE);
        Ok(match age {
            Age::Any => self.service.read_stale(&self.request.caller, read).await?.0.body,
            Age::Leader | Age::Current => self.service.ask(self.request, read).await?.body,
        })
    }

    fn put(&self, document: &Document, payload: Payload) -> Change {
        self.service.put_payload(owner(&document.who, None), payload)
    }
}

fn document(view: &KeyView) -> Option<Document> {
    match view {
        KeyView::Held { payload, .. } => Document::read(payload.as_bytes()),
        KeyView::Free | KeyView::Other(_) => None,
    }
}

/// Whether an id occurs in a lock: to find that out is much cheaper than to read the document.
fn mentions(view: &KeyView, id: &str) -> bool {
    let KeyView::Held { payload, .. } = view else { return false };
    std::str::from_utf8(payload.as_bytes()).is_ok_and(|text| text.contains(id))
}

/// Who has a lock. A holder through another protocol has no id.
fn holder(keys: &Keys, name: &LockName) -> Option<Document> {
    match keys.views.get(name)? {
        KeyView::Free => None,
        KeyView::Held { payload, owner, .. } => {
            let document = Document::read(payload.as_bytes());
            Some(document.unwrap_or_else(|| foreign(name, owner.as_str())))
        }
        KeyView::Other(contention) => {
            let who = contention.holders.first().map(|holder| holder.owner.as_str());
            Some(foreign(name, who.unwrap_or("a waiting or lost client")))
        }
    }
}

fn foreign(name: &LockName, who: &str) -> Document {
    let service = name.as_str().strip_prefix(PREFIX).unwrap_or_default().to_owned();
    Document { service, who: who.to_owned(), ..Document::default() }
}
