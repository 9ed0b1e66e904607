//! Appends to the audit file, and continues its hash chain after a restart, a rotation or a write
//! error.
//!
//! Lines are written to the operating system without buffering, so they survive a process crash.
//! The file is not fsynced, because that would slow down the Raft log on the same disk. A power
//! failure can therefore lose the tail. On startup, the log index in the last line shows which
//! entries are missing, and a `gap` line reports them. An entry with only some of its lines is
//! either written again or included in the gap.
//!
//! The sidecar file `<audit file>.last` holds a copy of the last line, for two cases. If the audit
//! file is empty because it was rotated just before the node stopped, the chain continues from the
//! copy. If the audit file has fewer lines than the copy indicates, a `gap` line reports the lost
//! line numbers.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::audit::chain::{Gap, Head, LINE_BYTES_MAX, LinePosition};
use crate::audit::record::AuditRecord;
use crate::audit::rotation::{Retention, Rotation};

/// Sentinel index for lines that describe no log entry, such as client requests. They are written
/// with the index of the previous line.
pub(super) const PREVIOUS_INDEX: u64 = u64::MAX;

/// The unit of the writer's queue: the audit records of one log entry or request, and any gap that
/// precedes them.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) index: u64,
    pub(super) wall_ms: Option<u64>,
    pub(super) missing: Option<Gap>,
    pub(super) records: Vec<AuditRecord>,
}

/// An open audit file and the head of its hash chain.
pub(super) struct AuditFile {
    path: PathBuf,
    cluster: String,
    /// `None` after a write error. The next write reopens the file.
    file: Option<File>,
    /// The sidecar file. It is overwritten without truncation, so only its first line is valid.
    sidecar: File,
    head: Head,
    /// Inclusive range of line numbers that a previous process wrote but the file no longer has.
    lost_lines: Option<(u64, u64)>,
    /// Entries whose lines could not be written.
    missing: Option<Gap>,
    rotation: Option<Rotation>,
}

impl AuditFile {
    /// Opens or creates the file, and recovers the last line (the head) of its hash chain.
    pub(super) fn open(path: &Path, cluster_id: u128) -> io::Result<Self> {
        // The sidecar file holds a copy of the last line that was written.
        let mut sidecar = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.with_added_extension("last"))?;
        let sidecar_head = read_sidecar(&mut sidecar)?;

        let mut audit_file = Self {
            path: path.to_owned(),
            cluster: format!("{cluster_id:032x}"),
            file: None,
            sidecar,
            head: Head::default(),
            lost_lines: None,
            missing: None,
            rotation: None,
        };
        audit_file.reopen()?;

