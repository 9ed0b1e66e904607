//! Loads a listener's certificate, key, CA and CRLs into rustls configurations, and reloads them
//! when the files change.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use futures_util::future::BoxFuture;
use oarlock_crypto::provider;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};
use tokio::sync::watch;

use crate::crl::{self, CertInvalid};
use crate::expiry::{self, SeenClients};
use crate::pem::{TlsFileError, certificates, private_key};
use crate::rejection_log::{NameRecordingVerifier, RejectionLog};
use crate::validity::Validity;

/// Whether a listener with a client CA requires a client certificate (mutual TLS).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// A client may connect without a certificate. If it presents one, the CA must have signed it.
    Optional,
    /// Every client must present a certificate that the CA has signed.
    Required,
}

/// Paths of the PEM files that configure TLS for one listener.
#[derive(Debug, Clone)]
pub struct TlsPaths {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CA bundle against which remote certificates are verified.
    pub authority: Option<PathBuf>,
    /// The certificate revocation lists (CRLs) of these CAs.
    pub revoked: Option<PathBuf>,
}

impl TlsPaths {
    /// Builds the paths from settings, where an empty string means "not set". Returns `None` if
    /// there is no certificate, which disables TLS.
    pub fn of(certificate: &str, key: &str, authority: &str, revoked: &str) -> Option<Self> {
        Some(Self {
            certificate: path_if_set(certificate)?,
            key: key.into(),
            authority: path_if_set(authority),
            revoked: path_if_set(revoked),
        })
    }
}

fn path_if_set(setting: &str) -> Option<PathBuf> {
    if setting.is_empty() { None } else { Some(setting.into()) }
}

/// Reports which TLS files had changed when a [`CertStore`] was refreshed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReloadChanges {
    /// The certificate, its key or the CA bundle changed.
    pub certificates: bool,
    /// The CRL file changed.
    pub list: bool,
}

/// Raw contents of the certificate, key, CA and CRL files. Comparing bytes detects every change.
type Contents = [Vec<u8>; 4];

/// The rustls configurations and certificate details from one successful load of the files.
struct LoadedConfig {
    contents: Contents,
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// Verifies client certificates. `None` without a CA.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    chain: Vec<CertificateDer<'static>>,
    validity: Validity,
    authority_validity: Option<Validity>,
    list_validity: Option<Validity>,
}

/// The reloadable TLS certificates and rustls configurations of one listener.
///
/// The internal lock is a standard `RwLock`, which is never held across an await.
pub struct CertStore {
    files: TlsPaths,
    client_auth: ClientAuth,
    protocols: &'static [&'static [u8]],
    current: RwLock<LoadedConfig>,
    /// Notifies connections of a change.
    changed: watch::Sender<()>,
    /// Rate-limits log lines about rejected client certificates.
    pub rejections: RejectionLog,
    /// Tracks the expiry of accepted client certificates.
    pub clients: SeenClients,
}

impl fmt::Debug for CertStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Material").field("files", &self.files).finish_non_exhaustive()
    }
}

