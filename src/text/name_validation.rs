//! Rejects lock names that are visually confusable with other names.
//!
//! If `prod` and `prod` followed by a zero-width space were both valid, two clients could each hold
//! what looks like the same lock. Names with invisible characters, with spaces around a segment, or
//! in a Unicode form other than NFC are therefore rejected.
//!
//! These rules apply only when a lock is acquired. An existing lock with such a name can still be
//! inspected, watched, renewed and released. Similar letters from different scripts (homoglyphs)
//! are not detected.

use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::canonical_combining_class;

/// Ranges of characters that are invisible or look like an ordinary space, with the names used in
/// error messages.
#[rustfmt::skip]
const INVISIBLE: &[(char, char, &str)] = &[
    ('\u{a0}', '\u{a0}', "NO-BREAK SPACE"),
    ('\u{ad}', '\u{ad}', "SOFT HYPHEN"),
    ('\u{34f}', '\u{34f}', "COMBINING GRAPHEME JOINER"),
    ('\u{61c}', '\u{61c}', "ARABIC LETTER MARK"),
    ('\u{115f}', '\u{1160}', "HANGUL FILLER"),
    ('\u{1680}', '\u{1680}', "OGHAM SPACE MARK"),
    ('\u{17b4}', '\u{17b5}', "KHMER INHERENT VOWEL"),
    ('\u{180b}', '\u{180f}', "MONGOLIAN VARIATION SELECTOR OR SEPARATOR"),
    ('\u{2000}', '\u{200a}', "SPACE OF A TYPOGRAPHIC WIDTH"),
    ('\u{200b}', '\u{200b}', "ZERO WIDTH SPACE"),
    (NON_JOINER, NON_JOINER, "ZERO WIDTH NON-JOINER"),
    (JOINER, JOINER, "ZERO WIDTH JOINER"),
    ('\u{200e}', '\u{200e}', "LEFT-TO-RIGHT MARK"),
    ('\u{200f}', '\u{200f}', "RIGHT-TO-LEFT MARK"),
    ('\u{2028}', '\u{2028}', "LINE SEPARATOR"),
    ('\u{2029}', '\u{2029}', "PARAGRAPH SEPARATOR"),
    ('\u{202a}', '\u{202e}', "DIRECTIONAL FORMATTING CHARACTER"),
    ('\u{202f}', '\u{202f}', "NARROW NO-BREAK SPACE"),
    ('\u{205f}', '\u{205f}', "MEDIUM MATHEMATICAL SPACE"),
    ('\u{2060}', '\u{2060}', "WORD JOINER"),
    ('\u{2061}', '\u{2064}', "INVISIBLE OPERATOR"),
    ('\u{2065}', '\u{206f}', "DIRECTIONAL FORMATTING CHARACTER"),
    ('\u{2800}', '\u{2800}', "BRAILLE PATTERN BLANK"),
    ('\u{3000}', '\u{3000}', "IDEOGRAPHIC SPACE"),
    ('\u{3164}', '\u{3164}', "HANGUL FILLER"),
    ('\u{fe00}', '\u{fe0f}', "VARIATION SELECTOR"),
    ('\u{feff}', '\u{feff}', "BYTE ORDER MARK"),
    ('\u{ffa0}', '\u{ffa0}', "HALFWIDTH HANGUL FILLER"),
    ('\u{fff0}', '\u{fffb}', "INTERLINEAR ANNOTATION CHARACTER"),
    ('\u{1bca0}', '\u{1bca3}', "SHORTHAND FORMAT CONTROL"),
    ('\u{1d173}', '\u{1d17a}', "MUSICAL FORMAT CONTROL"),
    ('\u{e0000}', '\u{e0fff}', "TAG OR VARIATION SELECTOR"),
];

const NON_JOINER: char = '\u{200c}';
const JOINER: char = '\u{200d}';
/// Variation selector that renders the preceding symbol as an emoji.
const EMOJI_STYLE: char = '\u{fe0f}';
/// Combining character that draws a keycap around the preceding digit.
const KEYCAP: char = '\u{20e3}';

