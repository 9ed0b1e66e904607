//! The flags that select the lock mode: exclusive, shared or permits.

use clap::Args;
use oarlock_client::wire::Mode;

// The flags with which commands that acquire a lock select its mode: exclusive (the default),
// shared, or permits of a semaphore.
#[derive(Debug, Clone, Args)]
pub(crate) struct ModeArgs {
    /// Acquire the lock in shared mode, together with other shared holders
    #[arg(long, conflicts_with = "permits")]
    shared: bool,
    /// Use the lock as a semaphore, and acquire N of its permits
    #[arg(long, value_name = "N", requires = "limit")]
    pub(crate) permits: Option<u64>,
    /// Total number of permits of the semaphore. All clients must use the same limit
    #[arg(long, value_name = "N", requires = "permits")]
    pub(crate) limit: Option<u64>,
}

impl ModeArgs {
    pub(crate) fn mode(&self) -> Mode {
        if self.shared {
            Mode::Shared
        } else if self.permits.is_some() {
            Mode::Permits
        } else {
            Mode::Exclusive
        }
    }
}
