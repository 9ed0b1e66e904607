//! Files say what they are, and neither they nor functions are long.

use std::collections::BTreeSet;

use crate::files::{File, TEST_LINE, fails, passes, rust, tracked};
use crate::text::functions;

const SCRIPTS: &str = "src/lock/tests/scripts/";

const FILE_LINES_MAX: usize = 500;

const FUNCTION_LINES_MAX: usize = 70;

/// Files over `FILE_LINES_MAX`. This list only shrinks.
const LONG_FILES: &[&str] = &[];

/// Functions over `FUNCTION_LINES_MAX`, as `path::function`. This list only shrinks.
const LONG_FUNCTIONS: &[&str] = &[];

#[test]
fn every_source_file_opens_by_saying_what_it_is() {
    passes(opens_with_prose(&rust()));
    fails(opens_with_prose(&[File::new("src/a.rs", "use std::fmt;\n")]), "`//!`");
}

#[test]
fn every_script_of_the_core_opens_with_a_sentence() {
    passes(scripts_without_sentence(&tracked()));
    let script = |text| scripts_without_sentence(&[File::new(&format!("{SCRIPTS}a.txt"), text)]);
    passes(script("# A waiter gets the lock\n# after a release.\nacquire a\n"));
    fails(script("acquire a\n# A comment comes late.\n"), "a.txt: does not start");
    fails(script("# waiters\nacquire a\n"), "a.txt: does not start");
    fails(scripts_without_sentence(&[]), "has no scripts");
}

#[test]
fn no_file_has_more_than_500_production_lines() {
    passes(long_files(&rust(), LONG_FILES));
    let long = File::new("src/a.rs", &"const A: u8 = 0;\n".repeat(501));
    fails(long_files(&[long], &[]), "501 production lines");
    let tests = format!("#[cfg(test)]\nmod tests {{\n{}}}\n", "const A: u8 = 0;\n".repeat(501));
    passes(long_files(&[File::new("src/a.rs", &tests)], &[]));
    fails(long_files(&[File::new("src/a.rs", "")], &["src/a.rs"]), "remove it from the list");
}

#[test]
fn no_function_has_more_than_70_lines() {
    passes(long_functions(&rust(), LONG_FUNCTIONS));
    let long = format!("fn wide(a: [u8; 2]) {{\n{}}}\n", "    f(\"}\");\n".repeat(69));
    fails(long_functions(&[File::new("src/a.rs", &long)], &[]), "`wide` has 71 lines");
    let short = File::new("src/a.rs", "fn short() {}\n");
    fails(long_functions(&[short], &["src/a.rs::short"]), "remove it from the list");
}

fn opens_with_prose(files: &[File]) -> Vec<String> {
    let silent = files.iter().filter(|file| !file.text.starts_with("//! "));
    silent.map(|file| format!("{}: does not start with `//!` prose", file.path)).collect()
}

fn scripts_without_sentence(files: &[File]) -> Vec<String> {
    let scripts: Vec<&File> = files.iter().filter(|file| file.path.starts_with(SCRIPTS)).collect();
    if scripts.is_empty() {
        return vec![format!("{SCRIPTS} has no scripts")];
    }
    let has_sentence = |file: &File| {
        let mut opening = file.text.lines().take_while(|line| line.starts_with("# "));
        opening.any(|line| line.ends_with('.'))
    };
    let silent = scripts.into_iter().filter(|file| !has_sentence(file));
    silent.map(|file| format!("{}: does not start with a `#` sentence", file.path)).collect()
}

fn long_files(files: &[File], listed: &[&str]) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut long = BTreeSet::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let lines = file.production().lines().filter(|line| *line != TEST_LINE).count();
        if lines > FILE_LINES_MAX {
            long.insert(file.path.clone());
            if !listed.contains(&file.path.as_str()) {
                complaints.push(format!("{}: {lines} production lines", file.path));
            }
        }
    }
    complaints.extend(shrunk(listed, &long));
    complaints
}

fn long_functions(files: &[File], listed: &[&str]) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut long = BTreeSet::new();
    for file in files.iter().filter(|file| file.is_production()) {
        for (name, lines) in functions(&file.production()) {
            let key = format!("{}::{name}", file.path);
            if lines > FUNCTION_LINES_MAX {
                if !listed.contains(&key.as_str()) {
                    complaints.push(format!("{}: `{name}` has {lines} lines", file.path));
                }
                long.insert(key);
            }
        }
    }
    complaints.extend(shrunk(listed, &long));
    complaints
}

fn shrunk(listed: &[&str], long: &BTreeSet<String>) -> Vec<String> {
    let done = listed.iter().filter(|name| !long.contains(**name));
    done.map(|name| format!("{name}: fits now; remove it from the list")).collect()
}
