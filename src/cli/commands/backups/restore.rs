//! `oarlock restore`: initializes a new cluster from a backup, or from the data directory of a
//! surviving node.

use std::cell::Cell;
use std::io::{IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use oarlock_node::config::Config;
use oarlock_node::{Origin, RestoreOptions, RestoreStep, Source, Summary, TokenBound};
use oarlock_service::restore::AccessChoice;
use serde::Serialize;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::backups::restore_access::RestoredAccess;
use crate::cli::output::time_format::span;
use crate::cli::{CliError, note};

/// Interval between progress reports.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Restore a new cluster from a backup or from a surviving node
///
/// Run this once, on the initial member with the lowest ID, before any node of the new cluster
/// starts. All data directories must be empty. Then start the nodes. They form a cluster with a new
/// ID, whose fencing tokens start far above any that the old cluster can have issued. Scheduled
/// freezes are kept. With `auth_required` or --keep-access, so are access tokens and the
/// permissions of client certificates.
///
/// If the quorum is lost permanently, a surviving node has a more recent state than any backup.
/// Stop it, move its data directory away, and pass the new path to --from-node. See "Recover from a
/// lost quorum" in docs/operations/backup.md.
///
/// Example: oarlock restore --from-node /var/lib/oarlock.old --config node3.toml --first-restore
///
/// Example: oarlock restore locks.backup --config node1.toml --token-above 48210
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub(crate) struct RestoreArgs {
    /// Backup file from `oarlock backup`
    #[arg(value_name = "FILE", required_unless_present = "from_node")]
    file: Option<PathBuf>,
    /// Restore from the data directory of a stopped node, or a copy of it, instead of a backup. The
    /// directory is not modified
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "beside"])]
    from_node: Option<PathBuf>,
    /// Backup from another member whose state differs, as reported by `oarlock doctor`. Locks that
    /// are held only in this backup cannot be acquired until their TTL expires. Can be repeated
    #[arg(long, value_name = "FILE", conflicts_with = "inspect")]
    beside: Vec<PathBuf>,
    /// Configuration file of the node, as for `oarlock serve`
    #[arg(long, value_name = "FILE", required_unless_present = "inspect")]
    config: Option<PathBuf>,
    /// Directory to restore into; overrides the `data_dir` setting
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Highest fencing token that any resource has seen, from the old cluster or an earlier
    /// restore. Lets the restore continue if this host's clock is unusable. One of --token-above,
    /// --first-restore and --drill is required
    #[arg(long, value_name = "TOKEN")]
    token_above: Option<u64>,
    /// Confirm that the old cluster is permanently gone, and rely on this host's clock to start
    /// above all its fencing tokens and those of earlier restores. The restore stops if the clock
    /// is evidently wrong. Check the date that it prints: if that is behind, fencing tokens can be
    /// reused
    #[arg(long = "first-restore", conflicts_with = "token_above")]
    first: bool,
    /// Restore as a test, while the old cluster keeps running. Without this flag, nodes of the old
    /// cluster shut down when they find the restored cluster at the address of a member
    #[arg(long, conflicts_with = "inspect")]
    drill: bool,
    /// Keep access tokens and the permissions of client certificates. Credentials that were revoked
    /// after the backup become valid again [default with `auth_required = true`]
    #[arg(long, conflicts_with_all = ["inspect", "drop_access"])]
    keep_access: bool,
    /// Drop all credentials, as after a security breach; every client needs a new one [default
    /// without `auth_required`: the new cluster is open to every client until `oarlock tokens
    /// init`]
    #[arg(long, conflicts_with = "inspect")]
    drop_access: bool,
    /// Verify and summarize the backup or directory, without restoring it
    #[arg(long, conflicts_with_all = ["config", "data_dir", "token_above", "first"])]
    inspect: bool,
}

impl RestoreArgs {
    fn source(&self) -> Source<'_> {
        match (&self.from_node, &self.file) {
            (Some(dir), _) => Source::Node(dir),
            // clap requires either the file or `--from-node`.
            (None, file) => {
                let file = file.as_deref().unwrap_or(Path::new(""));
                Source::Backup { file, others: &self.beside }
            }
        }
    }

    /// Returns the operator's bound on the fencing tokens that were issued after the restored
    /// state.
    fn given(&self) -> Result<TokenBound, CliError> {
        match self.token_above {
            Some(token) => Ok(TokenBound::UpTo(token)),
            None if self.first || self.drill => Ok(TokenBound::FirstRestore),
            None => Err(CliError::usage(
                "confirm that the old cluster is permanently gone: add --first-restore, or --token-above TOKEN with \
                 the highest fencing token that any resource has seen. For a test, add --drill",
            )),
        }
    }

    /// Loads the node's configuration. The data directory must be explicit: the service might use a
    /// different default, start there without the restored state, and reissue old fencing tokens.
    fn node(&self) -> Result<Config, CliError> {
        let mut config = Config::load(self.config.as_deref())?;
        if let Some(dir) = &self.data_dir {
            config.data_dir.clone_from(dir);
        } else if config.data_dir == Config::default().data_dir {
            return Err(CliError::usage(
                "the configuration does not set data_dir; pass the directory that the node's \
                 service uses with --data-dir",
            ));
        }
        Ok(config)
    }
}

