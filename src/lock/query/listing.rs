//! Listings of locks in name order, a page at a time. A page is made part by part, because no log entry
//! can be applied meanwhile: each lock of a page is as it was when its part was made.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use crate::freezes::FIRST_NAME;
use crate::ids::{LockName, Metadata, Owner};
use crate::limits::PAGE_BYTES_MAX;
use crate::locks::Lock;
use crate::machine::Machine;
use crate::outcome::{HOLDERS_SHOWN_MAX, Holder};
use crate::query::{KeyPage, KeyView, LockPage, LockView};
use crate::transact::Passed;

/// A page of locks that is being made.
#[derive(Debug)]
pub struct Listing<T> {
    prefix: String,
    /// The last name that was looked at.
    after: Option<String>,
    /// Locks that the page may still have.
    left: usize,
    /// Bytes of text that it may still have.
    bytes_left: usize,
    shown: Vec<T>,
}

impl<T> Listing<T> {
    /// Begins a page of at most `limit` locks whose names begin with `prefix` and follow `after`.
    pub fn new(prefix: &str, after: Option<&str>, limit: usize) -> Self {
        let prefix = prefix.to_owned();
        let after = after.map(ToOwned::to_owned);
        Self { prefix, after, left: limit, bytes_left: PAGE_BYTES_MAX, shown: Vec::new() }
    }
}

/// An item of a listing, with what it costs.
struct ListedItem<T> {
    item: T,
    bytes: usize,
    /// The holders and waiters in it.
    clients: usize,
}

pub(crate) fn text_bytes(owner: &Owner, metadata: &Metadata) -> usize {
    let metadata = metadata.entries().map(|(key, value)| key.len().saturating_add(value.len()));
    owner.as_str().len().saturating_add(metadata.sum())
}

fn bytes_of(holders: &[Holder]) -> usize {
    holders.iter().map(|it| text_bytes(&it.owner, &it.metadata)).sum()
}

impl KeyView {
    /// The payload and texts that make up most of its size.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Free => 0,
            Self::Held { payload, owner, .. } => {
                payload.as_bytes().len().saturating_add(owner.as_str().len())
            }
            Self::Other(contention) => bytes_of(&contention.holders),
        }
    }
}

impl LockView {
    /// The texts that make up most of its size.
    pub(crate) fn text_bytes(&self) -> usize {
        let waiters: usize =
            self.waiters.iter().map(|it| text_bytes(&it.owner, &it.metadata)).sum();
        self.name.as_str().len().saturating_add(bytes_of(&self.holders)).saturating_add(waiters)
    }
}

impl Machine {
    /// Adds locks to the page until they name `at_most` clients or so. Returns the page once it is
    /// complete. Free locks are not listed.
    pub fn list_locks(
        &self,
        listing: &mut Listing<LockView>,
        at_most: usize,
    ) -> ControlFlow<LockPage> {
        let shown = HOLDERS_SHOWN_MAX;
        let ControlFlow::Break(next) = self.list(listing, at_most, |name, lock| {
            let item = self.lock_view(name, Some(lock), shown, shown);
            let clients = item.holders.len().saturating_add(item.waiters.len());
            ListedItem { bytes: item.text_bytes(), clients, item }
        }) else {
            return ControlFlow::Continue(());
        };
        let locks = core::mem::take(&mut listing.shown);
        ControlFlow::Break(LockPage { locks, next, now: self.now() })
    }

    /// Adds locks, as [`Self::keys`] shows them, to the page until they name `at_most` clients or so.
    /// Returns the page once it is complete.
    pub fn list_keys(
        &self,
        listing: &mut Listing<(LockName, KeyView)>,
        at_most: usize,
    ) -> ControlFlow<KeyPage> {
        let ControlFlow::Break(next) = self.list(listing, at_most, |name, lock| {
            let view = self.key_view(name, &self.key_of(name, lock, &Passed::None), self.now());
            let clients = match &view {
                KeyView::Free => 0,
                KeyView::Held { .. } => 1,
                KeyView::Other(contention) => contention.holders.len(),
            };
            let bytes = view.bytes().saturating_add(name.as_str().len());
            ListedItem { item: (name.clone(), view), bytes, clients }
        }) else {
            return ControlFlow::Continue(());
        };
        ControlFlow::Break(KeyPage { keys: core::mem::take(&mut listing.shown), next })
    }

    /// Adds items to a page until they name `at_most` clients or so. Once the page is complete, returns
    /// its last name if more locks follow.
    fn list<T>(
        &self,
        listing: &mut Listing<T>,
        at_most: usize,
        show: impl Fn(&LockName, &Lock) -> ListedItem<T>,
    ) -> ControlFlow<Option<LockName>> {
        let prefix = listing.prefix.as_str();
        let after = listing.after.take();
        let start = match after.as_deref() {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix.max(FIRST_NAME)),
        };
        let range = self.table.locks.range((start, Bound::Unbounded));
        let mut found = range.take_while(|(name, _)| name.as_str().starts_with(prefix));
        let mut last = None;
        let mut cost = 0_usize;
        while listing.left > 0 && listing.bytes_left > 0 {
            if cost >= at_most.max(1) {
                listing.after = last.map(|name: &LockName| name.as_str().to_owned());
                return ControlFlow::Continue(());
            }
            let Some((name, lock)) = found.next() else { return ControlFlow::Break(None) };
            let ListedItem { item, bytes, clients } = show(name, lock);
            listing.left = listing.left.saturating_sub(1);
            listing.bytes_left = listing.bytes_left.saturating_sub(bytes);
            listing.shown.push(item);
            cost = cost.saturating_add(clients).saturating_add(1);
            last = Some(name);
        }
        ControlFlow::Break(if found.next().is_some() { last.cloned() } else { None })
    }
}
