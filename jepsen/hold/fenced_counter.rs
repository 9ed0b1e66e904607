//! A counter in a file that several processes change. It rejects every fencing token lower than the
//! highest it has seen.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

/// Pause between two tries to lock the file. A process that was stopped may hold the file lock.
const PAUSE: Duration = Duration::from_millis(1);

/// Digits of the largest number, and a space.
const FIELD_BYTES: usize = 21;

/// The content of the file.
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
    pub(super) refusals: u64,
    /// Accepted writes whose writer had read another value than the current one.
    pub(super) lost_updates: u64,
}

impl Record {
    fn admits(&mut self, token: u64) -> bool {
        if token < self.token {
            self.refusals += 1;
            return false;
        }
        self.holders += u64::from(token > self.token);
        self.token = token;
        true
    }

    /// Returns the value, unless a higher token was here before.
    fn read(&mut self, token: u64) -> Option<u64> {
        self.admits(token).then_some(self.value)
    }

    /// Sets the value to one more than the writer had read, unless a higher token was here before.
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
            refusals: next(),
            lost_updates: next(),
        }
    }

    /// The length is fixed, so a killed process leaves either the old record or the new one.
    fn to_bytes(self) -> Vec<u8> {
        let Self { token, value, holders, writes, refusals, lost_updates } = self;
        let fields = [token, value, holders, writes, refusals, lost_updates];
        fields.map(|field| format!("{field:020} ")).concat().into_bytes()
    }
}

/// The counter of one lock.
pub(super) struct Store(File);

impl Store {
    pub(super) fn open(dir: &Path, name: &str) -> io::Result<Self> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false).open(dir.join(name));
        file.map(Self)
    }

    /// Adds one in two steps, a read and a write. Only the distributed lock keeps other clients
    /// from writing in between.
    pub(super) async fn count(&self, token: u64) -> io::Result<()> {
        if let Some(value) = self.read(token).await? {
            self.write(token, value).await?;
        }
        Ok(())
    }

    /// Returns the value, unless a higher token was here before.
    pub(super) async fn read(&self, token: u64) -> io::Result<Option<u64>> {
        self.change(|record| record.read(token)).await
    }

    /// Sets the value to one more than the writer had read. Returns whether its token was accepted.
    pub(super) async fn write(&self, token: u64, was: u64) -> io::Result<bool> {
        self.change(|record| record.write(token, was)).await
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
    fn a_smaller_token_is_refused_and_a_lost_update_is_seen() {
        let mut record = Record::default();
        assert_eq!(record.read(5), Some(0));
        record.write(5, 0);
        assert_eq!(record.read(7), Some(1));
        // The former holder read the value before and writes late.
        record.write(5, 1);
        assert_eq!((record.value, record.refusals, record.lost_updates), (1, 1, 0));
        record.write(7, 1);
        // A second writer has the same token: the lock was held twice.
        record.write(7, 1);
        assert_eq!((record.holders, record.writes, record.lost_updates), (2, 3, 1));
        assert_eq!(Record::from_bytes(&record.to_bytes()), record);
    }
}
