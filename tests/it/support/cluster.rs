//! A test fixture that runs a cluster of `oarlock serve` processes on free loopback ports.
//!
//! Dropping the cluster kills the nodes and deletes their data. If the test has failed, the end of
//! each node's log is printed first.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use oarlock_jepsen::machine::{self, Machine};

use crate::support::http::{Response, send_request};

/// Timeout for conditions that a test waits for. It is generous enough for slow hosts, and only
/// prevents a failing test from hanging.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Setting for a small disk reserve. Each node writes its reserve at first start, and the default
/// size would dominate the startup time.
pub(crate) const SMALL_RESERVE: &str = "reserve_bytes = 1048576";

pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) api: String,
    machine: Machine,
}

pub(crate) struct Cluster {
    // Declared before `dir`, so that the nodes are killed before their directory is deleted.
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: tempfile::TempDir,
    /// The clock offset between consecutive nodes, in hours.
    hours_apart: u64,
    /// Path of a mount namespace to start the nodes in.
    pub(crate) mount_namespace: Option<String>,
    /// Additional environment variables, by node id.
    pub(crate) variables: Vec<(u64, Vec<(String, String)>)>,
}

/// Polls `condition` until it returns a value. Panics after [`WAIT_TIMEOUT`], with `what` in the
/// message.
pub(crate) fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < until, "timed out waiting until: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    machine::free_ports(count).expect("free ports")
}

impl Cluster {
    /// Starts three nodes and waits until they are ready.
    pub(crate) fn start() -> Self {
        Self::with("")
    }

    /// Starts three nodes with additional settings.
    pub(crate) fn with(settings: &str) -> Self {
        Self::with_clocks_apart(0, settings)
    }

    /// Starts three nodes in separate time namespaces. Needs root unless `hours_apart` is zero.
    pub(crate) fn with_clocks_apart(hours_apart: u64, settings: &str) -> Self {
        let mut cluster = Self::configured(hours_apart, settings);
        cluster.start_all();
        cluster
    }

    /// Starts all configured nodes and waits until they are ready.
    pub(crate) fn start_all(&mut self) {
        let ids = 1..=self.nodes.len() as u64;
        let is_new = ids.clone().all(|id| !self.data(id).exists());
        ids.clone().for_each(|id| self.start_node(id, "", is_new));
        ids.for_each(|id| self.wait_ready(id));
    }

    /// Configures three nodes without starting them.
    pub(crate) fn configured(hours_apart: u64, settings: &str) -> Self {
        Self::of(3, hours_apart, settings)
    }

    /// Configures `count` nodes without starting them.
    pub(crate) fn of(count: usize, hours_apart: u64, settings: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = free_ports(2 * count);
        let members: Vec<String> = (0..count)
            .map(|n| {
                let (peer, api) = (ports[2 * n + 1], ports[2 * n]);
                format!("{{ id = {}, peer_address = \"127.0.0.1:{peer}\", api_address = \"127.0.0.1:{api}\" }}", n + 1)
            })
            .collect();
        let reserve = if settings.contains("reserve_bytes") { "" } else { SMALL_RESERVE };
        let mut nodes = Vec::new();
        for n in 0..count {
            let (id, api, peer) = (n as u64 + 1, ports[2 * n], ports[2 * n + 1]);
            let data = dir.path().join(format!("node{id}"));
            let text = format!(
                "node_id = {id}\ndata_dir = \"{}\"\napi_address = \"127.0.0.1:{api}\"\n\
                 peer_address = \"127.0.0.1:{peer}\"\nmembers = [{}]\n{reserve}\n{settings}\n",
                data.display(),
                members.join(", ")
            );
            let machine = Machine::new(dir.path(), &format!("node{id}"));
            fs::write(machine.config(), text).expect("a config");
            nodes.push(Node { id, api: format!("127.0.0.1:{api}"), machine });
        }
        Self { dir, nodes, hours_apart, mount_namespace: None, variables: Vec::new() }
    }

    pub(crate) fn api(&self, id: u64) -> &str {
        &self.nodes[id as usize - 1].api
    }

    fn machine(&mut self, id: u64) -> &mut Machine {
        &mut self.nodes[id as usize - 1].machine
    }

