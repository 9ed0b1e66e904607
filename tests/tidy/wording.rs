//! Rejects leftovers in files: local paths, stray whitespace, stubs and disabled checks.

use crate::files::{File, fails, passes, rust, tracked};
use crate::text::is_name;

/// Text that no source file may contain, not even in comments. Written in halves, so that this file
/// passes.
const UNFINISHED: &[&str] = &[
    concat!("to", "do!"),
    concat!("un", "implemented!"),
    concat!("FIX", "ME"),
    concat!("#[ig", "nore"),
    concat!("#[al", "low("),
    concat!("#![al", "low("),
];

const MACHINE_PATHS: &[&str] =
    &[concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];

#[test]
fn nothing_names_a_place_on_one_machine() {
    passes(machine_paths(&tracked()));
    let text = format!("cd {}here\n", MACHINE_PATHS[0]);
    fails(machine_paths(&[File::new("a.md", &text)]), "a.md:1");
}

#[test]
fn lines_have_no_tabs_and_no_trailing_spaces() {
    passes(stray_spaces(&tracked()));
    fails(stray_spaces(&[File::new("a.md", "one\ntwo \n")]), "a.md:2");
    fails(stray_spaces(&[File::new("a.rs", "\tone\n")]), "a.rs:1");
    passes(stray_spaces(&[File::new("a.go", "\tone\n")]));
    fails(stray_spaces(&[File::new("a.go", "one\t\n")]), "a.go:1");
}

#[test]
fn nothing_is_left_unfinished_or_silenced() {
    passes(unfinished(&rust()));
    for word in UNFINISHED {
        fails(unfinished(&[File::new("src/a.rs", &format!("// {word}\n"))]), "src/a.rs:1");
    }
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
    let ours = files.iter().filter(|f| f.path != "Cargo.lock").cloned();
    // gofmt indents with tabs.
    let (go, others): (Vec<File>, Vec<File>) = ours.partition(|file| file.has_extension("go"));
    let mut complaints = find_lines(&others, |line| line.contains('\t') || line.ends_with(' '));
    complaints.extend(find_lines(&go, |line| line.ends_with([' ', '\t'])));
    complaints
}

fn unfinished(files: &[File]) -> Vec<String> {
    find_lines(files, |line| UNFINISHED.iter().any(|word| line.contains(word)))
}

fn find_lines(files: &[File], is_bad: impl Fn(&str) -> bool) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files {
        let bad = file.text.lines().enumerate().filter(|(_, line)| is_bad(line));
        complaints.extend(bad.map(|(at, line)| format!("{}:{}: {line}", file.path, at + 1)));
    }
    complaints
}
