//! A matcher for [Lua patterns](https://www.lua.org/manual/5.4/manual.html#6.4.1) that pays for
//! each step.
//!
//! Lua's own matcher cannot be interrupted, and its time cannot be predicted from the sizes:
//! `%b()` needs seconds for 60 KB of `(`, and microseconds for most other texts. This matcher
//! returns the same results and errors, which a property test checks, but stops when the script's
//! [`Budget`] is exhausted.
//!
//! The crate `lua-patterns` has no step limit either, and other implementations are parts of whole
//! interpreters.

use std::fmt;
use std::ops::Range;

use super::budget::{Budget, COPIED_BYTES_PER_STEP, OverBudget};

/// Maximum recursion depth, as in Lua. Each capture and each quantifier that matches adds to it.
const DEPTH_MAX: usize = 200;
/// Maximum number of captures, as in Lua.
const CAPTURES_MAX: usize = 32;
/// The cost of parsing one byte of a pattern. It also bounds the memory of the parsed items.
const STEPS_PER_PATTERN_BYTE: usize = 16;
/// The matcher pays in batches of this many steps, because a payment costs more than a step.
const UNPAID_STEPS_MAX: usize = 1_024;

/// The reason why a search has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PatternError {
    OverBudget(OverBudget),
    Invalid(&'static str),
    /// A reference such as `%3` to a capture that does not exist.
    UnknownCapture(u8),
}

impl From<OverBudget> for PatternError {
    fn from(over_budget: OverBudget) -> Self {
        Self::OverBudget(over_budget)
    }
}

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OverBudget(over_budget) => f.write_str(&over_budget.message()),
            Self::Invalid(message) => f.write_str(message),
            Self::UnknownCapture(number) => write!(f, "invalid capture index %{number}"),
        }
    }
}

/// The value of a capture. Offsets start at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Capture<'a> {
    Text(&'a [u8]),
    /// The offset of an empty capture, `()`.
    Offset(usize),
}

/// The meaning of a `^` at the start of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caret {
    Anchor,
    /// An ordinary character, as for `gmatch`.
    Literal,
}

/// A search for one pattern in one text.
pub(super) struct Matcher<'a> {
    items: Vec<Item>,
    is_anchored: bool,
    leading_run: Option<ByteSet>,
    state: MatchState<'a>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(
        text: &'a [u8],
        pattern: &[u8],
        caret: Caret,
        budget: &'a Budget,
    ) -> Result<Self, PatternError> {
        budget.charge(pattern.len() * STEPS_PER_PATTERN_BYTE)?;
        let is_anchored = caret == Caret::Anchor && pattern.starts_with(b"^");
        let items = parse(&pattern[usize::from(is_anchored)..]);
        let state = MatchState { text, captures: Vec::new(), budget, unpaid_steps: 0 };
        Ok(Self { leading_run: leading_run(&items), items, is_anchored, state })
    }

    /// Returns the first match that starts at `from` or later.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Range<usize>>, PatternError> {
        self.search(from, None)
    }

    /// Returns the match that follows one that ended at `previous_end`. An empty match at that
    /// offset is skipped, so that an iteration makes progress.
    pub(super) fn find_next(
        &mut self,
        previous_end: usize,
    ) -> Result<Option<Range<usize>>, PatternError> {
        if self.is_anchored {
            return Ok(None);
        }
        self.search(previous_end, Some(previous_end))
    }

    /// Returns the captures of the latest match, in order.
    pub(super) fn captures(&self) -> impl Iterator<Item = Result<Capture<'a>, PatternError>> {
        self.state.captures.iter().map(|capture| match *capture {
            CaptureState::Open(_) => Err(PatternError::Invalid("unfinished capture")),
            CaptureState::Closed(start, end) => Ok(Capture::Text(&self.state.text[start..end])),
            CaptureState::Offset(offset) => Ok(Capture::Offset(offset)),
        })
    }

    fn search(
        &mut self,
        from: usize,
        skipped_end: Option<usize>,
    ) -> Result<Option<Range<usize>>, PatternError> {
        // The last batch of steps is paid for even if the pattern turns out to be invalid.
        let result = self.try_offsets(from, skipped_end);
        self.state.pay()?;
        result
    }

    /// Returns the first match at `start` or later that does not end at `skipped_end`.
    ///
    /// That is the end of the previous match, where Lua allows no further, empty match.
    fn try_offsets(
        &mut self,
        mut start: usize,
        skipped_end: Option<usize>,
    ) -> Result<Option<Range<usize>>, PatternError> {
        let items = self.items.as_slice();
        let state = &mut self.state;
        state.captures.clear();

        // An empty match can start at the end of the text.
        while start <= state.text.len() {
            // Most offsets fail at the first byte, and are skipped faster this way.
            if let [Item::Byte(set, Quantifier::One | Quantifier::OneOrMore), ..] = items
                && !self.is_anchored
            {
                start += state.run_length(&set.complement(), start)?;
            }

            let recursion_depth = 0;
            match state.match_items(items, start, recursion_depth)? {
                // Only a failed match restores the captures by itself.
                Some(end) if Some(end) == skipped_end => state.captures.clear(),
                Some(end) => return Ok(Some(start..end)),
                None => {
                    if let Some(set) = &self.leading_run
                        && !self.is_anchored
                    {
                        start += state.run_length(set, start)?;
                    }
                }
            }

            // A pattern with `^` may match only at the first offset.
            if self.is_anchored {
                break;
            }
            start += 1;
        }
        Ok(None)
    }
}

