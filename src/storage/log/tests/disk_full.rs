//! Tests the log on a disk that is temporarily full, and on a host without file descriptors.

use std::sync::atomic::AtomicBool;

use rustix::io::Errno;

use super::*;
use crate::testing::Hooks;

/// Simulates a full disk: creating the next file fails and leaves an empty file behind.
struct FullDisk {
    error: Errno,
    full: AtomicBool,
    /// If set, the disk stays full until the reserve is released.
    reserve: AtomicBool,
}

impl Hooks for FullDisk {
    fn created(&self) -> io::Result<()> {
        if self.reserve.load(Ordering::SeqCst) && self.full.load(Ordering::SeqCst)
            || self.full.swap(false, Ordering::SeqCst)
        {
            return Err(self.error.into());
        }
        Ok(())
    }

    fn release_reserve(&self) -> bool {
        self.reserve.swap(false, Ordering::SeqCst) && self.full.swap(false, Ordering::SeqCst)
    }
}

#[test]
fn preallocation_is_retried_after_full_disk() {
    write_on_a_full_disk(Errno::NOSPC, false);
}

#[test]
fn preallocation_is_retried_after_shortage_of_file_descriptors() {
    write_on_a_full_disk(Errno::MFILE, false);
}

#[test]
fn preallocation_releases_reserve_on_full_disk() {
    write_on_a_full_disk(Errno::NOSPC, true);
}

fn write_on_a_full_disk(error: Errno, has_reserve: bool) {
    let disk = Arc::new(FullDisk { error, full: false.into(), reserve: has_reserve.into() });
    let files = MemoryFiles::new().with_hooks(disk.clone());
    let fatal: Fatal = Arc::new(|why| panic!("the log gave up: {why}"));
    // Every record must fit in a normal segment. An oversized segment is allocated on demand and
    // would need the space immediately.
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
