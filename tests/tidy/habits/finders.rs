//! Detectors for the patterns in `HABITS`. Each takes the production code of one file and returns
//! the byte offsets of its matches.

use crate::text::{is_name, words};

/// Name suffixes that identify drop guards, which must stay bound until the scope ends.
const GUARDS: &[&str] = &["guard", "lock", "permit", "slot", "span", "turn"];

/// `sleep(…).deadline()`.
pub(super) fn time_from_timer(code: &str) -> Vec<usize> {
    let mut found = words(code, "sleep(");
    found.retain(|at| {
        after_group(&code[at + "sleep".len()..]).is_some_and(|rest| rest.starts_with(".deadline()"))
    });
    found
}

/// `fn f((a, b): (A, B))`.
pub(super) fn tuple_parameters(code: &str) -> Vec<usize> {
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
pub(super) fn packed_lets(code: &str) -> Vec<usize> {
    let mut found = words(code, "let (");
    found.retain(|at| {
        let Some(equals) = outside_brackets(&code[*at..], &['=', ';']) else { return false };
        let value = code[at + equals + 1..].trim_start();
        after_group(value).is_some_and(|rest| rest.starts_with(';'))
    });
    found
}

/// `let a = …; let a = …;`.
pub(super) fn rebound_names(code: &str) -> Vec<usize> {
    let second_binding = |at: usize| {
        let name = bound_name(&code[at..]).filter(|name| *name != "_")?;
        let end = at + outside_brackets(&code[at..], &[';'])?;
        let next = code[end + 1..].trim_start();
        (bound_name(next) == Some(name)).then_some(code.len() - next.len())
    };
    words(code, "let").into_iter().filter_map(second_binding).collect()
}

/// `.filter(|_| condition)`.
pub(super) fn blind_filters(code: &str) -> Vec<usize> {
    words(code, ".filter(|_|")
}

/// `Result<Result<…>, …>`.
pub(super) fn nested_results(code: &str) -> Vec<usize> {
    let mut found = words(code, "Result<");
    found.retain(|at| {
        let inner = code[at + "Result<".len()..].trim_start();
        let path = inner.split(|c| !is_name(c) && c != ':').next().unwrap_or_default();
        path.rsplit("::").next() == Some("Result")
    });
    found
}

/// `let _may_be_gone = …`, unless the name says that the value is a guard.
pub(super) fn names_as_comments(code: &str) -> Vec<usize> {
    let is_guard = |name: &str| GUARDS.contains(&name.rsplit('_').next().unwrap_or_default());
    let mut found = words(code, "let");
    found.retain(|at| {
        bound_name(&code[*at..])
            .is_some_and(|name| name.starts_with('_') && name != "_" && !is_guard(name))
    });
    found
}

/// Returns the variable name if the statement is a `let` with a single binding.
fn bound_name(statement: &str) -> Option<&str> {
    let pattern = statement.strip_prefix("let ")?.trim_start_matches("mut ");
    let name = leading_name(pattern);
    let rest = &pattern[name.len()..];
    (rest.starts_with(" =") || rest.starts_with(": ")).then_some(name)
}

fn leading_name(code: &str) -> &str {
    code.split(|c| !is_name(c)).next().unwrap_or_default()
}

/// Returns the code after the parenthesized group at the start of `code`.
fn after_group(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    Some(inside[outside_brackets(inside, &[')'])? + 1..].trim_start())
}

/// Returns the offset of the first `wanted` character outside all brackets, within the enclosing
/// block.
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

/// Returns the offset of the first `wanted` outside `<…>`.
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
