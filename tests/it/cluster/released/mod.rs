//! The current build opens the data that released builds stored. `tests/compat/released` has a
//! recording of each release: three data directories, a backup, and the responses of its API.

mod data;
mod nodes;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// Each released commit, with the feature level of its recording.
const RELEASES: [(&str, u16); 8] = [
    ("7118416", 1),
    ("4e98346", 4),
    ("31b3107", 5),
    ("0a61229", 6),
    ("90e2901", 7),
    ("dfcfce9", 8),
    ("a314128", 8),
    ("0d52703", 9),
];

/// Recordings from this feature level on contain Redis keys and `features.json`.
const LEVEL_OF_PAYLOADS: u16 = 3;

/// Recordings from this feature level on contain identities and `usage.json`.
const LEVEL_OF_IDENTITIES: u16 = 7;

const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// Log segments are preallocated to this size. The recorded segments omit their trailing zeros.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

/// Response fields whose values depend on the time of the request.
const TIMERS: [&str; 6] =
    ["held_ms", "renewed_ms_ago", "remaining_ms", "waiting_ms", "ends_in_ms", "lock_delay_ms"];

fn recordings_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/released")
}

/// The directory of one release in `tests/compat/released`.
struct Recording {
    commit: &'static str,
    level: u16,
}

impl Recording {
    fn all() -> impl Iterator<Item = Self> {
        RELEASES.into_iter().map(|(commit, level)| Self { commit, level })
    }

    fn path(&self, name: &str) -> PathBuf {
        recordings_dir().join(self.commit).join(name)
    }

    fn response(&self, file: &str) -> Value {
        let text = fs::read_to_string(self.path(file)).expect("the file is readable");
        serde_json::from_str(&text).expect("the JSON parses")
    }

    /// Returns the recorded list of locks, without the [`TIMERS`].
    fn locks(&self) -> Value {
        let mut locks = self.response("locks.json")["locks"].take();
        for lock in locks.as_array_mut().expect("a list of locks") {
            let fields = lock.as_object_mut().expect("the value is an object");
            fields.retain(|name, _| !TIMERS.contains(&name.as_str()));
            for list in ["holders", "waiters"] {
                for client in lock[list].as_array_mut().expect("a list of clients") {
                    let fields = client.as_object_mut().expect("the value is an object");
                    fields.retain(|name, _| !TIMERS.contains(&name.as_str()));
                }
            }
        }
        locks
    }

    /// Returns the recorded credentials. The list of tokens omits the quotas that only an identity
    /// can set, so this adds them from the list of identities.
    fn credentials(&self) -> Value {
        let mut tokens = self.response("tokens.json")["tokens"].take();
        if self.level < LEVEL_OF_IDENTITIES {
            return tokens;
        }
        let identities = self.response("features.json")["/v1/identities"]["identities"].take();
        for identity in identities.as_array().expect("a list of identities") {
            let quotas = identity["quotas"].as_object().expect("`quotas` is an object");
            for token in tokens.as_array_mut().expect("a list of tokens") {
                if token["name"] == identity["name"] {
                    token.as_object_mut().expect("the value is an object").extend(quotas.clone());
                }
            }
        }
        tokens
    }

    /// Returns a writable copy of a node's data directory.
    fn copy_node(&self, node: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        copy_dir(&self.path(node), dir.path());
        dir
    }
}

/// Copies a directory tree, and extends each log segment to its original size.
fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the directory is created");
    for entry in fs::read_dir(from).expect("the directory is listed") {
        let path = entry.expect("the entry is readable").path();
        let copy = to.join(path.file_name().expect("the path has a name"));
        if path.is_dir() {
            copy_dir(&path, &copy);
            continue;
        }
        fs::copy(&path, &copy).expect("the file is copied");
        if copy.extension().is_some_and(|extension| extension == "seg") {
            let segment = fs::File::options().write(true).open(&copy).expect("the segment");
            segment.set_len(SEGMENT_BYTES).expect("the segment is extended");
        }
    }
}

#[test]
fn every_recording_is_listed_in_releases() {
    let entries = fs::read_dir(recordings_dir()).expect("the directory of recordings");
    let paths = entries.map(|entry| entry.expect("the entry is readable").path());
    for dir in paths.filter(|path| path.join("backup.oarlock").exists()) {
        assert!(RELEASES.iter().any(|(commit, _)| dir.ends_with(commit)), "{}", dir.display());
    }
}
