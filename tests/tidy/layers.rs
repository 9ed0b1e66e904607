//! Enforces the layering that the compiler cannot: which directories may use clocks, randomness,
//! files and certain dependencies, and that protocols do not import each other. Dependencies
//! between packages are enforced by their `Cargo.toml`.

use std::collections::BTreeSet;

use crate::files::{File, TEST_LINE, fails, passes, rust};
use crate::imports::imports;
use crate::text::{line_of, words};

/// A token that production code must not use under the path prefixes `banned_in`, unless the path
/// also starts with a prefix in `except`.
struct Ban {
    word: &'static str,
    banned_in: &'static [&'static str],
    except: &'static [&'static str],
    instead: &'static str,
}

// `single_node` replaces `raft`, including its clock, for a node without a cluster.
const CLOCKS: &[&str] = &[
    "src/raft/clock.rs",
    "src/service/single_node.rs",
    "src/storage/",
    "src/client/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/prove/",
    "src/observe/",
];

/// `CLOCKS`, plus the modules that compute timeouts from tokio's clock, which tests can pause.
const TIMERS: &[&str] = &[
    "src/raft/clock.rs",
    "src/service/single_node.rs",
    "src/service/identity/accounts/",
    "src/service/gateway/",
    "src/service/pause_detector.rs",
    "src/service/access/cluster_clock.rs",
    "src/protocols/net/",
    "src/protocols/redis/connection.rs",
    "src/protocols/redis/read_ahead.rs",
    "src/storage/",
    "src/client/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/prove/",
    "src/observe/",
];

const RANDOMNESS: &[&str] = &["src/raft/random.rs", "src/client/", "src/cli/", "src/bench/"];

const FILES: &[&str] = &[
    "src/storage/",
    "src/node/config/",
    "src/cli/",
    "src/bench/",
    "src/observe/",
    "src/platform/",
    "src/tls/",
    "src/prove/report/",
    // A resource that checks fencing tokens stores them itself; it has no oarlock node.
    "src/client/fence/file.rs",
    // Environment variables name the files with a client's credentials.
    "src/client/config/environment.rs",
    // The system's time zone database and its version are read from files.
    "src/service/schedule/zone.rs",
];

const PRINTERS: &[&str] = &["src/main.rs", "src/cli/", "src/bench/"];

/// Text that depends on the operating system. The compiler finds the remaining Linux-only calls, in
/// `tests/deploy/macos/check`.
const LINUX_ONLY: &[&str] = &["target_os", "target_vendor", "os::linux", "\"/proc", "\"/sys"];

const SRC: &[&str] = &["src/"];

const CORE: &[&str] = &["src/lock/"];

/// The only directory that knows how commands and leases are stored.
const FORMAT: &str = "src/lock/format/";

/// The names of stored forms. Most are private to [`FORMAT`], but another module could define a
/// type of its own for an encoding.
const STORED_FORMS: &[&str] = &[
    "CommandEncoding",
    "EncodingChoice::",
    "ExtrasLayer",
    "GrantedMany",
    "QueuedMany",
    "AcquireMany",
    "AcquireWithOptions",
    "AcquireExtended",
    "AcquireOnce",
    "HandOverTo",
    "TransactAs",
    "HolderRequest",
    "HolderAction",
    "Chargeable",
    "QuotaCommand",
    "FirstOfAny",
];

#[rustfmt::skip]
const BANS: &[Ban] = &[
    Ban { word: "SystemTime::now", banned_in: SRC, except: CLOCKS, instead: "take the time as a value, from `raft::clock`" },
    Ban { word: "Instant::now", banned_in: SRC, except: TIMERS, instead: "take the time as a value, from `raft::clock`" },
    Ban { word: ".elapsed()", banned_in: SRC, except: CLOCKS, instead: "subtract two times that came in as values" },
    Ban { word: "getrandom::", banned_in: SRC, except: RANDOMNESS, instead: "take random bits as a parameter, made by `raft::birth`" },
    Ban { word: "rand::", banned_in: SRC, except: RANDOMNESS, instead: "take random bits as a parameter, made by `raft::birth`" },
    Ban { word: "Uuid::new_v4", banned_in: SRC, except: RANDOMNESS, instead: "take random bits as a parameter, made by `raft::birth`" },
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
    Ban { word: "opentelemetry", banned_in: SRC, except: &["src/service/telemetry/traces/"], instead: "open a span of `traces`, which can be told nothing secret" },
    Ban { word: "oarlock_prove", banned_in: SRC, except: &["src/cli/"], instead: "the proof looks at the product from outside; only `oarlock prove` carries it" },
    Ban { word: "HashMap", banned_in: CORE, except: &[], instead: "use `BTreeMap`: hash order differs between nodes" },
    Ban { word: "HashSet", banned_in: CORE, except: &[], instead: "use `BTreeSet`: hash order differs between nodes" },
    Ban { word: "f64", banned_in: CORE, except: &[], instead: "use integers" },
    Ban { word: "f32", banned_in: CORE, except: &[], instead: "use integers" },
    Ban { word: "async", banned_in: CORE, except: &[], instead: "the core waits for nothing" },
];

