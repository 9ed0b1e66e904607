//! Replies and their encoding in RESP2 and RESP3.

use std::borrow::Cow;

use bytes::Bytes;

use super::output::Output;

/// Maximum size of a reply that repeats or collects values: that of MGET, HMGET or EXEC. A request
/// of 100 KB could otherwise name one value so often that its reply takes 256 MB.
pub(super) const REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The reply to a Redis command, before it is encoded as RESP2 or RESP3 for the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    Status(Cow<'static, str>),
    /// The message starts with an error code such as `ERR`.
    Error(String),
    /// An error in a case where Redis would succeed, such as at a size limit. No script or
    /// transaction expects it after its earlier writes, so it aborts them, and they write nothing.
    Rejected(String),
    Integer(i64),
    Bulk(Bytes),
    /// A bulk string in parts: the chunks of a large value.
    Chunks(Vec<Bytes>),
    /// A formatted float. RESP2 sends it as a bulk string.
    Double(String),
    Nil,
    /// Nil in place of an array, which RESP2 encodes differently from a nil string.
    NilArray,
    Array(Vec<Self>),
    Set(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// An array of pairs in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Self, Self)>),
    /// An out-of-band message, such as one from a subscription.
    Push(Vec<Self>),
}

/// The result of a Redis command. Both variants are sent to the client; `Err` allows the use of
/// `?`.
pub(super) type CommandResult = Result<Reply, Reply>;

/// The RESP version of a connection, which a client selects with HELLO.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum RespVersion {
    #[default]
    Resp2,
    Resp3,
}

impl Reply {
    pub(super) fn ok() -> Self {
        Self::Status("OK".into())
    }

    pub(super) fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    pub(super) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_) | Self::Rejected(_))
    }

    pub(super) fn bulk(bytes: &[u8]) -> Self {
        Self::Bulk(Bytes::copy_from_slice(bytes))
    }

    /// Builds an integer reply from a count.
    pub(super) fn count(number: usize) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }

    /// Merges the replies of a command that was split into two transactions. Counts are summed, and
    /// the first error takes precedence.
    pub(super) fn and(self, next: Self) -> Self {
        match (self, next) {
            (Self::Integer(one), Self::Integer(other)) => Self::Integer(one + other),
            (error, _) if error.is_error() => error,
            (_, next) => next,
        }
    }

    /// Returns the memory that the reply takes, which is no less than the length of its encoding.
    pub(super) fn size_bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Status(text) => text.len(),
            Self::Error(text) | Self::Rejected(text) | Self::Double(text) => text.len(),
            Self::Bulk(bytes) => bytes.len(),
            Self::Chunks(chunks) => chunks.iter().map(Bytes::len).sum(),
            Self::Integer(_) | Self::Nil | Self::NilArray => 0,
            Self::Array(items) | Self::Set(items) | Self::Push(items) => {
                items.iter().map(Self::size_bytes).sum()
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                pairs.iter().map(|(key, value)| key.size_bytes() + value.size_bytes()).sum()
            }
        };
        size_of::<Self>() + content_bytes
    }

    /// Appends the encoded reply to `out`.
    pub(super) fn write(&self, version: RespVersion, out: &mut Output) {
        match self {
            Self::Status(text) => line(b'+', text.as_bytes(), out),
            Self::Error(text) | Self::Rejected(text) => line(b'-', text.as_bytes(), out),
            Self::Integer(number) => line(b':', number.to_string().as_bytes(), out),
            Self::Bulk(bytes) => bulk_string(std::slice::from_ref(bytes), out),
            Self::Chunks(chunks) => bulk_string(chunks, out),
            // RESP2 has no types for doubles, null, sets or pushes, and uses strings and arrays.
            Self::Double(text) if version == RespVersion::Resp3 => line(b',', text.as_bytes(), out),
            Self::Double(text) => Self::bulk(text.as_bytes()).write(version, out),
            Self::Nil | Self::NilArray if version == RespVersion::Resp3 => {
                out.text().extend_from_slice(b"_\r\n");
            }
            Self::Nil => out.text().extend_from_slice(b"$-1\r\n"),
            Self::NilArray => out.text().extend_from_slice(b"*-1\r\n"),
            Self::Array(items) | Self::Set(items) | Self::Push(items) => {
                let kind = match self {
                    Self::Set(_) if version == RespVersion::Resp3 => b'~',
                    Self::Push(_) if version == RespVersion::Resp3 => b'>',
                    _ => b'*',
                };
                line(kind, items.len().to_string().as_bytes(), out);
                for item in items {
                    item.write(version, out);
                }
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                // RESP2 has no maps, so it sends keys and values in one flat array. RESP3 sends a
                // map, or for `Pairs` an array of two-element arrays.
                let is_nested = matches!(self, Self::Pairs(_)) && version == RespVersion::Resp3;
                let (kind, length) = match version {
                    RespVersion::Resp2 => (b'*', 2 * pairs.len()),
                    RespVersion::Resp3 if is_nested => (b'*', pairs.len()),
                    RespVersion::Resp3 => (b'%', pairs.len()),
                };
                line(kind, length.to_string().as_bytes(), out);
                for (key, value) in pairs {
                    if is_nested {
                        out.text().extend_from_slice(b"*2\r\n");
                    }
                    key.write(version, out);
                    value.write(version, out);
                }
            }
        }
    }
}

