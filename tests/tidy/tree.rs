//! Checks the structure of the repository: there are no dead source files, the code map matches the
//! directories, the injected bugs still apply, and dependencies are locked.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::files::{File, fails, normalize, passes, text_of, tracked};
use crate::pages::test_names;
use crate::text::{is_name, words};

/// Directories that the code map may describe before they exist. Do not add entries.
const PLANNED_DIRS: &[&str] = &[];

/// Cryptographic crates, of which the build may contain only one version each.
const SINGLE_VERSION_CRATES: &[&str] =
    &["aws-lc-sys", "rcgen", "rustls", "rustls-pki-types", "rustls-webpki", "tokio-rustls"];

const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

#[test]
fn source_files_belong_to_a_crate() {
    passes(dead_files(&tracked()));
    let manifest = File::new("Cargo.toml", "[package]\n");
    let root = File::new("src/lib.rs", "mod a;\n#[path = \"odd.rs\"]\nmod b;\n// mod c;\n");
    let live = ["src/a/mod.rs", "src/odd.rs"].map(|path| File::new(path, ""));
    let dead = File::new("src/c.rs", "");
    let mut files = vec![manifest, root];
    files.extend(live);
    passes(dead_files(&files));
    files.push(dead);
    fails(dead_files(&files), "src/c.rs: no `mod` declaration");
}

#[test]
fn code_map_matches_directories() {
    passes(code_map(&tracked(), PLANNED_DIRS));
    let map = File::new("docs/internals/architecture.md", "| `src/raft` | replication |\n");
    let dir = |path| File::new(path, "");
    fails(code_map(&[map.clone(), dir("src/api/a.rs")], &["raft"]), "lacks `src/api`");
    fails(code_map(&[map], &[]), "no folder `src/raft`");
}

#[test]
fn injected_bugs_are_not_stale() {
    passes(stale_bugs(&tracked()));
    let bug = |test: &str, new_file: &str| {
        let head = format!("P1: a bug.\nTest: cargo test {test}\nSays: left\n");
        let change = format!("--- /dev/null\n+++ b/{new_file}\n@@ -0,0 +1 @@\n+text\n");
        let code = File::new("tests/it/a.rs", "#[test]\nfn it_holds() {}\n");
        stale_bugs(&[File::new("tests/bugs/a.patch", &(head + &change)), code])
    };
    passes(bug("it_holds", "tests/novel.rs"));
    fails(bug("it_fails", "tests/novel.rs"), "no test");
    fails(bug("it_holds", "Cargo.toml"), "does not apply");
    fails(stale_bugs(&[]), "no injected bugs");
    assert!(is_seed_budget("Seeds: 200 of 20 s") && !is_seed_budget("Seeds: 1..9 of 20 s"));
}

#[test]
fn dependencies_are_locked_to_registry() {
    passes(dependencies(&tracked()));
    let entry = |name: &str, rest: &str| {
        format!("[[package]]\nname = \"{name}\"\nversion = \"1\"\n{rest}\n")
    };
    let summed = format!("source = \"{REGISTRY}\"\nchecksum = \"00\"\n");
    let lock = |entries: &[String]| {
        let once: String = SINGLE_VERSION_CRATES.iter().map(|name| entry(name, &summed)).collect();
        let manifest = File::new("src/a/Cargo.toml", "[package]\nname = \"ours\"\n");
        let lock = File::new("Cargo.lock", &format!("version = 4\n\n{once}{}", entries.concat()));
        dependencies(&[manifest, lock])
    };
    passes(lock(&[entry("ours", ""), entry("theirs", &summed)]));
    fails(lock(&[entry("theirs", "source = \"git+https://example.org/theirs#1\"\n")]), "`theirs`");
    fails(lock(&[entry("theirs", &format!("source = \"{REGISTRY}\"\n"))]), "`theirs`");
    fails(lock(&[entry("patched", "")]), "`patched`");
    fails(lock(&[entry("rustls", &summed)]), "`rustls` is there 2 times");
    fails(dependencies(&[]), "`rustls` is there 0 times");
}

/// Finds the files that no `mod` declaration reaches from the crate roots that cargo detects.
fn dead_files(files: &[File]) -> Vec<String> {
    let rust: BTreeMap<&str, &File> =
        files.iter().filter(|f| f.is_rust()).map(|f| (f.path.as_str(), f)).collect();
    let packages: Vec<&str> =
        files.iter().filter_map(|file| file.path.strip_suffix("Cargo.toml")).collect();
    let mut queue: Vec<(&str, bool)> = rust
        .keys()
        .filter(|path| packages.iter().any(|package| is_root(package, path)))
        .map(|path| (*path, true))
        .collect();
    let mut live = BTreeSet::new();
    while let Some((path, is_root)) = queue.pop() {
        if !live.insert(path) {
            continue;
        }
        for candidate in declared(rust[path], is_root) {
            if let Some((found, _)) = rust.get_key_value(candidate.as_str()) {
                queue.push((found, false));
            }
        }
    }
    let dead = rust.keys().filter(|path| !live.contains(**path));
    dead.map(|path| format!("{path}: no `mod` declaration leads here")).collect()
}

fn is_root(package: &str, path: &str) -> bool {
    let Some(inside) = path.strip_prefix(package) else { return false };
    let parts: Vec<&str> = inside.split('/').collect();
    match parts.as_slice() {
        ["lib.rs" | "main.rs" | "build.rs"] | ["src", "lib.rs" | "main.rs"] => true,
        ["tests" | "examples" | "benches", rest @ ..] | ["src", "bin", rest @ ..] => {
            matches!(rest, [_] | [_, "main.rs"])
        }
        _ => false,
    }
}

