//! Changes the members of a running cluster: invite, join, promote, remove and replace.
//!
//! ```text
//!  invite          -> reserves an id that was never used, and creates a secret whose hash is in the log
//!  join            -> checks cluster, secret and expiry; binds the token to one instance; adds a learner
//!  move            -> checks that the instance is a member; changes its addresses
//!  promote         -> checks that the learner has caught up; makes it a voter
//!  remove, replace -> checks that a safe majority remains; removes the member for good
//! ```
//! The leader decides and keeps its progress in records of the replicated state: `member-id` is the
//! highest id ever used; `invite/<id>`; `leaving/<id>`, written before a member is removed;
//! `removed/<id>`, written afterwards. Replication adds `started/<id>`. `leaving` and `removed` have the peer address of the member, where the
//! leader still calls it. Records of the first releases have `1` instead. Each step may be repeated, so the next leader can complete
//! what a lost one began. Replication checks what the majority allows.

mod address;
mod address_change;
mod invitation;

use std::time::Duration;

use oarlock_core::command::RecordPrecondition;
use oarlock_core::ids::Revision;
use oarlock_core::query::utilization::LimitUsage;

use self::invitation::{Invitation, JoinCheck};
use crate::leader::LeaderService;
use crate::leader::record_gc::{ExpiredRecord, Retention};
use crate::leader::system_records::unexpected;
use crate::members::{INVITE, NO_SECRET, REMOVED, STARTED, known, removed_address, removed_id};
use crate::replicator::{MemberChange, MemberStatus, Replicator};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    JoinRequest, JoinToken, KnownMember, MembershipError, MembershipRequest, MembershipResponse,
    NodeId, ResponseBody, RpcResponse, Secret,
};

const LEAVING: &str = "leaving/";
const HIGHEST: &str = "member-id";

/// How far a requested id may be above the next free one. Ids are never reused and must not run
/// out.
const IDS_AHEAD_MAX: u64 = 1_000;

/// Invitations of a cluster. With as many credentials as it may have, the records of members and plans still fit.
const INVITATIONS_MAX: usize = 4_000;

/// How often a leader looks for removals that an earlier leader did not complete.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Concurrent invitations compete for the next id. An invitation fails after this many tries.
const INVITE_ATTEMPTS_MAX: u32 = 8;

impl<R: Replicator> LeaderService<R> {
    /// Answers a call about the members, as leader.
    pub(super) async fn members(
        &self,
        call: MembershipRequest,
    ) -> Result<RpcResponse, ServiceError> {
        // One change at a time, because each depends on the result of the last one. Invitations may
        // run concurrently: they compare and set the record of the highest id.
        let guard = self.membership_mutex.try_lock();
        if guard.is_err() && !matches!(call, MembershipRequest::Invite { .. }) {
            let busy = ResponseBody::Members(MembershipResponse::Rejected(MembershipError::Busy));
            return Ok(RpcResponse { now: self.replicator.lease_now(), body: busy });
        }
        if let MembershipRequest::Join(join) = &call {
            self.expect_moved_member(join);
        }
        // The decision must consider every change that was acknowledged before.
        self.replicator.read_barrier().await?;
        let reply = match call {
            MembershipRequest::Invite { node_id, ttl_ms } => self.invite(node_id, ttl_ms).await?,
            MembershipRequest::Join(join) => self.join(*join).await?,
            MembershipRequest::Promote(node_id) => {
                self.apply(MemberChange::Promote(node_id)).await?
            }
            MembershipRequest::Remove { node_id, force } => self.remove(node_id, force).await?,
            MembershipRequest::Replace { old, new } => {
                self.remove_member(old, MemberChange::Replace { old, new }).await?
            }
        };
        Ok(RpcResponse { now: self.replicator.lease_now(), body: ResponseBody::Members(reply) })
    }

    /// The join tokens that are valid or in use, against their limit.
    pub(crate) fn invitations(&self) -> LimitUsage {
        let count = self.replicator.with_machine(|machine| machine.cluster_records(INVITE).count());
        let expired = self.expired_invitations(Retention::NONE).len();
        LimitUsage::of(count.saturating_sub(expired), INVITATIONS_MAX)
    }

