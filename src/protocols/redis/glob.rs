//! Redis glob patterns for keys and channels.

/// Matches `key` against a pattern with `*`, `?`, `[a-c]`, `[^a]` and `\`. It backtracks only to
/// the last star, so the number of steps is bounded by the product of the two lengths.
pub(super) fn is_match(pattern: &[u8], key: &[u8]) -> bool {
    let mut steps_left = usize::MAX;
    match_within(pattern, key, &mut steps_left) == Some(true)
}

/// Like [`is_match`], but subtracts a step for each pattern byte that it examines. Returns `None`
/// if the steps run out.
pub(super) fn match_within(pattern: &[u8], key: &[u8], steps_left: &mut usize) -> Option<bool> {
    let mut pattern_index = 0;
    let mut key_index = 0;
    // Backtracking point: the index of the last star, and of the first key byte that it has not
    // consumed.
    let mut last_star: Option<(usize, usize)> = None;

    while let Some(&byte) = key.get(key_index) {
        // A class can extend to the end of the pattern.
        let rest = pattern.get(pattern_index..).unwrap_or_default();
        let steps = if rest.first() == Some(&b'[') { rest.len() } else { 1 };
        *steps_left = steps_left.checked_sub(steps)?;

        if rest.first() == Some(&b'*') {
            // A star first consumes nothing.
            last_star = Some((pattern_index, key_index));
            pattern_index += 1;
        } else if let Some(element_length) = match_byte(rest, byte) {
            pattern_index += element_length;
            key_index += 1;
        } else if let Some((star_index, first_unconsumed)) = last_star {
            // Try the rest of the pattern again, after the star has consumed one more byte.
            pattern_index = star_index + 1;
            key_index = first_unconsumed + 1;
            last_star = Some((star_index, key_index));
        } else {
            return Some(false);
        }
    }

    // The key has ended, and only stars can match nothing.
    let rest = pattern.get(pattern_index..).unwrap_or_default();
    *steps_left = steps_left.checked_sub(1 + rest.len())?;
    Some(rest.iter().all(|byte| *byte == b'*'))
}

/// Matches one byte against the first element of `pattern`, and returns that element's length.
fn match_byte(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', class @ ..] => match_class(class, byte).map(|length| length + 1),
        [plain, ..] => (*plain == byte).then_some(1),
    }
}

/// Matches one byte against a character class, which starts after its `[`. Returns the class's
/// length including `]`. A class without `]` extends to the end of the pattern.
///
/// Returns `None` if the byte does not match.
fn match_class(class: &[u8], byte: u8) -> Option<usize> {
    let is_inverted = class.first() == Some(&b'^');
    let mut index = usize::from(is_inverted);
    let mut contains_byte = false;

    while let Some(mut first) = class.get(index).copied() {
        index += 1;
        if first == b']' {
            break;
        }
        if first == b'\\' {
            // A class that ends in a backslash matches nothing.
            first = *class.get(index)?;
            index += 1;
        }

        if let Some(&[b'-', last]) = class.get(index..index + 2) {
            // The bounds of a range may be in either order.
            contains_byte |= (first.min(last)..=first.max(last)).contains(&byte);
            index += 2;
        } else {
            contains_byte |= first == byte;
        }
    }

    (contains_byte != is_inverted).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_matching_follows_redis() {
        for (pattern, matches, differs) in [
            ("*", "anything", ""),
            ("gitops:lock:*", "gitops:lock:a", "gitops:loc"),
            ("a*b*c", "a-b-b-c", "a-b-b"),
            ("h?llo", "hallo", "hllo"),
            ("h[ae]llo", "hello", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[a-c]llo", "hbllo", "hdllo"),
            ("h\\*llo", "h*llo", "hallo"),
            ("[a]]", "a]", "a"),
        ] {
            assert!(is_match(pattern.as_bytes(), matches.as_bytes()), "{pattern} {matches}");
            if !differs.is_empty() {
                assert!(!is_match(pattern.as_bytes(), differs.as_bytes()), "{pattern} {differs}");
            }
        }
    }

    #[test]
    fn glob_stops_when_its_steps_run_out() {
        let pattern = format!("*{}b", "a".repeat(100));
        let key = "a".repeat(200);
        assert_eq!(match_within(pattern.as_bytes(), key.as_bytes(), &mut 1_000), None);
        assert_eq!(match_within(pattern.as_bytes(), key.as_bytes(), &mut 20_000), Some(false));
    }

    #[test]
    fn glob_with_many_stars_terminates() {
        let (pattern, key) = ("*a".repeat(2_000), "a".repeat(1_900));
        assert!(!is_match(pattern.as_bytes(), key.as_bytes()));
    }
}
