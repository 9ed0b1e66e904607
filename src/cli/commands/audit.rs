//! `oarlock audit verify`: whether the lines of audit files are as they were written.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use oarlock_observe::audit::chain::{self, Broken, Head, VerifyError};
use serde::Serialize;

use crate::cli::Failure;
use crate::cli::cluster::target::Target;

/// What is done with audit files.
#[derive(Debug, Subcommand)]
pub(crate) enum OfAudit {
    Verify(Verify),
}

/// Verify that no line was changed, removed or inserted, and name the first broken one
///
/// Name the files of a rotated audit oldest first; they are verified as one chain. Keep the hash that is printed in
/// another place: it later shows whether the whole chain was replaced.
///
/// Example: oarlock audit verify /var/log/oarlock/audit.log.1 /var/log/oarlock/audit.log
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Audit files, oldest first
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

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

pub(crate) fn run(target: &Target, of: &OfAudit) -> Result<(), Failure> {
    let OfAudit::Verify(Verify { files }) = of;
    let mut before: Option<Head> = None;
    let mut shown = AuditSummary::default();
    for path in files {
        let name = path.display();
        let unreadable = |error| Failure::usage(format!("read {name}: {error}"));
        let file = BufReader::new(File::open(path).map_err(unreadable)?);
        let verified = chain::verify(file, before.as_ref()).map_err(|error| match error {
            VerifyError::Unreadable(error) => unreadable(error),
            VerifyError::Broken(Broken { line_in_file: line, why }) => {
                Failure::refused(format!("{name}: line {line} is the first that is broken: {why}"))
            }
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
    target.show(&shown, |it| {
        let gaps = match it.gaps {
            0 => "none says that lines are missing".to_owned(),
            1 => "one says that lines are missing before it".to_owned(),
            many => format!("{many} say that lines are missing before them"),
        };
        let clusters = match it.changes_of_cluster {
            0 => String::new(),
            1 => ", after those of another cluster".to_owned(),
            many => format!(", after those of others: the cluster changes {many} times"),
        };
        let before = match it.first_line {
            0 | 1 => String::new(),
            first => format!("those before {first} are in none of these files; "),
        };
        format!(
            "lines {} to {} are as they were written; {before}{gaps}\nlast entry {} of cluster {}{clusters}, \
             last hash {}\n",
            it.first_line, it.last_line, it.last_index, it.cluster, it.last_hash
        )
    });
    Ok(())
}
