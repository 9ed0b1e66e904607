//! The sections and code blocks of the manual. A page is a path from the root of the repository.

use std::fs;
use std::path::Path;

/// Returns the text of a page, or of any other file of the repository.
pub(crate) fn read(page: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {page}: {error}"))
}

/// Returns the text under a `##` heading, with its subsections.
pub(crate) fn section(page: &str, heading: &str) -> String {
    let text = read(page);
    let found = text.split("\n## ").find_map(|part| part.strip_prefix(&format!("{heading}\n")));
    found.unwrap_or_else(|| panic!("{page} has no section {heading:?}")).to_owned()
}

/// Returns the code of the fenced blocks in one language, without the indentation that a block has
/// in a list.
pub(crate) fn code_blocks(text: &str, language: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(indentation) = line.strip_suffix(&format!("```{language}")) else { continue };
        let code = lines.by_ref().take_while(|line| line.trim() != "```");
        let code: Vec<&str> =
            code.map(|line| line.strip_prefix(indentation).unwrap_or(line)).collect();
        blocks.push(code.join("\n") + "\n");
    }
    blocks
}

/// Returns the `sh` blocks of a section.
pub(crate) fn shell_blocks(page: &str, heading: &str) -> Vec<String> {
    code_blocks(&section(page, heading), "sh")
}
