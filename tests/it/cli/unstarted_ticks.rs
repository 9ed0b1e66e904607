//! A start of `oarlock run --once-per` that takes its tick and cannot start the command must not
//! count as a run. Later starts would otherwise exit with 0.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Child;
use std::sync::{Arc, OnceLock};
use std::thread;

use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};
use crate::cli::run::{is_held, signal};
use crate::support::cluster::eventually;

const OPTIONS: &str = "--once-per 24h --ttl 10s";

/// A TCP proxy that holds back all responses until it is resumed, and drops all renewals.
struct Proxy {
    address: String,
    resumed: Arc<OnceLock<()>>,
}

impl Proxy {
    fn start(node: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let proxy = Self { address, resumed: Arc::default() };

        let (node, resumed) = (node.to_owned(), Arc::clone(&proxy.resumed));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let node = TcpStream::connect(&node).expect("the node");
                let to_client = client.try_clone().expect("a socket");
                let from_node = node.try_clone().expect("a socket");
                let resumed = Arc::clone(&resumed);
                thread::spawn(move || forward_requests(&client, &node));
                thread::spawn(move || {
                    resumed.wait();
                    std::io::copy(&mut &from_node, &mut &to_client)
                });
            }
        });
        proxy
    }

    fn resume(&self) {
        self.resumed.get_or_init(|| ());
    }
}

fn forward_requests(mut client: &TcpStream, mut node: &TcpStream) {
    let mut bytes = vec![0; 16 * 1024];
    while let Ok(count @ 1..) = client.read(&mut bytes) {
        let is_renewal = String::from_utf8_lossy(&bytes[..count]).contains("/renew");
        if is_renewal || node.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _closed = (client.shutdown(Shutdown::Both), node.shutdown(Shutdown::Both));
}

/// Starts the job behind a proxy, and returns when its lock is granted but it does not know yet.
fn start_without_response(shell: &Shell, lock: &str, options: &str) -> (Child, Proxy) {
    let proxy = Proxy::start(shell.cluster.api(1));
    let run = format!("oarlock run {lock} --endpoint {} {OPTIONS} {options}", proxy.address);
    let job = shell.start(&format!("{run} -- echo worked"));
    eventually("the tick is granted", || is_held(&shell.cluster, lock).then_some(()));
    (job, proxy)
}

fn assert_tick_fails(shell: &Shell, lock: &str) {
    eventually("the lock expires", || (!is_held(&shell.cluster, lock)).then_some(()));
    let printed = shell.run_expecting(75, &format!("oarlock run {lock} {OPTIONS} -- true"));
    assert_contains(&printed, "omit --once-per");
}

#[test]
fn tick_fails_if_its_command_cannot_be_executed() {
    let shell = Shell::new();
    shell.run_expecting(0, "echo '#!/no/such/interpreter' > job; chmod +x job");
    let printed =
        shell.run_expecting(127, &format!("oarlock run unstarted/exec {OPTIONS} -- ./job"));
    assert_contains(&printed, "the command did not start");
    assert_tick_fails(&shell, "unstarted/exec");
}

#[test]
fn tick_fails_if_its_start_is_interrupted() {
    let shell = Shell::new();
    let (job, proxy) = start_without_response(&shell, "unstarted/signal", "");
    signal(&job, "-TERM");
    proxy.resume();

    let output = job.wait_with_output().expect("it ends");
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    assert_tick_fails(&shell, "unstarted/signal");
}

#[test]
fn tick_fails_if_its_late_grant_cannot_be_renewed() {
    let shell = Shell::new();
    let lock = "unstarted/late";
    let (job, proxy) = start_without_response(&shell, lock, "--timeout 4s");

    // A grant with less than 90 % of its TTL left is renewed before the command starts.
    eventually("the grant is late", || {
        let remaining_ms =
            shell.json(&format!("inspect {lock}"))["holders"][0]["remaining_ms"].as_u64();
        remaining_ms.is_none_or(|remaining_ms| remaining_ms < 8_800).then_some(())
    });
    proxy.resume();

    assert!(!wait_expecting(69, job).contains("worked"));
    assert_tick_fails(&shell, lock);
}
