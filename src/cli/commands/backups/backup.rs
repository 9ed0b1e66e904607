//! `oarlock backup`: writes a consistent copy of a running cluster's state to a file.

use std::fs::{self, File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use oarlock_client::Client;
use oarlock_client::backup::Backup as Copy;
use oarlock_node::{Source, Summary};

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::backups::backup_dir::{PART, next_file, prune};
use crate::cli::commands::backups::restore::StateSummary;
use crate::cli::{CliError, note};

/// Interval between progress reports on a terminal.
const ON_TERMINAL_EVERY: Duration = Duration::from_secs(1);
/// Interval between progress reports in a log. A typical backup finishes before the first one.
const IN_LOG_EVERY: Duration = Duration::from_secs(5);

/// Back up the state of a running cluster to a file
///
/// The backup is consistent, contains everything that was acknowledged before the command started,
/// and is verified by checksum. The cluster keeps serving. Protect the file like a data directory:
/// it contains lease IDs, which allow releasing locks.
///
/// Example: oarlock backup locks.backup
///
/// Example: oarlock backup /var/backups/oarlock --keep 7
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// File to create; `-` writes to standard output, without verification
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    replace: bool,
    /// Treat FILE as a directory: write a timestamped backup into it, and keep only the latest
    /// COUNT such backups
    #[arg(long, value_name = "COUNT", conflicts_with = "replace")]
    keep: Option<NonZeroUsize>,
}

pub(crate) async fn backup(globals: &GlobalArgs, args: BackupArgs) -> Result<(), CliError> {
    let client = globals.client();
    if args.file.as_os_str() == "-" && args.keep.is_none() {
        let mut copy = request_backup(&client).await?;
        // Stdout contains the backup, so no JSON problem may be appended.
        receive(&mut copy, &mut std::io::stdout()).await.map_err(CliError::with_result)?;
        confirm(&client).await;
        return Ok(());
    }
    let file = match (args.keep, args.file.is_dir()) {
        (Some(_), true) => next_file(&args.file),
        (None, false) => args.file.clone(),
        (Some(_), false) => {
            let text =
                format!("--keep requires a directory, but {} is not one", args.file.display());
            return Err(CliError::usage(text));
        }
        (None, true) => {
            let text =
                format!("{} is a directory; specify a file, or add --keep 7", args.file.display());
            return Err(CliError::usage(text));
        }
    };
    if file.exists() && !args.replace && args.keep.is_none() {
        let file = file.display();
        return Err(CliError::usage(format!(
            "{file} already exists; choose another name, or add --replace"
        )));
    }
    let mut name = file.as_os_str().to_owned();
    name.push(PART);
    let part = PathBuf::from(name);
    let mut copy = request_backup(&client).await?;
    let kept = keep(&mut copy, &part, &file).await;
    if kept.is_err() {
        // If this fails, the next backup removes the file.
        let _ = fs::remove_file(&part);
    }
    let held = kept?;
    confirm(&client).await;
    if let Some(count) = args.keep {
        prune(&args.file, &file, count).map_err(|error| {
            let file = file.display();
            CliError::node(format!(
                "{file} was written, but older backups cannot be deleted: {error}"
            ))
        })?;
    }
    globals.show(&StateSummary::new(&held), |shown| {
        format!("{}{}", shown.text(), format_args!("written to {}\n", file.display()))
    });
    Ok(())
}

/// Requests a backup, and waits until a node has prepared it. This needs a quorum, because a node
/// cannot otherwise verify that its state is complete.
async fn request_backup(client: &Client) -> Result<Copy, CliError> {
    let mut progress = Progress::begin();
    let mut reported = None;
    let observe = |address: &str, rows: u64| {
        progress.report(|| waiting(address, rows, reported.replace(rows)));
    };
    client.backup_observed(observe).await.map_err(|error| {
        let failure = CliError::from(error);
        if !failure.is_no_response() {
            return failure;
        }
        let text = format!(
            "{}; if the quorum is lost permanently, restore a new cluster from the data directory \
             of a surviving node (see `oarlock restore --help`)",
            failure.message
        );
        failure.with_message(text)
    })
}

/// Reports a stored backup to the cluster's monitoring. The backup is usable either way, and a node
/// of an older release rejects the request, so a failure is only a warning.
async fn confirm(client: &Client) {
    if let Err(error) = client.confirm_backup().await {
        note(&format!(
            "warning: the backup is complete, but no node has recorded it, so the alert \
             OarlockNoBackup may fire: {error}"
        ));
    }
}

/// Formats the progress of a node. A node without a leader also reports a row count, but the count
/// does not change.
fn waiting(address: &str, rows: u64, rows_before: Option<u64>) -> String {
    match rows_before {
        None => format!("waiting for {address}"),
        Some(before) if before == rows => {
            format!("waiting for {address}, which is making no progress; see `oarlock status`")
        }
        Some(_) => format!("waiting for {address} to write its state: {rows} rows left"),
    }
}

/// Downloads the backup to `part`, syncs and verifies it, and only then renames it to `file`. The
/// file is readable only by its owner, because it contains lease ids.
async fn keep(copy: &mut Copy, part: &Path, file: &Path) -> Result<Summary, CliError> {
    let cannot = |error| writing(part, &error);
    // A crash may have left this file, and reusing it would keep its old mode.
    let _ = fs::remove_file(part);
    let mut out =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(part).map_err(cannot)?;
    // The lock stops a concurrent backup from pruning the file. It is best effort, because not
    // every file system supports locks.
    let _ = out.try_lock();
    receive(copy, &mut out).await?;
    out.sync_all().map_err(cannot)?;
    let held = oarlock_node::inspect(&Source::Backup { file: part, others: &[] }, &|_| {})?;
    fs::rename(part, file).map_err(cannot)?;
    let parent = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(parent.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all());
    dir.map_err(|error| writing(file, &error))?;
    Ok(held)
}

fn writing(path: &Path, error: &std::io::Error) -> CliError {
    CliError::node(format!("cannot write {}: {error}", path.display()))
}

async fn receive(copy: &mut Copy, out: &mut impl Write) -> Result<(), CliError> {
    let mut progress = Progress::begin();
    while let Some(piece) = copy.next().await? {
        out.write_all(&piece)
            .map_err(|error| CliError::node(format!("cannot write the backup: {error}")))?;
        let done = copy.done / 1_000_000;
        let all = copy.bytes / 1_000_000;
        progress.report(|| format!("{done} of {all} MB from {}", copy.address));
    }
    out.flush().map_err(|error| CliError::node(format!("cannot write the backup: {error}")))
}

/// Rate-limits the progress messages that `oarlock backup` prints while it takes a backup.
struct Progress {
    reported_at: Instant,
    every: Duration,
}

impl Progress {
    fn begin() -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        let every = if is_terminal { ON_TERMINAL_EVERY } else { IN_LOG_EVERY };
        Self { reported_at: Instant::now(), every }
    }

    fn report(&mut self, text: impl FnOnce() -> String) {
        if self.reported_at.elapsed() >= self.every {
            self.reported_at = Instant::now();
            note(&text());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_row_count_is_reported_as_no_progress() {
        assert_eq!(waiting("a:1", 7, None), "waiting for a:1");
        assert!(waiting("a:1", 7, Some(7)).contains("no progress"));
        assert!(waiting("a:1", 5, Some(7)).ends_with("5 rows left"));
    }
}
