//! Diagnoses why no node returns a usable response.
//!
//! The client retries a request until its deadline, because most failures are transient. A missing
//! access token, a TLS mismatch or an invalid server certificate is not: the user would wait for
//! the whole timeout and then see only "unreachable". A command that has not finished within a
//! second therefore probes its endpoints in parallel, and fails early with specific advice.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use oarlock_client::wire::{Cluster, Problem, ProblemExtensions, Stoppage};
use oarlock_client::{ClientError, Options};
use oarlock_tls::cert_store::authority;
use oarlock_tls::explain::explain;
use rustls::Error;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::probe;
use crate::cli::output::rejection::{TLS_ADVICE, TLS_REQUIRED, sentence};

/// Time after which the endpoints of an unfinished command are probed.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(1);
/// Timeout for querying one node. A healthy node responds immediately, and `status` has 3 s for all
/// nodes.
pub(crate) const NODE_DEADLINE: Duration = Duration::from_secs(2);
/// Time without a response after which a node is checked for a protocol mismatch.
const EXAMINED_AFTER: Duration = Duration::from_millis(300);

const NO_LEADER: &str = "no node is in contact with a leader";
const UNRESOLVED: &str = "cannot resolve the host name";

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
    /// The TCP connection failed.
    NotListening(String),
    /// The request timed out, or the response was unusable.
    Unresponsive(String),
}

pub(crate) const PLAINTEXT_ADVICE: &str =
    "this node does not use TLS: remove --ca, and https:// from the endpoints";

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(problem) => {
                f.write_str(&sentence(problem, &ProblemExtensions::default()))
            }
            Self::TlsRequired => f.write_str(TLS_ADVICE),
            Self::PlaintextOnly => f.write_str(PLAINTEXT_ADVICE),
            Self::NeedsToken(why)
            | Self::BadCertificate(why)
            | Self::NotListening(why)
            | Self::Unresponsive(why) => f.write_str(why),
        }
    }
}

impl ProbeError {
    /// Returns true if the node may be down. For the other variants, it is running and the
    /// configuration has to be fixed.
    pub(crate) fn is_unresponsive(&self) -> bool {
        matches!(self, Self::NotListening(_) | Self::Unresponsive(_))
    }

    /// Returns true if the node's host reported that nothing listens at the address. After any
    /// other error, such as a failed DNS lookup, the node may be running.
    pub(crate) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::NotListening(why) if why.contains("refused"))
    }

    /// Formats an address for a list of unresponsive nodes. It points out a failed DNS lookup, which
    /// the user would otherwise mistake for a node that is down.
    pub(crate) fn label(&self, address: &str) -> String {
        match self {
            Self::NotListening(why) if why.contains(UNRESOLVED) => {
                format!("{address} ({UNRESOLVED})")
            }
            _ => address.to_owned(),
        }
    }
}

