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

/// Returns the environment variables that set a node's wall clock one day ahead.
fn clock_ahead() -> Vec<(String, String)> {
    let preload = Command::new("faketime").args(["-m", "now", "printenv", "LD_PRELOAD"]).output();
    let preload = String::from_utf8(preload.expect("it runs").stdout).expect("a path");
    let variables =
        [("LD_PRELOAD", preload.trim()), ("FAKETIME", "+1d"), ("DONT_FAKE_MONOTONIC", "1")];
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

#[test]
#[ignore = "needs faketime"]
fn wrong_clock_of_one_node_ends_no_redis_lock() {
    require(&[FAKETIME]);
    let mut cluster = Cluster::configured("");
    cluster.variables = vec![(3, clock_ahead())];
    let addresses = [1, 2, 3].map(|id| cluster.enable_redis(id));
    cluster.start_all();
    let mut clients = addresses.map(|address| Client::of(&address));

    let in_an_hour_s =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("a time").as_secs() + 3_600;
    for client in &mut clients {
        eventually("the node has compared its clock with all voters", || {
            let time_s: u64 = client.reply("TIME").lines().nth(2)?.parse().ok()?;
            (time_s < in_an_hour_s).then_some(())
        });
    }

    let acquire = format!("EVAL \"{ACQUIRE}\" 1 job");
    clients[0].until(&acquire, ":1\r\n");
    assert_eq!(clients[2].reply(&acquire), ":0\r\n");
    clients[2].until(&format!("SET other me EXAT {in_an_hour_s}"), "+OK\r\n");
    clients[0].until("EXISTS other", ":1\r\n");
}
