//! `oarlock ready`: whether the node of this machine serves, for health checks in containers and for scripts.
//!
//! It reads the address and the use of TLS from the node's own configuration, and needs neither an access
//! token nor an authority: `/readyz` asks for no identity, and the answer holds no secret.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use oarlock_node::config::Config;
use tokio::time::timeout;

use crate::cli::Failure;
use crate::cli::cluster::probe::{ask, from_here};

/// A node that does not answer within this time is not ready. The health check of the image allows 10 s.
const DEADLINE: Duration = Duration::from_secs(8);

/// Check that the node on this machine is ready: in touch with a leader that has a majority
///
/// Asks the node of --config, not those of --endpoint. Needs no access token and no --ca. Exit code 0 if the node is ready,
/// 3 if not.
///
/// Example: oarlock ready --config /etc/oarlock/oarlock.toml
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The file that the node was started with; where there is none, its variables alone count
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(crate) async fn run(ready: Ready) -> Result<(), Failure> {
    let file = ready.config.as_deref().filter(|path| path.exists());
    let config = Config::load(file)?;
    let address = from_here(&config.api_address);
    let answer = match timeout(DEADLINE, ask(&address, !config.tls_cert.is_empty())).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => {
            let text =
                format!("{address}: {error}; name the configuration of the node with --config");
            return Err(Failure::unreachable(text));
        }
        Err(_) => {
            let text = format!("{address} did not answer within {} s", DEADLINE.as_secs());
            return Err(Failure::unreachable(text));
        }
    };
    if answer.starts_with("HTTP/1.1 200 ") {
        return Ok(());
    }
    let (_, body) = answer.split_once("\r\n\r\n").unwrap_or(("", &answer));
    Err(Failure::unreachable(format!("{address} is not ready: {body}")))
}
