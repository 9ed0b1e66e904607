//! Parses the request that upgrades a connection to a multiplexed one (see `multiplexed`).

use httparse::{Request, Status};

const PATH: &str = "/v1/calls";
/// The required value of the `Upgrade` header.
const PROTOCOL: &[u8] = b"oarlock-calls";
/// Maximum number of headers. Clients send fewer with this request.
const HEADERS_MAX: usize = 16;

/// A parsed `GET /v1/calls` request, with which a client upgrades its HTTP connection to a
/// multiplexed one that carries many concurrent requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Upgrade {
    /// The length of the request in bytes.
    pub(crate) length: usize,
    /// The default for later requests that have no `Authorization` header.
    pub(crate) authorization: Option<String>,
    pub(crate) cluster_id: Option<String>,
}

impl Upgrade {
    /// Parses the first request in the buffer, if it is a complete and valid upgrade. Any other
    /// request is left to hyper.
    pub(crate) fn read(buffer: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = Request::new(&mut headers);
        let Ok(Status::Complete(length)) = request.parse(buffer) else { return None };
        if request.method != Some("GET") || request.path != Some(PATH) {
            return None;
        }

        // A repeated header is ambiguous, so it is not accepted.
        let [protocol] = header_values(&request, "upgrade")[..] else { return None };
        if !protocol.eq_ignore_ascii_case(PROTOCOL) {
            return None;
        }

        // A body would be mistaken for the first multiplexed request.
        let has_body = !header_values(&request, "content-length").is_empty()
            || !header_values(&request, "transfer-encoding").is_empty();
        if has_body {
            return None;
        }

        let optional_value = |name| match header_values(&request, name)[..] {
            [] => Some(None),
            [value] => Some(Some(std::str::from_utf8(value).ok()?.to_owned())),
            _ => None,
        };
        let authorization = optional_value("authorization")?;
        let cluster_id = optional_value("oarlock-cluster")?;
        Some(Self { length, authorization, cluster_id })
    }
}

fn header_values<'a>(request: &Request<'_, 'a>, name: &str) -> Vec<&'a [u8]> {
    let headers = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
    headers.map(|header| header.value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "GET /v1/calls HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: oarlock-calls\r\n";

    #[test]
    fn upgrade_requires_exact_method_path_and_protocol() {
        let read = |text: &str| Upgrade::read(text.as_bytes());
        let plain = format!("{HEAD}\r\n");
        let expected = Upgrade { length: plain.len(), authorization: None, cluster_id: None };
        assert_eq!(read(&format!("{plain}DELETE")), Some(expected));
        let with_token = read(&format!("{HEAD}authorization: Bearer word\r\n\r\n"));
        assert_eq!(
            with_token.and_then(|upgrade| upgrade.authorization).as_deref(),
            Some("Bearer word")
        );
        for other in [
            HEAD.to_owned(),
            plain.replace("oarlock-calls", "websocket"),
            plain.replace("/v1/calls", "/v1/locks"),
            plain.replace("GET", "POST"),
            format!("{HEAD}Content-Length: 2\r\n\r\n{{}}"),
            format!("{HEAD}authorization: a\r\nauthorization: b\r\n\r\n"),
        ] {
            assert_eq!(read(&other), None, "{other}");
        }
    }
}