        if let Some(sidecar_head) = sidecar_head {
            let last_line = audit_file.head.line;
            // Lines are numbered from 1, so 0 means that the file is empty.
            if last_line == 0 {
                // The file was rotated just before the node stopped.
                audit_file.head = sidecar_head;
            } else if last_line < sidecar_head.line {
                // The file has lost its tail, for example in a power failure. The next write
                // reports this range of lines in the file.
                audit_file.lost_lines = Some((last_line + 1, sidecar_head.line));
            }
        }
        Ok(audit_file)
    }

    /// Enables rotation according to `retention`. Must be called before the first write.
    pub(super) fn retain(&mut self, retention: Retention) -> io::Result<()> {
        self.rotation = Rotation::begin(&self.path, retention)?;
        Ok(())
    }

    /// The last entry of this cluster's log that has all its lines; 0 if the last line belongs to
    /// another cluster.
    pub(super) fn index(&self) -> u64 {
        self.head.last_complete_index(&self.cluster)
    }

    /// Writes the `began` line for a node that has applied the log up to `applied`. If the file
    /// stops at an earlier entry, a `gap` line is written first, and that gap is returned.
    pub(super) fn begin(&mut self, applied: u64) -> io::Result<Option<Gap>> {
        // A new file has no gap, and neither has a file whose indexes refer to another cluster.
        let is_same_cluster = self.head.cluster == self.cluster;
        let last_index = self.index();
        let missing = if is_same_cluster && applied > last_index {
            Some(Gap { from: last_index + 1, to: applied })
        } else {
            None
        };

        let records = vec![AuditRecord::began()];
        // If the file is ahead of `applied`, the `began` line must not move its index back.
        let index = applied.max(last_index);
        match self.write(&[Batch { index, wall_ms: None, missing, records }]) {
            Ok(_) => {}
            // A full disk must not prevent startup. As with any later write error, a `gap` line is
            // added once there is free space.
            Err(error) if is_out_of_space(&error) => {
                tracing::error!(
                    %error,
                    "cannot write the audit file; the node continues without it"
                );
            }
            Err(error) => return Err(error),
        }
        Ok(missing)
    }

    /// Writes the batches and returns the number of lines. After an error, the next successful
    /// write starts with a `gap` line for these batches.
    pub(super) fn write(&mut self, batches: &[Batch]) -> io::Result<u64> {
        let result = self.try_write(batches);
        if result.is_err() {
            // The write may have been partial. `reopen` determines which lines reached the file.
            self.file = None;

            for batch in batches {
                let index = if batch.index == PREVIOUS_INDEX { self.index() } else { batch.index };
                let gap = Gap { from: index, to: index }.union(batch.missing);
                self.missing = Some(gap.union(self.missing));
            }
        }
        result
    }

    /// Appends the batches, after rotating the file if that is due. Returns the number of new
    /// lines.
    fn try_write(&mut self, batches: &[Batch]) -> io::Result<u64> {
        if let Some(rotation) = &mut self.rotation
            && let Ok(metadata) = std::fs::metadata(&self.path)
            // After an error the last line may be incomplete. `reopen` must truncate it first.
            && self.file.is_some()
        {
            rotation.rotate_if_due(metadata.len());
        }
        // An error may have closed the file, or a rotation may have moved it away from its path.
        if self.needs_reopen()? {
            self.reopen()?;
        }

        let (text, new_head) = self.format_lines(batches);
        let file = self.file.as_mut().ok_or(io::ErrorKind::NotFound)?;
        file.write_all(text.as_bytes())?;

        // The sidecar, a copy of the last line, is written second. If it were ahead, a restart
        // would report lost lines.
        let last_line = text.trim_end().rsplit('\n').next().unwrap_or_default();
        self.sidecar.write_all_at(format!("{last_line}\n").as_bytes(), 0)?;

        // Only now does the file have the new lines, including the reports of entries that could
        // not be written (`missing`) and of an earlier process's lines that are gone
        // (`lost_lines`).
        let line_count = new_head.line.saturating_sub(self.head.line);
        self.head = new_head;
        self.missing = None;
        self.lost_lines = None;
        Ok(line_count)
    }

    /// Returns the lines for all unreported gaps and for the batches, and the head of the hash
    /// chain after them.
    fn format_lines(&self, batches: &[Batch]) -> (String, Head) {
        let mut head = self.head.clone();
        let mut text = String::new();
        // The line of this gap keeps the index that the file has reached, which the batches then
        // advance.
        if let Some(gap) = self.missing {
            head.append(
                &mut text,
                self.position(self.index()),
                &AuditRecord::gap(gap.from, gap.to),
            );
        }

        // Lost lines are reported once, as the first record of the first batch.
        let mut lost_record = self.lost_lines.map(|(from, to)| AuditRecord::lost(from, to));
        for batch in batches {
            if let Some(gap) = batch.missing {
                head.append(&mut text, self.position(gap.to), &AuditRecord::gap(gap.from, gap.to));
            }

            // A line that describes no log entry, such as a client request, has no index of its
            // own.
            let index = match batch.index {
                PREVIOUS_INDEX => head.last_complete_index(&self.cluster),
                index => index,
            };

            // `more` counts down to 0, so that a restart can tell whether an entry is complete.
            let mut more = batch.records.len() as u64 + u64::from(lost_record.is_some());
            for record in lost_record.take().iter().chain(&batch.records) {
                more -= 1;
                let position =
                    LinePosition { more, wall_ms: batch.wall_ms, ..self.position(index) };
                head.append(&mut text, position, record);
            }
        }
        (text, head)
    }

    /// Returns the position of a single line without a time.
    fn position(&self, index: u64) -> LinePosition<'_> {
        LinePosition { cluster: &self.cluster, index, more: 0, wall_ms: None }
    }

    /// Whether the file must be reopened, because it is closed or its path now refers to another
    /// file or none.
    fn needs_reopen(&self) -> io::Result<bool> {
        let Some(file) = &self.file else { return Ok(true) };

        let open = file.metadata()?;
        match std::fs::metadata(&self.path) {
            Ok(at_path) => Ok(at_path.dev() != open.dev() || at_path.ino() != open.ino()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Opens the file and continues the chain from its last line. If the file is empty, as after a
    /// rotation, the current head is kept.
    fn reopen(&mut self) -> io::Result<()> {
        let mut file =
            OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&self.path)?;
        if let Some(head) = recover_head(&mut file, &self.path)? {
            self.head = head;
        }
        self.file = Some(file);
        Ok(())
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Reads the head from the sidecar file. Returns `None` if the file is empty or its line is
/// invalid.
fn read_sidecar(sidecar: &mut File) -> io::Result<Option<Head>> {
    let mut bytes = Vec::new();
    sidecar.take(LINE_BYTES_MAX as u64).read_to_end(&mut bytes)?;

    // The remainder of a longer, earlier line may follow the first line.
    let first_line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let parsed = Head::parse_line(&String::from_utf8_lossy(first_line)).ok();
    Ok(parsed.map(|line| line.head))
}

/// Reads the head from the last complete line, and truncates any incomplete line after it.
///
/// After `None`, the caller keeps its current head, so that the chain spans a rotation.
fn recover_head(file: &mut File, path: &Path) -> io::Result<Option<Head>> {
    // The tail must have room for one complete line and an incomplete one after it.
    let length = file.metadata()?.len();
    let tail_offset = length.saturating_sub(2 * LINE_BYTES_MAX as u64);
    file.seek(SeekFrom::Start(tail_offset))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;

    let (complete_lines, incomplete_line) = split_after_last_newline(&tail);
    if !incomplete_line.is_empty() {
        // Logged at debug level, because every write to a full disk leaves an incomplete line.
        tracing::debug!(path = %path.display(), bytes = incomplete_line.len(),
            "truncating an incomplete last line of the audit file");
        file.set_len(tail_offset + complete_lines.len() as u64)?;
    }

    // A file without a complete line has no head.
    let Some(complete_lines) = complete_lines.strip_suffix(b"\n") else { return Ok(None) };
    let (_, last_line) = split_after_last_newline(complete_lines);
    match Head::parse_line(&String::from_utf8_lossy(last_line)) {
        Ok(line) => Ok(Some(line.head)),
        Err(reason) => Err(io::Error::other(format!(
            "cannot append to {}, because its last line is invalid: {reason}; move the file away \
             to start a new one",
            path.display()
        ))),
    }
}

/// Splits the bytes after their last newline. The first part is empty if there is no newline.
fn split_after_last_newline(bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(newline) => bytes.split_at(newline + 1),
        None => (&[], bytes),
    }
}
