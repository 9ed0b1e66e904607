//! `oarlock ready`: a readiness check of the local node, for container health checks and scripts.
//!
//! It takes the address and the TLS setting from the node's configuration. It needs neither an
//! access token nor a CA, because `/readyz` is unauthenticated and its response contains no
//! secrets.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::StatusCode;
use oarlock_node::config::Config;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::probe::{self, NoResponse};

/// Timeout of the check. The container image's health check allows 10 s.
const DEADLINE: Duration = Duration::from_secs(8);

/// Check that the local node is ready to serve requests
///
/// A node is ready if it is in contact with a leader that has a quorum. This command queries the
/// node of --config and ignores --endpoint. It needs no access token or --ca. The exit code is 0 if
/// the node is ready, and 3 if not.
///
/// Example: oarlock ready --config /etc/oarlock/oarlock.toml
#[derive(Debug, Args)]
pub(crate) struct ReadyArgs {
    /// Configuration file of the node. If it does not exist, only environment variables are used
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Succeeds if the local node is ready to serve requests. The container's health check runs this.
pub(crate) async fn run(args: ReadyArgs) -> Result<(), CliError> {
    // A missing file is ignored, because a node may be configured by variables alone. A file that
    // the caller may not access is an error: with the defaults in its place, the check would probe
    // the wrong address.
    let file = args.config.as_deref().filter(|path| path.try_exists().unwrap_or(true));
    let config = Config::load(file)?;
    let address = probe::local_address(&config.api_address);

    let uses_tls = !config.tls_cert.is_empty();
    let request = probe::get(&address, "/readyz", uses_tls);
    let message = match timeout(DEADLINE, request).await {
        Ok(Ok(response)) if response.status() == StatusCode::OK => return Ok(()),
        Ok(Ok(response)) => format!("{address} is not ready: {}", response.body()),
        Ok(Err(NoResponse::NotHttp(reason))) => format!("{address} is not ready: {reason}"),
        Ok(Err(NoResponse::ConnectionFailed(reason))) => format!(
            "cannot connect to {address}: {reason}; check that the node is running, and that \
             --config is its configuration file"
        ),
        Err(_) => format!("{address} did not respond within {} s", DEADLINE.as_secs()),
    };
    Err(CliError::unreachable(message))
}
