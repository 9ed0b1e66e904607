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
        let files = tempfile::tempdir().expect("a temp directory is created");
        let path = |name: &str| files.path().join(name).display().to_string();
        let key = KeyPair::generate().expect("a key is generated");
        let mut authority = CertificateParams::new(Vec::new()).expect("the names are valid");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = authority.self_signed(&key).expect("the certificate is signed");
        let issuer = Issuer::new(authority, key);
        let key = KeyPair::generate().expect("a key is generated");
        let leaf = CertificateParams::new(vec!["localhost".to_owned()]).expect("valid names");
        let leaf = leaf.signed_by(&key, &issuer).expect("the certificate is signed");
        for (name, text) in [("ca", root.pem()), ("crt", leaf.pem()), ("key", key.serialize_pem())]
        {
            std::fs::write(path(name), text).expect("the file is written");
        }
        let read =
            TlsPaths::of(&path("crt"), &path("key"), &path("ca"), "").expect("the paths are valid");
        let material = CertStore::read(read, ClientAuth::Optional, &[b"http/1.1"])
            .expect("the certificates load");
        Self { material, _files: files }
    }

    pub(super) fn material(&self) -> Arc<CertStore> {
        Arc::clone(&self.material)
    }

    /// Returns the first message of a client.
    pub(super) fn client_hello(&self) -> Vec<u8> {
        let config = self.material.client().expect("the client config is valid");
        let name = ServerName::try_from("localhost").expect("the server name is valid");
        let mut connection = rustls::ClientConnection::new(config, name).expect("a connection");
        let mut hello = Vec::new();
        connection.write_tls(&mut hello).expect("a vector takes any write");
        hello
    }

    pub(super) async fn connect(&self, stream: TcpStream) -> TlsStream<TcpStream> {
        let connector =
            TlsConnector::from(self.material.client().expect("the client config is valid"));
        let name = ServerName::try_from("localhost").expect("the server name is valid");
        connector.connect(name, stream).await.expect("the handshake succeeds")
    }
}
