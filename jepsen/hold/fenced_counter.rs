//! A file-backed counter that multiple processes increment, as an example of a fenced resource.
//!
//! It rejects every fencing token lower than the highest it has seen. An increment is a read
//! followed by a write, so a lost update shows that the lock and its tokens failed to provide
//! exclusion.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

/// Delay between attempts to take the file lock, which a suspended process may be holding.
const PAUSE: Duration = Duration::from_millis(1);

/// Width of a field in the file: the 20 digits of `u64::MAX` and a space.
const FIELD_BYTES: usize = 21;

/// The persistent state of a fenced counter: its value, highest token and statistics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Record {
    /// The highest token so far.
    token: u64,
    value: u64,
    /// Number of different tokens.
    pub(super) holders: u64,
    /// Accepted writes.
    pub(super) writes: u64,
    /// Reads and writes that were rejected for a lower token.
    pub(super) rejections: u64,
    /// Accepted writes that were based on an outdated read.
    pub(super) lost_updates: u64,
}

impl Record {
    fn admits(&mut self, token: u64) -> bool {
        if token < self.token {
            self.rejections += 1;
            return false;
        }
        self.holders += u64::from(token > self.token);
        self.token = token;
        true
    }

    /// Returns the value, or `None` if the token is stale.
    fn read(&mut self, token: u64) -> Option<u64> {
        self.admits(token).then_some(self.value)
    }

    /// Sets the value to `was + 1`, where `was` is the value that the writer read. Returns false if
    /// the token is stale.
    fn write(&mut self, token: u64, was: u64) -> bool {
        let is_admitted = self.admits(token);
        if is_admitted {
            self.lost_updates += u64::from(self.value != was);
            self.writes += 1;
            self.value = was + 1;
        }
        is_admitted
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let mut fields = text.split_whitespace().map(|field| field.parse().unwrap_or(0));
        let mut next = || fields.next().unwrap_or(0);
        Self {
            token: next(),
            value: next(),
            holders: next(),
            writes: next(),
            rejections: next(),
            lost_updates: next(),
        }
    }

    /// Encodes the record at a fixed length, so that a single write replaces it. A killed process
    /// leaves either the old or the new record.
    fn to_bytes(self) -> Vec<u8> {
        let Self { token, value, holders, writes, rejections, lost_updates } = self;
        let fields = [token, value, holders, writes, rejections, lost_updates];
        fields.map(|field| format!("{field:020} ")).concat().into_bytes()
    }
}

/// A counter in a file that rejects reads and writes with a stale fencing token.
pub(super) struct FencedCounter(File);

impl FencedCounter {
    pub(super) fn open(dir: &Path, name: &str) -> io::Result<Self> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false).open(dir.join(name));
        file.map(Self)
    }

    /// Increments the counter with a separate read and write. Only the distributed lock makes this
    /// atomic. Returns false if the token is stale.
    pub(super) async fn count(&self, token: u64) -> io::Result<bool> {
        match self.change(|record| record.read(token)).await? {
            Some(was) => self.change(|record| record.write(token, was)).await,
            None => Ok(false),
        }
    }

    /// The current content of the file.
    pub(super) async fn record(&self) -> io::Result<Record> {
        self.change(|record| *record).await
    }

    async fn change<T>(&self, change: impl FnOnce(&mut Record) -> T) -> io::Result<T> {
        loop {
            match self.0.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) => sleep(PAUSE).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        let changed = self.changed(change);
        self.0.unlock()?;
        changed
    }

    fn changed<T>(&self, change: impl FnOnce(&mut Record) -> T) -> io::Result<T> {
        let mut bytes = [0; 6 * FIELD_BYTES];
        let length = self.0.read_at(&mut bytes, 0)?;
        let before = Record::from_bytes(&bytes[..length]);
        let mut record = before;
        let result = change(&mut record);
        if record != before {
            self.0.write_all_at(&record.to_bytes(), 0)?;
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_counter_rejects_stale_token_and_detects_lost_update() {
        let mut record = Record::default();
        assert_eq!(record.read(5), Some(0));
        record.write(5, 0);
        assert_eq!(record.read(7), Some(1));
        // The former holder read the value before and writes late.
        record.write(5, 1);
        assert_eq!((record.value, record.rejections, record.lost_updates), (1, 1, 0));
        record.write(7, 1);
        // A second writer has the same token: the lock was held twice.
        record.write(7, 1);
        assert_eq!((record.holders, record.writes, record.lost_updates), (2, 3, 1));
        assert_eq!(Record::from_bytes(&record.to_bytes()), record);
    }
}
