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

fn unreadable(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("cannot read {}: {error}", path.display()))
}

/// Opens the given files and their rotated predecessors. All are opened up front, because a running
/// node may rename or delete them.
fn chain_of(named: &[PathBuf]) -> Result<Vec<(PathBuf, File)>, CliError> {
    // A glob such as `audit.log*` also matches the node's rotation directory and `.last` file.
    let is_beside = |path: &PathBuf| {
        named.iter().any(|it| [folder_of(it), it.with_added_extension("last")].contains(path))
    };
    let mut files = Vec::new();
    for path in named.iter().filter(|path| !is_beside(path)) {
        files.push((path.clone(), File::open(path).map_err(|error| unreadable(path, &error))?));
    }
    let identity = |file: &File| file.metadata().ok().map(|it| (it.dev(), it.ino()));
    let opened: Vec<_> = files.iter().filter_map(|(_, file)| identity(file)).collect();
    let count = files.len();
    for path in named.iter().filter(|path| !is_beside(path)) {
        for (_, path) in rotated(path).map_err(|error| unreadable(&folder_of(path), &error))? {
            match File::open(&path) {
                Ok(file) if identity(&file).is_some_and(|it| opened.contains(&it)) => {}
                Ok(file) => files.push((path, file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(&path, &error)),
            }
        }
    }
    // Both the node and logrotate may have rotated files, so sort them by line number.
    if files.len() > count {
        files.sort_by_cached_key(|(_, file)| first_line(file).unwrap_or(u64::MAX));
    }
    Ok(files)
}

/// Returns the line number of a file's first record. A pipe cannot be rewound, so it is not read
/// and sorts first.
fn first_line(mut file: &File) -> Option<u64> {
    if file.rewind().is_err() {
        return Some(0);
    }
    let mut start = Vec::new();
    let read = BufReader::new(io::Read::take(file, 64)).read_until(b',', &mut start);
    file.rewind().and(read).ok()?;
    let text = String::from_utf8(start).ok()?;
    text.strip_prefix("{\"line\":")?.strip_suffix(',')?.parse().ok()
}

pub(crate) fn run(globals: &GlobalArgs, args: &AuditCommand) -> Result<(), CliError> {
    let AuditCommand::Verify(Verify { files }) = args;
    let mut before: Option<Head> = None;
    let mut shown = AuditSummary::default();
    for (path, file) in chain_of(files)? {
        let name = path.display();
        let file = BufReader::new(file);
        let verified = chain::verify(file, before.as_ref()).map_err(|error| match error {
            VerifyError::Unreadable(error) => unreadable(&path, &error),
            VerifyError::Broken(ChainBreak { line_in_file: line, why }) => CliError::rejected(
                format!("{name}: the first invalid record is on line {line}: {why}"),
            ),
        })?;
        // Empty files have no first line.
        if shown.first_line == 0 {
            shown.first_line = verified.first_line;
        }
        shown.gaps += verified.gaps;
        shown.changes_of_cluster += verified.changes_of_cluster;
        before = Some(verified.head);
    }
    let head = before.unwrap_or_default();
    shown.last_line = head.line;
    shown.last_index = head.index;
    shown.last_hash = head.hash;
    shown.cluster = head.cluster;
    globals.show(&shown, |it| {
        let gaps = match it.gaps {
            0 => "no gaps are recorded".to_owned(),
            1 => "1 gap is recorded".to_owned(),
            many => format!("{many} gaps are recorded"),
        };
        let clusters = match it.changes_of_cluster {
            0 => String::new(),
            1 => ", preceded by records of another cluster".to_owned(),
            many => format!(
                ", preceded by records of other clusters (the cluster changes {many} times)"
            ),
        };
        let before = match it.first_line {
            0 | 1 => String::new(),
            first => format!("lines before {first} are not in these files; "),
        };
        format!(
            "lines {} to {} are intact; {before}{gaps}\n\
             last entry {} of cluster {}{clusters}, last hash {}\n",
            it.first_line, it.last_line, it.last_index, it.cluster, it.last_hash
        )
    });
    Ok(())
}
