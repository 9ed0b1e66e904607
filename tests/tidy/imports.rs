//! Extracts the imports of a file, and checks that sibling modules do not import each other in a
//! cycle.
//!
//! A module and its submodules are treated as one node, so a child may import from its parent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::files::{File, fails, passes, rust};
use crate::text::{block_end, is_name, words};

/// Maps the path prefix of each workspace crate to its directory name.
const PACKAGES: &[(&str, &str)] = &[
    ("oarlock_core::", "lock"),
    ("oarlock_storage::", "storage"),
    ("oarlock_client::", "client"),
    ("oarlock_service::", "service"),
    ("oarlock_text::", "text"),
    ("oarlock_tls::", "tls"),
    ("oarlock_observe::", "observe"),
    ("oarlock_raft::", "raft"),
    ("oarlock_protocols::", "protocols"),
    ("oarlock_node::", "node"),
    ("oarlock_bench::", "bench"),
    ("oarlock_prove::", "prove"),
    ("oarlock_jepsen::", "jepsen"),
];

/// The import graph of one directory: for each module, the siblings that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn sibling_imports_have_no_cycles() {
    passes(import_cycles(&rust()));
    let three = |last: &str| {
        let files = [
            ("src/a/mod.rs", "use crate::a::b::B;\n"),
            ("src/a/b.rs", "use super::{A, c::{C, D}};\n"),
            ("src/a/c.rs", "fn c() { crate::a::d::e::f(); }\n"),
            ("src/a/d.rs", "// crate::a::b\n"),
            ("src/a/d/e.rs", last),
        ];
        import_cycles(&files.map(|(path, text)| File::new(path, text)))
    };
    fails(three("use super::super::b::B;\n"), "src/a: `b`, `c`, `d` import each other");
    fails(three("use crate::{a::b::B, g};\n"), "src/a: `b`, `c`, `d` import each other");
    passes(three("use super::D;\nuse crate::a::B;\n"));
    passes(three("#[cfg(test)]\nmod tests {\n    use crate::a::b::B;\n}\n"));
}

fn import_cycles(files: &[File]) -> Vec<String> {
    let files = files.iter().filter(|file| {
        file.is_production() && (file.path.starts_with("src/") || file.path.starts_with("jepsen/"))
    });
    let files: Vec<(Vec<String>, &File)> = files.map(|file| (file.module(), file)).collect();
    let modules: BTreeSet<&[String]> = files.iter().map(|(own, _)| own.as_slice()).collect();
    let mut dirs: BTreeMap<&[String], Imports> = BTreeMap::new();
    for (own, file) in &files {
        for target in imports(&file.production(), own) {
            let shared = own.iter().zip(&target).take_while(|(own, other)| own == other).count();
            let (Some(from), Some(to)) = (own.get(shared), target.get(shared)) else { continue };
            if modules.contains(&target[..=shared]) {
                let dir = dirs.entry(&own[..shared]).or_default();
                dir.entry(from.clone()).or_default().insert(to.clone());
            }
        }
    }
    let found = dirs.iter().filter_map(|(dir, imports)| {
        let cycle =
            imports.keys().filter_map(|file| shortest_cycle(imports, file)).min_by_key(Vec::len);
        let names: Vec<String> = cycle?.iter().map(|name| format!("`{name}`")).collect();
        let (dir, names) = (dir.join("/"), names.join(", "));
        Some(format!("src/{dir}: {names} import each other: move what they share below them"))
    });
    found.collect()
}

/// Returns the shortest import cycle through `start`, if there is one.
fn shortest_cycle<'a>(imports: &'a Imports, start: &'a str) -> Option<Vec<&'a str>> {
    let mut chains = VecDeque::from([vec![start]]);
    let mut seen = BTreeSet::new();
    while let Some(chain) = chains.pop_front() {
        for next in imports.get(*chain.last()?).into_iter().flatten() {
            if next == start {
                return Some(chain);
            }
            if seen.insert(next) {
                chains.push_back([chain.as_slice(), &[next]].concat());
            }
        }
    }
    None
}

/// Returns the workspace paths that the code of module `own` references, relative to `src`.
pub(crate) fn imports(code: &str, own: &[String]) -> Vec<Vec<String>> {
    let is_package = |top: &&String| PACKAGES.iter().any(|(_, dir)| dir == top);
    let root = own.first().filter(is_package).cloned();
    let mut bases = vec![("crate::", root), ("oarlock::", None)];
    bases.extend(PACKAGES.iter().map(|(word, dir)| (*word, Some((*dir).to_owned()))));
    let mut found = Vec::new();
    for (word, base) in bases {
        for at in words(code, word) {
            let base: Vec<String> = base.iter().cloned().collect();
            found.extend(
                paths(&code[at + word.len()..]).into_iter().map(|path| [&base[..], &path].concat()),
            );
        }
    }
    for at in words(code, "super::") {
        if code[..at].ends_with("super::") {
            continue;
        }
        let mut rest = &code[at..];
        let mut base = own.to_vec();
        while let Some(tail) = rest.strip_prefix("super::") {
            base.pop();
            rest = tail;
        }
        found.extend(paths(rest).into_iter().map(|path| [&base[..], &path].concat()));
    }
    found
}

/// Splits the path at the start of `rest` into segments. A group such as `a::{b, c::d}` yields one
/// path per member.
fn paths(rest: &str) -> Vec<Vec<String>> {
    let rest = rest.trim_start();
    let end = rest.find(|c| !is_name(c) && c != ':').unwrap_or(rest.len());
    let (head, rest) = rest.split_at(end);
    let head: Vec<String> =
        head.split("::").filter(|part| !part.is_empty()).map(str::to_owned).collect();
    if !rest.starts_with('{') {
        return vec![head];
    }
    let mut depth = 0_i32;
    let members = rest[1..block_end(rest, 0).saturating_sub(1)].split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0 && c == ','
    });
    members.flat_map(paths).map(|path| [&head[..], &path].concat()).collect()
}
