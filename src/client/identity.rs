//! Who a client is: the access token that it sends, or the certificate that it shows.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use hyper::header::HeaderValue;
use oarlock_text::text::{self, DecodeError};
use rustls::ClientConfig;

use crate::error::BadIdentity;
use crate::tls::{self, Certified};

/// Returns the present identity of a program, if it can be had now.
pub(crate) type Source = Arc<dyn Fn() -> Option<Identity> + Send + Sync>;

/// What a client shows of itself; nothing by default. Shows no secret to logs.
#[derive(Clone, Default)]
pub struct Identity {
    /// The header that goes with every request.
    pub(crate) authorization: Option<HeaderValue>,
    /// How connections are encrypted, if they are.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// The token may go where others on the way can read it.
    in_clear: bool,
    /// Where a client gets the next identity.
    pub(crate) source: Option<Source>,
    /// Counts the identities of a client.
    pub(crate) number: u64,
    /// Differs if the token, the authority or the certificate does.
    pub(crate) mark: u64,
}

/// A number for some texts. Equal ones have the same in one process.
fn mark_of(texts: &[&[u8]]) -> u64 {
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
    /// With an access token, as `oarlock tokens create` printed it. Byte order marks, white space, quotes and
    /// other lines around it are ignored; an empty text is no token.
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
        self.mark ^= mark_of(&[b"token", token.as_bytes()]);
        Ok(self)
    }

    /// Over TLS, to nodes with certificates of this authority (PEM) for the hosts of their endpoints;
    /// and with a certificate of the client, if it has one.
    pub fn with_tls(
        mut self,
        authority: &[u8],
        certified: Option<Certified<'_>>,
    ) -> Result<Self, BadIdentity> {
        self.tls = Some(tls::config(authority, certified)?);
        let (certificate, key) =
            certified.map_or((&b""[..], &b""[..]), |it| (it.certificate, it.key));
        self.mark ^= mark_of(&[b"tls", authority, certificate, key]);
        Ok(self)
    }

    /// Over TLS, to the one node that shows this certificate (PEM), whatever address leads there. For programs on
    /// the machine of the node, which can read the file `tls_cert`.
    pub fn with_tls_to(mut self, certificate: &[u8]) -> Result<Self, BadIdentity> {
        self.tls = Some(tls::pinned(certificate)?);
        Ok(self)
    }

    /// Has a client ask for the present identity every five seconds while it sends requests, and when the nodes refuse the
    /// one that it has. `source` may read files, and returns `None` if it has no identity now. So a program keeps its locks when
    /// its token or certificate is renewed.
    #[must_use]
    pub fn renewed_by(mut self, source: impl Fn() -> Option<Self> + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Sends the token to other machines even without encryption. Anyone who can read the traffic
    /// can then use the token, so do this only on a network that is private or encrypts by itself.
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

    /// Whether there is a token that a connection in clear, to another machine, would give away.
    pub(crate) fn would_leak(&self) -> bool {
        self.authorization.is_some() && self.tls.is_none() && !self.in_clear
    }

    /// The value of the header that carries its token, if it has one. A secret.
    pub fn bearer(&self) -> Option<&str> {
        self.authorization.as_ref().and_then(|header| header.to_str().ok())
    }
}
