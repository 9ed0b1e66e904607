//! Chooses the content coding of a state from a request's `Accept-Encoding` (RFC 9110, 12.5.3).

use axum::http::HeaderMap;
use axum::http::header::ACCEPT_ENCODING;

/// The form in which a state is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentCoding {
    Identity,
    /// HTTP's name for the zlib format, in which states are stored.
    Deflate,
    /// The only coding that Terraform accepts.
    Gzip,
}

impl ContentCoding {
    /// Returns the coding with the highest weight. Of equal ones, gzip is preferred, and then deflate.
    /// A client that accepts none gets the plain state.
    pub(super) fn preferred_by(headers: &HeaderMap) -> Self {
        let lists = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
        let weights: Vec<_> = lists.flat_map(|list| list.split(',')).map(parse_element).collect();
        let weight_of = |name: &str| {
            let element = weights.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
            element.map(|(_, weight)| *weight)
        };

        let mut best = (Self::Identity, 0.0);
        for (coding, weight) in [
            (Self::Gzip, weight_of("gzip").or(weight_of("x-gzip"))),
            (Self::Deflate, weight_of("deflate")),
            (Self::Identity, weight_of("identity")),
        ] {
            if let Some(weight) = weight.or(weight_of("*"))
                && weight > best.1
            {
                best = (coding, weight);
            }
        }
        best.0
    }
}

/// Splits an element such as `gzip;q=0.5` into its name and weight. An invalid weight counts as 0,
/// because the plain state is always a safe response.
fn parse_element(element: &str) -> (&str, f32) {
    let Some((name, parameter)) = element.split_once(';') else { return (element.trim(), 1.0) };
    let weight = parameter.trim().strip_prefix(['q', 'Q']).and_then(|rest| rest.strip_prefix('='));
    let weight = weight.and_then(|text| text.parse().ok());
    (name.trim(), weight.filter(|weight| (0.0..=1.0).contains(weight)).unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::ContentCoding::{Deflate, Gzip, Identity};
    use super::*;

    #[test]
    fn content_coding_follows_the_weights() {
        for (lines, expected) in [
            (&[][..], Identity),
            (&[""], Identity),
            (&["gzip"], Gzip),
            (&["deflate, GZIP , br"], Gzip),
            (&["br", "x-gzip ; Q=0.001"], Gzip),
            (&["*"], Gzip),
            (&["gzip;q=0"], Identity),
            (&["gzip;q=0.000, *"], Deflate),
            (&["gzip;q=0.5, deflate;q=0.6"], Deflate),
            (&["gzip;q=0.5, identity"], Identity),
            (&["*;q=0"], Identity),
            (&["identity;q=0, gzip;q=0.1"], Gzip),
            (&["gzipped, notgzip, br"], Identity),
            (&["gzip;q=NaN, deflate;q=2, x-gzip;level"], Identity),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(ACCEPT_ENCODING, line.parse().expect("the header is valid"));
            }
            assert_eq!(ContentCoding::preferred_by(&headers), expected, "{lines:?}");
        }
    }
}
