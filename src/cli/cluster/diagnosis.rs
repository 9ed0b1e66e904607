//! Diagnoses why no node returns a usable response.
//!
//! The client retries a request until its deadline, because most failures are transient. A missing
//! access token, a TLS mismatch or an invalid server certificate is not: the user would wait for
//! the whole timeout and then see only "unreachable". A command that has not finished within a
//! second therefore probes its endpoints in parallel, and fails early with specific advice.
//!
//! The diagnosis must never fail a healthy command. It reports a TLS problem only if the client's
//! own settings fail to connect, and aborts a command only if every running node has such a
//! problem.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::{LocalBoxFuture, join_all};
use hyper::StatusCode;
use oarlock_client::wire::{Cluster, Problem, Stoppage};
use oarlock_client::{Cause, ClientError, Identity, Options, Reason, dial};
use oarlock_tls::cert_store::authority;
use oarlock_tls::explain::explain;
use rustls::Error;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::cluster::global_args::{GlobalArgs, TlsMode};
use crate::cli::cluster::probe;
use crate::cli::flags::warning::warn;
use crate::cli::output::error::INSECURE_ADVICE;
use crate::cli::output::rejection::{self, TLS_ADVICE, TLS_REQUIRED, UNKNOWN};

/// Time after which the endpoints of an unfinished command are probed.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(1);
/// Timeout for querying one node, after its name is resolved. A healthy node responds immediately,
/// and `status` has 3 s for all nodes.
pub(crate) const NODE_DEADLINE: Duration = Duration::from_secs(2);
/// Time without a response after which a node is checked for a protocol mismatch.
const EXAMINED_AFTER: Duration = Duration::from_millis(300);

pub(crate) const NO_LEADER: &str = "no node is in contact with a leader";

/// The reason why a node returned no usable response when the CLI probed it to diagnose a
/// connection problem, such as a missing access token or a TLS mismatch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProbeError {
    /// The node requires credentials, and the caller has none.
    NeedsToken(String),
    /// The node rejected the request.
    Rejected(Box<Problem>),
    /// The node uses TLS, and the caller does not.
    TlsRequired,
    /// The caller uses TLS, and the node does not.
    PlaintextOnly,
    /// The node is running, but its certificate fails verification.
    BadCertificate(String),
    /// The client sent no request, because it would have exposed the access token in plaintext.
    Insecure(String),
    /// The address responded, but not as a node does.
    UnexpectedResponse(String),
    /// The node is running, but waits to bootstrap, join or restore. Contains its reason.
    Starting(String),
    /// The DNS lookup failed, or has not finished.
    Unresolved(String),
    /// The TCP connection failed.
    NotListening(String, io::ErrorKind),
    /// The request timed out, or the node could not serve it.
    Unresponsive(Reason),
}

pub(crate) const PLAINTEXT_ADVICE: &str =
    "this node does not use TLS: remove --ca, and https:// from the endpoints";

pub(crate) const DNS_ADVICE: &str = "check the host names, and the name servers of this host";

pub(crate) const NOT_A_NODE_ADVICE: &str =
    "check that --endpoint is the address of an oarlock node";

const FIRST_STEPS: &str =
    "No node is running on this host. Start a cluster with `oarlock dev`, or set OARLOCK_ENDPOINTS";

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(problem) => f.write_str(&rejection::describe(problem)),
            Self::TlsRequired => f.write_str(TLS_ADVICE),
            Self::PlaintextOnly => f.write_str(PLAINTEXT_ADVICE),
            Self::Insecure(cause) => write!(f, "{cause}; {INSECURE_ADVICE}"),
            Self::UnexpectedResponse(reason) => {
                write!(f, "unexpected response ({reason}); {NOT_A_NODE_ADVICE}")
            }
            Self::NeedsToken(message)
            | Self::BadCertificate(message)
            | Self::Starting(message)
            | Self::Unresolved(message)
            | Self::NotListening(message, _) => f.write_str(message),
            Self::Unresponsive(reason) => reason.fmt(f),
        }
    }
}

