//! The limits of one run of a script, and the accounting against them.
//!
//! Counting Lua instructions is not enough, because one instruction can call a function that runs
//! for minutes. Measuring time is not enough either, because a valid renewal would then fail on a
//! slow host. Besides Lua's memory limit, a run therefore has three limits:
//!
//! | Limit | Bounds | Enforced by |
//! |---|---|---|
//! | instructions | The script's own code | A hook in the interpreter |
//! | steps | Our code: commands, patterns, JSON, conversions | [`Budget::charge`] |
//! | CPU time | Lua's C code, such as a comparison of long strings | The same hook |
//!
//! The first two are counts, so they give the same result on every host. The clock
//! [stops](Budget::off_the_clock) during commands, string searches and `cjson.decode`. Leaving and
//! resuming the interpreter stays on the clock, and takes a few microseconds for each command.
//! `gsub` with a table also checks the clock while it searches.
//!
//! A command takes about 500 steps, plus 12 for each element that it decodes. A simple pattern
//! takes 1 to 6 steps per byte, and each call or iteration of `gmatch` about 200 more.

use std::cell::Cell;
use std::time::Duration;

use oarlock_service::gateway::work_pool::{CpuTimer, thread_cpu_time};

/// Maximum script size. The scripts of lock clients are under 2 KiB. Compilation cannot be
/// interrupted. Its worst case is quadratic in the size, and takes 15 ms at this limit.
pub(in crate::redis) const SOURCE_BYTES_MAX: usize = 16 * 1024;

/// The cost of creating or converting one value. A step is the work of comparing one byte with one
/// item of a pattern, which takes about 5 ns.
pub(in crate::redis) const STEPS_PER_VALUE: usize = 32;
/// The number of bytes that are copied in one step.
pub(in crate::redis) const COPIED_BYTES_PER_STEP: usize = 8;
/// The longest time that a paid step may take off the clock, even in an unoptimized build on a slow
/// host. Any more counts as CPU time, which stops work whose price is too low.
const STEP_TIME_MAX: Duration = Duration::from_nanos(250);

/// The resources that one run of a script may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::redis) struct Limits {
    pub(super) instructions: usize,
    pub(in crate::redis) steps: usize,
    /// Measured in thread CPU time, so that waiting for a CPU does not count.
    pub(in crate::redis) cpu_time: Duration,
    /// The memory that the script may allocate, including the replies to its commands.
    pub(super) memory_bytes: usize,
}

impl Limits {
    /// The limits that are documented for clients.
    pub(in crate::redis) const FULL: Self = Self {
        instructions: 300_000,
        steps: 4_000_000,
        cpu_time: Duration::from_millis(50),
        memory_bytes: 1024 * 1024,
    };
    /// The limits on a runtime thread. The scripts of lock clients stay well below them. The small
    /// memory keeps strings short, and with them the time of a single instruction.
    pub(in crate::redis) const SHORT: Self = Self {
        instructions: 2_000,
        steps: 40_000,
        cpu_time: Duration::from_micros(250),
        memory_bytes: 32 * 1024,
    };
    /// The size up to which an input may be processed on a runtime thread. It applies separately to
    /// the source, the arguments, and the values that were read.
    pub(in crate::redis) const SHORT_INPUT_BYTES: usize = 4 * 1024;
    /// The number of live keys at which [`Self::of_upkeep`] reaches the full limits.
    pub(in crate::redis) const UPKEEP_KEYS_MAX: usize = 50;

    /// The limits for a caller that has used up a quota. They grow with the number of live keys,
    /// because Redisson renews many locks with one script.
    pub(in crate::redis) fn of_upkeep(live_keys: usize) -> Self {
        let keys = live_keys.clamp(1, Self::UPKEEP_KEYS_MAX);
        let cpu_time = Duration::from_millis(10) * u32::try_from(keys).unwrap_or(1);
        Self {
            instructions: Self::FULL.instructions / Self::UPKEEP_KEYS_MAX * keys,
            steps: Self::FULL.steps / Self::UPKEEP_KEYS_MAX * keys,
            cpu_time: cpu_time.min(Self::FULL.cpu_time),
            ..Self::FULL
        }
    }
}

