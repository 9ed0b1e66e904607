//! Checks whether this host is fit to run a node with a given configuration.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::{Client, ClientError, Identity, Options};
use oarlock_node::FirstStart;
use oarlock_node::config::Config;
use oarlock_observe::audit::rotation::{Retention, UNBOUNDED_ADVICE};
use oarlock_platform::platform;
use rustix::process::geteuid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::disk::{self, DISK_DEADLINE, STATE_DIRECTORY};
use super::{Check, Finding, certificates, clock_skew, fail, pass, warn};
use crate::cli::cluster::probe;

/// File descriptors that a node needs for peers, log, state and snapshots, in addition to client
/// connections.
const DESCRIPTORS_OWN: u64 = 256;

/// Duration of the clock rate measurement.
const CLOCKS_OVER: Duration = Duration::from_secs(1);
/// Leases tolerate a clock drift of 1 %. NTP slews a clock by at most 500 ppm.
const CLOCKS_FAIL_PPM: u64 = 10_000;
const CLOCKS_WARN_PPM: u64 = 1_000;

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

pub(super) async fn examine(path: &Path, ca: Option<Vec<u8>>) -> Vec<Check> {
    let mut config = match Config::load(Some(path)) {
        Ok(config) => config,
        Err(errors) => {
            let advice = "correct the file or the environment variables; see docs/reference/configuration.md";
            let invalid = fail(errors.to_string(), advice);
            return vec![invalid.named("configuration"), open_files(None).named("open files")];
        }
    };
    let of_unit = apply_unit_data_dir(path, &mut config);
    let (configured, node_id) = configuration(path, &config).await;
    let mut checks = vec![configured.named("configuration")];
    let doubts = config.doubts.iter().map(|doubt| warn(doubt, "correct the file"));
    checks.extend(doubts.chain(of_unit).map(|finding| finding.named("file")));
    checks.extend(user(&config).map(|finding| finding.named("user")));
    checks.extend(disk::examine(&config).await);
    checks.extend(rejection(&config).map(|finding| finding.named("rejection")));
    checks.push(open_files(Some(&config)).named("open files"));
    checks.extend(system().map(|finding| finding.named("system")));
    checks.extend(clocks().await.map(|finding| finding.named("clocks")));
    let others = config.members.iter().filter(|member| member.id != config.node_id);
    let addresses = others.map(|member| member.api_address.as_str()).collect();
    let date = clock_skew::examine(addresses, !config.tls_cert.is_empty()).await;
    checks.extend(date.map(|finding| finding.named("date")));
    checks.extend(foreign_addresses(&config).await.into_iter().map(|it| it.named("listeners")));
    checks.push(protection(&config).named("protection"));
    let access_probe = if config.is_open_to_anybody() {
        anonymous(&config, ca).await
    } else {
        AnonymousAccess::NotProbed
    };
    checks.push(access(&config, access_probe).named("access"));
    checks.extend(certificates::examine(&config, node_id));
    checks.push(peers(&config).await.named("peers"));
    checks.extend(audit(&config).map(|finding| finding.named("audit")));
    if !config.redis_address.is_empty() {
        checks.push(redis(&config.redis_address).await.named("redis"));
    }
    checks
}

/// Applies the systemd unit's state directory if the service's configuration sets no `data_dir`, as
/// `serve` does.
fn apply_unit_data_dir(path: &Path, config: &mut Config) -> Option<Finding> {
    let is_unset = config.data_dir == Config::default().data_dir && !config.data_dir.exists();
    if !is_unset || !path.starts_with("/etc/oarlock") {
        return None;
    }
    config.data_dir = STATE_DIRECTORY.into();
    Some(warn(
        format!("{} has no data_dir; under systemd it is {STATE_DIRECTORY}", path.display()),
        format!(
            "set data_dir = \"{STATE_DIRECTORY}\", because earlier releases do not default to it"
        ),
    ))
}

/// Checks that the audit file, if configured, is rotated and cannot fill its disk.
fn audit(config: &Config) -> Option<Finding> {
    let name = config.audit_file.display();
    let retention = config.audit_retention();
    if config.audit_file.as_os_str().is_empty() {
        None
    } else if retention.is_undecided(&config.audit_file) {
        Some(warn(format!("the node does not rotate {name}"), UNBOUNDED_ADVICE))
    } else if retention == Retention::External {
        Some(pass(format!("{name} is rotated by an external program")))
    } else {
        Some(pass(format!("the node rotates {name}")))
    }
}