    async fn invite(
        &self,
        wanted: Option<NodeId>,
        ttl_ms: u64,
    ) -> Result<MembershipResponse, ServiceError> {
        let cluster_id = self.replicator.status().cluster_id.unwrap_or_default();
        let count = self.replicator.with_machine(|machine| machine.cluster_records(INVITE).count());
        if count >= INVITATIONS_MAX
            && !self.remove_first(self.expired_invitations(Retention::NONE)).await?
        {
            return Err(ServiceError::Overloaded(format!(
                "{INVITATIONS_MAX} join tokens are valid already; wait until some expire"
            )));
        }
        for _ in 0..INVITE_ATTEMPTS_MAX {
            let (highest, expected) = self.highest_id()?;
            let Some(next) = highest.checked_add(1) else {
                return Err(ServiceError::Overloaded("no ids are left".to_owned()));
            };
            let node_id = wanted.unwrap_or(next);
            if node_id < next {
                return Ok(MembershipResponse::Rejected(MembershipError::IdUsed { next }));
            }
            if node_id - next >= IDS_AHEAD_MAX {
                let highest = next.saturating_add(IDS_AHEAD_MAX - 1);
                return Ok(MembershipResponse::Rejected(MembershipError::IdTooHigh { highest }));
            }
            if !self.put(HIGHEST, Some(&node_id.to_string()), expected).await? {
                continue;
            }
            let secret = Secret((self.ids)());
            let expires_at = self.replicator.lease_now().plus_ms(ttl_ms);
            let invitation = Invitation { hash: secret.hash(), expires_at, instance_id: None };
            let key = format!("{INVITE}{node_id}");
            self.put(&key, Some(&invitation.to_string()), RecordPrecondition::Anything).await?;
            tracing::info!(node = node_id, ttl_ms, "a new member is invited");
            let token = JoinToken { cluster_id, node_id, secret };
            return Ok(MembershipResponse::Invited { token, expires_in_ms: ttl_ms });
        }
        Err(ServiceError::Overloaded("others ask for invitations at the same time".to_owned()))
    }

    /// The records of expired invitations that may be removed. That of a member stays, since its machine may ask again.
    pub(super) fn expired_invitations(&self, kept: Retention) -> Vec<ExpiredRecord> {
        // Reading the texts would hold up log entries.
        let records: Vec<_> = self.replicator.with_machine(|machine| {
            machine.cluster_records(INVITE).map(|(key, it)| (key.clone(), it.clone())).collect()
        });
        if records.is_empty() {
            return Vec::new();
        }
        let now = self.replicator.lease_now();
        let members = self.replicator.status().members;
        let in_use: Vec<String> = members.iter().map(|it| format!("{INVITE}{}", it.id)).collect();
        let over = records.iter().filter_map(|(key, record)| {
            let at = Invitation::parse(record.value.as_bytes()).map(|it| it.expires_at)?;
            let key = key.to_string();
            let is_over = at <= now && !in_use.contains(&key);
            is_over.then_some((at, ExpiredRecord { key, revision: record.revision }))
        });
        let mut ended: Vec<_> = over.collect();
        ended.sort_by_key(|(at, _)| *at);
        let count = ended.len();
        kept.surplus(ended.into_iter(), count, now)
    }

    /// The highest id that was ever used, and what its record must contain for a change to succeed.
    fn highest_id(&self) -> Result<(NodeId, RecordPrecondition), ServiceError> {
        let recorded = self.record(HIGHEST);
        let removed = self.replicator.with_machine(|machine| {
            machine.cluster_records(REMOVED).filter_map(|(key, _)| removed_id(key)).max()
        });
        let text = recorded.as_ref().map(|it| String::from_utf8_lossy(it.value.as_bytes()));
        let used = text.map(|text| text.parse::<NodeId>().map_err(|_| unexpected(HIGHEST)));
        let members = self.replicator.status().members.into_iter().map(|member| member.id);
        let highest = members.chain(removed).chain(used.transpose()?).max().unwrap_or_default();
        Ok((highest, expected(recorded.map(|record| record.revision))))
    }

    async fn join(&self, join: JoinRequest) -> Result<MembershipResponse, ServiceError> {
        let node_id = join.token.node_id;
        let status = self.replicator.status();
        if join.token.secret == NO_SECRET {
            return self.move_member(join, &status).await;
        }
        let invite = format!("{INVITE}{node_id}");
        let record = self.record(&invite);
        let check = JoinCheck {
            cluster_id: status.cluster_id.unwrap_or_default(),
            invitation: record.as_ref().and_then(|it| Invitation::parse(it.value.as_bytes())),
            removed: self.record(&format!("{REMOVED}{node_id}")).is_some(),
            votes: status.members.iter().any(|it| it.id == node_id && it.voter),
            now: self.replicator.lease_now(),
        };
        let bound = match check.accept(&join.token, join.instance_id) {
            Ok(bound) => bound,
            Err(problem) => {
                tracing::warn!(node = node_id, ?problem, "a machine with a bad token was refused");
                return Ok(MembershipResponse::Rejected(MembershipError::Token(problem)));
            }
        };
        if let Some(refused) = unsafe_address(&join, &status.members) {
            tracing::warn!(
                node = node_id,
                refused,
                "a machine with a misleading address was refused"
            );
            return Ok(MembershipResponse::Rejected(MembershipError::Address(refused.to_owned())));
        }
        if let Some(bound) = bound {
            let expected = expected(record.map(|record| record.revision));
            if !self.put(&invite, Some(&bound.to_string()), expected).await? {
                // Another request with this token was faster. It may come from the same machine, so
                // that machine has to try again.
                return Ok(MembershipResponse::Rejected(MembershipError::Busy));
            }
        }
        let wanted = KnownMember {
            node_id,
            peer_address: join.peer_address,
            api_address: join.api_address,
            instance_id: join.instance_id,
        };
        if !status.members.iter().map(known).any(|member| member == wanted) {
            let changed = self.apply(MemberChange::Add(wanted)).await?;
            if changed != MembershipResponse::Changed {
                return Ok(changed);
            }
            tracing::info!(node = node_id, "a new member joined, as a learner");
        }
        Ok(MembershipResponse::Joined(self.replicator.status().members.iter().map(known).collect()))
    }

