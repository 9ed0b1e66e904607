//! Checks this machine before a node with one configuration starts on it.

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
use rustix::process::{Resource, geteuid, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::disk::{self, DISK_DEADLINE, STATE_DIRECTORY};
use super::{Check, Finding, certificates, dates, fail, pass, warn};
use crate::cli::cluster::probe;

/// Descriptors that a node needs besides those of clients: for peers, log, state and snapshots.
const DESCRIPTORS_OWN: u64 = 256;

/// How long the clocks are compared.
const CLOCKS_OVER: Duration = Duration::from_secs(1);
/// Leases allow two clocks to differ by 1 %. NTP changes the rate of a clock by 500 parts in a
/// million at most.
const CLOCKS_FAIL_PPM: u64 = 10_000;
const CLOCKS_WARN_PPM: u64 = 1_000;

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

pub(super) async fn examine(path: &Path, ca: Option<Vec<u8>>) -> Vec<Check> {
    let mut config = match Config::load(Some(path)) {
        Ok(config) => config,
        Err(errors) => {
            let advice = "correct the file or the variables; cluster/sample.toml has every setting";
            let invalid = fail(errors.to_string(), advice);
            return vec![invalid.named("configuration"), open_files(None).named("open files")];
        }
    };
    let of_unit = heed_unit(path, &mut config);
    let (configured, node_id) = configuration(path, &config).await;
    let mut checks = vec![configured.named("configuration")];
    let doubts = config.doubts.iter().map(|doubt| warn(doubt, "correct the file"));
    checks.extend(doubts.chain(of_unit).map(|finding| finding.named("file")));
    checks.extend(user(&config).map(|finding| finding.named("user")));
    checks.extend(disk::examine(&config).await);
    checks.push(open_files(Some(&config)).named("open files"));
    checks.push(clocks().await.named("clocks"));
    let others = config.members.iter().filter(|member| member.id != config.node_id);
    let addresses = others.map(|member| member.api_address.as_str()).collect();
    let date = dates::examine(addresses, !config.tls_cert.is_empty()).await;
    checks.extend(date.map(|finding| finding.named("date")));
    checks.extend(foreign_addresses(&config).await.into_iter().map(|it| it.named("listeners")));
    checks.push(protection(&config).named("protection"));
    let answered = if config.is_open_to_anybody() {
        anonymous(&config, ca).await
    } else {
        Anonymous::NotAsked
    };
    checks.push(access(&config, answered).named("access"));
    checks.extend(certificates::examine(&config, node_id));
    checks.push(peers(&config).await.named("peers"));
    checks.extend(audit(&config).map(|finding| finding.named("audit")));
    if !config.redis_address.is_empty() {
        checks.push(redis(&config.redis_address).await.named("redis"));
    }
    checks
}

/// The service keeps its data in the directory of its unit if its configuration names none, so the doctor looks there.
fn heed_unit(path: &Path, config: &mut Config) -> Option<Finding> {
    let is_unset = config.data_dir == Config::default().data_dir && !config.data_dir.exists();
    if !is_unset || !path.starts_with("/etc/oarlock") {
        return None;
    }
    config.data_dir = STATE_DIRECTORY.into();
    Some(warn(
        format!("{} has no data_dir; under systemd it is {STATE_DIRECTORY}", path.display()),
        format!(
            "write data_dir = \"{STATE_DIRECTORY}\": an earlier release does not find it by itself"
        ),
    ))
}

/// Whether the audit file, if there is one, is kept from filling its disk.
fn audit(config: &Config) -> Option<Finding> {
    let name = config.audit_file.display();
    let retention = config.audit_retention();
    if config.audit_file.as_os_str().is_empty() {
        None
    } else if retention.is_undecided(&config.audit_file) {
        Some(warn(format!("the node does not rotate {name}"), UNBOUNDED_ADVICE))
    } else if retention == Retention::External {
        Some(pass(format!("{name} is left to another program")))
    } else {
        Some(pass(format!("the node rotates {name}")))
    }
}

/// Whether the data directory is that of this machine, and the id of its node, which it may know better
/// than the configuration.
async fn configuration(path: &Path, config: &Config) -> (Finding, u64) {
    let path = path.display();
    let looked_at = config.clone();
    let looking = tokio::task::spawn_blocking(move || {
        oarlock_node::node_id(&looked_at, &FirstStart::default())
    });
    match timeout(DISK_DEADLINE, looking).await {
        Ok(Ok(Err(error))) => {
            let found = format!("{path} can be read, but the node does not start: {error}");
            let advice =
                "correct that; if a file cannot be read, run the doctor as the user of the service";
            (fail(found, advice), config.node_id)
        }
        Ok(Ok(Ok(id))) => (pass(format!("{path} is valid: node {id}")), id),
        // The checks of the disk report the details.
        Ok(Err(_)) | Err(_) => {
            (pass(format!("{path} is valid: node {}", config.node_id)), config.node_id)
        }
    }
}

/// Warns root, who can read every file, that the service may not.
fn user(config: &Config) -> Option<Finding> {
    let owner = fs::metadata(&config.data_dir).ok()?.uid();
    (geteuid().is_root() && owner != 0).then(|| {
        warn(
            format!("this is root, and {} belongs to user {owner}", config.data_dir.display()),
            "run the doctor as the user of the service, which may read less: runuser -u oarlock -- oarlock doctor …",
        )
    })
}

fn open_files(config: Option<&Config>) -> Finding {
    // A node raises its limit as far as it may. No limit is more than enough.
    let limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let clients = config.map_or(0, |config| u64::try_from(config.connections_max).unwrap_or(0));
    let found = format!(
        "up to {limit} descriptors for a node of this shell, {clients} connections configured"
    );
    if limit < DESCRIPTORS_OWN {
        fail(found, "a node needs at least 256: raise `ulimit -Hn` or LimitNOFILE=")
    } else if limit < clients.saturating_add(DESCRIPTORS_OWN) {
        warn(
            found,
            "raise `ulimit -Hn` or LimitNOFILE= above connections_max, or lower that; a service has \
             a limit of its own",
        )
    } else {
        pass(found)
    }
}

/// Whether the clock that measures leases runs at the same rate as the other clocks of this
/// machine.
async fn clocks() -> Finding {
    let read = || [ClockId::Monotonic, ClockId::MonotonicRaw, ClockId::Boottime].map(clock_gettime);
    let before = read();
    tokio::time::sleep(CLOCKS_OVER).await;
    let after = read();
    let passed =
        |clock: usize| Duration::try_from(after[clock] - before[clock]).unwrap_or_default();
    compare(passed(0), passed(1), passed(2))
}

fn compare(monotonic: Duration, raw: Duration, boot: Duration) -> Finding {
    let apart = |other: Duration| {
        let apart_ns = monotonic.abs_diff(other).as_nanos();
        u64::try_from(apart_ns * 1_000_000 / monotonic.as_nanos().max(1)).unwrap_or(u64::MAX)
    };
    let raw_ppm = apart(raw);
    let boot_ppm = apart(boot);
    let found =
        format!("the monotonic clock is {raw_ppm} ppm from raw, {boot_ppm} ppm from boot time");
    if boot_ppm > CLOCKS_FAIL_PPM {
        warn(found, "the machine was suspended meanwhile: do not suspend machines with nodes")
    } else if raw_ppm > CLOCKS_FAIL_PPM {
        fail(found, "leases allow 1 % between two clocks: look at adjtimex and the hypervisor")
    } else if raw_ppm > CLOCKS_WARN_PPM {
        warn(found, "more than NTP slews: look at adjtimex and the hypervisor")
    } else {
        pass(found)
    }
}

/// How the node answers a request without credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Anonymous {
    NotAsked,
    LetIn,
    Refused,
    Silent,
}