impl CertStore {
    /// Loads and validates the files. `protocols` lists the ALPN protocols in order of preference.
    pub fn read(
        files: TlsPaths,
        client_auth: ClientAuth,
        protocols: &'static [&'static [u8]],
    ) -> Result<Arc<Self>, TlsFileError> {
        let current = RwLock::new(load(&files, read_contents(&files)?, client_auth, protocols)?);
        let rejections = RejectionLog::default();
        Ok(Arc::new(Self {
            files,
            client_auth,
            protocols,
            current,
            changed: watch::Sender::new(()),
            rejections,
            clients: SeenClients::default(),
        }))
    }

    fn current(&self) -> RwLockReadGuard<'_, LoadedConfig> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configuration for the next incoming connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().server)
    }

    /// The configuration for the next outgoing connection. Returns `None` without a CA to verify
    /// the server against.
    pub fn client(&self) -> Option<Arc<ClientConfig>> {
        self.current().client.clone()
    }

    /// Reloads the files and reports which of them changed. On error, the previous configuration
    /// stays in use. Blocks while it reads a few small files.
    pub fn refresh(&self) -> Result<ReloadChanges, TlsFileError> {
        let contents = read_contents(&self.files)?;
        let [certificates @ .., crls] = &contents;
        let [previous_certificates @ .., previous_crls] = &self.current().contents.clone();
        let changes = ReloadChanges {
            certificates: certificates != previous_certificates,
            list: crls != previous_crls,
        };
        if changes == ReloadChanges::default() {
            return Ok(changes);
        }

        let loaded = load(&self.files, contents, self.client_auth, self.protocols)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = loaded;

        // Open connections check their certificates again. A revoked one needs no expiry warning.
        self.changed.send_replace(());
        self.clients.evict(|chain| self.has_revoked(chain));
        Ok(changes)
    }

    /// Subscribes a connection to reloads. Call it before the handshake, so that a revocation
    /// during the handshake is not missed.
    pub fn changes(self: &Arc<Self>) -> Changes {
        Changes { store: Arc::clone(self), reloads: self.changed.subscribe() }
    }

    /// Whether the current CRLs revoke the leaf certificate of a previously accepted chain.
    pub fn has_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        if self.files.revoked.is_none() {
            return false;
        }
        // A listener without a CA, or a client without a certificate, has nothing to revoke.
        let Some(verifier) = self.current().verifier.clone() else { return false };
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let result = verifier.verify_client_cert(leaf, intermediates, UnixTime::now());
        matches!(result, Err(Error::InvalidCertificate(CertificateError::Revoked)))
    }

    /// The period in which the listener's own certificate is valid.
    pub fn validity(&self) -> Validity {
        self.current().validity
    }

    /// The validity of the CA that expires first, if there is one.
    pub fn authority_validity(&self) -> Option<Validity> {
        self.current().authority_validity
    }

    /// The validity of the CRL whose next update is due first, if there is one.
    pub fn list_validity(&self) -> Option<Validity> {
        self.current().list_validity
    }

    /// The listener's own certificate, followed by those of intermediate CAs.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current().chain.clone()
    }

    /// The path of the certificate, for logs.
    pub fn path(&self) -> &Path {
        &self.files.certificate
    }
}

/// A connection's subscription to reloads of a [`CertStore`]. It lets the connection detect that
/// the remote certificate was revoked after the handshake.
pub struct Changes {
    store: Arc<CertStore>,
    reloads: watch::Receiver<()>,
}

impl Changes {
    /// Turns this subscription to reloads of the TLS files into a future that completes when the
    /// validity of the leaf certificate of `chain` is over: when it expires, or when a reloaded CRL
    /// revokes it.
    ///
    /// Returns `None` if the validity period cannot be parsed, in which case the connection must be
    /// rejected.
    pub fn over(
        mut self,
        chain: Vec<CertificateDer<'static>>,
    ) -> Option<BoxFuture<'static, CertInvalid>> {
        let validity = Validity::of_chain(&chain)?;
        let revoked = async move {
            while self.reloads.changed().await.is_ok() {
                if self.store.has_revoked(&chain) {
                    return;
                }
            }
            // Without further reloads, the certificate can only expire.
            std::future::pending::<()>().await;
        };
        Some(Box::pin(async move {
            tokio::select! {
                biased;
                () = validity.expired() => CertInvalid::Expired,
                () = revoked => CertInvalid::Revoked,
            }
        }))
    }
}

/// Reads a TLS file. The most common mistake is a file that root copied and the service user cannot
/// read, so that error includes the fix.
fn read(path: &Path) -> Result<Vec<u8>, TlsFileError> {
    std::fs::read(path).map_err(|error| {
        let path = path.display();
        let advice = if error.kind() == ErrorKind::PermissionDenied {
            "; make it readable by the service's group: chgrp oarlock FILE && chmod 640 FILE"
        } else {
            ""
        };
        TlsFileError(format!("cannot read {path}: {error}{advice}"))
    })
}

