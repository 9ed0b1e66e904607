//! The options of all commands: endpoints, credentials, proxy, timeout and output format.
//!
//! Flags take precedence over environment variables. Credential files are read only by commands
//! that contact a cluster, so that an invalid client variable breaks neither `serve` nor
//! `completions`.

use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::wire::{Metadata, who};
use oarlock_client::{Certified, Client, Endpoint, Identity, Options};
use oarlock_node::config::Config;
use oarlock_text::{pem, text};
use serde::Serialize;

use crate::cli::cluster::probe;
use crate::cli::flags::duration;
use crate::cli::flags::parsers::trimmed_value;
use crate::cli::flags::warning::warn;
use crate::cli::output::escape::escape_json;
use crate::cli::output::owners::short_name;
use crate::cli::output::screen::Screen;
use crate::cli::{CliError, print, print_text};

pub(crate) const TOKEN_ADVICE: &str = "the cluster requires an access token: pass its file with --token-file, or set OARLOCK_ACCESS_TOKEN";

/// The variable in which `oarlock run` passes its audience and its last accepted JWT to its command.
/// Commands inside a running deployment use that JWT while GitHub issues no new one, or the cluster
/// does not know the key of the new one.
pub(crate) const FALLBACK_ID_TOKEN: &str = "OARLOCK_FALLBACK_ID_TOKEN";
/// Heading of these options in `oarlock help options`.
const HEADING: &str = "Options of all commands";

/// Options of every command that contacts a cluster.
// The environment variables are read here because clap would treat an empty one as a value.
#[derive(Debug, Clone, Args)]
pub(crate) struct GlobalArgs {
    /// Addresses of one or more nodes, separated by commas: HOST:PORT, or a URL with an optional path prefix [env: `OARLOCK_ENDPOINTS`]
    /// [default: 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420]
    #[arg(long = "endpoint", alias = "endpoints", value_name = "HOST:PORT", global = true, help_heading = HEADING)]
    endpoints: Vec<String>,
    /// Time limit of a request, excluding --wait; for `watch`, the time limit for reconnecting
    #[arg(long, default_value = "15s", value_parser = duration::parse, global = true, help_heading = HEADING)]
    timeout: Duration,
    /// File with your access token or JWT [env: `OARLOCK_TOKEN_FILE`, or the token itself in `OARLOCK_ACCESS_TOKEN`]
    #[arg(long, value_name = "FILE", global = true, help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// In GitHub Actions, authenticate with the job's ID token for this audience instead of an access token
    /// [env: `OARLOCK_AUDIENCE`]
    #[arg(long, value_name = "AUDIENCE", global = true, help_heading = HEADING)]
    audience: Option<String>,
    /// Use TLS, and verify nodes with the CA certificate in this file [env: `OARLOCK_CA`]
    /// [default for https endpoints: the system's trust store]
    #[arg(long, value_name = "FILE", global = true, help_heading = HEADING)]
    ca: Option<PathBuf>,
    /// File with your client certificate [env: `OARLOCK_CERT`]
    #[arg(long, value_name = "FILE", global = true, help_heading = HEADING)]
    cert: Option<PathBuf>,
    /// File with the private key of your client certificate [env: `OARLOCK_KEY`]
    #[arg(long, value_name = "FILE", global = true, help_heading = HEADING)]
    key: Option<PathBuf>,
    /// Allow sending the access token to other hosts without TLS [env: `OARLOCK_INSECURE`]
    #[arg(long, global = true, help_heading = HEADING)]
    insecure: bool,
    /// Connect through this HTTP proxy, `http://[USER:PASSWORD@]HOST:PORT`; `HTTP_PROXY` and `HTTPS_PROXY` are
    /// ignored [env: `OARLOCK_PROXY`]
    #[arg(long, value_name = "URL", global = true, help_heading = HEADING)]
    proxy: Option<String>,
    /// How `identity` verifies nodes. The two are always set together.
    #[arg(skip)]
    tls_mode: TlsMode,
    #[arg(skip)]
    identity: Identity,
    /// Output format; with json, errors are printed as JSON too
    #[arg(short, long, value_enum, default_value_t = Output::Text, global = true, help_heading = HEADING)]
    output: Output,
}

