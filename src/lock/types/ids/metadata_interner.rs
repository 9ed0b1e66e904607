//! Lets leases with equal metadata share one copy of it.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use super::Metadata;

/// Capacity of the interner, which is emptied when it is full. The keys and values of each entry
/// have at most 4 KiB, so those of all entries have at most 1 MiB.
const ENTRIES_MAX: usize = 256;

/// The metadata of recent leases.
///
/// All leases of one workload have the same subject and run, but each command is decoded with a
/// copy of its own. That copy would stay in the lease, in the events and in the history. The
/// interner only affects where metadata is stored, so it is not part of the replicated state.
#[derive(Debug, Clone, Default)]
pub(crate) struct MetadataInterner(BTreeSet<Arc<str>>);

impl MetadataInterner {
    /// Replaces the metadata with an equal recent copy, or else keeps it for later leases.
    pub(crate) fn intern(&mut self, metadata: &mut Metadata) {
        let Some(packed) = &mut metadata.0 else { return };
        if let Some(shared) = self.0.get(packed) {
            *packed = Arc::clone(shared);
            return;
        }
        if self.0.len() >= ENTRIES_MAX {
            self.0.clear();
        }
        self.0.insert(Arc::clone(packed));
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    #[test]
    fn equal_metadata_is_shared_and_interner_stays_bounded() {
        let mut interner = MetadataInterner::default();
        for run in 0..3 * ENTRIES_MAX {
            let of_run = || Metadata::default().with("run", &run.to_string()).expect("small");
            let [first, second] = [of_run(), of_run()].map(|mut metadata| {
                interner.intern(&mut metadata);
                assert_eq!(metadata, of_run());
                metadata.0.expect("not empty")
            });
            assert!(Arc::ptr_eq(&first, &second));
            assert!(interner.0.len() <= ENTRIES_MAX);
        }
    }
}
