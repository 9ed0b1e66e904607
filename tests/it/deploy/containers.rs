//! Tests a three-node cluster started from docker-compose.yml.
//!
//! To avoid pulling images, the test combines the runtime stage of `cluster/Dockerfile` with a
//! substitute builder stage. The real builder produces a static binary. The substitute provides the
//! binary under test and its shared libraries.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::support::cluster::{eventually, free_ports};
use crate::support::http::{Response, send_request};
use crate::support::requires::{COMPOSE, DOCKER, require};
use crate::support::{host_network, yaml};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const RUNTIME_STAGE: &str = "FROM scratch\n";

/// Time limit of a docker command in seconds, so that a command that hangs fails the test.
const COMMAND_S: &str = "300";

/// Runs a command and returns its standard output. Panics with the output if the command fails.
fn stdout_of(command: &mut Command) -> String {
    let output = run(command);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{out}{err}", output.status);
    out
}

fn run(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn docker() -> Command {
    let mut command = Command::new("timeout");
    command.args([COMMAND_S, "docker"]);
    command
}

/// Docker's compose plugin if it is installed, else the separate program.
fn compose() -> Command {
    let plugin = run(docker().args(["compose", "version"])).status.success();
    let mut command = Command::new("timeout");
    command.arg(COMMAND_S);
    if plugin {
        command.args(["docker", "compose"])
    } else {
        command.arg("docker-compose")
    };
    command.current_dir(ROOT);
    command
}

/// Returns the runtime stage of cluster/Dockerfile, which starts at the last `FROM`.
fn runtime_stage() -> String {
    let text = fs::read_to_string(Path::new(ROOT).join("cluster/Dockerfile"))
        .expect("the file is readable");
    let (_, stage) = text.rsplit_once(RUNTIME_STAGE).expect("a runtime stage from scratch");
    format!("{RUNTIME_STAGE}{stage}")
}

/// Copies the binary, its dynamic loader and its libraries into the image, at the paths that `ldd`
/// reports.
fn fill(image: &Path, program: &Path) {
    let put = |from: &Path, to: &Path| {
        let to = image.join(to.strip_prefix("/").expect("an absolute path"));
        fs::create_dir_all(to.parent().expect("the path has a parent")).expect("a new directory");
        fs::copy(from, to).unwrap_or_else(|error| panic!("copy {}: {error}", from.display()));
    };
    put(program, Path::new("/usr/bin/oarlock"));
    let listing = stdout_of(Command::new("ldd").arg(program));
    let paths = listing.split_whitespace().filter(|word| word.starts_with('/'));
    let libraries: Vec<PathBuf> = paths.map(PathBuf::from).collect();
    assert!(!libraries.is_empty(), "{listing}");
    for library in &libraries {
        put(library, library);
    }
}

struct Containers {
    project: String,
    image: String,
    ports: Vec<u16>,
    redis_ports: Vec<u16>,
    context: tempfile::TempDir,
}

impl Containers {
    fn start() -> Self {
        let project = format!("oarlock-it-{}", std::process::id());
        let context = tempfile::tempdir().expect("a temp directory is created");
        fill(&context.path().join("image"), Path::new(env!("CARGO_BIN_EXE_oarlock")));
        let data = context.path().join("data/oarlock");
        fs::create_dir_all(&data).expect("the directory is created");
        fs::set_permissions(data, fs::Permissions::from_mode(0o700)).expect("the mode is set");
        let label = format!("LABEL test={project}\n");
        let builder = format!("FROM scratch AS builder\n{label}COPY . /\n");
        // A fault injection build serves only if this variable is set.
        let last = format!("{label}ENV OARLOCK_PROOF=1\n");
        let file = format!("{builder}{}{last}", runtime_stage());
        let cluster = context.path().join("cluster");
        fs::create_dir_all(&cluster).expect("the directory is created");
        fs::write(cluster.join("Dockerfile"), file).expect("the file is written");
        fs::copy(Path::new(ROOT).join("cluster/compose.toml"), cluster.join("compose.toml"))
            .expect("the file is copied");
        let (ports, redis_ports) = (free_ports(3), free_ports(3));
        let compose =
            Self { image: format!("{project}:test"), project, ports, redis_ports, context };
        // The image does not exist yet, so this builds it.
        compose.up(&[]);
        compose
    }

    fn compose(&self) -> Command {
        let mut command = compose();
        // The shipped compose file, with a project directory that contains the Dockerfile of this
        // test.
        command.args(["--file", "docker-compose.yml", "--project-directory"]);
        command.arg(self.context.path());
        command.args(["--project-name", &self.project]).env("OARLOCK_IMAGE", &self.image);
        for (variable, ports) in
            [("OARLOCK_PORT", &self.ports), ("OARLOCK_REDIS_PORT", &self.redis_ports)]
        {
            for (port, id) in ports.iter().zip(1..) {
                command.env(format!("{variable}_{id}"), port.to_string());
            }
        }
        command
    }

    fn up(&self, options: &[&str]) {
        stdout_of(self.compose().args(["up", "--detach"]).args(options));
        (1..=3).for_each(|id| self.wait_healthy(id));
    }

    /// Id of the container of a node.
    fn container(&self, id: u64) -> String {
        let listed = stdout_of(docker().args(["ps", "--all", "--quiet"]).args([
            "--filter",
            &format!("label=com.docker.compose.project={}", self.project),
            "--filter",
            &format!("label=com.docker.compose.service=node{id}"),
        ]));
        listed.trim().to_owned()
    }

    fn inspect(&self, id: u64, format: &str) -> String {
        let container = self.container(id);
        stdout_of(docker().args(["inspect", "--format", format, &container])).trim().to_owned()
    }

    /// Waits until the health check of the image passes.
    fn wait_healthy(&self, id: u64) {
        eventually(&format!("node {id} is healthy"), || {
            (self.inspect(id, "{{.State.Health.Status}}") == "healthy").then_some(())
        });
    }

    fn send_request(
        &self,
        id: u64,
        method: &str,
        path: &str,
        body: &str,
    ) -> std::io::Result<Response> {
        let address = format!("127.0.0.1:{}", self.ports[id as usize - 1]);
        send_request(&address, method, path, body, Duration::from_secs(30))
    }

    /// Sends a request, retrying at the given nodes until the status is neither 503 nor 504.
    fn retry_request(&self, ids: &[u64], method: &str, path: &str, body: &str) -> Response {
        let mut attempt = 0;
        eventually(&format!("{method} {path}"), || {
            attempt += 1;
            let response = self.send_request(ids[attempt % ids.len()], method, path, body).ok()?;
            (response.status != 503 && response.status != 504).then_some(response)
        })
    }

    /// Acquires a lock for an hour.
    fn acquire(&self, ids: &[u64], name: &str) -> Response {
        let body = format!(
            r#"{{"owner":"test","ttl_ms":3600000,"request_id":"00000000-0000-4000-8000-{:012x}"}}"#,
            name.bytes().fold(7_u64, |sum, byte| (sum * 31 + u64::from(byte)) % (1 << 48))
        );
        let response = self.retry_request(ids, "POST", &format!("/v1/locks/{name}"), &body);
        assert_eq!(response.status, 200, "{response:?}");
        response
    }

    fn leader(&self, ids: &[u64]) -> u64 {
        eventually("a leader is elected", || {
            let cluster =
                ids.iter().find_map(|id| self.send_request(*id, "GET", "/v1/cluster", "").ok())?;
            cluster.body["leader_id"].as_u64().filter(|leader| ids.contains(leader))
        })
    }

    /// Runs `oarlock` with these arguments inside the container of a node.
    fn exec(&self, id: u64, arguments: &[&str]) -> Output {
        run(docker().args(["exec", &self.container(id), "/usr/bin/oarlock"]).args(arguments))
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = run(self.compose().args(["logs", "--no-color", "--tail", "25"]));
            eprintln!("{}", text(&logs.stdout));
        }
        // Remove only the resources of this Compose project.
        let _gone = run(self.compose().args(["down", "--volumes", "--timeout", "5"]));
        let _gone = run(docker().args(["image", "rm", "--force", &self.image]));
        let label = format!("label=test={}", self.project);
        let _gone = run(docker().args(["image", "prune", "--force", "--filter", &label]));
    }
}