/// The limit that a script has exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::redis) enum OverBudget {
    Instructions,
    Steps,
    CpuTime,
    Memory,
}

impl OverBudget {
    /// Returns the error for the client, which sees it only under the full limits.
    pub(super) fn message(self) -> String {
        let Limits { instructions, steps, cpu_time, .. } = Limits::FULL;
        let reason = match self {
            Self::Instructions => format!(" after {instructions} instructions"),
            Self::Steps => format!(" after {steps} steps in commands and library functions"),
            Self::CpuTime => format!(" after {cpu_time:?} of CPU time"),
            Self::Memory => ": out of memory".to_owned(),
        };
        format!("ERR script aborted{reason}")
    }
}

/// Lets a function that Lua has called return early. The script gains nothing by catching this
/// error, because its [`Budget`] stays exhausted.
impl From<OverBudget> for mlua::Error {
    fn from(over_budget: OverBudget) -> Self {
        Self::RuntimeError(over_budget.message())
    }
}

/// What is left of the [`Limits`] of the current run. Once a limit is exceeded, every check fails.
pub(in crate::redis) struct Budget {
    limits: Cell<Limits>,
    instructions_left: Cell<usize>,
    steps_left: Cell<usize>,
    timer: Cell<CpuTimer>,
    status: Cell<Result<(), OverBudget>>,
}

impl Budget {
    pub(super) fn new() -> Self {
        let limits = Limits::FULL;
        Self {
            limits: Cell::new(limits),
            instructions_left: Cell::new(limits.instructions),
            steps_left: Cell::new(limits.steps),
            timer: Cell::new(CpuTimer::start(limits.cpu_time)),
            status: Cell::new(Ok(())),
        }
    }

    /// Starts a new run.
    pub(super) fn reset(&self, limits: Limits) {
        self.limits.set(limits);
        self.instructions_left.set(limits.instructions);
        self.steps_left.set(limits.steps);
        self.timer.set(CpuTimer::start(limits.cpu_time));
        self.status.set(Ok(()));
    }

    pub(super) fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Fails if an earlier check of this run has failed.
    pub(super) fn status(&self) -> Result<(), OverBudget> {
        self.status.get()
    }

    /// Pays for steps. A caller that knows the size of its work pays before it starts.
    pub(in crate::redis) fn charge(&self, steps: usize) -> Result<(), OverBudget> {
        self.subtract(&self.steps_left, steps, OverBudget::Steps)
    }

    /// Pays for a value that contains a copy of this many bytes.
    pub(super) fn charge_value(&self, bytes: usize) -> Result<(), OverBudget> {
        self.charge(STEPS_PER_VALUE + bytes / COPIED_BYTES_PER_STEP)
    }

    pub(super) fn charge_instructions(&self, count: usize) -> Result<(), OverBudget> {
        self.subtract(&self.instructions_left, count, OverBudget::Instructions)
    }

    pub(super) fn check_clock(&self) -> Result<(), OverBudget> {
        self.status()?;
        let mut timer = self.timer.get();
        if timer.has_expired() {
            self.status.set(Err(OverBudget::CpuTime));
        }
        self.timer.set(timer);
        self.status()
    }

    /// Runs work that pays for all its steps, and does not count its time as well.
    pub(super) fn off_the_clock<T>(&self, work: impl FnOnce() -> T) -> T {
        // A short run that takes too long only moves to the work pool. It can save the two readings.
        if self.limits() == Limits::SHORT {
            return work();
        }

        let steps_before = self.steps_left.get();
        let started = thread_cpu_time();
        let result = work();
        let time = thread_cpu_time().saturating_sub(started);

        // Only as much time is refunded as the paid steps can explain.
        let paid_steps = u32::try_from(steps_before - self.steps_left.get()).unwrap_or(u32::MAX);
        self.timer.set(self.timer.get().extended(time.min(STEP_TIME_MAX * paid_steps)));
        result
    }

    fn subtract(
        &self,
        left: &Cell<usize>,
        amount: usize,
        limit: OverBudget,
    ) -> Result<(), OverBudget> {
        self.status()?;
        match left.get().checked_sub(amount) {
            Some(rest) => left.set(rest),
            None => self.status.set(Err(limit)),
        }
        self.status()
    }
}
