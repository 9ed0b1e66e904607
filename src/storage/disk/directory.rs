//! The directories of a node: with the ordered faults in fault injection builds, and with a reserve that a file takes if
//! the disk is full.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::reserve::DiskReserve;
use crate::disk::{Disk, Files, ReleaseReserveFn, disable_copy_on_write};

/// Opens a real directory, in fault injection builds with the ordered faults. With a reserve it is one of preallocated
/// files, which have to take writes also when the disk is full.
pub fn on_disk(dir: &Path, reserve: Option<Arc<DiskReserve>>) -> io::Result<Arc<dyn Files>> {
    let release_reserve =
        reserve.map(|reserve| -> ReleaseReserveFn { Box::new(move || reserve.release()) });
    let disk = Disk { release_reserve, ..Disk::open(dir)? };
    if disk.release_reserve.is_some() {
        // Most file systems write in place anyway.
        let _ = disable_copy_on_write(dir);
    }
    #[cfg(feature = "proof")]
    let disk = crate::disk::faults::disk(disk)?;
    #[cfg(not(feature = "proof"))]
    let disk = Arc::new(disk);
    Ok(disk)
}