impl ProbeError {
    /// Returns true if the node is down, unreachable or too busy to serve the request.
    pub(crate) fn is_unresponsive(&self) -> bool {
        matches!(self, Self::Unresolved(_) | Self::NotListening(..) | Self::Unresponsive(_))
    }

    /// Returns the description of the failure if the node could not serve the request for this cause.
    pub(crate) fn detail(&self, cause: Cause) -> Option<&str> {
        let Self::Unresponsive(reason) = self else { return None };
        reason.detail(cause)
    }

    pub(crate) fn is_unresolved(&self) -> bool {
        matches!(self, Self::Unresolved(_))
    }

    pub(crate) fn is_starting(&self) -> bool {
        matches!(self, Self::Starting(_))
    }

    /// Returns true if something other than a node responded. The endpoint may be wrong, but its
    /// node may also be down, behind a proxy or at an address that has been reused.
    pub(crate) fn is_foreign_response(&self) -> bool {
        matches!(self, Self::UnexpectedResponse(_))
    }

    /// Returns true if the node's host reported that nothing listens at the address. After any
    /// other error, such as a failed DNS lookup, the node may be running.
    pub(crate) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::NotListening(_, io::ErrorKind::ConnectionRefused))
    }

    /// Formats an address for a list of unresponsive nodes. It points out a failed DNS lookup or a
    /// foreign response, which the user would otherwise mistake for a node that is down.
    pub(crate) fn label(&self, address: &str) -> String {
        match self {
            Self::Unresolved(problem) => format!("{address} ({problem})"),
            Self::UnexpectedResponse(reason) => {
                format!("{address} (unexpected response: {reason})")
            }
            _ => address.to_owned(),
        }
    }
}

/// Lists the nodes that are starting with their reasons, and then the addresses of the other
/// failures. Returns `None` if no node is starting.
pub(crate) fn describe_starting_nodes(failures: &[(&str, &ProbeError)]) -> Option<String> {
    let mut addresses_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut others = Vec::new();
    for &(address, error) in failures {
        match error {
            ProbeError::Starting(reason) => {
                addresses_by_reason.entry(reason).or_default().push(address);
            }
            _ => others.push(error.label(address)),
        }
    }
    if addresses_by_reason.is_empty() {
        return None;
    }

    let mut descriptions = Vec::new();
    for (reason, addresses) in addresses_by_reason {
        descriptions.push(format!("{}: {reason}", addresses.join(", ")));
    }
    if !others.is_empty() {
        descriptions.push(format!("unreachable: {}", others.join(", ")));
    }
    Some(descriptions.join("; "))
}

/// Queries the cluster status from one node.
pub(crate) async fn query(globals: &GlobalArgs, address: &str) -> Result<Cluster, ProbeError> {
    // A DNS lookup can take much longer than `NODE_DEADLINE`, so it runs first. The connections
    // below reuse its result.
    let time_limit = globals.timeout().max(NODE_DEADLINE);
    globals.resolve(address, time_limit).await.map_err(ProbeError::Unresolved)?;

    // The client would retry a failed connection until its deadline. If the node is slow to
    // respond, the connection is therefore examined while the request continues.
    let client = globals.client_at(address, NODE_DEADLINE);
    let examination = async {
        sleep(EXAMINED_AFTER).await;
        examine(globals, address).await
    };
    let response = tokio::select! {
        response = client.cluster() => response,
        Some(error) = examination => return Err(error),
    };

    response.map_err(|error| match error {
        // These two rejections get their own advice: the node wants a token and none was sent, or
        // it wants TLS.
        ClientError::Refused(problem) if problem.status == 401 && globals.is_anonymous() => {
            ProbeError::NeedsToken(globals.token_advice())
        }
        ClientError::Refused(problem) if problem.kind == TLS_REQUIRED => ProbeError::TlsRequired,
        // Every release has this route.
        ClientError::Refused(problem) if problem.kind == "not-found" && address.contains('/') => {
            ProbeError::UnexpectedResponse(
                "the API is not under this path; the CLI adds /v1 itself".to_owned(),
            )
        }
        ClientError::Refused(problem) => ProbeError::Rejected(problem),
        ClientError::Insecure(reason) => ProbeError::Insecure(reason),
        ClientError::Protocol(reason) => ProbeError::UnexpectedResponse(reason),
        ClientError::Unreachable(reason) | ClientError::Unknown(reason) => {
            match reason.detail(Cause::Starting) {
                Some(detail) => ProbeError::Starting(detail.to_owned()),
                None => ProbeError::Unresponsive(reason),
            }
        }
        error => ProbeError::Unresponsive(error.to_string().into()),
    })
}

