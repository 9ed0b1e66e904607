//! Reading `POST /v1/backup`: the state of a cluster, piece by piece.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::{Method, StatusCode};
use tokio::time::{Instant, sleep, timeout};

use crate::call::{HttpCall, Repeat, read};
use crate::client::Client;
use crate::connection::{Answer, HttpConnection, Lost, Sent, request, whole};
use crate::error::{ClientError, refusal};
use crate::race::{TryReport, Turn, after};
use crate::wire::BackupProgress;

/// How long a node may make no progress with its copy. It gives up itself after two minutes.
const STANDSTILL_MAX: Duration = Duration::from_secs(150);
/// Time between two questions how far a node is.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The client gives up a copy after this long without data.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A copy on its way.
pub struct Backup {
    /// Bytes of the whole.
    pub bytes: u64,
    /// Bytes read so far.
    pub done: u64,
    /// The node that sends it.
    pub address: String,
    body: Incoming,
    _connection: HttpConnection,
}

/// How a node answers the request for a copy.
enum BackupStart {
    Copy(Incoming),
    Refused(Answer),
}

impl Client {
    /// Asks a node that answers for a copy of the state, which has all that was acknowledged before the
    /// call, and then the others. The deadline of the options is for finding each node; the copy itself may
    /// take longer.
    pub async fn backup(&self) -> Result<Backup, ClientError> {
        self.backup_observed(|_, _| {}).await
    }

    /// Does what [`Client::backup`] does. While a node writes its copy, calls `observe` every second with the address of
    /// the node and the number of rows that are left. A lock has about two rows.
    pub async fn backup_observed(
        &self,
        mut observe: impl FnMut(&str, u64) + Send,
    ) -> Result<Backup, ClientError> {
        let mut report = TryReport::default();
        let mut identity = self.nodes.credentials.number();
        self.nodes.has_new_identity(identity).await;
        for _ in 0..=self.nodes.count() {
            let until = after(self.options.deadline);
            let (node, mut connection) = self.living(until, &mut report).await?;
            let head = request(&Method::POST, "/v1/backup");
            let sent = Sent::default();
            let asking = async {
                let response = connection.send(head, &Bytes::new(), &sent).await?;
                if response.status().is_success() {
                    return Ok(BackupStart::Copy(response.into_body()));
                }
                whole(response).await.map(BackupStart::Refused)
            };
            let stalled =
                || Lost::NotDone(format!("no progress within {} s", STANDSTILL_MAX.as_secs()));
            let asked = tokio::select! {
                asked = asking => asked,
                () = self.stands_still(node, &mut observe) => Err(stalled()),
            };
            let why = match asked {
                Ok(BackupStart::Copy(body)) => {
                    let bytes = body.size_hint().exact().unwrap_or_default();
                    let address = self.nodes.address(node).to_owned();
                    return Ok(Backup { bytes, done: 0, address, body, _connection: connection });
                }
                Ok(BackupStart::Refused((status, body))) => match refusal(status, &body) {
                    _ if status == StatusCode::UNAUTHORIZED
                        && self.nodes.has_new_identity(identity).await =>
                    {
                        identity = self.nodes.credentials.number();
                        continue;
                    }
                    error if status.is_client_error() => return Err(error),
                    error => error.to_string(),
                },
                Err(lost) => lost.to_string(),
            };
            report.add(node, why);
            self.nodes.put_last(node);
        }
        Err(report.error(&self.nodes))
    }

    /// Returns once a node has made no progress with its copy for too long.
    async fn stands_still(&self, node: usize, observe: &mut (impl FnMut(&str, u64) + Send)) {
        let mut least = (u64::MAX, u64::MAX);
        let mut since = Instant::now();
        while since.elapsed() < STANDSTILL_MAX {
            sleep(PROGRESS_EVERY).await;
            // An earlier release reports no progress.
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
        let call = HttpCall::new(Method::GET, "/v1/backup", Bytes::new(), Repeat::Freely);
        let turn = Turn { node, nth: 0, sent: Arc::default() };
        let answer = self.ask(&call, turn).await;
        let (status, body) = answer.map_err(|lost| ClientError::Unreachable(lost.to_string()))?;
        read(status, &body)
    }
}

impl Backup {
    fn lost(&self, why: &str) -> ClientError {
        let Self { address, done, bytes, .. } = self;
        ClientError::Unreachable(format!("{address}: {why} after {done} of {bytes} bytes"))
    }

    /// The next piece, or `None` at the end. A copy that ends early is an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let Ok(frame) = timeout(SILENCE_MAX, self.body.frame()).await else {
                return Err(self.lost("the copy stopped"));
            };
            match frame {
                None if self.done == self.bytes => return Ok(None),
                None | Some(Err(_)) => return Err(self.lost("the copy broke off")),
                Some(Ok(frame)) => {
                    let Ok(piece) = frame.into_data() else { continue };
                    self.done += piece.len() as u64;
                    return Ok(Some(piece));
                }
            }
        }
    }
}
