//! Bash quoting. Bash passes the raw command line to a completion function, and inserts the results
//! without escaping them.

/// A command line up to the cursor, split into words.
#[derive(Debug, Default)]
pub(super) struct TypedLine {
    /// The unquoted words. The cursor is in the last word, which may be empty.
    pub(super) words: Vec<String>,
    /// The quote that is open at the cursor.
    quote: Option<char>,
    /// True if the line ends with a backslash that escapes the next character.
    is_escaping: bool,
}

impl TypedLine {
    pub(super) fn read(text: &str) -> Self {
        let mut line = Self::default();
        let mut word: Option<String> = None;
        for c in text.chars() {
            let is_escaped = std::mem::take(&mut line.is_escaping);
            match (line.quote, c) {
                (_, '\n') if is_escaped => {}
                _ if is_escaped => word.get_or_insert_default().push(c),
                (None | Some('"'), '\\') => line.is_escaping = true,
                (None, '\'' | '"') => {
                    word.get_or_insert_default();
                    line.quote = Some(c);
                }
                (Some(quote), _) if c == quote => line.quote = None,
                (None, ' ' | '\t' | '\n') => line.words.extend(word.take()),
                _ => word.get_or_insert_default().push(c),
            }
        }
        line.words.push(word.unwrap_or_default());
        line
    }

    /// Escapes `rest` for insertion at the cursor, so that bash expands none of it. Returns `None`
    /// if a trailing backslash makes that impossible.
    pub(super) fn continued(&self, rest: &str) -> Option<String> {
        let escaped = |c: char| match (self.quote, c) {
            (Some('\''), '\'') => r"'\''".to_owned(),
            // Within double quotes, a backslash prevents history expansion but remains in the word,
            // so the quotes are closed around it.
            (Some('"'), '!') => r#""\!""#.to_owned(),
            (Some('"'), '"' | '$' | '`' | '\\') => format!("\\{c}"),
            (None, _) if c.is_ascii() && !c.is_ascii_alphanumeric() && !"/._-".contains(c) => {
                format!("\\{c}")
            }
            _ => c.to_string(),
        };
        let text: String = rest.chars().map(escaped).collect();
        if self.is_escaping { text.strip_prefix('\\').map(str::to_owned) } else { Some(text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_split_into_unquoted_words() {
        let words = |text| TypedLine::read(text).words;
        assert_eq!(words(r#"oarlock  a\ b 'c "d' "" e:f"#), ["oarlock", "a b", "c \"d", "", "e:f"]);
        assert_eq!(words("oarlock why "), ["oarlock", "why", ""]);
    }

    #[test]
    fn completion_is_escaped_for_open_quote() {
        let after = |text| TypedLine::read(text).continued("$(x) '!ü");
        assert_eq!(after("why a").as_deref(), Some(r"\$\(x\)\ \'\!ü"));
        assert_eq!(after(r"why a\").as_deref(), Some(r"$\(x\)\ \'\!ü"));
        assert_eq!(after("why 'a").as_deref(), Some(r"$(x) '\''!ü"));
        assert_eq!(after("why \"a").as_deref(), Some(r#"\$(x) '"\!"ü"#));
        assert_eq!(TypedLine::read(r"why a\").continued("b"), None);
    }
}
