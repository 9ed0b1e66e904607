//! Why nodes give no usable answer: they ask for a token, they speak TLS and the caller does not, or the
//! reverse, their certificate is not good, or they are silent.
//!
//! The client repeats a call until its deadline, because most failures are temporary. These are not. So a command
//! without a quick response examines its endpoints, and ends with advice.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use oarlock_client::wire::{Cluster, Problem, ProblemExtensions, Stoppage};
use oarlock_client::{ClientError, Options};
use oarlock_tls::cert_store::authority;
use oarlock_tls::explain::explain;
use rustls::Error;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::cli::Failure;
use crate::cli::cluster::global_args::Target;
use crate::cli::cluster::probe;
use crate::cli::output::rejection::{TLS_ADVICE, TLS_REQUIRED, sentence};

/// A command that is answered within this time needs no examination.
const ANSWERED_SOON: Duration = Duration::from_secs(1);
/// A node in touch answers at once; `status` has 3 s for all nodes.
pub(crate) const NODE_DEADLINE: Duration = Duration::from_secs(2);
/// A node that has not answered after this long may speak another protocol.
const EXAMINED_AFTER: Duration = Duration::from_millis(300);

const NO_LEADER: &str = "no node is in touch with a leader";

/// Why a node gave no usable answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// It requires credentials, and the caller has none.
    NeedsToken(String),
    /// It refuses the caller.
    Refused(Box<Problem>),
    /// It speaks TLS, and the caller does not.
    SpeaksTls,
    /// It does not speak TLS, and the caller does.
    SpeaksClear,
    /// It runs, and the caller cannot accept its certificate.
    BadCertificate(String),
    /// Nothing listens there.
    Gone(String),
    /// No answer in time, or one that cannot be used.
    Silent(String),
}

pub(crate) const CLEAR_ADVICE: &str =
    "this node does not speak TLS: leave out --ca, and https:// in endpoints";

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(problem) => {
                f.write_str(&sentence(problem, &ProblemExtensions::default()))
            }
            Self::SpeaksTls => f.write_str(TLS_ADVICE),
            Self::SpeaksClear => f.write_str(CLEAR_ADVICE),
            Self::NeedsToken(why)
            | Self::BadCertificate(why)
            | Self::Gone(why)
            | Self::Silent(why) => f.write_str(why),
        }
    }
}

impl NoAnswer {
    /// Whether the node may be down, for all that is known. Else the caller has to change something first.
    pub(crate) fn is_silence(&self) -> bool {
        matches!(self, Self::Gone(_) | Self::Silent(_))
    }
}

/// Asks one node for its view of the cluster.
pub(crate) async fn ask(target: &Target, address: &str) -> Result<Cluster, NoAnswer> {
    let client = target.client_at(address, NODE_DEADLINE);
    let examined = async {
        sleep(EXAMINED_AFTER).await;
        examine(target, address).await
    };
    let answer = tokio::select! {
        answer = client.cluster() => answer,
        Some(reason) = examined => return Err(reason),
    };
    answer.map_err(|error| match error {
        ClientError::Refused(problem) if problem.status == 401 && target.is_anonymous() => {
            NoAnswer::NeedsToken(target.token_advice())
        }
        ClientError::Refused(problem) if problem.kind == TLS_REQUIRED => NoAnswer::SpeaksTls,
        ClientError::Refused(problem) => NoAnswer::Refused(problem),
        ClientError::Unreachable(why)
        | ClientError::Unknown(why)
        | ClientError::Insecure(why)
        | ClientError::Protocol(why) => NoAnswer::Silent(why),
    })
}

/// Asks all of these nodes side by side.
pub(crate) async fn ask_all(
    target: &Target,
    addresses: Vec<String>,
) -> Vec<(String, Result<Cluster, NoAnswer>)> {
    let asking = addresses.into_iter().map(|address| async {
        let answer = ask(target, &address).await;
        (address, answer)
    });
    join_all(asking).await
}

/// Asks why the leader grants nothing: at its own address if it is among these views, else through a node in touch with it.
pub(crate) async fn stoppages<'a>(
    target: &Target,
    views: impl Iterator<Item = (&'a str, &'a Cluster)>,
) -> Result<Vec<Stoppage>, String> {
    // A leader that cannot commit is not ready, and says why.
    let leads = |view: &Cluster| view.leader_id == Some(view.node_id);
    let useful = views.filter(|(_, view)| view.ready || leads(view));
    let nearest = useful.max_by_key(|(_, view)| (view.ready, leads(view)));
    let (address, view) = nearest.ok_or(NO_LEADER)?;
    let asked = target.client_at(address, NODE_DEADLINE).stoppages().await;
    if !view.ready && !asked.as_ref().is_ok_and(|it| !it.stoppages.is_empty()) {
        return Err(NO_LEADER.to_owned());
    }
    asked.map(|answer| answer.stoppages).map_err(|error| match error {
        ClientError::Refused(problem) if problem.status == 404 => {
            format!("{address} runs an earlier release")
        }
        error => error.to_string(),
    })
}

