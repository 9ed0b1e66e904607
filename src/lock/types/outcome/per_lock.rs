//! The part of an outcome that has one item for each lock of a request.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};
use core::slice;

/// One grant or queue position for each lock of an acquire, in the order of the request. It
/// dereferences to a slice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PerLock<T>(pub(crate) Items<T>);

/// Peers of earlier releases expect a list exactly if the request had one, even for one lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Items<T> {
    One(Box<T>),
    List(Vec<T>),
}

impl<T> PerLock<T> {
    /// Creates the result for a single lease.
    pub fn one(item: impl Into<Box<T>>) -> Self {
        Self(Items::One(item.into()))
    }

    /// Creates the result for a group of leases.
    pub fn list(items: Vec<T>) -> Self {
        Self(Items::List(items))
    }

    /// Whether this is the result for a group of leases, which may have only one member.
    pub fn is_list(&self) -> bool {
        matches!(self.0, Items::List(_))
    }

    /// Returns the item, if there is exactly one.
    pub fn into_only(self) -> Option<Box<T>> {
        match self.0 {
            Items::One(item) => Some(item),
            Items::List(mut items) if items.len() == 1 => items.pop().map(Box::new),
            Items::List(_) => None,
        }
    }

    /// Returns all items.
    pub fn into_vec(self) -> Vec<T> {
        match self.0 {
            Items::One(item) => alloc::vec![*item],
            Items::List(items) => items,
        }
    }
}

impl<T> Deref for PerLock<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match &self.0 {
            Items::One(item) => slice::from_ref(item),
            Items::List(items) => items,
        }
    }
}

impl<T> DerefMut for PerLock<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            Items::One(item) => slice::from_mut(item),
            Items::List(items) => items,
        }
    }
}
