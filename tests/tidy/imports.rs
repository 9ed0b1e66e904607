//! Which modules a file names, and that no files of a folder import each other in a circle.
//!
//! A file with a folder of its own counts as one with it: a child may import from its parent. So does `mod.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::files::{File, fails, passes, rust};
use crate::text::{block_end, is_name, words};

/// Packages with files in `src`, and the harness. Paths of their files begin with the folder.
const PACKAGES: &[(&str, &str)] = &[
    ("oarlock_core::", "lock"),
    ("oarlock_storage::", "storage"),
    ("oarlock_client::", "client"),
    ("oarlock_service::", "service"),
    ("oarlock_text::", "text"),
    ("oarlock_tls::", "tls"),
    ("oarlock_observe::", "observe"),
    ("oarlock_raft::", "raft"),
    ("oarlock_surfaces::", "surfaces"),
    ("oarlock_node::", "node"),
    ("oarlock_bench::", "bench"),
    ("oarlock_jepsen::", "jepsen"),
];

/// For each file of a folder the others that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn no_files_of_a_folder_import_each_other_in_a_circle() {
    passes(circles(&rust()));
    let three = |last: &str| {
        let files = [
            ("src/a/mod.rs", "use crate::a::b::B;\n"),
            ("src/a/b.rs", "use super::{A, c::{C, D}};\n"),
            ("src/a/c.rs", "fn c() { crate::a::d::e::f(); }\n"),
            ("src/a/d.rs", "// crate::a::b\n"),
            ("src/a/d/e.rs", last),
        ];
        circles(&files.map(|(path, text)| File::new(path, text)))
    };
    fails(three("use super::super::b::B;\n"), "src/a: `b`, `c`, `d` import each other");
    fails(three("use crate::{a::b::B, g};\n"), "src/a: `b`, `c`, `d` import each other");
    passes(three("use super::D;\nuse crate::a::B;\n"));
    passes(three("#[cfg(test)]\nmod tests {\n    use crate::a::b::B;\n}\n"));
}

fn circles(files: &[File]) -> Vec<String> {
    let files = files.iter().filter(|file| {
        file.is_production() && (file.path.starts_with("src/") || file.path.starts_with("jepsen/"))
    });
    let files: Vec<(Vec<String>, &File)> = files.map(|file| (file.module(), file)).collect();
    let modules: BTreeSet<&[String]> = files.iter().map(|(own, _)| own.as_slice()).collect();
    let mut folders: BTreeMap<&[String], Imports> = BTreeMap::new();
    for (own, file) in &files {
        for target in imports(&file.production(), own) {
            let shared = own.iter().zip(&target).take_while(|(own, other)| own == other).count();
            let (Some(from), Some(to)) = (own.get(shared), target.get(shared)) else { continue };
            if modules.contains(&target[..=shared]) {
                let folder = folders.entry(&own[..shared]).or_default();
                folder.entry(from.clone()).or_default().insert(to.clone());
            }
        }
    }
    let found = folders.iter().filter_map(|(folder, imports)| {
        let circle = imports.keys().filter_map(|file| way_back(imports, file)).min_by_key(Vec::len);
        let names: Vec<String> = circle?.iter().map(|name| format!("`{name}`")).collect();
        let (folder, names) = (folder.join("/"), names.join(", "));
        Some(format!("src/{folder}: {names} import each other: move what they share below them"))
    });
    found.collect()
}

/// The shortest way from a file over its imports back to itself, if there is one.
fn way_back<'a>(imports: &'a Imports, start: &'a str) -> Option<Vec<&'a str>> {
    let mut ways = VecDeque::from([vec![start]]);
    let mut seen = BTreeSet::new();
    while let Some(way) = ways.pop_front() {
        for next in imports.get(*way.last()?).into_iter().flatten() {
            if next == start {
                return Some(way);
            }
            if seen.insert(next) {
                ways.push_back([way.as_slice(), &[next]].concat());
            }
        }
    }
    None
}

/// Every path of ours in the code of the module `own`, as seen from the top of `src`.
pub(crate) fn imports(code: &str, own: &[String]) -> Vec<Vec<String>> {
    let is_package = |top: &&String| PACKAGES.iter().any(|(_, folder)| folder == top);
    let root = own.first().filter(is_package).cloned();
    let mut bases = vec![("crate::", root), ("oarlock::", None)];
    bases.extend(PACKAGES.iter().map(|(word, folder)| (*word, Some((*folder).to_owned()))));
    let mut found = Vec::new();
    for (word, base) in bases {
        for at in words(code, word) {
            let base: Vec<String> = base.iter().cloned().collect();
            found.extend(
                paths(&code[at + word.len()..]).into_iter().map(|it| [&base[..], &it].concat()),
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
        found.extend(paths(rest).into_iter().map(|it| [&base[..], &it].concat()));
    }
    found
}

/// The segments of each path that starts here: of `a::b`, or of all members of `a::{b, c::d}`.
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
