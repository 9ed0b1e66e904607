//! Patterns for keys and channels.

/// Whether a text matches a pattern with `*`, `?`, `[a-c]`, `[^a]` and `\`. Takes at most as many steps as
/// the product of both lengths.
pub(super) fn is_match(pattern: &[u8], key: &[u8]) -> bool {
    let mut at = 0;
    let mut read = 0;
    // Where the last star stands, and the first byte that it does not cover yet.
    let mut star: Option<(usize, usize)> = None;
    while read < key.len() {
        if pattern.get(at) == Some(&b'*') {
            star = Some((at, read));
            at += 1;
            continue;
        }
        let one = pattern.get(at..).zip(key.get(read)).and_then(|(rest, byte)| one(rest, *byte));
        match (one, star) {
            (Some(length), _) => (at, read) = (at + length, read + 1),
            (None, Some((star_at, covered))) => {
                star = Some((star_at, covered + 1));
                (at, read) = (star_at + 1, covered + 1);
            }
            (None, None) => return false,
        }
    }
    pattern.get(at..).is_none_or(|rest| rest.iter().all(|byte| *byte == b'*'))
}

/// The length of the part of a pattern that matches this one byte; `None` if it does not.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', set @ ..] => class(set, byte).map(|length| length + 1),
        [plain, ..] => (*plain == byte).then_some(1),
    }
}

/// The length of a set of bytes with its closing bracket, if the byte is in it.
fn class(set: &[u8], byte: u8) -> Option<usize> {
    let is_inverted = set.first() == Some(&b'^');
    let mut at = usize::from(is_inverted);
    let mut is_in = false;
    while let Some(&first) = set.get(at) {
        at += 1;
        if first == b']' {
            break;
        }
        let first = if first == b'\\' {
            at += 1;
            *set.get(at - 1)?
        } else {
            first
        };
        if let (Some(b'-'), Some(&last)) = (set.get(at), set.get(at + 1)) {
            at += 2;
            is_in |= (first.min(last)..=first.max(last)).contains(&byte);
        } else {
            is_in |= first == byte;
        }
    }
    (is_in != is_inverted).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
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
    fn a_pattern_of_many_stars_ends_soon() {
        let (pattern, key) = ("*a".repeat(2_000), "a".repeat(1_900));
        assert!(!is_match(pattern.as_bytes(), key.as_bytes()));
    }
}
