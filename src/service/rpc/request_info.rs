//! Static properties of each RPC: permission, retry policy, audit name and so on.
//!
//! The gateway, the leader, the transport and the audit log all need these properties. One
//! exhaustive match defines them, so a new request does not compile until it is classified here.
//! A request that proposes commands also depends on their [`CommandInfo`]. The methods of
//! [`RequestInfo`] combine the two.

use std::slice;
use std::time::Duration;

use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::timing::REQUEST_DEADLINE;

use crate::identity::auth::credential::{CERTIFICATE, WORKLOAD};
use crate::identity::auth::permission::Action;
use crate::identity::auth::route_actions;
use crate::rpc::command_info::{CommandInfo, RetryPolicy};
use crate::rpc::disconnect_policy::DisconnectPolicy;
use crate::rpc::messages::{
    CredentialRequest, MembershipRequest, Query, RpcRequest, ScheduleRequest, identities_write_time,
};

/// The properties of one request. Borrows from the request and does not allocate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestInfo<'a> {
    /// The commands that the request proposes for its caller.
    pub(crate) commands: &'a [Command],
    pub(crate) permission: RequiredPermission<'a>,
    pub(crate) effect: Effect,
    /// Whether the request, which has no commands, is a write that continues after a disconnect.
    outlives_client: bool,
    /// The request's name in the audit log, unless it has commands.
    action: &'static str,
    /// Whether every such request is audited, apart from its commands.
    is_audited: bool,
    /// The time that the request gets for many writes, in addition to its deadline.
    write_time: Duration,
}

