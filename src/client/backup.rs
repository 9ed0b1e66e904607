//! Streams a backup of the cluster state from `POST /v1/backup`.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::{Body, Incoming};
use oarlock_core::timing::{CLIENT_BACKUP_STALL_MAX, HEDGE_DELAY};
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout};

use crate::call::Call;
use crate::client::Client;
use crate::clock::deadline_after;
use crate::error::{ClientError, response_error};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::classify::unavailable;
use crate::request::json::{decode, is_body_of};
use crate::transport::attempt_log::AttemptLog;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, HttpConnection, RawResponse, SendState, is_streamed_success, request_head,
};
use crate::transport::hedge::AttemptContext;
use crate::wire::BackupProgress;

/// Interval between progress queries.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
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
    Download(Incoming),
    Rejected(RawResponse),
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
        observe: impl FnMut(&str, u64) + Send,
    ) -> Result<Backup, ClientError> {
        self.nodes.reload_identity().await;

        let observe = Mutex::new(observe);
        let observe = |address: &str, rows_left: u64| {
            observe.lock().unwrap_or_else(PoisonError::into_inner)(address, rows_left);
        };
        let call = &self.call();
        self.send_authenticated(call, || self.start_backup(call, &observe)).await
    }

    /// Asks one node after another for a backup.
    async fn start_backup(
        &self,
        call: &Call,
        observe: &(impl Fn(&str, u64) + Sync),
    ) -> Result<Backup, ClientError> {
        let mut attempt_log = AttemptLog::new(call);

        // As for any request, the client's deadline limits the retries after rate rejections. The
        // configuration serves only that check, on which `is_write` has no effect.
        let is_write = true;
        let hedge_config = self.hedge_config(call.deadline(), HEDGE_DELAY, IDLE_TIMEOUT, is_write);

        // Allow one attempt for each node, and one more, because an endpoint may be a load balancer.
        let mut attempts = 0;
        while attempts <= self.nodes.count() {
            let deadline = deadline_after(self.options.deadline);
            let (node, mut connection) =
                self.live_connection(Lane::Ordinary, deadline, &mut attempt_log).await?;

            // A large backup takes long to prepare, so only a lack of progress ends the attempt.
            let result = tokio::select! {
                result = request_backup(&mut connection) => result,
                () = self.wait_for_stall(node, observe) => {
                    let seconds = CLIENT_BACKUP_STALL_MAX.as_secs();
                    let reason = format!("the backup made no progress within {seconds} s");
                    Err(AttemptError::NotApplied(reason.into()))
                }
            };

            if let Ok(BackupStart::Rejected(response)) = &result
                && hedge_config.retries_after_pause(&mut attempt_log, node, response)
            {
                continue;
            }
            attempts += 1;

            let reason = match result {
                Ok(BackupStart::Download(body)) => {
                    let bytes = body.size_hint().exact().unwrap_or_default();
                    let address = self.nodes.address(node).to_owned();
                    return Ok(Backup { bytes, done: 0, address, body, _connection: connection });
                }
                Ok(BackupStart::Rejected((status, body))) => match response_error(status, &body) {
                    // Every node would return the same client error.
                    error if status.is_client_error() => return Err(error),
                    ClientError::Refused(problem) => unavailable(&problem),
                    error => error.to_reason(),
                },
                Err(error) => error.into_reason(),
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

    /// Completes once the node has made no progress for [`CLIENT_BACKUP_STALL_MAX`].
    async fn wait_for_stall(&self, node: usize, observe: &(impl Fn(&str, u64) + Sync)) {
        // What was left when the node last made progress.
        let mut entries_left = u64::MAX;
        let mut rows_left = u64::MAX;
        let mut progressed_at = Instant::now();

        while progressed_at.elapsed() < CLIENT_BACKUP_STALL_MAX {
            sleep(PROGRESS_INTERVAL).await;

            let query = self.backup_progress(node);
            let Ok(Ok(progress)) = timeout(PROGRESS_INTERVAL, query).await else { continue };
            observe(self.nodes.address(node), progress.rows_left);

            // The node first applies log entries, each of which may add rows, and then writes the
            // rows. A decrease of either count is therefore progress.
            if progress.entries_left < entries_left || progress.rows_left < rows_left {
                entries_left = progress.entries_left;
                rows_left = progress.rows_left;
                progressed_at = Instant::now();
            }
        }
    }

    /// Queries the node that prepares the backup. No other node knows its progress, so the request
    /// is not hedged.
    async fn backup_progress(&self, node: usize) -> Result<BackupProgress, ClientError> {
        let mut request =
            ApiRequest::new(Method::GET, "/v1/backup", Bytes::new(), RetryPolicy::Hedged);
        request.is_success_body = is_body_of::<BackupProgress>;
        let context = AttemptContext {
            node,
            attempts_in_flight: 0,
            is_hedged: false,
            was_paused: false,
            send_state: Arc::default(),
        };

        match self.attempt_request(&request, context).await {
            Ok((status, body)) => decode(status, &body),
            Err(error) => Err(ClientError::Unreachable(error.into_reason())),
        }
    }
}

/// Requests a backup. The node responds when it has prepared the backup.
async fn request_backup(connection: &mut HttpConnection) -> Result<BackupStart, AttemptError> {
    let head = request_head(&Method::POST, "/v1/backup");
    let response = connection.send(head, &Bytes::new(), &SendState::default()).await?;
    if is_streamed_success(&response, "application/octet-stream") {
        return Ok(BackupStart::Download(response.into_body()));
    }

    let is_success_body = |_: &[u8]| false;
    Ok(BackupStart::Rejected(connection.read(response, is_success_body).await?))
}

impl Backup {
    fn download_error(&self, reason: &str) -> ClientError {
        let Self { address, done, bytes, .. } = self;
        ClientError::Unreachable(
            format!("{address}: {reason} after {done} of {bytes} bytes").into(),
        )
    }

    /// Returns the next chunk, or `None` at the end. A truncated download is an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let Ok(frame) = timeout(IDLE_TIMEOUT, self.body.frame()).await else {
                return Err(self.download_error("the backup download stalled"));
            };
            let frame = match frame {
                Some(Ok(frame)) => frame,
                None if self.done == self.bytes => return Ok(None),
                None | Some(Err(_)) => {
                    return Err(self.download_error("the backup download was interrupted"));
                }
            };

            // A frame without data has HTTP trailers.
            if let Ok(chunk) = frame.into_data() {
                self.done += chunk.len() as u64;
                return Ok(Some(chunk));
            }
        }
    }
}
