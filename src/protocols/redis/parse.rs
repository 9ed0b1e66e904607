//! Incremental parser for commands: RESP arrays of bulk strings, and inline commands as typed into
//! telnet.
//!
//! The arguments of an array are slices of the read buffer, so only inline commands are copied. The
//! parser keeps its position between calls, so a command that arrives in many pieces is scanned
//! only once.
//!
//! The crate `redis-protocol` was rejected. It parses nested arrays without a depth limit,
//! allocates for each command, and parses an incomplete command again from its start.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use smallvec::SmallVec;

use super::arguments::canonical_integer;
use super::reply::Reply;

/// Maximum number of arguments, including the command name. Cleanup scripts pass thousands of keys
/// in one command.
const ARGUMENTS_MAX: usize = 16 * 1_024;
/// Redis's own limit on the argument count. Above it, Redis's error message is used.
const COUNT_MAX: usize = 0x7fff_ffff;
/// Number of argument ranges that are stored without a heap allocation.
const INLINE_ARGUMENTS: usize = 8;
/// Maximum total size of a command's arguments: a value of 1 MiB plus 64 KiB for the rest. Keys and
/// values have separate limits.
const COMMAND_BYTES_MAX: usize = (1024 + 64) * 1024;
/// Redis's own limit on the size of an argument.
const BULK_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Maximum length of an inline command or a length header.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// A command name followed by its arguments. Never empty.
pub(super) type RawCommand = Vec<Bytes>;

/// Incremental RESP parser. It holds the position within a partially received command.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// Number of arguments still to be parsed, or `None` between commands.
    arguments_left: Option<usize>,
    /// Length of the next argument, once its header has been parsed.
    argument_length: Option<usize>,
    /// Buffer ranges of the arguments parsed so far.
    arguments: SmallVec<Range<usize>, INLINE_ARGUMENTS>,
    /// Offset of the first unparsed byte in the buffer.
    offset: usize,
    /// Total size of the arguments so far.
    command_bytes: usize,
}

impl Parser {
    /// Returns true if a command has been partially parsed.
    pub(super) fn is_mid_command(&self) -> bool {
        self.arguments_left.is_some()
    }

