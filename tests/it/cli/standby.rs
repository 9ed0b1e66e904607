//! Tests active/standby instances with their health probes, and acquiring two locks of a pool.

use std::process::Child;

use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};
use crate::cli::run::signal;
use crate::support::cluster::{WAIT_TIMEOUT, eventually, free_address};
use crate::support::http::send_request;
use crate::support::yaml;

/// An `oarlock` process with `--probe`, which is killed on drop.
struct Instance {
    process: Child,
    address: String,
}

impl Instance {
    /// Runs the command of the native sidecar or the only container of a Deployment recipe, with the
    /// probe on a loopback port and the given text replacements.
    fn start(shell: &Shell, file: &str, replace: &[(&str, &str)]) -> Self {
        let pod = &yaml::read(&format!("docs/recipes/jobs/{file}"))[0]["spec"]["template"]["spec"];
        let mut others = pod["initContainers"].as_array().into_iter().flatten();
        let sidecar = others.find(|container| container["restartPolicy"] == "Always");
        let container = sidecar.unwrap_or(&pod["containers"][0]);
        let words = container["command"].as_array().expect("`command` is an array").iter();
        let line = words.map(|word| word.as_str().expect("a string")).collect::<Vec<_>>().join(" ");
        assert!(line.contains(&format!("[::]:{}", container["livenessProbe"]["httpGet"]["port"])));
        let address = free_address();
        let on_loopback = line.replace("[::]:8081", &address);
        let line = replace.iter().fold(on_loopback, |line, (from, to)| line.replace(from, to));
        // Instances must exclude each other even if they inherit the same holder name.
        Self { process: shell.start(&format!("env OARLOCK_AS=standby {line}")), address }
    }

    /// Runs the sidecar recipe for an application that is ready while the file `name` exists.
    fn sidecar(shell: &Shell, lock: &str, name: &str, release_after: &str) -> Self {
        let check = format!("--ready-file {name}");
        let replace = [
            ("app/leader", lock),
            ("15s", "3s"),
            ("--ready-url http://127.0.0.1:8080/healthz", &check),
            ("35s", release_after),
        ];
        Self::start(shell, "sidecar.yaml", &replace)
    }

    fn status(&self, path: &str) -> Option<u16> {
        Some(send_request(&self.address, "GET", path, "", WAIT_TIMEOUT).ok()?.status)
    }

    fn becomes(&self, ready: u16, leader: u16) {
        eventually(&format!("/ready is {ready} and /leader is {leader}"), || {
            (self.status("/ready")? == ready && self.status("/leader")? == leader).then_some(())
        });
    }

    fn stop(mut self) {
        signal(&self.process, "TERM");
        self.process.wait().expect("the process exits");
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn probes_support_rollout_rollback_and_interrupted_update() {
    let shell = Shell::new();
    // A node's HTTP endpoint serves as the application's health check.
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
fn sidecar_reports_leadership_and_requeues_after_loss() {
    let shell = Shell::new();
    let sidecar = || Instance::sidecar(&shell, "app/leader", "up", "1h");
    let first = sidecar();
    first.becomes(503, 503);
    shell.run_expecting(0, "touch up");
    first.becomes(200, 200);
    let second = sidecar();
    second.becomes(200, 503);
    shell.run_expecting(0, "oarlock force-release app/leader --all --reason test");
    second.becomes(200, 200);
    first.becomes(200, 503);
    second.stop();
    first.becomes(200, 200);
    first.stop();
}

#[test]
fn sidecar_releases_lock_after_application_has_failed() {
    let shell = Shell::new();
    shell.run_expecting(0, "touch first second");
    let first = Instance::sidecar(&shell, "crashing/leader", "first", "1s");
    first.becomes(200, 200);
    let second = Instance::sidecar(&shell, "crashing/leader", "second", "1s");
    second.becomes(200, 503);
    shell.run_expecting(0, "rm first");
    second.becomes(200, 200);
    first.becomes(503, 503);
    shell.run_expecting(0, "touch first");
    first.becomes(200, 503);
}

#[test]
fn sidecar_keeps_lock_while_application_shuts_down() {
    let shell = Shell::new();
    shell.run_expecting(0, "touch first second");
    let first = Instance::sidecar(&shell, "stopping/leader", "first", "1h");
    first.becomes(200, 200);
    let second = Instance::sidecar(&shell, "stopping/leader", "second", "1h");
    shell.wait_for_queue("stopping/leader", 1);
    // Both fail their checks, but only the standby withdraws.
    shell.run_expecting(0, "rm first second");
    shell.wait_for_queue("stopping/leader", 0);
    second.becomes(503, 503);
    shell.run_expecting(0, "touch second");
    second.becomes(200, 503);
    first.becomes(503, 200);
    first.stop();
    second.becomes(200, 200);
}

#[test]
fn sidecar_recipe_holds_lock_for_the_whole_grace_period() {
    let pod = &yaml::read("docs/recipes/jobs/sidecar.yaml")[0]["spec"]["template"]["spec"];
    let sidecar = &pod["initContainers"][0];
    assert_eq!(sidecar["restartPolicy"], "Always", "the sidecar must stop after the application");
    let mut words = sidecar["command"].as_array().expect("`command` is an array").iter();
    words.find(|word| *word == "--release-after").expect("the flag");
    let seconds = words.next().and_then(|word| word.as_str()?.strip_suffix('s')?.parse().ok());
    assert!(seconds > Some(pod["terminationGracePeriodSeconds"].as_u64().expect("a number")));
}

#[test]
fn standby_is_not_ready_while_its_lock_is_frozen() {
    let shell = Shell::new();
    let sidecar = |lock| Instance::sidecar(&shell, lock, ".", "1h");
    let leader = sidecar("frozen-app/leader");
    leader.becomes(200, 200);
    let standby = sidecar("frozen-app/leader");
    standby.becomes(200, 503);
    shell.run_expecting(0, "oarlock freeze frozen-app/ --for 1h");
    standby.becomes(503, 503);
    leader.becomes(200, 200);
    sidecar("frozen-app/leader --override urgent").becomes(200, 503);
    shell.run_expecting(0, "oarlock thaw frozen-app/ --reason done");
    standby.becomes(200, 503);
}

#[test]
fn pool_acquire_holds_no_lock_while_waiting() {
    let shell = Shell::new();
    let two = "oarlock run --any 2 pool/a pool/b pool/c";
    shell.run_expecting(0, "oarlock acquire pool/a pool/b --as pool");
    assert_contains(
        &shell.run_expecting(75, &format!("{two} -- true")),
        "fewer than 2 of the 3 locks are free",
    );
    let waiting = shell.start(&format!("{two} --wait 1m -- sh -c 'echo $OARLOCK_LOCKS'"));
    shell.wait_for_queue("pool/c", 1);
    assert_eq!(shell.json("inspect pool/c")["held"], false);
    shell.run_expecting(0, "oarlock release pool/b --as pool");
    assert_contains(&wait_expecting(0, waiting), "pool/b pool/c\n");
}

#[test]
fn sidecar_of_failed_application_applies_lock_delay() {
    let shell = Shell::new();
    shell.run_expecting(0, "touch ready");
    let leader = Instance::sidecar(&shell, "delayed/leader", "ready", "1s --lock-delay 10m");
    leader.becomes(200, 200);
    shell.run_expecting(0, "rm ready");
    eventually("the lock is in lock-delay", || {
        (shell.json("inspect delayed/leader")["lock_delay_ms"].as_u64()? > 0).then_some(())
    });
}