/// Emoji that render as plain symbols unless `EMOJI_STYLE` follows. In Unicode 14, these have the
/// property `Emoji` but not `Emoji_Presentation`.
const SYMBOLS: &str = "\
    ©®‼⁉™ℹ↔↕↖↗↘↙↩↪⌨⏏⏭⏮⏯⏱⏲⏸⏹⏺Ⓜ▪▫▶◀◻◼☀☁☂☃☄☎☑☘☝☠☢☣☦☪☮☯☸☹☺♀♂♟♠♣♥♦♨♻♾⚒⚔⚕⚖⚗⚙⚛⚜⚠⚧⚰⚱⛈⛏⛑⛓⛩⛰⛱⛴⛷⛸⛹\
    ✂✈✉✌✍✏✒✔✖✝✡✳✴❄❇❣❤➡⤴⤵⬅⬆⬇〰〽㊗㊙🅰🅱🅾🅿🈂🈷🌡🌤🌥🌦🌧🌨🌩🌪🌫🌬🌶🍽🎖🎗🎙🎚🎛🎞🎟🏋🏌🏍🏎🏔🏕🏖🏗🏘🏙🏚🏛🏜🏝🏞🏟\
    🏳🏵🏷🐿👁📽🕉🕊🕯🕰🕳🕴🕵🕶🕷🕸🕹🖇🖊🖋🖌🖍🖐🖥🖨🖱🖲🖼🗂🗃🗄🗑🗒🗓🗜🗝🗞🗡🗣🗨🗯🗳🗺🛋🛍🛎🛏🛠🛡🛢🛣🛤🛥🛩🛰🛳";

/// Rejects a name that a reader could mistake for another name. The error is a message for users.
pub fn check(name: &str) -> Result<(), String> {
    // Fast path: most names are printable ASCII without spaces.
    if name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }

    let characters: Vec<char> = name.chars().collect();
    for (at, &character) in characters.iter().enumerate() {
        if character.is_ascii_graphic() {
            continue;
        }
        // Segments are the parts between slashes. A space at their edge is easily overlooked.
        if character == ' ' && is_at_segment_edge(&characters, at) {
            let position = describe_character(at, character);
            return Err(format!("{position} SPACE at the start or end of a segment; remove it"));
        }
        if let Some(unicode_name) = invisible_name(character)
            && !affects_rendering(&characters, at)
        {
            let position = describe_character(at, character);
            let advice = if character.is_whitespace() {
                "replace it with an ordinary space, or remove it"
            } else {
                "it is invisible, so remove it"
            };
            return Err(format!("{position} {unicode_name}; {advice}"));
        }
    }

    check_nfc(&characters)
}

fn describe_character(at: usize, character: char) -> String {
    format!("character {} of the lock name is U+{:04X}", at + 1, character as u32)
}

/// Returns the name of a character in [`INVISIBLE`], or `None` for any other character.
fn invisible_name(character: char) -> Option<&'static str> {
    let range = INVISIBLE.iter().find(|(first, last, _)| (*first..=*last).contains(&character));
    range.map(|(_, _, name)| *name)
}

/// Returns the character at a distance from index `at`. Beyond the ends of the name it returns a
/// slash, because those are segment boundaries too.
fn neighbor(characters: &[char], at: usize, distance: isize) -> char {
    let character = at.checked_add_signed(distance).and_then(|index| characters.get(index));
    character.copied().unwrap_or('/')
}

/// Returns true if the character at index `at` is the first or last of its segment.
fn is_at_segment_edge(characters: &[char], at: usize) -> bool {
    neighbor(characters, at, -1) == '/' || neighbor(characters, at, 1) == '/'
}

