//! Requests that show nothing of the caller: whether a node is ready, and whether it speaks TLS.

use std::io;
use std::sync::Arc;

use oarlock_text::text;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The status line and the detail of a refusal are within these.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Where a listener is reached from its own machine.
pub(crate) fn from_here(address: &str) -> String {
    match address.rsplit_once(':') {
        // The second one takes both, and a machine may be without IPv6.
        Some(("0.0.0.0" | "[::]", port)) => format!("127.0.0.1:{port}"),
        Some(_) | None => address.to_owned(),
    }
}

/// The answer of a node to the question whether it is ready.
pub(crate) async fn ask(address: &str, over_tls: bool) -> io::Result<String> {
    let stream = TcpStream::connect(address).await?;
    if over_tls {
        get(shake(stream, address, None).await?, address, "/readyz").await
    } else {
        get(stream, address, "/readyz").await
    }
}

/// A TLS handshake that shows nothing of the caller. With an authority, the certificate of the node has to be good.
pub(crate) async fn shake(
    stream: TcpStream,
    address: &str,
    authority: Option<Arc<RootCertStore>>,
) -> io::Result<TlsStream<TcpStream>> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    let config = match authority {
        Some(roots) => builder.with_root_certificates(roots).with_no_client_auth(),
        None => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyNode(ring::default_provider())))
            .with_no_client_auth(),
    };
    let name = ServerName::try_from(text::host(address).to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// The beginning of the answer to a request that shows nothing of the caller.
pub(crate) async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
) -> io::Result<String> {
    let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Accepts the certificate of any node. The checks send no secret, so it does not matter who answers.
#[derive(Debug)]
struct AnyNode(CryptoProvider);

impl ServerCertVerifier for AnyNode {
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
    fn a_listener_on_all_addresses_is_asked_on_loopback() {
        assert_eq!(from_here("0.0.0.0:7400"), "127.0.0.1:7400");
        assert_eq!(from_here("[::]:7400"), "127.0.0.1:7400");
        assert_eq!(from_here("10.0.0.1:7400"), "10.0.0.1:7400");
        assert_eq!(from_here("node1:7400"), "node1:7400");
    }
}
