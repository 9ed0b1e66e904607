//! Checks the documentation: links, file paths, code excerpts and the names of tests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::files::{File, fails, normalize, passes, text_of, tracked};
use crate::text::{is_name, words};

/// The document whose tables map guarantees and failure cases to tests.
const TESTING: &str = "docs/internals/testing.md";

/// The document that quotes the code path of one acquire.
const TOUR: &str = "docs/internals/architecture.md";

#[test]
fn document_links_resolve() {
    passes(broken_links(&tracked()));
    let page = File::new("docs/a.md", "See [b](b.md#part), [c](../c/) and [d](https://d).\n");
    let mut files = vec![page, File::new("c/e.rs", "")];
    fails(broken_links(&files), "`b.md#part`");
    files.push(File::new("docs/b.md", "```sh\n# Part\n```\n"));
    fails(broken_links(&files), "`b.md#part`");
    files
        .push(File::new("docs/e.md", "[own](#a-heading-of-its-own)\n## A heading, `of` its own\n"));
    files[2].text.push_str("## Part\n");
    passes(broken_links(&files));
}

#[test]
fn documents_are_reachable_from_readme() {
    passes(unlinked_pages(&tracked()));
    let readme = File::new("README.md", "[a](docs/a.md#part)\n");
    let page = File::new("docs/a.md", "[b](more/b.md)\n");
    let mut files = vec![readme, page, File::new("docs/more/b.md", "[a](../a.md)\n")];
    passes(unlinked_pages(&files));
    files.push(File::new("docs/c.md", "[a](a.md)\n"));
    fails(unlinked_pages(&files), "docs/c.md");
}

#[test]
fn referenced_paths_exist() {
    passes(missing_paths(&tracked()));
    let named = |path, text| missing_paths(&[File::new(path, text), File::new("src/a/b.rs", "")]);
    passes(named("docs/a.md", "`src/a`, `src/a/b.rs`, `src/*`, `prod/db` and `/v1/src/c`\n"));
    fails(named("docs/a.md", "See `src/c.rs`.\n"), "`src/c.rs`");
    passes(named("docs/a.md", "```\n`src/c.rs`\n```\n"));
    fails(named("src/lib.rs", "//! See docs/adr/0001.\n"), "`docs/adr/0001`");
    passes(named("src/lib.rs", "//! See https://example.org/docs/b.\n"));
}

#[test]
fn architecture_excerpts_match_source() {
    passes(outdated_excerpts(&tracked()));
    let tour = "1. A step.\n\n   ```rust\n   let a = b(\n   …\n   )?;\n   ```\n";
    let files = |code| [File::new(TOUR, tour), File::new("src/a.rs", code)];
    passes(outdated_excerpts(&files("fn c() {\n    let a = b(1)?;\n}\n")));
    fails(outdated_excerpts(&files("fn c() {\n    let a = d(1)?;\n}\n")), "let a = b(");
}

#[test]
fn every_guarantee_lists_tests() {
    passes(untested_guarantees(&tracked()));
    let listed = |row: &str| {
        let guarantees = File::new("docs/guarantees.md", "## P1: Exclusion\n");
        untested_guarantees(&[guarantees, File::new(TESTING, &format!("|---|---|\n{row}\n"))])
    };
    passes(listed("| P1 | `a_holder_excludes` |"));
    fails(listed("| P10 | `a_holder_excludes` |"), "P1: has no row");
}

#[test]
fn documented_tests_exist() {
    passes(rows_with_tests(&tracked()));
    let table = |cell: &str| {
        let page =
            format!("| a | b |\n|---|---|\n| c | d |\n\n| event | test |\n|---|---|\n{cell}\n");
        let code = File::new("tests/it/a.rs", "#[test]\nfn it_holds() {}\nfn a_helper() {}\n");
        rows_with_tests(&[File::new(TESTING, &page), code])
    };
    passes(table("| one | `it_holds`, `tests/it/a.rs` |"));
    fails(table("| one | `a_helper` |"), "no test `a_helper`");
    fails(table("| one | `it_fails` |"), "no test `it_fails`");
    fails(table("| one | `it_holds`, `tests/it/b.rs` |"), "no test `tests/it/b.rs`");
    fails(table("| one | it works |"), "names no test");
    fails(table(""), "has no rows");
}

