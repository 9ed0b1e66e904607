//! The address of a node, or of a gateway in front of nodes.

use std::fmt;

use hyper::http::uri::PathAndQuery;
use oarlock_text::text;

/// A parsed endpoint: `host:port`, or a URL such as `https://gateway.example/oarlock`.
///
/// It is displayed as `host:port` followed by the path prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Endpoint {
    address: String,
    path_prefix: String,
    is_https: bool,
}

impl Endpoint {
    /// Parses `[http://|https://]host:port[/prefix]`. With a scheme, the port is optional.
    /// Surrounding white space and quotes are ignored. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let has_known_scheme = text::value(text).split_once("://").is_none_or(|(scheme, _)| {
            ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known))
        });
        Self::unchecked(text).filter(|endpoint| has_known_scheme && endpoint.is_valid())
    }

    /// Splits an endpoint without validating it, so that a malformed one fails like an unreachable
    /// node. Returns `None` if there is no address.
    pub(crate) fn unchecked(text: &str) -> Option<Self> {
        let text = text::value(text);
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_https = scheme.eq_ignore_ascii_case("https");
        let has_port = authority.contains(':') && !authority.ends_with(']');
        let address = if has_port || scheme.is_empty() {
            authority.to_owned()
        } else {
            format!("{authority}:{}", if is_https { 443 } else { 80 })
        };
        let path_prefix = path.trim_end_matches('/').to_owned();
        (!authority.is_empty()).then_some(Self { address, path_prefix, is_https })
    }

    fn is_valid(&self) -> bool {
        let has_host_and_port = self.address.rsplit_once(':').is_some_and(|(host, port)| {
            port.parse::<u16>().is_ok() && !host.is_empty() && !host.contains(['@', '?', '#'])
        });
        let path = format!("{}/", self.path_prefix);
        has_host_and_port && !path.contains(['?', '#']) && path.parse::<PathAndQuery>().is_ok()
    }

    /// `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The text before every request path, such as `/oarlock`. Empty for a plain node.
    pub fn path_prefix(&self) -> &str {
        &self.path_prefix
    }

    /// Whether the endpoint has the `https://` scheme.
    pub fn is_https(&self) -> bool {
        self.is_https
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.address, self.path_prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_endpoint_has_default_port_and_path_prefix() {
        for (text, expected) in [
            ("https://gateway/oarlock/", "gateway:443/oarlock"),
            ("http://[::1]", "[::1]:80"),
            ("a:1/b/c", "a:1/b/c"),
        ] {
            assert_eq!(Endpoint::parse(text).expect("valid").to_string(), expected);
        }
        for invalid in ["a", "a/b", "ftp://a:1", "http://u:p@a:1", "a:1/b?c", "a:1/b c", "http://"]
        {
            assert_eq!(Endpoint::parse(invalid), None, "{invalid}");
        }
    }
}
