//! Opens the directories of a running node, with the disk reserve and fault injection attached.

use std::io;
use std::path::Path;
use std::sync::Arc;

use oarlock_platform::platform;

use crate::disk::reserve::DiskReserve;
use crate::disk::{Disk, Files};

/// Opens a real directory. With the feature `proof`, the configured faults are injected into it.
///
/// Pass a `reserve` for a directory of preallocated files that must accept writes on a full disk.
/// Copy-on-write is then disabled for the directory, and the reserve is released if a new file does
/// not fit.
pub fn on_disk(dir: &Path, reserve: Option<Arc<DiskReserve>>) -> io::Result<Arc<dyn Files>> {
    let mut disk = Disk::open(dir)?;
    if let Some(reserve) = reserve {
        disk.release_reserve = Some(Box::new(move || reserve.release()));
        // By default, btrfs allocates new blocks for every write, so on a full disk even a write to
        // a preallocated file fails. Errors are ignored, because most file systems do not copy on
        // write and do not have the flag.
        let _ = platform().disable_copy_on_write(dir);
    }

    #[cfg(feature = "proof")]
    let disk = crate::disk::faults::disk(disk)?;
    #[cfg(not(feature = "proof"))]
    let disk = Arc::new(disk);
    Ok(disk)
}