/// Returns the set that a pattern such as `([^:]+):` repeats at its start.
///
/// If such a pattern fails at one offset, it has tried its remaining items at every later offset of
/// that run of the set. The search skips the run, which would otherwise take quadratic time. That
/// is wrong with a back reference, whose result depends on where the match started.
fn leading_run(items: &[Item]) -> Option<ByteSet> {
    let has_reference = items.iter().any(|item| matches!(item, Item::Reference(_)));
    match items.iter().find(|item| !matches!(item, Item::Open | Item::Offset))? {
        Item::Byte(set, Quantifier::OneOrMore | Quantifier::Longest | Quantifier::Shortest) => {
            (!has_reference).then_some(*set)
        }
        _ => None,
    }
}

/// The end of a match, or `None` if the items do not match.
type MatchResult = Result<Option<usize>, PatternError>;

#[derive(Debug, Clone, Copy)]
enum CaptureState {
    Open(usize),
    Closed(usize, usize),
    Offset(usize),
}

/// The state of a backtracking match. A match that fails leaves `captures` as it found them.
struct MatchState<'a> {
    text: &'a [u8],
    captures: Vec<CaptureState>,
    budget: &'a Budget,
    unpaid_steps: usize,
}

impl MatchState<'_> {
    /// Matches the items at an offset. Recurses only where the match may have to backtrack.
    ///
    /// Returns the end of the match, or `None` if the items do not match there.
    fn match_items(&mut self, mut items: &[Item], mut at: usize, depth: usize) -> MatchResult {
        // Scripts choose the pattern, and must not be able to overflow the stack.
        if depth == DEPTH_MAX {
            return Err(PatternError::Invalid("pattern too complex"));
        }

        let deeper = depth + 1;
        loop {
            self.spend(1)?;
            let [item, rest @ ..] = items else { return Ok(Some(at)) };
            items = rest;

            // An item that may have to backtrack also matches the rest, and returns the result. Any
            // other item yields the offset after itself, or `None` if it does not match.
            let after_item = match item {
                Item::Byte(set, quantifier) if self.has_byte(set, at) => match quantifier {
                    Quantifier::One => Some(at + 1),
                    Quantifier::Optional => match self.match_items(rest, at + 1, deeper)? {
                        Some(end) => return Ok(Some(end)),
                        // The rest may still match without the optional byte.
                        None => Some(at),
                    },
                    Quantifier::OneOrMore => return self.longest(set, rest, at + 1, deeper),
                    Quantifier::Longest => return self.longest(set, rest, at, deeper),
                    Quantifier::Shortest => return self.shortest(set, rest, at, deeper),
                },
                // The byte is missing, which only some quantifiers allow.
                Item::Byte(_, Quantifier::One | Quantifier::OneOrMore) => None,
                Item::Byte(..) => Some(at),

                // These start a capture, capture a position, and end a capture. A failure of the
                // rest has to undo that.
                Item::Open => return self.open(CaptureState::Open(at), rest, at, deeper),
                Item::Offset => return self.open(CaptureState::Offset(at), rest, at, deeper),
                Item::Close => return self.close(rest, at, deeper),

                Item::End => (at == self.text.len()).then_some(at),
                Item::Balanced(opening, closing) => self.balanced(*opening, *closing, at)?,
                Item::Frontier(set) => self.is_frontier(set, at).then_some(at),
                Item::Reference(number) => self.reference(*number, at)?,
                // As in Lua, a malformed item is an error only if the match reaches it.
                Item::Malformed(message) => return Err(PatternError::Invalid(message)),
            };

            let Some(after_item) = after_item else { return Ok(None) };
            at = after_item;
        }
    }

    fn has_byte(&self, set: &ByteSet, at: usize) -> bool {
        at < self.text.len() && set.contains(self.text[at])
    }

    /// Returns the number of consecutive bytes of the set, starting at `from`.
    fn run_length(&mut self, set: &ByteSet, from: usize) -> Result<usize, PatternError> {
        let mut end = from;
        while self.has_byte(set, end) {
            end += 1;
        }
        self.spend(end - from)?;
        Ok(end - from)
    }

    /// Takes the whole run of the set, and gives back one byte at a time until the rest matches.
    fn longest(&mut self, set: &ByteSet, rest: &[Item], from: usize, depth: usize) -> MatchResult {
        let mut at = from + self.run_length(set, from)?;
        loop {
            match self.match_items(rest, at, depth)? {
                None if at > from => at -= 1,
                end => return Ok(end),
            }
        }
    }

    /// Takes one byte of the set at a time, until the rest matches.
    fn shortest(&mut self, set: &ByteSet, rest: &[Item], from: usize, depth: usize) -> MatchResult {
        let mut at = from;
        loop {
            match self.match_items(rest, at, depth)? {
                None if self.has_byte(set, at) => at += 1,
                end => return Ok(end),
            }
        }
    }

    /// Starts a capture, and removes it again if the rest does not match.
    fn open(
        &mut self,
        capture: CaptureState,
        rest: &[Item],
        at: usize,
        depth: usize,
    ) -> MatchResult {
        if self.captures.len() == CAPTURES_MAX {
            return Err(PatternError::Invalid("too many captures"));
        }

        self.spend(1)?;
        self.captures.push(capture);
        let end = self.match_items(rest, at, depth)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    /// Closes the innermost open capture, and reopens it if the rest does not match.
    fn close(&mut self, rest: &[Item], at: usize, depth: usize) -> MatchResult {
        for index in (0..self.captures.len()).rev() {
            self.spend(1)?;
            let CaptureState::Open(start) = self.captures[index] else { continue };
            self.captures[index] = CaptureState::Closed(start, at);
            let end = self.match_items(rest, at, depth)?;
            if end.is_none() {
                self.captures[index] = CaptureState::Open(start);
            }
            return Ok(end);
        }
        Err(PatternError::Invalid("invalid pattern capture"))
    }

    /// Matches the text from an `opening` byte to the `closing` byte that balances it.
    fn balanced(&mut self, opening: u8, closing: u8, from: usize) -> MatchResult {
        if self.text.get(from) != Some(&opening) {
            return Ok(None);
        }

        // The closing byte is tested first, because both may be the same, as in `%b""`.
        let mut unclosed: usize = 1;
        let mut at = from + 1;
        while unclosed > 0 && at < self.text.len() {
            if self.text[at] == closing {
                unclosed -= 1;
            } else if self.text[at] == opening {
                unclosed += 1;
            }
            at += 1;
        }

        self.spend(at - from)?;
        Ok((unclosed == 0).then_some(at))
    }

    /// Whether a run of the set starts at this offset. Both ends of the text count as a zero byte.
    fn is_frontier(&self, set: &ByteSet, at: usize) -> bool {
        let before = if at == 0 { 0 } else { self.text[at - 1] };
        let after = if at == self.text.len() { 0 } else { self.text[at] };
        !set.contains(before) && set.contains(after)
    }

    /// Matches a copy of an earlier capture. Captures are numbered from 1.
    fn reference(&mut self, number: u8, at: usize) -> MatchResult {
        let index = usize::from(number).checked_sub(1);
        match index.and_then(|index| self.captures.get(index)) {
            Some(&CaptureState::Closed(start, end)) => {
                self.spend(2 + (end - start) / COPIED_BYTES_PER_STEP)?;
                Ok(self.text[at..].starts_with(&self.text[start..end]).then_some(at + end - start))
            }
            Some(CaptureState::Offset(_)) => Ok(None),
            Some(CaptureState::Open(_)) | None => Err(PatternError::UnknownCapture(number)),
        }
    }

    fn spend(&mut self, steps: usize) -> Result<(), PatternError> {
        self.unpaid_steps += steps;
        if self.unpaid_steps > UNPAID_STEPS_MAX { self.pay() } else { Ok(()) }
    }

    fn pay(&mut self) -> Result<(), PatternError> {
        Ok(self.budget.charge(std::mem::take(&mut self.unpaid_steps))?)
    }
}

