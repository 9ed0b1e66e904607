//! When operations begin: at once (closed loop), or at a fixed rate (open loop).
//!
//! At a fixed rate operation `k` is *meant* to begin `k / rate` after the start, whatever happened
//! to the operations before it. Its latency counts from that moment. So a stall of a second shows
//! in all the operations that had to wait. A closed loop would show one slow answer for each
//! client, and fast ones otherwise (coordinated omission).
//!
//! One thread admits operations when they are due, and any free client takes the next one. A kernel
//! timer wakes the thread, because the timers of tokio have a resolution of a millisecond.
//! Operations that no client took by the end are reported as missed.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::sync::Semaphore;

/// Shortest sleep. Operations that become due during it are admitted together. With less, a high
/// rate would spend more time on waking up than on requests.
const SLEEP_MIN: Duration = Duration::from_micros(50);
/// Longest sleep, so that a stop is noticed.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// The times at which the operations of a fixed rate are due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    /// The time of the first operation.
    pub(crate) origin: Instant,
    pub(crate) per_s: u32,
}

impl Schedule {
    pub(crate) fn intended(&self, number: u64) -> Instant {
        let nanos = u128::from(number) * 1_000_000_000 / u128::from(self.per_s.max(1));
        self.origin + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Number of operations that are due by a moment.
    pub(crate) fn due_by(&self, moment: Instant) -> u64 {
        let Some(since) = moment.checked_duration_since(self.origin) else { return 0 };
        // Rounded up to the nanosecond that `intended` rounds down to.
        let due = (since.as_nanos() + 1) * u128::from(self.per_s);
        u64::try_from(due.div_ceil(1_000_000_000)).unwrap_or(u64::MAX)
    }
}

/// Admits operations when they are due.
pub(crate) struct Pacer {
    pub(crate) schedule: Schedule,
    admitted: Semaphore,
    taken: AtomicU64,
    /// Operations of the whole run, if their number is bounded.
    total: Option<u64>,
    end: Option<Instant>,
}

impl Pacer {
    pub(crate) fn new(schedule: Schedule, total: Option<u64>, end: Option<Instant>) -> Self {
        Self { schedule, admitted: Semaphore::new(0), taken: AtomicU64::new(0), total, end }
    }

    /// Waits for the next due operation. Returns when it was meant to begin, or `None` at the end
    /// of the run.
    pub(crate) async fn turn(&self) -> Option<Instant> {
        self.admitted.acquire().await.ok()?.forget();
        let number = self.taken.fetch_add(1, Relaxed);
        let is_one = self.total.is_none_or(|total| number < total);
        is_one.then(|| self.schedule.intended(number))
    }

    /// Admits operations that are due, until the end of the run. Blocks its thread.
    pub(crate) fn run(&self, stop: &AtomicBool) -> io::Result<()> {
        let mut timer =
            File::from(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?);
        let mut admitted = 0;
        while !stop.load(Relaxed) {
            let now = Instant::now();
            if self.end.is_some_and(|end| now >= end) {
                break;
            }
            let due = self.schedule.due_by(now).min(self.total.unwrap_or(u64::MAX));
            let more = usize::try_from(due - admitted).unwrap_or(usize::MAX);
            self.admitted.add_permits(more.min(Semaphore::MAX_PERMITS / 2));
            admitted = due;
            if self.total.is_some_and(|total| self.taken.load(Relaxed) >= total) {
                break;
            }
            let next = self.schedule.intended(due).saturating_duration_since(now);
            wait(&mut timer, next.clamp(SLEEP_MIN, SLEEP_MAX))?;
        }
        // Wakes the waiting clients. Admitted operations that no client took are never begun.
        self.admitted.close();
        Ok(())
    }

    /// The intended times of operations that were due before the end and never began.
    pub(crate) fn missed(&self, end: Instant) -> impl Iterator<Item = Instant> {
        let due = self.schedule.due_by(end).min(self.total.unwrap_or(u64::MAX));
        let begins = (self.taken.load(Relaxed)..due).map(|number| self.schedule.intended(number));
        begins.take_while(move |intended| *intended < end)
    }
}

/// Blocks its thread until a timer of the kernel expires.
fn wait(timer: &mut File, time: Duration) -> io::Result<()> {
    let after = Timespec::try_from(time).map_err(io::Error::other)?;
    let once = Itimerspec { it_interval: Timespec::default(), it_value: after };
    timerfd_settime(&*timer, TimerfdTimerFlags::empty(), &once)?;
    let mut expirations = [0; 8];
    timer.read_exact(&mut expirations)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn schedule(per_s: u32) -> Schedule {
        Schedule { origin: Instant::now(), per_s }
    }

    #[test]
    fn what_is_due_by_a_moment_are_those_that_were_meant_to_begin_by_then() {
        for per_s in [1, 3, 7, 1_000, 199_999] {
            let schedule = schedule(per_s);
            for number in [0, 1, 2, 1_000, 123_457] {
                let intended = schedule.intended(number);
                assert_eq!(schedule.due_by(intended), number + 1, "at {per_s} a second");
                let before = intended.checked_sub(Duration::from_nanos(1)).expect("earlier");
                assert_eq!(schedule.due_by(before), number, "just before, at {per_s} a second");
            }
        }
    }

    #[test]
    fn the_schedule_keeps_its_rate_for_ever() {
        let schedule = schedule(30_000);
        let hour = schedule.intended(30_000 * 3_600) - schedule.origin;
        assert_eq!(hour, Duration::from_hours(1));
    }

    #[tokio::test]
    async fn a_stall_delays_nothing_but_the_answers() {
        let pacer = Pacer::new(schedule(1_000), None, None);
        pacer.admitted.add_permits(3);
        let turns = [pacer.turn().await, pacer.turn().await, pacer.turn().await];
        let meant = turns.map(|turn| turn.expect("it is due") - pacer.schedule.origin);
        assert_eq!(meant, [0, 1, 2].map(Duration::from_millis), "taken at once, meant apart");
    }

    #[tokio::test]
    async fn what_nobody_took_is_told_with_its_time() {
        let pacer = Pacer::new(schedule(10), None, None);
        pacer.admitted.add_permits(1);
        assert!(pacer.turn().await.is_some());
        let end = pacer.schedule.origin + Duration::from_millis(350);
        let missed: Vec<Instant> = pacer.missed(end).collect();
        assert_eq!(missed, [1, 2, 3].map(|number| pacer.schedule.intended(number)));
    }

    #[tokio::test]
    async fn a_bounded_run_admits_its_number_and_ends_everybody() {
        let pacer = Arc::new(Pacer::new(schedule(100_000), Some(50), None));
        let clients: Vec<_> = (0..4)
            .map(|_| {
                let pacer = Arc::clone(&pacer);
                tokio::spawn(async move {
                    let mut count = 0;
                    while pacer.turn().await.is_some() {
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        let pacing = Arc::clone(&pacer);
        let running = tokio::task::spawn_blocking(move || pacing.run(&AtomicBool::default()));
        running.await.expect("it ends").expect("a timer");
        let mut count = 0;
        for client in clients {
            count += client.await.expect("it ends");
        }
        assert_eq!(count, 50);
        assert_eq!(pacer.missed(Instant::now() + Duration::from_hours(1)).count(), 0);
    }
}
