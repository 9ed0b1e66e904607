//! Tests mutual exclusion for lockgate, Terraform and Tracker clients while leaders are killed.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::protocols::compatibility::{
    ALL_PROTOCOLS, Client, Lockgate, TIMEOUT, Terraform, Tracker,
};
use crate::support::cluster::{Cluster, eventually};
use crate::support::http::send_request;
use crate::support::stop_guard::StopGuard;

/// Interval between kills when `OARLOCK_SURFACE_KILLS` requests a long run. The default run kills a
/// leader as soon as all protocols make progress.
const KILL_EVERY: Duration = Duration::from_secs(10);
/// The number of clients per protocol. Waiting clients poll, and too many of them starve the
/// holder on a busy host until its lockgate lease of 10 s expires.
const CLIENTS: usize = 4;
/// The number of clients per protocol in a long run, which needs an idle host.
const LONG_RUN_CLIENTS: usize = 16;

/// The resource that the clients of one protocol protect with their lock. It panics on concurrent
/// use, or if a fencing token does not increase.
#[derive(Default)]
struct Resource {
    is_used: AtomicBool,
    last_token: Mutex<u64>,
    uses: AtomicUsize,
}

impl Resource {
    fn used_with(&self, token: u64, who: &str) {
        assert!(!self.is_used.swap(true, Ordering::SeqCst), "{who} is not alone");
        let mut last = self.last_token.lock().expect("no client panicked");
        assert!(token > *last, "{who} has token {token} after {last}");
        *last = token;
        self.uses.fetch_add(1, Ordering::Relaxed);
        drop(last);
        std::thread::sleep(Duration::from_millis(1));
        self.is_used.store(false, Ordering::SeqCst);
    }
}

/// Acquires the lock, uses the resource and releases the lock, until `stop` is set.
fn client(
    system: &dyn Client,
    nodes: &[String],
    number: usize,
    resource: &Resource,
    stop: &AtomicBool,
) {
    let (mut attempt, mut round) = (number, 0);
    let mut next = || {
        attempt += 1;
        nodes[attempt % nodes.len()].as_str()
    };
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let me = format!("client {number} in round {round}");
        let held = loop {
            if let Some(held) = system.acquire(next(), &me) {
                break held;
            }
            if stop.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        let path = format!("/v1/locks/{}", system.lock());
        let token = eventually("a node returns the token", || {
            let lock = send_request(next(), "GET", &path, "", TIMEOUT).ok()?;
            (lock.status == 200).then(|| lock.body["holders"][0]["token"].as_u64()).flatten()
        });
        resource.used_with(token, &me);
        eventually("the lock is released", || system.release(next(), &held));
    }
}

#[test]
#[ignore = "slow: kills two leaders under load"]
fn compatibility_clients_exclude_each_other_during_failover() {
    let kills =
        std::env::var("OARLOCK_SURFACE_KILLS").ok().map(|text| text.parse().expect("a number"));
    let clients = if kills.is_some() { LONG_RUN_CLIENTS } else { CLIENTS };
    let mut cluster = Cluster::with(ALL_PROTOCOLS);
    let nodes = cluster.endpoints();
    let systems: [&dyn Client; 3] = [&Lockgate, &Terraform, &Tracker];
    let resources: [Resource; 3] = Default::default();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop_guard = StopGuard(&stop);
        for (system, resource) in systems.into_iter().zip(&resources) {
            for number in 0..clients {
                let (nodes, stop) = (&nodes, &stop);
                scope.spawn(move || client(system, nodes, number, resource, stop));
            }
        }
        let wait_for_progress = || {
            let uses = |resource: &Resource| resource.uses.load(Ordering::Relaxed);
            let before = resources.each_ref().map(uses);
            eventually("all protocols make progress", || {
                let mut both = resources.iter().zip(before);
                both.all(|(resource, before)| uses(resource) > before + 5).then_some(())
            });
        };
        for _ in 0..kills.unwrap_or(2) {
            wait_for_progress();
            if kills.is_some() {
                std::thread::sleep(KILL_EVERY);
            }
            let leader = cluster.leader(None);
            cluster.kill(leader);
            wait_for_progress();
            cluster.restart(leader);
            cluster.wait_ready(leader);
        }
    });
    for (system, resource) in systems.into_iter().zip(&resources) {
        println!("{}: {} turns", system.lock(), resource.uses.load(Ordering::Relaxed));
    }
}
