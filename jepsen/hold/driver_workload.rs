//! The work of the Go, Python and TypeScript clients of the `hold` test.
//!
//! Each of these clients is the driver of the conformance suite, whose README specifies the line
//! protocol. The driver acquires and releases locks on command. This process increments the fenced
//! counters with the tokens that the driver reports.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use oarlock_prove::random::Rng;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fenced_counter::FencedCounter;
use super::holders::{CLIENTS, LOCKS, PAUSE, SECTIONS_MAX, TTL};

/// The errors of an acquire that a fault can cause.
const EXPECTED_ERRORS: [&str; 3] = ["wait-timeout", "unreachable", "unknown"];

/// The workload of all drivers of one language. It outlives their restarts.
pub(super) struct DriverWorkload {
    pub(super) language: &'static str,
    /// Directory of the counters.
    dir: PathBuf,
    has_written: AtomicBool,
    /// The first failure that no fault explains.
    failure: OnceLock<String>,
}

impl DriverWorkload {
    pub(super) fn new(language: &'static str, dir: &Path) -> Arc<Self> {
        let (has_written, failure) = (AtomicBool::new(false), OnceLock::new());
        Arc::new(Self { language, dir: dir.to_owned(), has_written, failure })
    }

    /// Whether a counter has accepted a token from one of these drivers.
    pub(super) fn has_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
    }

    /// Fails if a driver has failed for a reason that no fault explains.
    pub(super) fn check(&self) -> Result<(), String> {
        match self.failure.get() {
            Some(failure) => Err(format!("a {} client failed: {failure}", self.language)),
            None => Ok(()),
        }
    }

    /// Keeps a driver busy until it exits. Its standard input and output must be pipes.
    pub(super) fn attach(self: &Arc<Self>, driver: &mut Child) -> Result<(), String> {
        let mut commands = driver.stdin.take().ok_or("the input of a driver is not a pipe")?;
        let mut events = driver.stdout.take().ok_or("the output of a driver is not a pipe")?;
        let (workload, rng) = (Arc::clone(self), Rng::new(driver.id().unwrap_or(0).into()));
        tokio::spawn(async move {
            // The pipes close only after the failure is recorded, because the driver then exits.
            if let Err(error) = workload.run(&mut commands, &mut events, rng).await {
                workload.failure.get_or_init(|| error.to_string());
            }
        });
        Ok(())
    }

    /// Runs `CLIENTS` concurrent loops of an acquire, some critical sections and a release.
    async fn run(
        self: &Arc<Self>,
        commands: &mut ChildStdin,
        events: &mut ChildStdout,
        mut rng: Rng,
    ) -> io::Result<()> {
        let mut events = BufReader::new(events).lines();
        let mut holders: JoinSet<io::Result<String>> = JoinSet::new();
        let mut acquires = 0;
        let mut next: String = (0..CLIENTS).map(|_| acquire(&mut acquires, &mut rng)).collect();

        // A write fails, or the events end, if the driver has exited. `Programs` checks its status.
        while commands.write_all(next.as_bytes()).await.is_ok() {
            let event = tokio::select! {
                event = events.next_line() => event?,
                Some(label) = holders.join_next() => {
                    next = format!("release {}\n", label??);
                    continue;
                }
            };
            let Some(event) = event else { break };

            next = match *event.split(' ').collect::<Vec<_>>() {
                [label, "held", token, ..] => {
                    let token: u64 = token.parse().map_err(io::Error::other)?;
                    let sections = 1 + rng.below(SECTIONS_MAX);
                    holders.spawn(Arc::clone(self).work(label.to_owned(), token, sections));
                    String::new()
                }
                [_, "released" | "gone", ..] => acquire(&mut acquires, &mut rng),
                // The release lets the driver discard the label.
                [label, "refused", kind, ..] if EXPECTED_ERRORS.contains(&kind) => {
                    format!("release {label}\n{}", acquire(&mut acquires, &mut rng))
                }
                // The few sections after a loss continue, because the counter must reject them.
                [_, "waiting" | "lost", ..] => String::new(),
                _ => return Err(io::Error::other(format!("it reported `{event}`"))),
            };
        }
        Ok(())
    }

    /// Increments the counter of a label's lock `sections` times, and returns the label.
    async fn work(self: Arc<Self>, label: String, token: u64, sections: u64) -> io::Result<String> {
        let name = label.trim_end_matches(|character: char| character.is_ascii_digit());
        let counter = FencedCounter::open(&self.dir, name)?;
        for _ in 0..sections {
            if counter.count(token).await? {
                self.has_written.store(true, Ordering::Relaxed);
            }
            sleep(PAUSE).await;
        }
        Ok(label)
    }
}

/// Returns the command that acquires a random lock. Its label is the lock's name and a new number.
fn acquire(acquires: &mut u64, rng: &mut Rng) -> String {
    *acquires += 1;
    let name = LOCKS[usize::try_from(rng.below(LOCKS.len() as u64)).unwrap_or(0)];
    format!("lock {name}{acquires} sections/{name} ttl={} wait=60\n", TTL.as_secs())
}
