//! The monotonic clock of a node's process.
//!
//! The simulation advances in whole milliseconds, as tokio's timers do. A real clock also shows the
//! nanoseconds in between. Without them, every duration would be a whole number of milliseconds, and
//! no rounding error could show. The clock is therefore ahead of its last step by a fraction of a
//! millisecond, which keeps changing.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::runtime::Runtime;
use tokio::time::{Instant, advance, sleep_until};

use crate::random::Random;

const NANOS_PER_MS: u64 = 1_000_000;

pub(crate) struct ProcessClock {
    /// The time of the last step, without the fraction.
    stepped_to: Instant,
    random: Random,
}

impl ProcessClock {
    /// Creates the clock of a new runtime, whose time is paused.
    pub(crate) fn new(runtime: &Runtime, random: Random) -> Self {
        let _inside = runtime.enter();
        Self { stepped_to: Instant::now(), random }
    }

    /// Advances the clock by `ms`, and runs all tasks that become ready.
    pub(crate) fn run(&mut self, runtime: &Runtime, ms: u64) {
        self.stepped_to += Duration::from_millis(ms);
        runtime.block_on(async {
            sleep_until(self.stepped_to).await;
            self.change_fraction();
        });
    }

    /// Advances the clock without running tasks in between, as after a process pause.
    pub(crate) fn skip(&mut self, runtime: &Runtime, ms: u64) {
        self.stepped_to += Duration::from_millis(ms);
        runtime.block_on(async { advance(Duration::from_millis(ms)).await });
    }

    /// Increases the fraction, in about every fourth step. When it reaches a whole millisecond, the
    /// next step is already due, and the fraction starts again.
    fn change_fraction(&mut self) {
        if self.random.per_mille(250) {
            let increase = Duration::from_nanos(self.random.within(0, NANOS_PER_MS / 4));
            // The first poll moves the clock. A second one would let the tasks run.
            advance(increase).now_or_never();
        }
    }
}