/// Queries the cluster status from the given nodes concurrently.
pub(crate) async fn query_all(
    globals: &GlobalArgs,
    addresses: Vec<String>,
) -> Vec<(String, Result<Cluster, ProbeError>)> {
    let requests = addresses.into_iter().map(|address| async {
        let response = query(globals, &address).await;
        (address, response)
    });
    join_all(requests).await
}

/// Fetches the alarms (stoppages) that block all grants. `statuses` has the address and the cluster
/// status of each node that responded. Prefers the leader itself, and otherwise uses a node that is
/// in contact with it.
pub(crate) async fn stoppages<'a>(
    globals: &GlobalArgs,
    statuses: impl Iterator<Item = (&'a str, &'a Cluster)>,
) -> Result<Vec<Stoppage>, String> {
    // A node is ready if it can serve up-to-date reads. A leader that cannot commit is not, but
    // still reports the reason. It is asked only if a quorum has acknowledged it.
    let best_source = statuses
        .filter(|(_, status)| status.ready || (is_leader(status) && status.quorum_age_ms.is_some()))
        .max_by_key(|(_, status)| (status.ready, is_leader(status)));
    let Some((address, status)) = best_source else { return Err(NO_LEADER.to_owned()) };

    let response = globals.client_at(address, NODE_DEADLINE).stoppages().await;

    // Unless a stalled commit explains why that leader is not ready, it counts as no leader.
    let is_commit_stalled = response.as_ref().is_ok_and(|response| {
        response.stoppages.iter().any(|stoppage| stoppage.reason == "commit-stalled")
    });
    if !status.ready && !is_commit_stalled {
        return Err(NO_LEADER.to_owned());
    }

    response.map(|response| response.stoppages).map_err(|error| error.to_string())
}

/// Whether the node that returned this status considers itself the leader.
pub(crate) fn is_leader(status: &Cluster) -> bool {
    status.leader_id == Some(status.node_id)
}

/// Checks an address for a failed connection, a TLS mismatch and an invalid certificate. Returns
/// `None` if it finds none of these.
async fn examine(globals: &GlobalArgs, address: &str) -> Option<ProbeError> {
    // A proxy or a gateway must not be bypassed, so only the client's own way to connect is tested.
    if !globals.is_direct() {
        let error = connection_error(&globals.client_options().identity, address).await?;
        return diagnose_certificate(globals, address, &error).await;
    }

    // A timeout proves nothing about the node: it may only be slow.
    let stream = match timeout(NODE_DEADLINE, dial(address)).await.ok()? {
        Ok(stream) => stream,
        Err(error) => {
            return Some(ProbeError::NotListening(format!("{address}: {error}"), error.kind()));
        }
    };

    // A load balancer may serve both protocols on one port. That the other protocol works is
    // therefore a mismatch only if the client's own protocol fails.
    if !globals.uses_tls() {
        let requires_tls =
            is_tls(stream, address).await && serves_plaintext(address).await == Some(false);
        return requires_tls.then_some(ProbeError::TlsRequired);
    }
    // The client uses TLS, and the remaining checks open their own connections.
    drop(stream);

    // If the client can connect, its TLS settings are right.
    let error = connection_error(&globals.client_options().identity, address).await?;
    // A certificate error proves that the node speaks TLS, so only another error can mean that it
    // serves nothing but plaintext.
    if !error.has_cause(Cause::UntrustedNode) && serves_plaintext(address).await == Some(true) {
        return Some(ProbeError::PlaintextOnly);
    }
    diagnose_certificate(globals, address, &error).await
}

