//! Lock names as clients send them: in paths, percent-encoded, or as text.
//!
//! Proxies and clients rewrite paths: they collapse `//`, resolve `.` and `..`, and decode `%2F` or not. A name
//! is refused when its path form would not survive that, so a name means the same however it is sent.
//!
//! Other protocols name a lock by a key, which may be any bytes. [`from_key`] finds a name for each key, and
//! no two keys share one.

use oarlock_core::ids::{Invalid, LockName};
use percent_encoding::{percent_decode, percent_decode_str};
use smallvec::SmallVec;

use super::name_validation;

/// The name at the end of a path, percent-decoded exactly once; `+` is literal.
pub(crate) fn from_path(raw: &str) -> Result<LockName, Invalid> {
    if !escapes_are_whole(raw) {
        return Err(Invalid(
            "a % in a path needs two hexadecimal digits after it; write the character % as %25"
                .to_owned(),
        ));
    }
    match percent_decode_str(raw).decode_utf8() {
        Ok(name) => checked(&name),
        Err(_) => Err(Invalid(
            "the lock name in the path has to be UTF-8, percent-encoded once".to_owned(),
        )),
    }
}

/// Checks a name from a body by the rules for paths, so that every lock has a path.
pub(crate) fn checked(name: &str) -> Result<LockName, Invalid> {
    if !is_lasting_path(name) {
        let why = "a segment of the lock name, between slashes, is empty, `.` or `..`; proxies and clients \
                   rewrite such paths";
        return Err(Invalid(why.to_owned()));
    }
    LockName::new(name)
}

/// Whether proxies and clients leave the path as it is.
fn is_lasting_path(name: &str) -> bool {
    let mut segments = name.as_bytes().split(|byte| *byte == b'/');
    !segments.any(|segment| matches!(segment, b"" | b"." | b".."))
}

fn escapes_are_whole(raw: &str) -> bool {
    raw.split('%').skip(1).all(|rest| {
        let mut digits = rest.bytes();
        (0..2).all(|_| digits.next().is_some_and(|b| b.is_ascii_hexdigit()))
    })
}

/// The segment that stands for an empty one.
const EMPTY: &str = "%";

/// The name of the lock with this key: `prefix`, which ends in a slash, and the key. A key that makes no
/// proper name has its unusual characters as `%XX`.
pub(crate) fn from_key(prefix: &str, key: &[u8]) -> Result<LockName, Invalid> {
    if let Ok(key) = std::str::from_utf8(key)
        && !key.contains('%')
        && is_lasting_path(key)
        && name_validation::check(key).is_ok()
    {
        // Takes no memory of its own for a usual key.
        let mut name = SmallVec::<[u8; 128]>::from_slice(prefix.as_bytes());
        name.extend_from_slice(key.as_bytes());
        if let Ok(Ok(name)) = std::str::from_utf8(&name).map(LockName::new) {
            return Ok(name);
        }
    }
    let segments: Vec<String> = key.split(|byte| *byte == b'/').map(escaped).collect();
    LockName::new(&[prefix, &segments.join("/")].concat())
}

/// The name of the lock with these parts behind `prefix`, which ends in a slash. Each part becomes one
/// segment, so a slash in it is escaped as well.
pub(crate) fn from_parts(prefix: &str, parts: &[&str]) -> Result<LockName, Invalid> {
    let segments: Vec<String> = parts.iter().map(|part| segment(part)).collect();
    LockName::new(&[prefix, &segments.join("/")].concat())
}

/// A text as one segment of a name, escaped as in [`from_key`].
pub(crate) fn segment(text: &str) -> String {
    let is_plain =
        !text.contains(['%', '/']) && name_validation::check(text).is_ok() && checked(text).is_ok();
    if is_plain { text.to_owned() } else { escaped(text.as_bytes()) }
}

/// The key whose name ends so, behind the prefix.
pub(crate) fn to_key(rest: &str) -> Vec<u8> {
    let segments = rest.split('/').map(|segment| match segment {
        EMPTY => Vec::new(),
        segment => percent_decode(segment.as_bytes()).collect(),
    });
    segments.collect::<Vec<Vec<u8>>>().join(&b'/')
}

fn escaped(segment: &[u8]) -> String {
    if segment.is_empty() {
        return EMPTY.to_owned();
    }
    let is_plain = |byte: u8| match byte {
        b'%' | b'/' => false,
        // Of the segments `.` and `..`, which paths give another meaning.
        b'.' => segment.len() > 2,
        byte => byte.is_ascii_graphic(),
    };
    let character = |byte: &u8| match *byte {
        byte if is_plain(byte) => char::from(byte).to_string(),
        byte => format!("%{byte:02X}"),
    };
    segment.iter().map(character).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_name_of_its_own_from_which_it_can_be_read() {
        let named = |key: &[u8]| from_key("redis/0/", key).expect("a name").as_str().to_owned();
        for (key, name) in [
            (&b"gitops:lock:a b"[..], "redis/0/gitops:lock:a b"),
            ("größe/x".as_bytes(), "redis/0/größe/x"),
            (b"", "redis/0/%"),
            (b"/a//b/", "redis/0/%/a/%/b/%"),
            (b"a/./..", "redis/0/a/%2E/%2E%2E"),
            (b"100%", "redis/0/100%25"),
            (b"a ", "redis/0/a%20"),
            (b"\xff\r\n", "redis/0/%FF%0D%0A"),
            ("e\u{301}".as_bytes(), "redis/0/e%CC%81"),
            (b"%", "redis/0/%25"),
        ] {
            assert_eq!(named(key), name);
            assert_eq!(to_key(&name["redis/0/".len()..]), key, "{name}");
        }
        assert!(from_key("redis/0/", &[b'x'; 600]).is_err(), "it is too long");
    }

    #[test]
    fn every_part_is_one_segment() {
        let parts = ["a/b", "größe", "", "..", "x%2Fy", " c"].map(segment);
        assert_eq!(parts.join("/"), "a%2Fb/größe/%/%2E%2E/x%252Fy/%20c");
    }
}
