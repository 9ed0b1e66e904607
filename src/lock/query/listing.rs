//! Paginated listing of locks in name order.
//!
//! A page is built incrementally, because no log entry can be applied during a query. Each lock
//! appears as it was when it was visited.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use crate::machine::Machine;
use crate::query::{KeyPage, KeyView, LockPage, LockView};
use crate::rules::freezes::FIRST_NAME;
use crate::rules::txn::BypassedFreezes;
use crate::state::lock_table::Lock;
use crate::types::ids::{LockName, Metadata, Owner};
use crate::types::limits::PAGE_BYTES_MAX;
use crate::types::outcome::{HOLDERS_SHOWN_MAX, Holder};

/// A page of a lock listing that is being built incrementally.
#[derive(Debug)]
pub struct PageBuilder<T> {
    prefix: String,
    /// The last name visited.
    after: Option<String>,
    locks_left: usize,
    bytes_left: usize,
    items: Vec<T>,
}

impl<T> PageBuilder<T> {
    /// Starts a page of at most `limit` locks whose names start with `prefix` and sort after
    /// `after`.
    pub fn new(prefix: &str, after: Option<&str>, limit: usize) -> Self {
        let prefix = prefix.to_owned();
        let after = after.map(ToOwned::to_owned);
        Self { prefix, after, locks_left: limit, bytes_left: PAGE_BYTES_MAX, items: Vec::new() }
    }
}

/// One lock in a paginated listing, with its size, which counts toward the limits of the page.
struct ListedItem<T> {
    item: T,
    bytes: usize,
    /// The holders and waiters in it.
    clients: usize,
}

pub(crate) fn text_bytes(owner: &Owner, metadata: &Metadata) -> usize {
    owner.as_str().len().saturating_add(metadata.bytes())
}

fn bytes_of(holders: &[Holder]) -> usize {
    holders.iter().map(|holder| text_bytes(&holder.owner, &holder.metadata)).sum()
}

impl KeyView {
    /// Returns its approximate size: the payload and the strings.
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
    /// Returns its approximate size: the total length of its strings.
    pub(crate) fn text_bytes(&self) -> usize {
        let waiters: usize =
            self.waiters.iter().map(|waiter| text_bytes(&waiter.owner, &waiter.metadata)).sum();
        self.name.as_str().len().saturating_add(bytes_of(&self.holders)).saturating_add(waiters)
    }
}

impl Machine {
    /// Adds locks to the page until about `at_most` holders and waiters have been copied. Returns
    /// the page once it is complete. Free locks are not listed.
    pub fn list_locks(
        &self,
        listing: &mut PageBuilder<LockView>,
        at_most: usize,
    ) -> ControlFlow<LockPage> {
        let progress = self.list(listing, at_most, |name, lock| {
            let item = self.lock_view(name, Some(lock), HOLDERS_SHOWN_MAX, HOLDERS_SHOWN_MAX);
            let clients = item.holders.len().saturating_add(item.waiters.len());
            ListedItem { bytes: item.text_bytes(), clients, item }
        });
        let ControlFlow::Break(next) = progress else { return ControlFlow::Continue(()) };

        let locks = core::mem::take(&mut listing.items);
        ControlFlow::Break(LockPage { locks, next, now: self.now() })
    }

    /// Like [`Self::list_locks`], but lists the views that [`Self::keys`] returns.
    pub fn list_keys(
        &self,
        listing: &mut PageBuilder<(LockName, KeyView)>,
        at_most: usize,
    ) -> ControlFlow<KeyPage> {
        let progress = self.list(listing, at_most, |name, lock| {
            let key = self.key_of(name, lock, &BypassedFreezes::None);
            let view = self.key_view(name, &key, HOLDERS_SHOWN_MAX, self.now());
            let clients = match &view {
                KeyView::Free => 0,
                KeyView::Held { .. } => 1,
                KeyView::Other(contention) => contention.holders.len(),
            };
            let bytes = view.bytes().saturating_add(name.as_str().len());
            ListedItem { item: (name.clone(), view), bytes, clients }
        });
        let ControlFlow::Break(next) = progress else { return ControlFlow::Continue(()) };

        ControlFlow::Break(KeyPage { keys: core::mem::take(&mut listing.items), next })
    }

    /// Adds items to a page until about `at_most` holders and waiters have been copied. Once the
    /// page is complete, returns its last name if more locks follow.
    fn list<T>(
        &self,
        listing: &mut PageBuilder<T>,
        at_most: usize,
        build_item: impl Fn(&LockName, &Lock) -> ListedItem<T>,
    ) -> ControlFlow<Option<LockName>> {
        let prefix = listing.prefix.as_str();
        let after = listing.after.take();
        let start = match after.as_deref() {
            Some(after) if after >= prefix => Bound::Excluded(after),
            // A cursor before the prefix is ignored. Freezes are stored as locks with reserved
            // names below `FIRST_NAME`, and are not listed.
            Some(_) | None => Bound::Included(prefix.max(FIRST_NAME)),
        };
        let range = self.locks().range((start, Bound::Unbounded));
        let mut locks = range.take_while(|(name, _)| name.as_str().starts_with(prefix));

        let mut last = None;
        let mut effort = 0_usize;
        while listing.locks_left > 0 && listing.bytes_left > 0 {
            // Each call adds at least one lock, so that `last` is set and the listing progresses.
            if effort >= at_most.max(1) {
                listing.after = last.map(|name: &LockName| name.as_str().to_owned());
                return ControlFlow::Continue(());
            }

            let Some((name, lock)) = locks.next() else { return ControlFlow::Break(None) };
            let ListedItem { item, bytes, clients } = build_item(name, lock);
            listing.locks_left = listing.locks_left.saturating_sub(1);
            listing.bytes_left = listing.bytes_left.saturating_sub(bytes);
            listing.items.push(item);
            effort = effort.saturating_add(clients).saturating_add(1);
            last = Some(name);
        }

        // The page is full. The client needs a cursor only if another lock follows.
        let has_more = locks.next().is_some();
        ControlFlow::Break(if has_more { last.cloned() } else { None })
    }
}
