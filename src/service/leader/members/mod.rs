//! Membership changes: invite, join, change of address, promote, remove and replace.
//!
//! ```text
//!  invite           reserves an unused node id, and stores the hash of a new secret
//!  join             checks cluster, secret and expiry; binds the token to one instance;
//!                   adds a learner
//!  address change   checks that the instance is a member; updates its addresses
//!  promote          checks that the learner responds and has caught up; makes it a voter
//!  remove, replace  checks that a quorum remains; removes the member permanently
//! ```
//!
//! A change takes multiple log entries, and the leader can fail between them. Each step is
//! therefore idempotent, and progress is stored in system records so that the next leader can
//! finish:
//!
//! - `member-id`: the highest node id ever used.
//! - `invite/<id>`: an invitation.
//! - `leaving/<id>`: written before a member is removed.
//! - `removed/<id>`: written after the removal.
//! - `started/<id>`: the member's latest incarnation, written by the replicator.
//!
//! `leaving` and `removed` contain the member's peer address, at which the leader continues to
//! contact it. Records from the first releases contain `1` instead. The quorum checks are done by
//! the replicator.

mod address;
mod address_change;
mod invitation;

use std::time::Duration;

use oarlock_core::command::RecordPrecondition;
use oarlock_core::query::utilization::LimitUsage;
use oarlock_core::system_records::Record;
use oarlock_core::time::LeaseTime;

use self::invitation::{Invitation, JoinCheck};
use crate::leader::LeaderService;
use crate::leader::record_gc::{ExpiredRecord, Retention};
use crate::leader::system_records::unexpected;
use crate::members::{
    INVITE, NO_SECRET, REMOVED, STARTED, known_member, removed_address, removed_id,
};
use crate::replicator::{MemberChange, MemberStatus};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    JoinRequest, JoinToken, KnownMember, MembershipError, MembershipRequest, MembershipResponse,
    NodeId, ResponseBody, RpcResponse, Secret,
};

/// Key prefix of the records of removals that have started. Persisted.
const LEAVING: &str = "leaving/";
/// Key of the record with the highest node id ever used. Persisted.
const HIGHEST_ID: &str = "member-id";

/// Maximum distance of a requested id from the next free id. Ids are never reused, so large gaps
/// could exhaust them.
const IDS_AHEAD_MAX: u64 = 1_000;

/// Maximum number of invitations. Even with the maximum number of credentials, this leaves capacity
/// for the records of members and scheduled freezes.
const INVITATIONS_MAX: usize = 4_000;

/// Interval at which the leader checks for removals that a previous leader left unfinished.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum attempts to reserve a node id when concurrent invitations compete for it.
const INVITE_ATTEMPTS_MAX: u32 = 8;

impl LeaderService {
    /// Executes a membership request on the leader.
    pub(super) async fn members(
        &self,
        request: MembershipRequest,
    ) -> Result<RpcResponse, ServiceError> {
        // Changes run one at a time, because each depends on the previous result. Invitations may
        // run concurrently, since they reserve their id with a compare-and-set.
        let guard = self.membership_mutex.try_lock();
        if guard.is_err() && !matches!(request, MembershipRequest::Invite { .. }) {
            let busy = ResponseBody::Members(MembershipResponse::Rejected(MembershipError::Busy));
            return Ok(self.response(busy));
        }

        // A join request may report the new address of a member. Start to use that address before
        // the read barrier, which may need that member for its quorum.
        if let MembershipRequest::Join(join) = &request {
            self.expect_moved_member(join);
        }

        // The decision must be based on every acknowledged write.
        self.replicator.read_barrier().await?;
        let response = match request {
            MembershipRequest::Invite { node_id, ttl_ms } => self.invite(node_id, ttl_ms).await?,
            MembershipRequest::Join(join) => self.join(*join).await?,
            MembershipRequest::Promote(node_id) => {
                self.change_membership(MemberChange::Promote(node_id)).await?
            }
            // New members get ids above all removed ones, so the removal of an id that was never
            // used would use up that id and all lower ones.
            MembershipRequest::Remove { node_id, .. }
            | MembershipRequest::Replace { old: node_id, .. }
                if self.is_unused_id(node_id)? =>
            {
                MembershipResponse::Rejected(MembershipError::NoSuchMember(node_id))
            }
            MembershipRequest::Remove { node_id, force } => self.remove(node_id, force).await?,
            MembershipRequest::Replace { old, new } => {
                self.remove_member(old, MemberChange::Replace { old, new }).await?
            }
        };
        Ok(self.response(ResponseBody::Members(response)))
    }

