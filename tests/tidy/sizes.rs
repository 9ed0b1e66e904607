//! Checks that files have a header comment, and limits the size of files and functions.
//!
//! The limits count only lines of production code. Comments, blank lines and test modules are free,
//! so an explanation never pushes a file over its limit.

use crate::files::{File, TEST_LINE, fails, passes, rust, tracked};
use crate::text::functions;

const SCRIPTS: &str = "src/lock/tests/scripts/";

const FILE_LINES_MAX: usize = 800;

const FUNCTION_LINES_MAX: usize = 70;

#[test]
fn source_files_have_module_comment() {
    passes(missing_module_comments(&rust()));
    fails(missing_module_comments(&[File::new("src/a.rs", "use std::fmt;\n")]), "`//!`");
}

#[test]
fn golden_scripts_have_header_comment() {
    passes(scripts_without_header(&tracked()));
    let script = |text| scripts_without_header(&[File::new(&format!("{SCRIPTS}a.txt"), text)]);
    passes(script("# A waiter gets the lock\n# after a release.\nacquire a\n"));
    fails(script("acquire a\n# A comment comes late.\n"), "a.txt: does not start");
    fails(script("# waiters\nacquire a\n"), "a.txt: does not start");
    fails(scripts_without_header(&[]), "has no scripts");
}

#[test]
fn files_have_at_most_800_code_lines() {
    passes(long_files(&rust()));
    let check = |text: &str| long_files(&[File::new("src/a.rs", text)]);
    let too_long = "const A: u8 = 0;\n".repeat(801);
    fails(check(&too_long), "801 lines of code");
    passes(check(&format!("#[cfg(test)]\nmod tests {{\n{too_long}}}\n")));
    passes(check(&"/// A comment.\nconst A: u8 = 0;\n\n".repeat(800)));
}

#[test]
fn functions_have_at_most_70_code_lines() {
    passes(long_functions(&rust()));
    let check = |body: String| {
        long_functions(&[File::new("src/a.rs", &format!("fn wide(a: [u8; 2]) {{\n{body}}}\n"))])
    };
    fails(check("    f(\"}\");\n".repeat(69)), "`wide` has 71 lines");
    passes(check("    // A comment.\n    f();\n\n".repeat(68)));
}

fn missing_module_comments(files: &[File]) -> Vec<String> {
    let undocumented = files.iter().filter(|file| !file.text.starts_with("//! "));
    undocumented.map(|file| format!("{}: does not start with `//!` prose", file.path)).collect()
}

fn scripts_without_header(files: &[File]) -> Vec<String> {
    let scripts: Vec<&File> = files.iter().filter(|file| file.path.starts_with(SCRIPTS)).collect();
    if scripts.is_empty() {
        return vec![format!("{SCRIPTS} has no scripts")];
    }
    let has_sentence = |file: &File| {
        let mut opening = file.text.lines().take_while(|line| line.starts_with("# "));
        opening.any(|line| line.ends_with('.'))
    };
    let undocumented = scripts.into_iter().filter(|file| !has_sentence(file));
    undocumented.map(|file| format!("{}: does not start with a `#` sentence", file.path)).collect()
}

fn long_files(files: &[File]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.is_production()) {
        let lines = code_lines(&file.production());
        if lines > FILE_LINES_MAX {
            violations.push(format!("{}: {lines} lines of code", file.path));
        }
    }
    violations
}

fn long_functions(files: &[File]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.is_production()) {
        for (name, code) in functions(&file.production()) {
            let lines = code_lines(code);
            if lines > FUNCTION_LINES_MAX {
                violations.push(format!("{}: `{name}` has {lines} lines of code", file.path));
            }
        }
    }
    violations
}

/// Counts the lines of code in the output of `File::production`, where comments are already blank.
fn code_lines(code: &str) -> usize {
    code.lines().filter(|line| *line != TEST_LINE && !line.trim().is_empty()).count()
}
