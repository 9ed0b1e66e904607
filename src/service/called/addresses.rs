//! Members, as a node without the lead sees them: it forwards the request of a joining machine, and tells the
//! leader its own addresses if these are not those in the membership.
//!
//! The message of a member that moved is a request to join without a secret, from an instance that is a member
//! already. A leader of an earlier release refuses it as a join token that it does not know, and the node asks
//! the next leader. A node that the leader does not find has no leader, or only knows a former one. Then it sends
//! the message through any other node that it knows, also from its configuration.

use std::time::Duration;

use crate::call::{Join, JoinToken, MembersCall, MembersRefusal, MembersReply};
use crate::error::ServiceError;
use crate::members::{NO_SECRET, known};
use crate::replicator::{BoxFuture, Replicator};
use crate::request::Request;
use crate::{Service, ask};

/// Pause before the node looks again whether the membership has its addresses.
const AGAIN: Duration = Duration::from_secs(1);

/// Pause after a leader that does not know such requests.
const AGAIN_OLD_LEADER: Duration = Duration::from_mins(1);

impl<R: Replicator> Service<R> {
    /// Forwards the request of a joining machine to the leader.
    pub async fn join_elsewhere(&self, join: Join) -> Result<MembersReply, ServiceError> {
        let join = ask::members(MembersCall::Join(Box::new(join)));
        Ok(self.ask(&Request::default(), join).await?.body)
    }

    /// Returns once the membership has these addresses of this node, or the leader has refused
    /// them. `through_members` has the members ask the leader.
    pub async fn announce_addresses(
        &self,
        peer_address: String,
        api_address: String,
        through_members: impl Fn(Join) -> BoxFuture<Option<MembersReply>>,
    ) {
        let mut leadership = self.replicator.leadership();
        let mut said = false;
        loop {
            let found = leadership.wait_for(|now| now.leader_id.is_some());
            let knows_leader = matches!(tokio::time::timeout(AGAIN, found).await, Ok(Ok(_)));
            let status = self.replicator.status();
            let own = status.members.iter().find(|member| member.id == status.node_id).map(known);
            let Some(own) = own.filter(|own| own.instance_id != 0) else {
                // A node that has just joined has not applied the membership yet.
                tokio::time::sleep(AGAIN).await;
                continue;
            };
            if own.peer_address == peer_address && own.api_address == api_address {
                return;
            }
            if !std::mem::replace(&mut said, true) {
                tracing::warn!(
                    peer_from = own.peer_address,
                    peer_to = peer_address,
                    api_from = own.api_address,
                    api_to = api_address,
                    "this node has other addresses than the cluster knows, and tells the leader"
                );
            }
            let join = Join {
                token: JoinToken {
                    cluster_id: status.cluster_id.unwrap_or_default(),
                    node_id: status.node_id,
                    secret: NO_SECRET,
                },
                instance_id: own.instance_id,
                peer_address: peer_address.clone(),
                api_address: api_address.clone(),
            };
            // The leader of which its log tells may be gone, with all others that were members then.
            let direct =
                if knows_leader { self.join_elsewhere(join.clone()).await.ok() } else { None };
            let reply = match direct {
                Some(reply) => Some(reply),
                None => through_members(join).await,
            };
            let pause = match reply {
                Some(MembersReply::Refused(MembersRefusal::Address(refused))) => {
                    tracing::error!(
                        refused,
                        "the leader refuses an address of this node, because no member may connect \
                         there: correct it in `members`, or in advertise_peer_address and \
                         advertise_api_address, and start the node again"
                    );
                    return;
                }
                Some(MembersReply::Refused(MembersRefusal::Token(_))) => AGAIN_OLD_LEADER,
                Some(_) | None => AGAIN,
            };
            tokio::time::sleep(pause).await;
        }
    }
}
