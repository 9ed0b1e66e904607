//! A command whose lock expires before the grant arrives must acquire the lock again.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use crate::cli::named_holders::Shell;
use crate::cli::run::text;
use crate::support::cluster::{eventually, with_growing_time};

/// A TCP proxy that holds back all responses until it is resumed.
pub(super) struct Proxy {
    pub(super) address: String,
    resumed: Arc<OnceLock<()>>,
}

impl Proxy {
    /// Starts a proxy that closes a connection instead of forwarding a request to a dropped path.
    pub(super) fn start(node: &str, dropped_paths: &'static [&'static str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let proxy = Self { address, resumed: Arc::default() };

        let (node, resumed) = (node.to_owned(), Arc::clone(&proxy.resumed));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let node = TcpStream::connect(&node).expect("the node");
                let to_client = client.try_clone().expect("the handle is cloned");
                let from_node = node.try_clone().expect("the handle is cloned");
                let resumed = Arc::clone(&resumed);
                let passes =
                    |request: &str| dropped_paths.iter().all(|path| !request.contains(path));
                thread::spawn(move || forward(&client, &node, passes));
                thread::spawn(move || {
                    resumed.wait();
                    std::io::copy(&mut &from_node, &mut &to_client)
                });
            }
        });
        proxy
    }

    pub(super) fn resume(&self) {
        self.resumed.get_or_init(|| ());
    }
}

/// Copies bytes for as long as `passes` accepts them, and then closes both connections.
fn forward(mut from: &TcpStream, mut to: &TcpStream, passes: impl Fn(&str) -> bool) {
    let mut bytes = vec![0; 16 * 1024];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        let text = String::from_utf8_lossy(&bytes[..count]);
        if !passes(&text) || to.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _closed = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

/// Starts a TCP proxy with a latency for responses, which ends when a grant is discarded. Returns
/// its address, and whether that has happened.
fn start_slow_proxy(node: &str, latency: Duration) -> (String, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let has_discarded = Arc::new(AtomicBool::new(false));

    let (node, flag) = (node.to_owned(), Arc::clone(&has_discarded));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = TcpStream::connect(&node).expect("the node");
            let to_client = client.try_clone().expect("the handle is cloned");
            let from_node = node.try_clone().expect("the handle is cloned");

            let has_discarded = Arc::clone(&flag);
            thread::spawn(move || {
                forward(&client, &node, |request| {
                    if request.contains("/v1/holders?") || request.contains("/v1/failures") {
                        has_discarded.store(true, Relaxed);
                    }
                    true
                });
            });
            let has_discarded = Arc::clone(&flag);
            thread::spawn(move || {
                forward(&from_node, &to_client, |_response| {
                    if !has_discarded.load(Relaxed) {
                        thread::sleep(latency);
                    }
                    true
                });
            });
        }
    });
    (address, has_discarded)
}

/// Runs `oarlock COMMAND LOCK REST`, and holds back the responses until the first grant has expired.
/// Asserts that the command succeeds with a second grant.
fn assert_acquires_again(command: &str, lock: &str, rest: &str) {
    let shell = Shell::new();
    with_growing_time(Duration::from_secs(2), |ttl| {
        let ttl_s = ttl.as_secs();
        let lock = format!("{lock}/{ttl_s}");
        let grants = || shell.json(&format!("history {lock}"))["grants"].clone();

        let proxy = Proxy::start(shell.cluster.api(1), &[]);
        let options = format!("--endpoint {} --ttl {ttl_s}s --timeout 2m", proxy.address);
        let job = shell.start(&format!("oarlock {command} {lock} {options} {rest}"));
        eventually("the grant expires", || (grants()[0]["how"] == "expired").then_some(()));
        proxy.resume();

        let Output { status, stderr, .. } = job.wait_with_output().expect("the process exits");
        if !status.success() {
            return Err(text(&stderr));
        }
        assert!(grants().as_array().is_some_and(|grants| grants.len() > 1), "{}", grants());
        Ok(())
    });
}

#[test]
fn run_acquires_again_after_late_grant() {
    assert_acquires_again("run", "late/run", "-- true");
}

#[test]
fn acquire_acquires_again_after_late_grant() {
    assert_acquires_again("acquire", "late/acquire", "");
}

#[test]
fn named_holder_acquires_again_after_late_grant() {
    assert_acquires_again("acquire", "late/named", "--as late-holder");
}

#[test]
fn discarded_joined_lease_leaves_no_failure_with_grant_of_holder() {
    let shell = Shell::new();
    with_growing_time(Duration::from_secs(3), |ttl| {
        let ttl_s = ttl.as_secs();
        let lock = format!("late/joined/{ttl_s}");
        shell.json(&format!("acquire {lock} --as job --ttl 10m"));

        // The grant and its renewal arrive too late to be used, but before the lease expires.
        let (address, has_discarded) = start_slow_proxy(shell.cluster.api(1), ttl * 7 / 10);
        let options = format!("--endpoint {address} --ttl {ttl_s}s --timeout 2m");
        let job = shell.start(&format!("oarlock run {lock} --as job {options} -- true"));
        let Output { status, stderr, .. } = job.wait_with_output().expect("the process exits");
        shell.json(&format!("release {lock} --as job"));

        let grants = shell.json(&format!("history {lock}"))["grants"].clone();
        let is_plain_release = grants[0]["how"] == "released" && grants[0]["result"].is_null();
        if status.success() && has_discarded.load(Relaxed) && is_plain_release {
            return Ok(());
        }
        Err(format!("{} {grants}", text(&stderr)))
    });
}
