//! The context in which a handler runs: the service, the caller and the listener's settings.

use std::sync::Arc;

use oarlock_service::Service;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::admin::status::NodeState;
use oarlock_service::gateway::forwarding::batching::CommandBatch;
use oarlock_service::request::{Cancellation, RequestContext};
use oarlock_service::telemetry::traces::RequestTracer;

use super::frame_cache::FrameCache;
use crate::net::csrf::TrustedHosts;
use crate::net::disconnect::Client;
use crate::net::protocol::Peer;

/// Renders the body of `GET /metrics` from the node's current state.
pub type RenderMetricsFn = Arc<dyn Fn(&NodeState) -> String + Send + Sync>;

/// The context of an HTTP request: the service, the caller, the client's connection and the
/// listener's settings.
///
/// The listener creates one `App`. It is cloned for each connection, and again for each
/// authenticated request, so a handler takes everything that it needs from one argument.
#[derive(Clone)]
pub struct App {
    pub service: Arc<Service>,
    pub metrics: RenderMetricsFn,
    /// The caller, deadline and cancellation that are passed with each call to the service.
    pub(super) request: RequestContext,
    /// Detects that the client has disconnected. Each connection has its own.
    pub(super) client: Client,
    /// Whether this listener serves only client routes, because the node has a separate listener
    /// for administration and metrics.
    pub(super) is_for_clients: bool,
    /// Whether responses carry the cluster's ID.
    announces_cluster_id: bool,
    /// The host names under which browsers may reach this node.
    pub(super) trusted_hosts: TrustedHosts,
    /// Creates the root span of each request.
    pub(super) tracer: RequestTracer,
    /// Whether the connection is multiplexed; see `connection::multiplexed`.
    pub(super) is_multiplexed: bool,
    /// If set, commands are added to this batch instead of being proposed one by one.
    pub(super) batch: Option<Arc<CommandBatch>>,
    pub(super) watch_frames: Arc<FrameCache>,
}

impl App {
    /// Creates the context of a listener. Its caller is anonymous until a request is authenticated.
    pub fn new(service: Arc<Service>, metrics: RenderMetricsFn) -> Self {
        Self {
            service,
            metrics,
            request: RequestContext::default(),
            client: Client::default(),
            is_for_clients: false,
            announces_cluster_id: true,
            trusted_hosts: TrustedHosts::default(),
            tracer: RequestTracer::default(),
            is_multiplexed: false,
            batch: None,
            watch_frames: Arc::default(),
        }
    }

    /// Enables tracing of this listener's requests.
    #[must_use]
    pub fn traced(self, tracer: RequestTracer) -> Self {
        Self { tracer, ..self }
    }

    /// Sets further host names under which browsers may reach this node.
    #[must_use]
    pub fn named(self, trusted_hosts: TrustedHosts) -> Self {
        Self { trusted_hosts, ..self }
    }

    /// Omits the cluster's ID from responses, so that clients do not keep to this cluster. That
    /// suits a cluster which starts empty each time. Requests for other clusters are still
    /// rejected.
    #[must_use]
    pub fn without_cluster_id(self) -> Self {
        Self { announces_cluster_id: false, ..self }
    }

    pub(super) fn announced_cluster_id(&self) -> Option<&str> {
        self.announces_cluster_id.then(|| self.service.cluster_id())
    }

    /// Returns the value of `Oarlock-Restored-From`, if this cluster was restored.
    pub(super) fn announced_ancestors(&self) -> Option<&str> {
        self.service.ancestor_list().filter(|list| !list.is_empty())
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.request.caller
    }

    /// Returns a copy for a request of an authenticated caller.
    pub(super) fn with_caller(&self, caller: Caller) -> Self {
        let mut app = self.clone();
        app.request.caller = caller;
        app
    }

    /// Returns a copy for a new connection. Its requests are cancelled if that client disconnects.
    pub(super) fn for_connection(&self, peer: &Peer) -> Self {
        let client = Client::new(&self.service.pauses, peer);
        Self { request: client.request(Caller::default()), client, ..self.clone() }
    }

    /// Returns a copy for a multiplexed connection.
    pub(super) fn multiplexed(&self) -> Self {
        Self { is_multiplexed: true, ..self.clone() }
    }

    /// Returns a copy whose requests are already cancelled, for a client that may have timed out.
    pub(super) fn cancelled(&self) -> Self {
        let cancellation = Cancellation::default();
        cancellation.cancel();
        Self { request: self.request.clone().until(&cancellation), ..self.clone() }
    }

    /// Returns a copy that proposes its commands through `batch`.
    pub(super) fn batching(&self, batch: &Arc<CommandBatch>) -> Self {
        Self { batch: Some(Arc::clone(batch)), ..self.clone() }
    }

    /// Restricts the listener to client routes. Administration and metrics get 421
    /// `other-listener`.
    #[must_use]
    pub fn for_clients(self) -> Self {
        Self { is_for_clients: true, ..self }
    }
}
