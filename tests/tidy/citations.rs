//! Checks that the pages and headings which earlier releases cite can still be found.
//!
//! Messages, alerts and shipped files refer to the manual by path, and some quote a heading.
//! Installed copies keep those texts after an upgrade, so a page that moves must leave a stub or a
//! row in the table of moved pages.

use std::collections::BTreeSet;

use crate::files::{File, fails, passes, text_of, tracked};
use crate::pages::{all_paths, prose};

/// The list of citations. Its paths are relative to `docs`, because other checks reject the full
/// path of a page that no longer exists.
const CITATIONS: &str = "tests/compat/released/citations.txt";

/// The document with the table of moved pages.
const COMPATIBILITY: &str = "docs/compatibility.md";

/// The heading above that table.
const MOVED_PAGES: &str = "## Moved pages";

#[test]
fn pages_cited_by_releases_exist_or_are_mapped() {
    passes(dead_citations(&tracked()));
    let check = |citations: &str, compatibility: &str| {
        let page = File::new("docs/a.md", "# A\n## Lost quorum\n```sh\n# Restore\n```\n");
        let list = File::new(CITATIONS, citations);
        dead_citations(&[list, File::new(COMPATIBILITY, compatibility), page])
    };
    passes(check("# A comment\n\na.md\na.md: Lost quorum\n", ""));
    fails(check("a.md: Lost\n", ""), "no heading \"Lost\"");
    fails(check("a.md: Restore\n", ""), "no heading \"Restore\"");
    fails(check("b.md\n", ""), "docs/b.md: a release cites");
    fails(check("# A comment\n", ""), "has no citations");

    let row = "| docs/b.md, docs/c.md | [A](a.md) |\n";
    let table = format!("{MOVED_PAGES}\n{row}");
    passes(check("b.md\nc.md: Restore\n", &table));
    fails(check("d.md\n", &table), "docs/d.md: a release cites");
    fails(check("b.md\n", &format!("{MOVED_PAGES}\n## Other\n{row}")), "docs/b.md");
    fails(check("b.md\n", &format!("{MOVED_PAGES}\n| docs/b.md | Gone |\n")), "docs/b.md");
}

fn dead_citations(files: &[File]) -> Vec<String> {
    let list = text_of(files, CITATIONS);
    let citations: Vec<&str> =
        list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    if citations.is_empty() {
        return vec![format!("{CITATIONS}: has no citations")];
    }

    let all_paths = all_paths(files);
    let compatibility = text_of(files, COMPATIBILITY);
    let moved = moved_paths(&compatibility);
    let mut violations = Vec::new();
    for citation in citations {
        let (page, heading) = citation.split_once(": ").unwrap_or((citation, ""));
        let path = format!("docs/{page}");
        if all_paths.contains(&path) {
            if !heading.is_empty() && !has_heading(files, &path, heading) {
                violations.push(format!("{path}: no heading \"{heading}\", which a release cites"));
            }
        } else if !moved.contains(path.as_str()) {
            violations.push(format!("{path}: a release cites it, so map it in {COMPATIBILITY}"));
        }
    }
    violations
}

/// Returns the former paths in the table of moved pages. A row counts only if it has a link, whose
/// target `document_links_resolve` checks.
fn moved_paths(compatibility: &str) -> BTreeSet<&str> {
    let after_heading = compatibility.lines().skip_while(|line| *line != MOVED_PAGES).skip(1);
    let section = after_heading.take_while(|line| !line.starts_with('#'));
    let rows = section.filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
    let linked_rows = rows.filter(|(_, current)| current.contains("]("));
    linked_rows.flat_map(|(former, _)| former.split(", ")).collect()
}

fn has_heading(files: &[File], path: &str, heading: &str) -> bool {
    let lines = files.iter().filter(|file| file.path == path).flat_map(prose);
    let mut headings = lines.filter(|(_, line)| line.starts_with('#'));
    headings.any(|(_, line)| line.trim_start_matches('#').trim() == heading)
}
