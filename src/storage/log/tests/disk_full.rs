//! A disk that is full for some time.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::testing::Hooks;

/// A disk that is full: the next file cannot be created, and an empty one is left.
struct FullDisk {
    full: AtomicBool,
    /// Whether the disk has a reserve, and is full until it is taken.
    reserve: AtomicBool,
}

impl Hooks for FullDisk {
    fn created(&self) -> io::Result<()> {
        if self.reserve.load(Ordering::SeqCst) && self.full.load(Ordering::SeqCst)
            || self.full.swap(false, Ordering::SeqCst)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn release_reserve(&self) -> bool {
        self.reserve.swap(false, Ordering::SeqCst) && self.full.swap(false, Ordering::SeqCst)
    }
}

#[test]
fn a_segment_that_could_not_be_prepared_is_made_once_there_is_room() {
    write_on_a_full_disk(false);
}

#[test]
fn a_segment_takes_the_reserve_of_a_disk_that_another_program_filled() {
    write_on_a_full_disk(true);
}

fn write_on_a_full_disk(has_reserve: bool) {
    let disk = Arc::new(FullDisk { full: false.into(), reserve: has_reserve.into() });
    let files = MemoryFiles::new().with_hooks(disk.clone());
    let fatal: Fatal = Arc::new(|why| panic!("the log gave up: {why}"));
    // Large enough for any record here: a segment for one larger record would need its space at
    // once.
    let options = LogOptions { segment_bytes: 8192, ..SMALL };
    let store =
        LogStore::open(Arc::new(files.clone()), options, Box::new(|_, _| {}), fatal).unwrap();
    save_vote(&store, 1).unwrap();
    disk.full.store(true, Ordering::SeqCst);
    for first in (0..1000).step_by(10) {
        append_range(&store, 1, first..=first + 9);
    }
    assert!(!disk.full.load(Ordering::SeqCst), "a segment could not be made");
    drop(store);
    assert_eq!(ids(&open(&files)).len(), 1000);
}