/// Returns the paths of all files and directories.
pub(crate) fn all_paths(files: &[File]) -> BTreeSet<String> {
    files.iter().flat_map(|file| Path::new(&file.path).ancestors().map(normalize)).collect()
}

/// Returns the repository-internal links of a document, each as its source text, target path and
/// anchor.
fn links(file: &File) -> Vec<(&str, String, &str)> {
    let dir = Path::new(&file.path).parent().unwrap_or(Path::new(""));
    let written = file.text.split("](").skip(1);
    let written = written.map(|part| part.split([')', ' ', '\n']).next().unwrap_or_default());
    let inside = written.filter(|link| !link.contains("://") && !link.starts_with("mailto:"));
    inside
        .map(|link| {
            let (target, heading) = link.split_once('#').unwrap_or((link, ""));
            let path =
                if target.is_empty() { file.path.clone() } else { normalize(dir.join(target)) };
            (link, path, heading)
        })
        .collect()
}

fn broken_links(files: &[File]) -> Vec<String> {
    let all_paths = all_paths(files);
    let headings: BTreeMap<&str, BTreeSet<String>> = pages(files)
        .map(|page| {
            let lines = prose(page).filter(|(_, line)| line.starts_with('#'));
            (page.path.as_str(), lines.map(|(_, line)| anchor(line)).collect())
        })
        .collect();
    let mut violations = Vec::new();
    for page in pages(files) {
        for (link, path, heading) in links(page) {
            let has_heading = headings.get(path.as_str()).is_none_or(|all| all.contains(heading));
            if !all_paths.contains(&path) || !heading.is_empty() && !has_heading {
                violations.push(format!("{}: the link to `{link}` is broken", page.path));
            }
        }
    }
    violations
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| is_name(*c) || matches!(c, ' ' | '-'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn pages(files: &[File]) -> impl Iterator<Item = &File> {
    files.iter().filter(|file| file.has_extension("md"))
}

/// Returns the lines outside code blocks, with their zero-based numbers.
pub(crate) fn prose(page: &File) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    page.text.lines().enumerate().filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

fn unlinked_pages(files: &[File]) -> Vec<String> {
    let mut queue = vec!["README.md".to_owned()];
    let mut reached = BTreeSet::new();
    while let Some(path) = queue.pop() {
        if reached.insert(path.clone()) {
            let page = pages(files).find(|page| page.path == path);
            queue.extend(page.into_iter().flat_map(links).map(|(_, path, _)| path));
        }
    }
    let lost =
        pages(files).filter(|page| page.path.starts_with("docs/") && !reached.contains(&page.path));
    lost.map(|page| format!("{}: no link leads here from README.md", page.path)).collect()
}

/// Finds excerpts in `TOUR` that no longer occur in the source, ignoring whitespace. `…` marks
/// omitted lines.
fn outdated_excerpts(files: &[File]) -> Vec<String> {
    let whole = |text: &str| text.split_whitespace().collect::<String>();
    let source: String =
        files.iter().filter(|file| file.is_production()).map(|file| whole(&file.text)).collect();
    let tour = text_of(files, TOUR);
    let excerpts = tour.split("```rust").skip(1).filter_map(|rest| rest.split("```").next());
    let parts = excerpts.flat_map(|excerpt| excerpt.split('…'));
    let outdated = parts.filter(|part| !source.contains(&whole(part)));
    outdated.map(|part| format!("{TOUR}: the source has no `{}`", part.trim())).collect()
}

/// Finds nonexistent paths in the code spans of documents, and references to nonexistent documents
/// in other files.
fn missing_paths(files: &[File]) -> Vec<String> {
    let all_paths = all_paths(files);
    let is_path = |c: char| is_name(c) || matches!(c, '/' | '.' | '-');
    let mut violations = Vec::new();
    let mut check = |file: &File, line: usize, named: &str| {
        let path = named.trim_end_matches(['/', '.']);
        if !all_paths.contains(path) {
            violations.push(format!("{}:{}: there is no `{path}`", file.path, line + 1));
        }
    };
    for page in pages(files) {
        for (number, line) in prose(page) {
            for span in line.split('`').skip(1).step_by(2) {
                let top = span.split_once('/').map_or("", |(top, _)| top);
                if !top.is_empty() && all_paths.contains(top) && span.chars().all(is_path) {
                    check(page, number, span);
                }
            }
        }
    }
    // Skip this directory, whose examples deliberately reference nonexistent documents.
    let others =
        files.iter().filter(|f| !f.has_extension("md") && !f.path.starts_with("tests/tidy/"));
    for file in others {
        for (number, line) in file.text.lines().enumerate() {
            for (at, _) in line.match_indices("docs/") {
                if !line[..at].ends_with(is_path) {
                    let end = line[at..].find(|c| !is_path(c)).map_or(line.len(), |end| at + end);
                    check(file, number, &line[at..end]);
                }
            }
        }
    }
    violations
}

/// Finds guarantees without a row in the table of their tests. `rows_with_tests` checks the rows.
fn untested_guarantees(files: &[File]) -> Vec<String> {
    let guarantees = text_of(files, "docs/guarantees.md");
    let table = text_of(files, TESTING);
    let numbers = guarantees.lines().filter_map(|line| line.strip_prefix("## ")?.split(':').next());
    let untested = numbers.filter(|number| !table.contains(&format!("\n| {number} | ")));
    untested.map(|number| format!("{number}: has no row in {TESTING}")).collect()
}

/// Returns the names of all test functions and test data files.
pub(crate) fn test_names(files: &[File]) -> BTreeSet<String> {
    let mut tests = BTreeSet::new();
    for file in files {
        if file.is_rust() {
            tests.extend(tests_of(file));
        } else if file.path.contains("tests/") {
            tests.extend(file.path.rsplit('/').next().map(str::to_owned));
            // A golden script is referenced with its feature directory: `queue/a.txt`.
            tests.extend(file.path.split_once("tests/scripts/").map(|(_, path)| path.to_owned()));
        }
    }
    tests
}

/// Returns the names of the test functions in a file.
pub(crate) fn tests_of(file: &File) -> Vec<String> {
    let code = file.code();
    let names = words(&code, "fn").into_iter().filter_map(|at| {
        let attributes = code[..at].rsplit(['}', ';']).next().unwrap_or_default();
        let is_test = attributes.contains("test]") || attributes.contains("test(");
        let name = code[at + 2..].trim_start();
        is_test.then(|| name.chars().take_while(|c| is_name(*c)).collect::<String>())
    });
    names.collect()
}

/// Checks every table whose last column is `test`. Each row must reference existing tests or test
/// files.
fn rows_with_tests(files: &[File]) -> Vec<String> {
    let (tests, all_paths) = (test_names(files), all_paths(files));
    let exists =
        |name: &str| tests.contains(name) || (name.contains('/') && all_paths.contains(name));
    let mut violations = Vec::new();
    let mut count = 0;
    for page in pages(files) {
        let mut is_of_tests = false;
        for (_, line) in prose(page) {
            if !line.starts_with('|') || line.ends_with("| test |") {
                is_of_tests = line.starts_with('|');
                continue;
            }
            if !is_of_tests || line.starts_with("|---") {
                continue;
            }
            count += 1;
            let cell = line.trim_end_matches([' ', '|']).rsplit(" | ").next().unwrap_or_default();
            let names: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
            if names.is_empty() {
                violations.push(format!("{}: names no test: {line}", page.path));
            }
            let unknown = names.iter().filter(|name| !exists(name));
            violations
                .extend(unknown.map(|name| format!("{}: no test `{name}` exists", page.path)));
        }
    }
    if count == 0 {
        violations.push(format!("{TESTING}: has no rows that name tests"));
    }
    violations
}