/// The value of the global `--output` flag: text for people, or JSON for scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Text,
    Json,
}

/// Whether the client of a command uses TLS, and how it verifies the certificate of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum TlsMode {
    #[default]
    Plaintext,
    /// Against the CA in `--ca` or `OARLOCK_CA`.
    Ca,
    /// Against the system's trust store, because an endpoint has `https://` and there is no CA.
    SystemTrustStore,
    /// The node must present exactly the certificate in this file.
    Pinned(PathBuf),
}

impl GlobalArgs {
    /// Returns the endpoints, credentials and deadline for a client.
    pub(crate) fn client_options(&self) -> Options {
        Options {
            endpoints: self.endpoints.clone(),
            deadline: self.timeout,
            identity: self.identity.clone(),
        }
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.client_options())
    }

    /// Creates a client that contacts only the given node.
    pub(crate) fn client_at(&self, address: &str, deadline: Duration) -> Client {
        let endpoints = vec![address.to_owned()];
        Client::new(Options { endpoints, deadline, ..self.client_options() })
    }

    /// Targets the local node, using its configuration file. The caller can read the node's
    /// certificate and pins it, so it needs neither a CA nor the node's host name. The flags and
    /// variables for TLS and for a proxy do not apply.
    pub(crate) fn for_local_node(mut self, config: &Path) -> Result<Self, CliError> {
        let config = Config::load(Some(config))?;
        let own = [&config.admin_address, &config.api_address];
        let address =
            probe::local_address(own.into_iter().find(|it| !it.is_empty()).unwrap_or(own[1]));
        let found = address
            .to_socket_addrs()
            .map_err(|error| CliError::usage(format!("cannot resolve {address}: {error}")))?;
        self.endpoints = found.map(|address| address.to_string()).collect();
        // An empty flag overrides `OARLOCK_PROXY`.
        self.proxy = Some(String::new());
        if !config.tls_cert.is_empty() {
            let certificate = PathBuf::from(config.tls_cert);
            let identity = Identity::default().with_tls_to(&read(&certificate)?);
            self.identity = identity.map_err(|error| CliError::usage(error.0))?;
            self.tls_mode = TlsMode::Pinned(certificate);
        }
        Ok(self)
    }

    /// Targets the members listed in a node's configuration file. `--endpoint` overrides the member
    /// addresses, and `--ca` or `OARLOCK_CA` overrides the CA.
    pub(crate) fn for_members(mut self, config: &Path) -> Result<Self, CliError> {
        let config = Config::load(Some(config))?;
        if self.endpoints.is_empty() {
            self.endpoints = config.members.into_iter().map(|it| it.api_address).collect();
        }
        if !config.tls_cert.is_empty() && self.ca().is_none() {
            let authorities = [config.tls_client_ca, config.peer_tls_ca];
            self.ca = authorities.into_iter().find(|it| !it.is_empty()).map(PathBuf::from);
        }
        self.with_credentials()
    }

    /// Resolves the endpoints and loads the credentials. The client reloads the credentials when it
    /// needs to, so that they can be rotated while a command runs.
    pub(crate) fn with_credentials(mut self) -> Result<Self, CliError> {
        let given = self.endpoints.join(",");
        let (source, given) = match variable("OARLOCK_ENDPOINTS") {
            _ if !self.endpoints.is_empty() => ("--endpoint", given),
            Some(given) => ("OARLOCK_ENDPOINTS", given),
            None => ("--endpoint", Options::default().endpoints.join(",")),
        };
        // One endpoint with `https://` enables TLS for all of them.
        let has_https = text::list(&given).filter_map(Endpoint::parse).any(|url| url.is_https());
        if self.ca().is_some() {
            self.tls_mode = TlsMode::Ca;
        } else if has_https {
            self.tls_mode = TlsMode::SystemTrustStore;
        }
        self.endpoints = endpoints(source, &given)?;
        let files = self.files()?;
        if files.client_certificate.is_some() && !self.uses_tls() {
            let text =
                "a client certificate requires TLS: add --ca FILE, or use https:// endpoints";
            return Err(CliError::usage(text));
        }
        let identity = self.with_id_token(files.identity(&self)?)?;
        let globals = self.clone();
        self.identity = identity.renewed_by(move || {
            // A token file can be briefly empty while it is rewritten.
            let has_all = |now: &CredentialFiles| now.token.is_some() || files.token.is_none();
            globals.files().ok().filter(has_all)?.identity(&globals).ok()
        });
        Ok(self)
    }

    /// Returns the identity that a running client has after it has reloaded the CA file, or `None`
    /// if the client uses no CA file or the credentials cannot be read.
    pub(crate) fn identity_with_reloaded_ca(&self) -> Option<Identity> {
        if self.tls_mode != TlsMode::Ca {
            return None;
        }
        self.files().ok()?.identity(self).ok()
    }

    /// Returns an identity with only the caller's access token or JWT.
    pub(crate) fn token_identity(&self) -> Result<Identity, CliError> {
        let identity = Identity::default().with_token(&self.token()?.unwrap_or_default());
        self.with_id_token(identity.map_err(|error| CliError::usage(error.0))?)
    }

    /// Fetches an ID token from GitHub Actions if there is an audience.
    fn with_id_token(&self, identity: Identity) -> Result<Identity, CliError> {
        let audience = self.audience()?.unwrap_or_default();
        let inherited = variable(FALLBACK_ID_TOKEN).unwrap_or_default();
        let of_parent = inherited.split_once(' ').filter(|it| it.0 == audience).map(|it| it.1);
        match (identity.clone().with_audience(&audience), of_parent) {
            (Ok(identity), Some(jwt)) => Ok(identity.with_former_jwt(jwt)),
            (Ok(identity), None) => Ok(identity),
            (Err(error), _) if !error.is_transient() => Err(CliError::usage(error.to_string())),
            (Err(_), Some(jwt)) => identity.with_token(jwt).map_err(|it| CliError::usage(it.0)),
            (Err(error), None) => Err(CliError::unreachable(error.to_string())),
        }
    }

    /// Returns the value of [`FALLBACK_ID_TOKEN`] for a child process, if there is an audience.
    pub(crate) fn fallback_id_token(&self, client: &Client) -> Option<String> {
        let audience = self.audience().ok()??;
        Some(format!("{audience} {}", client.last_accepted_jwt()?))
    }

    /// Returns the audience. It is an alternative to a token: a flag for one overrides the variables
    /// for the other, and `--audience ''` overrides `OARLOCK_AUDIENCE`.
    fn audience(&self) -> Result<Option<String>, CliError> {
        let conflict = |audience: &str, token: &str| {
            Err(CliError::usage(format!("{audience} conflicts with {token}; set only one of them")))
        };
        match (self.audience.as_deref().map(trimmed_value), &self.token_file) {
            (Some(Some(_)), Some(_)) => conflict("--audience", "--token-file"),
            (Some(flag), _) => Ok(flag),
            (None, Some(_)) => Ok(None),
            (None, None) => match (variable("OARLOCK_AUDIENCE"), token_variable()) {
                (Some(_), Some(token)) => conflict("OARLOCK_AUDIENCE", token),
                (audience, _) => Ok(audience),
            },
        }
    }

    /// Ignores `--audience`, for a command that has its own flag with this name. clap copies the
    /// value of such a flag into the global one.
    pub(crate) fn without_audience_flag(self) -> Self {
        Self { audience: None, ..self }
    }

    /// Returns `--audience` for the environment of a child process, unless the child inherits a
    /// token.
    pub(crate) fn audience_for_child(&self) -> Option<&str> {
        if token_variable().is_none() { self.audience.as_deref() } else { None }
    }

    /// Reads the CA, the client certificate and the access token.
    fn files(&self) -> Result<CredentialFiles, CliError> {
        let cert = file(self.cert.as_deref(), "OARLOCK_CERT");
        let key = file(self.key.as_deref(), "OARLOCK_KEY");
        if cert.is_some() != key.is_some() {
            let text = "a client certificate requires both --cert and --key";
            return Err(CliError::usage(text));
        }
        let client_certificate =
            cert.zip(key).map(|(cert, key)| Ok::<_, CliError>((pem(&cert)?, pem(&key)?)));
        let ca = self.ca().map(|ca| pem(&ca)).transpose()?;
        let client_certificate = client_certificate.transpose()?;
        Ok(CredentialFiles { ca, client_certificate, token: self.token()? })
    }

    fn token(&self) -> Result<Option<String>, CliError> {
        if self.audience()?.is_some() {
            return Ok(None);
        }
        let Some(path) = file(self.token_file.as_deref(), "OARLOCK_TOKEN_FILE") else {
            return Ok(variable("OARLOCK_ACCESS_TOKEN"));
        };
        // An empty file is not an error, because the cluster may not require tokens yet.
        match text::access_token(&text::of_token_file(&read(&path)?)) {
            Some(token) => Ok(Some(token.to_owned()).filter(|token| !token.is_empty())),
            None => Err(CliError::usage(format!(
                "{} does not contain exactly one access token: expected a word that starts with \
                 `oarkey1-`, as printed by `oarlock tokens create`, or a JWT",
                path.display()
            ))),
        }
    }

    /// Warns if `OARLOCK_TOKEN_FILE` overrides a different token in `OARLOCK_ACCESS_TOKEN`. The
    /// command would otherwise run with permissions that its user does not expect.
    pub(crate) fn warn_of_ignored_token(&self) {
        // A flag is an explicit choice, and overrides both variables.
        if self.token_file.is_some() || !matches!(self.audience(), Ok(None)) {
            return;
        }
        // A pipe was already read for the credentials, and a second read could block.
        if let Some(ignored) = variable("OARLOCK_ACCESS_TOKEN")
            && file(None, "OARLOCK_TOKEN_FILE").is_some_and(|path| path.is_file())
            && let Ok(used) = self.token()
            && used.as_deref() != text::access_token(&ignored)
        {
            warn(
                "OARLOCK_ACCESS_TOKEN is ignored, because OARLOCK_TOKEN_FILE is also set; unset \
                 one of them",
            );
        }
    }

    /// Returns the advice for a caller that needs an access token and has none.
    pub(crate) fn token_advice(&self) -> String {
        match file(self.token_file.as_deref(), "OARLOCK_TOKEN_FILE") {
            Some(path) => {
                format!("the cluster requires an access token, but {} is empty", path.display())
            }
            None => TOKEN_ADVICE.to_owned(),
        }
    }

    /// The endpoints as `host:port`, each followed by its path prefix if it has one.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    /// Returns the path of the CA file, or the PEM text given in its place.
    fn ca(&self) -> Option<PathBuf> {
        file(self.ca.as_deref(), "OARLOCK_CA")
    }

    pub(crate) fn tls_mode(&self) -> &TlsMode {
        &self.tls_mode
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls_mode != TlsMode::Plaintext
    }

    /// The URL of the proxy. `--proxy ''` overrides the variable.
    fn proxy(&self) -> Option<String> {
        self.proxy.as_deref().map_or_else(|| variable("OARLOCK_PROXY"), trimmed_value)
    }

    /// Whether an endpoint has a path prefix. Such a gateway must not be bypassed by contacting the
    /// addresses that the members advertise.
    pub(crate) fn has_gateway(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.contains('/'))
    }

    /// Whether probes may open plain sockets to the endpoints.
    pub(crate) fn is_direct(&self) -> bool {
        !self.has_gateway() && self.proxy().is_none()
    }

    /// Returns the CA certificates in PEM format.
    pub(crate) fn ca_pem(&self) -> Option<Vec<u8>> {
        pem(&self.ca()?).ok()
    }

    /// Returns true if the caller has neither an access token nor a client certificate.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.identity.bearer().is_none() && file(self.cert.as_deref(), "OARLOCK_CERT").is_none()
    }

    pub(crate) fn is_json(&self) -> bool {
        self.output == Output::Json
    }

    /// Returns the terminal, if stdout is one and the output format is text.
    pub(crate) fn screen(&self) -> Option<Screen> {
        if self.is_json() { None } else { Screen::of_stdout() }
    }

    /// Formats a holder or waiter: abbreviated on a terminal, and in full for scripts.
    pub(crate) fn display_name(&self, owner: &str, metadata: &Metadata) -> String {
        if self.screen().is_some() {
            return short_name(owner, metadata);
        }
        who(owner, metadata).into()
    }

    /// Like [`Self::show`], but renders the value with `drawn` on a terminal. Piped output uses
    /// `text`.
    pub(crate) fn draw<T: Serialize>(
        &self,
        value: &T,
        drawn: impl FnOnce(&T, &Screen) -> String,
        text: impl FnOnce(&T) -> String,
    ) {
        match self.screen() {
            Some(screen) => Screen::print(&drawn(value, &screen)),
            None => self.show(value, text),
        }
    }

    pub(crate) fn show<T: Serialize>(&self, value: &T, text: impl FnOnce(&T) -> String) {
        match self.output {
            Output::Text => print_text(&text(value)),
            Output::Json => {
                print(&escape_json(&(serde_json::to_string(value).unwrap_or_default() + "\n")));
            }
        }
    }
}

