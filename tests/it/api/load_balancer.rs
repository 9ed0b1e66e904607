//! Tests single-address clients behind a load balancer, with the shipped `cluster/haproxy.cfg`.

use std::fs;
use std::process::{Child, Command, Stdio};

use crate::protocols::compatibility::{
    ALL_PROTOCOLS, Client, Lockgate, TIMEOUT, Terraform, Tracker,
};
use crate::support::cluster::{Cluster, eventually, free_ports};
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

/// Starts `haproxy` with the shipped configuration, substituting the addresses of this cluster.
fn balance(cluster: &Cluster, port: u16) -> Balancer {
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/haproxy.cfg");
    let mut text = fs::read_to_string(shipped).expect("the config is readable");
    for node in &cluster.nodes {
        let documented = format!("10.0.0.{}:7400", node.id);
        assert!(text.contains(&documented), "{documented} is in the file");
        text = text.replace(&documented, &node.api);
    }
    text = text.replace("bind :7400", &format!("bind 127.0.0.1:{port}"));
    // Omit the Redis section, because this cluster has no Redis listener.
    let end = text.find("# Clients of Redis.").expect("a second part");
    let config = cluster.dir.path().join("haproxy.cfg");
    fs::write(&config, &text[..end]).expect("the file is written");
    let mut haproxy = Command::new("haproxy");
    haproxy.arg("-f").arg(&config).stdin(Stdio::null()).stderr(Stdio::null());
    Balancer(haproxy.stdout(Stdio::null()).spawn().expect("the command starts"))
}

#[test]
#[ignore = "needs haproxy"]
fn clients_behind_load_balancer_keep_locks_when_node_dies() {
    require(&[HAPROXY]);
    let mut cluster = Cluster::with(ALL_PROTOCOLS);
    let port = free_ports(1)[0];
    let _balancer = balance(&cluster, port);
    let address = format!("127.0.0.1:{port}");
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
