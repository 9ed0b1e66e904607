//! Lexical helpers for scanning Rust source without a parser.

#[test]
fn blank_removes_comments_and_literals() {
    let text = "a('\"', b\"c\\\"\", r#\"d\"e\"#, 'f, '\\'') /* g /* h */ i */ j // k\nl";
    let code = blank(text);
    assert_eq!(code.len(), text.len());
    let kept: String = code.split_whitespace().collect();
    assert_eq!(kept, "a('',b\"\",r#\"\"#,'f,'')jl");
}

/// Returns the name and the source text of each function that has a body, signature included.
pub(crate) fn functions(code: &str) -> Vec<(String, &str)> {
    let mut found = Vec::new();
    for at in words(code, "fn") {
        let name: String =
            code[at + 2..].trim_start().chars().take_while(|c| is_name(*c)).collect();
        if name.is_empty() {
            continue;
        }
        let mut depth = 0_i32;
        let body = code[at..].char_indices().find(|(_, c)| {
            depth += i32::from(matches!(c, '(' | '[')) - i32::from(matches!(c, ')' | ']'));
            depth == 0 && matches!(c, '{' | ';')
        });
        if let Some((offset, '{')) = body {
            let end = block_end(code, at + offset);
            found.push((name, &code[at..end]));
        }
    }
    found
}

pub(crate) fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the offsets at which `word` occurs, excluding matches inside a longer identifier.
pub(crate) fn words(code: &str, word: &str) -> Vec<usize> {
    let edge = |c: Option<char>| !c.is_some_and(is_name);
    let open_start = !word.starts_with(is_name);
    let open_end = !word.ends_with(is_name);
    code.match_indices(word)
        .map(|(at, _)| at)
        .filter(|at| open_start || edge(code[..*at].chars().next_back()))
        .filter(|at| open_end || edge(code[at + word.len()..].chars().next()))
        .collect()
}

pub(crate) fn line_of(code: &str, at: usize) -> usize {
    code[..at].matches('\n').count() + 1
}

/// Returns the offset after the brace that closes the one at `open`.
pub(crate) fn block_end(code: &str, open: usize) -> usize {
    let mut depth = 0_i32;
    for (offset, c) in code[open..].char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth == 0 {
            return open + offset + 1;
        }
    }
    code.len()
}

/// Replaces comments and the contents of literals by spaces, preserving line breaks and byte
/// offsets.
pub(crate) fn blank(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = bytes.to_vec();
    let mut at = 0;
    while at < bytes.len() {
        let (from, to, next) = hidden(text, at);
        for byte in &mut out[from..to] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
        at = next;
    }
    String::from_utf8(out).expect("whole literals were blanked")
}

/// Returns the range to blank for a comment or literal that starts at `at`, and the offset at which
/// scanning continues. The range is empty if neither starts there.
fn hidden(text: &str, at: usize) -> (usize, usize, usize) {
    let rest = &text.as_bytes()[at..];
    let length = |found: Option<usize>| found.map_or(text.len(), |offset| at + offset);
    let in_name = at > 0 && is_name(char::from(text.as_bytes()[at - 1]));
    match rest {
        [b'/', b'/', ..] => {
            let end = length(text[at..].find('\n'));
            (at, end, end)
        }
        [b'/', b'*', ..] => {
            let end = comment_end(rest).map_or(text.len(), |offset| at + offset);
            (at, end, end)
        }
        [b'r', b'#' | b'"', ..] if !in_name || text.as_bytes()[at - 1] == b'b' => {
            let hashes = rest[1..].iter().take_while(|byte| **byte == b'#').count();
            if rest.get(1 + hashes) != Some(&b'"') {
                return (at, at, at + 1);
            }
            let close = format!("\"{}", "#".repeat(hashes));
            let inside = at + 2 + hashes;
            let end = text[inside..].find(&close).map_or(text.len(), |offset| inside + offset);
            (inside, end, (end + close.len()).min(text.len()))
        }
        [b'"', ..] => {
            let end = quote_end(text, at + 1, b'"');
            (at + 1, end, (end + 1).min(text.len()))
        }
        [b'\'', b'\\', ..] => {
            let end = quote_end(text, at + 1, b'\'');
            (at + 1, end, (end + 1).min(text.len()))
        }
        [b'\'', ..] => {
            let mut chars = text[at + 1..].char_indices().skip(1);
            match chars.next() {
                Some((offset, '\'')) => (at + 1, at + 1 + offset, at + 2 + offset),
                _ => (at, at, at + 1),
            }
        }
        _ => (at, at, at + 1),
    }
}

/// Returns the offset of the closing quote of a literal whose contents start at `from`. A backslash
/// escapes one byte.
fn quote_end(text: &str, from: usize, quote: u8) -> usize {
    let bytes = text.as_bytes();
    let mut at = from;
    while at < bytes.len() && bytes[at] != quote {
        at += if bytes[at] == b'\\' { 2 } else { 1 };
    }
    at.min(bytes.len())
}

/// Returns the offset after the `*/` that closes a possibly nested block comment.
fn comment_end(rest: &[u8]) -> Option<usize> {
    let mut depth = 0_i32;
    let mut at = 0;
    while at + 1 < rest.len() {
        match &rest[at..at + 2] {
            b"/*" => (depth, at) = (depth + 1, at + 2),
            b"*/" => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return Some(at);
        }
    }
    None
}
