//! A test fixture that runs a cluster of `oarlock serve` processes on free loopback ports. It adds
//! assertions and conveniences to the launcher in `oarlock_jepsen`.
//!
//! Dropping the cluster kills the nodes and deletes their data. If the test has failed, the end of
//! each node's log is printed first.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use oarlock_jepsen::config::{Member, NodeConfig};
use oarlock_jepsen::machine::{self, Machine, StartOptions};
use oarlock_jepsen::poll::Poller;
use oarlock_jepsen::ports;

use crate::support::http::{Response, send_request};
use crate::support::signals::with_default_signals;

/// Timeout for conditions that a test waits for. It is generous enough for slow hosts, and only
/// prevents a failing test from hanging.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Settings that every node gets unless a test overrides them. At its first start, a node writes
/// its disk reserve and two log segments, which by default have 96 MiB together.
pub(crate) const SMALL_FILES: [&str; 2] = [SMALL_RESERVE, "log_segment_bytes = 1048576"];
pub(crate) const SMALL_RESERVE: &str = "reserve_bytes = 1048576";

/// Settings for a test that expects no failover. With the default timeouts, a busy host causes
/// elections, during which requests fail.
pub(crate) const STABLE_LEADER: &str =
    "election_timeout_min_ms = 5000\nelection_timeout_max_ms = 6000";

pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) api: String,
    machine: Machine,
}

pub(crate) struct Cluster {
    // Declared before `dir`, so that the nodes are killed before their directory is deleted.
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: tempfile::TempDir,
    initial_members: Vec<Member>,
    /// The clock offset between consecutive nodes, in hours. Needs root unless it is zero.
    pub(crate) hours_apart: u64,
    /// Path of a mount namespace to start the nodes in.
    pub(crate) mount_namespace: Option<String>,
    /// Additional environment variables, by node id.
    pub(crate) variables: Vec<(u64, Vec<(String, String)>)>,
}

/// Polls `condition` until it returns a value. Panics after [`WAIT_TIMEOUT`], with `what` in the
/// message.
pub(crate) fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let poller = Poller::new(WAIT_TIMEOUT);
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(poller.pause_thread(), "timed out waiting until: {what}");
    }
}

/// Runs a scenario that must get through its steps within a time that it chooses, such as a TTL.
///
/// A short time keeps the test fast, but a busy host can miss it. If `scenario` returns an error,
/// it therefore runs again with four times as much time. Panics after the third error.
pub(crate) fn with_growing_time(
    shortest: Duration,
    mut scenario: impl FnMut(Duration) -> Result<(), String>,
) {
    let mut errors = Vec::new();
    for factor in [1, 4, 16] {
        match scenario(shortest * factor) {
            Ok(()) => return,
            Err(error) => errors.push(error),
        }
    }
    panic!("the scenario failed with up to {:?}: {errors:#?}", shortest * 16);
}

/// Returns `count` consecutive free ports.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    ports::free_ports(count).expect("the ports are free")
}

/// Returns a loopback address on which nothing listens.
pub(crate) fn free_address() -> String {
    ports::free_addresses(1).expect("a free port").remove(0)
}

/// Adds those of [`SMALL_FILES`] that `settings` does not override.
fn with_small_files(settings: &str) -> String {
    let mut lines = vec![settings];
    for line in SMALL_FILES {
        let (name, _) = line.split_once(' ').expect("the setting has a value");
        if !settings.contains(name) {
            lines.push(line);
        }
    }
    lines.join("\n")
}

impl Cluster {
    /// Starts three nodes and waits until they are ready.
    pub(crate) fn start() -> Self {
        Self::with("")
    }

    /// Starts three nodes with additional settings.
    pub(crate) fn with(settings: &str) -> Self {
        let mut cluster = Self::configured(settings);
        cluster.start_all();
        cluster
    }

    /// Starts one node and waits until it is ready.
    pub(crate) fn single() -> Self {
        Self::single_with("")
    }

    /// Starts one node with additional settings.
    pub(crate) fn single_with(settings: &str) -> Self {
        let mut cluster = Self::of(1, settings);
        cluster.start_all();
        cluster
    }

    /// Configures three nodes without starting them.
    pub(crate) fn configured(settings: &str) -> Self {
        Self::of(3, settings)
    }

