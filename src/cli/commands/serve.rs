//! `oarlock serve`: one node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use oarlock_node::FirstStart;
use oarlock_node::config::{Config, LogFormat};
use oarlock_service::traces::{Settings, Traces};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::cli::flags::checks::meant;
use crate::cli::output::stderr;
use crate::cli::{Failure, stop_signal};

/// Run one node of a cluster
///
/// Every setting can also come from a variable: `OARLOCK_NODE_ID=2` overrides `node_id` of the file.
///
/// Example: oarlock serve --config /etc/oarlock/oarlock.toml
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Read the settings from this TOML file; cluster/sample.toml lists them all [default: their defaults]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Keep the data here, whatever `data_dir` of the file says
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Join a running cluster with the token that `oarlock members add` printed. Only the first start needs
    /// it. Prefer the variable: all users of a machine see arguments [env: `OARLOCK_JOIN_TOKEN`]
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// Form a new cluster without the locks of an older one, although its members still call this node.
    /// Fencing tokens begin at 1 again. For one start of the first member with the lowest id
    #[arg(long, conflicts_with = "join")]
    new_cluster: bool,
    /// Stop when standard input ends; for a parent that holds the other end
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

impl Serve {
    /// The configuration as file, environment and arguments give it.
    pub(crate) fn config(&self) -> Result<Config, Failure> {
        let mut config = Config::load(self.config.as_deref())?;
        if let Some(dir) = &self.data_dir {
            config.data_dir.clone_from(dir);
        } else if let Some(dirs) = std::env::var_os("STATE_DIRECTORY")
            && let Some(dir) = std::env::split_paths(&dirs).next()
        {
            heed_state_directory(&mut config, dir)?;
        }
        Ok(config)
    }
}

/// systemd names the directory that a unit has for its state. It is the default of `data_dir` there. Refuses another
/// `data_dir` without data if the data is there: the node would start without its locks.
fn heed_state_directory(config: &mut Config, dir: PathBuf) -> Result<(), Failure> {
    let has_data = |dir: &Path| dir.join("identity").exists();
    if has_data(&config.data_dir) {
        return Ok(());
    }
    if config.data_dir == Config::default().data_dir {
        config.data_dir = dir;
    } else if has_data(&dir) {
        return Err(Failure::usage(format!(
            "data_dir is {}, which has no data, and the data of this node is in {}: correct data_dir, or move the data",
            config.data_dir.display(),
            dir.display()
        )));
    }
    Ok(())
}

/// Keeps this process off huge pages, which would take half as much memory again where the system gives them to every
/// program. Only for `serve`: a command that `oarlock run` starts would inherit it. Call it before any other thread
/// runs.
pub(crate) fn avoid_huge_pages() {
    // Older kernels lack this call.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Files that a node needs besides the connections of its clients.
const FILES_OF_NODE: usize = 512;

/// Lets this process open as many files as the system allows. Most shells and containers begin with 1,024, and the log
/// needs a file when clients have taken all.
fn raise_file_limit(config: &mut Config) {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the present limit stays.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let Some(most) = getrlimit(Resource::Nofile).current else { return };
    let spare = usize::try_from(most).unwrap_or(usize::MAX).saturating_sub(FILES_OF_NODE);
    // Clients of Redis have a listener of their own, with as many connections.
    let room = (if config.redis_address.is_empty() { spare } else { spare / 2 }).max(1);
    if config.connections_max > room {
        tracing::warn!(
            connections_max = room,
            "the system lets this node open {most} files, so it takes fewer connections than configured: raise \
             `ulimit -Hn` or LimitNOFILE="
        );
        config.connections_max = room;
    }
}

/// Longest time for a stop. It takes less than ten seconds, unless the disk hangs. systemd and Docker wait for 20.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Ends this process if a stop does not come to its end. The time runs on a thread of its own: closing the log blocks a
/// worker, which may be the only one.
async fn cut_off(stop: CancellationToken) {
    stop.cancelled().await;
    tokio::task::spawn_blocking(exit_when_overdue);
}

fn exit_when_overdue() {
    // Nothing is ever sent.
    let (_sender_guard, never) = std::sync::mpsc::sync_channel::<()>(0);
    let _ = never.recv_timeout(STOP_MAX);
    tracing::error!("this node does not come to its end and is cut off: look at its disk");
    #[expect(
        clippy::disallowed_methods,
        reason = "everything acknowledged is on disk, and the rest may wait for a disk that hangs"
    )]
    std::process::exit(70);
}

