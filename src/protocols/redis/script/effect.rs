//! Recognizes scripts that delete a key or set its TTL if it still has the caller's value. Most
//! lock clients release and renew with one of these.

use bytes::Bytes;

use crate::redis::arguments::ExpiryUnit;

/// A cached script, with its effect if it is a recognized release or renewal script.
#[derive(Debug, Clone)]
pub(in crate::redis) struct Script {
    pub(in crate::redis) source: Bytes,
    pub(in crate::redis) effect: Option<ScriptEffect>,
}

/// The change that a recognized script makes to `KEYS[1]` if its value equals `ARGV[1]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::redis) enum ScriptEffect {
    Delete,
    Expire(ExpiryUnit),
}

/// Longer scripts are not examined, because that includes compiling them on a runtime thread.
const RECOGNIZED_BYTES_MAX: usize = 1024;
/// The comparison that most clients use. All patterns here are in the form that [`canonical`]
/// produces.
const CONDITION: &str = "if redis.call('get',KEYS[1])==ARGV[1]then return ";
/// The calls that may follow the comparison.
const CALLS: [(&str, ScriptEffect); 3] = [
    ("redis.call('del',KEYS[1])", ScriptEffect::Delete),
    ("redis.call('pexpire',KEYS[1],ARGV[2])", ScriptEffect::Expire(ExpiryUnit::Milliseconds)),
    ("redis.call('expire',KEYS[1],ARGV[2])", ScriptEffect::Expire(ExpiryUnit::Seconds)),
];
/// The alternative form of the comparison that redis-py uses.
const EARLY_RETURN: &str =
    "local token=redis.call('get',KEYS[1])if not token or token~=ARGV[1]then return 0 end ";

impl Script {
    pub(in crate::redis) fn new(source: Bytes) -> Self {
        // Recognition ignores the end of a script, which may have a syntax error.
        let effect = match recognize(&source) {
            Some(effect) if super::check(&source).is_ok() => Some(effect),
            _ => None,
        };
        Self { source, effect }
    }
}

/// Returns the effect of a script that consists of a known comparison and a known call.
fn recognize(source: &[u8]) -> Option<ScriptEffect> {
    if source.len() > RECOGNIZED_BYTES_MAX {
        return None;
    }
    let text = canonical(std::str::from_utf8(source).ok()?)?;

    // The call must be the whole returned expression. No code runs after it, so the rest of the
    // script does not matter.
    if let Some(rest) = text.strip_prefix(CONDITION) {
        let (effect, rest) = strip_call(rest)?;
        let ends_branch = rest.starts_with("else") || rest.starts_with("end");
        return ends_branch.then_some(effect);
    }

    // The write that replaces the script replies 1, so the script must do the same.
    let (effect, rest) = strip_call(text.strip_prefix(EARLY_RETURN)?)?;
    (rest == "return 1").then_some(effect)
}

/// Returns the effect of the known call at the start of the text, and the text after that call.
fn strip_call(text: &str) -> Option<(ScriptEffect, &str)> {
    CALLS.iter().find_map(|(call, effect)| Some((*effect, text.strip_prefix(call)?)))
}

/// Normalizes a script: strings become lower case and single-quoted, and whitespace is kept only
/// between words. Returns `None` if the script has comments, or strings with quotes or escapes.
///
/// The result is compared with the known lock scripts. Any other script simply runs in Lua.
fn canonical(mut text: &str) -> Option<String> {
    let mut canonical = String::new();
    while let Some(first) = text.trim_start().chars().next() {
        let follows_whitespace = text.starts_with(char::is_whitespace);
        text = text.trim_start();
        if follows_whitespace && is_word_character(first) && canonical.ends_with(is_word_character)
        {
            canonical.push(' ');
        }

        if matches!(first, '\'' | '"') {
            // With an escape or a quote inside, the string could end elsewhere than it appears to.
            let (quoted, rest) = text[1..].split_once(first)?;
            if quoted.contains(['\'', '\\']) {
                return None;
            }
            // The strings of a known script are command names, whose case does not matter.
            canonical.extend(["'", &quoted.to_lowercase(), "'"]);
            text = rest;
        } else {
            canonical.push(first);
            text = &text[first.len_utf8()..];
        }
    }

    // The line breaks are gone, so the end of a comment would be unknown.
    if canonical.contains("--") {
        return None;
    }
    Some(canonical)
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_lock_scripts_are_recognized() {
        let plain = "if redis.call(\"get\",KEYS[1]) == ARGV[1] then\n  return redis.call(\"del\",KEYS[1])\nelse\n  return 0\nend";
        let upper = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0";
        let early = |call: &str| {
            format!(
                "\n local token = redis.call('get', KEYS[1])\n if not token or token ~= ARGV[1] then\n \
                 return 0\n end\n redis.call({call})\n return 1\n"
            )
        };
        for (text, expected) in [
            (plain.to_owned(), ScriptEffect::Delete),
            (upper.to_owned(), ScriptEffect::Expire(ExpiryUnit::Milliseconds)),
            (early("'del', KEYS[1]"), ScriptEffect::Delete),
            (early("'pexpire', KEYS[1], ARGV[2]"), ScriptEffect::Expire(ExpiryUnit::Milliseconds)),
        ] {
            assert_eq!(Script::new(text.clone().into()).effect, Some(expected), "{text}");
        }
    }

    #[test]
    fn other_scripts_are_not_recognized() {
        let condition = "if redis.call('get', KEYS[1]) == ARGV[1] then return ";
        for text in [
            "return 1",
            &format!("{condition}redis.call('del', KEYS[1]) + 1 else return 0 end"),
            &format!("{condition}redis.call('del', KEYS[2]) else return 0 end"),
            &format!("{condition}redis.call('del', KEYS[1]) else return 0"),
            &format!("{condition}redis.call('del', KEYS[1]) -- else \n else return 0 end"),
            "if redis.call('g et', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end",
            "if redis.call('g\\et', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end",
            "if redis.call(\"get'\", KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end",
            "local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end \
             redis.call('del', KEYS[1]) return 10",
        ] {
            assert_eq!(Script::new(text.to_owned().into()).effect, None, "{text}");
        }
    }
}
