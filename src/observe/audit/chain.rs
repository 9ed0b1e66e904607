//! The hash chain that makes an audit file tamper-evident, and its verification.
//!
//! Each line is a JSON object that includes the hash of the previous line:
//!
//! ```text
//!  {"line":7,"previous":"<hash of line 6>","cluster":…,"index":…,"more":1,"action":…,…,"hash":"<of all up to here>"}
//! ```
//!
//! `index` is the Raft log index of the entry that the line describes, and `more` is the number of
//! further lines for the same entry. `hash` is the hex SHA-256 of the line's bytes before
//! `,"hash"`. This format is released.
//!
//! Verification detects a modified, removed or inserted line. The hash has no secret key, so an
//! attacker who can write the file can recompute all later hashes. Detecting that requires the
//! audit files of other nodes, or a copy of the last hash that is stored elsewhere.

use std::io::{self, BufRead};

use oarlock_crypto::sha256_hex;
use oarlock_text::escape::escape_json;
use serde::{Deserialize, Serialize};

use crate::audit::record::AuditRecord;

/// Maximum length of a line. It suffices because names, owners and reasons are bounded, and a line
/// lists at most 256 locks.
pub(super) const LINE_BYTES_MAX: usize = 512 * 1024;

/// The start of the last field of a line. The hash covers everything before it.
const HASH_FIELD: &str = ",\"hash\":\"";

/// An inclusive range of log indexes whose audit lines may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Gap {
    pub(super) fn entries(self) -> u64 {
        self.to.saturating_sub(self.from).saturating_add(1)
    }

    /// The smallest range that covers both.
    pub(super) fn union(self, other: Option<Self>) -> Self {
        let Some(other) = other else { return self };
        Self { from: self.from.min(other.from), to: self.to.max(other.to) }
    }
}

/// The last line of an audit hash chain: all the state that is needed to append or verify the next
/// line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// Number of the last line, counted from 1 across rotated files.
    pub line: u64,
    /// Id of the cluster that the last line belongs to. Empty before the first line.
    pub cluster: String,
    /// Index of the log entry of the last line.
    pub index: u64,
    /// Number of lines of that entry that have not been written yet.
    pub more: u64,
    /// The hash of the last line.
    pub hash: String,
}

impl Default for Head {
    fn default() -> Self {
        // The first line of a chain has all zeros as its `previous` hash.
        let hash = "0".repeat(64);
        Self { line: 0, cluster: String::new(), index: 0, more: 0, hash }
    }
}

/// The part of an audit line that its hash covers.
#[derive(Serialize)]
struct LineBody<'a> {
    line: u64,
    previous: &'a str,
    #[serde(flatten)]
    position: LinePosition<'a>,
    #[serde(flatten)]
    record: &'a AuditRecord,
}

/// The fields of an audit log line that are parsed to verify the hash chain, which makes the log
/// tamper-evident.
#[derive(Deserialize)]
struct ChainFields {
    line: u64,
    previous: String,
    /// Early builds did not write this field. The next line that has it is then treated as a change
    /// of cluster.
    #[serde(default)]
    cluster: String,
    index: u64,
    #[serde(default)]
    more: u64,
    action: String,
    hash: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_zero(more: &u64) -> bool {
    *more == 0
}

/// Locates an audit line in the Raft log: cluster, log index and time.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct LinePosition<'a> {
    pub(super) cluster: &'a str,
    pub(super) index: u64,
    /// Lines of the same entry that follow.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) more: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) wall_ms: Option<u64>,
}

/// An audit line whose own hash is correct.
pub(super) struct ParsedLine {
    /// The head of a chain that ends with this line.
    pub(super) head: Head,
    previous_hash: String,
    action: String,
}

impl Head {
    /// Serializes `record` as the next line of the chain, appends it to `text`, and advances the
    /// head.
    pub(super) fn append(
        &mut self,
        text: &mut String,
        position: LinePosition<'_>,
        record: &AuditRecord,
    ) {
        let number = self.line.saturating_add(1);
        let line = LineBody { line: number, previous: &self.hash, position, record };

        // Serializing strings and numbers cannot fail. The escapes make the file safe to print, and
        // come before the hash, which covers the bytes as written.
        let mut body = escape_json(&serde_json::to_string(&line).unwrap_or_default());

        // Remove the closing brace, because the hash follows as the last field.
        body.pop();
        let hash = sha256_hex(&body);
        let LinePosition { cluster, index, more, .. } = position;
        *self = Self { line: number, cluster: cluster.to_owned(), index, more, hash };

        text.push_str(&body);
        text.push_str(HASH_FIELD);
        text.push_str(&self.hash);
        text.push_str("\"}\n");
    }

