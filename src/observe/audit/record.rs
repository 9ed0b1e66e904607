//! Converts applied log entries and client requests into audit records. The action names, field
//! names and details are a released format.

use oarlock_core::command::{Command, Mode, Operation};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LockName, Metadata, Owner};
use oarlock_core::named::{EditTarget, HOLDER_KEY, NewEnd};
use oarlock_core::outcome::{Grant, Outcome};
use oarlock_service::accounts::Resource;
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{
    CredentialResponse, MembershipResponse, ResponseBody, RpcResponse, ScheduleResponse,
};
use oarlock_service::telemetry::labels;
use oarlock_service::telemetry::observer::{AppliedEntry, AuditedCall, CallEnd};
use oarlock_service::workload::origin::{RUN_KEY, SUBJECT_KEY};
use serde::Serialize;

/// The content of one audit line, without the hash chain fields. Fields that do not apply are
/// omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct AuditRecord {
    action: &'static str,
    /// The lock owner, if the log entry identifies one.
    #[serde(skip_serializing_if = "Option::is_none")]
    actor: Option<String>,
    /// The holder's name, if the actor is a named holder.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    /// Name and id of the caller's credential. Only the gateway node has this information.
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<String>,
    /// The `sub` claim of the JWT with which a workload sent the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    /// The workflow run, job or pod of that JWT.
    #[serde(skip_serializing_if = "Option::is_none")]
    run: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lock: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<u64>,
    /// Depends on the action: for example the lock mode, or the reason for a rejection.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// The reason that an operator gave, or the check that a JWT has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The number of rejected requests that the line aggregates.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

/// The action of a command that the state machine rejected.
const REFUSED: &str = "refused";

impl AuditRecord {
    fn new(action: &'static str) -> Self {
        Self { action, ..Self::default() }
    }

    fn by(self, actor: &Owner) -> Self {
        Self { actor: Some(actor.as_str().to_owned()), ..self }
    }

    /// Adds what nodes have recorded about the holder in its metadata.
    fn of_holder(self, metadata: Option<&Metadata>) -> Self {
        let value = |wanted: &str| {
            let mut entries = metadata.into_iter().flat_map(Metadata::entries);
            entries.find(|(key, _)| *key == wanted).map(|(_, value)| value.to_owned())
        };
        Self { holder: value(HOLDER_KEY), subject: value(SUBJECT_KEY), run: value(RUN_KEY), ..self }
    }

    /// Sets the `lock` field to the space-separated lock names.
    fn on<'a>(self, locks: impl IntoIterator<Item = &'a LockName>) -> Self {
        let mut names = locks.into_iter().map(LockName::shown);
        let first = names.next().map(str::to_owned);
        Self { lock: first.map(|first| names.fold(first, |all, name| all + " " + name)), ..self }
    }

    fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    pub(super) fn with_count(self, count: u64) -> Self {
        Self { count: Some(count), ..self }
    }

    /// The number of requests that the record describes.
    pub(super) fn count(&self) -> u64 {
        self.count.unwrap_or(1)
    }

    /// If the record describes a rejected command, returns the first segment of its lock name with the
    /// slash. It is empty for a name with one segment.
    pub(super) fn rejected_under(&self) -> Option<&str> {
        let lock = self.lock.as_deref().unwrap_or_default();
        (self.action == REFUSED).then(|| lock.find('/').map_or("", |slash| &lock[..=slash]))
    }

    /// Reduces a rejection to its action and its source, which is an identity or a lock prefix.
    pub(super) fn without_details(&self, source: &str) -> Self {
        let source = (!source.is_empty()).then(|| source.to_owned());
        let record = Self::new(self.action).with_detail("various requests");
        match self.identity {
            Some(_) => Self { identity: source, ..record },
            None => Self { lock: source, ..record },
        }
    }

    /// The node has started.
    pub(super) fn began() -> Self {
        Self::new("began").with_detail(concat!("oarlock ", env!("CARGO_PKG_VERSION")))
    }

    /// The node has shut down cleanly, and all queued records precede this line.
    pub(super) fn stopped() -> Self {
        Self::new("stopped")
    }

    /// The break-glass key of the node's configuration was used.
    pub(super) fn break_glass(request: &str) -> Self {
        Self {
            actor: Some("break-glass".to_owned()),
            ..Self::new("break-glass").with_detail(request)
        }
    }

    /// Reports lines that a previous process wrote but the file no longer has.
    pub(super) fn lost(from: u64, to: u64) -> Self {
        Self::new("gap").with_detail(format!("lines {from} to {to} were written and are gone"))
    }

    /// Reports the number of client requests that were dropped because the queue was full.
    pub(super) fn dropped(calls: u64) -> Self {
        Self::new("gap").with_detail(format!("{calls} calls to this node have no line"))
    }

    /// Describes a client request to this node: the caller, the action and the result.
    pub(super) fn called(called: &AuditedCall<'_>) -> Self {
        let is_denied = matches!(called.end, CallEnd::Failed(error) if error.is_denial());
        let action = if is_denied { "denied" } else { "called" };
        let (end, locks, token) = match called.end {
            CallEnd::Answered(reply) => summarize_reply(reply),
            CallEnd::Failed(error) => (failed(error), Vec::new(), None),
            CallEnd::Abandoned => ("unheard", Vec::new(), None),
        };
        let locks = if called.locks.is_empty() { locks } else { called.locks.iter().collect() };
        let record = Self::new(action).on(locks).with_detail(format!("{}: {end}", called.action));
        if let Some(rejected) = called.rejected_jwt {
            let identity = Some(called.identity.clone());
            let reason = Some(rejected.error.to_string());
            return Self { identity, subject: rejected.subject.clone(), reason, ..record };
        }
        let subject = called.jwt.and_then(|jwt| jwt.subject.clone());
        let run = called.jwt.and_then(|jwt| jwt.run.clone());
        Self { identity: Some(called.identity.clone()), subject, run, token, ..record }
    }

    /// A quota or share has rejected requests of an identity, or evicted what it held.
    pub(super) fn limited(identity: &str, resource: Resource) -> Self {
        let record = Self::new("limited").with_detail(resource.label());
        Self { identity: Some(identity.to_owned()), ..record }
    }

    /// Reports log entries whose lines are missing or incomplete.
    pub(super) fn gap(from: u64, to: u64) -> Self {
        Self::new("gap").with_detail(format!("entries {from} to {to} may lack lines"))
    }
}