    /// Returns the number of valid or used join tokens, and their limit.
    pub(crate) fn invitations(&self) -> LimitUsage {
        let count = self.replicator.with_machine(|machine| machine.cluster_records(INVITE).count());
        let expired_count = self.all_expired_invitations(self.replicator.lease_now()).len();
        LimitUsage::of(count.saturating_sub(expired_count), INVITATIONS_MAX)
    }

    /// Reserves the requested or the next free node id, and creates a join token for it.
    async fn invite(
        &self,
        requested_id: Option<NodeId>,
        ttl_ms: u64,
    ) -> Result<MembershipResponse, ServiceError> {
        let cluster_id = self.replicator.status().cluster_id.unwrap_or_default();

        // At the limit, delete an expired invitation. `Retention::NONE` selects one however
        // recently it has expired.
        let count = self.replicator.with_machine(|machine| machine.cluster_records(INVITE).count());
        if count >= INVITATIONS_MAX
            && !self.delete_first(self.expired_invitations(Retention::NONE)).await?
        {
            return Err(ServiceError::Overloaded(format!(
                "{INVITATIONS_MAX} join tokens are already valid; wait until some expire"
            )));
        }

        for _ in 0..INVITE_ATTEMPTS_MAX {
            let (highest_id, precondition) = self.highest_id()?;
            let Some(next) = highest_id.checked_add(1) else {
                return Err(ServiceError::Overloaded("no node IDs are left".to_owned()));
            };

            // Ids are never reused, so all below `next` count as taken. A requested id far above
            // `next` would use up all those that it skips.
            let node_id = requested_id.unwrap_or(next);
            if node_id < next {
                return Ok(MembershipResponse::Rejected(MembershipError::IdUsed { next }));
            }
            if node_id - next >= IDS_AHEAD_MAX {
                let highest = next.saturating_add(IDS_AHEAD_MAX - 1);
                return Ok(MembershipResponse::Rejected(MembershipError::IdTooHigh { highest }));
            }

            // The write fails if a concurrent invitation has reserved an id meanwhile.
            let is_reserved =
                self.put(HIGHEST_ID, Some(&node_id.to_string()), precondition).await?;
            if !is_reserved {
                continue;
            }

            let secret = Secret((self.ids)());
            let expires_at = self.replicator.lease_now().plus_ms(ttl_ms);
            let invitation = Invitation { hash: secret.hash(), expires_at, instance_id: None };
            let key = format!("{INVITE}{node_id}");
            self.put(&key, Some(&invitation.to_string()), RecordPrecondition::Anything).await?;
            tracing::info!(node = node_id, ttl_ms, "join token created");

            let token = JoinToken { cluster_id, node_id, secret };
            return Ok(MembershipResponse::Invited { token, expires_in_ms: ttl_ms });
        }
        Err(ServiceError::Overloaded(
            "other join tokens are being created concurrently; retry".to_owned(),
        ))
    }

    /// Returns the expired invitations that may be deleted, oldest first.
    pub(super) fn expired_invitations(&self, retention: Retention) -> Vec<ExpiredRecord> {
        let now = self.replicator.lease_now();
        let mut expired = self.all_expired_invitations(now);
        expired.sort_by_key(|(expires_at, _)| *expires_at);

        let expired_count = expired.len();
        retention.surplus(expired.into_iter(), expired_count, now)
    }

    /// Returns each expired invitation that no member uses, with its expiry time.
    fn all_expired_invitations(&self, now: LeaseTime) -> Vec<(LeaseTime, ExpiredRecord)> {
        // Parse outside the lock, because no entry can be applied while it is held.
        let records: Vec<_> = self.replicator.with_machine(|machine| {
            let records = machine.cluster_records(INVITE);
            records.map(|(key, record)| (key.clone(), record.clone())).collect()
        });
        if records.is_empty() {
            return Vec::new();
        }

        // The invitation of a current member is retained, because that node may retry its join
        // request.
        let members = self.replicator.status().members;
        let keys_of_members: Vec<String> =
            members.iter().map(|member| format!("{INVITE}{}", member.id)).collect();

        let mut expired = Vec::new();
        for (key, record) in &records {
            let key = key.to_string();
            if let Some(invitation) = Invitation::parse(record.value.as_bytes())
                && invitation.expires_at <= now
                && !keys_of_members.contains(&key)
            {
                let expired_record = ExpiredRecord { key, revision: record.revision };
                expired.push((invitation.expires_at, expired_record));
            }
        }
        expired
    }

