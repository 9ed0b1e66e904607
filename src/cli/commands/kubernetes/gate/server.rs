//! The HTTP endpoints of `oarlock gate --listen`: health checks, metrics, and Flagger's webhook.

use std::sync::Arc;

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use oarlock_client::Client;
use serde_json::Value;

use super::state::GateState;
use super::{GatedNamespace, metrics};
use crate::cli::http_server::Handler;

/// Maximum size of a webhook payload that is searched for a fencing token.
const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// The HTTP handler of `oarlock gate`.
pub(super) struct GateServer {
    pub(super) client: Client,
    pub(super) namespaces: Arc<[GatedNamespace]>,
}

impl Handler for GateServer {
    /// Returns the status and the text for a request to the webhook, the metrics or a probe.
    async fn respond(&self, request: Request<Incoming>) -> (StatusCode, String) {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        // Flagger calls this webhook to ask whether a rollout may proceed. The holder of the lock
        // may deploy during a freeze, and identifies itself by the fencing token in the body.
        if let Some(namespace_name) = path.strip_prefix("/gate/") {
            let token = read_fencing_token(body).await;
            let (status, text) = self.webhook(namespace_name, token).await;
            return (status, format!("{text}\n"));
        }

        let (status, text) = match path {
            "/metrics" => return (StatusCode::OK, metrics::render(&self.namespaces)),
            "/livez" => (StatusCode::OK, "live"),
            "/readyz" if self.is_ready() => (StatusCode::OK, "ready"),
            "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no namespace is up to date"),
            _ => (
                StatusCode::NOT_FOUND,
                "the paths are /gate/NAMESPACE, /metrics, /livez and /readyz",
            ),
        };
        (status, format!("{text}\n"))
    }
}

impl GateServer {
    /// Returns true if any namespace was synced recently. One deleted namespace must not take the
    /// webhook of the others out of service.
    fn is_ready(&self) -> bool {
        self.namespaces.iter().any(|namespace| namespace.metrics.is_fresh())
    }

    /// Decides whether a rollout may proceed. Flagger waits after any status above 202.
    async fn webhook(&self, name: &str, token: Option<u64>) -> (StatusCode, String) {
        let Some(namespace) = self.namespaces.iter().find(|namespace| namespace.name == name)
        else {
            let text = format!("the gate has no namespace {name}; add it with --namespace");
            return (StatusCode::NOT_FOUND, text);
        };

        // The state is read for each request, so a freeze applies as soon as it is acknowledged. A
        // failed read must not count as "not frozen".
        let state = match GateState::read(&self.client, &namespace.locks).await {
            Ok(state) => state,
            Err(error) => {
                let text = format!("cannot read the freezes: {error}");
                return (StatusCode::SERVICE_UNAVAILABLE, text);
            }
        };

        // `token` is the caller's fencing token. A holder may proceed despite a freeze, because it
        // has acquired its lock before the freeze, or was allowed to bypass it.
        if token.is_some_and(|token| state.holder_tokens.contains(&token)) {
            return (StatusCode::OK, "the fencing token holds the lock".to_owned());
        }
        match state.freeze_message {
            Some(message) => (StatusCode::CONFLICT, message),
            None => (StatusCode::OK, "not frozen".to_owned()),
        }
    }
}

/// Returns the fencing token in the `metadata` of Flagger's payload. The token is optional, so an
/// oversized or malformed payload is treated like one without a token.
async fn read_fencing_token(body: Incoming) -> Option<u64> {
    let bytes = Limited::new(body, PAYLOAD_BYTES_MAX).collect().await.ok()?.to_bytes();
    let payload: Value = serde_json::from_slice(&bytes).ok()?;
    payload["metadata"]["oarlock/token"].as_str()?.parse().ok()
}