    /// Configures `count` nodes without starting them.
    pub(crate) fn of(count: u64, settings: &str) -> Self {
        let member = |id| Member { id, peer_address: free_address(), api_address: free_address() };
        let mut cluster = Self {
            nodes: Vec::new(),
            dir: tempfile::tempdir().expect("a temp directory is created"),
            initial_members: (1..=count).map(member).collect(),
            hours_apart: 0,
            mount_namespace: None,
            variables: Vec::new(),
        };
        for member in cluster.initial_members.clone() {
            cluster.configure_host(member, settings);
        }
        cluster
    }

    /// Configures an additional host with an empty disk, the given `node_id`, and the list of the
    /// initial members. Returns the host's number, which the other methods take as `id`.
    pub(crate) fn add_host(&mut self, node_id: u64) -> u64 {
        let node =
            Member { id: node_id, peer_address: free_address(), api_address: free_address() };
        self.configure_host(node, "")
    }

    fn configure_host(&mut self, node: Member, settings: &str) -> u64 {
        let id = self.nodes.len() as u64 + 1;
        let config = NodeConfig {
            node_id: node.id,
            data_dir: &self.data(id),
            api_address: &node.api_address,
            peer_address: &node.peer_address,
            members: &self.initial_members,
            settings: &with_small_files(settings),
        };
        let machine = Machine::new(self.dir.path(), &format!("node{id}"));
        machine.configure(&config).expect("write the configuration");
        self.nodes.push(Node { id, api: node.api_address, machine });
        id
    }

    /// Appends lines to the configuration file of one node.
    pub(crate) fn add_settings(&self, id: u64, settings: &str) {
        let file = fs::File::options().append(true).open(self.config(id));
        writeln!(file.expect("the config opens"), "{settings}").expect("the write succeeds");
    }

    /// Enables the Redis protocol in the configuration of one node, and returns its address.
    pub(crate) fn enable_redis(&self, id: u64) -> String {
        let address = free_address();
        self.add_settings(id, &format!("redis_address = \"{address}\""));
        address
    }

    /// Starts all configured nodes and waits until they are ready.
    pub(crate) fn start_all(&mut self) {
        self.launch_all();
        for node in &self.nodes {
            self.wait_ready(node.id);
        }
    }

    /// Starts all configured nodes. Does not wait until they are ready.
    pub(crate) fn launch_all(&mut self) {
        let is_empty = |id| fs::read_dir(self.data(id)).into_iter().flatten().next().is_none();
        let ids = 1..=self.nodes.len() as u64;
        let is_new_cluster = ids.clone().all(is_empty);
        for id in ids {
            self.start_node(id, StartOptions { is_new_cluster, ..StartOptions::default() });
        }
    }

    /// Starts a node that is not running. Does not wait until it is ready.
    pub(crate) fn restart(&mut self, id: u64) {
        self.start_node(id, StartOptions::default());
    }

    /// Like [`Self::restart`], with a join token.
    pub(crate) fn restart_with(&mut self, id: u64, token: &str) {
        self.start_node(id, StartOptions { join_token: Some(token), ..StartOptions::default() });
    }

    fn start_node(&mut self, id: u64, options: StartOptions<'_>) {
        let mut program = self.program(id);
        let variables = self.variables.iter().filter(|(of, _)| *of == id);
        program.envs(variables.flat_map(|(_, all)| all.clone()));
        self.machine(id).start(program, options).expect("the node starts");
    }

    fn program(&self, id: u64) -> Command {
        let binary = env!("CARGO_BIN_EXE_oarlock");
        if let Some(namespace) = &self.mount_namespace {
            let mut command = Command::new("nsenter");
            command.arg(format!("--mount={namespace}")).args(["--", binary]);
            return command;
        }
        if self.hours_apart == 0 {
            return with_default_signals(binary);
        }
        let ahead_s = (self.hours_apart * 3600 * (id - 1)).to_string();
        let mut command = Command::new("unshare");
        // The node runs as a child of `unshare`, and is killed when `unshare` exits.
        command.args(["--time", "--monotonic", &ahead_s, "--boottime", &ahead_s]);
        command.args(["--fork", "--kill-child", "--", binary]);
        command
    }

    pub(crate) fn api(&self, id: u64) -> &str {
        &self.nodes[id as usize - 1].api
    }

