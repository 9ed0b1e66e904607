//! Scans the archive in steps, because it is too large for one call of a query.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use super::PastGrant;
use super::archive::Archive;
use crate::types::ids::LockName;

/// The effort of finding the next lock, relative to that of skipping a grant in the ring.
const COST_PER_LOCK: usize = 2;

/// The position of a scan of the archived locks under some prefixes.
#[derive(Debug)]
pub(crate) struct ArchiveCursor {
    /// The prefixes that are left. None starts with another, and the last one is scanned first.
    prefixes: Vec<String>,
    /// The lock at which the scan of that prefix continues.
    next: Option<LockName>,
    /// If set, later names are omitted.
    last: Option<LockName>,
}

impl ArchiveCursor {
    pub(crate) fn new(mut prefixes: Vec<String>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter.as_str()));
        Self { prefixes, next: None, last: None }
    }

    /// Omits the names after `last`.
    pub(crate) fn up_to(self, last: LockName) -> Self {
        Self { last: Some(last), ..self }
    }

    /// Passes the entries of further locks to `visit`, which returns its effort, until that adds up
    /// to `at_most`. Always makes progress, and breaks once no lock is left.
    pub(crate) fn scan<'a>(
        &mut self,
        archive: &'a Archive,
        at_most: usize,
        mut visit: impl FnMut(&'a [PastGrant]) -> usize,
    ) -> ControlFlow<()> {
        let mut effort = 0_usize;
        while let Some(prefix) = self.prefixes.last() {
            let next = self.next.take();
            let locks = archive.iter_from(next.as_ref().map_or(prefix, LockName::as_str));
            for (name, grants) in locks.take_while(|(name, _)| name.as_str().starts_with(prefix)) {
                if self.last.as_ref().is_some_and(|last| name > last) {
                    break;
                }
                if effort >= at_most.max(1) {
                    self.next = Some(name.clone());
                    return ControlFlow::Continue(());
                }
                effort = effort.saturating_add(COST_PER_LOCK).saturating_add(visit(grants));
            }
            self.prefixes.pop();
        }
        ControlFlow::Break(())
    }
}