#[test]
fn protocols_do_not_import_each_other() {
    passes(mixed_protocols(&rust()));
    let protocol = |text| {
        let other = File::new("src/protocols/redis/mod.rs", "");
        mixed_protocols(&[File::new("src/protocols/http/a/b.rs", text), other])
    };
    fails(protocol("use crate::redis::x;\n"), "imports another protocol, `redis`");
    fails(protocol("use super::super::super::redis::x;\n"), "imports another protocol, `redis`");
    passes(protocol("use crate::net::x;\nuse crate::http::y;\n// crate::redis\n"));
}

#[test]
fn banned_calls_occur_only_in_allowed_paths() {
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

/// The binary must compile and run on macOS, which few contributors can test.
#[test]
fn linux_only_code_occurs_only_in_platform_package() {
    passes(linux_only_code(&rust()));

    let check = |path: &str, text: &str| linux_only_code(&[File::new(path, text)]);
    for text in ["#[cfg(target_os = \"linux\")]\n", "fn a() { read(\"/proc/1/stat\"); }\n"] {
        fails(check("src/cli/a.rs", text), "src/cli/a.rs:1:");
        passes(check("src/platform/a.rs", text));
    }
    passes(check("src/cli/a.rs", "#[cfg(test)]\nmod tests {\n    use std::os::linux;\n}\n"));
}

/// If other modules depended on the encodings, each new option would have to change all of them.
#[test]
fn stored_forms_are_named_only_in_format_module() {
    let files = rust();
    assert!(files.iter().any(|file| file.path.starts_with(FORMAT)), "{FORMAT} has moved");
    passes(stored_forms(&files));

    let check = |path: &str, text: &str| stored_forms(&[File::new(path, text)]);
    for name in STORED_FORMS {
        let text = format!("fn a() {{ {name} }}\n");
        fails(check("src/service/a.rs", &text), "src/service/a.rs:1:");
        fails(check("src/lock/rules/a.rs", &text), "src/lock/rules/a.rs:1:");
        passes(check("src/lock/format/a.rs", &text));
    }
    passes(check("src/protocols/a.rs", "fn a(request: wire::AcquireManyRequest) {}\n"));
}

/// After a file is moved, a ban on its old path would silently check nothing.
#[test]
fn ban_prefixes_match_existing_files() {
    passes(stale_prefixes(&rust()));
    fails(stale_prefixes(&[File::new("src/a.rs", "")]), "`src/lock/`");
}

fn stale_prefixes(files: &[File]) -> Vec<String> {
    let prefixes: BTreeSet<&str> =
        BANS.iter().flat_map(|ban| ban.banned_in.iter().chain(ban.except)).copied().collect();
    let is_stale = |prefix: &&str| !files.iter().any(|file| file.path.starts_with(prefix));
    let stale = prefixes.into_iter().filter(is_stale);
    stale.map(|prefix| format!("BANS: no file matches `{prefix}`")).collect()
}

fn mixed_protocols(files: &[File]) -> Vec<String> {
    let is_protocol = |name: &str| {
        let dir = format!("src/protocols/{name}/");
        name != "net" && files.iter().any(|file| file.path.starts_with(&dir))
    };
    let mut violations = Vec::new();
    // The tests of rules that all protocols share belong to no protocol.
    let is_in_protocol = |file: &&File| {
        file.path.starts_with("src/protocols/") && !file.path.starts_with("src/protocols/tests/")
    };
    for file in files.iter().filter(is_in_protocol) {
        let own = file.module();
        for target in imports(&file.code(), &own) {
            if let ([_, protocol, ..], [top, other, ..]) = (&own[..], &target[..])
                && top == "protocols"
                && other != protocol
                && is_protocol(other)
            {
                violations.push(format!("{}: imports another protocol, `{other}`", file.path));
            }
        }
    }
    violations
}

fn linux_only_code(files: &[File]) -> Vec<String> {
    let is_portable = |file: &&File| {
        file.is_production()
            && file.path.starts_with("src/")
            && !file.path.starts_with("src/platform/")
    };
    let mut violations = Vec::new();
    for file in files.iter().filter(is_portable) {
        // The paths are string literals, which `production` removes, so search the original text.
        let production = file.production();
        for (index, (line, code)) in file.text.lines().zip(production.lines()).enumerate() {
            let found = LINUX_ONLY.iter().find(|text| line.contains(*text));
            if let Some(text) = found.filter(|_| code != TEST_LINE) {
                let place = format!("{}:{}", file.path, index + 1);
                violations.push(format!("{place}: `{text}` is not portable: use `src/platform`"));
            }
        }
    }
    violations
}

fn stored_forms(files: &[File]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files {
        if !file.is_production() || !file.path.starts_with("src/") || file.path.starts_with(FORMAT)
        {
            continue;
        }

        let code = file.production();
        for name in STORED_FORMS {
            for at in words(&code, name) {
                let place = format!("{}:{}", file.path, line_of(&code, at));
                violations.push(format!("{place}: `{name}` is a stored form: use `Command`"));
            }
        }
    }
    violations
}

fn banned_words(files: &[File]) -> Vec<String> {
    let starts =
        |path: &str, prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let code = file.production();
        for ban in BANS {
            if !starts(&file.path, ban.banned_in) || starts(&file.path, ban.except) {
                continue;
            }
            for at in words(&code, ban.word) {
                let line = line_of(&code, at);
                let (path, word, instead) = (&file.path, ban.word, ban.instead);
                violations.push(format!("{path}:{line}: `{word}` is banned here: {instead}"));
            }
        }
    }
    violations
}