    /// Returns the highest node id ever used, and the precondition for updating its record.
    fn highest_id(&self) -> Result<(NodeId, RecordPrecondition), ServiceError> {
        // The record covers only invited nodes. The initial members, current or removed, are not
        // in it.
        let record = self.record(HIGHEST_ID);
        let highest_removed = self.replicator.with_machine(|machine| {
            machine.cluster_records(REMOVED).filter_map(|(key, _)| removed_id(key)).max()
        });
        let member_ids = self.replicator.status().members.into_iter().map(|member| member.id);
        let mut highest_id = member_ids.chain(highest_removed).max().unwrap_or_default();

        if let Some(record) = &record {
            let text = String::from_utf8_lossy(record.value.as_bytes());
            let highest_invited: NodeId = text.parse().map_err(|_| unexpected(HIGHEST_ID))?;
            highest_id = highest_id.max(highest_invited);
        }
        Ok((highest_id, unchanged_since_read(record.as_ref())))
    }

    /// Whether no member and no invitation can ever have had this id.
    fn is_unused_id(&self, node_id: NodeId) -> Result<bool, ServiceError> {
        let (highest_id, _) = self.highest_id()?;
        Ok(node_id == 0 || node_id > highest_id)
    }

    /// Adds the bearer of a join token as a learner, or changes the addresses of a member.
    async fn join(&self, join: JoinRequest) -> Result<MembershipResponse, ServiceError> {
        let node_id = join.token.node_id;
        let status = self.replicator.status();

        // An address change is sent as a join request without a secret. `move_member` instead
        // requires the cluster id, and the instance id that the membership has for that node.
        if join.token.secret == NO_SECRET {
            return self.move_member(join, &status).await;
        }

        let invitation_key = format!("{INVITE}{node_id}");
        let record = self.record(&invitation_key);
        let check = JoinCheck {
            cluster_id: status.cluster_id.unwrap_or_default(),
            invitation: record
                .as_ref()
                .and_then(|record| Invitation::parse(record.value.as_bytes())),
            is_removed: self.record(&format!("{REMOVED}{node_id}")).is_some(),
            is_voter: status.members.iter().any(|member| member.id == node_id && member.voter),
            now: self.replicator.lease_now(),
        };
        let newly_bound = match check.accept(&join.token, join.instance_id) {
            Ok(newly_bound) => newly_bound,
            Err(problem) => {
                tracing::warn!(node = node_id, %problem, "rejected a join request with an invalid \
                                                          join token");
                return Ok(MembershipResponse::Rejected(MembershipError::Token(problem)));
            }
        };

        // Every member will connect to these addresses, so the bearer must not choose them freely.
        if let Some(address) = unsafe_address(&join, &status.members) {
            tracing::warn!(
                node = node_id,
                refused = address,
                "rejected a join request with an unsafe address"
            );
            return Ok(MembershipResponse::Rejected(MembershipError::Address(address.to_owned())));
        }

        // Bind the token to this instance before adding it, so that no second instance can join
        // under the same node id. `newly_bound` is `None` if an earlier attempt has done that.
        if let Some(invitation) = newly_bound {
            let precondition = unchanged_since_read(record.as_ref());
            if !self.put(&invitation_key, Some(&invitation.to_string()), precondition).await? {
                // A concurrent request with this token won. It may have come from the same node, so
                // the error is retryable.
                return Ok(MembershipResponse::Rejected(MembershipError::Busy));
            }
        }

        // A node that retries after a lost response is already a member.
        let new_member = KnownMember {
            node_id,
            peer_address: join.peer_address,
            api_address: join.api_address,
            instance_id: join.instance_id,
        };
        if !status.members.iter().map(known_member).any(|member| member == new_member) {
            let response = self.change_membership(MemberChange::Add(new_member)).await?;
            if response != MembershipResponse::Changed {
                return Ok(response);
            }
            tracing::info!(node = node_id, "new member joined as a learner");
        }

        let members = self.replicator.status().members.iter().map(known_member).collect();
        Ok(MembershipResponse::Joined(members))
    }

    /// Removes a node permanently, whether or not it is still a member.
    async fn remove(
        &self,
        node_id: NodeId,
        force: bool,
    ) -> Result<MembershipResponse, ServiceError> {
        if self.is_member(node_id) {
            return self.remove_member(node_id, MemberChange::Remove { node_id, force }).await;
        }

        // The node is no longer a member, but the leader that removed it may have failed before it
        // recorded the removal.
        self.record_removed(node_id).await
    }

