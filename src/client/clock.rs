//! The clock of lease deadlines: time since boot.
//!
//! Unlike `Instant`, it keeps running while the host is suspended, as a lease does.

use std::time::Duration;

pub(crate) use oarlock_core::time::ms;
use tokio::time::{Instant, sleep};

use crate::host::with_host;

/// Maximum sleep between clock reads. Timers stop while the host is suspended, so a longer timer
/// would fire that much later after resume.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time since boot, suspension included: the clock of [`Trust::until`](crate::Trust::until). All
/// processes of a machine read the same time.
pub fn since_boot() -> Duration {
    with_host(|host| host.since_boot())
}

/// Returns the instant `duration` from now on tokio's clock, capped to avoid overflow.
pub(crate) fn deadline_after(duration: Duration) -> Instant {
    // Longer than the longest wait in a queue, and short enough not to overflow.
    const TWENTY_YEARS: Duration = Duration::from_hours(20 * 365 * 24);
    Instant::now() + duration.min(TWENTY_YEARS)
}

/// Sleeps until that time since boot. After a suspension it wakes within a second.
pub async fn sleep_until(since_boot: Duration) {
    loop {
        let remaining = since_boot.saturating_sub(self::since_boot());
        if remaining.is_zero() {
            return;
        }
        sleep(remaining.min(POLL_INTERVAL)).await;
    }
}