    pub(crate) fn config(&self, id: u64) -> PathBuf {
        self.nodes[id as usize - 1].machine.config()
    }

    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node{id}"))
    }

    /// Starts a node that is not running. Does not wait until it is ready.
    pub(crate) fn restart(&mut self, id: u64) {
        self.restart_with(id, "");
    }

    /// Starts a node with a join token. An empty string means no token.
    pub(crate) fn restart_with(&mut self, id: u64, token: &str) {
        self.start_node(id, token, false);
    }

    /// With `is_new`, passes `--new-cluster`, so that the initial members do not wait for signs of
    /// an older cluster.
    fn start_node(&mut self, id: u64, token: &str, is_new: bool) {
        let mut program = self.program(id);
        program.envs((!token.is_empty()).then_some(("OARLOCK_JOIN_TOKEN", token)));
        let variables = self.variables.iter().filter(|(of, _)| *of == id);
        program.envs(variables.flat_map(|(_, all)| all.clone()));
        let new = if is_new {
            ["--exit-with-stdin", "--new-cluster"].as_slice()
        } else {
            &["--exit-with-stdin"]
        };
        self.machine(id).start(program, new).expect("the node starts");
    }

    /// Configures an additional host with an empty disk, the given `node_id`, and the member list
    /// of node 1. Returns the host's number, which the other methods take as `id`.
    pub(crate) fn add_host(&mut self, node_id: u64) -> u64 {
        let id = self.nodes.len() as u64 + 1;
        let ports = free_ports(2);
        let text = fs::read_to_string(self.config(1)).expect("a config");
        let members = text.lines().find(|line| line.starts_with("members")).expect("members");
        let text = format!(
            "node_id = {node_id}\ndata_dir = \"{}\"\napi_address = \"127.0.0.1:{}\"\n\
             peer_address = \"127.0.0.1:{}\"\n{members}\n{SMALL_RESERVE}\n",
            self.data(id).display(),
            ports[0],
            ports[1]
        );
        let machine = Machine::new(self.dir.path(), &format!("node{id}"));
        fs::write(machine.config(), text).expect("a config");
        self.nodes.push(Node { id, api: format!("127.0.0.1:{}", ports[0]), machine });
        id
    }

    fn program(&self, id: u64) -> Command {
        let binary = env!("CARGO_BIN_EXE_oarlock");
        if let Some(namespace) = &self.mount_namespace {
            let mut command = Command::new("nsenter");
            command.arg(format!("--mount={namespace}")).args(["--", binary]);
            return command;
        }
        if self.hours_apart == 0 {
            return Command::new(binary);
        }
        let ahead_s = (self.hours_apart * 3600 * (id - 1)).to_string();
        let mut command = Command::new("unshare");
        // The node runs as a child of `unshare`, and is killed when `unshare` exits.
        command.args(["--time", "--monotonic", &ahead_s, "--boottime", &ahead_s]);
        command.args(["--fork", "--kill-child", "--", binary]);
        command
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
        eventually(&format!("node {id} is ready; its log:\n{}", self.log(id)), || {
            (self.get(id, "/readyz").ok()?.status == 200).then_some(())
        });
    }

    /// Sends a signal, such as `-9` or `-STOP`, to the node process. With a time namespace, that is
    /// the child of `unshare`, not the process that the fixture started.
    pub(crate) fn signal(&self, id: u64, signal: &str) {
        let process = self.nodes[id as usize - 1].machine.process().expect("it runs");
        let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
        let node = children.expect("its children").trim().to_owned();
        let node = if node.is_empty() { process } else { node.parse().expect("one process") };
        machine::signal(node, signal).expect("it runs");
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill(&mut self, id: u64) {
        self.machine(id).kill().expect("it can be killed");
    }

    /// Waits until a node exits on its own, and returns its exit code, or -1 if a signal killed it.
    pub(crate) fn wait_exit(&mut self, id: u64) -> i32 {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.machine(id).exit() {
                self.kill(id);
                return status.code().unwrap_or(-1);
            }
            assert!(Instant::now() < until, "node {id} still runs:\n{}", self.log(id));
            std::thread::sleep(Duration::from_millis(20));
        }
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
