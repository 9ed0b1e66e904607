//! A test cluster with the means to inject faults. It starts its nodes with the launcher in this
//! package's library.
//!
//! Nodes run either in network namespaces or on free loopback ports. A *machine* is a slot with its
//! own addresses and data directory, identified by an index from zero. It can host different node
//! ids over time as the membership changes. Parameters named `node` are machine indexes.
//!
//! An unexpected crash must not go undetected, so a process that exits on its own fails the run
//! unless a fault has allowed that with [`Cluster::may_exit`]. Dropping the cluster kills all
//! nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use oarlock_client::{Client, Identity, Options};
use oarlock_jepsen::config::{Member, NodeConfig};
use oarlock_jepsen::machine::{self, Machine, StartOptions};
use oarlock_jepsen::poll::Poller;

use crate::addresses::Addresses;
use crate::clocks::Clocks;
use crate::disks::Disks;
use crate::failpoints::Failpoints;
use crate::links::Links;
use crate::network::Network;

/// Maximum time for a node to exit after SIGTERM.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(12);

/// Maximum time for a node to log a fatal error and exit.
const EXIT_DEADLINE: Duration = Duration::from_secs(30);

/// Maximum time for a node to become ready.
const READY_DEADLINE: Duration = Duration::from_mins(1);

/// Maximum number of log bytes to include in an error message.
const LOG_SHOWN: usize = 64 * 1024;

/// Parameters for starting a test [`Cluster`].
pub(crate) struct ClusterConfig {
    /// Path of the `oarlock` binary.
    pub(crate) binary: PathBuf,
    /// Number of members.
    pub(crate) nodes: usize,
    /// Machines with empty disks that may become members.
    pub(crate) spares: usize,
    /// Network namespaces; `None` for loopback.
    pub(crate) network: Option<Network>,
    /// Whether each node gets a small disk. Works only with namespaces.
    pub(crate) small_disks: bool,
    /// Whether peer connections on loopback go through fault-injecting proxies.
    pub(crate) proxies: bool,
    pub(crate) seed: u64,
    /// Extra lines for each node's configuration file.
    pub(crate) settings: &'static str,
}

impl ClusterConfig {
    /// Three members on loopback, without faults.
    pub(crate) fn of(binary: PathBuf) -> Self {
        Self {
            binary,
            nodes: 3,
            spares: 0,
            network: None,
            small_disks: false,
            proxies: false,
            seed: 1,
            settings: "",
        }
    }
}

/// Settings for fault injection runs: frequent snapshots, small log segments, and a disk reserve
/// that fits on a small disk.
pub(crate) const FAULT_SETTINGS: &str =
    "snapshot_log_entries = 50\nlog_segment_bytes = 262144\nreserve_bytes = 8388608\n";

/// One machine of the test cluster, and the node that currently runs on it.
struct Node {
    machine: Machine,
    /// Id of the node on this machine, or zero for a spare. The machine gets a new id each time it
    /// joins.
    id: u64,
    /// The join token, which is needed until the node is a member.
    join_token: Option<String>,
    /// Whether an active fault is expected to make the process exit.
    may_exit: bool,
    /// `None` unless the binary is a fault injection build.
    failpoints: Option<Failpoints>,
}

/// A cluster of real oarlock processes, with the means to inject faults into it.
pub(crate) struct Cluster {
    binary: PathBuf,
    settings: &'static str,
    at: Addresses,
    nodes: Vec<Node>,
    /// The machines that are members.
    members: Vec<usize>,
    /// The member that is being removed.
    leaving: Option<usize>,
    /// The machine that is joining.
    joining: Option<usize>,
    links: Links,
    // Declared before `dir`, so that they are unmounted before it is deleted.
    clocks: Option<Clocks>,
    disks: Option<Disks>,
    dir: tempfile::TempDir,
    /// Unsynced bytes that were lost in all power cuts.
    pub(crate) lost_bytes: u64,
    /// The credentials with which the harness queries the nodes.
    pub(crate) identity: Identity,
}

/// The data directory of a machine. It is a subdirectory of the small disk's mount point, so that
/// faults can rename it.
fn data_dir(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("node{node}")).join("data")
}

/// Whether the binary was built with failpoints (the `proof` feature).
pub(crate) fn injects_faults(binary: &Path) -> Result<bool, String> {
    let output = Command::new(binary).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("run {}: {error}", binary.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).contains("fault injection"))
}