/// Rejects a reply of this size if it exceeds [`REPLY_BYTES_MAX`].
pub(super) fn check_size(bytes: usize) -> Result<(), Reply> {
    if bytes > REPLY_BYTES_MAX {
        return Err(Reply::Rejected(format!(
            "ERR a reply must be at most {REPLY_BYTES_MAX} bytes long; read fewer values at once"
        )));
    }
    Ok(())
}

fn bulk_string(parts: &[Bytes], out: &mut Output) {
    let length: usize = parts.iter().map(Bytes::len).sum();
    line(b'$', length.to_string().as_bytes(), out);
    for part in parts {
        out.push_value(part);
    }
    out.text().extend_from_slice(b"\r\n");
}

/// Appends one protocol line. CR and LF in `text` become spaces, since they would otherwise allow a
/// client to inject a reply.
fn line(kind: u8, text: &[u8], out: &mut Output) {
    let out = out.text();
    out.push(kind);
    out.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(reply: &Reply, version: RespVersion) -> String {
        let mut out = Output::default();
        reply.write(version, &mut out);
        String::from_utf8(out.parts().concat()).expect("the text is UTF-8")
    }

    #[test]
    fn replies_encode_in_resp2_and_resp3() {
        let pair = (Reply::bulk(b"a\r\n"), Reply::Nil);
        let reply = Reply::Array(vec![Reply::Integer(-7), Reply::ok(), Reply::Map(vec![pair])]);
        let two = "*3\r\n:-7\r\n+OK\r\n*2\r\n$3\r\na\r\n\r\n$-1\r\n";
        assert_eq!(written(&reply, RespVersion::Resp2), two);
        let three = "*3\r\n:-7\r\n+OK\r\n%1\r\n$3\r\na\r\n\r\n_\r\n";
        assert_eq!(written(&reply, RespVersion::Resp3), three);
        let pair = (Reply::bulk(b"a"), Reply::Double("1.5".to_owned()));
        let reply =
            Reply::Array(vec![Reply::NilArray, Reply::Set(vec![]), Reply::Pairs(vec![pair])]);
        let two = "*3\r\n*-1\r\n*0\r\n*2\r\n$1\r\na\r\n$3\r\n1.5\r\n";
        assert_eq!(written(&reply, RespVersion::Resp2), two);
        let three = "*3\r\n_\r\n~0\r\n*1\r\n*2\r\n$1\r\na\r\n,1.5\r\n";
        assert_eq!(written(&reply, RespVersion::Resp3), three);
    }

    #[test]
    fn line_breaks_in_error_cannot_inject_reply() {
        let reply = Reply::error("ERR unknown command 'a\r\n+OK'");
        assert_eq!(written(&reply, RespVersion::Resp2), "-ERR unknown command 'a  +OK'\r\n");
    }
}
