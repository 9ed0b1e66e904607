//! Reads the fault configuration file, and reports the triggered faults in a second file.
//!
//! Each line of the configuration is `name = value`. An invalid line terminates the process,
//! because a test would otherwise pass without the fault that it is meant to exercise.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::codec::invalid;
use crate::util::mutex::lock;
use crate::util::random::Random;

/// Minimum time between two reads of the configuration file. A read takes a few microseconds.
const RELOAD_INTERVAL: Duration = Duration::from_millis(20);

/// How fsync behaves under disk fault injection in tests: it works, fails, hangs or is slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncBehavior {
    Works,
    /// Fails and discards the unsynced data, as the Linux page cache does.
    Fails,
    /// Blocks until the configuration changes.
    Holds,
    Takes(Duration),
}

/// The disk and clock faults that a test injects into a node, parsed from the control file that the
/// test writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FaultConfig {
    /// The probability, in 256ths, that a written sector or a directory change reaches the disk
    /// before it is synced. `u8::MAX` means always.
    pub(super) early: u8,
    pub(super) sync: SyncBehavior,
    /// Whether the disk is full, so that writes fail.
    pub(super) full: bool,
    /// Drift of the monotonic clock in parts per million. A positive value makes it run fast.
    pub(super) clock_ppm: i64,
    /// Milliseconds by which the wall clock is ahead.
    pub(super) wall_ms: i64,
    /// Overrides the random id of this process. Simulates a VM that is restored together with its
    /// memory and therefore reuses an earlier id.
    pub(super) process: Option<u64>,
}

impl Default for FaultConfig {
    fn default() -> Self {
        let early = u8::MAX;
        Self {
            early,
            sync: SyncBehavior::Works,
            full: false,
            clock_ppm: 0,
            wall_ms: 0,
            process: None,
        }
    }
}

impl FaultConfig {
    fn parse(text: &str) -> io::Result<Self> {
        let mut config = Self::default();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let is_valid = match line.split_once('=') {
                Some((name, value)) => config.set(name.trim(), value.trim()).is_some(),
                None => false,
            };
            if !is_valid {
                return Err(invalid(format!("unknown failpoint: {line}")));
            }
        }
        Ok(config)
    }

    /// Sets one failpoint. Returns `None` if its name or its value is invalid.
    fn set(&mut self, name: &str, value: &str) -> Option<()> {
        match (name, value) {
            ("unsynced", "memory") => self.early = 0,
            ("unsynced", "sectors") => self.early = 128,
            ("unsynced", "through") => self.early = u8::MAX,
            ("sync", "works") => self.sync = SyncBehavior::Works,
            ("sync", "fails") => self.sync = SyncBehavior::Fails,
            ("sync", "holds") => self.sync = SyncBehavior::Holds,
            ("sync", ms) => {
                self.sync = SyncBehavior::Takes(Duration::from_millis(ms.parse().ok()?));
            }
            ("disk", "full") => self.full = true,
            ("disk", "free") => self.full = false,
            ("clock_ppm", ppm) => self.clock_ppm = ppm.parse().ok()?,
            ("process", number) => self.process = Some(number.parse().ok()?),
            ("wall_ms", ms) => self.wall_ms = ms.parse().ok()?,
            _ => return None,
        }
        Some(())
    }
}

/// Counters of the faults that were triggered. The harness reads them as TOML, so the field names
/// must not change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct FaultStats {
    /// Written bytes that are lost if the process is killed now.
    pub(super) unsynced_bytes: u64,
    pub(super) syncs_held: u64,
    pub(super) syncs_slowed: u64,
    pub(super) syncs_failed: u64,
    pub(super) writes_refused: u64,
    pub(super) clock_gained_us: i64,
    pub(super) wall_ms: i64,
}

/// The fault configuration and the fault counters of this process.
pub(super) struct FaultControl {
    path: PathBuf,
    inner: Mutex<FaultState>,
}

/// The mutex-protected state of disk fault injection in test builds: the faults last read from the
/// control file, and counts of those that were triggered.
struct FaultState {
    config: FaultConfig,
    read_at: Instant,
    stats: FaultStats,
    written: FaultStats,
    random: Random,
}

