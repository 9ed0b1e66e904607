//! A virtual network on one host, with one network namespace per node, joined by a bridge. Links
//! are cut with iptables rules inside the namespaces, so the host's network is not affected.
//!
//! ```text
//!   hub namespace: bridge 10.77.0.254, this program, its clients
//!      ├── node 1 namespace 10.77.0.1
//!      └── node n namespace 10.77.0.n
//! ```
//!
//! Requires root, `ip` and `iptables`. The outer process creates the network and runs this binary
//! again inside the hub namespace. It removes the network when the inner process exits, even after
//! a failure.

use std::env;
use std::process::{Command, ExitStatus, Stdio};

/// Environment variable that passes the name of the hub namespace to the inner process.
const HUB_VARIABLE: &str = "OARLOCK_JEPSEN_HUB";

/// The port at which each node listens for its peers.
pub(crate) const PEER_PORT: u16 = 7401;

fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("run {program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} {}: {}", arguments.join(" "), why.trim()))
}

fn namespace(hub: &str, node: usize) -> String {
    format!("{hub}n{}", node + 1)
}

fn address(node: usize) -> String {
    format!("10.77.0.{}", node + 1)
}

/// Owns the network namespaces of a run, and deletes them when dropped.
struct NamespaceGuard {
    hub: String,
    nodes: usize,
}

impl NamespaceGuard {
    fn new(nodes: usize) -> Result<Self, String> {
        let namespaces = Self { hub: format!("oj{}", std::process::id()), nodes };
        let hub = namespaces.hub.as_str();
        run("ip", &["netns", "add", hub])?;
        run("ip", &["-n", hub, "link", "set", "lo", "up"])?;
        run("ip", &["-n", hub, "link", "add", "br0", "type", "bridge"])?;
        run("ip", &["-n", hub, "addr", "add", "10.77.0.254/24", "dev", "br0"])?;
        run("ip", &["-n", hub, "link", "set", "br0", "up"])?;
        for node in 0..nodes {
            let (inside, port) = (namespace(hub, node), format!("p{node}"));
            let with_mask = format!("{}/24", address(node));
            run("ip", &["netns", "add", &inside])?;
            run("ip", &["-n", &inside, "link", "set", "lo", "up"])?;
            let pair = ["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns"];
            let inside_name = inside.as_str();
            run("ip", &[&["-n", hub][..], &pair[..], &[inside_name][..]].concat())?;
            run("ip", &["-n", hub, "link", "set", &port, "master", "br0", "up"])?;
            run("ip", &["-n", &inside, "addr", "add", &with_mask, "dev", "eth0"])?;
            run("ip", &["-n", &inside, "link", "set", "eth0", "up"])?;
        }
        Ok(namespaces)
    }
}

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        for node in 0..self.nodes {
            let _may_not_exist = run("ip", &["netns", "del", &namespace(&self.hub, node)]);
        }
        let _may_not_exist = run("ip", &["netns", "del", &self.hub]);
    }
}

/// Creates the network, and runs this binary inside it with the same arguments. Returns `None` if
/// the current process is already the inner one.
pub(crate) fn run_inside(nodes: usize) -> Result<Option<ExitStatus>, String> {
    if env::var_os(HUB_VARIABLE).is_some() {
        return Ok(None);
    }
    let namespaces = NamespaceGuard::new(nodes).map_err(|why| {
        format!("cannot build a network of its own ({why}); it needs root, ip and iptables")
    })?;
    let this = env::current_exe().map_err(|error| error.to_string())?;
    let status = Command::new("ip")
        .args(["netns", "exec", &namespaces.hub])
        .arg(this)
        .args(env::args_os().skip(1))
        .env(HUB_VARIABLE, &namespaces.hub)
        .status()
        .map_err(|error| format!("run inside {}: {error}", namespaces.hub))?;
    Ok(Some(status))
}

/// The inner process's handle to the virtual network, with which it cuts and heals links.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    hub: String,
    nodes: usize,
}

impl Network {
    pub(crate) fn of_this_run(nodes: usize) -> Result<Self, String> {
        let hub = env::var(HUB_VARIABLE).map_err(|_| "not inside a network".to_owned())?;
        Ok(Self { hub, nodes })
    }

    pub(crate) fn address(node: usize) -> String {
        address(node)
    }

    /// The arguments of `ip` that run a program in the node's namespace.
    pub(crate) fn exec(&self, node: usize) -> [String; 3] {
        ["netns".to_owned(), "exec".to_owned(), namespace(&self.hub, node)]
    }

    fn iptables(&self, node: usize, rule: &[&str]) -> Result<String, String> {
        let inside = namespace(&self.hub, node);
        // `-w` waits for the xtables lock if another invocation holds it.
        let fixed = ["netns", "exec", &inside, "iptables", "-w", "5"];
        run("ip", &[&fixed[..], rule].concat())
    }

    /// Drops everything that `from` sends to `to`.
    pub(crate) fn cut(&self, from: usize, to: usize) -> Result<(), String> {
        self.iptables(to, &["-A", "INPUT", "-s", &address(from), "-j", "DROP"]).map(drop)
    }

    /// Drops the packets of the connections that `from` opens, or has opened, to `to`.
    pub(crate) fn block_dials(&self, from: usize, to: usize) -> Result<(), String> {
        let (from, port) = (address(from), PEER_PORT.to_string());
        let rule = ["-A", "INPUT", "-s", &from, "-p", "tcp", "--dport", &port, "-j", "DROP"];
        self.iptables(to, &rule).map(drop)
    }

    /// Drops this many percent of the packets from `from` to `to`.
    pub(crate) fn lose(&self, from: usize, to: usize, percent: u64) -> Result<(), String> {
        let probability = format!("0.{percent:02}");
        let random = ["-m", "statistic", "--mode", "random", "--probability", &probability];
        let from = address(from);
        let rule = [&["-A", "INPUT", "-s", &from][..], &random, &["-j", "DROP"]].concat();
        self.iptables(to, &rule).map(drop)
    }

    /// Number of packets that were dropped so far.
    pub(crate) fn dropped(&self) -> Result<u64, String> {
        let mut dropped = 0;
        for node in 0..self.nodes {
            let listing = self.iptables(node, &["-L", "INPUT", "-v", "-n", "-x"])?;
            let rules = listing.lines().filter(|line| line.contains("DROP"));
            dropped += rules
                .filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok())
                .sum::<u64>();
        }
        Ok(dropped)
    }

    /// Removes all drop rules, and returns the number of packets that they dropped. Zero means that
    /// the faults had no effect.
    pub(crate) fn heal(&self) -> Result<u64, String> {
        let dropped = self.dropped()?;
        (0..self.nodes).try_for_each(|node| self.iptables(node, &["-F", "INPUT"]).map(drop))?;
        Ok(dropped)
    }
}
