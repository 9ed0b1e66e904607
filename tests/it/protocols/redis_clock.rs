//! Tests that all nodes show Redis clients the same time, as one Redis server does.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use super::redis_client::Client;
use crate::support::cluster::{Cluster, eventually};
use crate::support::requires::{FAKETIME, require};

/// Stores a deadline from `TIME`, and takes over a lock whose deadline has passed, as Symfony does.
const ACQUIRE: &str = "local now = tonumber(redis.call('time')[1]) \
    if tonumber(redis.call('get', KEYS[1]) or 0) > now then return 0 end \
    redis.call('set', KEYS[1], now + 3600) return 1";

/// Starts three nodes, and shifts the wall clock of node 3 by an offset such as `+1d`. Returns the
/// Redis addresses too.
fn cluster_with_wrong_clock(offset: &str) -> (Cluster, [String; 3]) {
    let preload = Command::new("faketime").args(["-m", "now", "printenv", "LD_PRELOAD"]).output();
    let preload = String::from_utf8(preload.expect("a process").stdout).expect("valid UTF-8");
    let variables =
        [("LD_PRELOAD", preload.trim()), ("FAKETIME", offset), ("DONT_FAKE_MONOTONIC", "1")];

    let mut cluster = Cluster::configured("");
    cluster.variables =
        vec![(3, variables.map(|(name, value)| (name.into(), value.into())).into())];
    let addresses = [1, 2, 3].map(|id| cluster.enable_redis(id));
    cluster.start_all();
    (cluster, addresses)
}

#[test]
#[ignore = "needs faketime"]
fn wrong_clock_of_one_node_ends_no_redis_lock() {
    require(&[FAKETIME]);
    let (mut cluster, addresses) = cluster_with_wrong_clock("+1d");
    let acquire = format!("EVAL \"{ACQUIRE}\" 1 job");
    let mut holder = Client::of(&addresses[0]);
    eventually("the lock is held", || holder.reply(&acquire).starts_with(':').then_some(()));

    // The node must not use its own clock even before it has polled the others.
    cluster.kill(3);
    cluster.restart(3);
    cluster.wait_ready(3);
    let mut other = Client::of(&addresses[2]);
    let reply = eventually("the script runs", || {
        Some(other.reply(&acquire)).filter(|reply| !reply.starts_with('-'))
    });
    assert_eq!(reply, ":0\r\n");

    let now_s =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("the time is after 1970").as_secs();
    other.until(&format!("SET other me EXAT {}", now_s + 3_600), "+OK\r\n");
    holder.until("EXISTS other", ":1\r\n");
}

#[test]
#[ignore = "needs faketime"]
fn node_that_starts_between_two_different_clocks_rejects_absolute_times() {
    require(&[FAKETIME]);
    let (mut cluster, addresses) = cluster_with_wrong_clock("-1d");
    cluster.kill(1);
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_ready(2);

    let mut client = Client::of(&addresses[1]);
    client.until("SET relative me PX 600000", "+OK\r\n");
    let script = "EVAL \"redis.call('del', 'relative') return redis.pcall('time')\" 0";
    for command in ["TIME", "PEXPIREAT relative 1", script] {
        let reply = client.reply(command);
        assert!(reply.starts_with("-LOADING"), "{command}: {reply}");
    }
    client.until("EXISTS relative", ":1\r\n");

    cluster.restart(1);
    client.until("PEXPIREAT missing 1", ":0\r\n");
}
