//! Calls that only some places may make, and surfaces that stay apart. Which package may import which stands in their
//! `Cargo.toml`.

use crate::files::{File, fails, passes, rust};
use crate::imports::imports;
use crate::text::{line_of, words};

/// A word of code that is banned below `banned_in`, except below `except`. Both are path prefixes.
struct Ban {
    word: &'static str,
    banned_in: &'static [&'static str],
    except: &'static [&'static str],
    instead: &'static str,
}

// `solo` replaces `raft`, including its clock, for a node without a cluster.
const CLOCKS: &[&str] = &[
    "src/raft/clock.rs",
    "src/service/solo.rs",
    "src/storage/",
    "src/client/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/observe/",
];

/// `CLOCKS`, and the places that compute timeouts from the clock of tokio, which tests can pause.
const TIMERS: &[&str] = &[
    "src/raft/clock.rs",
    "src/service/solo.rs",
    "src/service/called/",
    "src/surfaces/net/",
    "src/surfaces/redis/connection.rs",
    "src/storage/",
    "src/client/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/observe/",
];

const CHANCE: &[&str] = &["src/raft/birth.rs", "src/client/", "src/cli/", "src/bench/"];

const FILES: &[&str] = &[
    "src/storage/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/observe/",
    "src/tls/",
    // A service that checks tokens has no node to keep them.
    "src/client/fence/file.rs",
    // The time zones of the system are files, and one of them has their version.
    "src/service/plans/zone.rs",
];

const PRINTERS: &[&str] = &["src/main.rs", "src/cli/", "src/bench/"];

const SRC: &[&str] = &["src/"];

const CORE: &[&str] = &["src/lock/"];

#[rustfmt::skip]
const BANS: &[Ban] = &[
    Ban { word: "SystemTime::now", banned_in: SRC, except: CLOCKS, instead: "take the time as a value, from `raft::clock`" },
    Ban { word: "Instant::now", banned_in: SRC, except: TIMERS, instead: "take the time as a value, from `raft::clock`" },
    Ban { word: ".elapsed()", banned_in: SRC, except: CLOCKS, instead: "subtract two times that came in as values" },
    Ban { word: "getrandom::", banned_in: SRC, except: CHANCE, instead: "take random bits as a parameter, made by `raft::birth`" },
    Ban { word: "rand::", banned_in: SRC, except: CHANCE, instead: "take random bits as a parameter, made by `raft::birth`" },
    Ban { word: "new_v4", banned_in: SRC, except: CHANCE, instead: "take random bits as a parameter, made by `raft::birth`" },
    Ban { word: "RandomState", banned_in: SRC, except: &[], instead: "use an ordered collection" },
    Ban { word: "thread::sleep", banned_in: SRC, except: &[], instead: "wait for a condition, or `tokio::time::sleep`" },
    Ban { word: "thread::spawn", banned_in: SRC, except: &["src/storage/"], instead: "spawn a task, or a named thread in `storage`" },
    Ban { word: "unbounded_channel", banned_in: SRC, except: &[], instead: "give the channel a size" },
    Ban { word: "mpsc::channel()", banned_in: SRC, except: &[], instead: "give the channel a size" },
    Ban { word: "fs::", banned_in: SRC, except: FILES, instead: "touch files through `storage`" },
    Ban { word: "File::", banned_in: SRC, except: FILES, instead: "touch files through `storage`" },
    Ban { word: "OpenOptions", banned_in: SRC, except: FILES, instead: "touch files through `storage`" },
    Ban { word: "println!", banned_in: SRC, except: PRINTERS, instead: "log with `tracing`" },
    Ban { word: "eprintln!", banned_in: SRC, except: PRINTERS, instead: "log with `tracing`" },
    Ban { word: "openraft", banned_in: SRC, except: &["src/raft/", "src/storage/"], instead: "go through the port in `service/replicator.rs`" },
    Ban { word: "sled", banned_in: SRC, except: &["src/storage/"], instead: "go through the port in `service/replicator.rs`" },
    Ban { word: "bincode", banned_in: SRC, except: &["src/storage/codec.rs"], instead: "use `storage/codec.rs`" },
    Ban { word: "opentelemetry", banned_in: SRC, except: &["src/service/traces/"], instead: "open a span of `traces`, which can be told nothing secret" },
    Ban { word: "oarlock_jepsen", banned_in: SRC, except: &["src/cli/"], instead: "the proof looks at the product from outside; only `oarlock prove` carries it" },
    Ban { word: "HashMap", banned_in: CORE, except: &[], instead: "use `BTreeMap`: hash order differs between nodes" },
    Ban { word: "HashSet", banned_in: CORE, except: &[], instead: "use `BTreeSet`: hash order differs between nodes" },
    Ban { word: "f64", banned_in: CORE, except: &[], instead: "use integers" },
    Ban { word: "f32", banned_in: CORE, except: &[], instead: "use integers" },
    Ban { word: "async", banned_in: CORE, except: &[], instead: "the core waits for nothing" },
];

#[test]
fn no_surface_imports_another_one() {
    passes(mixed_surfaces(&rust()));
    let surface = |text| {
        let other = File::new("src/surfaces/redis/mod.rs", "");
        mixed_surfaces(&[File::new("src/surfaces/http/a/b.rs", text), other])
    };
    fails(surface("use crate::redis::x;\n"), "imports another surface, `redis`");
    fails(surface("use super::super::super::redis::x;\n"), "imports another surface, `redis`");
    passes(surface("use crate::net::x;\nuse crate::http::y;\n// crate::redis\n"));
}

#[test]
fn banned_calls_stay_where_they_are_allowed() {
    passes(banned_words(&rust()));
    let banned = |path: &str, text: &str| banned_words(&[File::new(path, text)]);
    for ban in BANS {
        let place = format!("{}a.rs", ban.banned_in[0]);
        fails(banned(&place, &format!("fn a() {{ {} }}\n", ban.word)), ban.instead);
    }
    passes(banned("src/raft/clock.rs", "fn a() { Instant::now(); }\n"));
    passes(banned("src/service/a.rs", "fn a() { operand::b(\"println!\"); } // sled\n"));
    passes(banned("src/service/a.rs", "#[cfg(test)]\nmod tests {\n    use std::fs::read;\n}\n"));
}

fn mixed_surfaces(files: &[File]) -> Vec<String> {
    let is_surface = |name: &str| {
        let folder = format!("src/surfaces/{name}/");
        name != "net" && files.iter().any(|file| file.path.starts_with(&folder))
    };
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| file.path.starts_with("src/surfaces/")) {
        let own = file.module();
        for target in imports(&file.code(), &own) {
            if let ([_, surface, ..], [top, other, ..]) = (&own[..], &target[..])
                && top == "surfaces"
                && other != surface
                && is_surface(other)
            {
                complaints.push(format!("{}: imports another surface, `{other}`", file.path));
            }
        }
    }
    complaints
}

fn banned_words(files: &[File]) -> Vec<String> {
    let starts = |path: &str, places: &[&str]| places.iter().any(|place| path.starts_with(place));
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let code = file.production();
        for ban in BANS {
            if !starts(&file.path, ban.banned_in) || starts(&file.path, ban.except) {
                continue;
            }
            for at in words(&code, ban.word) {
                let line = line_of(&code, at);
                let (path, word, instead) = (&file.path, ban.word, ban.instead);
                complaints.push(format!("{path}:{line}: `{word}` is banned here: {instead}"));
            }
        }
    }
    complaints
}
