//! `oarlock ready`: a readiness check of the local node, for container health checks and scripts.
//!
//! It takes the address and the TLS setting from the node's configuration. It needs neither an
//! access token nor a CA, because `/readyz` is unauthenticated and its response contains no
//! secrets.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use oarlock_node::config::Config;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::probe::{get_readiness, local_address};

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

pub(crate) async fn run(ready: ReadyArgs) -> Result<(), CliError> {
    // A file that the caller may not access is an error. With the defaults in its place, the check
    // would probe the wrong address.
    let file = ready.config.as_deref().filter(|path| path.try_exists().unwrap_or(true));
    let config = Config::load(file)?;
    let address = local_address(&config.api_address);
    let response =
        match timeout(DEADLINE, get_readiness(&address, !config.tls_cert.is_empty())).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                let text = format!(
                    "cannot connect to {address}: {error}; check that the node is running, and \
                         that --config is its configuration file"
                );
                return Err(CliError::unreachable(text));
            }
            Err(_) => {
                let text = format!("{address} did not respond within {} s", DEADLINE.as_secs());
                return Err(CliError::unreachable(text));
            }
        };
    if response.starts_with("HTTP/1.1 200 ") {
        return Ok(());
    }
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or(("", &response));
    Err(CliError::unreachable(format!("{address} is not ready: {body}")))
}
