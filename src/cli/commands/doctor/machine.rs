//! Checks this machine before a node with one configuration starts on it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use oarlock_client::{Client, ClientError, Identity, Options};
use oarlock_node::FirstStart;
use oarlock_node::config::Config;
use rustix::fs::{statfs, statvfs};
use rustix::process::{Resource, geteuid, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Check, Finding, certificates, fail, pass, warn};
use crate::cli::cluster::probe;

/// A disk that takes longer than this is too slow for a log.
const DISK_DEADLINE: Duration = Duration::from_secs(10);
/// Syncs that are measured, and for how long at most.
const SYNCS: usize = 50;
const SYNCS_MAX: Duration = Duration::from_secs(2);
/// Roughly the size of one record of the log.
const SYNC_BYTES: usize = 4096;

/// Descriptors that a node needs besides those of clients: for peers, log, state and snapshots.
const DESCRIPTORS_OWN: u64 = 256;

/// How long the clocks are compared.
const CLOCKS_OVER: Duration = Duration::from_secs(1);
/// Leases allow two clocks to differ by 1 %. NTP changes the rate of a clock by 500 parts in a
/// million at most.
const CLOCKS_FAIL_PPM: u64 = 10_000;
const CLOCKS_WARN_PPM: u64 = 1_000;

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