/// Runs a node until SIGTERM or SIGINT; a second signal ends it at once.
pub(crate) async fn run(serve: Serve, mut config: Config) -> Result<(), Failure> {
    // From here on the signal only asks for another look at the certificates.
    // The handler stays when its stream is dropped.
    let _ = signal(SignalKind::hangup());
    log_to_stderr(&config)?;
    config.doubts.iter().for_each(|doubt| tracing::warn!("{doubt}"));
    raise_file_limit(&mut config);
    #[cfg(feature = "proof")]
    refuse_unless_testing()?;
    let stop = CancellationToken::new();
    tokio::spawn(cut_off(stop.clone()));
    let signals = stop.clone();
    tokio::spawn(async move {
        stop_signal().await;
        signals.cancel();
        tracing::info!("stopping");
        stop_signal().await;
        #[expect(
            clippy::disallowed_methods,
            reason = "a second signal asks for just this; everything acknowledged is on disk"
        )]
        std::process::exit(130);
    });
    if serve.exit_with_stdin {
        // A thread that is never joined: the read ends with the parent or with this process.
        let parent = stop.clone();
        tokio::spawn(async move {
            let mut byte = [0; 1];
            while matches!(tokio::io::stdin().read(&mut byte).await, Ok(read) if read > 0) {}
            parent.cancel();
        });
    }
    let first_start =
        FirstStart { join_token: join_token(serve.join), new_cluster: serve.new_cluster };
    let traces = Traces::start(&Settings {
        endpoint: &config.traces_endpoint,
        sample_ratio: config.traces_sample_ratio,
        service_name: &config.traces_service_name,
        node_id: oarlock_node::node_id(&config, &first_start)?,
    })
    .map_err(Failure::usage)?;
    let ended = oarlock_node::run(config, first_start, &traces, stop).await;
    traces.finish().await;
    Ok(ended?)
}

/// The token of the argument or the variable; an empty one is none.
fn join_token(argument: Option<String>) -> Option<String> {
    meant(&argument.or_else(|| std::env::var("OARLOCK_JOIN_TOKEN").ok())?)
}

/// A fault injection build serves only where `OARLOCK_PROOF` is set.
#[cfg(feature = "proof")]
fn refuse_unless_testing() -> Result<(), Failure> {
    if std::env::var_os("OARLOCK_PROOF").is_none() {
        return Err(Failure::usage(
            "this is a fault injection build: install one without the feature `proof`, or set \
             OARLOCK_PROOF=1 to test with it",
        ));
    }
    tracing::warn!("THIS IS A FAULT INJECTION BUILD: not for service");
    Ok(())
}

fn log_to_stderr(config: &Config) -> Result<(), Failure> {
    // The libraries log much that only their authors need; naming them in the setting wins. openraft calls each
    // message an error that comes while a node stops, and sled each write to a full disk. What matters of it has
    // a line of ours.
    let level = match config.log_level.as_str() {
        "debug" | "trace" => "warn",
        _ => "off",
    };
    let directives = format!("openraft={level},sled={level},{}", with_packages(&config.log_level));
    let filter = EnvFilter::try_new(directives)
        .map_err(|error| Failure::usage(format!("log_level: {error}")))?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| stderr::Log);
    let set = match config.log_format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    set.map_err(|error| Failure::usage(format!("start logging: {error}")))
}

/// Modules that a filter may name as earlier releases did, and where their lines come from now.
const FORMER_MODULES: [(&str, &str); 11] = [
    ("oarlock::raft::store", "oarlock_storage"),
    ("oarlock::raft", "oarlock_raft"),
    ("oarlock::service", "oarlock_service"),
    ("oarlock::auth", "oarlock_service::auth"),
    ("oarlock::traces", "oarlock_service::traces"),
    ("oarlock::api", "oarlock_protocols"),
    ("oarlock::net", "oarlock_protocols::net"),
    ("oarlock::tls", "oarlock_tls"),
    ("oarlock::observe", "oarlock_observe"),
    ("oarlock::config", "oarlock_node::config"),
    ("oarlock::node", "oarlock_node"),
];

fn with_packages(filter: &str) -> String {
    FORMER_MODULES
        .iter()
        .fold(filter.to_owned(), |filter, (former, now)| filter.replace(former, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_filter_for_an_earlier_release_means_the_same_lines() {
        let now = "error,oarlock_raft=info,oarlock_storage::log=debug,oarlock::cli=warn";
        let former = "error,oarlock::raft=info,oarlock::raft::store::log=debug,oarlock::cli=warn";
        assert_eq!((with_packages(former), with_packages(now)), (now.to_owned(), now.to_owned()));
    }
}
