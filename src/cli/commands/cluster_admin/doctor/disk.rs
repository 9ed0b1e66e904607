//! Checks the disk of a data directory: file system, free space, permissions and fsync latency.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use oarlock_node::config::Config;
use oarlock_platform::platform;
use rustix::fs::statvfs;
use rustix::process::geteuid;
use tokio::time::timeout;

use super::{Check, Finding, fail, pass, warn};

/// The directory that systemd creates for `cluster/oarlock.service`.
pub(super) const STATE_DIRECTORY: &str = "/var/lib/oarlock";

/// Timeout of all disk checks together. A disk that exceeds it is too slow for the Raft log.
pub(super) const DISK_DEADLINE: Duration = Duration::from_secs(10);
/// The number of fsyncs to measure, and the time limit for the measurement.
const SYNCS: usize = 50;
const SYNCS_MAX: Duration = Duration::from_secs(2);
/// Approximate size of one log record.
const SYNC_BYTES: usize = 4096;

/// Returns the data directory or its nearest existing ancestor. The check creates no directories.
fn nearest(data_dir: &Path) -> PathBuf {
    let there =
        data_dir.ancestors().find(|dir| dir.exists()).filter(|dir| !dir.as_os_str().is_empty());
    there.unwrap_or(Path::new(".")).to_owned()
}

pub(super) async fn examine(config: &Config) -> Vec<Check> {
    let config = config.clone();
    let checking = tokio::task::spawn_blocking(move || {
        let dir = nearest(&config.data_dir);
        let mut checks =
            vec![kind(&dir).named("file system"), space(&dir, &config).named("disk space")];
        checks.extend(writing(&dir, &config));
        checks
    });
    let stuck = match timeout(DISK_DEADLINE, checking).await {
        Ok(Ok(checks)) => return checks,
        Ok(Err(error)) => fail(error.to_string(), "please report this bug"),
        Err(_) => {
            let found = format!("the disk did not respond within {} s", DISK_DEADLINE.as_secs());
            fail(found, "check the disk and the kernel log")
        }
    };
    vec![stuck.named("disk")]
}

fn kind(dir: &Path) -> Finding {
    let known = match platform().file_system(dir) {
        Ok(known) => known,
        Err(error) => {
            let found = format!("{}: {error}", dir.display());
            return fail(found, "correct data_dir");
        }
    };
    let found = format!("{} is on {}", dir.display(), known.unwrap_or("an unknown file system"));
    match known {
        Some("tmpfs" | "ramfs") => fail(
            found,
            "an in-memory file system loses acknowledged data at a reboot; put data_dir on a disk",
        ),
        Some("nfs" | "cifs" | "smb2" | "fuse") => warn(
            found,
            "durability and availability depend on the file server; prefer a local disk",
        ),
        Some("overlay") => warn(
            found,
            "data in a container's writable layer is deleted with the container; mount a volume",
        ),
        _ => pass(found),
    }
}

fn space(dir: &Path, config: &Config) -> Finding {
    let stat = match statvfs(dir) {
        Ok(stat) => stat,
        Err(error) => return fail(error.to_string(), "correct data_dir"),
    };
    let reserve = fs::metadata(config.data_dir.join("reserve"));
    let has_reserve = reserve.is_ok_and(|it| it.len() == config.reserve_bytes);
    check_free_space(stat.f_bavail.saturating_mul(stat.f_frsize), has_reserve, config)
}

fn check_free_space(free: u64, has_reserve: bool, config: &Config) -> Finding {
    let found = format!("{} MiB free", free >> 20);
    // A node needs the reserve file plus the same amount of free space. It also preallocates two
    // log segments.
    let needed = config.reserve_bytes.saturating_mul(if has_reserve { 1 } else { 2 });
    let plenty =
        config.reserve_bytes.saturating_mul(4).saturating_add(config.log_segment_bytes * 4);
    match free {
        _ if free < needed => fail(
            found,
            "no new locks are granted until twice reserve_bytes is free; free some disk space",
        ),
        _ if free < plenty => warn(
            found,
            "the log and the snapshots need several times reserve_bytes; free some disk space",
        ),
        _ => pass(found),
    }
}

/// Checks the directory's permissions and fsync latency by writing a temporary file.
fn writing(dir: &Path, config: &Config) -> Vec<Check> {
    let probe = dir.join(format!(".oarlock-doctor-{}", std::process::id()));
    let measured = measure(&probe);
    // The file may not exist.
    let _ = fs::remove_file(&probe);
    let took = match measured {
        Ok(took) => took,
        Err(error) => return vec![unwritable(dir, &config.data_dir, &error).named("permissions")],
    };
    vec![permissions(dir, config).named("permissions"), syncs(&took, config).named("sync")]
}