    /// Index of the last log entry whose lines are all written, or 0 if the last line belongs to
    /// another cluster.
    pub(super) fn last_complete_index(&self, cluster: &str) -> u64 {
        if self.cluster != cluster {
            return 0;
        }

        let is_entry_complete = self.more == 0;
        if is_entry_complete { self.index } else { self.index.saturating_sub(1) }
    }

    /// Parses one line and checks its own hash, but not its link to the previous line.
    pub(super) fn parse_line(line: &str) -> Result<ParsedLine, String> {
        let fields: ChainFields = serde_json::from_str(line)
            .map_err(|error| format!("not a valid audit record: {error}"))?;

        let (body, _) = line.rsplit_once(HASH_FIELD).unwrap_or_default();
        if sha256_hex(body) != fields.hash {
            return Err("hash mismatch: the record was modified".to_owned());
        }

        let ChainFields { line, previous, cluster, index, more, action, hash } = fields;
        let head = Self { line, cluster, index, more, hash };
        Ok(ParsedLine { head, previous_hash: previous, action })
    }
}

/// Summary of an audit file whose hash chain is intact.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Number of its first line; 0 for an empty file.
    pub first_line: u64,
    /// The last line, against which the next file in the rotation can be verified.
    pub head: Head,
    /// Number of `gap` lines, each of which reports missing records.
    pub gaps: u64,
    /// Lines that belong to another cluster than the line before.
    pub changes_of_cluster: u64,
}

/// The first line of an audit file that was modified or does not continue the hash chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainBreak {
    /// Counted from 1 within the file.
    pub line_in_file: u64,
    /// Describes the problem, for display.
    pub reason: String,
}

/// The reason why [`verify`] could not confirm the hash chain of an audit log file.
#[derive(Debug)]
pub enum VerifyError {
    /// The file could not be read, so its integrity is undetermined.
    Unreadable(io::Error),
    /// The hash chain is broken.
    Broken(ChainBreak),
}

/// Verifies the hash chain of an audit file.
///
/// `before` is the head of the previous file in the rotation. Without it, the link of the first
/// line is not checked, unless that line starts a chain.
pub fn verify(mut file: impl BufRead, before: Option<&Head>) -> Result<VerifyReport, VerifyError> {
    let mut head = before.cloned();
    let mut report = VerifyReport::default();
    let mut line_in_file = 0;
    let mut line = String::new();
    loop {
        line_in_file += 1;
        line.clear();

        // The limit bounds the memory for a file without newlines. A longer line counts as
        // truncated.
        let mut limited_reader = io::Read::take(&mut file, LINE_BYTES_MAX as u64);
        match limited_reader.read_line(&mut line) {
            Ok(0) => break,
            Ok(_) => {}
            // A node writes only UTF-8, so the file was readable but has been modified.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let reason = "the record is not valid UTF-8".to_owned();
                return Err(VerifyError::Broken(ChainBreak { line_in_file, reason }));
            }
            Err(error) => return Err(VerifyError::Unreadable(error)),
        }

        let parsed = verify_line(head.as_ref(), &line)
            .map_err(|reason| VerifyError::Broken(ChainBreak { line_in_file, reason }))?;

        if line_in_file == 1 {
            report.first_line = parsed.head.line;
        }
        // Neither of these breaks the chain, so they are only counted. A node writes a `gap` line
        // to declare missing records, and continues its file if it later belongs to another
        // cluster.
        if parsed.action == "gap" {
            report.gaps += 1;
        }
        if head.as_ref().is_some_and(|head| head.cluster != parsed.head.cluster) {
            report.changes_of_cluster += 1;
        }
        head = Some(parsed.head);
    }

    report.head = head.unwrap_or_default();
    Ok(report)
}

/// Checks the hash of a line, and that the line follows `previous`.
///
/// `previous` is `None` for the first line of a file that is verified without its predecessor.
fn verify_line(previous: Option<&Head>, line: &str) -> Result<ParsedLine, String> {
    let line = line.strip_suffix('\n').ok_or("the record is truncated")?;
    let parsed = Head::parse_line(line)?;

    let chain_start = Head::default();
    let previous = match previous {
        Some(previous) => previous,
        None if parsed.head.line == 1 => &chain_start,
        // The line continues a rotated file whose head is unknown, so its link cannot be checked.
        None => return Ok(parsed),
    };

    if parsed.head.line != previous.line.saturating_add(1) {
        return Err(format!(
            "the record has the sequence number {}; expected {}",
            parsed.head.line,
            previous.line + 1
        ));
    }
    if parsed.previous_hash != previous.hash {
        return Err("broken hash chain: the record does not follow the previous record".to_owned());
    }
    Ok(parsed)
}