impl Cluster {
    pub(crate) async fn start(config: ClusterConfig) -> Result<Self, String> {
        let failed = |error: &dyn std::fmt::Display| format!("set up the cluster: {error}");
        let dir = tempfile::tempdir().map_err(|error| failed(&error))?;
        let machines = config.nodes + config.spares;
        let mut at = Addresses::new(machines, config.network.as_ref())?;
        let links = match &config.network {
            Some(network) => Links::Namespaces(network.clone()),
            None if config.proxies => {
                let (links, known) = Links::proxies(&at.peers).await?;
                at.known = known;
                links
            }
            None => Links::Bare,
        };
        let clocks = config.network.as_ref();
        let clocks = clocks.map(|_| Clocks::set_apart(dir.path(), machines)).transpose()?;
        let disks = config.small_disks.then(|| Disks::mount(dir.path(), machines)).transpose()?;
        let has_failpoints = injects_faults(&config.binary)?;
        let mut nodes = Vec::new();
        for (node, number) in (0..machines).zip(1..) {
            let data = data_dir(dir.path(), node);
            fs::create_dir_all(&data).map_err(|error| failed(&error))?;
            let failpoints = has_failpoints
                .then(|| Failpoints::new(dir.path(), node, config.seed))
                .transpose()?;
            let id = if node < config.nodes { number } else { 0 };
            let machine = Machine::new(dir.path(), &format!("node{node}"));
            nodes.push(Node { machine, id, join_token: None, may_exit: false, failpoints });
        }
        let (members, leaving, joining) = ((0..config.nodes).collect::<Vec<_>>(), None, None);
        let binary = config.binary;
        let (settings, lost_bytes) = (config.settings, 0);
        #[rustfmt::skip]
        let mut cluster = Self {
            binary, settings, at, nodes, members, leaving, joining, links, clocks, disks, dir,
            lost_bytes, identity: Identity::default(),
        };
        cluster.write_configurations()?;
        cluster.members().into_iter().try_for_each(|node| cluster.launch_if_down(node))?;
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Writes the configuration of every node with the current members, as an operator would.
    fn write_configurations(&self) -> Result<(), String> {
        for node in (0..self.machines()).filter(|node| self.id(*node) != 0) {
            self.configure(&self.nodes[node].machine, node, &self.at, &self.data(node))?;
        }
        Ok(())
    }

    /// Writes the configuration of `node` to `machine`, with these addresses and data directory.
    fn configure(
        &self,
        machine: &Machine,
        node: usize,
        at: &Addresses,
        data_dir: &Path,
    ) -> Result<(), String> {
        let member = |member: &usize| Member {
            id: self.id(*member),
            peer_address: at.known[*member].clone(),
            api_address: at.apis[*member].clone(),
        };
        let members: Vec<Member> = self.members.iter().map(member).collect();

        let settings = [
            format!("advertise_peer_address = \"{}\"", at.known[node]),
            "worker_threads = 1".to_owned(),
            "insecure_bind = true".to_owned(),
            format!("redis_address = \"{}\"", at.redis[node]),
            self.settings.to_owned(),
        ];

        let config = NodeConfig {
            node_id: self.id(node),
            data_dir,
            api_address: &at.apis[node],
            peer_address: &at.peers[node],
            members: &members,
            settings: &settings.join("\n"),
        };
        machine.configure(&config).map_err(|error| format!("configure node {node}: {error}"))
    }

    /// Number of machines, members or not. Machines are numbered from zero.
    pub(crate) fn machines(&self) -> usize {
        self.nodes.len()
    }

    /// The members that faults may target. A member that is being removed is excluded.
    pub(crate) fn members(&self) -> Vec<usize> {
        self.members.iter().copied().filter(|node| Some(*node) != self.leaving).collect()
    }

    /// The machines that exchange peer traffic: all members, and a joining node if there is one.
    pub(crate) fn connected(&self) -> Vec<usize> {
        self.members.iter().copied().chain(self.joining).collect()
    }

    /// The machine of a node that joins.
    pub(crate) fn joining(&self) -> Option<usize> {
        self.joining
    }

    /// Id of the node on a machine; zero for none.
    pub(crate) fn id(&self, node: usize) -> u64 {
        self.nodes[node].id
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.at.apis.clone()
    }

    /// Switches all nodes to this binary, effective at their next start.
    pub(crate) fn replace_program(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// The Redis protocol address of each machine.
    pub(crate) fn redis(&self) -> Vec<String> {
        self.at.redis.clone()
    }

    /// Starts a node with this id and join token on a spare machine, and returns the machine's
    /// index.
    pub(crate) fn add_machine(&mut self, id: u64, join_token: String) -> Result<usize, String> {
        let spare = (0..self.machines()).find(|node| !self.members.contains(node));
        let joining = spare.ok_or("there is no machine to spare")?;
        self.nodes[joining].id = id;
        self.nodes[joining].join_token = Some(join_token);
        self.joining = Some(joining);
        self.write_configurations()?;
        self.launch_if_down(joining)?;
        Ok(joining)
    }

    /// Marks a member as leaving, which allows its process to exit once it has been removed.
    pub(crate) fn begin_removal(&mut self, leaving: usize) {
        self.leaving = Some(leaving);
        self.may_exit(leaving, true);
    }

    /// Updates the harness after a membership change. The joining node becomes a member, and the
    /// machine of the removed node is wiped and becomes a spare.
    pub(crate) fn finish_membership_change(&mut self) -> Result<(), String> {
        if let Some(joined) = self.joining.take() {
            self.members.push(joined);
            self.nodes[joined].join_token = None;
        }
        if let Some(left) = self.leaving.take() {
            self.members.retain(|node| *node != left);
            let gone = &mut self.nodes[left];
            (gone.id, gone.may_exit) = (0, false);
            gone.machine.kill().map_err(|error| format!("end node {left}: {error}"))?;
            let data = self.data(left);
            fs::remove_dir_all(&data)
                .and_then(|()| fs::create_dir(&data))
                .map_err(|error| format!("empty {}: {error}", data.display()))?;
        }
        self.write_configurations()
    }

    /// The connections between the nodes, which can be cut.
    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn disks(&self) -> Option<&Disks> {
        self.disks.as_ref()
    }

    /// The failpoints of a node. Fails unless the binary is a fault injection build.
    pub(crate) fn failpoints(&mut self, node: usize) -> Result<&mut Failpoints, String> {
        let failpoints = self.nodes[node].failpoints.as_mut();
        failpoints.ok_or_else(|| "only a build with the feature `proof` takes orders".to_owned())
    }

    /// The failpoint evidence that a node reports under this name, or zero if there is none.
    pub(crate) fn reported(&self, node: usize, name: &str) -> i64 {
        self.nodes[node].failpoints.as_ref().map_or(0, |failpoints| failpoints.evidence(name))
    }

    pub(crate) fn data(&self, node: usize) -> PathBuf {
        data_dir(self.dir.path(), node)
    }

    /// Whether the process runs.
    pub(crate) fn runs(&mut self, node: usize) -> bool {
        self.nodes[node].machine.runs()
    }

    /// Whether an active fault is expected to make the node exit.
    pub(crate) fn is_exit_allowed(&self, node: usize) -> bool {
        self.nodes[node].may_exit
    }

    /// Sets whether the node may exit on its own without failing the run.
    pub(crate) fn may_exit(&mut self, node: usize, may_exit: bool) {
        self.nodes[node].may_exit = may_exit;
    }

    /// Fails if any node has panicked or was terminated by a signal since the cluster started. A
    /// fault can allow a node to exit with an error, but never to crash.
    pub(crate) fn check_no_crash(&mut self) -> Result<(), String> {
        for node in 0..self.machines() {
            if let Some(crash) = self.nodes[node].machine.crash() {
                return Err(format!("node {node} crashed: {crash}"));
            }
        }
        Ok(())
    }

    /// Starts a node if another fault has killed it. A node that exited on its own is not
    /// restarted, so that the caller can inspect its exit code.
    pub(crate) fn launch_if_killed(&mut self, node: usize) -> Result<(), String> {
        if self.has_process(node) { Ok(()) } else { self.launch_if_down(node) }
    }

    pub(crate) fn launch_if_down(&mut self, node: usize) -> Result<(), String> {
        if self.runs(node) {
            return Ok(());
        }
        if self.has_process(node) && !self.nodes[node].may_exit {
            return Err(format!("node {node} ended by itself:\n{}", self.log_since(node, 0)));
        }
        let mut command = self.program(node);
        if let Some(failpoints) = &self.nodes[node].failpoints {
            failpoints.clear_evidence();
            command.env("OARLOCK_FAULTS", failpoints.path());
        }
        let Node { machine, join_token, .. } = &mut self.nodes[node];
        let options = StartOptions { join_token: join_token.as_deref(), ..StartOptions::default() };
        machine.start(command, options).map_err(|error| format!("start node {node}: {error}"))?;
        self.links.set_process(node, machine.process());
        Ok(())
    }

    /// Builds the command that runs the binary in the node's network and time namespaces.
    fn program(&self, node: usize) -> Command {
        match &self.links {
            // Each wrapper execs the next program, so the child's process id is that of the node.
            Links::Namespaces(network) => {
                let mut command = Command::new("ip");
                let clock = self.clocks.as_ref().map(|clocks| clocks.exec(node));
                command.args(network.exec(node)).args(clock.into_iter().flatten());
                command.arg(&self.binary);
                command
            }
            Links::Proxies(_) | Links::Bare => Command::new(&self.binary),
        }
    }

    /// Starts a clone of a node from a copy of its data directory. The clone has the same
    /// configuration but new addresses, as an operator would set it up.
    pub(crate) fn launch_copy(&self, node: usize, data: &Path) -> Result<Machine, String> {
        let mut copy = Machine::new(self.dir.path(), "copy");
        self.configure(&copy, node, &self.at.moved(node)?, data)?;
        copy.start(self.program(node), StartOptions::default())
            .map_err(|error| format!("start a copy of node {node}: {error}"))?;
        self.links.set_clone(node, copy.process());
        Ok(copy)
    }

    /// Whether the node was started and not killed since. It may have exited on its own.
    fn has_process(&self, node: usize) -> bool {
        self.nodes[node].machine.was_started()
    }

    /// Sends SIGKILL and waits until the process is gone, so that the fault has certainly taken
    /// effect. Does nothing if the node was already killed. Fails if the node had exited
    /// unexpectedly.
    pub(crate) fn kill(&mut self, node: usize) -> Result<(), String> {
        let ended = self.has_process(node) && !self.runs(node);
        if ended && !self.nodes[node].may_exit {
            return Err(format!("node {node} ended by itself:\n{}", self.log_since(node, 0)));
        }
        self.nodes[node].machine.kill().map_err(|error| format!("kill node {node}: {error}"))
    }

    /// Sends SIGTERM and waits for the process to exit. Fails unless it exits successfully and in
    /// time.
    pub(crate) async fn terminate(&mut self, node: usize) -> Result<(), String> {
        if !self.has_process(node) {
            return Ok(());
        }
        self.signal(node, "TERM")?;
        let ended = self.exit_within(node, SHUTDOWN_DEADLINE).await;
        let killed = self.nodes[node].machine.kill();
        killed.map_err(|error| format!("kill node {node}: {error}"))?;
        match ended {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("node {node} ended badly on SIGTERM: {status}")),
            None => Err(format!("node {node} did not end within {SHUTDOWN_DEADLINE:?} of SIGTERM")),
        }
    }

    /// Waits for the process to exit on its own, and returns its exit code.
    pub(crate) async fn wait_for_exit(&mut self, node: usize) -> Result<i32, String> {
        match self.exit_within(node, EXIT_DEADLINE).await {
            Some(status) => Ok(status.code().unwrap_or(-1)),
            None if self.has_process(node) => {
                let log = self.log_since(node, 0);
                Err(format!("node {node} should have ended and runs on:\n{log}"))
            }
            None => Err(format!("node {node} was not started")),
        }
    }

    async fn exit_within(&mut self, node: usize, time_limit: Duration) -> Option<ExitStatus> {
        let poller = Poller::new(time_limit);
        while self.runs(node) && poller.pause().await {}
        self.nodes[node].machine.exit()
    }

    /// Length of the node's log in bytes.
    pub(crate) fn log_length(&self, node: usize) -> usize {
        self.nodes[node].machine.log_length()
    }

    /// Returns the node's log from byte offset `length`, limited to the last `LOG_SHOWN` bytes.
    pub(crate) fn log_since(&self, node: usize, length: usize) -> String {
        let machine = &self.nodes[node].machine;
        machine.log_since(length.max(machine.log_length().saturating_sub(LOG_SHOWN)))
    }

    /// Sends a signal. Does nothing if the node is down.
    pub(crate) fn signal(&self, node: usize, signal: &str) -> Result<(), String> {
        let Some(process) = self.nodes[node].machine.process() else { return Ok(()) };
        machine::signal(process, signal)
            .map_err(|error| format!("send SIG{signal} to node {node}: {error}"))
    }

    /// Whether the node is suspended by SIGSTOP. Also true if it is not running at all.
    pub(crate) fn is_stopped(&self, node: usize) -> bool {
        self.nodes[node].machine.process().is_none_or(machine::is_stopped)
    }

    pub(crate) fn client(&self, node: usize) -> Client {
        let (endpoints, identity) = (vec![self.at.apis[node].clone()], self.identity.clone());
        Client::new(Options { endpoints, deadline: Duration::from_secs(2), identity })
    }

    pub(crate) async fn wait_ready(&mut self) -> Result<(), String> {
        for node in self.members() {
            let client = self.client(node);
            let poller = Poller::new(READY_DEADLINE);
            while !client.cluster().await.is_ok_and(|cluster| cluster.ready) {
                if self.nodes[node].machine.exit().is_some() || !poller.pause().await {
                    let log = self.log_since(node, 0);
                    return Err(format!("node {node} does not come back:\n{log}"));
                }
            }
        }
        Ok(())
    }

    /// The leader's machine, according to the first node that reports a leader.
    pub(crate) async fn leader_if_known(&self) -> Option<usize> {
        for node in self.connected() {
            if let Ok(cluster) = self.client(node).cluster().await
                && let Some(id) = cluster.leader_id
            {
                return self.nodes.iter().position(|node| node.id == id);
            }
        }
        None
    }
}