/// Checks that the node can start with its data directory. Also returns the node id, for which the
/// data directory takes precedence over the configuration.
async fn configuration(path: &Path, config: &Config) -> (Finding, u64) {
    let path = path.display();
    let node_config = config.clone();
    let checking = tokio::task::spawn_blocking(move || {
        oarlock_node::node_id(&node_config, &FirstStart::default())
    });
    match timeout(DISK_DEADLINE, checking).await {
        Ok(Ok(Err(error))) => {
            let found = format!("{path} is readable, but the node cannot start: {error}");
            let advice =
                "fix this error; if a file is unreadable, run the doctor as the service user";
            (fail(found, advice), config.node_id)
        }
        Ok(Ok(Ok(id))) => (pass(format!("{path} is valid: node {id}")), id),
        // The disk checks report the details.
        Ok(Err(_)) | Err(_) => {
            (pass(format!("{path} is valid: node {}", config.node_id)), config.node_id)
        }
    }
}

/// Warns when run as root, because the service's user may be unable to read files that root can.
fn user(config: &Config) -> Option<Finding> {
    let owner = fs::metadata(&config.data_dir).ok()?.uid();
    (geteuid().is_root() && owner != 0).then(|| {
        warn(
            format!("running as root, but {} belongs to user {owner}", config.data_dir.display()),
            "run the doctor as the service user, who may have less access: runuser -u oarlock -- \
             oarlock doctor …",
        )
    })
}

fn open_files(config: Option<&Config>) -> Finding {
    // A node raises its soft limit as far as it can. `None` means unlimited.
    let limit = platform().open_files_max().unwrap_or(u64::MAX);
    let clients = config.map_or(0, |config| u64::try_from(config.connections_max).unwrap_or(0));
    let setting = config.map(|_| format!("; connections_max is {clients}")).unwrap_or_default();
    let found = format!("this shell allows {limit} open files{setting}");
    if limit < DESCRIPTORS_OWN {
        fail(found, "a node needs at least 256 open files; raise `ulimit -Hn` or LimitNOFILE=")
    } else if limit < clients.saturating_add(DESCRIPTORS_OWN) {
        warn(
            found,
            "raise `ulimit -Hn` or LimitNOFILE= above connections_max, or lower connections_max; a \
             systemd service has its own limit",
        )
    } else {
        pass(found)
    }
}

fn system() -> Option<Finding> {
    let advice = "use this node only for development, and run production nodes on Linux";
    (!platform().is_linux()).then(|| fail("this system is not Linux", advice))
}

/// Checks that the clock that times leases runs at the same rate as the host's other clocks.
async fn clocks() -> Option<Finding> {
    let before = platform().clocks()?;
    tokio::time::sleep(CLOCKS_OVER).await;
    let after = platform().clocks()?;
    Some(compare(
        after.monotonic.saturating_sub(before.monotonic),
        after.raw.saturating_sub(before.raw),
        after.boot.saturating_sub(before.boot),
    ))
}

fn compare(monotonic: Duration, raw: Duration, boot: Duration) -> Finding {
    let apart = |other: Duration| {
        let apart_ns = monotonic.abs_diff(other).as_nanos();
        u64::try_from(apart_ns * 1_000_000 / monotonic.as_nanos().max(1)).unwrap_or(u64::MAX)
    };
    let raw_ppm = apart(raw);
    let boot_ppm = apart(boot);
    let found = format!(
        "the monotonic clock drifts {raw_ppm} ppm from the raw clock, and {boot_ppm} ppm from \
             the boot clock"
    );
    if boot_ppm > CLOCKS_FAIL_PPM {
        warn(
            found,
            "the host was suspended during the measurement; do not suspend hosts that run nodes",
        )
    } else if raw_ppm > CLOCKS_FAIL_PPM {
        fail(
            found,
            "leases tolerate a clock drift of at most 1 %; check adjtimex and the hypervisor",
        )
    } else if raw_ppm > CLOCKS_WARN_PPM {
        warn(found, "the drift is larger than NTP can cause; check adjtimex and the hypervisor")
    } else {
        pass(found)
    }
}

/// How a node responds to an unauthenticated request. `oarlock doctor` uses it to check whether
/// access control is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnonymousAccess {
    NotProbed,
    Allowed,
    Refused,
    Unresponsive,
}

/// Sends an unauthenticated request to the node, if it is running. The configuration alone is not
/// conclusive, because a cluster requires authentication once it has its first credential.
async fn anonymous(config: &Config, ca: Option<Vec<u8>>) -> AnonymousAccess {
    let mut identity = Identity::default();
    if !config.tls_cert.is_empty() {
        // The client CA has usually signed the node's certificate too.
        let authority = ca.or_else(|| fs::read(&config.tls_client_ca).ok());
        let with = authority.and_then(|text| Identity::default().with_tls(&text, None).ok());
        let Some(with) = with else { return AnonymousAccess::Unresponsive };
        identity = with;
    }
    let endpoints = vec![probe::local_address(&config.api_address)];
    let client = Client::new(Options { endpoints, deadline: CONNECT_DEADLINE, identity });
    match client.list_stale("", None).await {
        Ok(_) => AnonymousAccess::Allowed,
        Err(ClientError::Refused(problem)) if problem.status == 401 => AnonymousAccess::Refused,
        Err(_) => AnonymousAccess::Unresponsive,
    }
}