/// Summarizes a reply as a one-word result, the locks that it lists, and the fencing token if it is
/// a grant. The locks are needed for requests that specify only a lease id.
fn summarize_reply(reply: &RpcResponse) -> (&'static str, Vec<&LockName>, Option<u64>) {
    let word = |word| (word, Vec::new(), None);
    let granted = |grant: &Grant| Some(grant.token.0);
    match &reply.body {
        ResponseBody::Outcome(Outcome::Granted(grant)) => {
            ("granted", vec![&grant.name], granted(grant))
        }
        ResponseBody::Outcome(Outcome::GrantedMany(grants)) => {
            let names = grants.iter().map(|grant| &grant.name).collect();
            ("granted", names, grants.first().and_then(granted))
        }
        ResponseBody::Outcome(Outcome::Released(ended)) => ("released", vec![&ended.name], None),
        ResponseBody::Outcome(Outcome::Rejected(rejection)) => word(labels::rejection(rejection)),
        ResponseBody::Outcome(Outcome::HolderReleased { ended, .. }) => {
            ("released", ended.iter().map(|ended| &ended.name).collect(), None)
        }
        ResponseBody::Outcome(Outcome::Renewed(grant)) => {
            ("done", vec![&grant.name], granted(grant))
        }
        ResponseBody::Outcome(
            Outcome::Queued(_) | Outcome::QueuedMany(_) | Outcome::QueuedInBackground(_),
        ) => word("queued"),
        ResponseBody::Members(MembershipResponse::Rejected(_))
        | ResponseBody::Tokens(CredentialResponse::Rejected(_))
        | ResponseBody::Schedules(ScheduleResponse::Rejected(_)) => word("refused"),
        _ => word("done"),
    }
}

fn failed(error: &ServiceError) -> &'static str {
    match error {
        ServiceError::NoLeader | ServiceError::NotLeader(_) | ServiceError::Unverified => {
            "no-leader"
        }
        ServiceError::JwtUndecided(_) => "jwt-undecided",
        ServiceError::Overloaded(_) => "overloaded",
        ServiceError::ShuttingDown | ServiceError::Leaving => "shutting-down",
        ServiceError::Unknown(_) => "unknown",
        ServiceError::Unauthenticated(_) => "unauthenticated",
        ServiceError::Forbidden(_) => "forbidden",
        ServiceError::Revoked => "revoked",
        ServiceError::OverQuota { .. } => "quota-exceeded",
        ServiceError::NotUpgraded => "not-upgraded",
    }
}

/// Returns the audit records of a log entry, and the leader's wall clock when it proposed the
/// entry. That time is for display only.
pub(super) fn of(entry: &AppliedEntry<'_>) -> (Option<u64>, Vec<AuditRecord>) {
    match entry {
        AppliedEntry::Blank => (None, Vec::new()),
        AppliedEntry::Members { voters, learners } => {
            let detail = format!("voters {voters:?}, learners {learners:?}");
            (None, vec![AuditRecord::new("members").with_detail(detail)])
        }
        AppliedEntry::Commands(entry, applied) => {
            let commands = entry.commands.iter().map(|(_, command)| command);
            let with_outcomes = commands.zip(&applied.outcomes);
            let mut records: Vec<AuditRecord> = with_outcomes
                .filter_map(|(command, outcome)| of_command(command, outcome))
                .collect();
            records.extend(applied.events.iter().filter_map(of_event));
            (Some(entry.wall_ms), records)
        }
    }
}

