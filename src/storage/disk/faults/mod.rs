//! Faults of disks and clocks inside a node. Only fault injection builds (feature `proof`) have them.
//!
//! ```text
//!  harness writes  node1.faults         sync = holds, unsynced = memory, clock_ppm = 9000, …
//!  node reads it   at disk calls and clock readings, some times a second
//!  node writes     node1.faults.state   effects: bytes not synced, syncs failed, time gained, …
//! ```
//! The orders apply to the process, not to a single node: functions without parameters read the
//! clock, so two nodes in one process would share them anyway. Without the environment variable
//! that names the file nothing here has an effect.

pub mod clock;
mod control;
mod faulty_disk;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use crate::disk::faults::control::FaultControl;
use crate::disk::faults::faulty_disk::FaultyDisk;
use crate::disk::{Disk, Files};

/// The orders of this process, once it has any.
static CONTROL: OnceLock<FaultControl> = OnceLock::new();

/// Makes this process follow the orders in `file`. Without a file there are no faults.
pub fn obey(file: Option<OsString>) -> io::Result<()> {
    if let Some(file) = file {
        let control = FaultControl::open(Path::new(&file))?;
        tracing::warn!(orders = %Path::new(&file).display(), "this node obeys orders to fail");
        let _ = CONTROL.set(control);
    }
    Ok(())
}

/// Adds the ordered faults to a disk, if there are orders.
pub(crate) fn disk(real: Disk) -> io::Result<Arc<dyn Files>> {
    match CONTROL.get() {
        Some(control) => Ok(Arc::new(FaultyDisk::open(real, control)?)),
        None => Ok(Arc::new(real)),
    }
}

/// The ordered number of this process, or the given one.
pub(crate) fn process(random: u64) -> u64 {
    CONTROL.get().and_then(|control| control.config().process).unwrap_or(random)
}