/// Checks that the node requires credentials from other hosts.
fn access(config: &Config, anonymous: AnonymousAccess) -> Finding {
    const CLOSE: &str = "set auth_required = true on all nodes, restart them, and run `oarlock tokens init` on one \
         of them; clients then need an access token or a certificate";
    let peers_clear = config.peer_tls_cert.is_empty() && !Config::is_loopback(&config.peer_address);
    let wide = &config.api_address;
    let is_implicit = anonymous == AnonymousAccess::Refused && !config.auth_required;
    if anonymous == AnonymousAccess::Allowed {
        fail(format!("{wide} is open to other hosts without authentication"), CLOSE)
    } else if anonymous == AnonymousAccess::Unresponsive {
        let found = format!(
            "{wide} is open to other hosts until the first access token is created; the node did \
             not respond, so this could not be checked"
        );
        warn(found, CLOSE)
    } else if is_implicit && !peers_clear {
        pass("clients must authenticate, because the cluster has access tokens")
    } else if (config.auth_required || is_implicit) && peers_clear {
        warn(
            format!(
                "clients must authenticate, but {} accepts any host as a node",
                config.peer_address
            ),
            "set peer_tls_cert, peer_tls_key and peer_tls_ca on all nodes (`oarlock pki` creates \
             the files)",
        )
    } else if config.auth_required {
        pass("clients must authenticate")
    } else {
        pass("the API listens on loopback only; authentication starts with the first access token")
    }
}

/// Reports listen addresses that do not belong to this host. It binds port 0, because the node may
/// be running on the configured port.
async fn foreign_addresses(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (setting, address) in [
        ("api_address", &config.api_address),
        ("admin_address", &config.admin_address),
        ("redis_address", &config.redis_address),
        ("peer_address", &config.peer_address),
    ] {
        let Some((host, _)) = address.rsplit_once(':') else { continue };
        let bound = timeout(CONNECT_DEADLINE, TcpListener::bind(format!("{host}:0"))).await;
        if matches!(bound, Ok(Err(error)) if error.kind() == io::ErrorKind::AddrNotAvailable) {
            findings.push(fail(
                format!("{setting} is {address}, which is not an address of this host"),
                "correct the setting, or run the doctor on the host that this configuration is for",
            ));
        }
    }
    findings
}

/// Checks that the listeners use TLS.
fn protection(config: &Config) -> Finding {
    let clear = |encrypted: bool, name: &'static str| (!encrypted).then_some(name);
    let clients = clear(!config.tls_cert.is_empty(), "clients");
    let peers = clear(!config.peer_tls_cert.is_empty(), "peers");
    let clear: Vec<&str> = clients.into_iter().chain(peers).collect();
    match clear.join(" and ") {
        clear if clear.is_empty() => pass("all connections are encrypted"),
        clear if config.insecure_bind => warn(
            format!("insecure_bind is set, and connections from {clear} are not encrypted"),
            "restrict these ports to a private network, or enable TLS (`oarlock pki`)",
        ),
        clear => pass(format!("connections from {clear} are not encrypted, but use loopback only")),
    }
}

/// Checks that the Redis address is either free or served by a node.
async fn redis(address: &str) -> Finding {
    let ping = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"PING\r\n").await?;
        let mut reply = [0; 7];
        stream.read_exact(&mut reply).await?;
        Ok::<_, io::Error>(reply)
    };
    match timeout(CONNECT_DEADLINE, ping).await {
        // A node rejects the `PING` if it requires a token or TLS, which still shows that it is
        // running.
        Ok(Ok(reply)) if [&b"+PONG\r\n"[..], b"-NOAUTH", b"-ERR th"].contains(&&reply[..]) => {
            pass(format!("{address} responds to Redis clients"))
        }
        Ok(Ok(_)) => warn(
            format!("a different program is listening on {address}"),
            "stop that program, or choose another redis_address",
        ),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            pass(format!("{address} is available for this node"))
        }
        Ok(Err(_)) | Err(_) => warn(
            format!("{address} does not respond to Redis clients"),
            "check the node's log and the firewall",
        ),
    }
}

