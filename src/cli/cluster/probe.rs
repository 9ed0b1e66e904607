//! Unauthenticated probes of a node's readiness and TLS support.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use oarlock_client::dial;
use oarlock_crypto::provider;
use oarlock_node::http_client::root_cause;
use oarlock_text::text;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Maximum number of bytes to read from a response body. Enough for an error detail.
const BODY_BYTES_MAX: usize = 4096;

/// The reason why a probe got no HTTP response.
#[derive(Debug)]
pub(crate) enum NoResponse {
    /// Connecting or the TLS handshake failed, or the connection broke.
    ConnectionFailed(String),
    /// The listener closed the connection, or sent something other than HTTP.
    NotHttp(String),
}

impl NoResponse {
    fn new(error: &(dyn StdError + 'static)) -> Self {
        let cause = root_cause(error);
        if cause.is::<hyper::Error>() {
            return Self::NotHttp(cause.to_string());
        }
        Self::ConnectionFailed(cause.to_string())
    }
}

/// Converts a listen address into one that can be connected to from the same host.
pub(crate) fn local_address(address: &str) -> String {
    match address.rsplit_once(':') {
        // `[::]` also accepts IPv4, and the host may have IPv6 disabled.
        Some(("0.0.0.0" | "[::]", port)) => format!("127.0.0.1:{port}"),
        Some(_) | None => address.to_owned(),
    }
}

/// Returns true if the node at this address reports within `time_limit` that it is ready.
pub(crate) async fn is_ready(address: &str, over_tls: bool, time_limit: Duration) -> bool {
    let response = timeout(time_limit, get(address, "/readyz", over_tls)).await;
    matches!(response, Ok(Ok(response)) if response.status() == StatusCode::OK)
}

/// Sends an unauthenticated `GET`, and returns the response with the start of its body. It uses no
/// proxy, and accepts any certificate, because it sends no secret and only probes the node. The
/// caller limits the time.
pub(crate) async fn get(
    address: &str,
    path: &str,
    over_tls: bool,
) -> Result<Response<String>, NoResponse> {
    let request = Request::get(path)
        .header(HOST, address)
        .header(CONNECTION, "close")
        .body(Empty::new())
        .map_err(|error| NoResponse::new(&error))?;

    // This uses the addresses that the client has resolved, so a slow name server costs no time.
    let stream = dial(address).await.map_err(|error| NoResponse::new(&error))?;
    let response = if over_tls {
        let trusted_authority = None;
        let secured = handshake(stream, address, trusted_authority).await;
        send(secured.map_err(|error| NoResponse::new(&error))?, request).await
    } else {
        send(stream, request).await
    };
    let mut response = response.map_err(|error| NoResponse::new(&error))?;

    // Another service may listen at the address. Its long response is cut, and is not an error.
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX
        && let Some(frame) = response.body_mut().frame().await
    {
        let frame = frame.map_err(|error| NoResponse::new(&error))?;
        body.extend(frame.into_data().unwrap_or_default());
    }
    body.truncate(BODY_BYTES_MAX);
    Ok(response.map(|_| String::from_utf8_lossy(&body).into_owned()))
}

/// Sends one request on a new connection, and reads the response head.
async fn send(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends with the response, or when this future is dropped.
    tokio::spawn(connection);
    sender.send_request(request).await
}

/// Performs a TLS handshake without a client certificate. The server certificate is verified only
/// if `authority` is given.
pub(crate) async fn handshake(
    stream: TcpStream,
    address: &str,
    authority: Option<Arc<RootCertStore>>,
) -> io::Result<TlsStream<TcpStream>> {
    let config = tls_config(authority)?;
    let name = ServerName::try_from(text::host(address).to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

fn tls_config(authority: Option<Arc<RootCertStore>>) -> io::Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    let builder = match authority {
        Some(roots) => builder.with_root_certificates(roots),
        None => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert(provider()))),
    };
    Ok(builder.with_no_client_auth())
}

/// A verifier that accepts any server certificate. This is safe because probes send no secrets.
#[derive(Debug)]
struct AcceptAnyCert(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCert {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("nodes speak TLS 1.3".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_is_probed_on_loopback() {
        assert_eq!(local_address("0.0.0.0:7400"), "127.0.0.1:7400");
        assert_eq!(local_address("[::]:7400"), "127.0.0.1:7400");
        assert_eq!(local_address("10.0.0.1:7400"), "10.0.0.1:7400");
        assert_eq!(local_address("node1:7400"), "node1:7400");
    }
}
