//! Streams a backup of the cluster state from `POST /v1/backup`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::{Method, StatusCode};
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout};

use crate::client::Client;
use crate::error::{ClientError, response_error};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::json::decode;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, HttpConnection, RawResponse, SendState, read_response, request_head,
};
use crate::transport::hedge::{AttemptContext, AttemptLog, deadline_after};
use crate::wire::BackupProgress;

/// Time limit for a node that makes no progress on its backup. The node itself aborts after two
/// minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// Interval between progress queries.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The download fails after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A download of a cluster backup in progress. The application reads the backup from it in chunks.
pub struct Backup {
    /// Total size in bytes.
    pub bytes: u64,
    /// Bytes read so far.
    pub done: u64,
    /// Address of the node that sends the backup.
    pub address: String,
    body: Incoming,
    _connection: HttpConnection,
}

/// A node's initial response to the client's backup request: the body to download, or a rejection.
enum BackupStart {
    Copy(Incoming),
    Refused(RawResponse),
}

impl Client {
    /// Starts a backup that includes every write acknowledged before this call. If one node fails
    /// to produce it, the next is tried. The client's deadline limits the search for each live
    /// node, not the backup itself.
    pub async fn backup(&self) -> Result<Backup, ClientError> {
        self.backup_observed(|_, _| {}).await
    }

    /// Like [`Client::backup`], with progress reports. While a node prepares the backup, `observe`
    /// is called every second with the node's address and the number of rows left. A lock takes
    /// about two rows.
    pub async fn backup_observed(
        &self,
        mut observe: impl FnMut(&str, u64) + Send,
    ) -> Result<Backup, ClientError> {
        let mut attempt_log = AttemptLog::default();
        self.nodes.reload_identity().await;
        let mut generation = self.nodes.credentials.generation();
        for _ in 0..=self.nodes.count() {
            let deadline = deadline_after(self.options.deadline);
            let (node, mut connection) =
                self.live_connection(Lane::Ordinary, deadline, &mut attempt_log).await?;
            let head = request_head(&Method::POST, "/v1/backup");
            let send_state = SendState::default();
            let asking = async {
                let response = connection.send(head, &Bytes::new(), &send_state).await?;
                if response.status().is_success() {
                    return Ok(BackupStart::Copy(response.into_body()));
                }
                read_response(response).await.map(BackupStart::Refused)
            };
            let stalled = || {
                AttemptError::NotApplied(format!(
                    "the backup made no progress within {} s",
                    STALL_TIMEOUT.as_secs()
                ))
            };
            let asked = tokio::select! {
                asked = asking => asked,
                () = self.wait_for_stall(node, &mut observe) => Err(stalled()),
            };
            let reason = match asked {
                Ok(BackupStart::Copy(body)) => {
                    let bytes = body.size_hint().exact().unwrap_or_default();
                    let address = self.nodes.address(node).to_owned();
                    return Ok(Backup { bytes, done: 0, address, body, _connection: connection });
                }
                Ok(BackupStart::Refused((status, body))) => match response_error(status, &body) {
                    _ if status == StatusCode::UNAUTHORIZED
                        && self.nodes.replace_rejected_identity(generation).await =>
                    {
                        generation = self.nodes.credentials.generation();
                        continue;
                    }
                    error if status.is_client_error() => return Err(error),
                    error => error.to_string(),
                },
                Err(lost) => lost.to_string(),
            };
            attempt_log.add(node, reason);
            self.nodes.demote(node);
        }
        Err(attempt_log.error(&self.nodes))
    }

    /// Reports that a backup has been stored completely. One node records the time in the metric
    /// `oarlock_last_backup_timestamp_seconds`, on which the alert `OarlockNoBackup` depends.
    pub async fn confirm_backup(&self) -> Result<(), ClientError> {
        let path = "/v1/backup/confirm";
        let _: IgnoredAny =
            self.send(Method::POST, path, Bytes::new(), RetryPolicy::Hedged).await?;
        Ok(())
    }

    /// Completes once the node has made no progress for [`STALL_TIMEOUT`].
    async fn wait_for_stall(&self, node: usize, observe: &mut (impl FnMut(&str, u64) + Send)) {
        let mut least = (u64::MAX, u64::MAX);
        let mut since = Instant::now();
        while since.elapsed() < STALL_TIMEOUT {
            sleep(PROGRESS_EVERY).await;
            // Older releases do not report progress.
            let Ok(Ok(left)) = timeout(PROGRESS_EVERY, self.left(node)).await else {
                continue;
            };
            observe(self.nodes.address(node), left.rows_left);
            let left = (left.entries_left, left.rows_left);
            if left.0 < least.0 || left.1 < least.1 {
                least = left;
                since = Instant::now();
            }
        }
    }

    async fn left(&self, node: usize) -> Result<BackupProgress, ClientError> {
        let request = ApiRequest::new(Method::GET, "/v1/backup", Bytes::new(), RetryPolicy::Hedged);
        let context = AttemptContext {
            node,
            attempts_in_flight: 0,
            is_hedged: false,
            send_state: Arc::default(),
        };
        let reply = self.attempt_request(&request, context).await;
        let (status, body) = reply.map_err(|lost| ClientError::Unreachable(lost.to_string()))?;
        decode(status, &body)
    }
}

impl Backup {
    fn lost(&self, reason: &str) -> ClientError {
        let Self { address, done, bytes, .. } = self;
        ClientError::Unreachable(format!("{address}: {reason} after {done} of {bytes} bytes"))
    }

    /// Returns the next chunk, or `None` at the end. A truncated download is an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let Ok(frame) = timeout(IDLE_TIMEOUT, self.body.frame()).await else {
                return Err(self.lost("the backup download stalled"));
            };
            match frame {
                None if self.done == self.bytes => return Ok(None),
                None | Some(Err(_)) => return Err(self.lost("the backup download was interrupted")),
                Some(Ok(frame)) => {
                    let Ok(piece) = frame.into_data() else { continue };
                    self.done += piece.len() as u64;
                    return Ok(Some(piece));
                }
            }
        }
    }
}