/// Asks the node of this configuration, if it runs. The first credential of a cluster closes it,
/// whatever the configuration says.
async fn anonymous(config: &Config, ca: Option<Vec<u8>>) -> Anonymous {
    let mut identity = Identity::default();
    if !config.tls_cert.is_empty() {
        // The authority of the clients usually signed the node's certificate as well.
        let authority = ca.or_else(|| fs::read(&config.tls_client_ca).ok());
        let with = authority.and_then(|text| Identity::default().with_tls(&text, None).ok());
        let Some(with) = with else { return Anonymous::Silent };
        identity = with;
    }
    let endpoints = vec![probe::from_here(&config.api_address)];
    let client = Client::new(Options { endpoints, deadline: CONNECT_DEADLINE, identity });
    match client.list_stale("", None).await {
        Ok(_) => Anonymous::LetIn,
        Err(ClientError::Refused(problem)) if problem.status == 401 => Anonymous::Refused,
        Err(_) => Anonymous::Silent,
    }
}

/// Whether the node requires credentials from other machines.
fn access(config: &Config, anonymous: Anonymous) -> Finding {
    const CLOSE: &str = "set auth_required = true on all nodes, restart them, and run `oarlock tokens \
                         init` on one of them; clients then bring a token or a certificate";
    let peers_clear = config.peer_tls_cert.is_empty() && !Config::is_loopback(&config.peer_address);
    let wide = &config.api_address;
    let unsaid = anonymous == Anonymous::Refused && !config.auth_required;
    if anonymous == Anonymous::LetIn {
        fail(format!("{wide} is open to other machines without credentials"), CLOSE)
    } else if anonymous == Anonymous::Silent {
        let found = format!(
            "{wide} is for other machines, and open to them until there is a token; no node \
             answered here that would tell"
        );
        warn(found, CLOSE)
    } else if unsaid && !peers_clear {
        pass("callers must authenticate, because the cluster has tokens")
    } else if (config.auth_required || unsaid) && peers_clear {
        warn(
            format!(
                "tokens are required, but {} accepts every machine as a node",
                config.peer_address
            ),
            "set peer_tls_cert, its key and peer_tls_ca on all nodes (`oarlock pki` makes them)",
        )
    } else if config.auth_required {
        pass("callers must authenticate")
    } else {
        pass("only this machine reaches the API; tokens close it once there are some")
    }
}