/// The contents of the caller's credential files, or of the variables that replace them.
struct CredentialFiles {
    ca: Option<Vec<u8>>,
    /// The client certificate and its private key.
    client_certificate: Option<(Vec<u8>, Vec<u8>)>,
    token: Option<String>,
}

impl CredentialFiles {
    fn identity(&self, globals: &GlobalArgs) -> Result<Identity, CliError> {
        let proxy = globals.proxy().unwrap_or_default();
        let plain = Identity::default().with_proxy(&proxy).map_err(|error| {
            CliError::usage(format!("{error}; check --proxy and OARLOCK_PROXY"))
        })?;
        let pem_pair = self.client_certificate.as_ref();
        let certified = pem_pair.map(|(certificate, key)| Certified { certificate, key });
        let secured = match &self.ca {
            Some(ca) => plain.with_tls(ca, certified),
            None if globals.tls_mode == TlsMode::SystemTrustStore => {
                plain.with_system_tls(certified)
            }
            None => Ok(plain),
        };
        let mut identity = secured
            .map_err(|error| CliError::usage(format!("{error}; check --ca, --cert and --key")))?;
        if let Some(token) = &self.token {
            identity = identity.with_token(token).map_err(|error| CliError::usage(error.0))?;
        }
        let has_token = self.token.is_some() || globals.audience()?.is_some();
        if has_token && (globals.insecure || insecure_from_env()?) {
            identity = identity.insecure();
        }
        Ok(identity)
    }
}

