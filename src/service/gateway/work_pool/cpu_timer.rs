//! Measures the CPU time of the current thread.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

thread_local! {
    /// The clock of the pool whose job this thread runs, so that a job's own limits use it too.
    pub(super) static CLOCK: Cell<fn() -> Duration> = const { Cell::new(system_cpu_time) };
}

/// Returns the CPU time that the current thread has used.
pub fn thread_cpu_time() -> Duration {
    CLOCK.get()()
}

pub(super) fn system_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// A limit on the CPU time of the current thread that is cheap enough to check in a tight loop.
///
/// Reading the CPU time is a system call, while reading the monotonic clock is not. A thread cannot
/// use more CPU time than has passed, so the timer reads it only when it could have expired.
///
/// The kernel of a virtual machine can count a pause of that machine as CPU time of the running
/// thread. The limit is therefore spent in two halves, and the second starts when a check finds the
/// first used up. One pause of any length then cannot expire the timer of work that needs less than
/// half of the limit. In return, work can exceed the limit by two intervals between checks.
#[derive(Debug, Clone, Copy)]
pub struct CpuTimer {
    /// The value of [`thread_cpu_time`] at which the current half ends.
    deadline: Duration,
    earliest_expiry: Instant,
    /// The length of the second half, until it starts.
    second_half: Option<Duration>,
}

impl CpuTimer {
    pub fn start(limit: Duration) -> Self {
        let half = limit / 2;
        Self {
            earliest_expiry: Instant::now() + half,
            deadline: thread_cpu_time() + half,
            second_half: Some(half),
        }
    }

    /// Returns a timer that expires this much later.
    #[must_use]
    pub fn extended(self, extension: Duration) -> Self {
        Self {
            deadline: self.deadline + extension,
            earliest_expiry: self.earliest_expiry + extension,
            ..self
        }
    }

    pub fn has_expired(&mut self) -> bool {
        // A thread cannot use more CPU time than has passed, so the system call can wait.
        let now = Instant::now();
        if now < self.earliest_expiry {
            return false;
        }

        let cpu_time = thread_cpu_time();
        if cpu_time >= self.deadline
            && let Some(second_half) = self.second_half.take()
        {
            self.deadline = cpu_time + second_half;
        }

        let cpu_time_left = self.deadline.saturating_sub(cpu_time);
        self.earliest_expiry = now + cpu_time_left;
        cpu_time_left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(4);

    fn spend_cpu_time(time: Duration) {
        let started = thread_cpu_time();
        while thread_cpu_time().saturating_sub(started) < time {}
    }

    #[test]
    fn long_interval_uses_up_only_one_half() {
        let mut timer = CpuTimer::start(LIMIT);
        spend_cpu_time(2 * LIMIT);
        assert!(!timer.has_expired());

        spend_cpu_time(LIMIT / 2);
        assert!(timer.has_expired());
        assert!(timer.has_expired(), "there is no third half");
    }

    #[test]
    fn extension_postpones_second_half() {
        let mut timer = CpuTimer::start(LIMIT);
        spend_cpu_time(LIMIT);
        assert!(!timer.has_expired());

        timer = timer.extended(Duration::from_mins(1));
        spend_cpu_time(LIMIT);
        assert!(!timer.has_expired());
    }
}
