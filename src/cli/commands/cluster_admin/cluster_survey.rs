//! Checks that the endpoints lead to one cluster, and to the one in `OARLOCK_CLUSTER`.
//!
//! A client keeps to the cluster that it reaches first, so it hides a second one. The survey
//! therefore uses no client. It samples the cluster ID on new connections: to each endpoint, to
//! each address of a host name, and repeatedly, because a load balancer picks a node for each
//! connection. The samples go to `/livez` without a credential, so they use no quota and leave no
//! line in the audit log. `oarlock dev` sends no ID there, and a gateway can drop it. Such an ID is
//! known only from the one status request to each endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use oarlock_client::wire::{CLUSTER_HEADER, Cluster, Problem};
use oarlock_client::{ByteStream, ClusterId, Endpoint, Identity};
use oarlock_tls::cert_store::authority;
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::cli::cluster::diagnosis::NODE_DEADLINE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::probe;

/// Number of connections on each route. A load balancer that picks one of three nodes at random
/// misses a given node in 0.15 % of the surveys.
const SAMPLES: usize = 16;
/// Number of those connections that are open at the same time.
const CONCURRENT_SAMPLES: usize = 4;
/// Maximum size of a response body. A rejection has a few hundred bytes.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// The clusters to which the endpoints lead.
#[derive(Debug, Default)]
pub(super) struct ClusterSurvey {
    /// The addresses at which each cluster has responded, by its ID.
    clusters: BTreeMap<String, BTreeSet<String>>,
    /// The ID in `OARLOCK_CLUSTER`, if that variable applies to the endpoints.
    expected_id: Option<ClusterId>,
    /// A description of a node that has rejected `expected_id`.
    rejecting_node: Option<String>,
}

/// A reason why clients with these endpoints may use the wrong cluster, or none.
pub(super) struct Mixup {
    pub(super) found: String,
    pub(super) advice: &'static str,
}

impl ClusterSurvey {
    /// Samples the endpoints.
    pub(super) async fn take(globals: &GlobalArgs) -> Self {
        let expected_id = globals.client().cluster_id();
        let mut survey = Self { expected_id, ..Self::default() };

        let endpoints = globals.addresses();
        let routes = join_all(endpoints.iter().map(|endpoint| routes_to(globals, endpoint))).await;
        let routes: Vec<Route> = routes.into_iter().flatten().collect();
        let samples = join_all(routes.iter().map(|route| route.samples(globals, expected_id)));
        for (route, samples) in routes.iter().zip(samples.await) {
            let address = route.label();
            for Sample { cluster_id, is_rejected } in samples {
                if is_rejected {
                    survey.rejecting_node = Some(match &cluster_id {
                        Some(id) => format!("cluster {id} at {address}"),
                        // The rejection of `oarlock dev` has no ID.
                        None => format!("another cluster at {address}"),
                    });
                }
                survey.record(cluster_id, &address);
            }
        }
        survey
    }

    /// Adds the ID in the status that the node at this address has returned.
    pub(super) fn add_status(&mut self, address: &str, status: &Cluster) {
        self.record(status.cluster_id.clone(), address);
    }

    fn record(&mut self, cluster_id: Option<String>, address: &str) {
        if let Some(cluster_id) = cluster_id {
            self.clusters.entry(cluster_id).or_default().insert(address.to_owned());
        }
    }

    /// Returns the ID of one of the clusters, or `None` if no node has told its ID.
    pub(super) fn cluster_id(&self) -> Option<&str> {
        self.clusters.keys().next().map(String::as_str)
    }

    /// Returns the problem, if there are multiple clusters or `OARLOCK_CLUSTER` was rejected.
    pub(super) fn mixup(&self) -> Option<Mixup> {
        if self.clusters.len() > 1 {
            let mut clusters = Vec::new();
            for (id, addresses) in &self.clusters {
                let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
                clusters.push(format!("{id} at {}", addresses.join(", ")));
            }
            return Some(Mixup {
                found: format!("{} clusters: {}", clusters.len(), clusters.join("; ")),
                advice: "clients can get the same lock in each; correct --endpoint or \
                         OARLOCK_ENDPOINTS, the DNS records, or the nodes of the load balancer",
            });
        }

        let (rejecting_node, expected_id) = self.rejecting_node.as_ref().zip(self.expected_id)?;
        Some(Mixup {
            found: format!("{rejecting_node}, but OARLOCK_CLUSTER is {expected_id}"),
            advice: "correct the endpoints, or OARLOCK_CLUSTER if the cluster was replaced on \
                     purpose",
        })
    }
}

