//! Reads certificates and keys from files for rustls, and reads them again when the files change.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use futures_util::future::BoxFuture;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};
use tokio::sync::watch;

use crate::crl::{self, Over};
use crate::expiry::{self, SeenClients};
use crate::pem::{Unusable, certificates, private_key};
use crate::rejection_log::{Naming, Refusals};
use crate::validity::Validity;

/// Which callers a listener accepts if it has an authority for callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Callers with a certificate of the authority, and callers without a certificate.
    Known,
    /// Only callers with a certificate of the authority.
    Certified,
}

/// The paths of the files.
#[derive(Debug, Clone)]
pub struct TlsPaths {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The authority that signed the certificates of the other end.
    pub authority: Option<PathBuf>,
    /// The certificates that this authority revoked.
    pub revoked: Option<PathBuf>,
}

impl TlsPaths {
    /// The configured paths; `None` without a certificate. An empty path of an authority or a list means that there
    /// is none.
    pub fn of(certificate: &str, key: &str, authority: &str, revoked: &str) -> Option<Self> {
        let some = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let authority = some(authority);
        let revoked = some(revoked);
        Some(Self { certificate: some(certificate)?, key: key.into(), authority, revoked })
    }
}

/// What changed in the files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renewed {
    /// The certificate, its key or the authority.
    pub certificates: bool,
    /// The list of revoked certificates.
    pub list: bool,
}

/// The bytes of the files, so that every change is noticed.
type Contents = [Vec<u8>; 4];

/// The configuration of new handshakes.
struct Current {
    contents: Contents,
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// Verifies the certificates of callers.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    chain: Vec<CertificateDer<'static>>,
    validity: Validity,
    authority_validity: Option<Validity>,
    list_validity: Option<Validity>,
}

/// The certificates of one listener. Its lock is the standard one, which is never held across an
/// await.
pub struct Material {
    files: TlsPaths,
    callers: Callers,
    protocols: &'static [&'static [u8]],
    current: RwLock<Current>,
    /// Notifies connections of a change.
    changed: watch::Sender<()>,
    /// The clients that were refused lately.
    pub refusals: Refusals,
    /// The clients that were accepted.
    pub clients: SeenClients,
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Material").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Material {
    /// Reads the files. `protocols` are the ALPN names of which both ends choose the first that they share.
    pub fn read(
        files: TlsPaths,
        callers: Callers,
        protocols: &'static [&'static [u8]],
    ) -> Result<Arc<Self>, Unusable> {
        let current = RwLock::new(current(&files, contents(&files)?, callers, protocols)?);
        let refusals = Refusals::default();
        Ok(Arc::new(Self {
            files,
            callers,
            protocols,
            current,
            changed: watch::Sender::new(()),
            refusals,
            clients: SeenClients::default(),
        }))
    }

    fn current(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configuration for the next incoming connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().server)
    }

    /// The configuration for the next outgoing connection; `None` without an authority for the
    /// other end.
    pub fn client(&self) -> Option<Arc<ClientConfig>> {
        self.current().client.clone()
    }

    /// Reads the files again, and returns which of them had changed. If the new ones cannot be used,
    /// the old ones stay in use. Blocks while it reads a few small files.
    pub fn refresh(&self) -> Result<Renewed, Unusable> {
        let contents = contents(&self.files)?;
        let [certificate @ .., list] = &contents;
        let [certificate_before @ .., list_before] = &self.current().contents.clone();
        let renewed =
            Renewed { certificates: certificate != certificate_before, list: list != list_before };
        if renewed == Renewed::default() {
            return Ok(renewed);
        }
        let fresh = current(&self.files, contents, self.callers, self.protocols)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = fresh;
        self.changed.send_replace(());
        self.clients.forget(|chain| self.has_revoked(chain));
        Ok(renewed)
    }

    /// Notifies a connection of changes from now on. Call it before the handshake.
    pub fn changes(self: &Arc<Self>) -> Changes {
        Changes { material: Arc::clone(self), reloads: self.changed.subscribe() }
    }

    /// Whether the first certificate of a chain that was accepted before is revoked now.
    pub fn has_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        if self.files.revoked.is_none() {
            return false;
        }
        let verifier = self.current().verifier.clone();
        let Some((verifier, (leaf, between))) = verifier.zip(chain.split_first()) else {
            return false;
        };
        let judged = verifier.verify_client_cert(leaf, between, UnixTime::now());
        matches!(judged, Err(Error::InvalidCertificate(CertificateError::Revoked)))
    }

    /// The period in which the listener's own certificate is valid.
    pub fn validity(&self) -> Validity {
        self.current().validity
    }

    /// The period in which the authority is valid, if there is one.
    pub fn authority_validity(&self) -> Option<Validity> {
        self.current().authority_validity
    }

    /// The period in which the lists of revoked certificates are current, if there are some.
    pub fn list_validity(&self) -> Option<Validity> {
        self.current().list_validity
    }

    /// The listener's own certificate, followed by those of intermediate authorities.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current().chain.clone()
    }

    /// The path of the certificate, for logs.
    pub fn path(&self) -> &Path {
        &self.files.certificate
    }
}

