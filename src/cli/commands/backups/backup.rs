//! `oarlock backup`: writes a consistent copy of a running cluster's state to a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use oarlock_client::Client;
use oarlock_client::backup::Backup as Download;
use oarlock_node::Summary;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::backups::backup_dir::{PARTIAL_SUFFIX, next_file, prune};
use crate::cli::commands::backups::restore::StateSummary;
use crate::cli::{CliError, note};

/// Interval between progress reports on a terminal.
const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between progress reports in a log. A typical backup finishes before the first one.
const LOG_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Back up the state of a running cluster to a file
///
/// The backup is consistent, contains everything that was acknowledged before the command started,
/// and is verified by checksum. The cluster keeps serving. Protect the file like a data directory:
/// it contains lease IDs and stored values.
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
    /// COUNT such backups of this cluster. Those of other clusters, as from before a restore, stay
    #[arg(long, value_name = "COUNT", conflicts_with = "replace")]
    keep: Option<NonZeroUsize>,
}

impl BackupArgs {
    /// Returns the path of the file to write. Fails if FILE does not fit the flags.
    fn destination(&self) -> Result<PathBuf, CliError> {
        let path = self.file.display();
        let is_directory = self.file.is_dir();

        // `--keep N` writes a new file into a directory, and keeps the latest N backups there.
        if self.keep.is_some() {
            if !is_directory {
                let message = format!("--keep requires a directory, but {path} is not one");
                return Err(CliError::usage(message));
            }
            return Ok(next_file(&self.file));
        }

        if is_directory {
            let message = format!("{path} is a directory; specify a file, or add --keep 7");
            return Err(CliError::usage(message));
        }
        if self.file.exists() && !self.replace {
            let message = format!("{path} already exists; choose another name, or add --replace");
            return Err(CliError::usage(message));
        }
        Ok(self.file.clone())
    }
}

/// Downloads a backup to a file or to stdout. `confirm` then reports it to the cluster, whose
/// monitoring alerts when backups are missing.
pub(crate) async fn backup(globals: &GlobalArgs, args: BackupArgs) -> Result<(), CliError> {
    let client = globals.client();

    // With `--keep`, FILE always names a directory.
    let is_stdout = args.file.as_os_str() == "-" && args.keep.is_none();
    if is_stdout {
        let mut download = request_backup(&client).await?;
        // Stdout contains the backup, so `with_result` keeps a JSON error from being appended.
        // Unlike a file, it cannot be read back for verification.
        receive(&mut download, &mut io::stdout()).await.map_err(CliError::with_result)?;
        confirm(&client).await;
        return Ok(());
    }

    // The download goes to a second file, so that a failure leaves no truncated backup.
    let file = args.destination()?;
    let mut partial_name = file.as_os_str().to_owned();
    partial_name.push(PARTIAL_SUFFIX);
    let partial_file = PathBuf::from(partial_name);

    let mut download = request_backup(&client).await?;
    let summary = match save(&mut download, &partial_file, &file).await {
        Ok(summary) => summary,
        Err(error) => {
            // If this fails, the next backup removes the file.
            let _ = fs::remove_file(&partial_file);
            return Err(error);
        }
    };
    confirm(&client).await;
    if summary.locks.is_none() {
        note(
            "warning: the cluster runs a newer release, so only the checksums of the backup were \
             verified; upgrade this CLI, which cannot inspect or restore the backup",
        );
    }

    // Older backups are deleted only now that the new one is verified and on disk.
    if let Some(count) = args.keep
        && let Err(error) = prune(&args.file, &file, count)
    {
        return Err(CliError::node(format!(
            "{} was written, but older backups cannot be deleted: {error}",
            file.display()
        )));
    }

    globals.show(&StateSummary::new(&summary), |summary| {
        format!("{}written to {}\n", summary.text(), file.display())
    });
    Ok(())
}

