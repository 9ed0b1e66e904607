//! `oarlock dev`: starts a local cluster with one command.
//!
//! Each node is a child process that runs `serve`, with its own directory, log file and loopback
//! ports. Its stdin is a pipe from this process. When this process exits for any reason, the pipe
//! closes and the nodes stop.

use std::fmt::Write as _;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use oarlock_node::config::{Config, MemberConfig, Protocol};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::cli::cluster::probe;
use crate::cli::{CliError, print, stop_signal};

/// Time within which all nodes must become ready. Otherwise `dev` fails and prints a node's log.
const READY_DEADLINE: Duration = Duration::from_secs(30);

/// Time that a node gets to exit after SIGTERM before it is killed.
const STOP_DEADLINE: Duration = Duration::from_secs(4);

/// Environment variables that are removed for the children. They would override the generated files
/// and give all nodes the same settings. The container image sets `OARLOCK_DATA_DIR`, for example.
const PER_NODE_VARIABLES: [&str; 8] = [
    "OARLOCK_NODE_ID",
    "OARLOCK_DATA_DIR",
    "OARLOCK_API_ADDRESS",
    "OARLOCK_PEER_ADDRESS",
    "OARLOCK_REDIS_ADDRESS",
    "OARLOCK_ADVERTISE_API_ADDRESS",
    "OARLOCK_ADVERTISE_PEER_ADDRESS",
    "OARLOCK_MEMBERS",
];

/// Start a local cluster for development and testing
///
/// The nodes listen on loopback, without TLS or authentication. Ctrl-C stops them.
///
/// Example: oarlock dev --port-base 7500
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Directory for the data and logs of the nodes [default: a temporary directory, removed on
    /// exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of nodes, 1 to 9
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// HTTP port of node 1. Its peer port is 1 higher and its Redis port 2 higher; each further
    /// node adds 10
    #[arg(long, default_value_t = 7400, value_parser = clap::value_parser!(u16).range(1..=65000))]
    port_base: u16,
}

/// One node of the local cluster that `oarlock dev` starts: a child process that runs
/// `oarlock serve`, with its API address and log file.
struct Node {
    id: u64,
    api_address: String,
    log: PathBuf,
    process: Child,
    /// True once the exit of the process has been reported.
    has_ended: bool,
}

impl Node {
    fn pid(&self) -> u32 {
        self.process.id().unwrap_or_default()
    }

    fn failed(&self, why: &str) -> CliError {
        let id = self.id;
        let log = self.log.display();
        CliError::unreachable(format!(
            "node {id} {why}; last lines of its log ({log}):\n{}",
            tail(&self.log)
        ))
    }
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) async fn run(dev: DevArgs) -> Result<(), CliError> {
    let own = || std::env::temp_dir().join(format!("oarlock-dev-{}", std::process::id()));
    let dir = dev.data_dir.clone().unwrap_or_else(own);
    let _directory_guard = dev.data_dir.is_none().then(|| TempDir::new(&dir)).transpose()?;
    let configs = configs(&dev, &dir);
    check_ports_free(&configs)?;
    std::fs::create_dir_all(&dir)
        .map_err(|e| CliError::usage(format!("{}: {e}", dir.display())))?;
    let mut nodes = start(&dir, &configs)?;
    let stopped = stop_signal();
    tokio::pin!(stopped);
    tokio::select! {
        () = &mut stopped => {}
        ready = wait_ready(&mut nodes) => {
            if let Err(failure) = ready {
                stop(nodes).await;
                return Err(failure);
            }
            print(&welcome_text(&nodes, &dir, dev.port_base));
            watch(&mut nodes, stopped).await;
        }
    }
    print("stopping\n");
    stop(nodes).await;
    Ok(())
}

/// The temporary data directory of an `oarlock dev` cluster. It is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new(path: &Path) -> Result<Self, CliError> {
        std::fs::create_dir(path).map_err(|error| {
            CliError::usage(format!("cannot create {}: {error}", path.display()))
        })?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn configs(dev: &DevArgs, dir: &Path) -> Vec<Config> {
    let address =
        |node: u16, offset: u16| format!("127.0.0.1:{}", dev.port_base + 10 * (node - 1) + offset);
    let member = |node: u16| MemberConfig {
        id: node.into(),
        peer_address: address(node, 1),
        api_address: address(node, 0),
    };
    let members: Vec<_> = (1..=dev.nodes).map(member).collect();
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let config = |node: u16| Config {
        node_id: node.into(),
        data_dir: dir.join(format!("node{node}")),
        api_address: address(node, 0),
        redis_address: address(node, 2),
        surfaces: Protocol::ALL.to_vec(),
        peer_address: address(node, 1),
        members: members.clone(),
        worker_threads: (cores / members.len()).max(1),
        ..Config::default()
    };
    (1..=dev.nodes).map(config).collect()
}

/// Fails with a list of all ports that are in use, before any node is started.
fn check_ports_free(configs: &[Config]) -> Result<(), CliError> {
    let addresses =
        configs.iter().flat_map(|c| [&c.api_address, &c.peer_address, &c.redis_address]);
    let busy: Vec<&str> = addresses
        .filter(|address| {
            matches!(TcpListener::bind(address.as_str()), Err(e) if e.kind() == io::ErrorKind::AddrInUse)
        })
        .map(String::as_str)
        .collect();
    if busy.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "addresses already in use: {}; stop the processes that use them, or choose other ports \
         with --port-base",
        busy.join(", ")
    )))
}

