//! Client credentials: an access token, TLS settings and a client certificate.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use hyper::header::HeaderValue;
use oarlock_text::text::{self, DecodeError};
use rustls::ClientConfig;

use crate::error::BadIdentity;
use crate::tls::{self, Certified};

/// Callback that loads the current identity, or returns `None` if it is unavailable.
pub(crate) type Source = Arc<dyn Fn() -> Option<Identity> + Send + Sync>;

/// The credentials and TLS settings of a client. The default is anonymous and plaintext. The
/// `Debug` output contains no secrets.
#[derive(Clone, Default)]
pub struct Identity {
    /// The `Authorization` header of every request.
    pub(crate) authorization: Option<HeaderValue>,
    /// `None` for plaintext connections.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// Allows sending the token to remote hosts in plaintext.
    in_clear: bool,
    /// Reloads the identity; see [`Identity::renewed_by`].
    pub(crate) source: Option<Source>,
    /// Generation, incremented whenever a reload changes the identity.
    pub(crate) number: u64,
    /// Hash of the token, CA and certificate, to detect changes.
    pub(crate) fingerprint: u64,
}

/// Hashes byte strings. The result is only stable within one process.
fn fingerprint_of(texts: &[&[u8]]) -> u64 {
    let mut hasher = DefaultHasher::new();
    texts.hash(&mut hasher);
    hasher.finish()
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("token", &self.authorization.is_some())
            .field("tls", &self.tls.is_some())
            .field("in_clear", &self.in_clear)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Sets the access token, as printed by `oarlock tokens create`. Byte order marks, white space,
    /// quotes and surrounding lines are ignored. An empty string means no token.
    pub fn with_token(mut self, token: &str) -> Result<Self, BadIdentity> {
        if token.contains('\0') {
            return Err(BadIdentity(format!("the access token: {}", DecodeError::Utf16)));
        }
        let bad = || {
            let text = "this is not one access token: that is a word that begins with `oarkey1-`";
            BadIdentity(text.to_owned())
        };
        let token = text::access_token(token).ok_or_else(bad)?;
        if token.is_empty() {
            self.authorization = None;
            return Ok(self);
        }
        let mut header = HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| bad())?;
        header.set_sensitive(true);
        self.authorization = Some(header);
        self.fingerprint ^= fingerprint_of(&[b"token", token.as_bytes()]);
        Ok(self)
    }

    /// Enables TLS. Each node must present a certificate from this CA (PEM) that is valid for the
    /// host of its endpoint. `certified` is the optional client certificate.
    pub fn with_tls(
        mut self,
        authority: &[u8],
        certified: Option<Certified<'_>>,
    ) -> Result<Self, BadIdentity> {
        self.tls = Some(tls::config(authority, certified)?);
        let (certificate, key) =
            certified.map_or((&b""[..], &b""[..]), |it| (it.certificate, it.key));
        self.fingerprint ^= fingerprint_of(&[b"tls", authority, certificate, key]);
        Ok(self)
    }

    /// Enables TLS and trusts only the node that presents this certificate (PEM), at any address.
    /// Intended for applications on the node's host, which can read its `tls_cert` file.
    pub fn with_tls_to(mut self, certificate: &[u8]) -> Result<Self, BadIdentity> {
        self.tls = Some(tls::pinned(certificate)?);
        Ok(self)
    }

    /// Reloads the identity from `source` every five seconds while the client sends requests, and
    /// whenever the nodes reject the current one. The application thus keeps its locks when its
    /// token or certificate is rotated. `source` may block to read files, and returns `None` if no
    /// identity is available.
    #[must_use]
    pub fn renewed_by(mut self, source: impl Fn() -> Option<Self> + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Allows sending the token to remote hosts without TLS. Anyone who can read the traffic can
    /// then use the token, so use this only on a private or encrypted network.
    #[must_use]
    pub fn insecure(mut self) -> Self {
        self.in_clear = true;
        self
    }

    /// Whether it has an access token or a client certificate.
    pub(crate) fn has_credential(&self) -> bool {
        let is_certified = |tls: &Arc<ClientConfig>| tls.client_auth_cert_resolver.has_certs();
        self.authorization.is_some() || self.tls.as_ref().is_some_and(is_certified)
    }

    /// Whether connecting to a remote host would expose the token without the user's consent.
    pub(crate) fn would_leak(&self) -> bool {
        self.authorization.is_some() && self.tls.is_none() && !self.in_clear
    }

    /// The value of the `Authorization` header, if there is a token. This is a secret.
    pub fn bearer(&self) -> Option<&str> {
        self.authorization.as_ref().and_then(|header| header.to_str().ok())
    }
}
