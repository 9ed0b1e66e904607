//! Forwards join requests, and tells the leader when this node's addresses have changed.
//!
//! An address change is sent as a join request without a secret, from an instance that is already a
//! member.
//!
//! The leader cannot reach a node whose peer address has changed, so that node may have no leader
//! or an outdated one. It then sends the request through any other node in its membership or
//! configuration.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::Service;
use crate::members::NO_SECRET;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    JoinRequest, JoinToken, MembershipError, MembershipRequest, MembershipResponse,
};
use crate::rpc::typed;
use futures_util::future::BoxFuture;

/// Delay before the node checks the membership and retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Service {
    /// Forwards the request of a joining node to the leader.
    pub async fn forward_join(
        &self,
        join: JoinRequest,
    ) -> Result<MembershipResponse, ServiceError> {
        let request = typed::members(MembershipRequest::Join(Box::new(join)));
        Ok(self.send(&RequestContext::default(), request).await?.body)
    }

    /// Retries until the membership contains these addresses for this node, or the leader rejects
    /// them as unsafe. `relay_through_members` sends a request to the leader through other members.
    pub async fn advertise_addresses(
        &self,
        peer_address: String,
        api_address: String,
        relay_through_members: impl Fn(JoinRequest) -> BoxFuture<'static, Option<MembershipResponse>>,
    ) {
        let mut leadership = self.replicator.leadership();
        let mut has_warned = false;
        loop {
            // Wait only briefly, because a leader may be unable to reach this node.
            let leader_known = leadership.wait_for(|now| now.leader_id.is_some());
            let has_leader = matches!(timeout(RETRY_DELAY, leader_known).await, Ok(Ok(_)));

            let status = self.replicator.status();
            // The instance id, the random id of this node's data directory, takes the place of a
            // secret in the request. Zero means unknown.
            let own_record = status.members.iter().find(|member| member.id == status.node_id);
            let Some(recorded) = own_record.filter(|member| member.instance_id != 0) else {
                // A node that has just joined has not applied the membership yet.
                sleep(RETRY_DELAY).await;
                continue;
            };
            if recorded.peer_address == peer_address && recorded.api_address == api_address {
                return;
            }

            if !has_warned {
                has_warned = true;
                tracing::warn!(
                    peer_from = recorded.peer_address,
                    peer_to = peer_address,
                    api_from = recorded.api_address,
                    api_to = api_address,
                    "the addresses of this node differ from its membership record; sending them \
                     to the leader"
                );
            }

            let join = JoinRequest {
                token: JoinToken {
                    cluster_id: status.cluster_id.unwrap_or_default(),
                    node_id: status.node_id,
                    secret: NO_SECRET,
                },
                instance_id: recorded.instance_id,
                peer_address: peer_address.clone(),
                api_address: api_address.clone(),
            };

            // The leader recorded in this node's log may be gone, along with all members of that
            // time. If it does not respond, other members relay the request.
            let mut response = None;
            if has_leader {
                response = self.forward_join(join.clone()).await.ok();
            }
            if response.is_none() {
                response = relay_through_members(join).await;
            }

            if let Some(MembershipResponse::Rejected(MembershipError::Address(address))) = response
            {
                tracing::error!(
                    refused = address,
                    "the leader rejected an address of this node as unsafe for members to connect \
                     to; correct it in `members`, or in advertise_peer_address and \
                     advertise_api_address, and restart the node"
                );
                return;
            }
            // Even after a success, the next iteration checks the membership.
            sleep(RETRY_DELAY).await;
        }
    }
}
