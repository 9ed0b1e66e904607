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
        if let Some((scheme, _)) = text::value(text).split_once("://")
            && !scheme.eq_ignore_ascii_case("http")
            && !scheme.eq_ignore_ascii_case("https")
        {
            return None;
        }
        Self::unchecked(text).filter(Self::is_valid)
    }

    /// Splits an endpoint without validating it, so that a malformed one fails like an unreachable
    /// node. Returns `None` if there is no address.
    pub(crate) fn unchecked(text: &str) -> Option<Self> {
        let text = text::value(text);
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if authority.is_empty() {
            return None;
        }

        // Only a scheme implies a port. The colons of an IPv6 address such as `[::1]` are no port.
        let is_https = scheme.eq_ignore_ascii_case("https");
        let has_port = authority.contains(':') && !authority.ends_with(']');
        let address = if has_port || scheme.is_empty() {
            authority.to_owned()
        } else {
            let default_port = if is_https { 443 } else { 80 };
            format!("{authority}:{default_port}")
        };

        // Every request path starts with a slash of its own.
        let path_prefix = path.trim_end_matches('/').to_owned();
        Some(Self { address, path_prefix, is_https })
    }

    fn is_valid(&self) -> bool {
        let Some((host, port)) = self.address.rsplit_once(':') else { return false };

        // In a host, these characters indicate a login, a query or a fragment.
        if host.is_empty() || host.contains(['@', '?', '#']) || port.parse::<u16>().is_err() {
            return false;
        }

        // A request path is appended to the prefix, so it must not end up in a query or a fragment.
        let path = format!("{}/", self.path_prefix);
        !path.contains(['?', '#']) && path.parse::<PathAndQuery>().is_ok()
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
            assert_eq!(Endpoint::parse(text).expect("the endpoint is valid").to_string(), expected);
        }
        for invalid in ["a", "a/b", "ftp://a:1", "http://u:p@a:1", "a:1/b?c", "a:1/b c", "http://"]
        {
            assert_eq!(Endpoint::parse(invalid), None, "{invalid}");
        }
    }
}