impl FaultControl {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let config = FaultConfig::parse(&std::fs::read_to_string(path)?)?;
        let random = Random::new(u64::from(std::process::id()));
        let stats = FaultStats::default();
        // This differs from `stats`, so that the counter file is written at once.
        let written = FaultStats { syncs_held: 1, ..Default::default() };
        let inner = FaultState { config, read_at: Instant::now(), stats, written, random };
        let control = Self { path: path.to_owned(), inner: Mutex::new(inner) };
        control.write_stats(&mut lock(&control.inner));
        Ok(control)
    }

    /// Returns the configuration. After `RELOAD_INTERVAL`, reloads it and writes out the counters.
    pub(super) fn config(&self) -> FaultConfig {
        let mut inner = lock(&self.inner);
        let now = Instant::now();
        if now.saturating_duration_since(inner.read_at) >= RELOAD_INTERVAL {
            inner.read_at = now;
            match std::fs::read_to_string(&self.path).and_then(|text| FaultConfig::parse(&text)) {
                Ok(config) => inner.config = config,
                Err(error) => stop(&self.path, &error),
            }
            self.write_stats(&mut inner);
        }
        inner.config
    }

    /// Updates the counters and writes them immediately. Used for faults that may terminate the
    /// process before the next reload.
    pub(super) fn record_now(&self, record: impl FnOnce(&mut FaultStats)) {
        let mut inner = lock(&self.inner);
        record(&mut inner.stats);
        self.write_stats(&mut inner);
    }

    /// Updates the counters in memory. They are written at the next reload.
    pub(super) fn record(&self, record: impl FnOnce(&mut FaultStats)) {
        record(&mut lock(&self.inner).stats);
    }

    /// Returns a random number below 256.
    pub(super) fn random_byte(&self) -> u8 {
        lock(&self.inner).random.number().to_le_bytes()[0]
    }

    fn write_stats(&self, inner: &mut FaultState) {
        if inner.written == inner.stats {
            return;
        }
        inner.written = inner.stats;

        // The rename keeps the harness from reading a partly written file.
        let stats_path = self.path.with_extension("state");
        let temporary_path = self.path.with_extension("new");
        let written = toml::to_string(&inner.stats)
            .map_err(io::Error::other)
            .and_then(|text| std::fs::write(&temporary_path, text))
            .and_then(|()| std::fs::rename(&temporary_path, &stats_path));
        if let Err(error) = written {
            stop(&stats_path, &error);
        }
    }
}

fn stop(path: &Path, error: &io::Error) -> ! {
    tracing::error!(%error, path = %path.display(), "cannot apply the failpoint file");
    #[expect(clippy::disallowed_methods, reason = "a proof without its faults proves nothing")]
    std::process::exit(71);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_config_parses_only_valid_lines() {
        let config = FaultConfig::parse(
            "unsynced = memory\nsync = 250\n\n disk=full\nclock_ppm = -4500\nwall_ms = 3600000\nprocess = 7\n",
        )
        .expect("the faults parse");
        let expected = FaultConfig {
            early: 0,
            sync: SyncBehavior::Takes(Duration::from_millis(250)),
            full: true,
            clock_ppm: -4500,
            wall_ms: 3_600_000,
            process: Some(7),
        };
        assert_eq!(config, expected);
        assert_eq!(FaultConfig::parse("").expect("the faults parse"), FaultConfig::default());
        for wrong in ["sync = soon", "sink = works", "sync"] {
            assert!(FaultConfig::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn fault_config_reload_writes_stats() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let path = dir.path().join("node.faults");
        std::fs::write(&path, "sync = holds\n").expect("the file is written");
        let control = FaultControl::open(&path).expect("the control file opens");
        assert_eq!(control.config().sync, SyncBehavior::Holds);
        control.record(|stats| stats.unsynced_bytes += 17);
        std::fs::write(&path, "sync = fails\n").expect("the file is written");
        let until = Instant::now() + Duration::from_secs(10);
        while control.config().sync != SyncBehavior::Fails {
            assert!(Instant::now() < until, "the orders were not read again");
        }
        let written =
            std::fs::read_to_string(path.with_extension("state")).expect("the file is readable");
        assert!(written.contains("unsynced_bytes = 17\n"), "{written}");
    }
}
