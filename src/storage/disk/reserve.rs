//! The disk reserve: a file that occupies space in advance and is truncated when the disk is full.
//!
//! A node needs disk space even to free disk space: releases are log entries, and the log can be
//! purged only after a snapshot was written. The reserve provides that space. While the state is
//! [`DiskState::Low`], the leader rejects new grants. The reserve is allocated again once twice its
//! size is free.
//!
//! This module runs no task; the caller calls [`DiskReserve::check`] periodically. If another
//! program fills the disk between two checks, the log releases the reserve itself; see
//! [`on_disk`](crate::disk::directory::on_disk).

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::disk;
use crate::util::mutex::lock;

const FILE_NAME: &str = "reserve";
const BLOCK_BYTES: usize = 1024 * 1024;

/// Whether the disk has enough free space for new grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskState {
    /// The reserve is allocated, and at least the same amount of space is free.
    Enough,
    /// The reserve is missing or free space is short. Commands that need more space must be
    /// rejected.
    Low,
}

/// Returns the free bytes of the file system that contains a path. Tests substitute a fake.
type Probe = Box<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

/// The reserve file of a data directory, which is released when the disk is full.
pub struct DiskReserve {
    path: PathBuf,
    /// Size of the reserve. The default covers a few seconds of log at full load and a typical
    /// snapshot.
    bytes: u64,
    /// The mutex is held while the file is being written or truncated.
    is_allocated: Mutex<bool>,
    is_low: AtomicBool,
    probe: Probe,
}

impl DiskReserve {
    /// Creates the handle and detects a reserve file that an earlier process allocated. Writes
    /// nothing.
    pub fn find(dir: &Path, bytes: u64) -> Self {
        Self::find_with(dir, bytes, Box::new(free_bytes))
    }

    fn find_with(dir: &Path, bytes: u64, probe: Probe) -> Self {
        let path = dir.join(FILE_NAME);
        let is_allocated = std::fs::metadata(&path).is_ok_and(|metadata| metadata.len() == bytes);
        Self {
            path,
            bytes,
            is_allocated: Mutex::new(is_allocated),
            is_low: AtomicBool::new(false),
            probe,
        }
    }

    /// Allocates the reserve at startup, unless it already exists. If the disk is too full for it,
    /// the node starts in [`DiskState::Low`] instead of failing.
    pub fn begin(&self) -> io::Result<()> {
        if starts_with_zeros(&self.path)? {
            *lock(&self.is_allocated) = false;
            self.truncate()?;
        }
        self.check().map(drop)
    }

    /// Returns the result of the last check without accessing the disk.
    pub fn state(&self) -> DiskState {
        if self.is_low.load(Ordering::Acquire) { DiskState::Low } else { DiskState::Enough }
    }

    /// Measures the free space and updates the state. If the reserve is missing and there is enough
    /// space, blocks while the file is written again.
    pub fn check(&self) -> io::Result<DiskState> {
        let mut is_allocated = lock(&self.is_allocated);
        // With less than twice its size free, allocating the reserve would leave the disk low.
        if !*is_allocated && self.free_now()? >= self.bytes.saturating_mul(2) {
            match self.allocate().map_err(disk::quota_as_full) {
                Ok(()) => *is_allocated = true,
                // The space was used up meanwhile. Free the part that was written.
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    self.truncate()?;
                }
                Err(error) => return Err(error),
            }
        }

        let is_low = !*is_allocated || self.free_now()? < self.bytes;
        self.set_low(is_low);
        Ok(self.state())
    }

    /// Releases the reserve, because the disk is full. Returns whether that freed anything.
    pub fn release(&self) -> io::Result<bool> {
        let mut is_allocated = lock(&self.is_allocated);
        *is_allocated = false;
        let has_freed = self.truncate()?;
        if has_freed {
            self.set_low(true);
        }
        Ok(has_freed)
    }

    /// Sets the state, and logs it if it has changed.
    fn set_low(&self, is_low: bool) {
        let was_low = self.is_low.swap(is_low, Ordering::AcqRel);
        if was_low == is_low {
            return;
        }

        if is_low {
            tracing::error!(
                reserve_bytes = self.bytes,
                "the disk is nearly full; no new locks are granted until twice reserve_bytes is \
                 free"
            );
        } else {
            tracing::info!("the disk has enough free space again");
        }
    }

    /// Empties the reserve file. Returns whether it had any bytes.
    fn truncate(&self) -> io::Result<bool> {
        let opened = disk::if_exists(OpenOptions::new().write(true).open(&self.path))?;
        let Some(file) = opened else { return Ok(false) };
        let has_bytes = file.metadata()?.len() > 0;
        file.set_len(0)?;
        file.sync_all()?;
        Ok(has_bytes)
    }

    fn allocate(&self) -> io::Result<()> {
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(&self.path)?;

        // Write the data, because a sparse file would reserve nothing.
        let mut noise = Noise(NOISE_SEED);
        let mut block = vec![0; BLOCK_BYTES];
        let mut offset = 0;
        while offset < self.bytes {
            noise.fill(&mut block);
            let length = (self.bytes - offset).min(BLOCK_BYTES as u64);
            file.write_all_at(&block[..usize::try_from(length).unwrap_or(BLOCK_BYTES)], offset)?;
            offset += length;
        }

        file.sync_all()?;
        if let Some(dir) = self.path.parent() {
            disk::sync_directory(dir)?;
        }
        Ok(())
    }

    fn free_now(&self) -> io::Result<u64> {
        (self.probe)(self.path.parent().unwrap_or(Path::new(".")))
    }
}

