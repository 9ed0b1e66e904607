//! The HTTPS client for other services. It never follows a redirect.
//!
//! With [`sender`], a node fetches the keys of JWT issuers, and `oarlock notify` posts to webhooks.
//! With [`pooled_sender`], the commands that run in a pod reach the Kubernetes API.

use std::error::Error;
use std::io;
use std::iter::successors;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::header::{ACCEPT, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use oarlock_crypto::provider;
use oarlock_service::workload::discovery::DocumentRequest;
use rustls::{ClientConfig, RootCertStore};

/// The `User-Agent` header of all requests.
pub const AGENT: &str = concat!("oarlock/", env!("CARGO_PKG_VERSION"));

/// Sends one request.
pub type Sender = Box<dyn Fn(Request<Full<Bytes>>) -> ResponseFuture + Send + Sync>;

/// Builds a client for the server of this URL. It trusts `authorities`, which are certificates in
/// DER format, or without any, the system's CAs. It uses the proxy in `HTTPS_PROXY`.
///
/// Each request gets a new connection. An idle connection may be dead, and it would then be unknown
/// whether the request arrived.
pub fn sender(url: &Uri, authorities: Vec<Vec<u8>>) -> io::Result<Sender> {
    if url.scheme_str() == Some("http") {
        return Ok(through(tcp(), 0));
    }
    let builder = HttpsConnectorBuilder::new();
    let trusting = if authorities.is_empty() {
        builder.with_provider_and_native_roots(provider())?
    } else {
        builder.with_tls_config(config_trusting(authorities)?)
    };
    let tls = trusting.https_only().enable_http1();
    let Some(proxy) = Matcher::from_env().intercept(url) else {
        return Ok(through(tls.wrap_connector(tcp()), 0));
    };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp());
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    Ok(through(tls.wrap_connector(tunnel), 0))
}

/// Builds a client that reuses its connections, for requests that are safe to retry. It trusts only
/// `authorities`, which are certificates in DER format, and uses no proxy. The caller bounds the
/// number of connections, by bounding its concurrent requests.
pub fn pooled_sender(authorities: Vec<Vec<u8>>) -> io::Result<Sender> {
    let trusting = HttpsConnectorBuilder::new().with_tls_config(config_trusting(authorities)?);
    Ok(through(trusting.https_or_http().enable_http1().wrap_connector(tcp()), usize::MAX))
}

fn tcp() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector
}

fn config_trusting(authorities: Vec<Vec<u8>>) -> io::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for der in authorities {
        roots.add(der.into()).map_err(io::Error::other)?;
    }
    let builder = ClientConfig::builder_with_provider(provider());
    let versions = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(versions.with_root_certificates(roots).with_no_client_auth())
}

fn through<C: Connect + Clone + Send + Sync + 'static>(connector: C, idle_max: usize) -> Sender {
    let client =
        Client::builder(TokioExecutor::new()).pool_max_idle_per_host(idle_max).build(connector);
    Box::new(move |request| client.request(request))
}

/// Returns an error, followed by the errors that caused it.
pub fn chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| {
        // TLS errors are wrapped in `io::Error`, whose `source` skips the wrapped error.
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

/// Describes a connection error as a phrase that can follow the name of the server. It reveals no
/// host names or addresses, because the URL of a webhook is a secret.
pub fn cause(error: &(dyn Error + 'static)) -> &'static str {
    for error in chain(error) {
        match error.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(_)) => return UNTRUSTED,
            Some(_) => return "failed the TLS handshake",
            None => {}
        }
        match error.downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => return "refused the connection",
            Some(io::ErrorKind::ConnectionReset) => return "closed the connection",
            _ => {}
        }
    }
    "is unreachable, or sent no valid HTTP response"
}

const UNTRUSTED: &str = "presented a certificate that this system does not trust for its host \
                         name; set `SSL_CERT_FILE` to use other CAs";

/// Downloads a document of a JWT issuer. The caller limits the time.
pub(crate) async fn get_document(document: DocumentRequest) -> Result<Vec<u8>, String> {
    let DocumentRequest { url, authorities, bytes_max } = document;
    let request = Request::get(url)
        .header(ACCEPT, "application/json, application/jwk-set+json")
        .header(USER_AGENT, AGENT)
        .body(Full::default())
        .map_err(|_| "is not a valid URL")?;
    let uri = request.uri().clone();
    // Loading the system's CAs reads hundreds of files.
    let built = tokio::task::spawn_blocking(move || sender(&uri, authorities)).await;
    let send = built
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| format!("cannot be fetched, because no CA is usable: {error}"))?;
    let response = send(request).await.map_err(|error| match cause(&error) {
        UNTRUSTED => {
            "presented a certificate that is expired, for another host name or from an unknown CA; \
             for a private CA, add the issuer with `--issuer-ca FILE`"
        }
        other => other,
    })?;
    let advice = match response.status().as_u16() {
        300..=399 => "; redirects are not followed",
        401 | 403 => "; allow anonymous access to it, or supply the keys with `--keys FILE`",
        _ => "",
    };
    if response.status() != StatusCode::OK {
        return Err(format!("returned HTTP {}{advice}", response.status().as_u16()));
    }
    match Limited::new(response.into_body(), bytes_max).collect().await {
        Ok(body) => Ok(body.to_bytes().into()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(format!("is larger than {} KiB", bytes_max / 1024))
        }
        Err(error) => Err(cause(error.as_ref()).to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_certificate_error_is_detected() {
        let error = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let error = io::Error::other(io::Error::new(io::ErrorKind::InvalidData, error));
        assert!(cause(&error).contains("certificate"));
        assert_eq!(
            cause(&io::Error::from(io::ErrorKind::ConnectionRefused)),
            "refused the connection"
        );
    }
}
