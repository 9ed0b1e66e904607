//! `oarlock audit verify`: verifies the hash chain of audit files.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use oarlock_observe::audit::chain::{self, ChainBreak, Head, VerifyError};
use oarlock_observe::audit::rotation::{folder_of, rotated};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;

/// Subcommands of `oarlock audit`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    Verify(Verify),
}

/// Verify the hash chain of an audit log
///
/// Reports the first record that was modified, removed or inserted. Files that the node has rotated
/// into FILE.d are included automatically. If logrotate rotates the log, list its files too,
/// uncompressed and oldest first. Store the printed hash on another host, so that you can detect a
/// replacement of the whole chain.
///
/// Example: oarlock audit verify /var/log/oarlock/audit.log
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Audit files, oldest first
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// The report of a successful `oarlock audit verify`: the range of audit log lines whose hash chain
/// is intact, the last hash, and the number of gaps.
#[derive(Default, Serialize)]
struct AuditSummary {
    first_line: u64,
    last_line: u64,
    last_index: u64,
    last_hash: String,
    gaps: u64,
    cluster: String,
    changes_of_cluster: u64,
}

fn read_error(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("cannot read {}: {error}", path.display()))
}

/// Opens the listed files and their rotated predecessors. All are opened up front, because a
/// running node may rename or delete them.
fn open_chain(arguments: &[PathBuf]) -> Result<Vec<(PathBuf, File)>, CliError> {
    // A glob such as `audit.log*` also matches the node's rotation directory and its `.last` file,
    // which is only a copy of the last line.
    let auxiliary_paths: Vec<PathBuf> = arguments
        .iter()
        .flat_map(|path| [folder_of(path), path.with_added_extension("last")])
        .collect();
    let listed_paths: Vec<&PathBuf> =
        arguments.iter().filter(|path| !auxiliary_paths.contains(path)).collect();

    let mut files = Vec::new();
    for &path in &listed_paths {
        let file = File::open(path).map_err(|error| read_error(path, &error))?;
        files.push((path.clone(), file));
    }
    let listed_ids: Vec<_> = files.iter().filter_map(|(_, file)| file_id(file)).collect();

    for &path in &listed_paths {
        let rotated_files = rotated(path).map_err(|error| read_error(&folder_of(path), &error))?;
        for (_, rotated_path) in rotated_files {
            let file = match File::open(&rotated_path) {
                Ok(file) => file,
                // The node has just deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(read_error(&rotated_path, &error)),
            };

            // The user may have listed this file too, or the node has just rotated a listed one.
            let is_already_open = file_id(&file).is_some_and(|id| listed_ids.contains(&id));
            if !is_already_open {
                files.push((rotated_path, file));
            }
        }
    }

    // Both the node and logrotate may have rotated files, so sort them by the `line` field of their
    // first record, which counts across files. A file without a readable first line goes last. If
    // no file was added, the user's order stands.
    let has_rotated_files = files.len() > listed_paths.len();
    if has_rotated_files {
        files.sort_by_cached_key(|(_, file)| first_line_number(file).unwrap_or(u64::MAX));
    }
    Ok(files)
}

/// Returns the device and inode, which identify a file even after it was renamed.
fn file_id(file: &File) -> Option<(u64, u64)> {
    let metadata = file.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Returns the line number of a file's first record, or `None` if the file is unreadable or does
/// not start with a record.
fn first_line_number(mut file: &File) -> Option<u64> {
    // A pipe cannot be rewound, so it is not read and sorts first.
    if file.rewind().is_err() {
        return Some(0);
    }

    // Rewind even if the read fails, because the verification reads the same handle.
    let mut head = Vec::new();
    let read_result = BufReader::new(io::Read::take(file, 64)).read_until(b',', &mut head);
    if file.rewind().is_err() || read_result.is_err() {
        return None;
    }

    // A record starts like `{"line":17,`.
    let text = String::from_utf8(head).ok()?;
    text.strip_prefix("{\"line\":")?.strip_suffix(',')?.parse().ok()
}

/// Verifies the hash chain of an audit log, in which each record contains the hash of the one
/// before.
pub(crate) fn run(globals: &GlobalArgs, command: &AuditCommand) -> Result<(), CliError> {
    let AuditCommand::Verify(Verify { files }) = command;

    // Each file must continue the chain from the last record of the previous file.
    let mut previous_head: Option<Head> = None;
    let mut summary = AuditSummary::default();
    for (path, file) in open_chain(files)? {
        let verified = match chain::verify(BufReader::new(file), previous_head.as_ref()) {
            Ok(verified) => verified,
            Err(VerifyError::Unreadable(error)) => return Err(read_error(&path, &error)),
            Err(VerifyError::Broken(ChainBreak { line_in_file, reason })) => {
                return Err(CliError::rejected(format!(
                    "{}: the first invalid record is on line {line_in_file}: {reason}",
                    path.display()
                )));
            }
        };

        // The summary starts at the first file that has a record. Empty files report line 0.
        if summary.first_line == 0 {
            summary.first_line = verified.first_line;
        }
        summary.gaps += verified.gaps;
        summary.changes_of_cluster += verified.changes_of_cluster;
        previous_head = Some(verified.head);
    }

    let head = previous_head.unwrap_or_default();
    summary.last_line = head.line;
    summary.last_index = head.index;
    summary.last_hash = head.hash;
    summary.cluster = head.cluster;
    globals.show(&summary, describe_summary);
    Ok(())
}

/// Describes a verified audit log. A gap is a line with which the node itself reports missing
/// records.
fn describe_summary(summary: &AuditSummary) -> String {
    let AuditSummary { first_line, last_line, last_index, last_hash, cluster, .. } = summary;

    // Lines are numbered from 1 across all rotated files, and 0 means that the files are empty.
    let missing_lines = match first_line {
        0 | 1 => String::new(),
        _ => format!("lines before {first_line} are not in these files; "),
    };
    let gaps = match summary.gaps {
        0 => "no gaps are recorded".to_owned(),
        1 => "1 gap is recorded".to_owned(),
        count => format!("{count} gaps are recorded"),
    };
    let other_clusters = match summary.changes_of_cluster {
        0 => String::new(),
        1 => ", preceded by records of another cluster".to_owned(),
        count => {
            format!(", preceded by records of other clusters (the cluster changes {count} times)")
        }
    };

    format!(
        "lines {first_line} to {last_line} are intact; {missing_lines}{gaps}\n\
         last entry {last_index} of cluster {cluster}{other_clusters}, last hash {last_hash}\n"
    )
}
