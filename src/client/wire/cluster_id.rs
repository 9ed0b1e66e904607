//! The ID of a cluster, and the headers that carry it.

use std::fmt;
use std::str::FromStr;

use hyper::header::{HeaderMap, HeaderName};
use oarlock_text::text;

/// In a response, the ID of the node's cluster. In a request, the ID of the client's cluster.
pub const CLUSTER_HEADER: HeaderName = HeaderName::from_static("oarlock-cluster");
/// In a response: the IDs of clusters from which the node's cluster was restored, separated by commas.
pub const RESTORED_FROM_HEADER: HeaderName = HeaderName::from_static("oarlock-restored-from");

/// The ID of a cluster, as `oarlock status` prints it: 32 hexadecimal digits. A bootstrap or a
/// restore creates a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId([u8; 32]);

impl ClusterId {
    /// Parses exactly 32 digits of either case.
    pub(crate) fn from_digits(digits: &[u8]) -> Option<Self> {
        let mut digits: [u8; 32] = digits.try_into().ok()?;
        digits.make_ascii_lowercase();
        digits.iter().all(u8::is_ascii_hexdigit).then_some(Self(digits))
    }

    /// Returns the ID of the cluster that has sent a response.
    pub(crate) fn of_response(headers: &HeaderMap) -> Option<Self> {
        Self::from_digits(headers.get(CLUSTER_HEADER)?.as_bytes())
    }

    /// Whether a response lists this ID among the sources of a restore.
    pub(crate) fn is_restored_by(self, headers: &HeaderMap) -> bool {
        let lists = headers.get_all(RESTORED_FROM_HEADER).iter();
        let mut ids = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        ids.any(|id| Self::from_digits(id.trim_ascii()) == Some(self))
    }

    pub(crate) fn digits(&self) -> &[u8] {
        &self.0
    }
}

impl FromStr for ClusterId {
    type Err = ParseClusterIdError;

    /// Ignores a byte order mark, white space and quotes around the digits.
    fn from_str(id: &str) -> Result<Self, ParseClusterIdError> {
        Self::from_digits(text::value(id).as_bytes()).ok_or(ParseClusterIdError)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&String::from_utf8_lossy(&self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// The text is not a [`ClusterId`]. The message omits the text, which may be a pasted secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParseClusterIdError;

impl fmt::Display for ParseClusterIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("expected a cluster ID of 32 hexadecimal digits, as `oarlock status` prints it")
    }
}

impl std::error::Error for ParseClusterIdError {}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "00112233445566778899aabbccddeeff";

    #[test]
    fn cluster_id_ignores_case_quotes_and_white_space() {
        for written in [ID.to_uppercase(), format!("\u{feff} \"{ID}\"\r\n")] {
            assert_eq!(written.parse::<ClusterId>().map(|id| id.to_string()), Ok(ID.to_owned()));
        }
    }

    #[test]
    fn cluster_id_needs_exactly_32_hexadecimal_digits() {
        for written in ["", &ID[1..], &format!("{ID}0"), &ID.replace('f', "g"), "production"] {
            assert_eq!(written.parse::<ClusterId>(), Err(ParseClusterIdError), "{written}");
        }
    }
}
