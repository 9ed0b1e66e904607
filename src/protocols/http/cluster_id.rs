//! The header `Oarlock-Cluster`, which keeps a client from using another cluster than its own.
//!
//! An address can lead to the wrong cluster, which would grant locks that are held in the right
//! one. Responses therefore carry the cluster's ID, clients send it back, and a node rejects a
//! foreign ID before it authenticates or executes anything. `docs/api/writing-a-client.md` has the
//! client's side.

use axum::http::{HeaderMap, HeaderValue};
use oarlock_client::wire::{CLUSTER_HEADER, RESTORED_FROM_HEADER};
use oarlock_service::gateway::admin::lineage::ClusterRelation;

use super::app::App;
use super::wire::error::ApiError;
use super::wire::problems;

/// The result of checking the cluster IDs of a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClusterCheck {
    relation: ClusterRelation,
    /// The presented ID, unless it is this cluster's.
    other_id: String,
}

impl ClusterCheck {
    /// Checks each presented ID, and returns the result for the first one that is not this
    /// cluster's or an ancestor's. An empty value counts as none, so that a load balancer's
    /// configuration can take the ID from an optional variable.
    pub(super) fn of<'a>(app: &App, presented: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut check = Self { relation: ClusterRelation::Same, other_id: String::new() };
        for id in presented.into_iter().filter(|id| !id.is_empty()) {
            let id = String::from_utf8_lossy(id);
            let relation = app.service.relation_to(&id);
            if relation == ClusterRelation::Same {
                continue;
            }

            check = Self { relation, other_id: id.into_owned() };
            if relation != ClusterRelation::Ancestor {
                break;
            }
        }
        check
    }

    pub(super) fn of_headers(app: &App, headers: &HeaderMap) -> Self {
        Self::of(app, headers.get_all(CLUSTER_HEADER).iter().map(HeaderValue::as_bytes))
    }

    /// Returns the error to send if the request must not be executed.
    pub(super) fn rejection(&self, app: &App) -> Option<ApiError> {
        match self.relation {
            ClusterRelation::Same | ClusterRelation::Ancestor => None,
            ClusterRelation::Unknown => Some(problems::NOT_READY.error(
                "this node has not received its cluster's state yet, and cannot check the \
                 request's cluster ID; try another node",
            )),
            ClusterRelation::Unrelated => Some(problems::WRONG_CLUSTER.error(format!(
                "this node belongs to cluster {}, but the request is for cluster {:.64}; check \
                 the endpoints and the ID in the header Oarlock-Cluster",
                app.service.cluster_id(),
                self.other_id
            ))),
        }
    }

    /// Adds the cluster's ID to the response, and the IDs by which a client recognizes a restore.
    pub(super) fn add_headers(&self, app: &App, headers: &mut HeaderMap) {
        // Without its ancestors, the client would take a restored cluster for a foreign one.
        if self.relation == ClusterRelation::Unknown {
            return;
        }
        let Some(own_id) = app.announced_cluster_id() else { return };

        // The IDs consist of hexadecimal digits, so the conversions cannot fail.
        headers.extend(HeaderValue::try_from(own_id).map(|value| (CLUSTER_HEADER, value)));
        let ancestors = if self.relation == ClusterRelation::Ancestor {
            // The list may be too short to have this ID.
            HeaderValue::try_from(self.other_id.to_ascii_lowercase()).ok()
        } else {
            // A gateway may have dropped the client's ID from the request.
            app.announced_ancestors().and_then(|list| HeaderValue::try_from(list).ok())
        };
        headers.extend(ancestors.map(|value| (RESTORED_FROM_HEADER, value)));
    }
}