/// One element of a parsed pattern.
#[derive(Debug, Clone, Copy)]
enum Item {
    Byte(ByteSet, Quantifier),
    /// `(`
    Open,
    /// `)`
    Close,
    /// `()`
    Offset,
    /// A final `$`
    End,
    /// `%bxy`
    Balanced(u8, u8),
    /// `%f[set]`
    Frontier(ByteSet),
    /// `%0` to `%9`
    Reference(u8),
    /// A syntax error. Lua reports it only if a match gets this far.
    Malformed(&'static str),
}

#[derive(Debug, Clone, Copy)]
enum Quantifier {
    One,
    /// `?`
    Optional,
    /// `+`
    OneOrMore,
    /// `*`
    Longest,
    /// `-`
    Shortest,
}

/// A parsed value and the rest of the pattern, or the message of a syntax error.
type Parsed<'a, T> = Result<(T, &'a [u8]), &'static str>;

fn parse(mut pattern: &[u8]) -> Vec<Item> {
    let mut items = Vec::new();
    while !pattern.is_empty() {
        let (item, rest) =
            parse_item(pattern).unwrap_or_else(|message| (Item::Malformed(message), &[]));
        items.push(item);
        pattern = rest;
    }
    items
}

/// Parses the first item of a Lua pattern, and returns it with the rest. `()` captures a position,
/// `%bxy` matches balanced delimiters, `%f[set]` the transition into a set, and `%1` an earlier
/// capture.
fn parse_item(pattern: &[u8]) -> Parsed<'_, Item> {
    Ok(match pattern {
        [b'(', b')', rest @ ..] => (Item::Offset, rest),
        [b'(', rest @ ..] => (Item::Open, rest),
        [b')', rest @ ..] => (Item::Close, rest),
        // `$` is an anchor only at the end of the pattern.
        [b'$'] => (Item::End, &[]),
        [b'%', b'b', opening, closing, rest @ ..] => (Item::Balanced(*opening, *closing), rest),
        [b'%', b'b', ..] => return Err("malformed pattern (missing arguments to '%b')"),
        [b'%', b'f', b'[', inside @ ..] => {
            let (set, rest) = parse_brackets(inside)?;
            (Item::Frontier(set), rest)
        }
        [b'%', b'f', ..] => return Err("missing '[' after '%f' in pattern"),
        [b'%', digit @ b'0'..=b'9', rest @ ..] => (Item::Reference(digit - b'0'), rest),
        _ => match parse_set(pattern)? {
            (set, [b'?', rest @ ..]) => (Item::Byte(set, Quantifier::Optional), rest),
            (set, [b'+', rest @ ..]) => (Item::Byte(set, Quantifier::OneOrMore), rest),
            (set, [b'*', rest @ ..]) => (Item::Byte(set, Quantifier::Longest), rest),
            (set, [b'-', rest @ ..]) => (Item::Byte(set, Quantifier::Shortest), rest),
            (set, rest) => (Item::Byte(set, Quantifier::One), rest),
        },
    })
}

