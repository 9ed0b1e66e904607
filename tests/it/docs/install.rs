//! Runs the installation steps of docs/operations/install.md verbatim, on simulated hosts. Each
//! host has separate network, mount and PID namespaces.
//!
//! ```text
//! workstation 10.0.0.254 ─ bridge ─ nodes 10.0.0.1 to 10.0.0.3, and 10.0.0.9 with Prometheus
//! ```
//!
//! The scripts in `tests/it/docs/install/instead` replace apt-get, scp, ssh and systemctl, and
//! print each command that they replace. `tests/deploy/systemd/run` runs the same steps on hosts with the real
//! tools. The module `backups` continues with the procedures of docs/operations/backup.md.

mod backups;

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::support::cluster::eventually;
use crate::support::requires::{CURL, MACHINES, PROMTOOL, RSYNC, require};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const WORKSTATION: &str = "10.0.0.254";
const NODES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const MONITOR: &str = "10.0.0.9";

/// A simulated host: a process in dedicated namespaces, which are destroyed when it exits.
struct Machine {
    address: &'static str,
    directory: PathBuf,
    holder: Child,
    /// The id of the process inside the namespaces, for `nsenter --target`.
    pid: String,
}

impl Machine {
    fn new(address: &'static str, directory: PathBuf) -> Self {
        fs::create_dir_all(directory.join("over")).expect("the directory is created");
        let mut holder = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--"])
            .arg(Path::new(ROOT).join("tests/it/docs/install/machine.sh"))
            .args([directory.as_os_str(), env!("CARGO_BIN_EXE_oarlock").as_ref()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare starts");
        let mut line = String::new();
        let out = holder.stdout.take().expect("stdout is piped");
        BufReader::new(out).read_line(&mut line).expect("a line arrives");
        assert_eq!(line, "ready\n", "{address}");
        let outer = holder.id();
        let inner = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children"));
        let pid = inner.expect("the process has a child").trim().to_owned();
        fs::write(directory.join("pid"), &pid).expect("the file is written");
        Self { address, directory, holder, pid }
    }

    /// Runs `ip` in the network namespace of this host.
    fn ip(&self, arguments: &str) {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid, "--net", "--", "ip"]).args(arguments.split(' '));
        assert!(
            command.status().expect("the command starts").success(),
            "{}: ip {arguments}",
            self.address
        );
    }

    /// Runs shell commands in the directory of this host. Returns standard output, or all output if
    /// they fail.
    fn run(&self, commands: &str) -> Result<String, String> {
        let programs = Path::new(ROOT).join("tests/it/docs/install").display().to_string();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut shell = Command::new("nsenter");
        shell.args(["--target", &self.pid, "--net", "--mount"]);
        if self.address != WORKSTATION {
            // The workstation stays in the outer PID namespace, because the fake ssh and scp must
            // reach the other hosts.
            shell.arg("--pid");
        }
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("OARLOCK_") {
                shell.env_remove(name);
            }
        }
        let output = shell
            .args([
                "--",
                "bash",
                "-euxc",
                &format!("cd '{}'\n{commands}", self.directory.display()),
            ])
            .env("PATH", format!("{programs}/instead:/usr/bin:{path}"))
            .env("MACHINES", self.directory.parent().expect("the folder of all machines"))
            // A fault injection build serves only if this variable is set.
            .env("OARLOCK_PROOF", "1")
            .stdin(Stdio::null())
            .output()
            .expect("the command starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, printed) = (text(&output.stdout), text(&output.stderr));
        if output.status.success() { Ok(out) } else { Err(format!("{out}{printed}")) }
    }

    fn wait_until_ready(&self) {
        let ready = "oarlock ready --config /etc/oarlock/oarlock.toml";
        eventually(&format!("{} is ready", self.address), || self.run(ready).ok());
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _may_have_ended = self.holder.kill();
        let _may_have_ended = self.holder.wait();
    }
}

/// Creates the workstation and the other hosts, and connects them with a bridge. The workstation is
/// the first element. It has the binary and the directory `cluster`, as in a checkout.
fn machines(directory: &Path, others: &[&'static str]) -> Vec<Machine> {
    let addresses = [WORKSTATION].into_iter().chain(others.iter().copied());
    let machines: Vec<_> = addresses.map(|host| Machine::new(host, directory.join(host))).collect();
    let workstation = &machines[0];
    workstation.ip("link add br0 type bridge");
    workstation.ip(&format!("addr add {WORKSTATION}/24 dev br0"));
    workstation.ip("link set br0 up");
    for (number, machine) in machines.iter().enumerate().skip(1) {
        workstation
            .ip(&format!("link add p{number} type veth peer name eth0 netns {}", machine.pid));
        workstation.ip(&format!("link set p{number} master br0 up"));
        machine.ip(&format!("addr add {}/24 dev eth0", machine.address));
        machine.ip("link set eth0 up");
    }
    workstation
        .run(&format!("ln -s {ROOT}/cluster .; cp {ROOT}/tests/it/docs/install/oarlock /usr/bin/"))
        .expect("the binary is linked");
    machines
}

/// Returns the command blocks of a section of a page in docs/operations, each with the addresses of
/// the hosts that run it.
fn blocks(page: &str, heading: &str) -> Vec<(Vec<String>, String)> {
    let program = Path::new(ROOT).join("tests/it/docs/install/blocks");
    let output = Command::new(program).args([page, heading]).output();
    let output = output.expect("the command starts");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).expect("the text is UTF-8");
    let blocks = text.split_terminator('\x0c').map(|block| {
        let (at, commands) = block.split_once('\n').expect("a line with addresses");
        (at.split(' ').map(str::to_owned).collect(), commands.to_owned())
    });
    blocks.collect()
}