/// Returns the candidate file paths of the modules that a file declares.
fn declared(file: &File, is_root: bool) -> Vec<String> {
    let code = file.code();
    let path = Path::new(&file.path);
    let dir = path.parent().unwrap_or(Path::new("")).to_path_buf();
    let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
    let inner = if is_root || stem == "mod" { dir.clone() } else { dir.join(stem) };
    let mut found = Vec::new();
    for at in words(&code, "mod") {
        let rest = code[at + 3..].trim_start();
        let name: String = rest.chars().take_while(|c| is_name(*c)).collect();
        if name.is_empty() || !rest[name.len()..].trim_start().starts_with(';') {
            continue;
        }
        let line = file.text[..at].rfind('\n').unwrap_or(0);
        let attribute = file.text[..line].rsplit('\n').next().unwrap_or_default().trim();
        let odd = attribute.strip_prefix("#[path = \"").and_then(|rest| rest.strip_suffix("\"]"));
        if let Some(odd) = odd {
            found.push(normalize(dir.join(odd)));
        } else {
            found.push(normalize(inner.join(format!("{name}.rs"))));
            found.push(normalize(inner.join(&name).join("mod.rs")));
        }
    }
    found
}

fn code_map(files: &[File], planned: &[&str]) -> Vec<String> {
    let text = text_of(files, "docs/internals/architecture.md");
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `src/")?.split_once("` |"));
    // Other tables of the page list files.
    let mapped: BTreeSet<&str> =
        rows.map(|(name, _)| name).filter(|name| !name.contains('/')).collect();
    let dirs: BTreeSet<&str> = files
        .iter()
        .filter_map(|file| Some(file.path.strip_prefix("src/")?.split_once('/')?.0))
        .collect();
    let mut violations: Vec<String> = dirs
        .difference(&mapped)
        .map(|name| format!("docs/internals/architecture.md: lacks `src/{name}`"))
        .collect();
    let invented = mapped.difference(&dirs).filter(|name| !planned.contains(*name));
    violations
        .extend(invented.map(|n| format!("docs/internals/architecture.md: no folder `src/{n}`")));
    violations
}

/// Finds patches of injected bugs that no longer apply, or whose test no longer exists.
fn stale_bugs(files: &[File]) -> Vec<String> {
    let tests = test_names(files);
    let is_patch = |file: &&File| {
        Path::new(&file.path).extension().is_some_and(|extension| extension == "patch")
    };
    let bugs: Vec<&File> = files.iter().filter(is_patch).collect();
    let mut violations = Vec::new();
    if bugs.is_empty() {
        violations.push("there are no injected bugs".to_owned());
    }
    for File { path, text } in bugs {
        let command = text.lines().find_map(|line| line.strip_prefix("Test: ")).unwrap_or_default();
        let runs_tests = command.contains("cargo test");
        let has_test = !runs_tests || command.split(' ').any(|word| tests.contains(word));
        // The harness of the examples checks the row that a patch names.
        let names_trial = path.starts_with("tests/clients/examples/faults/");
        let has_seed_budget = text.lines().any(is_seed_budget);
        if !names_trial && !has_seed_budget && (command.is_empty() || !has_test) {
            violations.push(format!("{path}: no test `{command}` exists"));
        }
        if let Err(why) = check_patch(text) {
            violations.push(format!("{path}: does not apply: {why}"));
        }
    }
    violations
}

/// Whether a line has the form `Seeds: 200 of 20 s`.
fn is_seed_budget(line: &str) -> bool {
    let words: Vec<&str> = line.split(' ').collect();
    let ["Seeds:", count, "of", seconds, "s"] = words[..] else { return false };
    count.parse::<u32>().is_ok() && seconds.parse::<u32>().is_ok()
}

fn check_patch(text: &str) -> Result<(), String> {
    let mut git = Command::new("git")
        .args(["apply", "--check", "-"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("run git: {error}"))?;
    let mut stdin = git.stdin.take().expect("stdin is piped");
    stdin.write_all(text.as_bytes()).map_err(|error| format!("write to git: {error}"))?;
    drop(stdin);
    let output = git.wait_with_output().map_err(|error| format!("wait for git: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into())
    }
}

/// Checks in `Cargo.lock` that each package is ours or comes from the registry with a checksum, and
/// that there is one version of each package in `SINGLE_VERSION_CRATES`.
fn dependencies(files: &[File]) -> Vec<String> {
    let field = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = \""));
        line.and_then(|value| value.strip_suffix('"')).unwrap_or_default().to_owned()
    };
    let manifests = files.iter().filter(|file| file.path.ends_with("Cargo.toml"));
    let ours: BTreeSet<String> = manifests.map(|file| field(&file.text, "name")).collect();
    let lock = text_of(files, "Cargo.lock");
    let mut violations = Vec::new();
    let mut versions = BTreeMap::<String, usize>::new();
    for package in lock.split("[[package]]\n").skip(1) {
        let (name, source) = (field(package, "name"), field(package, "source"));
        let is_fixed = source == REGISTRY && !field(package, "checksum").is_empty();
        if !(is_fixed || source.is_empty() && ours.contains(&name)) {
            violations.push(format!("Cargo.lock: `{name}` is not fixed by the registry: {source}"));
        }
        *versions.entry(name).or_default() += 1;
    }
    let of = |name: &str| versions.get(name).copied().unwrap_or_default();
    let not_once = SINGLE_VERSION_CRATES.iter().filter(|name| of(name) != 1);
    violations
        .extend(not_once.map(|name| format!("Cargo.lock: `{name}` is there {} times", of(name))));
    violations
}
