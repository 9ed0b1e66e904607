//! Rules for the name of a lock that is taken: two names that look the same are one lock, or one of them is
//! refused.
//!
//! They hold only where a lock is taken. A lock that already exists under such a name can be inspected,
//! watched, renewed and released. Letters of different scripts that resemble each other are not compared.

use oarlock_core::ids::Invalid;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::canonical_combining_class;

/// Characters that people cannot see, or take for an ordinary space, with their names.
#[rustfmt::skip]
const HIDDEN: &[(char, char, &str)] = &[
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
/// Shows the symbol before it as an emoji.
const EMOJI_STYLE: char = '\u{fe0f}';
/// Draws a key around the digit before it.
const KEYCAP: char = '\u{20e3}';

/// Emoji that are shown as plain symbols unless `EMOJI_STYLE` follows (Unicode 14: `Emoji` without
/// `Emoji_Presentation`).
const SYMBOLS: &str = "\
    ©®‼⁉™ℹ↔↕↖↗↘↙↩↪⌨⏏⏭⏮⏯⏱⏲⏸⏹⏺Ⓜ▪▫▶◀◻◼☀☁☂☃☄☎☑☘☝☠☢☣☦☪☮☯☸☹☺♀♂♟♠♣♥♦♨♻♾⚒⚔⚕⚖⚗⚙⚛⚜⚠⚧⚰⚱⛈⛏⛑⛓⛩⛰⛱⛴⛷⛸⛹\
    ✂✈✉✌✍✏✒✔✖✝✡✳✴❄❇❣❤➡⤴⤵⬅⬆⬇〰〽㊗㊙🅰🅱🅾🅿🈂🈷🌡🌤🌥🌦🌧🌨🌩🌪🌫🌬🌶🍽🎖🎗🎙🎚🎛🎞🎟🏋🏌🏍🏎🏔🏕🏖🏗🏘🏙🏚🏛🏜🏝🏞🏟\
    🏳🏵🏷🐿👁📽🕉🕊🕯🕰🕳🕴🕵🕶🕷🕸🕹🖇🖊🖋🖌🖍🖐🖥🖨🖱🖲🖼🗂🗃🗄🗑🗒🗓🗜🗝🗞🗡🗣🗨🗯🗳🗺🛋🛍🛎🛏🛠🛡🛢🛣🛤🛥🛩🛰🛳";

/// Refuses a name that people could take for another one.
pub(crate) fn check(name: &str) -> Result<(), Invalid> {
    // Most names are plain ASCII without spaces.
    if name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    let characters: Vec<char> = name.chars().collect();
    for (at, &character) in characters.iter().enumerate() {
        let place = format!("character {} of the lock name is U+{:04X}", at + 1, character as u32);
        if character == ' ' && is_at_an_end(&characters, at) {
            return Err(Invalid(format!(
                "{place} SPACE at the beginning or end of a segment; remove it"
            )));
        }
        let is_it = |(first, last, _): &&(char, char, &str)| (*first..=*last).contains(&character);
        if let Some((_, _, hidden)) = HIDDEN.iter().find(is_it)
            && !is_shown(&characters, at)
        {
            let instead = if character.is_whitespace() {
                "write an ordinary space, or none"
            } else {
                "people cannot see it there, so remove it"
            };
            return Err(Invalid(format!("{place} {hidden}; {instead}")));
        }
    }
    check_form(&characters)
}

/// Whether a segment, between slashes, begins or ends with that character.
fn is_at_an_end(characters: &[char], at: usize) -> bool {
    let is_slash = |at: Option<usize>| {
        at.and_then(|at| characters.get(at)).is_none_or(|character| *character == '/')
    };
    is_slash(at.checked_sub(1)) || is_slash(at.checked_add(1))
}

/// Refuses a name that is not in NFC, the form that keyboards and most systems write. macOS writes file
/// names with letters and accents apart.
fn check_form(characters: &[char]) -> Result<(), Invalid> {
    let mut composed = characters.iter().copied().nfc();
    for (at, character) in characters.iter().enumerate() {
        let expected = composed.next();
        if expected != Some(*character) {
            let expected = expected.map(|it| format!(" as U+{:04X} {it}", it as u32));
            return Err(Invalid(format!(
                "the lock name is not in the Unicode normalization form NFC, which writes character \
                 {}{}; normalize the name to NFC",
                at + 1,
                expected.unwrap_or_default(),
            )));
        }
    }
    Ok(())
}

/// Whether an invisible character changes what people see: joiners in the words of several scripts and in
/// emoji, and the selector that makes a symbol an emoji.
fn is_shown(characters: &[char], at: usize) -> bool {
    let near = |at: Option<usize>| at.and_then(|at| characters.get(at)).copied().unwrap_or('/');
    let before = near(at.checked_sub(1));
    let after = near(at.checked_add(1));
    match near(Some(at)) {
        NON_JOINER => {
            let is_mark = |character: &&char| canonical_combining_class(**character) != 0;
            let letter = characters.iter().take(at).rev().find(|character| !is_mark(character));
            let joins = letter.is_some_and(|letter| joins_next(*letter)) && joins_previous(after);
            joins || (is_virama(before) && after.is_alphabetic())
        }
        JOINER => {
            let is_styled = |at| matches!(near(at), EMOJI_STYLE | '\u{1f3fb}'..='\u{1f3ff}');
            let is_whole = |it, next| is_emoji(it) && (!SYMBOLS.contains(it) || is_styled(next));
            let ends_emoji = is_styled(at.checked_sub(1)) || is_whole(before, None);
            is_virama(before)
                || is_virama(after)
                || (ends_emoji && is_whole(after, at.checked_add(2)))
        }
        EMOJI_STYLE if matches!(before, '0'..='9' | '#' | '*') => after == KEYCAP,
        EMOJI_STYLE => SYMBOLS.contains(before),
        _ => false,
    }
}

/// Whether the character is the sign that joins two consonants in scripts of South Asia.
fn is_virama(character: char) -> bool {
    const VIRAMA: u8 = 9;
    canonical_combining_class(character) == VIRAMA
}

fn is_emoji(character: char) -> bool {
    matches!(character, '\u{1f000}'..='\u{1faff}' | '\u{2b1b}' | '\u{2b1c}')
        || SYMBOLS.contains(character)
}

/// Whether a letter is of the Arabic script and joins a neighbour at all.
fn joins_previous(letter: char) -> bool {
    let stands_alone = matches!(letter, '\u{621}' | '\u{674}' | '\u{6e5}' | '\u{6e6}');
    matches!(letter, '\u{620}'..='\u{6ff}') && letter.is_alphabetic() && !stands_alone
}

/// Whether a letter of the Arabic script joins the one after it, so that a non-joiner changes its shape.
fn joins_next(letter: char) -> bool {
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

    fn why(name: &str) -> String {
        check(name).expect_err(&format!("{name:?} is refused")).0
    }

    #[test]
    fn ordinary_names_of_all_languages_are_accepted() {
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
    fn a_character_that_misleads_is_named_with_its_place() {
        for (name, named) in [
            ("prod ", "character 5 of the lock name is U+0020 SPACE"),
            (" prod", "character 1 of the lock name is U+0020 SPACE"),
            ("a /b", "character 2 of the lock name is U+0020 SPACE"),
            ("a/ b", "character 3 of the lock name is U+0020 SPACE"),
            ("pr\u{200b}od", "character 3 of the lock name is U+200B ZERO WIDTH SPACE"),
            ("é\u{200b}", "character 2 of the lock name is U+200B ZERO WIDTH SPACE"),
            ("\u{feff}prod", "character 1 of the lock name is U+FEFF BYTE ORDER MARK"),
            ("a\u{a0}b", "U+00A0 NO-BREAK SPACE; write an ordinary space"),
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
            // Without effect on what is shown there.
            ("در\u{200c}ها", "U+200C"),
            ("🚀\u{fe0f}", "U+FE0F"),
            ("v1\u{fe0f}", "U+FE0F"),
            ("❤\u{200d}🔥", "U+200D"),
            ("🚀\u{200d}", "U+200D"),
        ] {
            let detail = why(name);
            assert!(detail.contains(named), "{name:?}: {detail}");
        }
    }

    #[test]
    fn a_name_in_another_normalization_form_is_refused_with_the_right_character() {
        for (name, named) in [
            ("cafe\u{301}", "character 4 as U+00E9 é"),
            ("\u{212b}ngstrom", "character 1 as U+00C5 Å"),
            ("\u{1112}\u{1161}\u{11ab}", "character 1 as U+D55C 한"),
            ("が/か\u{3099}", "character 3 as U+304C が"),
            ("q\u{307}\u{323}", "character 2 as U+0323"),
        ] {
            let detail = why(name);
            assert!(detail.contains(named) && detail.contains("NFC"), "{name:?}: {detail}");
        }
    }
}