fn others(except: u64) -> Vec<u64> {
    (1..=3).filter(|id| *id != except).collect()
}

#[test]
#[ignore = "needs Docker and Docker Compose"]
fn compose_cluster_survives_stop_partition_and_recreation() {
    require(&[DOCKER, COMPOSE]);
    let _network = host_network::allow_changes();
    let cluster = Containers::start();
    let all = [1, 2, 3];
    let mut leases = vec![("before", cluster.acquire(&all, "before"))];
    assert_eq!(cluster.inspect(1, "{{.Config.User}}"), "65532:65532");
    assert_eq!(cluster.inspect(1, "{{index .Config.Healthcheck.Test 0}}"), "CMD", "exec form");
    let examined = cluster.exec(1, &["doctor", "--config", "/etc/oarlock/oarlock.toml"]);
    assert!(text(&examined.stdout).contains("pass  permissions"), "{examined:?}");

    // Compose stops the leader with SIGTERM, so it transfers leadership and exits cleanly.
    let stopped = cluster.leader(&all);
    stdout_of(cluster.compose().args(["stop", &format!("node{stopped}")]));
    assert_eq!(cluster.inspect(stopped, "{{.State.ExitCode}}"), "0", "the node exits cleanly");
    leases.push(("stopped", cluster.acquire(&others(stopped), "stopped")));
    stdout_of(cluster.compose().args(["start", &format!("node{stopped}")]));
    cluster.wait_healthy(stopped);

    // The leader loses its network but keeps running.
    let cut = cluster.leader(&all);
    let (network, container) = (format!("{}_locks", cluster.project), cluster.container(cut));
    stdout_of(docker().args(["network", "disconnect", &network, &container]));
    leases.push(("cut", cluster.acquire(&others(cut), "cut")));
    let alone = cluster.exec(cut, &["acquire", "alone", "--ttl", "1m", "--timeout", "3s"]);
    assert!(matches!(alone.status.code(), Some(3 | 4)), "one node alone grants nothing: {alone:?}");
    let alias = format!("node{cut}");
    stdout_of(docker().args(["network", "connect", "--alias", &alias, &network, &container]));
    cluster.wait_healthy(cut);
    leases.push(("healed", cluster.acquire(&all, "healed")));

    // All containers are removed, and the volumes stay.
    stdout_of(cluster.compose().args(["down", "--timeout", "20"]));
    cluster.up(&["--build"]);
    leases.push(("again", cluster.acquire(&all, "again")));

    let tokens: Vec<u64> = leases.iter().map(|(_, lease)| lease.number("token")).collect();
    assert!(tokens.is_sorted_by(|a, b| a < b), "tokens only grow: {tokens:?}");
    for (name, lease) in &leases {
        for id in all {
            let lock = cluster.retry_request(&[id], "GET", &format!("/v1/locks/{name}"), "");
            let holder = &lock.body["holders"][0];
            assert_eq!(holder["token"], lease.body["token"], "{name} at node {id}: {lock:?}");
        }
        let renew = format!("/v1/leases/{}/renew", lease.text("lease_id"));
        assert_eq!(cluster.retry_request(&all, "POST", &renew, "").status, 200, "{name}");
    }
}