/// Learns of changes of the certificate files during a connection. Created before the handshake, so
/// that it misses none.
pub struct Changes {
    material: Arc<Material>,
    reloads: watch::Receiver<()>,
}

impl Changes {
    /// Completes when the certificate of the other end expires or is revoked. `None` if the
    /// certificate has no readable validity.
    pub fn over(mut self, chain: Vec<CertificateDer<'static>>) -> Option<BoxFuture<'static, Over>> {
        let validity = Validity::of_chain(&chain)?;
        let revoked = async move {
            while self.reloads.changed().await.is_ok() {
                if self.material.has_revoked(&chain) {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        Some(Box::pin(async move {
            tokio::select! {
                biased;
                () = validity.over() => Over::RanOut,
                () = revoked => Over::Revoked,
            }
        }))
    }
}

/// Reads a file of the configuration. The most frequent fault is a file that root copied and the service cannot read.
fn read(path: &Path) -> Result<Vec<u8>, Unusable> {
    std::fs::read(path).map_err(|error| {
        let path = path.display();
        let advice = if error.kind() == ErrorKind::PermissionDenied {
            "; give it to the group of the service: chgrp oarlock FILE && chmod 640 FILE"
        } else {
            ""
        };
        Unusable(format!("read {path}: {error}{advice}"))
    })
}

fn contents(files: &TlsPaths) -> Result<Contents, Unusable> {
    let some = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(Vec::new()), read);
    let authority = some(&files.authority)?;
    let revoked = some(&files.revoked)?;
    Ok([read(&files.certificate)?, read(&files.key)?, authority, revoked])
}

/// The authority in a PEM text.
pub fn authority(path: &Path, text: &[u8]) -> Result<Arc<RootCertStore>, Unusable> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path, text)? {
        roots.add(certificate).map_err(|error| Unusable::of(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// Why [`judge`] does not accept a certificate.
#[derive(Debug)]
pub enum NotAccepted {
    /// The file holds no usable authority.
    Authority(Unusable),
    /// A node that trusts the authority refuses the certificate.
    Certificate(Error),
}

/// Whether a node that trusts only this authority (path and text of a file) accepts a client's or
/// peer's certificate at that time. The chain begins with the certificate, followed by those of
/// intermediate authorities.
pub fn judge(
    path: &Path,
    text: &[u8],
    chain: &[CertificateDer<'_>],
    at: UnixTime,
) -> Result<(), NotAccepted> {
    let roots = authority(path, text).map_err(NotAccepted::Authority)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| NotAccepted::Authority(Unusable::of(path, error)))?;
    let Some((leaf, between)) = chain.split_first() else {
        return Err(NotAccepted::Certificate(Error::NoCertificatesPresented));
    };
    verifier.verify_client_cert(leaf, between, at).map(drop).map_err(NotAccepted::Certificate)
}

fn current(
    files: &TlsPaths,
    contents: Contents,
    callers: Callers,
    protocols: &[&[u8]],
) -> Result<Current, Unusable> {
    let [certificate, key, roots, lists] = &contents;
    let chain = certificates(&files.certificate, certificate)?;
    let validity = Validity::of_chain(&chain)
        .ok_or_else(|| Unusable::of(&files.certificate, "it does not say how long it is good"))?;
    let key = private_key(&files.key, key)?;
    let trusted = files.authority.as_ref().map(|path| certificates(path, roots)).transpose()?;
    let authority_validity = expiry::of_authority(&chain, &trusted.unwrap_or_default());
    let roots = files.authority.as_ref().map(|path| authority(path, roots)).transpose()?;
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| Unusable(error.to_string()))?;
    let lists =
        files.revoked.as_ref().map(|path| crl::lists(path, lists)).transpose()?.unwrap_or_default();
    let list_validity = expiry::of_lists(&lists);
    let verifier = verifier(files, roots.as_ref(), &lists, callers)?;
    if let Some(verifier) = &verifier
        && callers == Callers::Certified
    {
        fits(files, verifier.as_ref(), &chain)?;
    }
    let builder = match &verifier {
        Some(verifier) => builder.with_client_cert_verifier(Arc::new(Naming(Arc::clone(verifier)))),
        None => builder.with_no_client_auth(),
    };
    let certified = CertifiedKey::from_der(chain.clone(), key, &provider()).map_err(|error| {
        Unusable(format!("{} and its key: {error}", files.certificate.display()))
    })?;
    let own = Arc::new(SingleCertAndKey::from(certified));
    let mut server = builder.with_cert_resolver(own.clone());
    server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    // Disables session resumption: a returning client shows its certificate again, because it may
    // have expired.
    server.send_tls13_tickets = 0;
    let client = roots.map(|roots| {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| Unusable(error.to_string()))?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .with_crls(lists)
            .only_check_end_entity_revocation()
            .build()
            .map_err(|error| unfit(files, error))?;
        let mut client = builder.with_webpki_verifier(servers).with_client_cert_resolver(own);
        client.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        client.resumption = Resumption::disabled();
        Ok(Arc::new(client))
    });
    let server = Arc::new(server);
    let client = client.transpose()?;
    Ok(Current {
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

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The verifier of callers' certificates; `None` without an authority.
fn verifier(
    files: &TlsPaths,
    roots: Option<&Arc<RootCertStore>>,
    lists: &[CertificateRevocationListDer<'static>],
    callers: Callers,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, Unusable> {
    let Some(roots) = roots else { return Ok(None) };
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
        .with_crls(lists.iter().cloned())
        .only_check_end_entity_revocation();
    if callers == Callers::Known {
        builder = builder.allow_unauthenticated();
    }
    builder.build().map(Some).map_err(|error| unfit(files, error))
}

/// The error of an authority and a list that do not work together.
fn unfit(files: &TlsPaths, error: impl fmt::Display) -> Unusable {
    let path = files.revoked.as_ref().or(files.authority.as_ref()).unwrap_or(&files.certificate);
    Unusable::of(path, error)
}

/// Rejects lists that do not cover the authority that signed this node's certificate: the node
/// would accept no peer.
fn fits(
    files: &TlsPaths,
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<(), Unusable> {
    let Some((leaf, between)) = chain.split_first() else { return Ok(()) };
    match verifier.verify_client_cert(leaf, between, UnixTime::now()) {
        Err(Error::InvalidCertificate(CertificateError::UnknownRevocationStatus)) => {
            Err(unfit(files, "it has no list of the authority that signed this node's certificate"))
        }
        Err(Error::InvalidCertRevocationList(error)) => Err(unfit(
            files,
            format!(
                "its list is not of the authority that signed this node's certificate ({error:?})"
            ),
        )),
        Err(_) | Ok(_) => Ok(()),
    }
}