/// The listeners whose address is not one of this machine. Any port will do, because the node may be running.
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
                format!("{setting} is {address}, which is no address of this machine"),
                "correct it, or run the doctor on the machine of this configuration",
            ));
        }
    }
    findings
}

/// Whether the listeners are encrypted.
fn protection(config: &Config) -> Finding {
    let clear = |encrypted: bool, name: &'static str| (!encrypted).then_some(name);
    let clients = clear(!config.tls_cert.is_empty(), "clients");
    let peers = clear(!config.peer_tls_cert.is_empty(), "peers");
    let clear: Vec<&str> = clients.into_iter().chain(peers).collect();
    match clear.join(" and ") {
        clear if clear.is_empty() => pass("all connections are encrypted"),
        clear if config.insecure_bind => warn(
            format!("insecure_bind is set, and connections of {clear} are not encrypted"),
            "let only a private network reach their ports, or give them certificates (`oarlock pki`)",
        ),
        clear => {
            pass(format!("connections of {clear} are not encrypted, and stay on this machine"))
        }
    }
}

/// Whether a running node answers clients of Redis.
async fn redis(address: &str) -> Finding {
    let ask = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"PING\r\n").await?;
        let mut reply = [0; 7];
        stream.read_exact(&mut reply).await?;
        Ok::<_, io::Error>(reply)
    };
    match timeout(CONNECT_DEADLINE, ask).await {
        // A node with tokens refuses a client without one, and a node with TLS a client without TLS.
        Ok(Ok(reply)) if [&b"+PONG\r\n"[..], b"-NOAUTH", b"-ERR th"].contains(&&reply[..]) => {
            pass(format!("{address} answers clients of Redis"))
        }
        Ok(Ok(_)) => warn(
            format!("something else than this node answers at {address}"),
            "stop it, or choose another redis_address",
        ),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            pass(format!("{address} is free for this node"))
        }
        Ok(Err(_)) | Err(_) => warn(
            format!("{address} does not answer clients of Redis"),
            "look at the log of the node and at firewalls",
        ),
    }
}

