//! The lines of an audit file, each bound to the one before it, and how a chain is verified.
//!
//! ```text
//!  {"line":7,"previous":"<hash of line 6>","cluster":…,"index":…,"more":1,"action":…,…,"hash":"<of all up to here>"}
//! ```
//! `index` is the entry of that cluster's log, and `more` how many lines of the same entry follow.
//! The hash is SHA-256 over the bytes of the line before `,"hash"`, in hexadecimal digits. A chain
//! shows that a line was changed, removed or inserted. An attacker who can write the file can compute
//! the later hashes again, but cannot change the files of other nodes, or a copy of the last hash.

use std::io::{self, BufRead};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::audit::record::AuditRecord;

/// Longest line. Names, owners and reasons are bounded, and a line names at most 256 locks.
pub(super) const LINE_BYTES_MAX: usize = 512 * 1024;

const HASH: &str = ",\"hash\":\"";

/// A range of log entries, both ends included.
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
    pub(super) fn with(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self {
            from: self.from.min(other.from),
            to: self.to.max(other.to),
        })
    }
}

/// The end of a chain, which the next line continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// Lines so far.
    pub line: u64,
    /// The cluster whose log the lines describe; empty before the first line.
    pub cluster: String,
    /// Index of the log entry of the last line.
    pub index: u64,
    /// Lines of that entry that are still to come.
    pub more: u64,
    /// The hash of the last line.
    pub hash: String,
}

impl Default for Head {
    fn default() -> Self {
        // The first line of a chain has this instead of the hash of a line before it.
        let hash = "0".repeat(64);
        Self { line: 0, cluster: String::new(), index: 0, more: 0, hash }
    }
}

#[derive(Serialize)]
struct Body<'a> {
    line: u64,
    previous: &'a str,
    #[serde(flatten)]
    place: LinePosition<'a>,
    #[serde(flatten)]
    record: &'a AuditRecord,
}

/// The fields of a line that matter to its chain.
#[derive(Deserialize)]
struct Read {
    line: u64,
    previous: String,
    /// Lines of early builds have no cluster. The line after them then counts as a change of
    /// cluster.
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

/// The fields of a line that come neither from its record nor from the line before it.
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

fn hash(text: &str) -> String {
    format!("{:x}", Sha256::digest(text.as_bytes()))
}

impl Head {
    /// Appends a line to the text and moves the head behind it.
    pub(super) fn append(
        &mut self,
        text: &mut String,
        place: LinePosition<'_>,
        record: &AuditRecord,
    ) {
        let number = self.line.saturating_add(1);
        let line = Body { line: number, previous: &self.hash, place, record };
        // A structure of texts and numbers always has a form in JSON.
        let mut body = serde_json::to_string(&line).unwrap_or_default();
        body.pop();
        let LinePosition { cluster, index, more, .. } = place;
        *self = Self { line: number, cluster: cluster.to_owned(), index, more, hash: hash(&body) };
        text.push_str(&body);
        text.push_str(HASH);
        text.push_str(&self.hash);
        text.push_str("\"}\n");
    }

    /// The last entry of that cluster whose lines are complete.
    pub(super) fn whole(&self, cluster: &str) -> u64 {
        if self.cluster != cluster {
            return 0;
        }
        self.index.saturating_sub(u64::from(self.more > 0))
    }

    /// The head after a line, without checking the lines before it. The error says what is wrong
    /// with the line.
    pub(super) fn behind(line: &str) -> Result<(Self, String, String), String> {
        let read: Read = serde_json::from_str(line)
            .map_err(|error| format!("it is not a line of an audit file: {error}"))?;
        let body = line.rsplit_once(HASH).map_or("", |(body, _)| body);
        if hash(body) != read.hash {
            return Err("it was changed: its hash is not that of its text".to_owned());
        }
        let Read { line, previous, cluster, index, more, action, hash } = read;
        Ok((Self { line, cluster, index, more, hash }, previous, action))
    }
}

/// The result for a valid file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// Number of its first line; 0 for an empty file.
    pub first_line: u64,
    /// Where its chain ends.
    pub head: Head,
    /// Lines that say that something is missing.
    pub gaps: u64,
    /// Lines that belong to another cluster than the line before.
    pub changes_of_cluster: u64,
}

/// The first line that was changed, or does not follow the line before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broken {
    /// Counted from 1 within the file.
    pub line_in_file: u64,
    /// What is wrong with it.
    pub why: String,
}

/// Why a file is not verified.
#[derive(Debug)]
pub enum VerifyError {
    /// Reading the file failed, so nothing is known about its lines.
    Unreadable(io::Error),
    /// The file was changed.
    Broken(Broken),
}

/// Verifies a file line by line. `before` is the end of the file that was rotated away before it;
/// without it the first line may follow any.
pub fn verify(mut file: impl BufRead, before: Option<&Head>) -> Result<Verified, VerifyError> {
    let mut head = before.cloned();
    let mut verified = Verified::default();
    let mut line_in_file = 0;
    let mut line = String::new();
    loop {
        line.clear();
        let mut bounded = io::Read::take(&mut file, LINE_BYTES_MAX as u64);
        let read = match bounded.read_line(&mut line) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let why = "it is not text".to_owned();
                return Err(VerifyError::Broken(Broken { line_in_file: line_in_file + 1, why }));
            }
            read => read.map_err(VerifyError::Unreadable)?,
        };
        if read == 0 {
            verified.head = head.unwrap_or_default();
            return Ok(verified);
        }
        line_in_file += 1;
        match follow(head.as_ref(), &line) {
            Ok((next, action)) => {
                if line_in_file == 1 {
                    verified.first_line = next.line;
                }
                verified.gaps += u64::from(action == "gap");
                let changed = head.as_ref().is_some_and(|head| head.cluster != next.cluster);
                verified.changes_of_cluster += u64::from(changed);
                head = Some(next);
            }
            Err(why) => return Err(VerifyError::Broken(Broken { line_in_file, why })),
        }
    }
}

fn follow(head: Option<&Head>, line: &str) -> Result<(Head, String), String> {
    let line = line.strip_suffix('\n').ok_or("it is cut off")?;
    let (next, previous, action) = Head::behind(line)?;
    let begins = Head::default();
    let expected = head.or((next.line == 1).then_some(&begins));
    if let Some(head) = expected {
        if next.line != head.line.saturating_add(1) {
            return Err(format!("it is number {}, and {} was due", next.line, head.line + 1));
        }
        if previous != head.hash {
            return Err("it follows another line than the one before it".to_owned());
        }
    }
    Ok((next, action))
}
