//! The state that handlers share: the service, the request, and the settings of the listener.

use std::net::SocketAddr;
use std::sync::Arc;

use oarlock_observe::date::Dates;
use oarlock_observe::socket_owner;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::called::node_state::NodeState;
use oarlock_service::caller::Caller;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::{Cancellation, Request};
use oarlock_service::traces::Entrance;

use super::batch::Together;
use crate::net::csrf::TrustedHosts;
use crate::net::disconnect::Client;

/// Writes the page of `/metrics`.
pub type MetricsPage = Arc<dyn Fn(&NodeState) -> String + Send + Sync>;

/// The state that handlers share.
pub struct App<R: Replicator> {
    pub service: Arc<Service<R>>,
    pub metrics: MetricsPage,
    /// Travels with each call. A request of an identified caller has its own copy of the `App`.
    pub(super) request: Request,
    /// The other end of the connection; each connection has its own.
    pub(super) client: Client,
    /// The clock of quotas.
    pub(super) clock: Stopwatch,
    /// Whether another listener serves administration and metrics.
    pub(super) is_for_clients: bool,
    /// The names under which browsers reach this node.
    pub(super) names: TrustedHosts,
    /// Whether a connection within this machine comes from a process of the node's own user.
    pub(super) is_own: fn(SocketAddr, SocketAddr) -> bool,
    /// Where the traces of requests begin.
    pub(super) entrance: Entrance,
    pub(super) dates: Arc<Dates>,
    /// Whether many tasks of the client share the connection.
    pub(super) is_shared: bool,
    /// Where requests that arrived together leave their commands.
    pub(super) together: Option<Arc<Together>>,
}

impl<R: Replicator> App<R> {
    /// For anonymous requests.
    pub fn new(service: Arc<Service<R>>, metrics: MetricsPage) -> Self {
        Self {
            service,
            metrics,
            request: Request::default(),
            client: Client::default(),
            clock: Stopwatch::start(),
            is_for_clients: false,
            names: TrustedHosts::default(),
            is_own: socket_owner::is_own,
            entrance: Entrance::default(),
            dates: Arc::default(),
            is_shared: false,
            together: None,
        }
    }

    /// For a listener whose requests are traced.
    #[must_use]
    pub fn traced(self, entrance: Entrance) -> Self {
        Self { entrance, ..self }
    }

    /// For a node that browsers reach under these names, too.
    #[must_use]
    pub fn named(self, names: TrustedHosts) -> Self {
        Self { names, ..self }
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.request.caller
    }

    /// A copy for the requests of one caller.
    pub(super) fn of(&self, caller: Caller) -> Self {
        let mut app = self.clone();
        app.request.caller = caller;
        app
    }

    /// A copy for the requests of a new connection.
    pub(super) fn of_connection(&self) -> Self {
        let client = Client::new(&self.service.pauses);
        Self { request: client.request(Caller::default()), client, ..self.clone() }
    }

    /// A copy for a connection that many tasks share.
    pub(super) fn shared(&self) -> Self {
        Self { is_shared: true, ..self.clone() }
    }

    /// A copy for requests that are cancelled from the start.
    pub(super) fn cancelled(&self) -> Self {
        let cancellation = Cancellation::default();
        cancellation.cancel();
        Self { request: self.request.clone().until(&cancellation), ..self.clone() }
    }

    /// A copy for requests that arrive together.
    pub(super) fn gathering(&self, together: &Arc<Together>) -> Self {
        Self { together: Some(Arc::clone(together)), ..self.clone() }
    }

    /// For a listener beside one for administration and metrics.
    #[must_use]
    pub fn for_clients(self) -> Self {
        Self { is_for_clients: true, ..self }
    }
}

impl<R: Replicator> Clone for App<R> {
    fn clone(&self) -> Self {
        Self {
            service: Arc::clone(&self.service),
            metrics: Arc::clone(&self.metrics),
            request: self.request.clone(),
            client: self.client.clone(),
            clock: self.clock,
            is_for_clients: self.is_for_clients,
            names: self.names.clone(),
            is_own: self.is_own,
            entrance: self.entrance.clone(),
            dates: Arc::clone(&self.dates),
            is_shared: self.is_shared,
            together: self.together.clone(),
        }
    }
}
