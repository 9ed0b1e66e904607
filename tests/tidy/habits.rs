//! Counts code patterns that make production code harder to read, such as two bindings in one
//! `let`.
//!
//! `habits.txt` sets a limit for each package and pattern, and limits may only be lowered. This
//! command lists the occurrences under a path and prints the current counts of its packages:
//!
//! ```text
//! HABITS=src/raft cargo test --test tidy habits -- --nocapture
//! ```

mod finders;

use std::collections::BTreeMap;

use crate::files::{File, fails, passes, rust, text_of, tracked};
use crate::text::line_of;

const LIMITS_FILE: &str = "tests/tidy/habits.txt";

/// A discouraged code pattern, with its detector and the recommended alternative.
struct Habit {
    /// The key in `habits.txt`.
    name: &'static str,
    /// Returns the offsets of the pattern in a file's production code.
    find: fn(&str) -> Vec<usize>,
    instead: &'static str,
}

#[rustfmt::skip]
const HABITS: &[Habit] = &[
    Habit { name: "timer", find: finders::time_from_timer, instead: "read `tokio::time::Instant::now()`, or take the time as a value" },
    Habit { name: "tuple", find: finders::tuple_parameters, instead: "give each value its own parameter, or pass a struct with named fields" },
    Habit { name: "packed", find: finders::packed_lets, instead: "write one `let` for each value" },
    Habit { name: "rebound", find: finders::rebound_names, instead: "write one chain, use `let … else`, or give each value its own name" },
    Habit { name: "filter", find: finders::blind_filters, instead: "write `if condition { value } else { None }`" },
    Habit { name: "result", find: finders::nested_results, instead: "return an enum that names the cases" },
    Habit { name: "unused", find: finders::names_as_comments, instead: "write `let _ =`, with a comment if the reason is not plain; a value that must live on is named `_guard` or `_…_guard`" },
];

/// The occurrences of each pattern, by package and pattern name.
type Occurrences = BTreeMap<String, BTreeMap<&'static str, Vec<String>>>;

#[test]
fn habits_stay_within_limits() {
    let found = occurrences(&rust());
    if let Ok(prefix) = std::env::var("HABITS") {
        println!("{}", listing(&found, &prefix));
    }
    passes(over_limit(&found, &text_of(&tracked(), LIMITS_FILE)));
}

#[test]
fn limit_applies_per_habit_and_package() {
    let code = "fn a() {\n    let (b, c) = (1, 2);\n}\n";
    let check = |path, limits| over_limit(&occurrences(&[File::new(path, code)]), limits);
    passes(check("src/a/b/c.rs", "# A comment.\n\nsrc/a packed=1\n"));
    passes(check("src/a/tests/b.rs", ""));
    fails(check("src/a/b.rs", "src/a packed=0 tuple=1\n"), "src/a/b.rs:2: packed: let (b, c)");
    fails(check("src/a/b.rs", "src/b packed=1\n"), "write one `let` for each value");
    fails(check("jepsen/a/b.rs", ""), "jepsen: `packed` 1 times, at most 0");
    fails(check("src/a/b.rs", "src/a packed=1 pakced=1\n"), "`pakced=1` is no ceiling");
    assert!(
        listing(&occurrences(&[File::new("src/a/b.rs", code)]), "src/a")
            .ends_with("src/a packed=1")
    );
}

#[test]
fn finders_match_only_discouraged_form() {
    let examples = [
        ("timer", "sleep(a.min(b)).deadline()", "sleep(a).await; timer.deadline()"),
        (
            "tuple",
            "fn a<F: Fn(u8) -> u8>(b: F, (c, d): (u8, u8)) {}",
            "fn a(b: Map<u8, (u8, u8)>) {}",
        ),
        ("packed", "let (mut a, b) =\n(c(1, 2), d);", "let (Some(a), b) = (c, d) else { return };"),
        ("packed", "let (a, b): (u8, u8) = (1, 2);", "let (a, b) = (c, d).into();"),
        (
            "rebound",
            "let a = b(|| { c; });\nlet mut a: u8 = a.d();",
            "let a = b;\nc(a);\nlet a = d;",
        ),
        ("filter", "a.filter(|_| b)", "a.filter(|it| it.b)"),
        ("result", "fn a() -> Result<io::Result<u8>, B> {}", "fn a() -> Result<Vec<u8>, B> {}"),
        ("unused", "let _may_be_gone = a();", "let _ = a();\nlet _write_guard = b();"),
    ];
    let found = |code: &str| over_limit(&occurrences(&[File::new("src/a/b.rs", code)]), "");
    for (habit, bad, good) in examples {
        fails(found(bad), &format!("`{habit}`"));
        passes(found(good));
        passes(found(&format!("#[cfg(test)]\nmod tests {{\n{bad}\n}}\n")));
    }
    assert!(HABITS.iter().all(|habit| examples.iter().any(|(name, ..)| *name == habit.name)));
}

fn occurrences(files: &[File]) -> Occurrences {
    let mut occurrences = Occurrences::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let code = file.production();
        let lines: Vec<&str> = file.text.lines().collect();
        let of_package = occurrences.entry(package(&file.path)).or_default();
        for habit in HABITS {
            for at in (habit.find)(&code) {
                let line = line_of(&code, at);
                let text = lines[line - 1].trim();
                let place = format!("{}:{line}: {}: {text}", file.path, habit.name);
                of_package.entry(habit.name).or_default().push(place);
            }
        }
    }
    occurrences
}

/// Returns the package of a file: its directory under `src`, or otherwise its top-level directory.
fn package(path: &str) -> String {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["src", dir, _, ..] => format!("src/{dir}"),
        ref parts => parts[0].to_owned(),
    }
}

fn over_limit(occurrences: &Occurrences, table: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let mut limits = BTreeMap::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let mut cells = line.split_whitespace();
        let package = cells.next().unwrap_or_default();
        for cell in cells {
            let (name, number) = cell.split_once('=').unwrap_or_default();
            match number.parse::<usize>() {
                Ok(limit) if HABITS.iter().any(|habit| habit.name == name) => {
                    limits.insert((package, name), limit);
                }
                _ => violations.push(format!("{LIMITS_FILE}: `{cell}` is no ceiling")),
            }
        }
    }
    for (package, of_package) in occurrences {
        for Habit { name, instead, .. } in HABITS {
            let Some(found) = of_package.get(name) else { continue };
            let limit = limits.get(&(package.as_str(), *name)).copied().unwrap_or(0);
            let count = found.len();
            if count > limit {
                violations.extend(found.iter().cloned());
                violations.push(format!(
                    "{package}: `{name}` {count} times, at most {limit} by {LIMITS_FILE}: {instead}"
                ));
            }
        }
    }
    violations
}

/// Lists the occurrences under `prefix`, followed by a line in the format of `habits.txt` for each
/// package.
fn listing(occurrences: &Occurrences, prefix: &str) -> String {
    let all = occurrences.values().flat_map(BTreeMap::values).flatten();
    let mut lines: Vec<String> = all.filter(|place| place.starts_with(prefix)).cloned().collect();
    for (package, of_package) in occurrences {
        if package.starts_with(prefix) || prefix.starts_with(&format!("{package}/")) {
            let mut cells = vec![package.clone()];
            cells.extend(of_package.iter().map(|(name, found)| format!("{name}={}", found.len())));
            lines.push(cells.join(" "));
        }
    }
    lines.join("\n")
}