/// Rejects a name that is not in NFC, the form that keyboards and most systems produce. A common
/// source of other forms is macOS, which decomposes accented letters in file names.
fn check_nfc(characters: &[char]) -> Result<(), String> {
    let mut composed = characters.iter().copied().nfc();
    for (at, character) in characters.iter().enumerate() {
        let encoding = match composed.next() {
            Some(expected) if expected == *character => continue,
            Some(expected) => format!(" as U+{:04X} {expected}", expected as u32),
            None => String::new(),
        };
        return Err(format!(
            "the lock name is not in Unicode normalization form NFC, which encodes character \
             {}{encoding}; normalize the name to NFC",
            at + 1,
        ));
    }
    Ok(())
}

/// Returns true if the invisible character at index `at` changes how its neighbors render. This is
/// the case for joiners in some scripts and in emoji sequences, and for the selector that turns a
/// symbol into an emoji.
///
/// A virama is the sign that joins two consonants in South Asian scripts. A joiner or non-joiner
/// next to it selects their combined shape.
fn affects_rendering(characters: &[char], at: usize) -> bool {
    let before = neighbor(characters, at, -1);
    let after = neighbor(characters, at, 1);
    match characters[at] {
        NON_JOINER => {
            // Combining marks between two Arabic letters do not keep them from joining, so skip
            // them. Their combining class is not zero.
            let previous_letter = characters[..at]
                .iter()
                .rfind(|character| canonical_combining_class(**character) == 0);
            let separates_arabic_letters =
                previous_letter.is_some_and(|letter| joins_next(*letter)) && joins_previous(after);
            separates_arabic_letters || (is_virama(before) && after.is_alphabetic())
        }
        JOINER => {
            // A joiner merges two emoji into one. A character in `SYMBOLS` renders as plain text,
            // and is an emoji only if a modifier follows it.
            let follows_emoji =
                is_emoji_modifier(before) || (is_emoji(before) && !SYMBOLS.contains(before));
            let precedes_emoji = is_emoji(after)
                && (!SYMBOLS.contains(after) || is_emoji_modifier(neighbor(characters, at, 2)));
            is_virama(before) || is_virama(after) || (follows_emoji && precedes_emoji)
        }
        // A digit, `#` or `*` is an emoji only as part of a keycap sequence.
        EMOJI_STYLE if matches!(before, '0'..='9' | '#' | '*') => after == KEYCAP,
        EMOJI_STYLE => SYMBOLS.contains(before),
        _ => false,
    }
}

/// Returns true for the emoji style selector and for the skin tones.
fn is_emoji_modifier(character: char) -> bool {
    matches!(character, EMOJI_STYLE | '\u{1f3fb}'..='\u{1f3ff}')
}

/// Returns true for a virama, the sign that joins two consonants in South Asian scripts.
fn is_virama(character: char) -> bool {
    const VIRAMA: u8 = 9;
    canonical_combining_class(character) == VIRAMA
}

fn is_emoji(character: char) -> bool {
    matches!(character, '\u{1f000}'..='\u{1faff}' | '\u{2b1b}' | '\u{2b1c}')
        || SYMBOLS.contains(character)
}

/// Returns true for an Arabic letter that joins the preceding letter.
fn joins_previous(letter: char) -> bool {
    let stands_alone = matches!(letter, '\u{621}' | '\u{674}' | '\u{6e5}' | '\u{6e6}');
    matches!(letter, '\u{620}'..='\u{6ff}') && letter.is_alphabetic() && !stands_alone
}

