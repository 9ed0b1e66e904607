//! Reads commands from the bytes of a client: arrays of bulk strings, and lines that people type.
//!
//! Nothing is copied but lines: arguments share the memory of the read buffer. A parser keeps its place,
//! so that a command that arrives in many pieces is read once.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use smallvec::SmallVec;

use super::arguments::written_integer;
use super::reply::Reply;

/// Maximum number of arguments of a command, its name included. Clean-up scripts name thousands of keys at once.
const ARGUMENTS_MAX: usize = 16 * 1_024;
/// Redis refuses more arguments.
const COUNT_MAX: usize = 0x7fff_ffff;
/// Arguments that take no memory of their own.
const USUAL_ARGUMENTS: usize = 8;
/// Maximum size of a command: a value of 1 MiB, and what belongs to it. Keys and values have limits of their own.
const COMMAND_BYTES_MAX: usize = (1024 + 64) * 1024;
/// Redis refuses more in one argument.
const BULK_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Longest line: a typed command, or a length.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// A command with its arguments. Never empty.
pub(super) type RawCommand = Vec<Bytes>;

/// The place in a command that has not arrived as a whole.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// Arguments that are still to come; `None` between two commands.
    missing: Option<usize>,
    /// The length of the next argument, once that is read.
    length: Option<usize>,
    /// Where the arguments stand in the buffer.
    arguments: SmallVec<[Range<usize>; USUAL_ARGUMENTS]>,
    /// Bytes of the buffer that are read.
    at: usize,
    /// Bytes of all arguments.
    bytes: usize,
}

impl Parser {
    /// Whether a part of a command is read.
    pub(super) fn is_inside(&self) -> bool {
        self.missing.is_some()
    }

    /// Takes the next whole command from the buffer; `None` if more bytes have to come. The connection has to end
    /// after an error, because the bytes behind it cannot be told apart.
    pub(super) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<RawCommand>, Reply> {
        loop {
            let rest = buffer.get(self.at..).unwrap_or_default();
            let Some(missing) = self.missing else {
                match rest.first() {
                    None => return Ok(None),
                    Some(b'*') => {
                        let Some((count, length)) = number(rest, "invalid multibulk length")?
                        else {
                            return Ok(None);
                        };
                        self.at += length;
                        self.begin(count, buffer)?;
                    }
                    Some(_) => match typed(buffer)? {
                        None => return Ok(None),
                        // An empty line, as some clients send to keep a connection alive.
                        Some(words) if words.is_empty() => {}
                        Some(words) => return Ok(Some(words)),
                    },
                }
                continue;
            };
            if missing == 0 {
                return Ok(Some(self.end(buffer)));
            }
            let Some(length) = self.length else {
                if let Some(other) = rest.first().filter(|first| **first != b'$') {
                    let found = char::from(*other);
                    return Err(error(&format!("expected '$', got '{found}'")));
                }
                match number(rest, "invalid bulk length")? {
                    None => return Ok(None),
                    Some((argument, length)) => {
                        self.at += length;
                        self.expect(argument)?;
                    }
                }
                continue;
            };
            // The line end after the argument counts too, whatever it is.
            if rest.len() < length + 2 {
                return Ok(None);
            }
            self.arguments.push(self.at..self.at + length);
            self.at += length + 2;
            (self.length, self.missing) = (None, Some(missing - 1));
        }
    }

    fn begin(&mut self, count: i64, buffer: &mut BytesMut) -> Result<(), Reply> {
        let count = usize::try_from(count).unwrap_or(0);
        if count > COUNT_MAX {
            return Err(error("invalid multibulk length"));
        }
        if count > ARGUMENTS_MAX {
            return Err(error(&format!("a command has at most {ARGUMENTS_MAX} words here")));
        }
        self.bytes = 0;
        if count == 0 {
            // A command without arguments has no reply.
            buffer.advance(std::mem::take(&mut self.at));
        } else {
            self.missing = Some(count);
        }
        Ok(())
    }

    fn expect(&mut self, length: i64) -> Result<(), Reply> {
        let Ok(length @ ..=BULK_BYTES_MAX) = usize::try_from(length) else {
            return Err(error("invalid bulk length"));
        };
        self.bytes = self.bytes.saturating_add(length);
        if self.bytes > COMMAND_BYTES_MAX {
            return Err(error(&format!("a command has at most {COMMAND_BYTES_MAX} bytes here")));
        }
        self.length = Some(length);
        Ok(())
    }

    /// Takes the command that has arrived from the buffer.
    fn end(&mut self, buffer: &mut BytesMut) -> RawCommand {
        self.missing = None;
        let command = buffer.split_to(std::mem::take(&mut self.at)).freeze();
        let arguments = std::mem::take(&mut self.arguments);
        arguments.into_iter().map(|argument| command.slice(argument)).collect()
    }
}

fn error(why: &str) -> Reply {
    Reply::Error(format!("ERR Protocol error: {why}"))
}

