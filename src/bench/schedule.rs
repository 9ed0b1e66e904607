//! Starts operations at a fixed rate (open loop).
//!
//! A closed loop understates latency. During a stall of one second, each client records one slow
//! response and sends nothing else, so the percentiles are dominated by the fast responses before
//! and after. This is known as coordinated omission. In the open loop, operation `k` is scheduled
//! at `k / rate` seconds regardless of earlier operations, and its latency is measured from that
//! time. A stall then shows in every operation that it delayed.
//!
//! A dedicated thread issues operations as they become due, and any idle client takes the next one.
//! The thread has its own timer, because tokio's timers have a resolution of 1 ms. Operations that
//! no client has taken when the run finishes are reported as missed.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use oarlock_platform::{Timer, platform};
use tokio::sync::Semaphore;

/// Minimum sleep of the pacer. Operations that become due meanwhile are issued as a batch.
/// Without a minimum, wake-ups would cost more than requests at high rates.
const SLEEP_MIN: Duration = Duration::from_micros(50);
/// Maximum sleep of the pacer, so that it checks the stop flag regularly.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// The start times of operations in an open-loop benchmark, which sends at a fixed rate regardless
/// of how quickly the cluster responds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    /// The time of the first operation.
    pub(crate) origin: Instant,
    pub(crate) per_s: u32,
}

impl Schedule {
    pub(crate) fn scheduled_at(&self, number: u64) -> Instant {
        let nanos = u128::from(number) * 1_000_000_000 / u128::from(self.per_s.max(1));
        self.origin + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Number of operations whose scheduled time is at or before `moment`.
    pub(crate) fn due_by(&self, moment: Instant) -> u64 {
        let Some(elapsed) = moment.checked_duration_since(self.origin) else { return 0 };
        // `scheduled_at` rounds down to whole nanoseconds, so add one to be its exact inverse.
        let due = (elapsed.as_nanos() + 1) * u128::from(self.per_s);
        u64::try_from(due.div_ceil(1_000_000_000)).unwrap_or(u64::MAX)
    }
}

/// Hands out operations to clients according to a [`Schedule`], through a semaphore with one permit
/// per due operation.
pub(crate) struct Pacer {
    pub(crate) schedule: Schedule,
    issued: Semaphore,
    /// Number of issued operations that clients have taken.
    taken: AtomicU64,
    /// Operations of the whole run, if their number is bounded.
    total: Option<u64>,
    end: Option<Instant>,
}

impl Pacer {
    pub(crate) fn new(schedule: Schedule, total: Option<u64>, end: Option<Instant>) -> Self {
        Self { schedule, issued: Semaphore::new(0), taken: AtomicU64::new(0), total, end }
    }

    /// Waits until the next operation is due, and returns its scheduled time. Returns `None` when
    /// the run is finished.
    pub(crate) async fn next_start(&self) -> Option<Instant> {
        // `run` closes the semaphore when the run is finished.
        let permit = self.issued.acquire().await.ok()?;
        // A permit stands for one operation, so it must not return to the semaphore.
        permit.forget();

        let number = self.taken.fetch_add(1, Relaxed);
        if self.total.is_some_and(|total| number >= total) {
            return None;
        }
        Some(self.schedule.scheduled_at(number))
    }

    /// Issues due operations until the run is finished. Blocks the calling thread.
    pub(crate) fn run(&self, stop: &AtomicBool) -> io::Result<()> {
        self.run_with_timer(platform().precise_timer(), stop)
    }

    fn run_with_timer(&self, timer: io::Result<Timer>, stop: &AtomicBool) -> io::Result<()> {
        let result = timer.and_then(|sleep| self.issue_until_finished(sleep, stop));

        // Wake all waiting clients, even after an error: they would otherwise wait forever.
        // Operations that were issued but not taken never start.
        self.issued.close();
        result
    }

    /// Paces a run with a fixed rate: adds one semaphore permit for each operation that becomes
    /// due, until the run is stopped, reaches its end time, or has started all its operations.
    fn issue_until_finished(&self, mut sleep: Timer, stop: &AtomicBool) -> io::Result<()> {
        let mut issued_count = 0;
        while !stop.load(Relaxed) {
            let now = Instant::now();
            if self.end.is_some_and(|end| now >= end) {
                break;
            }

            // Issue the operations that have become due. The semaphore panics above `MAX_PERMITS`.
            let due_count = self.due_by(now);
            let newly_due = usize::try_from(due_count - issued_count).unwrap_or(usize::MAX);
            self.issued.add_permits(newly_due.min(Semaphore::MAX_PERMITS / 2));
            issued_count = due_count;

            // Issuing the last operation is not enough: closing the semaphore would discard those
            // that no client has taken yet.
            if self.total.is_some_and(|total| self.taken.load(Relaxed) >= total) {
                break;
            }

            // The minimum batches operations at high rates. The maximum keeps `stop` checked
            // regularly.
            let until_next = self.schedule.scheduled_at(due_count).saturating_duration_since(now);
            sleep(until_next.clamp(SLEEP_MIN, SLEEP_MAX))?;
        }
        Ok(())
    }