/// Returns true for an Arabic letter that joins the following letter, so that a non-joiner after it
/// changes its shape.
fn joins_next(letter: char) -> bool {
    // These letters, such as alef, dal, reh and waw and their variants, never connect to the
    // following one.
    let joins_only_previous = matches!(
        letter,
        '\u{622}'..='\u{625}'
            | '\u{627}'
            | '\u{629}'
            | '\u{62f}'..='\u{632}'
            | '\u{648}'
            | '\u{671}'..='\u{673}'
            | '\u{675}'..='\u{677}'
            | '\u{688}'..='\u{699}'
            | '\u{6c0}'
            | '\u{6c3}'..='\u{6cb}'
            | '\u{6cd}'
            | '\u{6cf}'
            | '\u{6d2}'..='\u{6d5}'
            | '\u{6ee}'
            | '\u{6ef}'
    );
    joins_previous(letter) && !joins_only_previous
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(name: &str) -> String {
        check(name).expect_err(&format!("{name:?} is refused"))
    }

    #[test]
    fn ordinary_names_in_any_script_are_accepted() {
        for name in [
            "deploy/prod",
            "nightly build 7/east coast",
            "größe/été",
            "Ελλάδα/Москва",
            "本番/サーバー/서울",
            "שָׁלוֹם",
            "مَرحَبًا",
            "می\u{200c}خواهم",
            "हिन्दी/क्\u{200d}ष/क्\u{200c}ष",
            "র\u{200d}্যাম",
            "Việt Nam",
            "🚀 launch/🏗\u{fe0f} build/⚙\u{fe0f} ci",
            "👩\u{200d}🚀/👩🏽\u{200d}🚀/❤\u{fe0f}\u{200d}🔥/🤷\u{200d}♂\u{fe0f}/🏳\u{fe0f}\u{200d}🌈",
            "1\u{fe0f}\u{20e3}",
            "⚙ ci",
        ] {
            let checked = check(name);
            assert!(checked.is_ok(), "{name:?}: {checked:?}");
        }
    }

    #[test]
    fn invisible_character_is_rejected_with_its_position() {
        for (name, expected_text) in [
            ("prod ", "character 5 of the lock name is U+0020 SPACE"),
            (" prod", "character 1 of the lock name is U+0020 SPACE"),
            ("a /b", "character 2 of the lock name is U+0020 SPACE"),
            ("a/ b", "character 3 of the lock name is U+0020 SPACE"),
            ("pr\u{200b}od", "character 3 of the lock name is U+200B ZERO WIDTH SPACE"),
            ("é\u{200b}", "character 2 of the lock name is U+200B ZERO WIDTH SPACE"),
            ("\u{feff}prod", "character 1 of the lock name is U+FEFF BYTE ORDER MARK"),
            ("a\u{a0}b", "U+00A0 NO-BREAK SPACE; replace it with an ordinary space"),
            ("本番\u{3000}a", "U+3000 IDEOGRAPHIC SPACE"),
            ("pr\u{ad}od", "U+00AD SOFT HYPHEN"),
            ("שלום\u{200f}", "U+200F RIGHT-TO-LEFT MARK"),
            ("a\u{202e}b", "U+202E"),
            ("a\u{2060}b", "U+2060 WORD JOINER"),
            ("a\u{200d}b", "U+200D ZERO WIDTH JOINER"),
            ("a\u{200c}b", "U+200C ZERO WIDTH NON-JOINER"),
            ("a\u{fe0f}", "U+FE0F VARIATION SELECTOR"),
            ("a\u{e0100}", "U+E0100"),
            ("\u{3164}", "U+3164 HANGUL FILLER"),
            // In these positions the character does not affect rendering.
            ("در\u{200c}ها", "U+200C"),
            ("🚀\u{fe0f}", "U+FE0F"),
            ("v1\u{fe0f}", "U+FE0F"),
            ("❤\u{200d}🔥", "U+200D"),
            ("🚀\u{200d}", "U+200D"),
        ] {
            let detail = error_message(name);
            assert!(detail.contains(expected_text), "{name:?}: {detail}");
        }
    }

    #[test]
    fn non_nfc_name_is_rejected_with_composed_character() {
        for (name, expected_text) in [
            ("cafe\u{301}", "character 4 as U+00E9 é"),
            ("\u{212b}ngstrom", "character 1 as U+00C5 Å"),
            ("\u{1112}\u{1161}\u{11ab}", "character 1 as U+D55C 한"),
            ("が/か\u{3099}", "character 3 as U+304C が"),
            ("q\u{307}\u{323}", "character 2 as U+0323"),
        ] {
            let detail = error_message(name);
            assert!(detail.contains(expected_text) && detail.contains("NFC"), "{name:?}: {detail}");
        }
    }
}