/// The first line without its end, and its length with it. `None` if its end has not arrived.
fn line<'a>(text: &'a [u8], too_long: &str) -> Result<Option<(&'a [u8], usize)>, Reply> {
    let begin = &text[..text.len().min(LINE_BYTES_MAX)];
    let Some(end) = begin.iter().position(|byte| *byte == b'\n') else {
        let is_too_long = text.len() >= LINE_BYTES_MAX;
        return if is_too_long { Err(error(too_long)) } else { Ok(None) };
    };
    let line = &begin[..end];
    Ok(Some((line.strip_suffix(b"\r").unwrap_or(line), end + 1)))
}

/// The number behind the first byte of the first line, and the length of the line.
fn number(text: &[u8], invalid: &str) -> Result<Option<(i64, usize)>, Reply> {
    let Some((line, length)) = line(text, invalid)? else { return Ok(None) };
    let number = line.get(1..).and_then(written_integer).ok_or_else(|| error(invalid))?;
    Ok(Some((number, length)))
}

/// Takes a typed command: words between spaces, with quotes as in a shell.
fn typed(buffer: &mut BytesMut) -> Result<Option<RawCommand>, Reply> {
    let Some((line, length)) = line(buffer, "too big inline request")? else { return Ok(None) };
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let (word, after) = word(rest).ok_or_else(|| error("unbalanced quotes in request"))?;
        words.push(word.into());
        rest = after.trim_ascii_start();
    }
    buffer.advance(length);
    Ok(Some(words))
}

/// Splits off the first word. `None` if a quote is not closed, or a closed one is not followed by a
/// space.
fn word(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut word = Vec::new();
    let mut quote = None;
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        at += 1;
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, byte) if byte.is_ascii_whitespace() || byte == 0 => break,
            (Some(open), byte) if byte == open => {
                let next = text.get(at);
                let rest = text.get(at..).unwrap_or_default();
                return next.is_none_or(u8::is_ascii_whitespace).then_some((word, rest));
            }
            (Some(b'\''), b'\\') if text.get(at) == Some(&b'\'') => {
                word.push(b'\'');
                at += 1;
            }
            (Some(b'"'), b'\\') => {
                let (escaped, length) = escaped(text.get(at..)?)?;
                word.push(escaped);
                at += length;
            }
            (_, byte) => word.push(byte),
        }
    }
    quote.is_none().then(|| (word, text.get(at..).unwrap_or_default()))
}

/// The byte that stands behind a backslash, and the length of its name.
fn escaped(text: &[u8]) -> Option<(u8, usize)> {
    let digit = |at: usize| {
        let digit = char::from(*text.get(at)?).to_digit(16)?;
        u8::try_from(digit).ok()
    };
    Some(match *text.first()? {
        b'x' => match (digit(1), digit(2)) {
            (Some(high), Some(low)) => (16 * high + low, 3),
            (Some(_) | None, _) => (b'x', 1),
        },
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        b'b' => (8, 1),
        b'a' => (7, 1),
        other => (other, 1),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(bytes: &[u8], pieces_of: usize) -> Result<Vec<Vec<String>>, Reply> {
        let (mut parser, mut buffer, mut found) = (Parser::default(), BytesMut::new(), Vec::new());
        for piece in bytes.chunks(pieces_of) {
            buffer.extend_from_slice(piece);
            while let Some(request) = parser.next(&mut buffer)? {
                let text = |word: &Bytes| String::from_utf8_lossy(word).into_owned();
                found.push(request.iter().map(text).collect());
            }
        }
        Ok(found)
    }

    #[test]
    fn commands_are_the_same_however_they_arrive() {
        let bytes = b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n\r\n*0\r\nping  'a b'\r\n*1\r\n$0\r\n\r\nGET \"\\x41\\n\"\n";
        let expected = [vec!["GET", "a\r\nb"], vec!["ping", "a b"], vec![""], vec!["GET", "A\n"]];
        for pieces_of in [1, 2, 3, 7, 1_000] {
            assert_eq!(all(bytes, pieces_of).expect("commands"), expected, "in {pieces_of}s");
        }
    }

    #[test]
    fn bytes_that_are_no_commands_are_refused_before_they_take_memory() {
        let long = "x".repeat(LINE_BYTES_MAX);
        for (bytes, why) in [
            ("*3000000000\r\n", "invalid multibulk length"),
            ("*2000000000\r\n", "a command has at most 16384 words here"),
            ("*x\r\n", "invalid multibulk length"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$600000000\r\n", "invalid bulk length"),
            ("*1\r\n$1200000\r\n", "a command has at most 1114112 bytes here"),
            ("*1\r\n:1\r\n", "expected '$', got ':'"),
            ("GET 'a\r\n", "unbalanced quotes in request"),
            ("GET 'a'b\r\n", "unbalanced quotes in request"),
            (long.as_str(), "too big inline request"),
        ] {
            let refused = all(bytes.as_bytes(), 4_096).expect_err(why);
            assert_eq!(refused, error(why));
        }
    }
}
