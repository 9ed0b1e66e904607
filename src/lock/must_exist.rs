//! Marks the lookups that cannot fail.
//!
//! A panic in `apply` would stop every replica at the same entry, and again after each restart. A
//! failed lookup therefore only skips its step. That would also hide a bug from the tests, so debug
//! builds assert the lookups that must succeed.
//!
//! No decodable entry and no snapshot that the import accepts may fail such an assertion. These
//! lookups are safe to assert:
//!
//! - An id or slot that was just read from an index, such as a queue, a holder set or the
//!   deadlines. The import rebuilds all indexes.
//! - An object that the same command has just found or inserted.
//!
//! These are not:
//!
//! - An id from a command.
//! - An id that a lease stores, such as a member of its group. The import does not verify those.
//! - An id or slot from before a step that can end leases or grant waiters.

/// Asserts in debug builds that a lookup has succeeded.
pub(crate) trait MustExist {
    /// Returns the result of the lookup unchanged. The caller still has to handle `None`, which is
    /// reachable only through a bug.
    #[must_use]
    fn must_exist(self) -> Self;
}

impl<T> MustExist for Option<T> {
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    fn must_exist(self) -> Self {
        debug_assert!(self.is_some(), "the state machine is inconsistent: a lookup has failed");
        self
    }
}