/// What the caller of a request must be permitted to do.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequiredPermission<'a> {
    /// The request needs no credential.
    Nothing,
    /// The request creates the first administrator, for which no credential can exist yet.
    FirstCredential,
    /// The caller must be an administrator, even while authentication is disabled.
    ManageCredentials,
    /// One of these actions, on any lock.
    AnyLock(&'static [Action]),
    /// The permission to freeze this name or prefix.
    Freeze(&'a LockName),
    /// The permission that this query needs.
    Query(&'a Query),
    /// The permission that each command needs.
    Commands,
}

/// What a request does. It determines which node serves the request, and what a lost response
/// means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Reads a fact about the node that receives it, which need not be the leader.
    ReadsNode,
    /// Reads the state of the leader.
    ReadsLeader,
    /// A write whose duplicate has no further effect.
    IdempotentWrite,
    /// A write that must not be sent twice.
    Write,
    /// Proposes one command, which may wait in a lock's queue.
    Propose,
    /// Proposes one transaction under the leader's latches.
    ProposeLatched,
    /// Proposes several commands, none of which waits.
    ProposeBatch,
}

impl<'a> RequestInfo<'a> {
    /// Classifies a request: its name in the audit log, the permission that it needs, and its
    /// effect, which determines whether it may be retried.
    #[inline]
    pub(crate) fn of(request: &'a RpcRequest) -> Self {
        use RequiredPermission::{AnyLock, Nothing};

        match request {
            RpcRequest::Propose(command) => {
                Self::proposal(slice::from_ref(command), Effect::Propose)
            }
            RpcRequest::LatchedTxn { command, .. } => {
                Self::proposal(slice::from_ref(command), Effect::ProposeLatched)
            }
            RpcRequest::ProposeAll(commands) => Self::proposal(commands, Effect::ProposeBatch),
            RpcRequest::Read(query) => {
                Self::new("read", RequiredPermission::Query(query), Effect::ReadsLeader)
            }
            RpcRequest::Alarms => {
                Self::new("read", AnyLock(route_actions::LIST), Effect::ReadsLeader)
            }
            // This returns only the leader's log position. But every backup starts with it and
            // exposes the whole state, so the backup is authorized and audited here.
            RpcRequest::Position => {
                Self::new("backup", AnyLock(route_actions::BACK_UP), Effect::ReadsLeader).audited()
            }
            // A duplicate would make the next leader step down as well.
            RpcRequest::TransferLeader(_) => {
                Self::new("transfer-leader", AnyLock(route_actions::ADMINISTER), Effect::Write)
                    .audited()
            }
            RpcRequest::Members(change) => Self::membership(change),
            RpcRequest::Tokens(change) => Self::credentials(change),
            RpcRequest::Schedules(change) => Self::schedules(change),

            // Nodes send these to each other, without a credential. State hashes and statistics on
            // clients reveal nothing about locks. The gateway has already authorized the client's
            // command that asks for the statistics.
            RpcRequest::StateHashes => Self::new("compare", Nothing, Effect::ReadsNode),
            RpcRequest::ClientQuery(_) => Self::new("ask-of-clients", Nothing, Effect::ReadsNode),

            // Clocks and keys are needed to authenticate a client. The leader stores the keys that
            // it has fetched. A node's usage counters per identity reveal nothing about locks.
            RpcRequest::MeterReadings(_) | RpcRequest::WallClock => {
                Self::new("read", Nothing, Effect::ReadsNode)
            }
            RpcRequest::FetchKeys(_) => Self::new("read", Nothing, Effect::IdempotentWrite),

            // The lease id is proof enough: only the gateway of the waiting request has it.
            RpcRequest::ClientClosed(_) => Self::new("wait", Nothing, Effect::IdempotentWrite),
        }
    }

    fn new(action: &'static str, permission: RequiredPermission<'a>, effect: Effect) -> Self {
        Self {
            commands: &[],
            permission,
            effect,
            outlives_client: false,
            action,
            is_audited: false,
            write_time: Duration::ZERO,
        }
    }

    fn audited(self) -> Self {
        Self { is_audited: true, ..self }
    }

    /// Marks a write that only ends something that its client has named by an id.
    fn outliving_client(self) -> Self {
        Self { outlives_client: true, ..self }
    }

    fn proposal(commands: &'a [Command], effect: Effect) -> Self {
        Self { commands, ..Self::new("nothing", RequiredPermission::Commands, effect) }
    }

    fn membership(change: &MembershipRequest) -> Self {
        let admin = RequiredPermission::AnyLock(route_actions::ADMINISTER);
        let (action, permission, effect) = match change {
            // A duplicate would consume another node id.
            MembershipRequest::Invite { .. } => ("invite-member", admin, Effect::Write),
            // The join token authenticates the request.
            MembershipRequest::Join(_) => {
                ("join", RequiredPermission::Nothing, Effect::IdempotentWrite)
            }
            MembershipRequest::Promote(_) => ("promote-member", admin, Effect::IdempotentWrite),
            MembershipRequest::Remove { .. } => ("remove-member", admin, Effect::IdempotentWrite),
            MembershipRequest::Replace { .. } => ("replace-member", admin, Effect::IdempotentWrite),
        };
        // A node id is never reused, so a late removal cannot hit another node.
        let outlives_client = matches!(change, MembershipRequest::Remove { .. });
        Self { outlives_client, ..Self::new(action, permission, effect).audited() }
    }

    /// Classifies a change of credentials, identities or issuers.
    fn credentials(change: &CredentialRequest) -> Self {
        match change {
            // A duplicate of a creation would conflict with the credential that it has created.
            CredentialRequest::Create { first, .. } => {
                let mut info = Self::credential_change("create-token", Effect::Write);
                if *first {
                    info.permission = RequiredPermission::FirstCredential;
                }
                info
            }
            CredentialRequest::CreateForWorkload(_)
            | CredentialRequest::CreateForExtendedWorkload { .. } => {
                Self::credential_change("create-token", Effect::Write)
            }
            // The id of an access token is random. Any other id is the name of an identity, which
            // may have a new credential by the time that a late request arrives. Such a revocation
            // therefore stops when its client disconnects.
            CredentialRequest::Revoke { id } => {
                let is_name = id.starts_with(CERTIFICATE) || id.starts_with(WORKLOAD);
                let info = Self::credential_change("revoke-token", Effect::IdempotentWrite);
                Self { outlives_client: !is_name, ..info }
            }
            CredentialRequest::ChangeIdentities(identities) if identities.dry_run => {
                Self::credential_change("check-identities", Effect::IdempotentWrite)
            }
            CredentialRequest::ChangeIdentities(identities) => {
                // Each identity can take several writes, so a large change gets a longer deadline.
                let count = identities.edits.len() + identities.remove.len();
                let write_time = identities_write_time(count, identities.prune);
                let info = Self::credential_change("change-identities", Effect::IdempotentWrite);
                Self { write_time, ..info }
            }
            CredentialRequest::PutIssuer(issuer) => {
                let action = if issuer.dry_run { "check-issuer" } else { "put-issuer" };
                Self::credential_change(action, Effect::IdempotentWrite)
            }
            CredentialRequest::RemoveIssuer(_) => {
                Self::credential_change("remove-issuer", Effect::IdempotentWrite)
            }
        }
    }

    fn credential_change(action: &'static str, effect: Effect) -> Self {
        Self::new(action, RequiredPermission::ManageCredentials, effect).audited()
    }

    /// Classifies a change of scheduled freezes, which is always audited.
    fn schedules(change: &'a ScheduleRequest) -> Self {
        use RequiredPermission::{AnyLock, Freeze};

        let info = match change {
            ScheduleRequest::Create { covers, .. }
            | ScheduleRequest::CreateNamed { covers, .. } => {
                Self::new("plan-freeze", Freeze(covers), Effect::Write)
            }
            // The request has only an id. The leader checks the scope after it has loaded the
            // schedule. A removal only ends what that id names, so it may continue after its client
            // has disconnected.
            ScheduleRequest::Remove { .. } => Self::new(
                "remove-plan",
                AnyLock(route_actions::REMOVE_SCHEDULE),
                Effect::IdempotentWrite,
            )
            .outliving_client(),
        };
        info.audited()
    }

    /// Returns the request's name in the audit log. A batch is named after its first command.
    pub(crate) fn action(&self) -> &'static str {
        match self.commands.first() {
            Some(command) => CommandInfo::of(command).action,
            None => self.action,
        }
    }

    /// Whether the request is audited even if it is not denied.
    pub(crate) fn is_audited(&self) -> bool {
        self.is_audited || self.commands.iter().any(|command| CommandInfo::of(command).is_audited)
    }

    /// Whether the request may change the replicated state, so that a lost response leaves its
    /// outcome unknown.
    pub(crate) fn changes_state(&self) -> bool {
        !matches!(self.effect, Effect::ReadsNode | Effect::ReadsLeader)
    }

    /// Returns how the gateway proceeds after a lost response.
    pub(crate) fn retry_policy(&self) -> RetryPolicy {
        let mut policies = self.commands.iter().map(|command| CommandInfo::of(command).retry);
        match self.effect {
            Effect::ReadsNode | Effect::ReadsLeader | Effect::IdempotentWrite => {
                RetryPolicy::Idempotent
            }
            Effect::Propose | Effect::ProposeLatched => policies.next().unwrap_or_default(),
            // A batch may be partially applied, so it can only be sent again as a whole.
            Effect::ProposeBatch if policies.all(|policy| policy == RetryPolicy::Idempotent) => {
                RetryPolicy::Idempotent
            }
            Effect::ProposeBatch | Effect::Write => RetryPolicy::Never,
        }
    }

    /// Returns the maximum time that the request waits in a lock's queue, or `None` if it never
    /// waits.
    pub(crate) fn wait(&self) -> Option<Duration> {
        match self.commands {
            [command] if self.effect == Effect::Propose => {
                CommandInfo::of(command).queueing.map(|queueing| queueing.at_most)
            }
            _ => None,
        }
    }

    /// Returns the time that the request gets in addition to its deadline, for a wait or for many
    /// writes.
    pub(crate) fn extra_time(&self) -> Duration {
        self.wait().unwrap_or(self.write_time)
    }
}

