//! The flags that select the lock mode: exclusive, shared or permits.

use clap::Args;
use oarlock_client::wire::Mode;

#[derive(Debug, Clone, Args)]
pub(crate) struct ModeArgs {
    /// Share the lock with other shared holders
    #[arg(long, conflicts_with = "permits")]
    shared: bool,
    /// Take N permits of the lock; every caller names the same --limit
    #[arg(long, value_name = "N", requires = "limit")]
    pub(crate) permits: Option<u64>,
    /// Number of permits of the lock
    #[arg(long, value_name = "N", requires = "permits")]
    pub(crate) limit: Option<u64>,
}

impl ModeArgs {
    pub(crate) fn mode(&self) -> Mode {
        match (self.shared, self.permits) {
            (true, _) => Mode::Shared,
            (false, Some(_)) => Mode::Permits,
            (false, None) => Mode::Exclusive,
        }
    }
}
