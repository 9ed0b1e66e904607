//! Makes documented output comparable with real output.

const UNITS: &[&str] = &["ms", "s", "m", "min", "h"];

/// A time on another day has a date, so the output depends on when the test runs.
const DATE_WORDS: &str =
    "Mon Tue Wed Thu Fri Sat Sun Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec";

/// Normalizes output for comparison. Splits it into words, and replaces each run of ids, numbers,
/// dates, durations such as `1 h 30 min`, and default owners such as `anna@laptop:42`, with one `#`.
/// Drops `renewed 2 s ago`, which appears only if a holder has run long enough to renew its lock.
pub(super) fn normalize(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let parts = text.split_whitespace().map(|part| if part.contains('@') { "0" } else { part });
    for word in parts.flat_map(|part| part.split(|c: char| !c.is_alphanumeric() && c != '_')) {
        let varies = word.contains(|c: char| c.is_ascii_digit())
            || DATE_WORDS.split(' ').any(|date| date == word);
        let continues_run = words.last() == Some(&"#") && (varies || UNITS.contains(&word));
        if word == "ago" && words.ends_with(&["renewed", "#"]) {
            words.truncate(words.len() - 2);
        } else if !word.is_empty() && !continues_run {
            words.push(if varies { "#" } else { word });
        }
    }
    words
}

#[test]
fn normalization_ignores_numbers_but_not_words() {
    assert_eq!(normalize("token 7, for 1 h"), normalize("token 12, for 59 min 58 s"));
    assert_eq!(normalize("ann@vm:7 at 23:59"), normalize("root@ci-b:80 at Fri 1 Jan 2027 00:01"));
    assert_ne!(normalize("token 7 holds"), normalize("token 7 is stale"));
    assert_ne!(normalize("token 7 holds"), normalize("token holds"));
}

#[test]
fn normalization_ignores_whether_a_holder_has_renewed() {
    let shown = normalize("(token 4, 30 s left unless renewed)");
    assert_eq!(normalize("(token 2, renewed 223 ms ago, 30 s left unless renewed)"), shown);
    assert_ne!(normalize("(token 2, expired 223 ms ago, 30 s left unless renewed)"), shown);
    assert_ne!(normalize("(token 2, 30 s left)"), shown);
}
