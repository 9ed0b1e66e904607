//! Checks the `cargo test` commands in scripts, documents and comments. A filter that matches no
//! test makes cargo succeed without running anything.

use crate::files::{File, fails, passes, tracked};
use crate::pages::tests_of;

/// The cargo options that take a value.
const WITH_VALUE: &[&str] = &["--features", "--test", "-p"];

#[test]
fn test_filters_match_existing_tests() {
    passes(unmatched_filters(&tracked()));
    let run = |line: &str| {
        let code = "#[test]\nfn it_holds() {}\n";
        let files = [("justfile", line), ("tests/it/a/b.rs", code), ("src/lock/c.rs", code)];
        unmatched_filters(&files.map(|(path, text)| File::new(path, text)))
    };
    passes(run("N={{n}} cargo test --locked --test it a::b -- --nocapture\n"));
    passes(run("Run `cargo test -p core c::it_holds` and `cargo test {{arguments}}`.\n"));
    fails(run("cargo test --test it f14 -- --nocapture\n"), "justfile:1: no test matches `f14`");
    fails(run("cargo test --test it c::it_holds\n"), "`c::it_holds`");
}

fn unmatched_filters(files: &[File]) -> Vec<String> {
    let path = |file: &File| file.path.trim_end_matches(".rs").replace('/', "::");
    let of_file = |file: &File| {
        let path = path(file);
        tests_of(file).into_iter().map(move |name| format!("{path}::{name}")).collect::<Vec<_>>()
    };
    let tests: Vec<String> = files.iter().filter(|f| f.is_rust()).flat_map(of_file).collect();
    let mut violations = Vec::new();
    // Skip this directory, whose examples deliberately match no test.
    for file in files.iter().filter(|file| !file.path.starts_with("tests/tidy/")) {
        for (number, line) in file.text.lines().enumerate() {
            for command in line.split("cargo test").skip(1) {
                let (target, filters) = parts(command);
                for filter in filters {
                    let matches = |test: &String| test.contains(&target) && test.contains(filter);
                    if !tests.iter().any(matches) {
                        let line = number + 1;
                        violations
                            .push(format!("{}:{line}: no test matches `{filter}`", file.path));
                    }
                }
            }
        }
    }
    violations
}

/// Returns the module path of a command's test target within its package, and its filters.
/// Arguments with variables are ignored.
fn parts(command: &str) -> (String, Vec<&str>) {
    let command = command.split(['`', '"']).next().unwrap_or_default();
    let mut words = command.split_whitespace().take_while(|word| *word != "--");
    let (mut target, mut filters) = (String::new(), Vec::new());
    while let Some(word) = words.next() {
        if WITH_VALUE.contains(&word) {
            let value = words.next().unwrap_or_default();
            if word == "--test" {
                target = format!("tests::{value}::");
            }
        } else if !word.starts_with('-') && !word.contains('{') {
            filters.push(word);
        }
    }
    (target, filters)
}
