//! Certificates for a TLS listener and for a client that trusts it.

use std::sync::Arc;

use oarlock_tls::cert_store::{CertStore, ClientAuth, TlsPaths};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// A temporary CA and a certificate for `localhost`, used by both the server and the client.
pub(super) struct TlsFixture {
    material: Arc<CertStore>,
    _files: TempDir,
}

impl TlsFixture {
    pub(super) fn new() -> Self {
        let files = tempfile::tempdir().expect("a directory");
        let path = |name: &str| files.path().join(name).display().to_string();
        let key = KeyPair::generate().expect("a key");
        let mut authority = CertificateParams::new(Vec::new()).expect("parameters");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = authority.self_signed(&key).expect("a root");
        let issuer = Issuer::new(authority, key);
        let key = KeyPair::generate().expect("a key");
        let leaf = CertificateParams::new(vec!["localhost".to_owned()]).expect("parameters");
        let leaf = leaf.signed_by(&key, &issuer).expect("a certificate");
        for (name, text) in [("ca", root.pem()), ("crt", leaf.pem()), ("key", key.serialize_pem())]
        {
            std::fs::write(path(name), text).expect("a file");
        }
        let read = TlsPaths::of(&path("crt"), &path("key"), &path("ca"), "").expect("a path");
        let material =
            CertStore::read(read, ClientAuth::Optional, &[b"http/1.1"]).expect("certificates");
        Self { material, _files: files }
    }

    pub(super) fn material(&self) -> Arc<CertStore> {
        Arc::clone(&self.material)
    }

    pub(super) async fn connect(&self, stream: TcpStream) -> TlsStream<TcpStream> {
        let connector = TlsConnector::from(self.material.client().expect("a client"));
        let name = ServerName::try_from("localhost").expect("a name");
        connector.connect(name, stream).await.expect("a handshake")
    }
}