    async fn remove(
        &self,
        node_id: NodeId,
        force: bool,
    ) -> Result<MembershipResponse, ServiceError> {
        if self.is_member(node_id) {
            return self.remove_member(node_id, MemberChange::Remove { node_id, force }).await;
        }
        let (highest, _) = self.highest_id()?;
        if node_id == 0 || node_id > highest {
            return Ok(MembershipResponse::Rejected(MembershipError::NoSuchMember(node_id)));
        }
        // The member is gone, but the leader that removed it may have failed before it recorded
        // that.
        self.record_removed(node_id).await
    }

    /// Removes a member. The leader first records that the member is leaving: if it fails after the
    /// change, the next leader completes the removal. The record stays if the change is refused,
    /// because another removal may be in progress; for a current member it has no effect.
    async fn remove_member(
        &self,
        node_id: NodeId,
        change: MemberChange,
    ) -> Result<MembershipResponse, ServiceError> {
        let leaving = format!("{LEAVING}{node_id}");
        let members = self.replicator.status().members;
        let member = members.iter().find(|member| member.id == node_id);
        if let Some(member) = member
            && self.record(&leaving).is_none()
        {
            self.put(&leaving, Some(&member.peer_address), RecordPrecondition::Anything).await?;
        }
        let changed = self.apply(change).await?;
        if changed != MembershipResponse::Changed {
            return Ok(changed);
        }
        self.record_removed(node_id).await
    }

    fn is_member(&self, node_id: NodeId) -> bool {
        self.replicator.status().members.iter().any(|it| it.id == node_id)
    }

    /// Completes removals whose leader failed between the change and its record. Never returns. The
    /// record follows the change in the log of this leader, so it is not committed without the
    /// change.
    pub(super) async fn finish_removals(&self) {
        loop {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
            let leaving: Vec<NodeId> = self.replicator.with_machine(|machine| {
                let leaving = machine.cluster_records(LEAVING);
                leaving
                    .filter_map(|(key, _)| key.as_str().strip_prefix(LEAVING)?.parse().ok())
                    .collect()
            });
            for node_id in leaving.into_iter().filter(|id| !self.is_member(*id)) {
                if let Ok(_guard) = self.membership_mutex.try_lock() {
                    // After a failure, the leader repeats this later.
                    let _ = self.record_removed(node_id).await;
                }
            }
        }
    }

    /// Records that a member was removed: peers reject it from now on, and its join token is
    /// invalid.
    async fn record_removed(&self, node_id: NodeId) -> Result<MembershipResponse, ServiceError> {
        let removed = format!("{REMOVED}{node_id}");
        if self.record(&removed).is_none() {
            let leaving = self.record(&format!("{LEAVING}{node_id}"));
            let address = leaving.as_ref().and_then(removed_address).unwrap_or("1");
            self.put(&removed, Some(address), RecordPrecondition::Anything).await?;
            tracing::info!(node = node_id, "a member was removed for good");
        }
        for prefix in [INVITE, LEAVING, STARTED] {
            let obsolete = format!("{prefix}{node_id}");
            if self.record(&obsolete).is_some() {
                self.put(&obsolete, None, RecordPrecondition::Anything).await?;
            }
        }
        Ok(MembershipResponse::Changed)
    }

    async fn apply(&self, change: MemberChange) -> Result<MembershipResponse, ServiceError> {
        let changed = self.replicator.change_members(change).await?;
        Ok(changed.map_or_else(MembershipResponse::Rejected, |()| MembershipResponse::Changed))
    }
}

/// The address of a joining machine to which members must not connect, if there is one.
fn unsafe_address<'a>(join: &'a JoinRequest, members: &[MemberStatus]) -> Option<&'a str> {
    let peers = members.iter().map(|it| it.peer_address.as_str());
    let apis = members.iter().map(|it| it.api_address.as_str());
    let peer =
        Some(join.peer_address.as_str()).filter(|it| address::is_unsafe_for_peers(it, peers));
    peer.or_else(|| {
        Some(join.api_address.as_str()).filter(|it| address::is_unsafe_for_peers(it, apis))
    })
}

fn expected(revision: Option<Revision>) -> RecordPrecondition {
    revision.map_or(RecordPrecondition::Absent, RecordPrecondition::At)
}