    /// Number of operations of this run whose scheduled time is at or before `moment`.
    fn due_by(&self, moment: Instant) -> u64 {
        self.schedule.due_by(moment).min(self.total.unwrap_or(u64::MAX))
    }

    /// The scheduled times of the operations that were due before `end` but never started.
    pub(crate) fn missed(&self, end: Instant) -> impl Iterator<Item = Instant> {
        let untaken = self.taken.load(Relaxed)..self.due_by(end);
        untaken
            .map(|number| self.schedule.scheduled_at(number))
            .take_while(move |scheduled_at| *scheduled_at < end)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn schedule(per_s: u32) -> Schedule {
        Schedule { origin: Instant::now(), per_s }
    }

    #[test]
    fn due_count_is_inverse_of_scheduled_time() {
        for per_s in [1, 3, 7, 1_000, 199_999] {
            let schedule = schedule(per_s);
            for number in [0, 1, 2, 1_000, 123_457] {
                let scheduled_at = schedule.scheduled_at(number);
                assert_eq!(schedule.due_by(scheduled_at), number + 1, "at {per_s} a second");
                let before = scheduled_at
                    .checked_sub(Duration::from_nanos(1))
                    .expect("the clock has an earlier time");
                assert_eq!(schedule.due_by(before), number, "just before, at {per_s} a second");
            }
        }
    }

    #[test]
    fn schedule_does_not_drift_over_an_hour() {
        let schedule = schedule(30_000);
        let hour = schedule.scheduled_at(30_000 * 3_600) - schedule.origin;
        assert_eq!(hour, Duration::from_hours(1));
    }

    #[tokio::test]
    async fn stall_does_not_shift_scheduled_times() {
        let pacer = Pacer::new(schedule(1_000), None, None);
        pacer.issued.add_permits(3);
        let starts = [pacer.next_start().await, pacer.next_start().await, pacer.next_start().await];
        let scheduled_at = starts
            .map(|next_start| next_start.expect("the operation is due") - pacer.schedule.origin);
        assert_eq!(
            scheduled_at,
            [0, 1, 2].map(Duration::from_millis),
            "taken at once, meant apart"
        );
    }

    #[tokio::test]
    async fn untaken_operations_are_reported_as_missed() {
        let pacer = Pacer::new(schedule(10), None, None);
        pacer.issued.add_permits(1);
        assert!(pacer.next_start().await.is_some());
        let end = pacer.schedule.origin + Duration::from_millis(350);
        let missed: Vec<Instant> = pacer.missed(end).collect();
        assert_eq!(missed, [1, 2, 3].map(|number| pacer.schedule.scheduled_at(number)));
    }

    #[test]
    fn pacer_stops_clients_if_its_timer_fails() {
        let failing_sleep: Timer = Box::new(|_| Err(io::Error::other("cannot sleep")));
        for timer in [Err(io::Error::other("too many open files")), Ok(failing_sleep)] {
            let pacer = Pacer::new(schedule(10), None, None);
            assert!(pacer.run_with_timer(timer, &AtomicBool::default()).is_err());
            assert!(pacer.issued.is_closed(), "clients would wait forever");
        }
    }

    #[tokio::test]
    async fn bounded_pacer_issues_exact_count_and_stops_clients() {
        let pacer = Arc::new(Pacer::new(schedule(100_000), Some(50), None));
        let clients: Vec<_> = (0..4)
            .map(|_| {
                let pacer = Arc::clone(&pacer);
                tokio::spawn(async move {
                    let mut count = 0;
                    while pacer.next_start().await.is_some() {
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        let pacing = Arc::clone(&pacer);
        let running = tokio::task::spawn_blocking(move || pacing.run(&AtomicBool::default()));
        running.await.expect("the pacer does not panic").expect("the timer is created");
        let mut count = 0;
        for client in clients {
            count += client.await.expect("the client does not panic");
        }
        assert_eq!(count, 50);
        assert_eq!(pacer.missed(Instant::now() + Duration::from_hours(1)).count(), 0);
    }
}
