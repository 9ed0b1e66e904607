//! Client TLS configuration. Node certificates are verified against a CA that the user supplies.

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use oarlock_text::{pem, text};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{AlertDescription, ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::BadIdentity;
use crate::pinned_cert::PinnedVerifier;

/// A certificate of a client and its key, in PEM.
#[derive(Clone, Copy)]
pub struct Certified<'a> {
    /// The certificate, followed by any intermediate certificates.
    pub certificate: &'a [u8],
    /// The private key of the certificate.
    pub key: &'a [u8],
}

fn bad(what: &str) -> impl FnOnce(&dyn Display) -> BadIdentity {
    move |why| BadIdentity(format!("{what}: {why}"))
}

/// Normalizes PEM by removing what editors and other tools add.
fn clean(bytes: &[u8], what: &str) -> Result<Vec<u8>, BadIdentity> {
    pem::clean(bytes).map_err(|error| bad(what)(&error))
}

fn certificates(bytes: &[u8], what: &str) -> Result<Vec<CertificateDer<'static>>, BadIdentity> {
    let text = clean(bytes, what)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match all {
        Ok(all) if all.is_empty() => Err(bad(what)(&"it holds no certificate in PEM")),
        Ok(all) => Ok(all),
        Err(_) => Err(bad(what)(&"a certificate in it is damaged")),
    }
}

/// Parses a PEM private key. Errors never include the input.
fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, BadIdentity> {
    let text = clean(bytes, "the key")?;
    let key = PrivateKeyDer::from_pem_slice(&text);
    key.map_err(|_| bad("the key")(&pem::why_no_key(&text)))
}

/// Builds a TLS 1.3 configuration that trusts only the first certificate in this PEM input.
pub(crate) fn pinned(certificate: &[u8]) -> Result<Arc<ClientConfig>, BadIdentity> {
    let what = "the certificate of the node";
    let certificate = certificates(certificate, what)?.swap_remove(0);
    let provider = Arc::new(default_provider());
    let pinned = Arc::new(PinnedVerifier { certificate, provider: Arc::clone(&provider) });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| bad("TLS")(&error))?
        .dangerous()
        .with_custom_certificate_verifier(pinned)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Builds a TLS 1.3 configuration that verifies nodes against this CA and their endpoint's host.
pub(crate) fn config(
    authority: &[u8],
    certified: Option<Certified<'_>>,
) -> Result<Arc<ClientConfig>, BadIdentity> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(authority, "the authority")? {
        roots.add(certificate).map_err(|error| bad("the authority")(&error))?;
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| bad("TLS")(&error))?
        .with_root_certificates(roots);
    let mut config = match certified {
        None => builder.with_no_client_auth(),
        Some(Certified { certificate, key }) => {
            let chain = certificates(certificate, "the certificate")?;
            let config = builder.with_client_auth_cert(chain, private_key(key)?);
            config.map_err(|error| bad("the certificate and its key")(&error))?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// The handshake with the node at that `host:port`.
pub(crate) async fn tls_handshake(
    config: &Arc<ClientConfig>,
    address: &str,
    stream: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(text::host(address).to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::clone(config)).connect(name, stream).await
}

/// Returns advice if a request failed because the node rejected the client certificate. With TLS
/// 1.3 the client receives that alert when it reads the first response, not during the handshake.
pub(crate) fn refused_certificate(error: &hyper::Error) -> Option<&'static str> {
    let error = error.source()?.downcast_ref::<io::Error>()?;
    let Some(rustls::Error::AlertReceived(alert)) = error.get_ref()?.downcast_ref() else {
        return None;
    };
    Some(match alert {
        AlertDescription::CertificateExpired => {
            "the client certificate is not valid now: renew it, or set the clock of this machine"
        }
        AlertDescription::CertificateRevoked => {
            "the client certificate was revoked: use another one"
        }
        AlertDescription::CertificateRequired => {
            "the node asks for a client certificate: give one, with its key"
        }
        AlertDescription::UnknownCA => {
            "the client certificate is of an authority that the node does not trust"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the node refuses the client certificate; its log says why"
        }
        _ => return None,
    })
}