/// Connects as a client with this identity does, including the proxy and the TLS handshake. Returns
/// the error if the node cannot be reached that way.
async fn connection_error(identity: &Identity, address: &str) -> Option<Reason> {
    match identity.connect(address).await {
        Err(ClientError::Unreachable(error)) => Some(error),
        Ok(_) | Err(_) => None,
    }
}

/// Returns a [`ProbeError::BadCertificate`] with advice if the client's connection `error` is a
/// rejection of the node's certificate.
async fn diagnose_certificate(
    globals: &GlobalArgs,
    address: &str,
    error: &Reason,
) -> Option<ProbeError> {
    let reason = error.detail(Cause::UntrustedNode)?;

    // The CA may have been rotated since the command started, and a running client follows that. If
    // the new CA file works, there is nothing to report.
    if let Some(reloaded) = globals.identity_with_reloaded_ca()
        && connection_error(&reloaded, address).await.is_none()
    {
        return None;
    }

    let message = match globals.tls_mode() {
        TlsMode::Pinned(path) => format!(
            "the node presents a different certificate than {}; if that file has changed, send the \
             node SIGHUP",
            path.display()
        ),
        TlsMode::Ca => match explain_rejection_by_ca(globals, address).await {
            Some(explanation) => explanation,
            None => verification_advice("--ca", reason),
        },
        TlsMode::SystemTrustStore | TlsMode::Plaintext => {
            verification_advice("the system's trust store", reason)
        }
    };
    Some(ProbeError::BadCertificate(message))
}

fn verification_advice(trusted: &str, reason: &str) -> String {
    format!(
        "the server certificate failed verification against {trusted} ({reason}); check the host \
         name, or pass the CA that issued the certificate with --ca FILE"
    )
}

/// Repeats a handshake that the client has rejected, because the error value gives a more precise
/// message than the client's text. Returns `None` if the rejection cannot be reproduced.
async fn explain_rejection_by_ca(globals: &GlobalArgs, address: &str) -> Option<String> {
    if !globals.is_direct() {
        return None;
    }
    let roots = authority(Path::new("--ca"), &globals.ca_pem()?).ok()?;

    let handshake = async {
        let stream = dial(address).await?;
        probe::handshake(stream, address, Some(roots)).await
    };
    let Ok(Err(error)) = timeout(NODE_DEADLINE, handshake).await else {
        return None;
    };
    match tls_error(&error) {
        Some(Error::InvalidCertificate(_)) => Some(explain(&error)),
        Some(_) | None => None,
    }
}

/// Returns the TLS error inside the error of a handshake, or `None` if the transport failed.
fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns whether a listener serves plaintext HTTP, or `None` if it is too slow to tell. Sends no
/// credentials.
async fn serves_plaintext(address: &str) -> Option<bool> {
    let uses_tls = false;
    let response = timeout(NODE_DEADLINE, probe::get(address, "/livez", uses_tls)).await.ok()?;

    // Require success: some TLS servers send a plaintext error to a plaintext request.
    Some(response.is_ok_and(|response| response.status() == StatusCode::OK))
}

