//! `backup`: the state of a running cluster in one file.

use std::fs::{self, File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use oarlock_client::backup::Backup as Copy;
use oarlock_node::{Source, Summary};

use crate::cli::cluster::global_args::Target;
use crate::cli::commands::backup_dir::{PART, next_file, prune};
use crate::cli::commands::restore::StateSummary;
use crate::cli::{Failure, note};

/// How often a long backup says on a terminal how far it is.
const ON_TERMINAL_EVERY: Duration = Duration::from_secs(1);
/// How often a long backup logs how far it is. A usual backup logs nothing.
const IN_LOG_EVERY: Duration = Duration::from_secs(5);

/// Copy the state of a running cluster into a file
///
/// The copy is consistent, holds everything that was acknowledged before the command began, and is verified by
/// checksums once it is written. The cluster goes on working. Keep the file as safe as the data directories: it
/// holds lease ids, and a lease id is the right to release a lock.
///
/// Example: oarlock backup locks.backup
///
/// Example: oarlock backup /var/backups/oarlock --keep 7
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// File to create; `-` writes to standard output, without verification
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    replace: bool,
    /// Take FILE for a folder: write a backup there that has the time in its name, then delete all but the newest
    /// COUNT backups with such names
    #[arg(long, value_name = "COUNT", conflicts_with = "replace")]
    keep: Option<NonZeroUsize>,
}

pub(crate) async fn backup(target: &Target, of: Backup) -> Result<(), Failure> {
    if of.file.as_os_str() == "-" && of.keep.is_none() {
        let mut copy = ask(target).await?;
        // Standard output holds the copy, so no problem in JSON may follow.
        let received = receive(&mut copy, &mut std::io::stdout()).await;
        return received.map_err(Failure::with_result);
    }
    let file = match (of.keep, of.file.is_dir()) {
        (Some(_), true) => next_file(&of.file),
        (None, false) => of.file.clone(),
        (Some(_), false) => {
            let text = format!("--keep needs a folder, and {} is none", of.file.display());
            return Err(Failure::usage(text));
        }
        (None, true) => {
            let text = format!("{} is a folder: name a file, or add --keep 7", of.file.display());
            return Err(Failure::usage(text));
        }
    };
    if file.exists() && !of.replace && of.keep.is_none() {
        let file = file.display();
        return Err(Failure::usage(format!("{file} exists: choose another name, or --replace")));
    }
    let mut name = file.as_os_str().to_owned();
    name.push(PART);
    let part = PathBuf::from(name);
    let mut copy = ask(target).await?;
    let kept = keep(&mut copy, &part, &file).await;
    if kept.is_err() {
        // The next backup tries again to remove it.
        let _ = fs::remove_file(&part);
    }
    let held = kept?;
    if let Some(count) = of.keep {
        prune(&of.file, &file, count).map_err(|error| {
            let file = file.display();
            Failure::node(format!(
                "{file} is written, but older backups cannot be deleted: {error}"
            ))
        })?;
    }
    target.show(&StateSummary::new(&held), |shown| {
        format!("{}{}", shown.text(), format_args!("written to {}\n", file.display()))
    });
    Ok(())
}

/// Asks for a copy, and waits until a node has written it. Without a majority no node knows whether its state is complete.
async fn ask(target: &Target) -> Result<Copy, Failure> {
    let mut progress = Progress::begin();
    let mut reported = None;
    let observe = |address: &str, rows: u64| {
        progress.report(|| waiting(address, rows, reported.replace(rows)));
    };
    target.client().backup_observed(observe).await.map_err(|error| {
        let failure = Failure::from(error);
        if !failure.is_without_answer() {
            return failure;
        }
        let text = format!(
            "{}; if a majority is lost for good, a new cluster can begin with the data directory of a node that is \
             left: see `oarlock restore --help`",
            failure.text
        );
        failure.saying(text)
    })
}

/// What a wait for a node says. A node without a leader reports rows as well, but writes none.
fn waiting(address: &str, rows: u64, rows_before: Option<u64>) -> String {
    match rows_before {
        None => format!("waiting for {address}"),
        Some(before) if before == rows => {
            format!("waiting for {address}, which makes no progress: see `oarlock status`")
        }
        Some(_) => format!("waiting for {address} to write its state: {rows} rows left"),
    }
}

/// The file gets its name once it is durable and verified. Only its owner may read it: it holds lease ids.
async fn keep(copy: &mut Copy, part: &Path, file: &Path) -> Result<Summary, Failure> {
    let cannot = |error| writing(part, &error);
    // A file that exists would keep its mode.
    // A crash may have left this file.
    let _ = fs::remove_file(part);
    let mut out =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(part).map_err(cannot)?;
    // Keeps another backup from deleting it. Not every file system has locks.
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

fn writing(path: &Path, error: &std::io::Error) -> Failure {
    Failure::node(format!("write {}: {error}", path.display()))
}

async fn receive(copy: &mut Copy, out: &mut impl Write) -> Result<(), Failure> {
    let mut progress = Progress::begin();
    while let Some(piece) = copy.next().await? {
        out.write_all(&piece).map_err(|error| Failure::node(format!("write the copy: {error}")))?;
        let done = copy.done / 1_000_000;
        let all = copy.bytes / 1_000_000;
        progress.report(|| format!("{done} of {all} MB from {}", copy.address));
    }
    out.flush().map_err(|error| Failure::node(format!("write the copy: {error}")))
}

/// Says now and then how far a backup is.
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
    fn rows_count_as_progress_only_while_their_number_changes() {
        assert_eq!(waiting("a:1", 7, None), "waiting for a:1");
        assert!(waiting("a:1", 7, Some(7)).contains("no progress"));
        assert!(waiting("a:1", 5, Some(7)).ends_with("5 rows left"));
    }
}