    /// Returns the API addresses of all nodes.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.api.clone()).collect()
    }

    pub(crate) fn machine(&mut self, id: u64) -> &mut Machine {
        &mut self.nodes[id as usize - 1].machine
    }

    pub(crate) fn config(&self, id: u64) -> PathBuf {
        self.nodes[id as usize - 1].machine.config()
    }

    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node{id}"))
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.machine.process()).collect()
    }

    pub(crate) fn is_running(&self, id: u64) -> bool {
        self.nodes[id as usize - 1].machine.process().is_some()
    }

    pub(crate) fn log(&self, id: u64) -> String {
        self.nodes[id as usize - 1].machine.log_since(0)
    }

    /// Prints the last lines of each node's log, to help diagnose a failed test.
    pub(crate) fn show_logs(&self) {
        for id in self.nodes.iter().map(|node| node.id) {
            let log = self.log(id);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- node {id}\n{}", lines[lines.len().saturating_sub(25)..].join("\n"));
        }
    }

    pub(crate) fn wait_ready(&self, id: u64) {
        eventually(&format!("node {id} is ready"), || {
            (self.get(id, "/readyz").ok()?.status == 200).then_some(())
        });
    }

    /// Returns the id of the node process. With a time namespace, that is the child of `unshare`,
    /// not the process that the fixture started.
    fn pid(&self, id: u64) -> u32 {
        let process = self.nodes[id as usize - 1].machine.process().expect("the node runs");
        if self.hours_apart == 0 {
            return process;
        }
        let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
        children.expect("the children are listed").trim().parse().expect("`unshare` has one child")
    }

    /// Sends a signal, such as `-TERM`, to the node process.
    pub(crate) fn signal(&self, id: u64, signal: &str) {
        machine::signal(self.pid(id), signal).expect("the node runs");
    }

    /// Suspends a node, and waits until all its threads have stopped.
    pub(crate) fn pause(&self, id: u64) {
        self.signal(id, "-STOP");
        eventually("the node has stopped", || machine::is_stopped(self.pid(id)).then_some(()));
    }

    pub(crate) fn resume(&self, id: u64) {
        self.signal(id, "-CONT");
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill(&mut self, id: u64) {
        self.machine(id).kill().expect("the process is killed");
    }

    /// Waits until a node exits on its own, and returns its exit code, or -1 if a signal killed it.
    pub(crate) fn wait_exit(&mut self, id: u64) -> i32 {
        let status = eventually(&format!("node {id} exits"), || self.machine(id).exit());
        self.kill(id);
        status.code().unwrap_or(-1)
    }

    pub(crate) fn get(&self, id: u64, path: &str) -> io::Result<Response> {
        send_request(self.api(id), "GET", path, "", Duration::from_secs(20))
    }

    /// Sends a request, retrying at the running nodes in rotation until the status is neither 503
    /// nor 504.
    pub(crate) fn retry_request(&self, method: &str, path: &str, body: &str) -> Response {
        let mut attempt = 0;
        eventually(&format!("{method} {path} {body}"), || {
            attempt += 1;
            let node = &self.nodes[attempt % self.nodes.len()];
            node.machine.process()?;
            let response =
                send_request(&node.api, method, path, body, Duration::from_secs(30)).ok()?;
            (response.status != 503 && response.status != 504).then_some(response)
        })
    }

    pub(crate) fn acquire(&self, name: &str, body: &str) -> Response {
        self.retry_request("POST", &format!("/v1/locks/{name}"), body)
    }

    /// Acquires a free lock with a TTL so short that, on a slow host, the lease can end before the
    /// node responds. In that case it acquires the lock again.
    pub(crate) fn acquire_briefly(&self, name: &str, body: &str) -> Response {
        eventually("the grant arrives within its TTL", || {
            Some(self.acquire(name, body)).filter(|response| response.status != 410)
        })
    }

    /// Waits until a node reports a leader, and returns its id. The node `except` is neither
    /// queried nor accepted as the leader.
    pub(crate) fn leader(&self, except: Option<u64>) -> u64 {
        eventually("a leader is elected", || {
            let runs = |node: &&Node| node.machine.process().is_some() && Some(node.id) != except;
            self.nodes.iter().filter(runs).map(|node| node.id).find_map(|id| {
                let leader =
                    send_request(self.api(id), "GET", "/v1/cluster", "", Duration::from_secs(2))
                        .ok()?;
                leader.body["leader_id"].as_u64().filter(|leader| Some(*leader) != except)
            })
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}