/// Checks whether nothing listens at the address, whether only one end uses TLS, and whether the certificate is
/// good. `None` if nothing is wrong with any of it.
async fn examine(target: &Target, address: &str) -> Option<NoAnswer> {
    let stream = match timeout(NODE_DEADLINE, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Some(NoAnswer::Gone(format!("{address}: {error}"))),
        Err(_) => return None,
    };
    if !target.speaks_tls() {
        return is_tls(stream, address).await.then_some(NoAnswer::SpeaksTls);
    }
    if is_clear(stream, address).await {
        return Some(NoAnswer::SpeaksClear);
    }
    bad_certificate(&target.authority()?, address).await.map(NoAnswer::BadCertificate)
}

/// Whether a listener answers HTTP in clear text. Shows it nothing of the caller.
async fn is_clear(stream: TcpStream, address: &str) -> bool {
    let answer = timeout(NODE_DEADLINE, probe::get(stream, address, "/livez")).await;
    // Some TLS servers explain in clear text, with an error, that they want TLS.
    matches!(answer, Ok(Ok(answer)) if answer.starts_with("HTTP/1.1 200"))
}

/// What is wrong with the certificate of a node, for a caller that trusts this authority.
async fn bad_certificate(ca: &[u8], address: &str) -> Option<String> {
    let roots = authority(Path::new("--ca"), ca).ok()?;
    let shaking = async {
        let stream = TcpStream::connect(address).await?;
        probe::shake(stream, address, Some(roots)).await
    };
    let error = timeout(NODE_DEADLINE, shaking).await.ok()?.err()?;
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(inner, Some(Error::InvalidCertificate(_))).then(|| explain(&error))
}

/// Whether a listener takes part in a TLS handshake.
async fn is_tls(stream: TcpStream, address: &str) -> bool {
    match timeout(NODE_DEADLINE, probe::shake(stream, address, None)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            let error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
            matches!(error, Some(Error::InvalidCertificate(_) | Error::AlertReceived(_)))
        }
        Err(_) => false,
    }
}

/// Runs a command and says why no node answers it, where that can be found out.
pub(crate) async fn explained<T>(
    target: &Target,
    mut work: LocalBoxFuture<'_, Result<T, Failure>>,
) -> Result<T, Failure> {
    let soon = async {
        sleep(ANSWERED_SOON).await;
        mismatch(target).await
    };
    let done = tokio::select! {
        done = &mut work => done,
        Some(mismatch) = soon => return Err(mismatch),
    };
    match done {
        Err(failure) if failure.is_without_answer() => match mismatch(target).await {
            Some(mismatch) => Err(mismatch),
            None => Err(with_first_steps(target, failure).await),
        },
        Err(failure) if failure.kind() == Some("unauthenticated") && target.is_anonymous() => {
            Err(failure.saying(target.token_advice()))
        }
        done => done,
    }
}

/// Adds what a new user has to do if no endpoint is named and no node runs on this machine.
async fn with_first_steps(target: &Target, failure: Failure) -> Failure {
    let addresses = target.addresses();
    if addresses != Options::default().endpoints {
        return failure;
    }
    let found = join_all(addresses.iter().map(|address| examine(target, address))).await;
    if !found.iter().all(|it| matches!(it, Some(NoAnswer::Gone(_)))) {
        return failure;
    }
    let text = format!(
        "{}\n  No node runs here: start a cluster with `oarlock dev`, or name yours in OARLOCK_ENDPOINTS",
        failure.text
    );
    failure.saying(text)
}

/// The failure of a caller that no node can understand. `None` as soon as one may have done what it was asked.
async fn mismatch(target: &Target) -> Option<Failure> {
    // Most callers are understood and merely wait: one question is enough for those.
    let mut others = target.addresses();
    let first = others.drain(..1).collect();
    let mut answers = ask_all(target, first).await;
    if answers.iter().any(|(_, answer)| answer.is_ok()) {
        return None;
    }
    answers.extend(ask_all(target, others).await);
    let mut found = None;
    let mut bad = None;
    for (address, answer) in answers {
        match answer {
            Err(reason @ (NoAnswer::SpeaksTls | NoAnswer::SpeaksClear)) => {
                found.get_or_insert_with(|| Failure::usage(format!("{address}: {reason}")));
            }
            Err(NoAnswer::Gone(_)) => {}
            Err(reason @ NoAnswer::BadCertificate(_)) => bad = bad.or(Some((address, reason))),
            Ok(_) | Err(NoAnswer::NeedsToken(_) | NoAnswer::Refused(_) | NoAnswer::Silent(_)) => {
                return None;
            }
        }
    }
    found.or_else(|| bad.map(|(address, reason)| Failure::usage(format!("{address}: {reason}"))))
}
