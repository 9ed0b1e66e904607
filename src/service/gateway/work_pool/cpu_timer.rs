//! Measures the CPU time of the current thread.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time that the current thread has used.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// A limit on the CPU time of the current thread that is cheap enough to check in a tight loop.
///
/// Reading the CPU time is a system call, while reading the monotonic clock is not. A thread cannot
/// use more CPU time than has passed, so the timer reads it only when it could have expired.
#[derive(Debug, Clone, Copy)]
pub struct CpuTimer {
    /// The value of [`thread_cpu_time`] at which the timer expires.
    deadline: Duration,
    earliest_expiry: Instant,
}

impl CpuTimer {
    pub fn start(limit: Duration) -> Self {
        Self { earliest_expiry: Instant::now() + limit, deadline: thread_cpu_time() + limit }
    }

    /// Returns a timer that expires this much later.
    #[must_use]
    pub fn extended(self, extension: Duration) -> Self {
        Self {
            deadline: self.deadline + extension,
            earliest_expiry: self.earliest_expiry + extension,
        }
    }

    pub fn has_expired(&mut self) -> bool {
        // A thread cannot use more CPU time than has passed, so the system call can wait.
        let now = Instant::now();
        if now < self.earliest_expiry {
            return false;
        }

        let cpu_time_left = self.deadline.saturating_sub(thread_cpu_time());
        self.earliest_expiry = now + cpu_time_left;
        cpu_time_left.is_zero()
    }
}