/// Reads an environment variable. An empty value is treated as unset.
fn variable(name: &str) -> Option<String> {
    trimmed_value(&std::env::var(name).ok()?)
}

/// Returns the name of the environment variable that supplies a token, if any.
fn token_variable() -> Option<&'static str> {
    ["OARLOCK_TOKEN_FILE", "OARLOCK_ACCESS_TOKEN"].into_iter().find(|name| variable(name).is_some())
}

/// Returns the path from a flag, falling back to the environment variable `name`.
fn file(flag: Option<&Path>, name: &str) -> Option<PathBuf> {
    let trimmed = |path: PathBuf| match path.to_str() {
        Some(given) => PathBuf::from(text::value(given)),
        None => path,
    };
    let named = |path: &PathBuf| !path.as_os_str().is_empty();
    let from_env = || std::env::var_os(name).map(|path| trimmed(path.into())).filter(named);
    flag.map(|path| trimmed(path.into())).or_else(from_env)
}

fn insecure_from_env() -> Result<bool, CliError> {
    let Some(given) = variable("OARLOCK_INSECURE") else { return Ok(false) };
    text::truth(&given).ok_or_else(|| {
        CliError::usage(format!("OARLOCK_INSECURE must be true or false, not {given:?}"))
    })
}

/// Parses an endpoint list. For example, `a:1, http://b/c/` yields `a:1` and `b:80/c`.
fn endpoints(source: &str, given: &str) -> Result<Vec<String>, CliError> {
    let address = |entry: &str| {
        Endpoint::parse(entry).map(|endpoint| endpoint.to_string()).ok_or_else(|| {
            let shown = text::quotable(entry);
            CliError::usage(format!(
                "invalid endpoint {shown:?} in {source}: expected HOST:PORT, such as node-1:7400, \
                 or a URL, such as https://gateway.example/oarlock"
            ))
        })
    };
    let addresses: Vec<String> = text::list(given).map(address).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err(CliError::usage(format!("{source} contains no endpoint")));
    }
    Ok(addresses)
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|error| unreadable(path, &error))
}