/// A summary of the state in a backup or a stopped node.
#[derive(Debug, Serialize)]
pub(crate) struct StateSummary {
    cluster_id: String,
    /// Present if the source is a node's data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<u64>,
    term: u64,
    applied_index: u64,
    /// The time at which the leader wrote the node's latest entry, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    written: Option<String>,
    locks: u64,
    rows: u64,
    /// Present if the source is a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    token_ceiling: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    tokens_go_on_above: Option<u64>,
    /// The date on this host's clock that the restore used. Present after a restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored_at: Option<String>,
    /// Present if that date is unusable, so that the fencing tokens rely on `--token-above`.
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_warning: Option<String>,
    /// The number of locks that stay unavailable because of `--beside`. Present only with that
    /// flag.
    #[serde(skip_serializing_if = "Option::is_none")]
    closed_locks: Option<u64>,
    /// Present after a restore.
    #[serde(flatten)]
    access: Option<RestoredAccess>,
    #[serde(skip)]
    text: String,
}

impl StateSummary {
    pub(crate) fn new(held: &Summary) -> Self {
        let (node_id, written_at, bytes) = match held.origin {
            Origin::Backup { bytes } => (None, None, Some(bytes)),
            Origin::Node { id, written_wall_ms } => {
                (Some(id), written_wall_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)), None)
            }
        };
        Self {
            cluster_id: format!("{:032x}", held.cluster_id),
            node_id,
            term: held.term,
            applied_index: held.applied_index,
            written: written_at.map(|at| humantime::format_rfc3339_millis(at).to_string()),
            locks: held.locks,
            rows: held.rows,
            bytes,
            token_ceiling: held.token_ceiling,
            tokens_go_on_above: None,
            restored_at: None,
            clock_warning: None,
            closed_locks: None,
            access: None,
            text: text(held, written_at),
        }
    }

    pub(crate) fn text(&self) -> String {
        self.text.clone()
    }
}

#[expect(clippy::disallowed_methods, reason = "an age for display")]
fn text(held: &Summary, written_at: Option<SystemTime>) -> String {
    let Summary { cluster_id, term, applied_index, locks, token_ceiling, .. } = held;
    match held.origin {
        Origin::Backup { bytes } => format!(
            "state of cluster {cluster_id:032x} at entry {applied_index}: {locks} locks, {bytes} \
             bytes, fencing tokens up to {token_ceiling}\n"
        ),
        Origin::Node { id, .. } => {
            let age = written_at
                .and_then(|at| SystemTime::now().duration_since(at).ok())
                .map_or_else(String::new, |age| format!(", written {} ago", span(age)));
            format!(
                "state of cluster {cluster_id:032x} on node {id}: {locks} locks, fencing tokens up \
                 to {token_ceiling}\n\
                 last entry: term {term}, entry {applied_index}{age}\n\
                 if other nodes of this cluster survived, compare them: the node with the highest \
                 term, and then the highest entry, has the latest state. Ignore clones that have \
                 run, because their terms are unrelated to this cluster\n"
            )
        }
    }
}

/// Returns a callback that reports progress if stderr is a terminal.
fn progress() -> impl Fn(RestoreStep) {
    let started_at = Instant::now();
    let reported_at = Cell::new(started_at);
    move |step| {
        let mut terminal = std::io::stderr();
        let is_due =
            matches!(step, RestoreStep::Reading) || reported_at.get().elapsed() >= PROGRESS_EVERY;
        if !is_due || !terminal.is_terminal() {
            return;
        }
        reported_at.set(Instant::now());
        let seconds = started_at.elapsed().as_secs();
        let _ = match step {
            RestoreStep::Reading => writeln!(terminal, "reading the state"),
            RestoreStep::Applied { index, last } => {
                writeln!(terminal, "entry {index} of {last} after {seconds} s")
            }
            RestoreStep::Written { rows, of } => {
                writeln!(terminal, "{rows} of {of} rows written after {seconds} s")
            }
        };
    }
}

pub(crate) fn restore(globals: &GlobalArgs, args: &RestoreArgs) -> Result<(), CliError> {
    args.file.as_deref().map_or(Ok(()), super::backup_dir::reject_directory)?;
    if args.inspect {
        let held = oarlock_node::inspect(&args.source(), &progress())?;
        globals.show(&StateSummary::new(&held), StateSummary::text);
        return Ok(());
    }
    let given = args.given()?;
    let config = args.node()?;
    // Scripts for earlier releases expect an open cluster without `auth_required`.
    let keeps = args.keep_access || (config.auth_required && !args.drop_access);
    let choice = if keeps { AccessChoice::Keep } else { AccessChoice::Drop };
    let options = RestoreOptions { given, access: choice, is_drill: args.drill };
    let (prepared, carried) = oarlock_node::restore(&config, &args.source(), options, &progress())?;
    let access = RestoredAccess::new(choice, carried);
    let notes = access.notes(config.auth_required);
    let ceiling = prepared.token_ceiling;
    let date = prepared.date;
    let closed_locks = (!args.beside.is_empty()).then_some(prepared.closed_locks);
    let held = StateSummary::new(&prepared.source);
    let shown = StateSummary {
        closed_locks,
        tokens_go_on_above: Some(ceiling),
        restored_at: Some(date.clone()),
        clock_warning: prepared.clock_warning,
        access: Some(access),
        ..held
    };
    globals.show(&shown, |shown| {
        let path =
            std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
        let dir = path.display();
        let closed = shown.closed_locks.map(|count| {
            format!(
                "{count} locks cannot be acquired until their TTL expires, because they are held \
                 only in a --beside backup\n"
            )
        });
        format!(
            "{}restored into {dir}; fencing tokens continue above {ceiling}\n\
             the date on this host is {date}; if that is wrong, delete {dir}/restore, set the date \
             and restore again\n\
             {}now start node {} and the other members, whose data directories must be empty\n",
            shown.text(),
            closed.unwrap_or_default(),
            config.node_id
        )
    });
    for text in shown.clock_warning.iter().chain(&notes) {
        note(text);
    }
    Ok(())
}