impl RpcRequest {
    /// Returns what happens to this request after its client has disconnected.
    pub fn disconnect_policy(&self) -> DisconnectPolicy {
        let info = RequestInfo::of(self);
        if info.outlives_client || !info.changes_state() {
            return DisconnectPolicy::Continue;
        }
        let of_commands = info.commands.iter().map(|command| CommandInfo::of(command).disconnect);
        of_commands.max().unwrap_or_default()
    }

    /// The highest feature level that a command of this request needs, or 0 if it has none. A
    /// request is sent only to nodes that advertise at least this level.
    pub fn level(&self) -> u16 {
        RequestInfo::of(self).commands.iter().map(Command::level).max().unwrap_or_default()
    }
}

/// The default time limit of a request from its arrival, including its wait in a queue.
pub fn deadline_of(request: &RpcRequest) -> Duration {
    REQUEST_DEADLINE + RequestInfo::of(request).extra_time()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::messages::IdentitiesRequest;

    #[test]
    fn request_about_one_node_is_not_a_write() {
        for request in [
            RpcRequest::StateHashes,
            RpcRequest::ClientQuery(Vec::new()),
            RpcRequest::MeterReadings(None),
            RpcRequest::WallClock,
        ] {
            assert!(!RequestInfo::of(&request).changes_state(), "{request:?}");
        }
    }

    #[test]
    fn deadline_of_identity_change_grows_with_its_writes() {
        let deadline_s = |count: usize, prune: bool, dry_run: bool| {
            let remove = vec![String::new(); count];
            let change =
                IdentitiesRequest { remove, prune, dry_run, ..IdentitiesRequest::default() };
            deadline_of(&RpcRequest::Tokens(CredentialRequest::ChangeIdentities(change))).as_secs()
        };
        assert_eq!(deadline_s(1, false, false), 10);
        assert_eq!(deadline_s(400, false, false), 20);
        assert_eq!(deadline_s(9_000, false, false), 60);
        assert_eq!(deadline_s(1, true, false), 60);
        assert_eq!(deadline_s(400, true, true), 10);
    }
}
