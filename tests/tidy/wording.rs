//! Rejects leftovers in files: local paths, stray whitespace, stubs and disabled checks.

use crate::files::{File, fails, passes, rust, tracked};
use crate::text::is_name;

/// Markers of unfinished code and disabled checks, which are banned even in comments. Each is split
/// in two so that this file passes the check.
const UNFINISHED: &[&str] = &[
    concat!("to", "do!"),
    concat!("un", "implemented!"),
    concat!("FIX", "ME"),
    concat!("#[al", "low("),
    concat!("#![al", "low("),
];

/// The attribute of a second-tier test, and the two kinds of reasons that it may give.
const IGNORE: &str = concat!("#[ig", "nore");
const IGNORE_REASONS: &[&str] = &[" = \"needs ", " = \"slow: "];

const MACHINE_PATHS: &[&str] =
    &[concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];

#[test]
fn files_contain_no_local_paths() {
    passes(machine_paths(&tracked()));
    let text = format!("cd {}here\n", MACHINE_PATHS[0]);
    fails(machine_paths(&[File::new("a.md", &text)]), "a.md:1");
}

#[test]
fn lines_have_no_stray_whitespace() {
    passes(stray_spaces(&tracked()));
    fails(stray_spaces(&[File::new("a.md", "one\ntwo \n")]), "a.md:2");
    fails(stray_spaces(&[File::new("a.rs", "\tone\n")]), "a.rs:1");
    passes(stray_spaces(&[File::new("a.go", "\tone\n")]));
    fails(stray_spaces(&[File::new("a.go", "one\t\n")]), "a.go:1");
}

#[test]
fn code_has_no_stubs_or_disabled_checks() {
    passes(unfinished(&rust()));
    for word in UNFINISHED {
        fails(unfinished(&[File::new("src/a.rs", &format!("// {word}\n"))]), "src/a.rs:1");
    }
}

#[test]
fn ignored_tests_are_slow_or_have_prerequisites() {
    passes(ignored_for_other_reasons(&rust()));
    let check = |reason: &str| {
        ignored_for_other_reasons(&[File::new("src/a.rs", &format!("    {IGNORE}{reason}]\n"))])
    };
    passes(check(" = \"needs root\""));
    passes(check(" = \"slow: waits for an election\""));
    fails(check(" = \"flaky\""), "src/a.rs:1");
    fails(check(""), "src/a.rs:1");
}

fn machine_paths(files: &[File]) -> Vec<String> {
    find_lines(files, |line| {
        MACHINE_PATHS.iter().any(|place| {
            line.match_indices(place).any(|(at, _)| {
                !line[..at].ends_with(|c: char| is_name(c) || matches!(c, '.' | '}' | '>'))
            })
        })
    })
}

fn stray_spaces(files: &[File]) -> Vec<String> {
    // A patch quotes the lines of other files, with a space in front.
    let ours =
        files.iter().filter(|f| f.path != "Cargo.lock" && !f.has_extension("patch")).cloned();
    // gofmt indents with tabs.
    let (go, others): (Vec<File>, Vec<File>) = ours.partition(|file| file.has_extension("go"));
    let mut violations = find_lines(&others, |line| line.contains('\t') || line.ends_with(' '));
    violations.extend(find_lines(&go, |line| line.ends_with([' ', '\t'])));
    violations
}

fn unfinished(files: &[File]) -> Vec<String> {
    find_lines(files, |line| UNFINISHED.iter().any(|word| line.contains(word)))
}

fn ignored_for_other_reasons(files: &[File]) -> Vec<String> {
    find_lines(files, |line| match line.trim_start().strip_prefix(IGNORE) {
        Some(rest) => !IGNORE_REASONS.iter().any(|reason| rest.starts_with(reason)),
        None => false,
    })
}

fn find_lines(files: &[File], is_bad: impl Fn(&str) -> bool) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files {
        let bad = file.text.lines().enumerate().filter(|(_, line)| is_bad(line));
        violations.extend(bad.map(|(at, line)| format!("{}:{}: {line}", file.path, at + 1)));
    }
    violations
}
