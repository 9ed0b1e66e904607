//! Tests single-address clients behind a load balancer, with the shipped `cluster/haproxy.cfg`.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::protocols::compatibility::{
    ALL_PROTOCOLS, Client, Lockgate, TIMEOUT, Terraform, Tracker,
};
use crate::support::cluster::{Cluster, eventually, free_address};
use crate::support::http::send_request;
use crate::support::requires::{HAPROXY, require};

/// A `haproxy` process, which is killed on drop.
struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill();
        let _may_have_ended = self.0.wait();
    }
}

/// Starts `haproxy` with the shipped configuration, in which `addresses` replaces the documented
/// ones. Its log goes to `dir/haproxy.log`.
fn balance(dir: &Path, addresses: &[(String, String)], variables: &[(&str, &str)]) -> Balancer {
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/haproxy.cfg");
    let mut text = fs::read_to_string(shipped).expect("the config is readable");
    for (documented, actual) in addresses {
        assert!(text.contains(documented), "{documented} is in the file");
        text = text.replace(documented, actual);
    }
    assert!(!text.contains("10.0.0.") && !text.contains("bind :"), "{text}");
    let config = dir.join("haproxy.cfg");
    fs::write(&config, text).expect("the file is written");

    let log = fs::File::create(dir.join("haproxy.log")).expect("the file is created");
    let mut haproxy = Command::new("haproxy");
    haproxy.env_remove("OARLOCK_CLUSTER").env_remove("OARLOCK_CA").envs(variables.iter().copied());
    haproxy.arg("-f").arg(&config).stdin(Stdio::null()).stderr(log);
    Balancer(haproxy.stdout(Stdio::null()).spawn().expect("the command starts"))
}

/// Returns the replacements for a load balancer that serves the API of these nodes at `address`.
/// Nothing listens at their Redis addresses, but the health check uses the API.
fn addresses(address: &str, nodes: [&str; 3]) -> Vec<(String, String)> {
    let mut addresses = vec![
        ("bind :7400".to_owned(), format!("bind {address}")),
        ("bind :7402".to_owned(), format!("bind {}", free_address())),
    ];
    for (id, api) in (1..).zip(nodes) {
        let (_, port) = api.rsplit_once(':').expect("the address has a port");
        let redis = format!("{} port {port}", free_address());
        addresses.push((format!("10.0.0.{id}:7400"), api.to_owned()));
        addresses.push((format!("10.0.0.{id}:7402 port 7400"), redis));
    }
    addresses
}

#[test]
#[ignore = "needs haproxy"]
fn load_balancer_with_cluster_id_marks_foreign_node_down() {
    require(&[HAPROXY]);
    let (own, foreign) = (Cluster::single(), Cluster::single());
    let cluster_id = own.retry_request("GET", "/v1/cluster", "").text("cluster_id");
    let address = free_address();
    let addresses = addresses(&address, [own.api(1), foreign.api(1), own.api(1)]);
    let _balancer = balance(own.dir.path(), &addresses, &[("OARLOCK_CLUSTER", &cluster_id)]);

    eventually("the foreign node is down for both ports", || {
        let log = fs::read_to_string(own.dir.path().join("haproxy.log")).ok()?;
        let is_down = |port: &str| log.contains(&format!("Server {port}/node2 is DOWN"));
        (is_down("api") && is_down("redis")).then_some(())
    });
    for _ in 0..6 {
        let status = eventually("a node responds", || {
            send_request(&address, "GET", "/v1/cluster", "", TIMEOUT).ok()
        });
        assert_eq!(status.text("cluster_id"), cluster_id);
    }
}

#[test]
#[ignore = "needs haproxy"]
fn load_balancer_with_ca_serves_nodes_that_use_tls() {
    require(&[HAPROXY]);
    let mut cluster = Cluster::of(1, "");
    let dir = cluster.dir.path().to_owned();
    let succeeds = |arguments: &[&str]| {
        let mut oarlock = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        let output = oarlock.args(arguments).current_dir(&dir).env_clear().output();
        output.expect("the command starts").status.success()
    };
    assert!(succeeds(&["pki", "init"]) && succeeds(&["pki", "node", "1"]));
    let [ca, crt, key] = ["ca.crt", "node-1.crt", "node-1.key"]
        .map(|file| dir.join("pki").join(file).display().to_string());
    let tls = format!("tls_cert = {crt:?}\ntls_key = {key:?}\ntls_client_ca = {ca:?}");
    cluster.add_settings(1, &tls);
    cluster.launch_all();

    let address = free_address();
    let mut replacements = addresses(&address, [cluster.api(1); 3]);
    replacements.push(("mode tcp".to_owned(), "mode tcp\n    option log-health-checks".to_owned()));
    let _balancer = balance(&dir, &replacements, &[("OARLOCK_CA", &ca)]);

    // HAProxy uses a node before its first check, so a response alone would prove nothing.
    eventually("the checks of all backends succeed", || {
        let log = fs::read_to_string(dir.join("haproxy.log")).ok()?;
        let is_up = |backend| log.contains(&format!("server {backend}/node1 succeeded"));
        ["api", "redis", "listening"].into_iter().all(is_up).then_some(())
    });
    eventually("a client reaches the node", || {
        succeeds(&["list", "--endpoint", &address, "--ca", &ca]).then_some(())
    });
}

#[test]
#[ignore = "needs haproxy"]
fn clients_behind_load_balancer_keep_locks_when_node_dies() {
    require(&[HAPROXY]);
    let mut cluster = Cluster::with(ALL_PROTOCOLS);
    let address = free_address();
    let addresses = addresses(&address, [1, 2, 3].map(|id| cluster.api(id)));
    let _balancer = balance(cluster.dir.path(), &addresses, &[]);
    let ready = || {
        send_request(&address, "GET", "/readyz", "", TIMEOUT)
            .ok()
            .filter(|response| response.status == 200)
    };
    eventually("the balancer finds a node", ready);
    let systems: [&dyn Client; 3] = [&Lockgate, &Terraform, &Tracker];
    for id in 1..=3 {
        let take = |system: &&dyn Client| {
            eventually("the client acquires its lock", || system.acquire(&address, "me"))
        };
        let held: Vec<String> = systems.iter().map(take).collect();
        cluster.kill(id);
        for (system, held) in systems.iter().zip(&held) {
            // The release must succeed at the first attempt although a node is down, and the lock
            // must still be held.
            assert_eq!(
                system.release(&address, held),
                Some(()),
                "{} without node {id}",
                system.lock()
            );
        }
        cluster.restart(id);
        cluster.wait_ready(id);
    }
}
