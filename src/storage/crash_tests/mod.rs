//! Power cuts at every call to the disk, and flipped bits.
//!
//! ```text
//!  script -> real store on a recorder -> trace of calls        (recorder, script)
//!  each call x what may survive of the unsynced -> an image     (disk)
//!  image -> real recovery -> found, judged by                   (oracle: written apart)
//!  found -> goes on -> a second cut, also during the recovery   (log, snapshots)
//! ```
//! Everything runs in one thread from one seed, so each point has a name that repeats it.
//! `docs/testing.md` says how to run the long form.

mod bit_flips;
mod disk_model;
mod log;
mod log_and_snapshots;
mod oracle;
mod recorder;
mod script;
mod settings;
mod snapshots;
mod sweep;