/// Whether this machine can reach the other members. Tries all of them at once.
async fn peers(config: &Config) -> Finding {
    let others = config.members.iter().filter(|member| member.id != config.node_id);
    let asked = join_all(others.map(async |member| {
        let address = member.peer_address.as_str();
        let reached = timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await;
        (address, matches!(reached, Ok(Ok(_))))
    }))
    .await;
    let count = asked.len();
    let missed: Vec<&str> =
        asked.into_iter().filter(|(_, listens)| !listens).map(|(address, _)| address).collect();
    if missed.is_empty() {
        return pass(format!("all {count} others listen"));
    }
    let found = format!("{} of {count} others do not listen: {}", missed.len(), missed.join(", "));
    warn(found, "do they run? are names, ports and firewalls right?")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::doctor::Verdict;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn clocks_apart_are_found_and_suspension_is_told_apart() {
        let off = |ppm: u64| SECOND + Duration::from_micros(ppm);
        assert_eq!(compare(SECOND, off(200), SECOND).verdict, Verdict::Pass);
        assert_eq!(compare(SECOND, off(2_000), SECOND).verdict, Verdict::Warn);
        assert_eq!(compare(SECOND, off(20_000), SECOND).verdict, Verdict::Fail);
        let slept = compare(SECOND, SECOND, SECOND * 3);
        assert!(slept.found.contains("2000000 ppm") && slept.verdict == Verdict::Warn, "{slept:?}");
    }

    #[test]
    fn a_wide_api_that_asks_nobody_fails_and_peers_in_clear_are_warned_of() {
        let judged_as = |text: &str, answered: Anonymous| {
            access(&Config::parse(text, []).expect("valid"), answered)
        };
        let judged = |text: &str| judged_as(text, Anonymous::NotAsked);
        let wide = "api_address = \"0.0.0.0:7400\"\ntls_cert = \"a\"\ntls_key = \"b\"\n";
        let open = judged_as(wide, Anonymous::LetIn);
        assert_eq!(open.verdict, Verdict::Fail, "{open:?}");
        assert!(open.advice.as_ref().is_some_and(|it| it.contains("auth_required")), "{open:?}");
        assert_eq!(judged(&format!("{wide}auth_required = true")).verdict, Verdict::Pass);
        assert_eq!(judged("").verdict, Verdict::Pass, "on loopback");
        assert_eq!(judged_as(wide, Anonymous::Refused).verdict, Verdict::Pass, "there are tokens");
        assert_eq!(judged_as(wide, Anonymous::Silent).verdict, Verdict::Warn, "who knows");
        let peers = "auth_required = true\ninsecure_bind = true\ninsecure_peers = true\n\
                     peer_address = \"0.0.0.0:7401\"";
        assert_eq!(judged(peers).verdict, Verdict::Warn);
        let tokens = peers.replace("auth_required = true\n", "api_address = \"0.0.0.0:7400\"\n");
        assert_eq!(judged_as(&tokens, Anonymous::Refused).verdict, Verdict::Warn, "peers in clear");
    }

    #[test]
    fn a_configuration_of_the_service_without_a_data_directory_has_that_of_the_unit() {
        let mut config = Config::default();
        assert_eq!(heed_unit(Path::new("node1.toml"), &mut config), None);
        assert!(heed_unit(Path::new("/etc/oarlock/oarlock.toml"), &mut config).is_some());
        assert_eq!(config.data_dir, Path::new(STATE_DIRECTORY));
    }
}