/// Kinds of file systems by the numbers that Linux gives them.
#[rustfmt::skip]
const FILE_SYSTEMS: &[(i64, &str)] = &[
    (0xef53, "ext4"), (0x5846_5342, "xfs"), (0x9123_683e, "btrfs"), (0x2fc1_2fc1, "zfs"),
    (0xf2f5_2010, "f2fs"), (0x794c_7630, "overlay"), (0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs"),
    (0x6969, "nfs"), (0xff53_4d42, "cifs"), (0xfe53_4d42, "smb2"), (0x6573_5546, "fuse"),
];

pub(super) async fn examine(path: &Path, ca: Option<Vec<u8>>) -> Vec<Check> {
    let config = match Config::load(Some(path)) {
        Ok(config) => config,
        Err(errors) => {
            let advice = "correct the file or the variables; cluster/sample.toml has every setting";
            let invalid = fail(errors.to_string(), advice);
            return vec![invalid.named("configuration"), open_files(None).named("open files")];
        }
    };
    let (configured, node_id) = configuration(path, &config).await;
    let mut checks = vec![configured.named("configuration")];
    checks.extend(user(&config).map(|finding| finding.named("user")));
    checks.extend(of_disk(&config).await);
    checks.push(open_files(Some(&config)).named("open files"));
    checks.push(clocks().await.named("clocks"));
    checks.push(protection(&config).named("protection"));
    let answered = if config.is_open_to_anybody() {
        anonymous(&config, ca).await
    } else {
        Anonymous::NotAsked
    };
    checks.push(access(&config, answered).named("access"));
    checks.extend(certificates::examine(&config, node_id));
    checks.push(peers(&config).await.named("peers"));
    if !config.redis_address.is_empty() {
        checks.push(redis(&config.redis_address).await.named("redis"));
    }
    checks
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

/// The data directory, or its nearest parent that exists. The check creates no directory.
fn nearest(data_dir: &Path) -> PathBuf {
    let there =
        data_dir.ancestors().find(|dir| dir.exists()).filter(|dir| !dir.as_os_str().is_empty());
    there.unwrap_or(Path::new(".")).to_owned()
}

async fn of_disk(config: &Config) -> Vec<Check> {
    let config = config.clone();
    let looking = tokio::task::spawn_blocking(move || {
        let dir = nearest(&config.data_dir);
        let mut checks =
            vec![kind(&dir).named("file system"), space(&dir, &config).named("disk space")];
        checks.extend(writing(&dir, &config));
        checks
    });
    let stuck = match timeout(DISK_DEADLINE, looking).await {
        Ok(Ok(checks)) => return checks,
        Ok(Err(error)) => fail(error.to_string(), "please report this"),
        Err(_) => {
            let found = format!("no answer within {DISK_DEADLINE:?}");
            fail(found, "look at the disk and at the kernel's messages")
        }
    };
    vec![stuck.named("disk")]
}

fn kind(dir: &Path) -> Finding {
    let number = match statfs(dir) {
        Ok(stat) => stat.f_type,
        Err(error) => {
            let found = format!("{}: {error}", dir.display());
            return fail(found, "correct data_dir");
        }
    };
    let known = FILE_SYSTEMS.iter().find(|(of, _)| *of == number).map(|(_, name)| *name);
    let found = format!("{} is on {}", dir.display(), known.unwrap_or("another file system"));
    match known {
        Some("tmpfs" | "ramfs") => fail(
            found,
            "memory forgets with the power: what was acknowledged would be lost; use a disk",
        ),
        Some("nfs" | "cifs" | "smb2" | "fuse") => warn(
            found,
            "a sync is as good as the server's, and its outage is this node's; prefer a local disk",
        ),
        Some("overlay") => {
            warn(found, "the layer of a container goes with the container; mount a volume")
        }
        _ => pass(found),
    }
}

fn space(dir: &Path, config: &Config) -> Finding {
    let stat = match statvfs(dir) {
        Ok(stat) => stat,
        Err(error) => return fail(error.to_string(), "correct data_dir"),
    };
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let found = format!("{} MiB free", free >> 20);
    // With the reserve in place as much again must be free, and two segments are made in advance.
    let needed = config.reserve_bytes;
    let plenty = needed.saturating_mul(4).saturating_add(config.log_segment_bytes * 4);
    match free {
        _ if free < needed => {
            fail(found, "with less than reserve_bytes free no new lock is granted: make room")
        }
        _ if free < plenty => {
            warn(found, "log and snapshots grow to a few times reserve_bytes: make room")
        }
        _ => pass(found),
    }
}

/// Checks the permissions of the directory, and how long a sync takes.
fn writing(dir: &Path, config: &Config) -> Vec<Check> {
    let probe = dir.join(format!(".oarlock-doctor-{}", std::process::id()));
    let measured = measure(&probe);
    // The file may not exist.
    let _ = fs::remove_file(&probe);
    let took = match measured {
        Ok(took) => took,
        Err(error) => {
            let found = format!("{}: {error}", dir.display());
            let advice = "run as the user of the service; make the directory its own and writable";
            return vec![fail(found, advice).named("permissions")];
        }
    };
    vec![permissions(dir, config).named("permissions"), syncs(&took, config).named("sync")]
}

fn measure(probe: &Path) -> io::Result<Vec<Duration>> {
    let mut file = File::options().write(true).create_new(true).open(probe)?;
    let began = Instant::now();
    let mut took = Vec::with_capacity(SYNCS);
    while took.is_empty() || (took.len() < SYNCS && began.elapsed() < SYNCS_MAX) {
        let start = Instant::now();
        file.write_all(&[0; SYNC_BYTES])?;
        file.sync_data()?;
        took.push(start.elapsed());
    }
    took.sort_unstable();
    Ok(took)
}

fn permissions(dir: &Path, config: &Config) -> Finding {
    let found = match fs::metadata(dir) {
        Ok(found) => found,
        Err(error) => return fail(error.to_string(), "correct data_dir"),
    };
    let mode = found.mode() & 0o777;
    let is_own = found.uid() == geteuid().as_raw();
    if dir != config.data_dir {
        let found = format!("{} can be made ({mode:o} above it)", config.data_dir.display());
        return pass(found);
    }
    let open = format!("others can look into {} ({mode:o})", dir.display());
    match mode {
        mode if is_own && mode & 0o077 != 0 => warn(
            open,
            "the log holds lease ids, which are rights to release: chmod 700 this directory; a \
             running node does not mind",
        ),
        // The node may get access by the group, as with the volumes of Kubernetes.
        mode if mode & 0o007 != 0 => warn(
            open,
            "the log holds lease ids, which are rights to release: chmod o= this directory, as its \
             owner",
        ),
        _ => pass(format!("{} is closed to others ({mode:o})", dir.display())),
    }
}

/// Judges the sorted times of the syncs.
fn syncs(took: &[Duration], config: &Config) -> Finding {
    let (Some(most), median) = (took.last().copied(), took[took.len() / 2]) else {
        return fail("nothing was measured", "please report this");
    };
    let found = format!("{} syncs: median {median:.1?}, most {most:.1?}", took.len());
    let heartbeat = Duration::from_millis(config.heartbeat_interval_ms);
    if median > Duration::from_millis(config.election_timeout_min_ms) {
        fail(found, "a sync takes longer than an election: use another disk")
    } else if most > heartbeat {
        warn(found, "some syncs take longer than a heartbeat: is the disk shared or busy?")
    } else {
        pass(found)
    }
}

fn open_files(config: Option<&Config>) -> Finding {
    // No limit is more than enough.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let clients = config.map_or(0, |config| u64::try_from(config.connections_max).unwrap_or(0));
    let found = format!("{limit} descriptors in this shell, {clients} connections configured");
    if limit < DESCRIPTORS_OWN {
        fail(found, "a node needs at least 256: raise `ulimit -n` or LimitNOFILE=")
    } else if limit < clients.saturating_add(DESCRIPTORS_OWN) {
        warn(
            found,
            "raise `ulimit -n` or LimitNOFILE= above connections_max, or lower that; a service has \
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
    use std::os::unix::fs::PermissionsExt;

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
    fn syncs_are_judged_by_heartbeats_and_elections() {
        let config = Config::default();
        let ms = Duration::from_millis;
        let judged = |took: &[Duration]| syncs(took, &config).verdict;
        assert_eq!(judged(&[ms(1), ms(2), ms(3)]), Verdict::Pass);
        assert_eq!(judged(&[ms(1), ms(2), ms(150)]), Verdict::Warn);
        assert_eq!(judged(&[ms(1), ms(600), ms(700)]), Verdict::Fail);
    }

    #[test]
    fn a_data_directory_that_others_can_look_into_is_warned_of() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        let judged = |mode: u32| {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode))
                .expect("its mode is set");
            permissions(dir.path(), &config)
        };
        let open = judged(0o755);
        assert!(open.advice.is_some_and(|it| it.contains("chmod 700")), "{open:?}");
        assert_eq!(judged(0o750).verdict, Verdict::Warn);
        assert_eq!(judged(0o700).verdict, Verdict::Pass);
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
        assert!(open.advice.is_some_and(|it| it.contains("auth_required")), "{open:?}");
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
    fn the_memory_file_system_of_linux_is_no_disk() {
        let shm = kind(Path::new("/dev/shm"));
        assert_eq!(shm.verdict, Verdict::Fail, "{shm:?}");
    }

    #[test]
    fn a_directory_that_is_not_there_is_judged_by_the_one_above_it() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(nearest(&dir.path().join("a/b")), dir.path());
        assert_eq!(nearest(Path::new("not-there")), Path::new("."));
    }
}