/// Returns the commands of a section whose blocks all run on `address`, as one script.
fn script(page: &str, heading: &str, address: &str) -> String {
    let blocks = blocks(page, heading);
    assert!(!blocks.is_empty(), "{page} has no commands under {heading}");
    assert!(blocks.iter().all(|(at, _)| *at == [address]), "{blocks:?}");
    blocks.into_iter().map(|(_, commands)| commands).collect()
}

/// Extracts the `export` and `umask` lines, which later blocks in the same shell depend on.
fn shell_settings(commands: &str) -> String {
    let is_kept = |line: &&str| line.starts_with("export ") || line.starts_with("umask ");
    commands.split_inclusive('\n').filter(is_kept).collect()
}

#[test]
#[ignore = "needs root, ip, curl, promtool and rsync"]
fn documented_installation_creates_working_cluster() {
    require(&[MACHINES, CURL, PROMTOOL, RSYNC]);
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let machines = machines(dir.path(), &[NODES[0], NODES[1], NODES[2], MONITOR]);
    let workstation = &machines[0];
    let mut settings = String::new();
    let mut outputs = Vec::new();
    for (at, commands) in blocks("install.md", "Set up the cluster") {
        let is_there = |machine: &&Machine| at.iter().any(|address| address == machine.address);
        for machine in machines.iter().filter(is_there) {
            let before = if at == [WORKSTATION] { settings.as_str() } else { "" };
            let ran = machine.run(&format!("{before}{commands}"));
            outputs.push(ran.unwrap_or_else(|error| {
                panic!("{}: {error}\n{}", machine.address, logs(&machines))
            }));
        }
        if at == [WORKSTATION] {
            settings.push_str(&shell_settings(&commands));
        } else if at == NODES {
            machines.iter().filter(is_there).for_each(Machine::wait_until_ready);
        }
    }
    assert!(outputs.iter().any(|output| output.contains("This runs under a lock.")), "{outputs:?}");
    let monitor = machines.last().expect("the last one");
    monitor
        .run("oarlock restore --inspect /var/backups/oarlock/*.backup")
        .expect("the backup is valid");

    let pipeline =
        |command: &str| workstation.run(&format!("{settings}OARLOCK_TOKEN_FILE=ci.txt {command}"));
    let lease =
        pipeline("oarlock acquire deploy/prod --owner ci --ttl 10m").expect("a lock over TLS");
    assert!(lease.contains("deploy/prod"), "{lease}");
    pipeline("oarlock acquire prod --owner ci --ttl 10m")
        .expect_err("the token has no right to it");
    let metrics = "curl --silent --fail --cacert pki/ca.crt --oauth2-bearer \"$(cat prometheus.txt)\" \
                   https://10.0.0.2:7400/metrics";
    assert!(
        workstation
            .run(metrics)
            .expect("Prometheus may read the files")
            .contains("oarlock_ready 1")
    );
    let again = "oarlock tokens init --config /etc/oarlock/oarlock.toml";
    let rejected = machines[2].run(again).expect_err("there is an administrator");
    assert!(rejected.contains("administrator"), "{rejected}");

    backups::check_procedures(&machines, &settings);
}

#[test]
#[ignore = "needs root and ip"]
fn documented_single_node_grants_locks() {
    require(&[MACHINES]);
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let machines = machines(dir.path(), &NODES[..1]);
    let (workstation, node) = (&machines[0], &machines[1]);
    let steps = blocks("install.md", "Set up a single node");
    let [(_, create_certificate), (_, create_token)] = steps.as_slice() else {
        panic!("the page has other steps than this test: {steps:?}");
    };
    let (_, start_node) = &blocks("install.md", "Set up the cluster")[1];

    workstation.run(create_certificate).expect("the node gets its files");
    node.run(start_node).expect("the node starts");
    node.wait_until_ready();
    workstation
        .run(&format!("{create_token}cd /; oarlock run first -- true"))
        .expect("the lock is granted");
}

fn logs(machines: &[Machine]) -> String {
    let log =
        |machine: &Machine| fs::read_to_string(machine.directory.join("log")).unwrap_or_default();
    let all = machines.iter().map(|machine| format!("--- {}\n{}", machine.address, log(machine)));
    all.collect::<Vec<_>>().concat()
}