/// Returns true if a listener takes part in a TLS handshake.
async fn is_tls(stream: TcpStream, address: &str) -> bool {
    match timeout(NODE_DEADLINE, probe::handshake(stream, address, None)).await {
        Ok(Ok(_)) => true,
        // Only a TLS server sends a certificate or an alert, even if the handshake then fails.
        Ok(Err(error)) => {
            let error = tls_error(&error);
            matches!(error, Some(Error::InvalidCertificate(_) | Error::AlertReceived(_)))
        }
        Err(_) => false,
    }
}

/// Runs a command. If it is slow or gets no response, probes the endpoints and returns a more
/// specific error where possible.
pub(crate) async fn with_diagnosis<T>(
    globals: &GlobalArgs,
    mut work: LocalBoxFuture<'_, Result<T, CliError>>,
) -> Result<T, CliError> {
    let result = tokio::select! {
        result = &mut work => result,
        Some(error) = diagnose_slow_command(globals) => return Err(error),
    };

    match result {
        Err(error) if error.is_no_response() => Err(diagnose_no_response(globals, error).await),
        Err(error) if error.kind() == Some("unauthenticated") && globals.is_anonymous() => {
            Err(error.with_message(globals.token_advice()))
        }
        Err(error) if error.kind() == Some("not-found") && globals.has_gateway() => {
            Err(diagnose_unknown_route(globals, error).await)
        }
        result => result,
    }
}

/// Tells a wrong path in an endpoint from a node that is too old for the request.
async fn diagnose_unknown_route(globals: &GlobalArgs, error: CliError) -> CliError {
    for (address, response) in query_all(globals, globals.addresses()).await {
        if let Err(reason @ ProbeError::UnexpectedResponse(_)) = response {
            return error.with_message(format!("{address}: {reason}"));
        }
    }
    error
}

/// Waits for [`DIAGNOSE_AFTER`], and returns the error with which to abort a command that no running
/// node can serve.
async fn diagnose_slow_command(globals: &GlobalArgs) -> Option<CliError> {
    sleep(DIAGNOSE_AFTER).await;

    // The command continues, because a script may just have started `oarlock dev`.
    if is_dev_cluster_missing(globals).await {
        warn(&format!("cannot connect, and retrying. {FIRST_STEPS}"));
    }
    find_tls_mismatch(globals, globals.addresses()).await.map(CliError::usage)
}

/// Returns a more specific error for a command that got no usable response.
async fn diagnose_no_response(globals: &GlobalArgs, error: CliError) -> CliError {
    // The command has already waited for the DNS lookups, and its error names those that hang. So
    // only addresses that resolve at once are probed, and without any the error stands.
    let mut resolved = Vec::new();
    for address in globals.addresses() {
        if globals.resolve(&address, Duration::ZERO).await.is_ok() {
            resolved.push(address);
        }
    }
    if resolved.is_empty() {
        return error;
    }

    // If TLS is not the cause, the user may not have started a cluster yet.
    let Some(mismatch) = find_tls_mismatch(globals, resolved).await else {
        if is_dev_cluster_missing(globals).await {
            let message = format!("{}\n  {FIRST_STEPS}", error.message);
            return error.with_message(message);
        }
        return error;
    };

    // An unknown outcome means that a request was sent, and the exit code has to keep saying so.
    if error.exit_code == UNKNOWN {
        let message = format!("{}\n  {mismatch}", error.message);
        return error.with_message(message);
    }
    CliError::usage(mismatch)
}

/// Returns true if the default endpoints are in use, and nothing listens on any of them.
async fn is_dev_cluster_missing(globals: &GlobalArgs) -> bool {
    let addresses = globals.addresses();
    if addresses != Options::default().endpoints || !globals.is_direct() {
        return false;
    }

    let connections = addresses.iter().map(|address| timeout(NODE_DEADLINE, dial(address)));
    join_all(connections).await.iter().all(|connection| matches!(connection, Ok(Err(_))))
}

