//! Finds each habit in the text of one file. Every finder returns offsets in `Source::code`.

use std::collections::BTreeSet;

use crate::files::{File, TEST_LINE};
use crate::text::{comment_words, is_name, line_of, words};

const TELL_AND_HEAR: &[&str] =
    &["tell", "tells", "telling", "told", "untold", "hear", "hears", "hearing", "heard", "unheard"];

/// Openings of a doc comment that lean on the item above, or that stand for "maximum".
const ODD_OPENINGS: &[&str] = &["/// Its ", "/// The same", "/// Most "];

/// Last words in the names of values that do their work by living to the end of the block.
const GUARDS: &[&str] = &["guard", "lock", "permit", "slot", "span", "turn"];

pub(super) struct Source<'a> {
    text: &'a str,
    /// Production code alone. It has the lines of `text`, but not its offsets.
    pub(super) code: String,
    /// Names that many types of the repository share.
    common_types: &'a BTreeSet<String>,
}

impl<'a> Source<'a> {
    pub(super) fn new(file: &'a File, common_types: &'a BTreeSet<String>) -> Self {
        Self { text: &file.text, code: file.production(), common_types }
    }
}

/// `sleep(…).deadline()`.
pub(super) fn time_from_timer(Source { code, .. }: &Source) -> Vec<usize> {
    let mut found = words(code, "sleep(");
    found.retain(|at| {
        after_group(&code[at + "sleep".len()..]).is_some_and(|rest| rest.starts_with(".deadline()"))
    });
    found
}

/// `fn f((a, b): (A, B))`.
pub(super) fn tuple_parameters(Source { code, .. }: &Source) -> Vec<usize> {
    let mut found = Vec::new();
    for at in words(code, "fn ") {
        let after_name = code[at + "fn ".len()..].trim_start_matches(is_name);
        let Some(open) = outside_generics(after_name, '(') else { continue };
        let mut rest = &after_name[open + 1..];
        while let Some(end) = outside_brackets(rest, &[',', ')']) {
            let parameter = rest.trim_start();
            if after_group(parameter).is_some_and(|after| after.starts_with(':')) {
                found.push(code.len() - parameter.len());
            }
            if rest[end..].starts_with(')') {
                break;
            }
            rest = &rest[end + 1..];
        }
    }
    found
}

/// `let (a, b) = (x, y);`.
pub(super) fn packed_lets(Source { code, .. }: &Source) -> Vec<usize> {
    let mut found = words(code, "let (");
    found.retain(|at| {
        let Some(equals) = outside_brackets(&code[*at..], &['=', ';']) else { return false };
        let value = code[at + equals + 1..].trim_start();
        after_group(value).is_some_and(|rest| rest.starts_with(';'))
    });
    found
}

/// `let a = …; let a = …;`.
pub(super) fn rebound_names(Source { code, .. }: &Source) -> Vec<usize> {
    let second_binding = |at: usize| {
        let name = bound_name(&code[at..]).filter(|name| *name != "_")?;
        let end = at + outside_brackets(&code[at..], &[';'])?;
        let next = code[end + 1..].trim_start();
        (bound_name(next) == Some(name)).then_some(code.len() - next.len())
    };
    words(code, "let").into_iter().filter_map(second_binding).collect()
}

/// `.filter(|_| condition)`.
pub(super) fn blind_filters(Source { code, .. }: &Source) -> Vec<usize> {
    words(code, ".filter(|_|")
}

/// `Result<Result<…>, …>`.
pub(super) fn nested_results(Source { code, .. }: &Source) -> Vec<usize> {
    let mut found = words(code, "Result<");
    found.retain(|at| {
        let inner = code[at + "Result<".len()..].trim_start();
        let path = inner.split(|c| !is_name(c) && c != ':').next().unwrap_or_default();
        path.rsplit("::").next() == Some("Result")
    });
    found
}

