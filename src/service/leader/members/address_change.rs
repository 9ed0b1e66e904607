//! Updates the addresses of a member. `Service::advertise_addresses` sends the request.

use super::unsafe_address;
use crate::leader::LeaderService;
use crate::members::{NO_SECRET, known_member};
use crate::replicator::{ClusterStatus, MemberChange};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    JoinRequest, JoinTokenError, KnownMember, MembershipError, MembershipResponse,
};

impl LeaderService {
    /// Makes the replicator try a member's new address, before the change is committed.
    pub(super) fn expect_moved_member(&self, join: &JoinRequest) {
        // The replicator will connect to the address, so the checks of `move_member` apply here
        // too.
        let status = self.replicator.status();
        let is_address_change = join.token.secret == NO_SECRET;
        if is_address_change
            && find_member(join, &status).is_some()
            && unsafe_address(join, &status.members).is_none()
        {
            self.replicator.expect_at(join.token.node_id, &join.peer_address);
        }
    }

    /// Commits a member's new addresses. They are validated like those of a joining node.
    pub(super) async fn move_member(
        &self,
        join: JoinRequest,
        status: &ClusterStatus,
    ) -> Result<MembershipResponse, ServiceError> {
        // A sender that is no member gets the error for an invalid join token.
        let Some(member) = find_member(&join, status) else {
            return Ok(MembershipResponse::Rejected(MembershipError::Token(
                JoinTokenError::Unknown,
            )));
        };
        if let Some(address) = unsafe_address(&join, &status.members) {
            tracing::warn!(
                node = member.node_id,
                refused = address,
                "rejected an address change with an unsafe address"
            );
            return Ok(MembershipResponse::Rejected(MembershipError::Address(address.to_owned())));
        }

        // The member retries until it has applied the change itself, so it may already be
        // committed.
        let JoinRequest { peer_address, api_address, .. } = join;
        let moved = KnownMember { peer_address, api_address, ..member.clone() };
        if moved == member {
            return Ok(MembershipResponse::Changed);
        }

        let new_address = moved.peer_address.clone();
        let response = self.change_membership(MemberChange::Move(moved)).await?;
        if response == MembershipResponse::Changed {
            tracing::info!(
                node = member.node_id,
                from = member.peer_address,
                to = new_address,
                "member address changed"
            );
        }
        Ok(response)
    }
}

/// Returns the member that sent the request, or `None` if the sender is not a member.
fn find_member(join: &JoinRequest, status: &ClusterStatus) -> Option<KnownMember> {
    if status.cluster_id != Some(join.token.cluster_id) {
        return None;
    }

    // The instance id takes the place of the secret. Zero stands for an unknown instance, and
    // proves nothing.
    if join.instance_id == 0 {
        return None;
    }
    status
        .members
        .iter()
        .find(|member| member.id == join.token.node_id && member.instance_id == join.instance_id)
        .map(known_member)
}
