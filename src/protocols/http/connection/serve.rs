//! The entry point of a connection. It starts on the fast path, and passes the connection to
//! another mode at the first request that the fast path does not recognize.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use oarlock_service::access::caller::Caller;
use oarlock_service::pause_detector::ProcessPauseDetector;

use super::fast_path::{FastPath, NextMode, send};
use super::{http2_path, hyper_path, multiplexed};
use crate::http::app::App;
use crate::http::routes::Api;
use crate::http::wire::problems;
use crate::net::disconnect::Client;
use crate::net::protocol::{ClientStream, CloseReason, LAST_REQUEST_WAIT, Peer, Protocol};
use crate::net::timeouts::TimeoutStream;

/// Serves fast path requests sequentially and, after an upgrade, concurrently.
async fn serve_fast_path(
    app: &App,
    peer: &Peer,
    stream: &mut TimeoutStream,
    closing: &AtomicBool,
) -> io::Result<NextMode> {
    match (FastPath { app, peer, stream, closing }).serve().await? {
        NextMode::Multiplexed { authorization, cluster_check } => {
            send(stream, &multiplexed::upgrade_response(app, &cluster_check)).await?;
            // Boxed to keep this future small: most connections are never upgraded.
            let serving = multiplexed::serve(app, peer, stream, closing, authorization.as_deref());
            Box::pin(serving).await.map(|()| NextMode::Closed)
        }
        next_mode => Ok(next_mode),
    }
}

/// Delays a shutdown for a client that may have only one address.
///
/// HTTP/1.1 can announce the end of a connection only in a response. If the client sends a request
/// during the delay, that response closes the connection, and its next request opens a new one.
async fn after_last_request(end: impl Future<Output = CloseReason>, client: Client) -> CloseReason {
    let reason = end.await;
    if matches!(reason, CloseReason::Stop) && client.may_have_one_address() {
        Box::pin(tokio::time::sleep(LAST_REQUEST_WAIT)).await;
    }
    reason
}

impl Api {
    /// Serves one connection until it closes, or until `end` completes and its response is sent. A
    /// shutdown is delayed briefly for a client that may know no other node, so that a last
    /// response can announce the close.
    async fn serve_connection(
        mut self,
        stream: ClientStream,
        peer: Peer,
        end: BoxFuture<'static, CloseReason>,
    ) {
        let address = peer.address;
        self.app = self.app.for_connection(&peer);
        let mut stream = TimeoutStream::new(stream, self.app.client.clone())
            .with_write_timeout(&peer.write_timeout);
        let mut end = pin!(after_last_request(end, self.app.client.clone()));

        // Tracing needs request headers that the fast path does not parse. A connection that is
        // over the limit goes straight to hyper, which closes it after one request.
        if !self.app.tracer.is_open() && !peer.slot.is_over_limit() {
            let closing = AtomicBool::new(false);
            let mut fast_path = pin!(serve_fast_path(&self.app, &peer, &mut stream, &closing));
            let next_mode = tokio::select! {
                biased;
                next_mode = fast_path.as_mut() => next_mode,
                reason = end.as_mut() => {
                    // Finish the current request, but do not continue in another mode.
                    closing.store(true, Ordering::Release);
                    match reason.finish_response(address, fast_path).await {
                        Some(Err(error)) => Err(error),
                        Some(Ok(_)) | None => Ok(NextMode::Closed),
                    }
                }
            };

            match next_mode {
                Ok(NextMode::Hyper) => {}
                // `serve_fast_path` serves a multiplexed connection itself, so nothing is left.
                Ok(NextMode::Closed | NextMode::Multiplexed { .. }) => return,
                Err(error) => {
                    // Unless the node timed it out, the client broke the connection, and may have
                    // missed a grant.
                    if error.kind() != io::ErrorKind::TimedOut {
                        self.app
                            .client
                            .report_unread_responses(address, self.app.service.observer());
                    }
                    tracing::debug!(peer = %address, %error, "HTTP connection failed");
                    return;
                }
            }
        }

        // HTTP/2 is served only for a protocol that needs it, and is recognized by its preface.
        if !peer.slot.is_over_limit() && self.needs_http2() {
            let has_preface = tokio::select! {
                biased;
                has_preface = Box::pin(http2_path::has_preface(&mut stream)) => has_preface,
                // The client has sent no request, or only its first bytes, so no response is owed.
                _reason = end.as_mut() => return,
            };
            if has_preface {
                return Box::pin(http2_path::serve(stream, self, peer, end)).await;
            }
        }

        // Boxed to keep the connection task small: most connections never leave the fast path.
        Box::pin(hyper_path::serve(stream, self, peer, end)).await;
    }
}

impl Protocol for Api {
    fn connection(
        &self,
        stream: ClientStream,
        peer: Peer,
        end: BoxFuture<'static, CloseReason>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().serve_connection(stream, peer, end))
    }

    fn is_valid(&self, caller: &Caller) -> bool {
        self.app.service.is_valid(caller)
    }

    fn pauses(&self) -> &Arc<ProcessPauseDetector> {
        &self.app.service.pauses
    }

    fn is_plaintext(&self, first: u8) -> bool {
        // A plaintext request starts with the first letter of its method.
        first.is_ascii_uppercase()
    }

    fn reject_plaintext(&self, stream: ClientStream) -> BoxFuture<'_, ()> {
        let stream = TimeoutStream::new(stream, Client::default());
        let detail = "this listener requires TLS; use an https:// URL";
        let error = problems::TLS_REQUIRED.error(detail).and_close();
        Box::pin(hyper_path::send_final_error(&self.app, stream, error))
    }
}
