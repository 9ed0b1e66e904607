//! The node processes, in network namespaces or on free loopback ports. Dropping the cluster kills
//! them. A process that ends without a fault that allows it fails the run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use oarlock_client::{Client, Identity, Options};
use oarlock_jepsen::machine::{self, Machine};

use crate::addresses::Addresses;
use crate::clocks::Clocks;
use crate::disks::Disks;
use crate::failpoints::Orders;
use crate::links::Links;
use crate::network::Network;

/// How long a node may take to end after SIGTERM.
const END_DEADLINE: Duration = Duration::from_secs(12);

/// How long a node that cannot go on may take to log the reason and end.
const REFUSAL_DEADLINE: Duration = Duration::from_secs(30);

/// The most bytes of a log that are shown.
const LOG_SHOWN: usize = 64 * 1024;

/// How to build a cluster.
pub(crate) struct Setup {
    /// The node's program.
    pub(crate) binary: PathBuf,
    /// Whether that is an earlier release, which lacks newer settings.
    pub(crate) is_old: bool,
    /// Number of members.
    pub(crate) nodes: usize,
    /// Machines with empty disks that may become members.
    pub(crate) spares: usize,
    /// Network namespaces; `None` for loopback.
    pub(crate) network: Option<Network>,
    /// Whether each node gets a small disk. Works only with namespaces.
    pub(crate) small_disks: bool,
    /// Whether fault proxies stand between the peers on loopback.
    pub(crate) proxies: bool,
    pub(crate) seed: u64,
    /// Additional lines of each configuration.
    pub(crate) settings: &'static str,
}

