//! The locks that a search visits.

use alloc::string::String;

use crate::rules::freezes::FIRST_NAME;
use crate::types::ids::{LockName, covers};

/// Lock names that are adjacent in the sort order: one name, or all names with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameRange {
    /// One lock.
    Lock(LockName),
    /// All locks whose names start with this prefix.
    Prefix(String),
}

impl NameRange {
    /// Returns the text with which every name in the range starts.
    pub fn start(&self) -> &str {
        match self {
            Self::Lock(name) => name.as_str(),
            Self::Prefix(prefix) => prefix,
        }
    }

    /// Returns a lower bound of the names that excludes the reserved names of freezes.
    pub(super) fn first_name(&self) -> &str {
        self.start().max(FIRST_NAME)
    }

    /// Whether the range has this name.
    pub fn contains(&self, name: &str) -> bool {
        match self {
            Self::Lock(lock) => lock.as_str() == name,
            Self::Prefix(prefix) => name.starts_with(prefix),
        }
    }

    /// Whether `name` is a lock in this range, or a freeze that may cover such a lock.
    pub fn concerns(&self, name: &LockName) -> bool {
        match name.frozen() {
            Some(covered) => covers(covered, self.start(), true) || self.contains(covered),
            None => self.contains(name.as_str()),
        }
    }
}