/// Probes some endpoints, and describes the TLS misconfiguration that prevents communication with
/// every running node. Returns `None` if any running node may be able to receive requests.
/// `addresses` must not be empty.
async fn find_tls_mismatch(globals: &GlobalArgs, mut addresses: Vec<String>) -> Option<String> {
    // Most slow commands are just waiting for a lock, and one probe is enough to confirm that.
    let first = addresses.drain(..1).collect();
    let mut results = query_all(globals, first).await;
    if results.iter().any(|(_, response)| matches!(response, Ok(_) | Err(ProbeError::Starting(_))))
    {
        return None;
    }
    results.extend(query_all(globals, addresses).await);

    let mut wrong_protocol = None;
    let mut bad_certificate = None;
    for (address, response) in results {
        match response {
            Err(reason @ (ProbeError::TlsRequired | ProbeError::PlaintextOnly)) => {
                wrong_protocol.get_or_insert_with(|| format!("{address}: {reason}"));
            }
            Err(reason @ ProbeError::BadCertificate(_)) => {
                bad_certificate.get_or_insert_with(|| format!("{address}: {reason}"));
            }
            // A node that is down says nothing about the TLS settings.
            Err(ProbeError::Unresolved(_) | ProbeError::NotListening(..)) => {}
            // This node speaks the client's protocol, or may only be slow. The command itself
            // reports an access token that it cannot send.
            Ok(_)
            | Err(
                ProbeError::NeedsToken(_)
                | ProbeError::Rejected(_)
                | ProbeError::Insecure(_)
                | ProbeError::UnexpectedResponse(_)
                | ProbeError::Starting(_)
                | ProbeError::Unresponsive(_),
            ) => {
                return None;
            }
        }
    }

    // Without either, all nodes are down, and TLS is not the problem.
    wrong_protocol.or(bad_certificate)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use axum::Router;
    use clap::Parser;
    use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tempfile::TempDir;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        globals: GlobalArgs,
    }

    /// A new CA, and a certificate for 127.0.0.1 that it has signed.
    struct Pki {
        ca_pem: String,
        certificate: Certificate,
        key: KeyPair,
    }

    impl Pki {
        fn new() -> Self {
            let mut ca_params = CertificateParams::default();
            ca_params.distinguished_name.push(DnType::CommonName, "test CA");
            ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let ca_key = KeyPair::generate().expect("generate the CA's key");
            let ca_pem = ca_params.self_signed(&ca_key).expect("sign the CA").pem();

            let key = KeyPair::generate().expect("generate the node's key");
            let params =
                CertificateParams::new(["127.0.0.1".to_owned()]).expect("the name is valid");
            let issuer = Issuer::new(ca_params, ca_key);
            let certificate = params.signed_by(&key, &issuer).expect("sign the certificate");
            Self { ca_pem, certificate, key }
        }

        /// Starts a listener that completes TLS handshakes and never responds to a request, like a
        /// slow node. Returns its address.
        async fn listen(&self) -> String {
            let key = PrivateKeyDer::try_from(self.key.serialize_der()).expect("a PKCS 8 key");
            let config = ServerConfig::builder_with_provider(oarlock_crypto::provider())
                .with_safe_default_protocol_versions()
                .expect("the provider supports TLS 1.3")
                .with_no_client_auth()
                .with_single_cert(vec![self.certificate.der().clone()], key)
                .expect("the key matches the certificate");
            let acceptor = TlsAcceptor::from(Arc::new(config));

            let (listener, address) = bind().await;
            tokio::spawn(async move {
                let mut connections = Vec::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.extend(acceptor.accept(stream).await.ok());
                }
            });
            address
        }
    }

    async fn bind() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
        let address = listener.local_addr().expect("read the address").to_string();
        (listener, address)
    }

    /// Starts a plaintext server that responds to every request with 200. Returns its address.
    async fn listen_in_plaintext() -> String {
        let (listener, address) = bind().await;
        let router = Router::new().fallback(async || "ok");
        tokio::spawn(async move { axum::serve(listener, router).await });
        address
    }

    fn write(dir: &TempDir, name: &str, content: &str) -> String {
        let path = dir.path().join(name);
        fs::write(&path, content).expect("write the file");
        path.display().to_string()
    }

    /// Returns the options of `--endpoint ADDRESS --ca FILE`.
    fn globals_with_ca(address: &str, ca_file: &str) -> GlobalArgs {
        let arguments = Arguments::parse_from(["oarlock", "--endpoint", address, "--ca", ca_file]);
        arguments.globals.with_credentials().expect("the credentials are valid")
    }

    /// Returns the options of `tokens init --config FILE` for a node with this certificate.
    fn globals_with_pinned(dir: &TempDir, address: &str, pki: &Pki) -> GlobalArgs {
        let certificate = write(dir, "node.crt", &pki.certificate.pem());
        let key = write(dir, "node.key", &pki.key.serialize_pem());
        let settings =
            format!("api_address = '{address}'\ntls_cert = '{certificate}'\ntls_key = '{key}'\n");
        let config = write(dir, "node.toml", &settings);
        let arguments = Arguments::parse_from(["oarlock"]);
        arguments.globals.for_local_node(Path::new(&config)).expect("the configuration is valid")
    }

    async fn finding(globals: &GlobalArgs, address: &str) -> String {
        examine(globals, address).await.expect("the diagnosis finds a problem").to_string()
    }

    #[tokio::test]
    async fn diagnosis_accepts_pinned_certificate() {
        let dir = TempDir::new().expect("create a directory");
        let pki = Pki::new();
        let address = pki.listen().await;

        let globals = globals_with_pinned(&dir, &address, &pki);
        assert_eq!(examine(&globals, &address).await, None);
    }

    #[tokio::test]
    async fn diagnosis_reports_certificate_other_than_pinned() {
        let dir = TempDir::new().expect("create a directory");
        let address = Pki::new().listen().await;

        let globals = globals_with_pinned(&dir, &address, &Pki::new());
        let message = finding(&globals, &address).await;
        assert!(message.contains("a different certificate than"), "{message}");
    }

    #[tokio::test]
    async fn diagnosis_reports_wrong_ca_until_it_is_replaced() {
        let dir = TempDir::new().expect("create a directory");
        let pki = Pki::new();
        let address = pki.listen().await;

        let globals = globals_with_ca(&address, &write(&dir, "ca.crt", &Pki::new().ca_pem));
        let message = finding(&globals, &address).await;
        assert!(message.contains("not signed by the configured CA"), "{message}");

        write(&dir, "ca.crt", &pki.ca_pem);
        assert_eq!(examine(&globals, &address).await, None);
    }

    #[tokio::test]
    async fn diagnosis_reports_plaintext_node_only_to_tls_client() {
        let dir = TempDir::new().expect("create a directory");
        let address = listen_in_plaintext().await;
        let globals = globals_with_ca(&address, &write(&dir, "ca.crt", &Pki::new().ca_pem));
        assert_eq!(examine(&globals, &address).await, Some(ProbeError::PlaintextOnly));

        // The client of `tokens init --config FILE` ignores `--ca`.
        let config = write(&dir, "node.toml", &format!("api_address = '{address}'\n"));
        let arguments = Arguments::parse_from(["oarlock", "--ca", "ca.crt"]);
        let globals =
            arguments.globals.for_local_node(Path::new(&config)).expect("the file is valid");
        assert_eq!(examine(&globals, &address).await, None);
    }

    #[tokio::test]
    async fn diagnosis_keeps_exit_code_of_unknown_outcome() {
        let dir = TempDir::new().expect("create a directory");
        let address = Pki::new().listen().await;
        let globals = globals_with_ca(&address, &write(&dir, "ca.crt", &Pki::new().ca_pem));

        let error = diagnose_no_response(&globals, CliError::unknown("no response")).await;
        assert_eq!(error.exit_code, UNKNOWN, "{}", error.message);
    }
}