/// Checks that this host can connect to the other members. The connections are made concurrently.
async fn peers(config: &Config) -> Finding {
    let others = config.members.iter().filter(|member| member.id != config.node_id);
    let attempts = join_all(others.map(async |member| {
        let address = member.peer_address.as_str();
        let reached = timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await;
        (address, matches!(reached, Ok(Ok(_))))
    }))
    .await;
    let count = attempts.len();
    let missed: Vec<&str> =
        attempts.into_iter().filter(|(_, listens)| !listens).map(|(address, _)| address).collect();
    if missed.is_empty() {
        return pass(format!("all {count} peers are reachable"));
    }
    let found = format!("{} of {count} peers are unreachable: {}", missed.len(), missed.join(", "));
    warn(
        found,
        "this is expected if those nodes have not been started yet, as on the first node of a new \
         cluster; otherwise check their host names, ports and firewalls",
    )
}

/// Fails if the cluster has rejected this node permanently, so that it cannot start.
fn rejection(config: &Config) -> Option<Finding> {
    let file = config.data_dir.join(oarlock_node::REJECTION_FILE);
    let reason = fs::read(&file).ok()?;
    Some(fail(
        format!("{} exists: {}", file.display(), String::from_utf8_lossy(&reason).trim()),
        "the node cannot start; `oarlock serve` prints the next step. See \"Copied and reverted \
         disks\" in docs/operations/membership.md",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn open_files_check_omits_setting_without_configuration() {
        assert!(!open_files(None).found.contains("connections_max"));
        assert!(open_files(Some(&Config::default())).found.contains("connections_max"));
    }

    #[test]
    fn clock_drift_is_distinguished_from_suspension() {
        let off = |ppm: u64| SECOND + Duration::from_micros(ppm);
        assert_eq!(compare(SECOND, off(200), SECOND).verdict, Verdict::Pass);
        assert_eq!(compare(SECOND, off(2_000), SECOND).verdict, Verdict::Warn);
        assert_eq!(compare(SECOND, off(20_000), SECOND).verdict, Verdict::Fail);
        let slept = compare(SECOND, SECOND, SECOND * 3);
        assert!(slept.found.contains("2000000 ppm") && slept.verdict == Verdict::Warn, "{slept:?}");
    }

    #[test]
    fn open_api_fails_and_plaintext_peers_warn() {
        let checked_as = |text: &str, access_probe: AnonymousAccess| {
            access(&Config::parse(text, []).expect("valid"), access_probe)
        };
        let checked = |text: &str| checked_as(text, AnonymousAccess::NotProbed);
        let wide = "api_address = \"0.0.0.0:7400\"\ntls_cert = \"a\"\ntls_key = \"b\"\n";
        let open = checked_as(wide, AnonymousAccess::Allowed);
        assert_eq!(open.verdict, Verdict::Fail, "{open:?}");
        assert!(open.advice.as_ref().is_some_and(|it| it.contains("auth_required")), "{open:?}");
        assert_eq!(checked(&format!("{wide}auth_required = true")).verdict, Verdict::Pass);
        assert_eq!(checked("").verdict, Verdict::Pass, "on loopback");
        assert_eq!(
            checked_as(wide, AnonymousAccess::Refused).verdict,
            Verdict::Pass,
            "there are tokens"
        );
        assert_eq!(
            checked_as(wide, AnonymousAccess::Unresponsive).verdict,
            Verdict::Warn,
            "who knows"
        );
        let peers = "auth_required = true\ninsecure_bind = true\ninsecure_peers = true\n\
                     peer_address = \"0.0.0.0:7401\"";
        assert_eq!(checked(peers).verdict, Verdict::Warn);
        let tokens = peers.replace("auth_required = true\n", "api_address = \"0.0.0.0:7400\"\n");
        assert_eq!(
            checked_as(&tokens, AnonymousAccess::Refused).verdict,
            Verdict::Warn,
            "peers in clear"
        );
    }

    #[tokio::test]
    async fn peers_that_are_not_started_are_described_as_expected() {
        let mut config = Config::default();
        for member in &mut config.members {
            // No process can listen on port 0.
            member.peer_address = "127.0.0.1:0".to_owned();
        }
        let finding = peers(&config).await;
        assert_eq!(finding.verdict, Verdict::Warn);
        assert!(finding.advice.is_some_and(|it| it.contains("expected if those nodes have not")));
    }

    #[test]
    fn service_config_defaults_to_systemd_state_directory() {
        let mut config = Config::default();
        assert_eq!(apply_unit_data_dir(Path::new("node1.toml"), &mut config), None);
        assert!(apply_unit_data_dir(Path::new("/etc/oarlock/oarlock.toml"), &mut config).is_some());
        assert_eq!(config.data_dir, Path::new(STATE_DIRECTORY));
    }
}