fn parse_set(pattern: &[u8]) -> Parsed<'_, ByteSet> {
    match pattern {
        [] | [b'%'] => Err("malformed pattern (ends with '%')"),
        [b'%', letter, rest @ ..] => Ok((ByteSet::of_class(*letter), rest)),
        [b'[', inside @ ..] => parse_brackets(inside),
        [b'.', rest @ ..] => Ok((ByteSet::EMPTY.complement(), rest)),
        [byte, rest @ ..] => Ok((ByteSet::EMPTY.with(*byte, *byte), rest)),
    }
}

/// Parses a set such as `[^%d_]`, starting after its `[`.
fn parse_brackets(pattern: &[u8]) -> Parsed<'_, ByteSet> {
    let is_complement = pattern.starts_with(b"^");
    let inside = &pattern[usize::from(is_complement)..];

    // The first byte never ends the set, so `[]]` contains a bracket.
    let mut end = 0;
    loop {
        match inside.get(end) {
            None => return Err("malformed pattern (missing ']')"),
            Some(b']') if end > 0 => break,
            // `%` escapes the next byte, which may be a bracket.
            Some(b'%') => end += 2,
            Some(_) => end += 1,
        }
    }

    // Each element is a class such as `%d`, a range or a single byte. A final `-` is a single byte.
    let mut set = ByteSet::EMPTY;
    let mut at = 0;
    while at < end {
        if inside[at] == b'%' {
            set = set.union(&ByteSet::of_class(inside[at + 1]));
            at += 2;
        } else if inside[at + 1] == b'-' && at + 2 < end {
            set = set.with(inside[at], inside[at + 2]);
            at += 3;
        } else {
            set = set.with(inside[at], inside[at]);
            at += 1;
        }
    }
    Ok((if is_complement { set.complement() } else { set }, &inside[end + 1..]))
}