#[test]
#[ignore = "needs Docker Compose"]
fn compose_file_is_valid_with_and_without_metrics() {
    require(&[COMPOSE]);
    for profile in [&[][..], &["--profile", "metrics"]] {
        let shown = stdout_of(compose().args(profile).arg("config"));
        for part in ["node1:", "node2:", "node3:", "locks:"] {
            assert!(shown.contains(part), "{part} is missing:\n{shown}");
        }
        assert!(shown.contains("127.0.0.1"), "ports are shown to this machine only:\n{shown}");
    }
    // Only one service builds the image: parallel builds of one tag can fail. The others must not
    // pull it, because the tag is in no registry.
    let services = &yaml::read("docker-compose.yml")[0]["services"];
    assert!(!services["node1"]["build"].is_null());
    for node in ["node2", "node3"] {
        assert!(services[node]["build"].is_null() && services[node]["pull_policy"] == "never");
    }
    // The default ports of the command line.
    let text = fs::read_to_string(Path::new(ROOT).join("docker-compose.yml"))
        .expect("the file is readable");
    for port in [7400, 7410, 7420] {
        assert!(text.contains(&format!(":-{port}}}:7400")), "{port}");
        assert!(text.contains(&format!(":-{}}}:7402", port + 2)), "{port}");
    }
}