fn of_command(command: &Command, outcome: &Outcome) -> Option<AuditRecord> {
    if let Outcome::Rejected(reason) = outcome {
        return rejected(command, labels::rejection(reason));
    }
    match &command.operation {
        Operation::ForceRelease { name, reason, target, .. } => {
            let ended = if let Outcome::ForceReleased(ended) = outcome { ended.len() } else { 0 };
            let record = AuditRecord::new("forced")
                .on([name])
                .with_detail(format!("{target}; taken from {ended}"));
            Some(AuditRecord { reason: Some(reason.as_str().to_owned()), ..record })
        }
        Operation::PutRecord { key, value, .. } => {
            let what = if value.is_some() { "written" } else { "deleted" };
            Some(AuditRecord::new("record").with_detail(format!("{} {what}", key.as_str())))
        }
        Operation::Acquire(acquire) if acquire.extras.is_some() => {
            let descriptor = CommandInfo::of(command);
            let (action, reason) = match descriptor.takes_over {
                Some(reason) => ("take-over", reason),
                None => ("override", descriptor.overrides?),
            };
            let mut record = AuditRecord::new(action).by(descriptor.owner?).on(descriptor.locks());
            if let Some(passed) = descriptor.takes_over.and(descriptor.overrides) {
                record = record.with_detail(format!("override: {passed}"));
            }
            let reason = Some(reason.as_str().to_owned());
            Some(AuditRecord { reason, ..record.of_holder(descriptor.metadata) })
        }
        Operation::Edit(edit) => {
            let Outcome::Renewed(grant) = outcome else { return None };
            let by = match edit.target {
                EditTarget::Lease(_) => "by its lease id",
                EditTarget::Freeze { .. } => "by force",
            };
            let end = match edit.end {
                NewEnd::Keep => "the end stays".to_owned(),
                NewEnd::Never => "no end".to_owned(),
                NewEnd::After(left) => format!("ends in {} ms", left.ms()),
            };
            let record =
                AuditRecord::new("edited").on([&grant.name]).with_detail(format!("{by}; {end}"));
            let reason = edit.reason.as_ref().map(|reason| reason.as_str().to_owned());
            Some(AuditRecord { token: Some(grant.token.0), reason, ..record })
        }
        // Grants and lease endings are recorded from events, whichever command caused them.
        _ => None,
    }
}

/// Describes a rejected command. Returns `None` for a command that specifies only a lease or
/// session id, because the audit log must not contain those.
fn rejected(command: &Command, reason: &str) -> Option<AuditRecord> {
    let descriptor = CommandInfo::of(command);
    let what = match &command.operation {
        Operation::PutRecord { key, .. } => key.as_str(),
        _ => descriptor.rejected_action?,
    };
    let record =
        AuditRecord::new(REFUSED).on(descriptor.locks()).with_detail(format!("{what}: {reason}"));
    let actor = descriptor.owner.map(|owner| owner.as_str().to_owned());
    Some(AuditRecord { actor, ..record.of_holder(descriptor.metadata) })
}

fn of_event(event: &Event) -> Option<AuditRecord> {
    match &event.kind {
        EventKind::Granted { grant, .. } => {
            let mode = match grant.mode {
                Mode::Exclusive => "exclusive".to_owned(),
                Mode::Shared => "shared".to_owned(),
                Mode::Permits(permits) => format!("{} of {}", permits.count(), permits.limit()),
            };
            let event = if grant.name.frozen().is_some() { "frozen" } else { "granted" };
            let record =
                AuditRecord::new(event).by(&grant.owner).on([&grant.name]).with_detail(mode);
            Some(AuditRecord {
                token: Some(grant.token.0),
                ..record.of_holder(Some(&grant.metadata))
            })
        }
        EventKind::Ended { ended, owner, reason, .. } => {
            let event = match ended.token {
                Some(_) if ended.name.frozen().is_some() => "thawed",
                Some(_) => "ended",
                None if ended.is_removed_waiter() => "left-queue",
                None => return None,
            };
            let token = ended.token.map(|token| token.0);
            let reason = reason.as_ref().map(|reason| reason.as_str().to_owned());
            let record = AuditRecord::new(event)
                .by(owner)
                .on([&ended.name])
                .with_detail(labels::lease_end(ended.end_reason));
            Some(AuditRecord { token, reason, ..record })
        }
        EventKind::Queued { .. }
        | EventKind::Reopened { .. }
        | EventKind::ValueChanged { .. }
        | EventKind::LeaseChanged { .. }
        | EventKind::Published(_)
        | EventKind::SessionOpened { .. }
        | EventKind::SessionEnded { .. } => None,
    }
}
