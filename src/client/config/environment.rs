//! Client options from the environment variables that the CLI and all client libraries share.

use std::{env, fs};

use oarlock_text::text;

use crate::auth::identity::Identity;
use crate::config::options::Options;
use crate::error::BadIdentity;
use crate::net::endpoint::Endpoint;
use crate::net::tls::Certified;

impl Options {
    /// Reads the options from the environment. Unset and empty variables keep their defaults.
    ///
    /// | variable | content |
    /// |---|---|
    /// | `OARLOCK_ENDPOINTS` | endpoints, separated by commas |
    /// | `OARLOCK_TOKEN_FILE`, or else `OARLOCK_ACCESS_TOKEN` | the file with an access token or JWT, or the token itself |
    /// | `OARLOCK_AUDIENCE` | in GitHub Actions, instead of a token: see [`Identity::with_audience`], which blocks |
    /// | `OARLOCK_CA` | the CA certificate, as a path or as PEM text |
    /// | `OARLOCK_CERT`, `OARLOCK_KEY` | the client certificate and its key, as paths or as PEM text |
    /// | `OARLOCK_INSECURE` | `true` allows sending the access token to other hosts without TLS |
    /// | `OARLOCK_PROXY` | see [`Identity::with_proxy`] |
    ///
    /// The client reloads the files while it runs, so credentials can be rotated.
    pub fn from_env() -> Result<Self, BadIdentity> {
        let mut options = Self::default();
        if let Some(endpoints) = variable("OARLOCK_ENDPOINTS") {
            options.endpoints = text::list(&endpoints).map(str::to_owned).collect();
        }
        let is_https = |it: &String| Endpoint::parse(it).is_some_and(|it| it.is_https());
        let has_https = options.endpoints.iter().any(is_https);
        let first = identity(has_https)?;
        let needs_token = first.bearer().is_some();
        let audience = variable("OARLOCK_AUDIENCE");
        if audience.is_some() && (needs_token || variable("OARLOCK_TOKEN_FILE").is_some()) {
            let advice = "OARLOCK_AUDIENCE conflicts with OARLOCK_ACCESS_TOKEN and \
                          OARLOCK_TOKEN_FILE; set only one of them";
            return Err(BadIdentity(advice.to_owned()));
        }
        options.identity =
            first.with_audience(&audience.unwrap_or_default())?.renewed_by(move || {
                // A token file can be briefly empty while it is rewritten.
                identity(has_https).ok().filter(|it| it.bearer().is_some() || !needs_token)
            });
        Ok(options)
    }
}

fn identity(has_https: bool) -> Result<Identity, BadIdentity> {
    let certificate = pem("OARLOCK_CERT")?;
    let key = pem("OARLOCK_KEY")?;
    let certified = match (&certificate, &key) {
        (Some(certificate), Some(key)) => Some(Certified { certificate, key }),
        (None, None) => None,
        _ => return Err(BadIdentity("set both OARLOCK_CERT and OARLOCK_KEY, or neither".into())),
    };
    let mut identity = match pem("OARLOCK_CA")? {
        Some(ca) => Identity::default().with_tls(&ca, certified)?,
        None if has_https => Identity::default().with_system_tls(certified)?,
        None if certified.is_none() => Identity::default(),
        None => {
            let advice = "OARLOCK_CERT requires TLS: set OARLOCK_CA, or use https:// endpoints";
            return Err(BadIdentity(advice.to_owned()));
        }
    };
    let token_file = file("OARLOCK_TOKEN_FILE")?.map(|bytes| text::of_token_file(&bytes));
    if let Some(token) = token_file.or_else(|| variable("OARLOCK_ACCESS_TOKEN")) {
        identity = identity.with_token(&token)?;
    }
    match variable("OARLOCK_INSECURE").map(|value| text::truth(&value)) {
        Some(Some(true)) => identity = identity.insecure(),
        Some(None) => return Err(BadIdentity("OARLOCK_INSECURE must be true or false".into())),
        Some(Some(false)) | None => {}
    }
    identity.with_proxy(&variable("OARLOCK_PROXY").unwrap_or_default())
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !text::value(value).is_empty())
}

/// Reads the file that a variable names. The error omits the path, which may be a pasted secret.
fn file(name: &str) -> Result<Option<Vec<u8>>, BadIdentity> {
    let content = variable(name).map(|path| fs::read(text::value(&path))).transpose();
    content.map_err(|error| BadIdentity(format!("cannot read the file in {name}: {error}")))
}

fn pem(name: &str) -> Result<Option<Vec<u8>>, BadIdentity> {
    match variable(name) {
        Some(value) if value.contains(text::PEM_MARKER) => Ok(Some(value.into_bytes())),
        Some(_) | None => file(name),
    }
}