    /// Removes the member `node_id` with `change`, which is its removal or its replacement.
    ///
    /// The `leaving` record is written first, so that the next leader can record the removal if
    /// this one fails after the membership change. The record is not deleted if the change is
    /// rejected, because another removal may be in progress. It has no effect on a current member.
    async fn remove_member(
        &self,
        node_id: NodeId,
        change: MemberChange,
    ) -> Result<MembershipResponse, ServiceError> {
        let leaving_key = format!("{LEAVING}{node_id}");
        let members = self.replicator.status().members;
        let member = members.iter().find(|member| member.id == node_id);
        // On a retry, the record may already exist, or the node may already have left.
        if let Some(member) = member
            && self.record(&leaving_key).is_none()
        {
            self.put(&leaving_key, Some(&member.peer_address), RecordPrecondition::Anything)
                .await?;
        }

        let response = self.change_membership(change).await?;
        if response != MembershipResponse::Changed {
            return Ok(response);
        }
        self.record_removed(node_id).await
    }

    fn is_member(&self, node_id: NodeId) -> bool {
        self.replicator.status().members.iter().any(|member| member.id == node_id)
    }

    /// Finishes removals whose leader failed between the membership change and the `removed`
    /// record. Never returns.
    ///
    /// The record follows the change in this leader's log, so it cannot commit without the change.
    pub(super) async fn finish_removals(&self) {
        loop {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
            // A removal starts with a `LEAVING` record, which `record_removed` deletes at its end.
            let leaving_ids: Vec<NodeId> = self.replicator.with_machine(|machine| {
                machine
                    .cluster_records(LEAVING)
                    .filter_map(|(key, _)| key.as_str().strip_prefix(LEAVING)?.parse().ok())
                    .collect()
            });

            for node_id in leaving_ids {
                // The removal of a current member is still in progress, or was rejected.
                if self.is_member(node_id) {
                    continue;
                }

                // If another change is running, or the write fails, the next poll retries.
                if let Ok(_guard) = self.membership_mutex.try_lock() {
                    let _ = self.record_removed(node_id).await;
                }
            }
        }
    }

    /// Records a removal. From then on, peers reject the node and its join token is invalid.
    async fn record_removed(&self, node_id: NodeId) -> Result<MembershipResponse, ServiceError> {
        let removed_key = format!("{REMOVED}{node_id}");
        if self.record(&removed_key).is_none() {
            // Without a known address, the record gets the value that the first releases wrote.
            let leaving = self.record(&format!("{LEAVING}{node_id}"));
            let address = leaving.as_ref().and_then(removed_address).unwrap_or("1");
            self.put(&removed_key, Some(address), RecordPrecondition::Anything).await?;
            tracing::info!(node = node_id, "member removed permanently");
        }

        for prefix in [INVITE, LEAVING, STARTED] {
            let obsolete_key = format!("{prefix}{node_id}");
            if self.record(&obsolete_key).is_some() {
                self.put(&obsolete_key, None, RecordPrecondition::Anything).await?;
            }
        }
        Ok(MembershipResponse::Changed)
    }

    /// Commits a change of the Raft membership, unless the replicator rejects it.
    async fn change_membership(
        &self,
        change: MemberChange,
    ) -> Result<MembershipResponse, ServiceError> {
        match self.replicator.change_members(change).await? {
            Ok(()) => Ok(MembershipResponse::Changed),
            Err(error) => Ok(MembershipResponse::Rejected(error)),
        }
    }
}

/// Returns the address in a join request that is unsafe for members to connect to, if any.
fn unsafe_address<'a>(join: &'a JoinRequest, members: &[MemberStatus]) -> Option<&'a str> {
    let peer_addresses = members.iter().map(|member| member.peer_address.as_str());
    if address::is_unsafe_for_peers(&join.peer_address, peer_addresses) {
        return Some(&join.peer_address);
    }

    let api_addresses = members.iter().map(|member| member.api_address.as_str());
    if address::is_unsafe_for_peers(&join.api_address, api_addresses) {
        return Some(&join.api_address);
    }
    None
}

/// Returns the precondition under which a write fails if the record has changed since it was read.
fn unchanged_since_read(record: Option<&Record>) -> RecordPrecondition {
    match record {
        Some(record) => RecordPrecondition::At(record.revision),
        None => RecordPrecondition::Absent,
    }
}
