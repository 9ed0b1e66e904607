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
    /// Splits a line into words, and removes their quotes and backslashes.
    pub(super) fn read(text: &str) -> Self {
        let mut line = Self::default();
        // `None` between words. An empty pair of quotes is a word too, so "" cannot stand for that.
        let mut word: Option<String> = None;

        for c in text.chars() {
            // A backslash makes the next character literal, except that it removes a line break.
            if line.is_escaping {
                line.is_escaping = false;
                if c != '\n' {
                    word.get_or_insert_default().push(c);
                }
                continue;
            }

            match (line.quote, c) {
                // Within single quotes, a backslash is an ordinary character.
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

        // After a space, the cursor is in a new, empty word.
        line.words.push(word.unwrap_or_default());
        line
    }

    /// Escapes `rest` for insertion at the cursor, so that bash expands none of it. Returns `None`
    /// if a trailing backslash makes that impossible.
    pub(super) fn continued(&self, rest: &str) -> Option<String> {
        let text: String = rest.chars().map(|c| self.escape(c)).collect();

        // The user has typed a backslash already, which has to be the one that `text` starts with.
        if self.is_escaping {
            return text.strip_prefix('\\').map(str::to_owned);
        }
        Some(text)
    }

    /// Escapes one character for the quote that is open at the cursor.
    fn escape(&self, c: char) -> String {
        let is_special = c.is_ascii() && !c.is_ascii_alphanumeric() && !"/._-".contains(c);
        match (self.quote, c) {
            // Single quotes allow no escapes, so they are closed around the character.
            (Some('\''), '\'') => r"'\''".to_owned(),
            // Within double quotes, a backslash prevents history expansion but remains in the word,
            // so the quotes are closed around it.
            (Some('"'), '!') => r#""\!""#.to_owned(),
            (Some('"'), '"' | '$' | '`' | '\\') => format!("\\{c}"),
            (None, _) if is_special => format!("\\{c}"),
            _ => c.to_string(),
        }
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