    /// Removes the next complete command from `buffer`, or returns `None` if more input is needed.
    ///
    /// After an error the connection must be closed, because the start of the next command is
    /// unknown.
    pub(super) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<RawCommand>, Reply> {
        // Find the start of a command. Empty arrays and empty lines are skipped: `start_array` and
        // `inline_command` remove them from `buffer`. Between commands, `offset` is therefore 0,
        // and `unparsed` is the whole buffer.
        while !self.is_mid_command() {
            let unparsed = self.unparsed(buffer);
            match unparsed.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let header = parse_header(unparsed, "invalid multibulk length")?;
                    let Some((count, header_length)) = header else { return Ok(None) };
                    self.offset += header_length;
                    self.start_array(count, buffer)?;
                }
                // Anything but an array is an inline command: one line of words, as typed into
                // telnet.
                Some(_) => match inline_command(buffer)? {
                    None => return Ok(None),
                    // Some clients send empty lines to keep the connection alive.
                    Some(words) if words.is_empty() => {}
                    Some(words) => return Ok(Some(words)),
                },
            }
        }

        // The parser keeps its progress, so a later call continues with the missing argument.
        while let Some(arguments_left @ 1..) = self.arguments_left {
            let Some(argument) = self.next_argument(buffer)? else { return Ok(None) };
            self.arguments.push(argument);
            self.arguments_left = Some(arguments_left - 1);
        }
        Ok(Some(self.finish_command(buffer)))
    }

    fn unparsed<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        buffer.get(self.offset..).unwrap_or_default()
    }

    /// Starts a command whose header announces `count` arguments.
    fn start_array(&mut self, count: i64, buffer: &mut BytesMut) -> Result<(), Reply> {
        // A negative count is treated like an empty array.
        let count = usize::try_from(count).unwrap_or(0);
        if count > COUNT_MAX {
            return Err(error("invalid multibulk length"));
        }
        if count > ARGUMENTS_MAX {
            return Err(error(&format!("a command can have at most {ARGUMENTS_MAX} arguments")));
        }

        self.command_bytes = 0;
        if count == 0 {
            // An empty array is ignored and gets no reply.
            buffer.advance(std::mem::take(&mut self.offset));
        } else {
            self.arguments_left = Some(count);
        }
        Ok(())
    }

    /// Returns the range of the next argument in `buffer`, or `None` if more input is needed.
    fn next_argument(&mut self, buffer: &[u8]) -> Result<Option<Range<usize>>, Reply> {
        // An earlier call may have parsed the header, and then run out of input.
        if self.argument_length.is_none() {
            self.argument_length = self.argument_header(buffer)?;
        }
        let Some(length) = self.argument_length else { return Ok(None) };

        // The two terminator bytes after the argument are skipped without being checked.
        if self.unparsed(buffer).len() < length + 2 {
            return Ok(None);
        }
        let argument = self.offset..self.offset + length;
        self.offset += length + 2;
        self.argument_length = None;
        Ok(Some(argument))
    }

    /// Parses a header such as `$5`. Returns the length that it announces, or `None` if more input
    /// is needed.
    fn argument_header(&mut self, buffer: &[u8]) -> Result<Option<usize>, Reply> {
        let unparsed = self.unparsed(buffer);
        if let Some(&first) = unparsed.first()
            && first != b'$'
        {
            return Err(error(&format!("expected '$', got '{}'", char::from(first))));
        }

        let header = parse_header(unparsed, "invalid bulk length")?;
        let Some((length, header_length)) = header else { return Ok(None) };
        self.offset += header_length;

        // The limits are checked now, so that an oversized argument is never buffered.
        let Ok(length @ ..=BULK_BYTES_MAX) = usize::try_from(length) else {
            return Err(error("invalid bulk length"));
        };
        self.command_bytes = self.command_bytes.saturating_add(length);
        if self.command_bytes > COMMAND_BYTES_MAX {
            return Err(error(&format!(
                "a command must be at most {COMMAND_BYTES_MAX} bytes long"
            )));
        }
        Ok(Some(length))
    }

    /// Splits the completed command off the buffer.
    fn finish_command(&mut self, buffer: &mut BytesMut) -> RawCommand {
        self.arguments_left = None;
        let command = buffer.split_to(std::mem::take(&mut self.offset)).freeze();
        let arguments = std::mem::take(&mut self.arguments);
        arguments.into_iter().map(|range| command.slice(range)).collect()
    }
}

fn error(reason: &str) -> Reply {
    Reply::Error(format!("ERR Protocol error: {reason}"))
}

/// Returns the first line without its terminator, and its length including the terminator. Returns
/// `None` if the line is incomplete.
fn first_line<'a>(text: &'a [u8], if_too_long: &str) -> Result<Option<(&'a [u8], usize)>, Reply> {
    let searched = &text[..text.len().min(LINE_BYTES_MAX)];
    let Some(end) = searched.iter().position(|byte| *byte == b'\n') else {
        let exceeds_limit = text.len() >= LINE_BYTES_MAX;
        return if exceeds_limit { Err(error(if_too_long)) } else { Ok(None) };
    };
    let line = &searched[..end];
    Ok(Some((line.strip_suffix(b"\r").unwrap_or(line), end + 1)))
}

/// Parses a header such as `*3` or `$5`. Returns the number and the length of the line, or `None`
/// if the line is incomplete.
fn parse_header(text: &[u8], if_invalid: &str) -> Result<Option<(i64, usize)>, Reply> {
    let Some((line, length)) = first_line(text, if_invalid)? else { return Ok(None) };
    let number = line.get(1..).and_then(canonical_integer).ok_or_else(|| error(if_invalid))?;
    Ok(Some((number, length)))
}

