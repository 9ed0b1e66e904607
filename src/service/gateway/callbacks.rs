//! Handles callbacks from the replicator: applied log entries, and requests that peers have
//! forwarded to this node.

use std::sync::Weak;
use std::time::Duration;

use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::Outcome;

use crate::Service;
use crate::replicator::ReplicationCallbacks;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{RpcRequest, RpcResponse};
use crate::rpc::request_info::deadline_of;
use futures_util::future::BoxFuture;

/// Extra time that a forwarded request gets beyond its deadline at the gateway.
const FORWARDED_SLACK: Duration = Duration::from_secs(5);

impl ReplicationCallbacks for Service {
    fn applied(&self, events: Vec<Event>, outcomes: &[Outcome]) {
        self.access.credentials.applied(outcomes);

        // A lease without a token only waited, so it has no hold time.
        for event in &events {
            if let EventKind::Ended { ended, held_ms, .. } = &event.kind
                && ended.token.is_some()
            {
                self.hold_times.add(&ended.name, *held_ms);
            }
        }

        self.leader.applied(&events, outcomes);
        self.recent_events.push(events);
    }

    fn call(
        &self,
        credential_id: Option<String>,
        request: RpcRequest,
    ) -> BoxFuture<'static, Result<RpcResponse, ServiceError>> {
        let this = Weak::clone(&self.this);
        Box::pin(async move {
            let Some(service) = this.upgrade() else { return Err(ServiceError::ShuttingDown) };

            // The gateway enforces the real deadline. This timeout only cleans up after a gateway
            // that disappeared without closing its connection.
            let deadline = deadline_of(&request) + FORWARDED_SLACK;
            let response = service.leader.serve_as(credential_id.as_deref(), &request);
            tokio::time::timeout(deadline, response)
                .await
                .unwrap_or_else(|_| Err(ServiceError::unknown("no response within the deadline")))
        })
    }
}
