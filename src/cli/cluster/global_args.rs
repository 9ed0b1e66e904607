//! The options of all commands: endpoints, credentials, proxy, timeout and output format.
//!
//! Flags take precedence over environment variables. Credential files are read only by commands
//! that contact a cluster, so that an invalid client variable breaks neither `serve` nor
//! `completions`.

use std::fmt;
use std::io::Write as _;
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::wire::{Metadata, who};
use oarlock_client::{Certified, Client, ClusterId, Endpoint, Identity, Options};
use oarlock_node::config::Config;
use oarlock_text::{pem, text};
use serde::Serialize;

use crate::cli::cluster::probe;
use crate::cli::flags::duration;
use crate::cli::flags::parsers::{trimmed_value, variable};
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
    /// Addresses of one or more nodes, separated by commas: HOST:PORT, or a URL with an optional path prefix. Without
    /// this flag, `OARLOCK_CLUSTER` can name the only cluster to use, by its ID [env: `OARLOCK_ENDPOINTS`]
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

    /// Resolves the host to which a client connects for this endpoint, which may be the proxy.
    /// Waits for up to `time_limit`. The error names the DNS lookup.
    pub(crate) async fn resolve(&self, address: &str, time_limit: Duration) -> Result<(), String> {
        // The request itself reports a malformed endpoint.
        let Some(endpoint) = Endpoint::parse(address) else { return Ok(()) };
        let result = oarlock_client::resolve(self.identity.first_hop(&endpoint), time_limit).await;
        result.map(drop).map_err(|reason| reason.to_string())
    }

    /// The time limit of a request.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Targets the local node, using its configuration file.
    pub(crate) fn for_local_node(self, config: &Path) -> Result<Self, CliError> {
        let config = Config::load(Some(config))?;
        self.for_local_listener(config.administration_address(), &config.tls_cert)
    }

    /// Targets a listener of this host. The caller can read its certificate and pins it, so it needs
    /// neither a CA nor the node's host name. The flags and variables for TLS and for a proxy do not
    /// apply.
    pub(crate) fn for_local_listener(
        mut self,
        listen_address: &str,
        tls_cert: &str,
    ) -> Result<Self, CliError> {
        let address = probe::local_address(listen_address);
        let resolved = address
            .to_socket_addrs()
            .map_err(|error| CliError::usage(format!("cannot resolve {address}: {error}")))?;
        self.endpoints = resolved.map(|address| address.to_string()).collect();

        // An empty flag overrides `OARLOCK_PROXY`.
        self.proxy = Some(String::new());

        // A node without a certificate serves plaintext.
        self.identity = Identity::default();
        if !tls_cert.is_empty() {
            let certificate = PathBuf::from(tls_cert);
            let identity = Identity::default().with_tls_to(&read(&certificate)?);
            self.identity = identity.map_err(|error| CliError::usage(error.0))?;
            self.tls_mode = TlsMode::Pinned(certificate);
        }
        Ok(self)
    }

    /// Keeps the client from using any other cluster than this one.
    pub(crate) fn with_cluster(mut self, cluster: ClusterId) -> Self {
        self.identity = self.identity.with_cluster(cluster);
        self
    }

    /// Targets the members listed in a node's configuration file. `--endpoint` overrides the member
    /// addresses, and `--ca` or `OARLOCK_CA` overrides the CA.
    pub(crate) fn for_members(mut self, config: &Path) -> Result<Self, CliError> {
        let config = Config::load(Some(config))?;
        if self.endpoints.is_empty() {
            self.endpoints = config.members.into_iter().map(|member| member.api_address).collect();
        }

        // No setting names the CA of the node's own certificate. One CA usually signs them all.
        if !config.tls_cert.is_empty() && self.ca().is_none() {
            let ca_files = [config.tls_client_ca, config.peer_tls_ca];
            self.ca = ca_files.into_iter().find(|path| !path.is_empty()).map(PathBuf::from);
        }
        self.with_credentials()
    }

    /// Resolves the endpoints and loads the credentials. The client reloads the credentials when it
    /// needs to, so that they can be rotated while a command runs.
    pub(crate) fn with_credentials(mut self) -> Result<Self, CliError> {
        // `OARLOCK_CLUSTER` describes the endpoints of the environment, and not those of a flag.
        let cluster = variable("OARLOCK_CLUSTER").filter(|_| self.endpoints.is_empty());
        if self.endpoints.is_empty() {
            Options::check_endpoint_variable().map_err(|error| CliError::usage(error.0))?;
        }

        let (source, endpoint_list) = if !self.endpoints.is_empty() {
            ("--endpoint", self.endpoints.join(","))
        } else if let Some(endpoint_list) = variable("OARLOCK_ENDPOINTS") {
            ("OARLOCK_ENDPOINTS", endpoint_list)
        } else {
            ("--endpoint", Options::default().endpoints.join(","))
        };

        // One endpoint with `https://` enables TLS for all of them. An explicit CA also enables it,
        // and replaces the system's trust store.
        let has_https =
            text::list(&endpoint_list).filter_map(Endpoint::parse).any(|url| url.is_https());
        if self.ca().is_some() {
            self.tls_mode = TlsMode::Ca;
        } else if has_https {
            self.tls_mode = TlsMode::SystemTrustStore;
        }
        self.endpoints = parse_endpoints(source, &endpoint_list)?;

        let files = self.read_credentials()?;
        if files.client_certificate.is_some() && !self.uses_tls() {
            return Err(CliError::usage(
                "a client certificate requires TLS: add --ca FILE, or use https:// endpoints",
            ));
        }
        let mut identity = self.with_id_token(files.identity(&self)?)?;
        if let Some(cluster) = cluster {
            let invalid = |error| CliError::usage(format!("OARLOCK_CLUSTER: {error}"));
            identity = identity.with_cluster(cluster.parse().map_err(invalid)?);
        }

        // A token file can be briefly empty while it is rewritten. With `had_token`, a reload then
        // keeps the previous token.
        let globals = self.clone();
        let had_token = files.token.is_some();
        self.identity = identity.renewed_by(move || globals.reload_identity(had_token));
        Ok(self)
    }

    /// Reads the credentials again for a running client. Returns `None` if they are unusable at the
    /// moment, so that the client continues with the previous ones.
    fn reload_identity(&self, had_token: bool) -> Option<Identity> {
        let files = self.read_credentials().ok()?;

        // A token file can be briefly empty while it is rewritten.
        if had_token && files.token.is_none() {
            return None;
        }
        files.identity(self).ok()
    }

    /// Returns the identity that a running client has after it has reloaded the CA file, or `None`
    /// if the client uses no CA file or the credentials cannot be read.
    pub(crate) fn identity_with_reloaded_ca(&self) -> Option<Identity> {
        if self.tls_mode != TlsMode::Ca {
            return None;
        }
        let files = self.read_credentials().ok()?;
        files.identity(self).ok()
    }

    /// Returns an identity with only the caller's access token or JWT.
    pub(crate) fn token_identity(&self) -> Result<Identity, CliError> {
        let token = self.token()?.unwrap_or_default();
        let identity =
            Identity::default().with_token(&token).map_err(|error| CliError::usage(error.0))?;
        self.with_id_token(identity)
    }

    /// Fetches an ID token from GitHub Actions if there is an audience. An ID token is a JWT with
    /// which the job authenticates, and its audience names the service for which it is valid.
    fn with_id_token(&self, identity: Identity) -> Result<Identity, CliError> {
        let audience = self.audience()?.unwrap_or_default();

        // An enclosing `oarlock run` passes down its own token as `AUDIENCE JWT`. That is of use
        // only for the same audience.
        let inherited = variable(FALLBACK_ID_TOKEN).unwrap_or_default();
        let fallback_jwt = match inherited.split_once(' ') {
            Some((inherited_audience, jwt)) if inherited_audience == audience => Some(jwt),
            Some(_) | None => None,
        };

        match identity.clone().with_audience(&audience) {
            // The cluster may not know the signing key of the new JWT yet. The client then presents
            // the inherited one.
            Ok(identity) => match fallback_jwt {
                Some(jwt) => Ok(identity.with_former_jwt(jwt)),
                None => Ok(identity),
            },
            // GitHub issues no JWT at the moment, so the inherited one is the only credential.
            Err(error) if error.is_transient() => match fallback_jwt {
                Some(jwt) => identity.with_token(jwt).map_err(|error| CliError::usage(error.0)),
                None => Err(CliError::unreachable(error.to_string())),
            },
            Err(error) => Err(CliError::usage(error.to_string())),
        }
    }

    /// Returns the value of [`FALLBACK_ID_TOKEN`] for a child process, if there is an audience.
    /// Asks GitHub to hide it, in case that process prints its environment.
    pub(crate) fn fallback_id_token(&self, client: &Client) -> Option<String> {
        let Ok(Some(audience)) = self.audience() else { return None };
        let jwt = client.last_accepted_jwt()?;

        // A script may copy standard error into a file. The line therefore has only the signature,
        // which is useless alone, and without which the rest is useless.
        if variable("GITHUB_ACTIONS").is_some()
            && let Some((_, signature)) = jwt.rsplit_once('.')
        {
            let _ = writeln!(std::io::stderr(), "::add-mask::{signature}");
        }
        Some(format!("{audience} {jwt}"))
    }

    /// Returns the audience for which to request an ID token from GitHub Actions. That is an
    /// alternative to an access token, so asking for both is an error. A flag for one overrides the
    /// variables for the other, and `--audience ''` overrides `OARLOCK_AUDIENCE`.
    fn audience(&self) -> Result<Option<String>, CliError> {
        if let Some(flag) = &self.audience {
            let audience = trimmed_value(flag);
            if audience.is_some() && self.token_file.is_some() {
                return Err(conflict_error("--audience", "--token-file"));
            }
            return Ok(audience);
        }
        if self.token_file.is_some() {
            return Ok(None);
        }

        // Without either flag, the variables decide.
        let audience = variable("OARLOCK_AUDIENCE");
        if audience.is_some()
            && let Some(token_variable) = token_variable()
        {
            return Err(conflict_error("OARLOCK_AUDIENCE", token_variable));
        }
        Ok(audience)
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
    fn read_credentials(&self) -> Result<CredentialFiles, CliError> {
        let cert_path = path_option(self.cert.as_deref(), "OARLOCK_CERT");
        let key_path = path_option(self.key.as_deref(), "OARLOCK_KEY");
        let client_certificate = match (cert_path, key_path) {
            (Some(cert_path), Some(key_path)) => Some(read_key_pair(&cert_path, &key_path)),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(CliError::usage("a client certificate requires both --cert and --key"));
            }
        };

        // If several files are unreadable, the error is about the CA.
        let ca = match self.ca() {
            Some(path) => Some(read_pem(&path)?),
            None => None,
        };
        let client_certificate = client_certificate.transpose()?;
        Ok(CredentialFiles { ca, client_certificate, token: self.token()? })
    }

    /// Returns the access token or JWT from the token file, or else from `OARLOCK_ACCESS_TOKEN`.
    fn token(&self) -> Result<Option<String>, CliError> {
        // With an audience, the token comes from GitHub.
        if self.audience()?.is_some() {
            return Ok(None);
        }
        let Some(path) = path_option(self.token_file.as_deref(), "OARLOCK_TOKEN_FILE") else {
            return Ok(variable("OARLOCK_ACCESS_TOKEN"));
        };

        match text::access_token(&String::from_utf8_lossy(&read(&path)?)) {
            // An empty file is not an error, because the cluster may not require tokens yet.
            Some("") => Ok(None),
            Some(token) => Ok(Some(token.to_owned())),
            None => Err(CliError::usage(format!(
                "{} does not contain exactly one access token: expected UTF-8 text with a word that \
                 starts with `oarkey1-`, as printed by `oarlock tokens create`, or a JWT",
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
            && path_option(None, "OARLOCK_TOKEN_FILE").is_some_and(|path| path.is_file())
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
        match path_option(self.token_file.as_deref(), "OARLOCK_TOKEN_FILE") {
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
        path_option(self.ca.as_deref(), "OARLOCK_CA")
    }

    pub(crate) fn tls_mode(&self) -> &TlsMode {
        &self.tls_mode
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls_mode != TlsMode::Plaintext
    }

    /// The URL of the proxy. `--proxy ''` overrides the variable.
    fn proxy(&self) -> Option<String> {
        match &self.proxy {
            Some(flag) => trimmed_value(flag),
            None => variable("OARLOCK_PROXY"),
        }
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
        read_pem(&self.ca()?).ok()
    }

    /// Returns true if the caller has neither an access token nor a client certificate.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.identity.bearer().is_none()
            && path_option(self.cert.as_deref(), "OARLOCK_CERT").is_none()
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

    /// Like [`Self::show`], but renders the value with `for_terminal` on a terminal. Piped output
    /// uses `as_text`.
    pub(crate) fn draw<T: Serialize>(
        &self,
        value: &T,
        for_terminal: impl FnOnce(&T, &Screen) -> String,
        as_text: impl FnOnce(&T) -> String,
    ) {
        match self.screen() {
            Some(screen) => Screen::print(&for_terminal(value, &screen)),
            None => self.show(value, as_text),
        }
    }

    /// Prints the result of a command: formatted by `as_text`, or as JSON with `--output json`.
    pub(crate) fn show<T: Serialize>(&self, value: &T, as_text: impl FnOnce(&T) -> String) {
        match self.output {
            Output::Text => print_text(&as_text(value)),
            Output::Json => {
                let line = serde_json::to_string(value).unwrap_or_default() + "\n";
                print(&escape_json(&line));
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
    /// Combines these credentials with the proxy and the TLS mode of `globals`.
    fn identity(&self, globals: &GlobalArgs) -> Result<Identity, CliError> {
        let proxy = globals.proxy().unwrap_or_default();
        let plaintext = Identity::default().with_proxy(&proxy).map_err(|error| {
            CliError::usage(format!("{error}; check --proxy and OARLOCK_PROXY"))
        })?;

        let key_pair = self.client_certificate.as_ref();
        let certified = key_pair.map(|(certificate, key)| Certified { certificate, key });
        let with_tls = match &self.ca {
            Some(ca) => plaintext.with_tls(ca, certified),
            None if globals.tls_mode == TlsMode::SystemTrustStore => {
                plaintext.with_system_tls(certified)
            }
            None => Ok(plaintext),
        };
        let mut identity = with_tls
            .map_err(|error| CliError::usage(format!("{error}; check --ca, --cert and --key")))?;

        if let Some(token) = &self.token {
            identity = identity.with_token(token).map_err(|error| CliError::usage(error.0))?;
        }

        // `--insecure` allows sending a token without TLS. If there is no token, and no audience to
        // fetch one for, its variable is not read, so an invalid value is no error.
        let has_token = self.token.is_some() || globals.audience()?.is_some();
        if has_token && (globals.insecure || insecure_from_env()?) {
            identity = identity.insecure();
        }
        Ok(identity)
    }
}

fn conflict_error(audience_source: &str, token_source: &str) -> CliError {
    CliError::usage(format!(
        "{audience_source} conflicts with {token_source}; set only one of them"
    ))
}

/// Returns the name of the environment variable that supplies a token, if any.
fn token_variable() -> Option<&'static str> {
    ["OARLOCK_TOKEN_FILE", "OARLOCK_ACCESS_TOKEN"].into_iter().find(|name| variable(name).is_some())
}

/// Returns the path from a flag, falling back to an environment variable. An empty variable is
/// treated as unset.
fn path_option(flag: Option<&Path>, variable_name: &str) -> Option<PathBuf> {
    if let Some(path) = flag {
        return Some(trimmed_path(path));
    }

    let path = trimmed_path(Path::new(&std::env::var_os(variable_name)?));
    if path.as_os_str().is_empty() { None } else { Some(path) }
}

/// Strips whitespace and quotes around a path. A path that is not UTF-8 is returned unchanged.
fn trimmed_path(path: &Path) -> PathBuf {
    match path.to_str() {
        Some(path) => PathBuf::from(text::value(path)),
        None => path.to_owned(),
    }
}

fn insecure_from_env() -> Result<bool, CliError> {
    let Some(value) = variable("OARLOCK_INSECURE") else { return Ok(false) };
    text::truth(&value).ok_or_else(|| {
        CliError::usage(format!("OARLOCK_INSECURE must be true or false, not {value:?}"))
    })
}

/// Parses an endpoint list. For example, `a:1, http://b/c/` yields `a:1` and `b:80/c`. `source` is
/// the flag or variable to name in an error.
fn parse_endpoints(source: &str, endpoint_list: &str) -> Result<Vec<String>, CliError> {
    let mut addresses = Vec::new();
    for entry in text::list(endpoint_list) {
        let Some(endpoint) = Endpoint::parse(entry) else {
            let shown = text::quotable(entry);
            return Err(CliError::usage(format!(
                "invalid endpoint {shown:?} in {source}: expected HOST:PORT, such as node-1:7400, \
                 or a URL, such as https://gateway.example/oarlock"
            )));
        };
        addresses.push(endpoint.to_string());
    }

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
fn read_pem(path: &Path) -> Result<Vec<u8>, CliError> {
    let bytes = match path.to_str() {
        Some(text) if text.contains(text::PEM_MARKER) => text.as_bytes().to_vec(),
        Some(_) | None => read(path)?,
    };
    // The client parses the bytes again, but could not name the file in its error.
    pem::sections(&bytes).map_err(|error| unreadable(path, &error))?;
    Ok(bytes)
}

/// Reads a certificate and its private key.
fn read_key_pair(cert_path: &Path, key_path: &Path) -> Result<(Vec<u8>, Vec<u8>), CliError> {
    Ok((read_pem(cert_path)?, read_pem(key_path)?))
}

/// Builds the error for an unreadable file, without quoting a secret that was given as the path.
fn unreadable(path: &Path, error: &dyn fmt::Display) -> CliError {
    let argument = path.to_str().unwrap_or_default();
    if argument.contains(text::PEM_MARKER) {
        return CliError::usage(format!("cannot read the PEM text: {error}"));
    }
    if text::is_secret(argument) {
        return CliError::usage(
            "expected a file path, but got an access token; put the access token into \
             OARLOCK_ACCESS_TOKEN",
        );
    }
    CliError::usage(format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_given_as_path_is_never_quoted_in_errors() {
        let token = Path::new("oarkey1-0123456789abcdef-secret");
        let key = Path::new("-----BEGIN PRIVATE KEY-----\\nsecret\\n-----END PRIVATE KEY-----");
        for message in [read(token).map(drop), read_pem(key).map(drop)] {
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
        let text = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----";
        let file = tempfile::NamedTempFile::new().expect("create a file");
        std::fs::write(file.path(), text).expect("write the certificate");
        for given in [text, file.path().to_str().expect("the path is UTF-8")] {
            let flag = format!("--ca={given}");
            let Arguments { globals } = clap::Parser::parse_from(["oarlock", &flag]);
            assert_eq!(globals.ca_pem().as_deref(), Some(text.as_bytes()), "{given}");
        }
    }

    #[test]
    fn endpoints_are_normalized_and_validated() {
        let read = |given: &str| parse_endpoints("--endpoint", given).ok();
        let both = Some(vec!["a:1".to_owned(), "[::1]:2".to_owned()]);
        assert_eq!(read(" a:1, [::1]:2\r\n"), both);
        assert_eq!(read("\"http://a:1/,https://[::1]:2\""), both);
        for wrong in ["a", "a:", ":1", "a:port", "a:1/path?query", "a:70000", ","] {
            assert_eq!(read(wrong), None, "{wrong:?}");
        }
    }
}
