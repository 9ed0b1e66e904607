//! Follows "Replace a lost node" in docs/operations/membership.md on a cluster with the files of
//! `oarlock pki`, and then restores a backup on the same hosts.
//!
//! A host is a directory and a loopback address. Shell functions replace `scp`, `ssh` and
//! `systemctl`, and the test starts the nodes itself.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use oarlock_jepsen::machine::{Machine, StartOptions};

use crate::cli::named_holders::{assert_contains, output_expecting};
use crate::support::cluster::{SMALL_FILES, eventually, free_ports};
use crate::support::markdown::shell_blocks;

const BINARY: &str = env!("CARGO_BIN_EXE_oarlock");

const FUNCTIONS: &str = r#"
oarlock() { "$BINARY" "$@"; }
systemctl() { :; }
scp() { local host=${!#}; host=${host#root@}; cp "${@:1:$#-1}" "$HOSTS/${host%:}/"; }
ssh() { (cd "$HOSTS/${1#root@}" && "${@:2}"); }
"#;

/// The number of the operator's machine. The nodes are on the hosts 1 to 3.
const WORKSTATION: usize = 0;

struct Hosts {
    // Declared before `dir`, so that the nodes are killed before their directory is deleted.
    nodes: Vec<Machine>,
    ports: Vec<u16>,
    dir: tempfile::TempDir,
}

impl Hosts {
    /// Installs and starts three nodes, as docs/operations/install.md does.
    fn install() -> Self {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let nodes = (1..=3).map(|host| Machine::new(dir.path(), &format!("host{host}"))).collect();
        let mut hosts = Self { nodes, ports: free_ports(2), dir };
        for host in WORKSTATION..=3 {
            fs::create_dir_all(hosts.home(host).join("etc")).expect("the directory is created");
        }
        hosts.run(
            WORKSTATION,
            "oarlock pki init --cluster-name locks
             for n in 1 2 3; do oarlock pki node $n --host 10.0.0.$n; done
             for n in 1 2 3; do echo connections_max = 777 >> pki/node-$n.toml; done
             for n in 1 2 3; do scp pki/ca.crt pki/ca.crl pki/node-$n.* root@10.0.0.$n:; done",
        );
        for host in 1..=3 {
            hosts.run(
                host,
                "cp node-*.toml etc/oarlock.toml; cp node-* ca.* etc; touch etc/environment",
            );
            hosts.start(host);
        }
        hosts.wait_until_ready();
        let config = hosts.nodes[0].config();
        let init = format!("oarlock tokens init --config '{}' > admin.txt", config.display());
        hosts.run(WORKSTATION, &init);
        hosts
    }

    fn home(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("127.0.0.{host}"))
    }

    /// Replaces the addresses, paths and group of the manual with those of a host.
    fn localize(&self, host: usize, text: &str) -> String {
        let home = self.home(host).display().to_string();
        text.replace("10.0.0.", "127.0.0.")
            .replace(":7400", &format!(":{}", self.ports[0]))
            .replace(":7401", &format!(":{}", self.ports[1]))
            .replace("/etc/oarlock", &format!("{home}/etc"))
            .replace("/var/lib/oarlock", &format!("{home}/data"))
            .replace("/var/log/oarlock", &home)
            .replace(" -g oarlock", "")
    }

    fn try_run(&self, host: usize, script: &str) -> Output {
        let mut shell = Command::new("bash");
        shell.arg("-ec").arg(FUNCTIONS.to_owned() + &self.localize(host, script));
        shell.current_dir(self.home(host)).env("BINARY", BINARY).env("HOSTS", self.dir.path());
        if host == WORKSTATION {
            let endpoints = self.localize(host, "10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400");
            shell.env("OARLOCK_ENDPOINTS", endpoints);
            shell.env("OARLOCK_CA", "pki/ca.crt").env("OARLOCK_TOKEN_FILE", "admin.txt");
        }
        shell.output().expect("the command starts")
    }

    fn run(&self, host: usize, script: &str) -> String {
        output_expecting(0, self.try_run(host, script))
    }

    fn read(&self, host: usize, file: &str) -> String {
        fs::read_to_string(self.home(host).join(file)).expect(file)
    }

    /// Writes the configuration with which the node runs: the installed one, localized.
    fn configure(&self, host: usize) {
        let installed = self.localize(host, &self.read(host, "etc/oarlock.toml"));
        fs::write(self.nodes[host - 1].config(), installed + &SMALL_FILES.join("\n"))
            .expect("the file is written");
    }

    /// Starts a node as its systemd unit does.
    fn start(&mut self, host: usize) {
        self.configure(host);
        let mut program = Command::new(BINARY);
        program.envs(
            self.read(host, "etc/environment").lines().filter_map(|line| line.split_once('=')),
        );
        self.nodes[host - 1].start(program, StartOptions::default()).expect("the node starts");
    }

    fn lose_disk(&mut self, host: usize) {
        self.nodes[host - 1].kill().expect("the process is killed");
        fs::remove_dir_all(self.home(host).join("data")).expect("the directory is removed");
    }

    fn wait_until_ready(&mut self) {
        for host in 1..=3 {
            let config = self.nodes[host - 1].config();
            let ready = format!("oarlock ready --config '{}'", config.display());
            eventually(&format!("host {host} is ready"), || {
                let node = &mut self.nodes[host - 1];
                assert!(node.runs(), "host {host} has exited: {}", node.log_since(0));
                self.try_run(host, &ready).status.success().then_some(())
            });
        }
    }
}

#[test]
#[ignore = "slow: waits for two bootstraps and a join"]
fn documented_replacement_of_disk_works_with_tls_and_permits_later_restore() {
    let blocks = shell_blocks("docs/operations/membership.md", "Replace a lost node");
    let [move_data, prepare, join, replace] = blocks.as_slice() else {
        panic!("the page has other steps than this test: {blocks:?}");
    };
    let mut hosts = Hosts::install();
    hosts.run(WORKSTATION, "oarlock lock survivor --until-unlocked --as anna");
    hosts.nodes[1].kill().expect("the process is killed");
    hosts.run(2, move_data);
    eventually("the others have a leader", || {
        hosts.try_run(WORKSTATION, "oarlock inspect survivor").status.success().then_some(())
    });

    // The function that replaces `scp` takes the target directory as a part of the host.
    let prepared = hosts.run(WORKSTATION, &prepare.replace(":/etc/oarlock/", "/etc:"));
    assert_eq!(hosts.read(3, "etc/ca.crl"), hosts.read(WORKSTATION, "pki/ca.crl"));
    let join_token =
        prepared.split_whitespace().find(|word| word.starts_with("OARLOCK_JOIN_TOKEN="));
    hosts.run(2, &join.replace("OARLOCK_JOIN_TOKEN=…", join_token.expect("a join token")));
    hosts.start(2);
    hosts.wait_until_ready();
    hosts.run(WORKSTATION, &replace.replace("/var/lib/oarlock", "data"));
    assert!(!hosts.home(2).join("etc/node-2.key").exists());
    assert!(!hosts.home(2).join("data.old").exists());

    // The replacement has the added setting, and so do the files for the machines of a restore.
    assert_contains(&hosts.read(2, "etc/oarlock.toml"), "connections_max = 777");
    for id in [1, 3, 4] {
        let master_copy = hosts.read(WORKSTATION, &format!("pki/node-{id}.toml"));
        assert_contains(&master_copy, "connections_max = 777");
    }

    // Host 2 still has its join token, and the other hosts still list node 2.
    hosts.run(WORKSTATION, "oarlock backup locks.backup; scp locks.backup root@10.0.0.1:");
    (1..=3).for_each(|host| hosts.lose_disk(host));
    hosts.configure(1);
    let config = hosts.nodes[0].config();
    hosts.run(1, &format!("oarlock restore locks.backup --config {config:?} --first-restore"));
    (1..=3).for_each(|host| hosts.start(host));
    hosts.wait_until_ready();
    assert_contains(&hosts.run(WORKSTATION, "oarlock inspect survivor"), "anna");
    assert_contains(&hosts.run(WORKSTATION, "oarlock status"), "node 4  127.0.0.2:");
}