fn start(dir: &Path, configs: &[Config]) -> Result<Vec<Node>, CliError> {
    let program = std::env::current_exe()
        .map_err(|error| CliError::usage(format!("cannot find the oarlock executable: {error}")))?;
    let mut nodes = Vec::new();
    // All members are local, so empty data directories prove that the cluster is new. The nodes can
    // then skip their wait for an existing cluster.
    let is_new = configs.iter().all(|config| !config.data_dir.exists());
    for config in configs {
        let id = config.node_id;
        let path = dir.join(format!("node{id}.toml"));
        let log = dir.join(format!("node{id}.log"));
        let failed = |error: &dyn std::fmt::Display| {
            CliError::usage(format!("cannot start node {id} in {}: {error}", dir.display()))
        };
        let text = toml::to_string(config).map_err(|e| failed(&e))?;
        std::fs::write(&path, text).map_err(|e| failed(&e))?;
        let output = std::fs::File::create(&log).map_err(|e| failed(&e))?;
        let mut command = Command::new(&program);
        for variable in PER_NODE_VARIABLES {
            command.env_remove(variable);
        }
        let process = command
            .args(["serve", "--exit-with-stdin", "--config"])
            .arg(&path)
            .args(is_new.then_some("--new-cluster"))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(output)
            // Ctrl-C must reach only this process, which then stops the nodes itself.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| failed(&e))?;
        let api_address = config.api_address.clone();
        nodes.push(Node { id, api_address, log, process, has_ended: false });
    }
    Ok(nodes)
}

/// Waits until all nodes are ready. Fails as soon as one exits, because bootstrap needs all
/// members.
async fn wait_ready(nodes: &mut [Node]) -> Result<(), CliError> {
    let deadline = Instant::now() + READY_DEADLINE;
    for at in 0..nodes.len() {
        while !is_ready(&nodes[at].api_address).await {
            for node in nodes.iter_mut() {
                if let Ok(Some(status)) = node.process.try_wait() {
                    return Err(node.failed(&format!("exited ({status})")));
                }
            }
            if Instant::now() > deadline {
                let why = format!("is not ready after {} s", READY_DEADLINE.as_secs());
                return Err(nodes[at].failed(&why));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

async fn is_ready(address: &str) -> bool {
    timeout(Duration::from_secs(2), probe::is_ready(address, false)).await.unwrap_or(false)
}

fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}

/// Returns the command that runs this binary from any directory: `oarlock` if `PATH` resolves to
/// it, and otherwise its shell-quoted path.
fn own_command() -> String {
    const NAME: &str = "oarlock";
    let Ok(program) = std::env::current_exe() else { return NAME.to_owned() };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join(NAME))
        .find(|file| file.is_file())
        .and_then(|file| file.canonicalize().ok());
    if found == program.canonicalize().ok() {
        return NAME.to_owned();
    }
    let program = program.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if program.chars().all(is_plain) {
        return program;
    }
    format!("'{}'", program.replace('\'', r"'\''"))
}

fn welcome_text(nodes: &[Node], dir: &Path, port_base: u16) -> String {
    let mut text =
        format!("A cluster of {} is ready. Data and logs: {}\n\n", nodes.len(), dir.display());
    for node in nodes {
        let _ =
            writeln!(text, "  node {}   http://{}   pid {}", node.id, node.api_address, node.pid());
    }
    let endpoints: Vec<&str> = nodes.iter().map(|node| node.api_address.as_str()).collect();
    let export = if port_base == 7400 && nodes.len() == 3 {
        String::new()
    } else {
        format!("  export OARLOCK_ENDPOINTS={}\n", endpoints.join(","))
    };
    let oarlock = own_command();
    // As PID 1 of a container, the child process ids would refer to unrelated processes on the
    // host.
    let kill = if std::process::id() == 1 {
        String::new()
    } else {
        let pid = nodes[0].pid();
        format!(
            "  kill -9 {pid}    # kill one node; the others keep serving\n  {oarlock} inspect \
             deploy/prod\n"
        )
    };
    let _ = write!(
        text,
        "\nEach address serves the web UI. Try these commands in another terminal:\n\n\
         {export}\
         \x20 {oarlock} acquire deploy/prod --ttl 1m\n\
         \x20 {oarlock} inspect deploy/prod\n\
         \x20 curl -s http://127.0.0.1:{port_base}/v1/locks/deploy/prod\n\
         \x20 {oarlock} force-release deploy/prod --all --reason trying --lock-delay 0s\n\
         \x20 {oarlock} status\n\
         \x20 redis-cli -p {} set job 1 nx ex 60    # Redis clients work unchanged\n\
         {kill}\n\
         Ctrl-C stops all nodes.\n",
        port_base + 2
    );
    text
}

/// Reports nodes that exit, until `stopped` completes. They are not restarted.
async fn watch(nodes: &mut [Node], stopped: impl Future<Output = ()>) {
    let mut stopped = std::pin::pin!(stopped);
    loop {
        for node in nodes.iter_mut().filter(|node| !node.has_ended) {
            if let Ok(Some(status)) = node.process.try_wait() {
                node.has_ended = true;
                let id = node.id;
                print(&format!("node {id} exited ({status}) and will not be restarted\n"));
            }
        }
        tokio::select! {
            () = &mut stopped => return,
            () = sleep(Duration::from_millis(200)) => {}
        }
    }
}

/// Sends SIGTERM to all nodes, and SIGKILL to those that do not exit in time.
async fn stop(nodes: Vec<Node>) {
    let ends = nodes.into_iter().map(async |Node { mut process, .. }| {
        if let Some(pid) = process.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // The process may have ended already.
            let _ = kill_process(pid, Signal::TERM);
        }
        if timeout(STOP_DEADLINE, process.wait()).await.is_err() {
            // The process may have ended already.
            let _ = process.kill().await;
        }
    });
    join_all(ends).await;
}
