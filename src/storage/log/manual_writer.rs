//! The log without a writer thread, for a simulation that decides how long the disk takes. Contents
//! and order of the writes are the real ones.

use std::io;
use std::sync::Arc;

use crate::disk::{Files, preallocate};
use crate::log::shared::LogOperation;
use crate::log::writer::{Fatal, LogWriter, PrepareSegmentFn};
use crate::log::{LogOptions, LogStore, WriterJoinGuard, recover_parts};

/// Writes what is queued in the [`LogStore`] that was opened with it.
pub struct ManualLogWriter {
    writer: LogWriter,
    group: Option<Vec<LogOperation>>,
}

/// Creates a segment before the writer goes on. An error appears only when the file is awaited, as
/// with a thread.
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
    writer.witness()?;
    let join_guard = WriterJoinGuard { shared: Arc::clone(&shared), writer: None };
    Ok((LogStore { shared, _join_guard: Arc::new(join_guard) }, writer))
}

impl ManualLogWriter {
    /// Takes all that is queued as the next group. Returns false if there is nothing, or if the
    /// previous group is not written yet.
    pub fn begin(&mut self) -> bool {
        if self.group.is_some() || self.writer.shared.state().queue.is_empty() {
            return false;
        }
        self.group = self.writer.next_group();
        self.group.is_some()
    }

    /// Writes and syncs the group, and answers its callers. The first error is final.
    pub fn finish(&mut self) {
        let Some(group) = self.group.take() else { return };
        if let Err(error) = self.writer.write_group(group) {
            self.writer.fail(&error.to_string());
        }
    }
}