/// Returns whether the reserve file consists of zeros, as earlier releases wrote it. A compressing
/// file system reserves no space for such a file, so it must be rewritten.
fn starts_with_zeros(path: &Path) -> io::Result<bool> {
    let mut first = [0; 64];
    match File::open(path).and_then(|file| file.read_exact_at(&mut first, 0)) {
        Ok(()) => Ok(first == [0; 64]),
        // There is no file yet, or the reserve was released.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// The value is arbitrary, but xorshift requires a non-zero seed.
const NOISE_SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// Generates bytes that a file system can neither compress nor deduplicate (Marsaglia's
/// xorshift64). They fill the reserve file, so that it really occupies disk space.
struct Noise(u64);

impl Noise {
    fn fill(&mut self, block: &mut [u8]) {
        // A test build does not inline iterators. With one, each new node would spend most of a
        // second of CPU time in this loop.
        let (mut words, _) = block.as_chunks_mut::<8>();
        while let [word, rest @ ..] = words {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            *word = self.0.to_le_bytes();
            words = rest;
        }
    }
}

fn free_bytes(path: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;

    fn open_reserve(dir: &Path, bytes: u64, free: Probe) -> DiskReserve {
        let reserve = DiskReserve::find_with(dir, bytes, free);
        reserve.begin().expect("the reserve is created");
        reserve
    }

    #[test]
    fn released_reserve_is_reallocated_when_space_returns() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let free = Arc::new(AtomicU64::new(1 << 30));
        let probe = Arc::clone(&free);
        let open = || {
            let probe = Arc::clone(&probe);
            open_reserve(dir.path(), 3 << 20, Box::new(move |_| Ok(probe.load(Ordering::Relaxed))))
        };
        let reserve = open();
        let size = || std::fs::metadata(dir.path().join(FILE_NAME)).expect("the file exists").len();
        assert_eq!((reserve.state(), size()), (DiskState::Enough, 3 << 20));

        free.store(2 << 20, Ordering::Relaxed);
        assert_eq!(reserve.check().expect("the reserve is checked"), DiskState::Low);
        assert!(reserve.release().expect("the reserve is released"));
        assert!(!reserve.release().expect("the reserve is released"), "nothing is left");
        assert_eq!((reserve.state(), size()), (DiskState::Low, 0));
        free.store(5 << 20, Ordering::Relaxed);
        assert_eq!(
            reserve.check().expect("the reserve is checked"),
            DiskState::Low,
            "not room enough to retake it"
        );
        assert_eq!(open().state(), DiskState::Low, "a start without room is a start");
        free.store(6 << 20, Ordering::Relaxed);
        assert_eq!(reserve.check().expect("the reserve is checked"), DiskState::Enough);
        assert_eq!(size(), 3 << 20);
    }

    #[test]
    fn zeroed_reserve_is_rewritten_as_incompressible() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let path = dir.path().join(FILE_NAME);
        let (bytes, free_space) = (2 << 20, 1 << 30);
        std::fs::write(&path, vec![0; 2 << 20]).expect("a reserve of zeros");
        let open = || open_reserve(dir.path(), bytes, Box::new(move |_| Ok(free_space)));
        assert_eq!(open().state(), DiskState::Enough);
        let written = std::fs::read(&path).expect("the file is readable");
        assert_eq!(written.len() as u64, bytes);
        let words: BTreeSet<&[u8]> = written.chunks(8).collect();
        assert_eq!(words.len(), written.len() / 8, "no word repeats");
        let mut counts = [0_u32; 256];
        for byte in &written {
            counts[usize::from(*byte)] += 1;
        }
        // Each byte value is expected 8,192 times. Such small differences are no use to a
        // compressor.
        assert!(counts.iter().all(|count| (7_600..8_800).contains(count)), "{counts:?}");

        let modified = std::fs::metadata(&path)
            .and_then(|file| file.modified())
            .expect("the file has a modification time");
        open();
        let now = std::fs::metadata(&path)
            .and_then(|file| file.modified())
            .expect("the file has a modification time");
        assert_eq!(modified, now, "a reserve in place is not written again");
    }

    #[test]
    fn free_bytes_reads_real_file_system() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        assert!(free_bytes(dir.path()).expect("statvfs succeeds") > 0);
    }
}
