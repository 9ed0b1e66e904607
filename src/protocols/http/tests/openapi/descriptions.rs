//! Reads the descriptions of the operations from the directory `descriptions`.
//!
//! Each tag has one file in Markdown: a title, an introduction, and a section for each operation
//! with a heading such as `## POST /v1/fence`. The text ends up in `docs/api/endpoints.md`, so its
//! links are relative to that page. It has rules and examples, but no lists of fields: a field is
//! described at its wire type, and a parameter in `parameters.rs`.

use std::fs;

use serde_json::{Value, json};

use super::examples::description_path;

/// The text of one tag's file.
pub(super) fn read(tag: &str) -> String {
    let path = format!("{}/../../{}", env!("CARGO_MANIFEST_DIR"), description_path(tag));
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// Returns the entry of a tag in the document's `tags`.
///
/// The document's paths are sorted by name, but an example can depend on the one before it.
/// `x-operations` therefore lists the operations in reading order.
pub(super) fn tag(name: &str) -> Value {
    let file = read(name);
    let mut sections = file.split("\n## ").map(heading_and_text);
    let (title, introduction) = sections.next().expect("the file has a title");
    let operations: Vec<&str> = sections.map(|(heading, _)| heading).collect();
    json!({
        "name": name,
        "description": introduction,
        "x-displayName": title.trim_start_matches("# "),
        "x-operations": operations,
    })
}

/// Returns the description of an operation.
pub(super) fn operation(tag: &str, method: &str, path: &str) -> String {
    let wanted = format!("{} {path}", method.to_uppercase());
    let file = read(tag);
    let found = file.split("\n## ").map(heading_and_text).find(|(heading, _)| *heading == wanted);
    found.unwrap_or_else(|| panic!("{} has no section `{wanted}`", description_path(tag))).1
}

/// Splits a section, and removes the `jq` conditions of its examples.
fn heading_and_text(section: &str) -> (&str, String) {
    let (heading, text) = section.split_once('\n').expect("the heading ends with a line break");
    let paragraphs = text.trim().split("\n\n");
    let visible: Vec<&str> = paragraphs.filter(|it| !it.starts_with("<!-- check: ")).collect();
    (heading, visible.join("\n\n"))
}
