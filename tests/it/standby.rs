//! The one active instance with its probes, a job that runs once in each period, and two locks of a pool.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::time::Duration;

use oarlock_client::{Client, Options, blocking};

use crate::cluster::{eventually, free_ports};
use crate::holders::{Shell, ended, has};
use crate::run::signal;
use crate::yaml;

/// A process with `--probe`. It is killed if its test fails.
struct Instance {
    process: Child,
    address: String,
}

impl Instance {
    /// Starts the last container of a Deployment, with more arguments, on a port of loopback.
    fn start(shell: &Shell, file: &str, replace: &[(&str, &str)]) -> Self {
        let pod = &yaml::read(&format!("docs/recipes/jobs/{file}"))[0]["spec"]["template"]["spec"];
        let container =
            pod["containers"].as_array().and_then(|all| all.last()).expect("a container");
        let words = container["command"].as_array().expect("a command").iter();
        let line = words.map(|word| word.as_str().expect("a text")).collect::<Vec<_>>().join(" ");
        assert!(
            line.contains(&format!("0.0.0.0:{}", container["livenessProbe"]["httpGet"]["port"]))
        );
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        let on_loopback = line.replace("0.0.0.0:8081", &address);
        let line = replace.iter().fold(on_loopback, |line, (from, to)| line.replace(from, to));
        // Instances that inherit one name still exclude each other.
        Self { process: shell.start(&format!("env OARLOCK_AS=standby {line}")), address }
    }

    fn status(&self, path: &str) -> Option<u16> {
        let mut stream = TcpStream::connect(&self.address).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        answer.split(' ').nth(1)?.parse().ok()
    }

    fn becomes(&self, ready: u16, leader: u16) {
        eventually(&format!("/ready is {ready} and /leader is {leader}"), || {
            (self.status("/ready")? == ready && self.status("/leader")? == leader).then_some(())
        });
    }

    fn stop(mut self) {
        signal(&self.process, "TERM");
        self.process.wait().expect("it ends");
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_deployment_rolls_forward_and_back_and_an_update_may_be_interrupted() {
    let shell = Shell::new();
    // A node stands in for the health check of the command.
    let pod = |url: &str| {
        let url = format!("{}{url}", shell.cluster.api(1));
        let replace = [("127.0.0.1:8080/healthz", url.as_str()), ("-- worker", "-- sleep 600")];
        Instance::start(&shell, "deployment.yaml", &replace)
    };
    let old = pod("/livez");
    old.becomes(200, 200);
    let abandoned = pod("/livez");
    abandoned.becomes(200, 503);
    abandoned.stop();
    let broken = pod("/no-such-path");
    broken.becomes(200, 503);
    old.stop();
    broken.becomes(503, 200);
    assert_eq!((broken.status("/live"), broken.status("/other")), (Some(200), Some(404)));
    let back = pod("/livez");
    back.becomes(200, 503);
    broken.stop();
    back.becomes(200, 200);
    back.stop();
}

#[test]
fn a_container_beside_the_app_says_who_leads_and_stands_again_after_a_loss() {
    let shell = Shell::new();
    let sidecar = || Instance::start(&shell, "sidecar.yaml", &[("15s", "3s --ready-file up")]);
    let first = sidecar();
    first.becomes(503, 200);
    shell.says(0, "touch up");
    first.becomes(200, 200);
    let second = sidecar();
    second.becomes(200, 503);
    shell.says(0, "oarlock force-release app/leader --all --reason test");
    second.becomes(200, 200);
    first.becomes(200, 503);
    second.stop();
    first.becomes(200, 200);
    first.stop();
}

#[test]
fn one_of_several_machines_does_a_short_job_and_all_succeed() {
    let shell = Shell::new();
    let job = "env OARLOCK_AS=once oarlock run once/job --once-per 1h -- echo ran";
    let machines: Vec<Child> = (0..4).map(|_| shell.start(job)).collect();
    let printed: String = machines.into_iter().map(|machine| ended(0, machine)).collect();
    assert_eq!(printed + &shell.says(0, job), "ran\n");
    shell.says(0, "oarlock freeze once/frozen --for 1h");
    has(&shell.says(75, "oarlock run once/frozen --once-per 1h -- true"), "frozen");
    shell.says(2, "oarlock run once/job --once-per 1h --wait 1m -- true");
    has(&shell.says(2, "oarlock run once/job"), "COMMAND");

    let endpoints = vec![shell.cluster.api(1).to_owned()];
    let client = Client::new(Options { endpoints, ..Options::default() });
    let once = |name| blocking::wait(client.once(name, Duration::from_hours(1)));
    let lock = once("once/rust").expect("an answer").expect("the first one does the job");
    assert!(once("once/rust").expect("it runs").is_none());
    blocking::wait(lock.release()).expect("released");
    assert!(once("once/rust").expect("it is done").is_none());
    assert!(once("once/frozen").is_err());
    shell.says(0, "oarlock thaw once/frozen --reason done");
}

#[test]
fn a_job_takes_two_of_a_pool_and_holds_none_while_it_waits() {
    let shell = Shell::new();
    let two = "oarlock run --any 2 pool/a pool/b pool/c";
    shell.says(0, "oarlock acquire pool/a pool/b --as pool");
    has(&shell.says(75, &format!("{two} -- true")), "fewer than 2 of the 3 locks are free");
    let waiting = shell.start(&format!("{two} --wait 1m -- sh -c 'echo $OARLOCK_LOCKS'"));
    shell.waits_for_queue("pool/c", 1);
    assert_eq!(shell.json("inspect pool/c")["held"], false);
    shell.says(0, "oarlock release pool/b --as pool");
    has(&ended(0, waiting), "pool/b pool/c\n");
}
