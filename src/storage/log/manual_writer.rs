//! A log whose writer is stepped by the caller instead of by a thread.
//!
//! The simulation uses it to control how long each fsync takes. The contents and the order of the
//! writes are the same as in production.

use std::io;
use std::sync::{Arc, Mutex};

use crate::disk::{Files, preallocate};
use crate::log::shared::LogOperation;
use crate::log::writer::{Fatal, LogWriter, PrepareSegmentFn};
use crate::log::{LogOptions, LogStore, WriterJoinGuard, recover_parts};

/// The writer of a [`LogStore`], run one group at a time by a test.
pub struct ManualLogWriter {
    writer: LogWriter,
    group: Option<Vec<LogOperation>>,
}

/// Preallocates the next segment on the calling thread. As with a background thread, an error is
/// reported only when the writer waits for the file.
pub(super) const PREPARE_SYNCHRONOUSLY: PrepareSegmentFn = |files, name, size| {
    let outcome = preallocate(&*files, &name, size);
    Ok(Box::new(move || outcome))
};

/// Opens a log without a writer thread.
pub fn open(
    files: Arc<dyn Files>,
    options: LogOptions,
    fatal: Fatal,
) -> io::Result<(LogStore, ManualLogWriter)> {
    let (store, writer) = open_with(files, options, fatal, PREPARE_SYNCHRONOUSLY)?;
    Ok((store, ManualLogWriter { writer, group: None }))
}

/// Opens a log, and returns the writer for the caller to run. `prepare` creates the segments.
pub(super) fn open_with(
    files: Arc<dyn Files>,
    options: LogOptions,
    fatal: Fatal,
    prepare: PrepareSegmentFn,
) -> io::Result<(LogStore, LogWriter)> {
    let (shared, writer) = recover_parts(files, options, Box::new(|_, _| {}), fatal, prepare)?;
    writer.write_witness()?;
    let join_guard = WriterJoinGuard { shared: Arc::clone(&shared), writer: Mutex::new(None) };
    Ok((LogStore { shared, join_guard: Arc::new(join_guard) }, writer))
}

impl ManualLogWriter {
    /// Takes all queued operations as the next group. Returns false if the queue is empty or the
    /// previous group is not finished.
    pub fn begin(&mut self) -> bool {
        if self.group.is_some() || self.writer.shared.state().queue.is_empty() {
            return false;
        }
        self.group = self.writer.next_group();
        self.group.is_some()
    }

    /// Writes and fsyncs the group, and reports its completions. An error is fatal.
    pub fn finish(&mut self) {
        let Some(group) = self.group.take() else { return };
        if let Err(error) = self.writer.write_group(group) {
            self.writer.fail(&error.to_string());
        }
    }
}