/// What one connection has shown.
struct Sample {
    cluster_id: Option<String>,
    /// Whether the node has rejected the ID in `OARLOCK_CLUSTER`.
    is_rejected: bool,
}

/// One way to reach an endpoint.
struct Route {
    endpoint: Endpoint,
    /// One address of the endpoint's host name, or `None` to connect as a client does.
    address: Option<SocketAddr>,
}

async fn routes_to(globals: &GlobalArgs, endpoint: &str) -> Vec<Route> {
    // The status request waits as long for the lookup, and reports its failure.
    if globals.resolve(endpoint, globals.timeout().max(NODE_DEADLINE)).await.is_err() {
        return Vec::new();
    }
    let Some(endpoint) = Endpoint::parse(endpoint) else { return Vec::new() };
    let mut addresses = vec![None];

    // A proxy or a gateway must not be bypassed.
    if globals.is_direct()
        && let Ok(resolved) = oarlock_client::resolve(endpoint.address(), Duration::ZERO).await
        && resolved.len() > 1
    {
        addresses.extend(resolved.into_iter().map(Some));
    }
    addresses.into_iter().map(|address| Route { endpoint: endpoint.clone(), address }).collect()
}

impl Route {
    fn label(&self) -> String {
        match self.address {
            Some(address) => format!("{} ({})", self.endpoint, address.ip()),
            None => self.endpoint.to_string(),
        }
    }

    /// Returns the samples that arrive within [`NODE_DEADLINE`].
    async fn samples(&self, globals: &GlobalArgs, expected_id: Option<ClusterId>) -> Vec<Sample> {
        let attempts = stream::iter(0..SAMPLES)
            .map(|_| self.sample(globals, expected_id))
            .buffer_unordered(CONCURRENT_SAMPLES)
            .take_until(sleep(NODE_DEADLINE));
        attempts.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// Returns `None` after any failure, which the status request reports if it matters.
    async fn sample(&self, globals: &GlobalArgs, expected_id: Option<ClusterId>) -> Option<Sample> {
        let identity = globals.client_options().identity;
        let stream = self.connect(globals, &identity).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        // The task ends when `sender` is dropped.
        tokio::spawn(connection);

        let mut request = Request::get(identity.target_prefix(&self.endpoint) + "/livez");
        for (name, value) in identity.headers(&self.endpoint) {
            if name != "authorization" {
                request = request.header(name, value);
            }
        }
        if let Some(id) = expected_id {
            request = request.header(CLUSTER_HEADER, id.to_string());
        }

        let response = sender.send_request(request.body(Empty::<Bytes>::new()).ok()?).await.ok()?;
        Sample::of(response).await
    }

    async fn connect(
        &self,
        globals: &GlobalArgs,
        identity: &Identity,
    ) -> Option<Box<dyn ByteStream>> {
        let target = match self.address {
            None => self.endpoint.to_string(),
            Some(address) if !globals.uses_tls() => address.to_string(),
            // The certificate is for the name, and a client cannot select one of its addresses.
            Some(address) => {
                let roots = globals.ca_pem().and_then(|ca| authority(Path::new("--ca"), &ca).ok());
                let stream = TcpStream::connect(address).await.ok()?;
                let stream = probe::handshake(stream, self.endpoint.address(), roots).await.ok()?;
                return Some(Box::new(stream));
            }
        };
        Some(Box::new(identity.connect(&target).await.ok()?))
    }
}

impl Sample {
    async fn of(response: Response<Incoming>) -> Option<Self> {
        // Parsing keeps arbitrary text of another server from the terminal.
        let header = response.headers().get(CLUSTER_HEADER).and_then(|id| id.to_str().ok());
        let cluster_id = header.and_then(|id| id.parse::<ClusterId>().ok());

        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.ok()?;
        let problem = serde_json::from_slice::<Problem>(&body.to_bytes());
        Some(Self {
            cluster_id: cluster_id.map(|id| id.to_string()),
            is_rejected: problem.is_ok_and(|problem| problem.kind == "wrong-cluster"),
        })
    }
}
