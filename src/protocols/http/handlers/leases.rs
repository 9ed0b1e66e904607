//! Renews, releases and inspects leases. Possession of the lease id authorizes these requests.

use axum::response::Response;
use oarlock_client::wire;
use oarlock_core::ids::LeaseId;
use oarlock_core::query::LeaseView;
use oarlock_service::gateway::callers::upkeep::UpkeepTarget;
use oarlock_service::rpc::messages::RpcResponse;
use oarlock_service::rpc::typed;
use serde::Serialize;

use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::name;
use crate::http::wire::translate::{self, WithHolder};
use crate::net::http::{encode, json_response};

/// The response to a renewal.
#[derive(Serialize)]
struct RenewedLease {
    #[serde(flatten)]
    lease: WithHolder<wire::Lease>,
    #[serde(flatten)]
    wanted: Option<wire::Wanted>,
}

/// Renews a lease and returns its JSON. If other clients wait for the lock, the JSON reports them.
pub(crate) async fn renew(app: &App, lease_id: LeaseId) -> Result<Vec<u8>, ApiError> {
    app.count_upkeep(UpkeepTarget::Lease(lease_id)).await?;
    let RpcResponse { now, body: grant } = app.propose(typed::renew(lease_id)).await?;
    let lease = translate::named_lease(&grant, now);
    Ok(encode(&RenewedLease { lease, wanted: wanted(app, lease_id) }))
}

/// Summarizes the waiters of a lock for its holder. Returns `None` if there are none.
pub(crate) fn wanted(app: &App, lease_id: LeaseId) -> Option<wire::Wanted> {
    let (first_waiter, queue_length, highest_build) = app.service.first_waiter(lease_id)?;
    Some(wire::Wanted::new(queue_length, translate::waiter(&first_waiter), highest_build))
}

/// Releases a lease and returns the JSON of a [`wire::Released`].
pub(crate) async fn release(app: &App, lease_id: LeaseId) -> Result<Vec<u8>, ApiError> {
    app.count_upkeep(UpkeepTarget::Lease(lease_id)).await?;
    let ended = app.propose(typed::release(lease_id)).await?.body;
    Ok(encode(&wire::Released {
        released: true,
        lease_id: ended.lease_id.to_string(),
        lock: ended.name.shown().to_owned(),
        token: ended.token.map(|token| token.0),
    }))
}

/// `GET /v1/leases/{id}` reports a lease that holds a lock or waits for one.
pub(crate) async fn inspect(request: ApiRequest) -> Result<Response, ApiError> {
    let lease_id = name::lease_id(request.argument())?;
    let parameters = request.query(&["consistency"])?;
    let (response, staleness_ms) =
        request.app.read(typed::lease(lease_id), parameters.stale()?).await?;

    let state = match &response.body {
        LeaseView::Held(grant) => {
            // Only a held lease is reported with its named holder, so its body has another type.
            let held = wire::LeaseState::Held(translate::lease(grant, response.now));
            let body = WithHolder::new(held, grant);
            return Ok(json_response(&wire::Aged { body, staleness_ms }));
        }
        LeaseView::Waiting { name, owner, mode, position, waiting_ms } => {
            wire::LeaseState::Waiting {
                lease_id: lease_id.to_string(),
                lock: name.to_string(),
                owner: owner.to_string(),
                // A waiter is reported without a semaphore's permit count and limit.
                mode: translate::mode(*mode).0,
                position: *position,
                waiting_ms: *waiting_ms,
            }
        }
        LeaseView::Ended(ended) => return Err(Box::pin(request.app.lease_gone(ended)).await),
        LeaseView::Unknown => return Err(ApiError::lease_unknown()),
    };
    Ok(json_response(&wire::Aged { body: state, staleness_ms }))
}