pub(super) fn common_type_names(source: &Source) -> Vec<usize> {
    let defined = defined_types(&source.code).into_iter();
    defined.filter(|(_, name)| source.common_types.contains(*name)).map(|(at, _)| at).collect()
}

/// The offsets and names of all structs, enums and traits.
pub(super) fn defined_types(code: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for keyword in ["struct ", "enum ", "trait "] {
        let names = words(code, keyword).into_iter().map(|at| at + keyword.len());
        found.extend(names.map(|at| (at, leading_name(&code[at..]))));
    }
    found.retain(|(_, name)| !name.is_empty());
    found
}

/// Each use of a name with a word of `TELL_AND_HEAR`, in any case.
pub(super) fn tell_and_hear(Source { code, .. }: &Source) -> Vec<usize> {
    let mut found = Vec::new();
    let mut start = 0;
    let mut previous = ' ';
    for (at, c) in code.char_indices().chain([(code.len(), ' ')]) {
        if !c.is_alphabetic() || c.is_uppercase() && previous.is_lowercase() {
            let word = &code[start..at];
            if !word.is_empty() && TELL_AND_HEAR.iter().any(|odd| word.eq_ignore_ascii_case(odd)) {
                found.push(start);
            }
            start = if c.is_alphabetic() { at } else { at + c.len_utf8() };
        }
        previous = c;
    }
    found
}

/// Doc comments with one of `ODD_OPENINGS`, and comments that say "so many".
pub(super) fn odd_comments(Source { text, code, .. }: &Source) -> Vec<usize> {
    let mut odd_lines = BTreeSet::new();
    let mut in_doc_comment = false;
    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        if !in_doc_comment && ODD_OPENINGS.iter().any(|opening| line.starts_with(opening)) {
            odd_lines.insert(index);
        }
        in_doc_comment = line.starts_with("///");
    }
    for pair in comment_words(text).windows(2) {
        if pair[0].1.eq_ignore_ascii_case("so") && pair[1].1 == "many" {
            odd_lines.insert(line_of(text, pair[0].0) - 1);
        }
    }
    let mut found = Vec::new();
    let mut at = 0;
    for (index, line) in code.split('\n').enumerate() {
        if odd_lines.contains(&index) && line != TEST_LINE {
            found.push(at);
        }
        at += line.len() + 1;
    }
    found
}

/// `let _may_be_gone = …`, unless the name says that the value is a guard.
pub(super) fn names_as_comments(Source { code, .. }: &Source) -> Vec<usize> {
    let is_guard = |name: &str| GUARDS.contains(&name.rsplit('_').next().unwrap_or_default());
    let mut found = words(code, "let");
    found.retain(|at| {
        bound_name(&code[*at..])
            .is_some_and(|name| name.starts_with('_') && name != "_" && !is_guard(name))
    });
    found
}

/// The name that a statement binds, if it is a `let` of a single name.
fn bound_name(statement: &str) -> Option<&str> {
    let pattern = statement.strip_prefix("let ")?.trim_start_matches("mut ");
    let name = leading_name(pattern);
    let rest = &pattern[name.len()..];
    (rest.starts_with(" =") || rest.starts_with(": ")).then_some(name)
}

fn leading_name(code: &str) -> &str {
    code.split(|c| !is_name(c)).next().unwrap_or_default()
}

/// The code after the parentheses with which `code` starts.
fn after_group(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    Some(inside[outside_brackets(inside, &[')'])? + 1..].trim_start())
}

/// The offset of the first of `wanted` outside all brackets, before the enclosing block ends.
fn outside_brackets(code: &str, wanted: &[char]) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, c) in code.char_indices() {
        match c {
            _ if depth == 0 && wanted.contains(&c) => return Some(at),
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

/// The offset of the first `wanted` outside `<…>`.
fn outside_generics(code: &str, wanted: char) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, c) in code.char_indices() {
        match c {
            _ if depth == 0 && c == wanted => return Some(at),
            '<' => depth += 1,
            '>' if !code[..at].ends_with('-') => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}