/// Evaluates a write error in `dir`, which is the data directory or its nearest existing ancestor.
fn unwritable(dir: &Path, data_dir: &Path, error: &io::Error) -> Finding {
    let found = format!("{}: {error}", dir.display());
    if dir == data_dir {
        fail(
            found,
            "run the doctor as the service user, who must own the directory and be able to write \
             to it",
        )
    } else if data_dir == Path::new(STATE_DIRECTORY)
        && error.kind() == io::ErrorKind::PermissionDenied
    {
        pass(format!(
            "systemd creates {STATE_DIRECTORY} at the first start; run the doctor again then to \
             measure fsync latency"
        ))
    } else {
        let command = format!("install -d -m 0700 -o oarlock -g oarlock {}", data_dir.display());
        fail(found, format!("create the data directory for the service user, as root: {command}"))
    }
}

fn measure(probe: &Path) -> io::Result<Vec<Duration>> {
    let mut file = File::options().write(true).create_new(true).open(probe)?;
    let started_at = Instant::now();
    let mut took = Vec::with_capacity(SYNCS);
    while took.is_empty() || (took.len() < SYNCS && started_at.elapsed() < SYNCS_MAX) {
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
        let found =
            format!("{} can be created (its parent has mode {mode:o})", config.data_dir.display());
        return pass(found);
    }
    let open = format!("other users can access {} (mode {mode:o})", dir.display());
    match mode {
        mode if is_own && mode & 0o077 != 0 => warn(
            open,
            "the log contains lease IDs, which allow releasing locks; chmod 700 this directory \
             (safe while the node runs)",
        ),
        // Group access is allowed if another user owns the directory, as with Kubernetes volumes.
        mode if mode & 0o007 != 0 => warn(
            open,
            "the log contains lease IDs, which allow releasing locks; chmod o= this directory, as \
             its owner",
        ),
        _ => pass(format!("{} is not accessible to other users (mode {mode:o})", dir.display())),
    }
}

/// Evaluates fsync latencies, which must be sorted.
fn syncs(took: &[Duration], config: &Config) -> Finding {
    let (Some(most), median) = (took.last().copied(), took[took.len() / 2]) else {
        return fail("nothing was measured", "please report this bug");
    };
    let found = format!("{} fsyncs: median {median:.1?}, max {most:.1?}", took.len());
    let heartbeat = Duration::from_millis(config.heartbeat_interval_ms);
    if median > Duration::from_millis(config.election_timeout_min_ms) {
        fail(found, "an fsync takes longer than the election timeout; use a faster disk")
    } else if most > heartbeat {
        warn(
            found,
            "some fsyncs take longer than the heartbeat interval; check whether the disk is shared \
             or busy",
        )
    } else {
        pass(found)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    #[test]
    fn advice_for_missing_data_dir_never_changes_parent() {
        let checked = |data_dir: &str| {
            let denied = io::Error::from(io::ErrorKind::PermissionDenied);
            unwritable(Path::new("/var/lib"), Path::new(data_dir), &denied)
        };
        assert_eq!(checked(STATE_DIRECTORY).verdict, Verdict::Pass);
        let other = checked("/var/lib/locks");
        assert_eq!(other.verdict, Verdict::Fail);
        assert!(other.advice.is_some_and(|it| it.ends_with(" /var/lib/locks")));
    }

    #[test]
    fn missing_reserve_file_doubles_required_space() {
        let config = Config { reserve_bytes: 64 << 20, ..Config::default() };
        assert_eq!(check_free_space(121 << 20, false, &config).verdict, Verdict::Fail);
        assert_eq!(check_free_space(121 << 20, true, &config).verdict, Verdict::Warn);
        assert_eq!(check_free_space(128 << 20, false, &config).verdict, Verdict::Warn);
    }

    #[test]
    fn fsync_latency_is_compared_with_raft_timeouts() {
        let config = Config::default();
        let ms = Duration::from_millis;
        let checked = |took: &[Duration]| syncs(took, &config).verdict;
        assert_eq!(checked(&[ms(1), ms(2), ms(3)]), Verdict::Pass);
        assert_eq!(checked(&[ms(1), ms(2), ms(150)]), Verdict::Warn);
        assert_eq!(checked(&[ms(1), ms(600), ms(700)]), Verdict::Fail);
    }

    #[test]
    fn data_dir_readable_by_others_warns() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        let checked = |mode: u32| {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode))
                .expect("its mode is set");
            permissions(dir.path(), &config)
        };
        let open = checked(0o755);
        assert!(open.advice.as_ref().is_some_and(|it| it.contains("chmod 700")), "{open:?}");
        assert_eq!(checked(0o750).verdict, Verdict::Warn);
        assert_eq!(checked(0o700).verdict, Verdict::Pass);
    }

    #[test]
    fn tmpfs_fails_file_system_check() {
        let shm = kind(Path::new("/dev/shm"));
        assert_eq!(shm.verdict, Verdict::Fail, "{shm:?}");
    }

    #[test]
    fn missing_data_dir_falls_back_to_existing_ancestor() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(nearest(&dir.path().join("a/b")), dir.path());
        assert_eq!(nearest(Path::new("not-there")), Path::new("."));
    }
}