/// Parses an inline command: words separated by spaces, with shell-like quoting.
fn inline_command(buffer: &mut BytesMut) -> Result<Option<RawCommand>, Reply> {
    let Some((line, length)) = first_line(buffer, "too big inline request")? else {
        return Ok(None);
    };

    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let Some((word, after_word)) = split_word(rest) else {
            return Err(error("unbalanced quotes in request"));
        };
        words.push(word.into());
        rest = after_word.trim_ascii_start();
    }

    buffer.advance(length);
    Ok(Some(words))
}

/// Splits off the first word. Returns `None` if a quote is unterminated, or if a closing quote is
/// not followed by whitespace.
fn split_word(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut word = Vec::new();
    let mut open_quote = None;
    let mut rest = text;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match (open_quote, byte) {
            (None, b'"' | b'\'') => open_quote = Some(byte),
            // As in Redis, a NUL byte also ends an unquoted word.
            (None, _) if byte.is_ascii_whitespace() || byte == 0 => break,
            (Some(quote), _) if byte == quote => {
                let ends_word = rest.first().is_none_or(u8::is_ascii_whitespace);
                return ends_word.then_some((word, rest));
            }
            // Within single quotes, only the quote itself can be escaped.
            (Some(b'\''), b'\\') if rest.starts_with(b"'") => {
                word.push(b'\'');
                rest = &rest[1..];
            }
            (Some(b'"'), b'\\') => {
                let (decoded, length) = decode_escape(rest)?;
                word.push(decoded);
                rest = &rest[length..];
            }
            _ => word.push(byte),
        }
    }
    open_quote.is_none().then_some((word, rest))
}

/// Decodes the escape sequence after a backslash. Returns the byte and the sequence's length, or
/// `None` if the line ends with the backslash.
fn decode_escape(text: &[u8]) -> Option<(u8, usize)> {
    if let [b'x', high, low, ..] = text
        && let Some(high) = hex_digit(*high)
        && let Some(low) = hex_digit(*low)
    {
        return Some((16 * high + low, 3));
    }

    let byte = match *text.first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        // Backspace and bell.
        b'b' => 8,
        b'a' => 7,
        other => other,
    };
    Some((byte, 1))
}

fn hex_digit(byte: u8) -> Option<u8> {
    u8::try_from(char::from(byte).to_digit(16)?).ok()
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
    fn parsing_is_independent_of_fragmentation() {
        let bytes = b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n\r\n*0\r\nping  'a b'\r\n*1\r\n$0\r\n\r\nGET \"\\x41\\n\"\n";
        let expected = [vec!["GET", "a\r\nb"], vec!["ping", "a b"], vec![""], vec!["GET", "A\n"]];
        for pieces_of in [1, 2, 3, 7, 1_000] {
            assert_eq!(
                all(bytes, pieces_of).expect("the commands parse"),
                expected,
                "in {pieces_of}s"
            );
        }
    }

    #[test]
    fn invalid_input_is_rejected_before_buffering() {
        let long = "x".repeat(LINE_BYTES_MAX);
        for (bytes, why) in [
            ("*3000000000\r\n", "invalid multibulk length"),
            ("*2000000000\r\n", "a command can have at most 16384 arguments"),
            ("*x\r\n", "invalid multibulk length"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$600000000\r\n", "invalid bulk length"),
            ("*1\r\n$1200000\r\n", "a command must be at most 1114112 bytes long"),
            ("*1\r\n:1\r\n", "expected '$', got ':'"),
            ("GET 'a\r\n", "unbalanced quotes in request"),
            ("GET 'a'b\r\n", "unbalanced quotes in request"),
            (long.as_str(), "too big inline request"),
        ] {
            let rejection = all(bytes.as_bytes(), 4_096).expect_err(why);
            assert_eq!(rejection, error(why));
        }
    }
}
