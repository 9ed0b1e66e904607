//! Lists, invites, promotes, replaces and removes cluster members. The replication layer decides
//! whether a change is safe for the quorum; this module turns its rejections into errors.

use axum::response::Response;
use oarlock_client::wire::{
    Cluster, Invitation, InvitationRequest, Members, MembersChanged, ReplaceRequest,
};
use oarlock_service::members::{INVITATION_MS_DEFAULT, INVITATION_MS_MAX, INVITATION_MS_MIN};
use oarlock_service::rpc::messages::{
    MembershipError, MembershipRequest, MembershipResponse, NodeId,
};
use oarlock_service::rpc::typed;

use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::{ApiError, unexpected};
use crate::http::wire::{body, problems, translate};
use crate::net::http::json_response;

pub(crate) fn list(request: &ApiRequest) -> Result<Response, ApiError> {
    request.expect_no_query()?;
    let state = request.app.service.node_state();
    let Cluster { leader_id, members, silent, .. } = translate::cluster(&state);
    Ok(json_response(&Members { leader_id, members, silent }))
}

pub(crate) async fn invite(mut request: ApiRequest) -> Result<Response, ApiError> {
    let InvitationRequest { node_id, ttl_ms } = request.json().await?;
    let ttl_ms = ttl_ms.unwrap_or(INVITATION_MS_DEFAULT);
    if !(INVITATION_MS_MIN..=INVITATION_MS_MAX).contains(&ttl_ms) {
        return Err(ApiError::bad_request(format!(
            "`ttl_ms` of a join token must be {INVITATION_MS_MIN} to {INVITATION_MS_MAX}"
        )));
    }

    let result = request.app.call_leader(typed::invite(node_id, ttl_ms)).await?.body;
    let (token, expires_in_ms) = result.map_err(|error| membership_error(&error))?;
    let node_id = token.node_id;
    let join_token = token.to_string();
    Ok(json_response(&Invitation { node_id, join_token, expires_in_ms }))
}

pub(crate) async fn promote(mut request: ApiRequest) -> Result<Response, ApiError> {
    let node_id = node_id(&request)?;
    request.expect_empty().await?;
    change(&request.app, MembershipRequest::Promote(node_id)).await?;
    Ok(changed(node_id, "voter"))
}

pub(crate) async fn remove(mut request: ApiRequest) -> Result<Response, ApiError> {
    let node_id = node_id(&request)?;
    let parameters = request.query(&["force"])?;
    let force = parameters.is_set("force")?;
    body::expect_nothing(&request.bytes().await?)?;
    change(&request.app, MembershipRequest::Remove { node_id, force }).await?;
    Ok(changed(node_id, "removed"))
}

pub(crate) async fn replace(mut request: ApiRequest) -> Result<Response, ApiError> {
    let old = node_id(&request)?;
    let ReplaceRequest { with: new } = request.json().await?;
    if old == new {
        return Err(ApiError::bad_request("`with` must differ from the member in the path"));
    }
    change(&request.app, MembershipRequest::Replace { old, new }).await?;
    Ok(changed(old, "removed"))
}

fn changed(node_id: NodeId, new_state: &str) -> Response {
    json_response(&MembersChanged { node_id, is_now: new_state.to_owned() })
}

fn node_id(request: &ApiRequest) -> Result<NodeId, ApiError> {
    let id = request.argument().parse();
    id.map_err(|_| ApiError::bad_request("a node ID must be a number"))
}

/// Sends a membership change to the leader, and converts its rejection to an API error.
async fn change(app: &App, request: MembershipRequest) -> Result<(), ApiError> {
    let replacement = match request {
        MembershipRequest::Replace { old, new } => Some((old, new)),
        _ => None,
    };
    let response = app.call_leader(typed::members(request)).await?.body;

    // The leader rejects the replacement of a learner by a voter as if the voter were unknown.
    if let Some((old, new)) = replacement
        && response == MembershipResponse::Rejected(MembershipError::NoSuchMember(new))
        && app.service.status().members.iter().any(|member| member.id == new)
    {
        return Err(ApiError::bad_request(format!(
            "node {old} is a learner and node {new} is a voter, so the IDs are probably swapped; \
             specify the member to remove first, and then its replacement"
        )));
    }

    match response {
        MembershipResponse::Rejected(error) => Err(membership_error(&error)),
        MembershipResponse::Changed
        | MembershipResponse::Invited { .. }
        | MembershipResponse::Joined(_) => Ok(()),
    }
}

/// Converts a rejected membership change to an API error.
fn membership_error(error: &MembershipError) -> ApiError {
    match error {
        MembershipError::NoSuchMember(id) => problems::MEMBER_UNKNOWN.error(format!(
            "node {id} is not a member of this cluster; `GET /v1/members` lists the members"
        )),
        MembershipError::IdUsed { next } => problems::MEMBER_ID_USED
            .error(format!("node IDs cannot be reused; send {next} or higher, or omit `node_id`")),
        MembershipError::Behind { node_id, entries: Some(entries) } => problems::MEMBER_BEHIND
            .error(format!(
                "node {node_id} is {entries} log entries behind and cannot become a voter yet; \
                 retry when it has caught up"
            )),
        MembershipError::Behind { node_id, entries: None } => {
            problems::MEMBER_BEHIND.error(format!(
                "node {node_id} does not respond to the leader; check that it is running and \
                 that the leader can reach its peer address"
            ))
        }
        MembershipError::Busy => problems::MEMBERS_BUSY
            .error("another membership change is in progress; retry when it has finished"),
        MembershipError::TooFew { left: 0 } => {
            problems::QUORUM_AT_RISK.error("the last voter cannot be removed")
        }
        MembershipError::TooFew { left } => problems::QUORUM_AT_RISK.error(format!(
            "only {left} voters would remain, so one failure would lose the quorum; add and \
             promote another member first, or remove the member with force=true"
        )),
        MembershipError::OutOfTouch { answer, needed } => problems::QUORUM_AT_RISK.error(format!(
            "only {answer} of the remaining voters are reachable, but a quorum needs {needed}; \
             bring the others back first, or remove the member with force=true"
        )),
        MembershipError::IdTooHigh { highest } => ApiError::bad_request(format!(
            "`node_id` must be at most {highest}, because node IDs cannot be reused"
        )),
        // These reject requests of nodes, such as a join, and no request of this API.
        MembershipError::Token(_) | MembershipError::Address(_) => unexpected(),
    }
}