/// Queries the cluster status from one node.
pub(crate) async fn query(globals: &GlobalArgs, address: &str) -> Result<Cluster, ProbeError> {
    let client = globals.client_at(address, NODE_DEADLINE);
    let examined = async {
        sleep(EXAMINED_AFTER).await;
        examine(globals, address).await
    };
    let response = tokio::select! {
        response = client.cluster() => response,
        Some(reason) = examined => return Err(reason),
    };
    response.map_err(|error| match error {
        ClientError::Refused(problem) if problem.status == 401 && globals.is_anonymous() => {
            ProbeError::NeedsToken(globals.token_advice())
        }
        ClientError::Refused(problem) if problem.kind == TLS_REQUIRED => ProbeError::TlsRequired,
        ClientError::Refused(problem) => ProbeError::Rejected(problem),
        ClientError::Unreachable(why)
        | ClientError::Unknown(why)
        | ClientError::Insecure(why)
        | ClientError::Protocol(why) => ProbeError::Unresponsive(why),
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

/// Fetches the alarms (stoppages) that block all grants. Prefers the leader itself if it is among
/// `views`, and otherwise uses a node that is in contact with it.
pub(crate) async fn stoppages<'a>(
    globals: &GlobalArgs,
    views: impl Iterator<Item = (&'a str, &'a Cluster)>,
) -> Result<Vec<Stoppage>, String> {
    // A leader that cannot commit is not ready, but still reports the reason.
    let leads = |view: &Cluster| view.leader_id == Some(view.node_id);
    let useful =
        views.filter(|(_, view)| view.ready || (leads(view) && view.quorum_age_ms.is_some()));
    let nearest = useful.max_by_key(|(_, view)| (view.ready, leads(view)));
    let (address, view) = nearest.ok_or(NO_LEADER)?;
    let responses = globals.client_at(address, NODE_DEADLINE).stoppages().await;
    let is_stall = |stoppage: &Stoppage| stoppage.reason == "commit-stalled";
    if !view.ready && !responses.as_ref().is_ok_and(|it| it.stoppages.iter().any(is_stall)) {
        return Err(NO_LEADER.to_owned());
    }
    responses.map(|response| response.stoppages).map_err(|error| match error {
        ClientError::Refused(problem) if problem.status == 404 => {
            format!("{address} runs an older release that does not report alarms")
        }
        error => error.to_string(),
    })
}

/// Checks an address for a failed connection, a TLS mismatch and an invalid certificate. Returns
/// `None` if it finds none of these.
async fn examine(globals: &GlobalArgs, address: &str) -> Option<ProbeError> {
    if !globals.is_direct() {
        return untrusted_certificate(globals, address).await;
    }
    if let Err(error) = timeout(NODE_DEADLINE, lookup_host(address)).await.ok()? {
        return Some(ProbeError::NotListening(format!("{address}: {UNRESOLVED}: {error}")));
    }
    let stream = match timeout(NODE_DEADLINE, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Some(ProbeError::NotListening(format!("{address}: {error}"))),
        Err(_) => return None,
    };
    if !globals.uses_tls() {
        return is_tls(stream, address).await.then_some(ProbeError::TlsRequired);
    }
    if is_plaintext(stream, address).await {
        return Some(ProbeError::PlaintextOnly);
    }
    match globals.authority() {
        Some(ca) => bad_certificate(&ca, address).await.map(ProbeError::BadCertificate),
        None => untrusted_certificate(globals, address).await,
    }
}

/// Verifies a certificate by connecting as the client does: through the proxy, and with the system's
/// trust store unless there is a CA. The client reports the TLS error only as text.
async fn untrusted_certificate(globals: &GlobalArgs, address: &str) -> Option<ProbeError> {
    let Err(ClientError::Unreachable(why)) = globals.options().identity.connect(address).await
    else {
        return None;
    };
    let (_, cause) = why.split_once("invalid peer certificate: ")?;
    let trusted = if globals.authority().is_some() { "--ca" } else { "the system's trust store" };
    Some(ProbeError::BadCertificate(format!(
        "the server certificate failed verification against {trusted} ({cause}); check the host \
         name, or pass the CA that issued the certificate with --ca FILE"
    )))
}

/// Returns true if a listener serves plaintext HTTP. Sends no credentials.
async fn is_plaintext(stream: TcpStream, address: &str) -> bool {
    let response = timeout(NODE_DEADLINE, probe::get(stream, address, "/livez")).await;
    // Require success: some TLS servers send a plaintext error to a plaintext request.
    matches!(response, Ok(Ok(response)) if response.starts_with("HTTP/1.1 200"))
}

/// Verifies a node's certificate against the given CA, and describes the failure if there is one.
async fn bad_certificate(ca: &[u8], address: &str) -> Option<String> {
    let roots = authority(Path::new("--ca"), ca).ok()?;
    let handshaking = async {
        let stream = TcpStream::connect(address).await?;
        probe::handshake(stream, address, Some(roots)).await
    };
    let error = timeout(NODE_DEADLINE, handshaking).await.ok()?.err()?;
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(inner, Some(Error::InvalidCertificate(_))).then(|| explain(&error))
}

/// Returns true if a listener takes part in a TLS handshake.
async fn is_tls(stream: TcpStream, address: &str) -> bool {
    match timeout(NODE_DEADLINE, probe::handshake(stream, address, None)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            let error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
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
    let soon = async {
        sleep(DIAGNOSE_AFTER).await;
        mismatch(globals).await
    };
    let done = tokio::select! {
        done = &mut work => done,
        Some(mismatch) = soon => return Err(mismatch),
    };
    match done {
        Err(failure) if failure.is_no_response() => match mismatch(globals).await {
            Some(mismatch) => Err(mismatch),
            None => Err(with_first_steps(globals, failure).await),
        },
        Err(failure) if failure.kind() == Some("unauthenticated") && globals.is_anonymous() => {
            Err(failure.with_message(globals.token_advice()))
        }
        done => done,
    }
}

/// Adds getting-started advice to an error if the default endpoints are in use and nothing listens
/// on any of them.
async fn with_first_steps(globals: &GlobalArgs, failure: CliError) -> CliError {
    let addresses = globals.addresses();
    if addresses != Options::default().endpoints {
        return failure;
    }
    let found = join_all(addresses.iter().map(|address| examine(globals, address))).await;
    if !found.iter().all(|it| matches!(it, Some(ProbeError::NotListening(_)))) {
        return failure;
    }
    let text = format!(
        "{}\n  No node is running on this host. Start a cluster with `oarlock dev`, or set OARLOCK_ENDPOINTS",
        failure.text
    );
    failure.with_message(text)
}

/// Returns an error if TLS misconfiguration prevents communication with every running node. Returns
/// `None` if any node may have received the command's request.
async fn mismatch(globals: &GlobalArgs) -> Option<CliError> {
    // Most slow commands are just waiting for a lock, and one probe is enough to confirm that.
    let mut others = globals.addresses();
    let first = others.drain(..1).collect();
    let mut results = query_all(globals, first).await;
    if results.iter().any(|(_, response)| response.is_ok()) {
        return None;
    }
    results.extend(query_all(globals, others).await);
    let mut found = None;
    let mut bad = None;
    for (address, response) in results {
        match response {
            Err(reason @ (ProbeError::TlsRequired | ProbeError::PlaintextOnly)) => {
                found.get_or_insert_with(|| CliError::usage(format!("{address}: {reason}")));
            }
            Err(ProbeError::NotListening(_)) => {}
            Err(reason @ ProbeError::BadCertificate(_)) => bad = bad.or(Some((address, reason))),
            Ok(_)
            | Err(
                ProbeError::NeedsToken(_) | ProbeError::Rejected(_) | ProbeError::Unresponsive(_),
            ) => {
                return None;
            }
        }
    }
    found.or_else(|| bad.map(|(address, reason)| CliError::usage(format!("{address}: {reason}"))))
}