fn read_contents(files: &TlsPaths) -> Result<Contents, TlsFileError> {
    let authority = read_if_set(files.authority.as_deref())?;
    let revoked = read_if_set(files.revoked.as_deref())?;
    Ok([read(&files.certificate)?, read(&files.key)?, authority, revoked])
}

/// Reads an optional TLS file. Its contents are empty if it is not configured.
fn read_if_set(path: Option<&Path>) -> Result<Vec<u8>, TlsFileError> {
    match path {
        Some(path) => read(path),
        None => Ok(Vec::new()),
    }
}

/// Parses a PEM CA bundle into a root store. `path` is used only in errors.
pub fn authority(path: &Path, text: &[u8]) -> Result<Arc<RootCertStore>, TlsFileError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path, text)? {
        roots.add(certificate).map_err(|error| TlsFileError::of(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// The reason why [`verify_chain`] could not verify a TLS certificate against the configured CA.
#[derive(Debug)]
pub enum ChainError {
    /// The CA file contains no usable CA.
    Authority(TlsFileError),
    /// The certificate is not valid under this CA.
    Certificate(Error),
}

/// Verifies a client or peer certificate at time `at`, as a node that trusts only the given CA
/// would. `path` and `text` are those of the CA file. `chain` is the leaf certificate followed by
/// any intermediates.
pub fn verify_chain(
    path: &Path,
    text: &[u8],
    chain: &[CertificateDer<'_>],
    at: UnixTime,
) -> Result<(), ChainError> {
    let roots = authority(path, text).map_err(ChainError::Authority)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| ChainError::Authority(TlsFileError::of(path, error)))?;
    let Some((leaf, intermediates)) = chain.split_first() else {
        return Err(ChainError::Certificate(Error::NoCertificatesPresented));
    };
    verifier.verify_client_cert(leaf, intermediates, at).map(drop).map_err(ChainError::Certificate)
}

/// Parses and validates the contents of the files, and builds the rustls configurations.
fn load(
    files: &TlsPaths,
    contents: Contents,
    client_auth: ClientAuth,
    protocols: &[&[u8]],
) -> Result<LoadedConfig, TlsFileError> {
    let [certificate_pem, key_pem, ca_pem, crl_pem] = &contents;
    let chain = certificates(&files.certificate, certificate_pem)?;
    let validity = Validity::of_chain(&chain).ok_or_else(|| {
        TlsFileError::of(&files.certificate, "cannot read the certificate's validity period")
    })?;
    let key = private_key(&files.key, key_pem)?;

    let (ca_certificates, roots) = match &files.authority {
        Some(path) => (certificates(path, ca_pem)?, Some(authority(path, ca_pem)?)),
        None => (Vec::new(), None),
    };
    let crls = match &files.revoked {
        Some(path) => crl::lists(path, crl_pem)?,
        None => Vec::new(),
    };
    // The expiry times of the CA and of the revocation lists (CRLs) are exported as metrics.
    let authority_validity = expiry::of_authority(&chain, &ca_certificates);
    let list_validity = expiry::of_lists(&crls);

    // Only the peer listener requires certificates, and only there is the issuer of the remote
    // certificates the same as that of its own.
    let verifier = verifier(files, roots.as_ref(), &crls, client_auth)?;
    if let Some(verifier) = &verifier
        && client_auth == ClientAuth::Required
    {
        check_crl_covers_issuer(files, verifier.as_ref(), &chain)?;
    }

    let certified_key =
        CertifiedKey::from_der(chain.clone(), key, &provider()).map_err(|error| {
            TlsFileError(format!(
                "cannot use {} with its key: {error}",
                files.certificate.display()
            ))
        })?;
    let own_certificate = Arc::new(SingleCertAndKey::from(certified_key));
    let server = server_config(verifier.clone(), Arc::clone(&own_certificate), protocols)?;
    // Without a CA, an outgoing connection could not verify its server.
    let client = match roots {
        Some(roots) => Some(client_config(files, roots, crls, own_certificate, protocols)?),
        None => None,
    };

    Ok(LoadedConfig {
        contents,
        server,
        client,
        verifier,
        chain,
        validity,
        authority_validity,
        list_validity,
    })
}

/// Builds the configuration for incoming connections.
fn server_config(
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    own_certificate: Arc<SingleCertAndKey>,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsFileError> {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsFileError(error.to_string()))?;
    let builder = match verifier {
        Some(verifier) => {
            builder.with_client_cert_verifier(Arc::new(NameRecordingVerifier(verifier)))
        }
        None => builder.with_no_client_auth(),
    };

    let mut config = builder.with_cert_resolver(own_certificate);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    // Disable session resumption. A reconnecting client must present its certificate again, because
    // it may have expired in the meantime.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the configuration for outgoing connections, which present the listener's certificate.
fn client_config(
    files: &TlsPaths,
    roots: Arc<RootCertStore>,
    crls: Vec<CertificateRevocationListDer<'static>>,
    own_certificate: Arc<SingleCertAndKey>,
    protocols: &[&[u8]],
) -> Result<Arc<ClientConfig>, TlsFileError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsFileError(error.to_string()))?;
    // As for incoming connections, the revocation lists (CRLs) apply only to the leaf certificate,
    // so the CAs above its issuer need none.
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
        .with_crls(crls)
        .only_check_end_entity_revocation()
        .build()
        .map_err(|error| crl_error(files, error))?;

    let mut config =
        builder.with_webpki_verifier(verifier).with_client_cert_resolver(own_certificate);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    // A resumed session would skip the check of a certificate that may have expired meanwhile.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds the verifier for client certificates. Returns `None` without a CA.
fn verifier(
    files: &TlsPaths,
    roots: Option<&Arc<RootCertStore>>,
    crls: &[CertificateRevocationListDer<'static>],
    client_auth: ClientAuth,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsFileError> {
    let Some(roots) = roots else { return Ok(None) };
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
        .with_crls(crls.iter().cloned())
        .only_check_end_entity_revocation();
    if client_auth == ClientAuth::Optional {
        builder = builder.allow_unauthenticated();
    }
    builder.build().map(Some).map_err(|error| crl_error(files, error))
}

/// Creates the error for a CA and CRL that do not work together, attributed to the CRL file if
/// there is one.
fn crl_error(files: &TlsPaths, error: impl fmt::Display) -> TlsFileError {
    let path = files.revoked.as_ref().or(files.authority.as_ref()).unwrap_or(&files.certificate);
    TlsFileError::of(path, error)
}

/// Rejects CRLs that do not cover the issuer of this node's own certificate. Peer certificates have
/// the same issuer, so the node would reject every peer.
fn check_crl_covers_issuer(
    files: &TlsPaths,
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<(), TlsFileError> {
    // Verify the node's own certificate as if a peer had presented it. Without one, there is no
    // issuer to check.
    let Some((leaf, intermediates)) = chain.split_first() else { return Ok(()) };
    match verifier.verify_client_cert(leaf, intermediates, UnixTime::now()) {
        Err(Error::InvalidCertificate(CertificateError::UnknownRevocationStatus)) => {
            Err(crl_error(
                files,
                "the file contains no CRL from the CA that signed this node's certificate",
            ))
        }
        Err(Error::InvalidCertRevocationList(_)) => Err(crl_error(
            files,
            "the CRL is invalid, or was not issued by the CA that signed this node's \
                 certificate",
        )),
        // Other errors, such as an expired certificate, say nothing about the CRLs.
        Err(_) | Ok(_) => Ok(()),
    }
}
