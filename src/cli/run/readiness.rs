//! The check of `--ready-url`, `--ready-port` or `--ready-file`, which tells `oarlock run --probe`
//! whether the application works.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http_body_util::Full;
use hyper::header::HOST;
use hyper::{Request, StatusCode, Uri};
use oarlock_node::http_client::HttpClient;
use oarlock_text::text;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Timeout of one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the checks of a sidecar.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

// The flags of `oarlock run` that define when the application is ready.
#[derive(Debug, Clone, Args)]
pub(super) struct ReadinessCheck {
    /// Consider the application ready while this URL returns 2xx or 3xx [default: while it runs]
    #[arg(long = "ready-url", value_name = "URL", group = "readiness", requires = "probe", value_parser = http_url)]
    url: Option<Uri>,
    /// Consider the application ready while this port of 127.0.0.1 accepts connections
    #[arg(long = "ready-port", value_name = "PORT", group = "readiness", requires = "probe")]
    port: Option<u16>,
    /// Consider the application ready while this file exists
    #[arg(long = "ready-file", value_name = "FILE", group = "readiness", requires = "probe")]
    file: Option<PathBuf>,
}

fn http_url(input: &str) -> Result<Uri, String> {
    match text::value(input).parse::<Uri>() {
        Ok(url) if url.scheme_str() == Some("http") => Ok(url),
        Ok(_) | Err(_) => {
            Err("expected a URL without TLS, such as http://127.0.0.1:8080/healthz".to_owned())
        }
    }
}

impl ReadinessCheck {
    /// Runs the check once. Without any of the flags, it always passes. It fails if it times out.
    pub(super) async fn passes(&self) -> bool {
        timeout(CHECK_TIMEOUT, self.check()).await.unwrap_or(false)
    }

    async fn check(&self) -> bool {
        // clap allows only one of the flags.
        if let Some(url) = &self.url {
            let status = status_of(url).await;
            status.is_some_and(|status| status.is_success() || status.is_redirection())
        } else if let Some(port) = self.port {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok()
        } else if let Some(file) = &self.file {
            tokio::fs::try_exists(file).await.unwrap_or(false)
        } else {
            true
        }
    }

    /// Completes when the check passes.
    pub(super) async fn until_passing(&self) {
        while !self.passes().await {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Completes when the check has failed without interruption for `duration`.
    pub(super) async fn until_failing_for(&self, duration: Duration) {
        let mut failing_since = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.passes().await {
                failing_since = None;
                continue;
            }

            let first_failure = *failing_since.get_or_insert_with(Instant::now);
            if first_failure.elapsed() >= duration {
                return;
            }
        }
    }
}

/// Sends a `GET` request and returns the response status, or `None` if there is no response.
async fn status_of(url: &Uri) -> Option<StatusCode> {
    let host = url.authority()?.as_str();
    let request = Request::get(url).header(HOST, host).body(Full::default()).ok()?;
    let response = HttpClient::plaintext().send(request).await.ok()?;
    Some(response.status())
}
