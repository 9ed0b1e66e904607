//! Reads the file with the ordered faults, and writes their effects to a second file.
//!
//! Each line is a setting, `name = value`. An unknown line ends the process, because a test without
//! its fault proves nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::codec::invalid;
use crate::util::mutex::lock;
use crate::util::random::Random;

/// Age at which orders are read again. Reading them takes some microseconds.
const RELOAD_INTERVAL: Duration = Duration::from_millis(20);

/// Ordered behaviour of a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncBehavior {
    Works,
    /// Fails, and loses the data that it should write, as the page cache of Linux does.
    Fails,
    /// Waits until the orders change.
    Holds,
    Takes(Duration),
}

/// Ordered faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FaultConfig {
    /// How many of 256 written sectors and changed names reach the disk before a sync, on average.
    pub(super) early: u8,
    pub(super) sync: SyncBehavior,
    /// Whether the disk is full, so that writes fail.
    pub(super) full: bool,
    /// Rate error of the monotonic clock, in millionths. A positive one makes it fast.
    pub(super) clock_ppm: i64,
    /// Milliseconds by which the wall clock is ahead.
    pub(super) wall_ms: i64,
    /// The random number of this process: that of an earlier one if the machine went back with its memory.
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
            let understood = line
                .split_once('=')
                .and_then(|(name, value)| config.set(name.trim(), value.trim()));
            understood.ok_or_else(|| invalid(format!("no such order: {line}")))?;
        }
        Ok(config)
    }

    fn set(&mut self, name: &str, value: &str) -> Option<()> {
        match (name, value) {
            ("unsynced", "memory") => self.early = 0,
            ("unsynced", "sectors") => self.early = 128,
            ("unsynced", "through") => self.early = u8::MAX,
            ("sync", "works") => self.sync = SyncBehavior::Works,
            ("sync", "fails") => self.sync = SyncBehavior::Fails,
            ("sync", "holds") => self.sync = SyncBehavior::Holds,
            ("sync", ms) => {
                self.sync = SyncBehavior::Takes(Duration::from_millis(ms.parse().ok()?))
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

/// Effects of the orders so far.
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

/// The orders of this process and their effects.
pub(super) struct FaultControl {
    path: PathBuf,
    inner: Mutex<Inner>,
}

struct Inner {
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
        let written = FaultStats { syncs_held: 1, ..Default::default() };
        let inner = Inner { config, read_at: Instant::now(), stats, written, random };
        let control = Self { path: path.to_owned(), inner: Mutex::new(inner) };
        control.write_stats(&mut lock(&control.inner));
        Ok(control)
    }

    /// Returns the orders, and reads them again if they may be out of date.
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

    /// Notes evidence and writes it at once, because the process may end before the next reading.
    pub(super) fn record_now(&self, record: impl FnOnce(&mut FaultStats)) {
        let mut inner = lock(&self.inner);
        record(&mut inner.stats);
        self.write_stats(&mut inner);
    }

    /// Notes evidence, which is written at the next reading of the orders.
    pub(super) fn record(&self, record: impl FnOnce(&mut FaultStats)) {
        record(&mut lock(&self.inner).stats);
    }

    /// Returns a random number below 256.
    pub(super) fn random_byte(&self) -> u8 {
        lock(&self.inner).random.number().to_le_bytes()[0]
    }

    fn write_stats(&self, inner: &mut Inner) {
        if inner.written == inner.stats {
            return;
        }
        inner.written = inner.stats;
        let state = self.path.with_extension("state");
        let new = self.path.with_extension("new");
        let written = toml::to_string(&inner.stats)
            .map_err(io::Error::other)
            .and_then(|text| std::fs::write(&new, text))
            .and_then(|()| std::fs::rename(&new, &state));
        if let Err(error) = written {
            stop(&state, &error);
        }
    }
}

fn stop(path: &Path, error: &io::Error) -> ! {
    tracing::error!(%error, path = %path.display(), "the orders to fail cannot be followed");
    #[expect(clippy::disallowed_methods, reason = "a proof without its faults proves nothing")]
    std::process::exit(71);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_read_line_by_line_and_an_unknown_one_is_an_error() {
        let config = FaultConfig::parse(
            "unsynced = memory\nsync = 250\n\n disk=full\nclock_ppm = -4500\nwall_ms = 3600000\nprocess = 7\n",
        )
        .expect("orders");
        let expected = FaultConfig {
            early: 0,
            sync: SyncBehavior::Takes(Duration::from_millis(250)),
            full: true,
            clock_ppm: -4500,
            wall_ms: 3_600_000,
            process: Some(7),
        };
        assert_eq!(config, expected);
        assert_eq!(FaultConfig::parse("").expect("none"), FaultConfig::default());
        for wrong in ["sync = soon", "sink = works", "sync"] {
            assert!(FaultConfig::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn orders_are_read_again_and_evidence_is_told() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("node.faults");
        std::fs::write(&path, "sync = holds\n").expect("orders");
        let control = FaultControl::open(&path).expect("open");
        assert_eq!(control.config().sync, SyncBehavior::Holds);
        control.record(|stats| stats.unsynced_bytes += 17);
        std::fs::write(&path, "sync = fails\n").expect("orders");
        let until = Instant::now() + Duration::from_secs(10);
        while control.config().sync != SyncBehavior::Fails {
            assert!(Instant::now() < until, "the orders were not read again");
        }
        let written = std::fs::read_to_string(path.with_extension("state")).expect("evidence");
        assert!(written.contains("unsynced_bytes = 17\n"), "{written}");
    }
}
