//! Cluster membership requests.

use bytes::Bytes;
use hyper::Method;

use crate::client::Client;
use crate::error::ClientError;
use crate::request::api_request::RetryPolicy;
use crate::request::json::encode;
use crate::wire::{Invitation, InvitationRequest, Members, MembersChanged, ReplaceRequest};

impl Client {
    /// Lists the members as seen by the responding node.
    pub async fn members(&self) -> Result<Members, ClientError> {
        self.get("/v1/members").await
    }

    /// Creates a join token for one new node. If the response is lost, the unused token is
    /// harmless.
    pub async fn invite(&self, request: &InvitationRequest) -> Result<Invitation, ClientError> {
        self.send(Method::POST, "/v1/members", encode(request)?, RetryPolicy::Never).await
    }

    /// Promotes a learner that has caught up to voter.
    pub async fn promote(&self, node_id: u64) -> Result<MembersChanged, ClientError> {
        let path = format!("/v1/members/{node_id}/promote");
        self.send(Method::POST, &path, Bytes::new(), RetryPolicy::Sequential).await
    }

    /// Removes a member permanently. With `force`, proceeds even if too few voters would remain or
    /// are reachable.
    pub async fn remove_member(
        &self,
        node_id: u64,
        force: bool,
    ) -> Result<MembersChanged, ClientError> {
        let query = if force { "?force=true" } else { "" };
        let path = format!("/v1/members/{node_id}{query}");
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Sequential).await
    }

    /// Promotes `new` to voter and removes `old` in one membership change.
    pub async fn replace_member(&self, old: u64, new: u64) -> Result<MembersChanged, ClientError> {
        let path = format!("/v1/members/{old}/replace");
        let body = encode(&ReplaceRequest { with: new })?;
        self.send(Method::POST, &path, body, RetryPolicy::Sequential).await
    }
}
