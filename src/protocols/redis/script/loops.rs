//! Makes numeric `for` loops count in integers, as they appear to do in Lua 5.1.
//!
//! Redisson's renewal of read locks runs `for c = counter, 1, -1`, where `counter` is the string
//! `"1"` from HGET, and appends `c` to a key. Lua 5.4 runs a loop in floats unless its start and its
//! step are integers, so the script would renew the key `…:1.0`, and let `…:1` expire. Neither loops
//! nor the concatenation of numbers have a metamethod, so the source is changed: the start becomes
//! `_FOR(counter)`, which `environment.lua` defines.

/// Returns the source with the start and the step of each numeric loop passed through `_FOR`.
///
/// That function converts them to integers where possible. Lua 5.4 would otherwise count from the
/// string `"1"` in floats, and a key built from the counter would end in `1.0`, unlike in Redis.
pub(super) fn with_integer_counters(source: &[u8]) -> Vec<u8> {
    let tokens = tokens(source);
    let mut output = Vec::with_capacity(source.len());
    let mut copied_until = 0;

    for (index, token) in tokens.iter().enumerate() {
        // A numeric loop starts with `for NAME =`, which needs two more tokens. NAME must not be
        // `for`: in the malformed `for for = = 1, 2`, both would rewrite the same expression.
        let [variable, equals, header @ ..] = &tokens[index + 1..] else { break };
        let is_numeric_loop =
            token.text == b"for" && variable.text != b"for" && equals.text == b"=";
        if !is_numeric_loop {
            continue;
        }

        // The type of the limit has no effect on that of the counter, and an integer literal needs
        // no conversion.
        let mut rest = header;
        for part in ["start", "limit", "step"] {
            // A malformed header is left for the compiler to reject.
            let Some(length) = expression_length(rest) else { break };
            let terminator = &rest[length];

            if part != "limit" && !is_integer_literal(&rest[..length]) {
                let expression_start = rest[0].offset;
                output.extend_from_slice(&source[copied_until..expression_start]);
                output.extend_from_slice(b"_FOR(");
                output.extend_from_slice(&source[expression_start..terminator.offset]);
                output.push(b')');
                copied_until = terminator.offset;
            }

            // The step is optional.
            if terminator.text == b"do" {
                break;
            }
            rest = &rest[length + 1..];
        }
    }

    output.extend_from_slice(&source[copied_until..]);
    output
}

/// Whether an expression consists only of digits and minus signs.
fn is_integer_literal(expression: &[Token<'_>]) -> bool {
    let mut bytes = expression.iter().flat_map(|token| token.text);
    bytes.all(|byte| byte.is_ascii_digit() || *byte == b'-')
}

/// Returns the number of tokens before the comma or the `do` that ends an expression of a loop.
/// Returns `None` if the expression is malformed, or contains statements.
fn expression_length(tokens: &[Token<'_>]) -> Option<usize> {
    let mut depth: usize = 0;
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            b"," | b"do" if depth == 0 => return Some(index),
            b"for" | b"do" | b"function" => return None,
            b"(" | b"[" | b"{" => depth += 1,
            b")" | b"]" | b"}" => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

/// A word, a string, or a single other character of a script.
struct Token<'a> {
    offset: usize,
    text: &'a [u8],
}

/// Splits a script into tokens, without its whitespace and comments.
fn tokens(source: &[u8]) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut offset = 0;
    while offset < source.len() {
        let rest = &source[offset..];
        if let Some(comment) = rest.strip_prefix(b"--") {
            offset += 2 + comment_length(comment);
            continue;
        }

        let length = match rest[0] {
            b'\'' | b'"' => quoted_string_length(rest),
            first if is_word_byte(first) => {
                rest.iter().take_while(|byte| is_word_byte(**byte)).count()
            }
            // This is a string in long brackets such as `[[text]]`, or else a single character.
            _ => long_string_length(rest).unwrap_or(1),
        };
        if !rest[0].is_ascii_whitespace() {
            tokens.push(Token { offset, text: &rest[..length] });
        }
        offset += length;
    }
    tokens
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the length of a comment after its `--`. It is a long string, or the rest of the line.
fn comment_length(text: &[u8]) -> usize {
    long_string_length(text)
        .unwrap_or_else(|| text.iter().take_while(|byte| !b"\r\n".contains(byte)).count())
}

/// Returns the length of the string at the start of the text, including its quotes.
fn quoted_string_length(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() && text[at] != text[0] {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    text.len().min(at + 1)
}

/// Returns the length of a string such as `[==[text]==]`, if the text starts with one.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let bracket_length = level + 2;
    if text.get(level + 1) != Some(&b'[') {
        return None;
    }

    let closing = [b"]", &text[1..=level], b"]"].concat();
    match memchr::memmem::find(&text[bracket_length..], &closing) {
        Some(content_length) => Some(content_length + 2 * bracket_length),
        // The string is unterminated, which the compiler will report.
        None => Some(text.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(source: &str) -> String {
        String::from_utf8(with_integer_counters(source.as_bytes())).expect("the text is UTF-8")
    }

    #[test]
    fn start_of_numeric_loop_is_wrapped() {
        for start in ["n", "f(a, b)[1] + #{1, 2}", "',' .. [=[]],]=]", "n -- a, b\n", "n --[[,]]"] {
            let source = format!("x = '\\'' for i={start}, 1 do for j = m, 2 do end end");
            let expected =
                format!("x = '\\'' for i=_FOR({start}), 1 do for j = _FOR(m), 2 do end end");
            assert_eq!(rewritten(&source), expected);
        }
    }

    #[test]
    fn other_code_is_unchanged() {
        for source in [
            "for i = 1, n do a, b = c, d end",
            "for i = 9, n, -1 do end",
            "for key, value in pairs(t) do end",
            "return 'for i = n, 1', \"\\\" for i = n, 1\", [[for i = n, 1]], [=[]] for i = n, 1]=]",
            "-- for i = n, 1\n--[==[\nfor i = n, 1]==] before, i = n, 1",
            "for i = (function() local a, b = 1, 2 return a end)(), 1 do end",
            "for i = , 1",
            "for for = = 1, 2 do end",
            "for i = n), 1",
            "for i = '\\",
            "for i = [[",
            "for",
        ] {
            assert_eq!(rewritten(source), source);
        }
    }
}