/// A set of bytes, with one bit for each. A test takes one step, however long the set's source is.
#[derive(Debug, Clone, Copy)]
struct ByteSet {
    ascii: u128,
    others: u128,
}

impl ByteSet {
    const EMPTY: Self = Self { ascii: 0, others: 0 };
    const DIGITS: Self = Self::EMPTY.with(b'0', b'9');
    const LETTERS: Self = Self::EMPTY.with(b'a', b'z').with(b'A', b'Z');
    const PUNCTUATION: Self =
        Self::EMPTY.with(b'!', b'/').with(b':', b'@').with(b'[', b'`').with(b'{', b'~');

    /// Returns the set that `%` and this byte stand for, in the C locale.
    fn of_class(letter: u8) -> Self {
        let set = match letter.to_ascii_lowercase() {
            b'a' => Self::LETTERS,
            b'c' => Self::EMPTY.with(0, 0x1f).with(0x7f, 0x7f),
            b'd' => Self::DIGITS,
            b'g' => Self::EMPTY.with(b'!', b'~'),
            b'l' => Self::EMPTY.with(b'a', b'z'),
            b'p' => Self::PUNCTUATION,
            b's' => Self::EMPTY.with(b'\t', b'\r').with(b' ', b' '),
            b'u' => Self::EMPTY.with(b'A', b'Z'),
            b'w' => Self::LETTERS.union(&Self::DIGITS),
            b'x' => Self::DIGITS.with(b'a', b'f').with(b'A', b'F'),
            b'z' => Self::EMPTY.with(0, 0),
            _ => return Self::EMPTY.with(letter, letter),
        };
        if letter.is_ascii_uppercase() { set.complement() } else { set }
    }

    /// Adds the bytes from `first` to `last`, if there are any.
    const fn with(self, first: u8, last: u8) -> Self {
        let from_first = Self::at_least(first);
        let beyond_last = if last == u8::MAX { Self::EMPTY } else { Self::at_least(last + 1) };
        Self {
            ascii: self.ascii | (from_first.ascii & !beyond_last.ascii),
            others: self.others | (from_first.others & !beyond_last.others),
        }
    }

    const fn at_least(byte: u8) -> Self {
        if byte < 128 {
            Self { ascii: u128::MAX << byte, others: u128::MAX }
        } else {
            Self { ascii: 0, others: u128::MAX << (byte - 128) }
        }
    }

    fn union(&self, other: &Self) -> Self {
        Self { ascii: self.ascii | other.ascii, others: self.others | other.others }
    }

    fn complement(&self) -> Self {
        Self { ascii: !self.ascii, others: !self.others }
    }

    fn contains(&self, byte: u8) -> bool {
        let bits = if byte < 128 { self.ascii } else { self.others };
        (bits >> (byte % 128)) & 1 == 1
    }
}