impl Setup {
    /// Three members on loopback, without faults.
    pub(crate) fn of(binary: PathBuf) -> Self {
        Self {
            binary,
            is_old: false,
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

/// Settings for faults: small log segments, frequent snapshots, and a reserve that is small beside
/// a small disk.
pub(crate) const FAULTY: &str =
    "snapshot_log_entries = 50\nlog_segment_bytes = 262144\nreserve_bytes = 8388608\n";

struct Node {
    machine: Machine,
    /// Id of the node on this machine: zero if there is none, and a new one each time the machine
    /// joins.
    id: u64,
    /// The invitation to the cluster, needed until the node is a member.
    join_token: Option<String>,
    /// Whether a current fault may end the process.
    may_end: bool,
    /// Commands that inject faults into the process; only for fault injection builds.
    orders: Option<Orders>,
}

pub(crate) struct Cluster {
    binary: PathBuf,
    /// Whether the program is an earlier release.
    is_old: bool,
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
    /// Who looks at the nodes.
    pub(crate) identity: Identity,
}

/// The data directory. It lies one level below the mount point of a small disk, so that it can be
/// moved.
fn data_dir(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("node{node}")).join("data")
}

/// Whether the program is a fault injection build.
pub(crate) fn injects_faults(binary: &Path) -> Result<bool, String> {
    let output = Command::new(binary).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("run {}: {error}", binary.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).contains("fault injection"))
}

impl Cluster {
    pub(crate) async fn start(setup: Setup) -> Result<Self, String> {
        let failed = |error: &dyn std::fmt::Display| format!("set up the cluster: {error}");
        let dir = tempfile::tempdir().map_err(|error| failed(&error))?;
        let machines = setup.nodes + setup.spares;
        let mut at = Addresses::new(machines, setup.network.as_ref())?;
        let links = match &setup.network {
            Some(network) => Links::Namespaces(network.clone()),
            None if setup.proxies => {
                let (links, known) = Links::proxies(&at.peers).await?;
                at.known = known;
                links
            }
            None => Links::Bare,
        };
        let clocks = setup.network.as_ref();
        let clocks = clocks.map(|_| Clocks::set_apart(dir.path(), machines)).transpose()?;
        let disks = setup.small_disks.then(|| Disks::mount(dir.path(), machines)).transpose()?;
        let takes_orders = injects_faults(&setup.binary)?;
        let mut nodes = Vec::new();
        for (node, number) in (0..machines).zip(1..) {
            let data = data_dir(dir.path(), node);
            fs::create_dir_all(&data).map_err(|error| failed(&error))?;
            let orders =
                takes_orders.then(|| Orders::new(dir.path(), node, setup.seed)).transpose()?;
            let id = if node < setup.nodes { number } else { 0 };
            let machine = Machine::new(dir.path(), &format!("node{node}"));
            nodes.push(Node { machine, id, join_token: None, may_end: false, orders });
        }
        let (members, leaving, joining) = ((0..setup.nodes).collect::<Vec<_>>(), None, None);
        let (binary, is_old) = (setup.binary, setup.is_old);
        let (settings, lost_bytes) = (setup.settings, 0);
        #[rustfmt::skip]
        let mut cluster = Self {
            binary, is_old, settings, at, nodes, members, leaving, joining, links, clocks, disks, dir,
            lost_bytes, identity: Identity::default(),
        };
        cluster.write_configurations()?;
        cluster.members().into_iter().try_for_each(|node| cluster.launch_if_down(node))?;
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Writes the configuration of every node with the current members, as an operator would.
    fn write_configurations(&self) -> Result<(), String> {
        (0..self.machines()).filter(|node| self.nodes[*node].id != 0).try_for_each(|node| {
            let path = self.nodes[node].machine.config();
            fs::write(&path, self.configuration(node, &self.at, &self.data(node)))
                .map_err(|error| format!("write {}: {error}", path.display()))
        })
    }

    fn configuration(&self, node: usize, at: &Addresses, data: &Path) -> String {
        let member = |member: &usize| {
            let (id, peer, api) = (self.id(*member), &at.known[*member], &at.apis[*member]);
            format!("{{ id = {id}, peer_address = \"{peer}\", api_address = \"{api}\" }}")
        };
        let members: Vec<String> = self.members.iter().map(member).collect();
        let redis = if self.is_old { "" } else { &at.redis[node] };
        let redis =
            if redis.is_empty() { String::new() } else { format!("redis_address = \"{redis}\"\n") };
        format!(
            "node_id = {}\ndata_dir = \"{}\"\napi_address = \"{}\"\npeer_address = \"{}\"\n\
             {redis}advertise_peer_address = \"{}\"\nworker_threads = 1\ninsecure_bind = true\n\
             members = [{}]\n{}",
            self.id(node),
            data.display(),
            at.apis[node],
            at.peers[node],
            at.known[node],
            members.join(", "),
            self.settings,
        )
    }

    /// Number of machines, members or not. Machines are numbered from zero.
    pub(crate) fn machines(&self) -> usize {
        self.nodes.len()
    }

    /// The members that faults may target: all but the one that is being removed.
    pub(crate) fn members(&self) -> Vec<usize> {
        self.members.iter().copied().filter(|node| Some(*node) != self.leaving).collect()
    }

    /// The machines whose nodes talk to each other: the members and one that joins.
    pub(crate) fn talking(&self) -> Vec<usize> {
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

    /// Has every node run this program from its next start on. An old one does not know all settings.
    pub(crate) fn replace_program(&mut self, binary: &Path, is_old: bool) -> Result<(), String> {
        (self.binary, self.is_old) = (binary.to_owned(), is_old);
        self.write_configurations()
    }

    /// Where the nodes serve clients of Redis.
    pub(crate) fn redis(&self) -> Vec<String> {
        self.at.redis.clone()
    }

    /// Starts a node with this invitation on a spare machine, and returns the machine.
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

    /// Marks a member as leaving: its process ends by itself after the removal.
    pub(crate) fn begin_removal(&mut self, leaving: usize) {
        self.leaving = Some(leaving);
        self.may_end(leaving, true);
    }

    /// Completes a change. The joined node is now a member, and the machine of the removed one is
    /// emptied.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        if let Some(joined) = self.joining.take() {
            self.members.push(joined);
            self.nodes[joined].join_token = None;
        }
        if let Some(left) = self.leaving.take() {
            self.members.retain(|node| *node != left);
            let gone = &mut self.nodes[left];
            (gone.id, gone.may_end) = (0, false);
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

    /// The commands that inject faults into a node.
    pub(crate) fn orders(&mut self, node: usize) -> Result<&mut Orders, String> {
        let orders = self.nodes[node].orders.as_mut();
        orders.ok_or_else(|| "only a build with the feature `proof` takes orders".to_owned())
    }

    /// A value that the node reports under this name; zero if there is none.
    pub(crate) fn said(&self, node: usize, name: &str) -> i64 {
        self.nodes[node].orders.as_ref().map_or(0, |orders| orders.evidence(name))
    }

    pub(crate) fn data(&self, node: usize) -> PathBuf {
        data_dir(self.dir.path(), node)
    }

    /// Whether the process runs.
    pub(crate) fn runs(&mut self, node: usize) -> bool {
        self.nodes[node].machine.runs()
    }

    /// Whether a current fault may end the process of a node.
    pub(crate) fn is_ending(&self, node: usize) -> bool {
        self.nodes[node].may_end
    }

    /// Sets whether the process of a node may end by itself.
    pub(crate) fn may_end(&mut self, node: usize, may_end: bool) {
        self.nodes[node].may_end = may_end;
    }

    /// Launches a node that another fault has killed. Leaves one that ended by itself as it is.
    pub(crate) fn launch_if_killed(&mut self, node: usize) -> Result<(), String> {
        if self.has_process(node) { Ok(()) } else { self.launch_if_down(node) }
    }

    pub(crate) fn launch_if_down(&mut self, node: usize) -> Result<(), String> {
        if self.runs(node) {
            return Ok(());
        }
        if self.has_process(node) && !self.nodes[node].may_end {
            return Err(format!("node {node} ended by itself:\n{}", self.log_since(node, 0)));
        }
        let mut command = self.program(node);
        if let Some(token) = &self.nodes[node].join_token {
            command.env("OARLOCK_JOIN_TOKEN", token);
        }
        if let Some(orders) = &self.nodes[node].orders {
            orders.forget_evidence();
            command.env("OARLOCK_FAULTS", orders.path());
        }
        let arguments: &[&str] = if self.is_old { &[] } else { &["--exit-with-stdin"] };
        let machine = &mut self.nodes[node].machine;
        machine.start(command, arguments).map_err(|error| format!("start node {node}: {error}"))?;
        self.links.lives_in(node, machine.process());
        Ok(())
    }

    /// The program of a node, on its machine.
    fn program(&self, node: usize) -> Command {
        match &self.links {
            // Each program replaces itself with the next, so the process id is the node's.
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

    /// Starts a node on a copy of the data of another one, with the configuration that an operator would give it: its own
    /// addresses stand in the place of those of the other.
    pub(crate) fn launch_copy(&self, node: usize, data: &Path) -> Result<Machine, String> {
        let configuration = self.configuration(node, &self.at.moved(node)?, data);
        let mut copy = Machine::new(self.dir.path(), "copy");
        fs::write(copy.config(), configuration)
            .and_then(|()| copy.start(self.program(node), &["--exit-with-stdin"]))
            .map_err(|error| format!("start a copy of node {node}: {error}"))?;
        Ok(copy)
    }

    /// Whether a process was launched that no fault has killed since.
    fn has_process(&self, node: usize) -> bool {
        self.nodes[node].machine.was_started()
    }

    /// Sends SIGKILL and waits until the process is gone, because a fault that did not happen
    /// proves nothing. Does nothing if another fault killed the process before. Fails if it ended
    /// by itself without a fault that allows it.
    pub(crate) fn kill(&mut self, node: usize) -> Result<(), String> {
        let ended = self.has_process(node) && !self.runs(node);
        if ended && !self.nodes[node].may_end {
            return Err(format!("node {node} ended by itself:\n{}", self.log_since(node, 0)));
        }
        self.nodes[node].machine.kill().map_err(|error| format!("kill node {node}: {error}"))
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub(crate) async fn terminate(&mut self, node: usize) -> Result<(), String> {
        if !self.has_process(node) {
            return Ok(());
        }
        self.signal(node, "TERM")?;
        let ended = self.exit_within(node, END_DEADLINE).await;
        let killed = self.nodes[node].machine.kill();
        killed.map_err(|error| format!("kill node {node}: {error}"))?;
        match ended {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("node {node} ended badly on SIGTERM: {status}")),
            None => Err(format!("node {node} did not end within {END_DEADLINE:?} of SIGTERM")),
        }
    }

    /// Waits until a process has ended by itself, and returns its exit code.
    pub(crate) async fn wait_ended(&mut self, node: usize) -> Result<i32, String> {
        match self.exit_within(node, REFUSAL_DEADLINE).await {
            Some(status) => Ok(status.code().unwrap_or(-1)),
            None if self.has_process(node) => {
                let log = self.log_since(node, 0);
                Err(format!("node {node} should have ended and runs on:\n{log}"))
            }
            None => Err(format!("node {node} was not started")),
        }
    }

    async fn exit_within(&mut self, node: usize, patience: Duration) -> Option<ExitStatus> {
        let until = Instant::now() + patience;
        while self.runs(node) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.nodes[node].machine.exit()
    }

    /// Length of the node's log in bytes.
    pub(crate) fn log_length(&self, node: usize) -> usize {
        self.nodes[node].machine.log_length()
    }

    /// The end of what the node logged after that length.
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

    /// Whether SIGSTOP holds the node. A node that is down or has ended counts as stopped.
    pub(crate) fn is_stopped(&self, node: usize) -> bool {
        let Some(pid) = self.nodes[node].machine.process() else { return true };
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The process state follows the name in parentheses.
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['T', 'Z']))
    }

    pub(crate) fn client(&self, node: usize) -> Client {
        let (endpoints, identity) = (vec![self.at.apis[node].clone()], self.identity.clone());
        Client::new(Options { endpoints, deadline: Duration::from_secs(2), identity })
    }

    pub(crate) async fn wait_ready(&mut self) -> Result<(), String> {
        for node in self.members() {
            let client = self.client(node);
            let mut tries = 0;
            while !client.cluster().await.is_ok_and(|cluster| cluster.ready) {
                tries += 1;
                if tries > 600 || self.nodes[node].machine.exit().is_some() {
                    let log = self.log_since(node, 0);
                    return Err(format!("node {node} does not come back:\n{log}"));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// The machine of the leader, according to the first node that knows one.
    pub(crate) async fn leader_if_known(&self) -> Option<usize> {
        for node in self.talking() {
            if let Ok(cluster) = self.client(node).cluster().await
                && let Some(id) = cluster.leader_id
            {
                return self.nodes.iter().position(|node| node.id == id);
            }
        }
        None
    }
}