/// Requests a backup, and waits until a node has prepared it. This needs a quorum, because a node
/// cannot otherwise verify that its state is complete.
async fn request_backup(client: &Client) -> Result<Download, CliError> {
    let mut progress = Progress::start();
    // The previous count shows whether the node makes progress in writing its state.
    let mut reported_rows = None;
    let response = client
        .backup_observed(|address: &str, rows_left: u64| {
            progress.report(|| describe_wait(address, rows_left, reported_rows.replace(rows_left)));
        })
        .await;
    let error = match response {
        Ok(download) => return Ok(download),
        Err(error) => error,
    };

    // Neither a starting node nor a rejection, such as a missing permission, suggests a lost quorum.
    let is_starting = error.has_cause(oarlock_client::Cause::Starting);
    let error = CliError::from(error);
    if is_starting || !error.is_no_response() {
        return Err(error);
    }
    Err(error.with_advice(
        "if the quorum is lost permanently, restore a new cluster from the data directory of a \
         surviving node (see `oarlock restore --help`)",
    ))
}

/// Reports a stored backup to the cluster's monitoring. The backup is usable either way, so a
/// failure is only a warning.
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
fn describe_wait(address: &str, rows: u64, previous_rows: Option<u64>) -> String {
    match previous_rows {
        None => format!("waiting for {address}"),
        Some(previous) if previous == rows => {
            format!("waiting for {address}, which is making no progress; see `oarlock status`")
        }
        Some(_) => format!("waiting for {address} to write its state: {rows} rows left"),
    }
}

/// Downloads the backup to `partial_file`, syncs and verifies it, and only then renames it to
/// `file`. The file is readable only by its owner, because it contains lease ids.
async fn save(
    download: &mut Download,
    partial_file: &Path,
    file: &Path,
) -> Result<Summary, CliError> {
    // A crash may have left this file, and reusing it would keep its old mode.
    let _ = fs::remove_file(partial_file);
    let mut output = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(partial_file)
        .map_err(|error| write_error(partial_file, &error))?;

    // The lock stops a concurrent backup from pruning the file. It is best effort, because not
    // every file system supports locks.
    let _ = output.try_lock();

    receive(download, &mut output).await?;
    output.sync_all().map_err(|error| write_error(partial_file, &error))?;

    let summary = oarlock_node::verify_backup(partial_file)?;

    fs::rename(partial_file, file).map_err(|error| write_error(partial_file, &error))?;
    sync_parent_directory(file).map_err(|error| write_error(file, &error))?;
    Ok(summary)
}

/// Makes the name of a new file survive a power loss.
fn sync_parent_directory(file: &Path) -> io::Result<()> {
    // The parent of a bare file name is the empty path, which cannot be opened.
    let directory = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    File::open(directory)?.sync_all()
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::node(format!("cannot write {}: {error}", path.display()))
}

/// Copies the download to `output`, and reports the progress on stderr.
async fn receive(download: &mut Download, output: &mut impl Write) -> Result<(), CliError> {
    let mut progress = Progress::start();
    while let Some(chunk) = download.next().await? {
        output
            .write_all(&chunk)
            .map_err(|error| CliError::node(format!("cannot write the backup: {error}")))?;

        let received_mb = download.done / 1_000_000;
        let total_mb = download.bytes / 1_000_000;
        progress.report(|| format!("{received_mb} of {total_mb} MB from {}", download.address));
    }

    output.flush().map_err(|error| CliError::node(format!("cannot write the backup: {error}")))
}

/// Rate-limits the progress messages that `oarlock backup` prints while it takes a backup.
struct Progress {
    reported_at: Instant,
    interval: Duration,
}

impl Progress {
    fn start() -> Self {
        let is_terminal = io::stderr().is_terminal();
        let interval = if is_terminal { TERMINAL_PROGRESS_INTERVAL } else { LOG_PROGRESS_INTERVAL };
        Self { reported_at: Instant::now(), interval }
    }

    /// Builds and prints the message, unless the previous one is too recent.
    fn report(&mut self, message: impl FnOnce() -> String) {
        if self.reported_at.elapsed() >= self.interval {
            self.reported_at = Instant::now();
            note(&message());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_row_count_is_reported_as_no_progress() {
        assert_eq!(describe_wait("a:1", 7, None), "waiting for a:1");
        assert!(describe_wait("a:1", 7, Some(7)).contains("no progress"));
        assert!(describe_wait("a:1", 5, Some(7)).ends_with("5 rows left"));
    }
}
