//! Small habits that make production code harder to read. Their number may only fall.
//!
//! `habits.txt` has a ceiling for each package and habit. This command lists the places below a path, and prints the
//! line of each package with its present counts:
//!
//! ```text
//! HABITS=src/raft cargo test --test tidy habits -- --nocapture
//! ```

mod finders;

use std::collections::BTreeMap;

use crate::files::{File, fails, passes, rust, text_of, tracked};
use crate::text::line_of;

const CEILINGS: &str = "tests/tidy/habits.txt";

struct Habit {
    /// Its key in `habits.txt`.
    name: &'static str,
    /// Returns the offsets in the production code at which the habit shows.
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

/// The places of each habit, by package and name of the habit.
type Places = BTreeMap<String, BTreeMap<&'static str, Vec<String>>>;

#[test]
fn no_package_has_more_habits_than_its_ceilings_allow() {
    let found = places(&rust());
    if let Ok(prefix) = std::env::var("HABITS") {
        println!("{}", listing(&found, &prefix));
    }
    passes(above_ceilings(&found, &text_of(&tracked(), CEILINGS)));
}

#[test]
fn a_ceiling_counts_for_one_habit_in_one_package() {
    let code = "fn a() {\n    let (b, c) = (1, 2);\n}\n";
    let check = |path, ceilings| above_ceilings(&places(&[File::new(path, code)]), ceilings);
    passes(check("src/a/b/c.rs", "# A comment.\n\nsrc/a packed=1\n"));
    passes(check("src/a/tests/b.rs", ""));
    fails(check("src/a/b.rs", "src/a packed=0 tuple=1\n"), "src/a/b.rs:2: packed: let (b, c)");
    fails(check("src/a/b.rs", "src/b packed=1\n"), "write one `let` for each value");
    fails(check("jepsen/a/b.rs", ""), "jepsen: `packed` 1 times, at most 0");
    fails(check("src/a/b.rs", "src/a packed=1 pakced=1\n"), "`pakced=1` is no ceiling");
    assert!(
        listing(&places(&[File::new("src/a/b.rs", code)]), "src/a").ends_with("src/a packed=1")
    );
}

#[test]
fn each_habit_is_found_and_its_better_form_is_not() {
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
    let found = |code: &str| above_ceilings(&places(&[File::new("src/a/b.rs", code)]), "");
    for (habit, bad, good) in examples {
        fails(found(bad), &format!("`{habit}`"));
        passes(found(good));
        passes(found(&format!("#[cfg(test)]\nmod tests {{\n{bad}\n}}\n")));
    }
    assert!(HABITS.iter().all(|habit| examples.iter().any(|(name, ..)| *name == habit.name)));
}

fn places(files: &[File]) -> Places {
    let mut places = Places::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let code = file.production();
        let lines: Vec<&str> = file.text.lines().collect();
        let of_package = places.entry(package(&file.path)).or_default();
        for habit in HABITS {
            for at in (habit.find)(&code) {
                let line = line_of(&code, at);
                let text = lines[line - 1].trim();
                let place = format!("{}:{line}: {}: {text}", file.path, habit.name);
                of_package.entry(habit.name).or_default().push(place);
            }
        }
    }
    places
}

/// The folder in `src`, or else the top folder, that holds the file.
fn package(path: &str) -> String {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["src", folder, _, ..] => format!("src/{folder}"),
        ref parts => parts[0].to_owned(),
    }
}

fn above_ceilings(places: &Places, table: &str) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut ceilings = BTreeMap::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let mut cells = line.split_whitespace();
        let package = cells.next().unwrap_or_default();
        for cell in cells {
            let (name, number) = cell.split_once('=').unwrap_or_default();
            match number.parse::<usize>() {
                Ok(ceiling) if HABITS.iter().any(|habit| habit.name == name) => {
                    ceilings.insert((package, name), ceiling);
                }
                _ => complaints.push(format!("{CEILINGS}: `{cell}` is no ceiling")),
            }
        }
    }
    for (package, of_package) in places {
        for Habit { name, instead, .. } in HABITS {
            let Some(found) = of_package.get(name) else { continue };
            let ceiling = ceilings.get(&(package.as_str(), *name)).copied().unwrap_or(0);
            let count = found.len();
            if count > ceiling {
                complaints.extend(found.iter().cloned());
                complaints.push(format!(
                    "{package}: `{name}` {count} times, at most {ceiling} by {CEILINGS}: {instead}"
                ));
            }
        }
    }
    complaints
}

/// The places below `prefix`, then a line for `habits.txt` for each of their packages.
fn listing(places: &Places, prefix: &str) -> String {
    let all = places.values().flat_map(BTreeMap::values).flatten();
    let mut lines: Vec<String> = all.filter(|place| place.starts_with(prefix)).cloned().collect();
    for (package, of_package) in places {
        if package.starts_with(prefix) || prefix.starts_with(&format!("{package}/")) {
            let mut cells = vec![package.clone()];
            cells.extend(of_package.iter().map(|(name, found)| format!("{name}={}", found.len())));
            lines.push(cells.join(" "));
        }
    }
    lines.join("\n")
}