/// Reads a PEM file. CI systems store certificates in variables, so `path` may also be the PEM text
/// itself.
fn pem(path: &Path) -> Result<Vec<u8>, CliError> {
    let bytes = match path.to_str() {
        Some(text) if text.contains(text::PEM_MARKER) => text.as_bytes().to_vec(),
        Some(_) | None => read(path)?,
    };
    pem::clean(&bytes).map_err(|error| unreadable(path, &error))
}

/// Builds the error for an unreadable file, without quoting a secret that was given as the path.
fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> CliError {
    CliError::usage(match path.to_str() {
        Some(text) if text.contains(text::PEM_MARKER) => format!("cannot read the PEM text: {error}"),
        Some(text) if text::is_secret(text) => {
            "expected a file path, but got an access token; put the access token into OARLOCK_ACCESS_TOKEN".to_owned()
        }
        Some(_) | None => format!("cannot read {}: {error}", path.display()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_given_as_path_is_never_quoted_in_errors() {
        let token = Path::new("oarkey1-0123456789abcdef-secret");
        let key = Path::new("-----BEGIN PRIVATE KEY-----\\nsecret\\n-----END PRIVATE KEY-----");
        assert!(pem(key).is_ok_and(|clean| clean.ends_with(b"-----END PRIVATE KEY-----\n")));
        let cut = Path::new("-----BEGIN PRIVATE KEY-----\\nsecret");
        for message in [read(token).map(drop), pem(cut).map(drop)] {
            let message = message.expect_err("the secret is not a path").message;
            assert!(!message.contains("secret"), "{message}");
        }
    }

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        globals: GlobalArgs,
    }

    #[test]
    fn ca_flag_accepts_path_or_pem_text() {
        let text = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----\n";
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), text).expect("written");
        for given in [text, file.path().to_str().expect("UTF-8")] {
            let flag = format!("--ca={given}");
            let Arguments { globals } = clap::Parser::parse_from(["oarlock", &flag]);
            assert_eq!(globals.ca_pem().as_deref(), Some(text.as_bytes()), "{given}");
        }
    }

    #[test]
    fn endpoints_are_normalized_and_validated() {
        let read = |given: &str| endpoints("--endpoint", given).ok();
        let both = Some(vec!["a:1".to_owned(), "[::1]:2".to_owned()]);
        assert_eq!(read(" a:1, [::1]:2\r\n"), both);
        assert_eq!(read("\"http://a:1/,https://[::1]:2\""), both);
        for wrong in ["a", "a:", ":1", "a:port", "a:1/path?query", "a:70000", ","] {
            assert_eq!(read(wrong), None, "{wrong:?}");
        }
    }
}
