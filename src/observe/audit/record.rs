//! Converts applied log entries and client requests into audit records. The action names, field
//! names and details are a released format.

use std::fmt::Write as _;

use oarlock_core::command::{Command, Mode, Operation};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LockName, Metadata, Owner};
use oarlock_core::named::{EditTarget, HOLDER_KEY, NewEnd};
use oarlock_core::outcome::{EndReason, FailedLease, Grant, Outcome};
use oarlock_core::past_wait::{Blocker, BlockerKind, PastWait};
use oarlock_service::identity::accounts::Resource;
use oarlock_service::identity::workload::origin::{RUN_KEY, SUBJECT_KEY};
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{
    CredentialResponse, MembershipResponse, ResponseBody, RpcResponse, ScheduleResponse,
};
use oarlock_service::telemetry::labels;
use oarlock_service::telemetry::observer::{AppliedEntry, AuditedCall, CallEnd};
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
    /// The reason for an intervention or a failure, or the check that a JWT has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The time that a waiter spent in the queue. An aggregated line has the sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) waited_ms: Option<u64>,
    /// What was in the way of a waiter when it left.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked_by: Option<String>,
    /// The number of rejected requests that the line aggregates.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

/// The action of a command that the state machine rejected.
const REFUSED: &str = "refused";
/// The action of a waiter that left without a grant.
const LEFT_QUEUE: &str = "left-queue";

impl AuditRecord {
    fn new(action: &'static str) -> Self {
        Self { action, ..Self::default() }
    }

    fn by(self, actor: &Owner) -> Self {
        Self { actor: Some(actor.as_str().to_owned()), ..self }
    }

    /// Adds what nodes have recorded about the holder in its metadata.
    fn of_holder(self, metadata: Option<&Metadata>) -> Self {
        Self {
            holder: metadata_value(metadata, HOLDER_KEY),
            subject: metadata_value(metadata, SUBJECT_KEY),
            run: metadata_value(metadata, RUN_KEY),
            ..self
        }
    }

    /// Sets the `lock` field to the space-separated lock names.
    fn on<'a>(self, locks: impl IntoIterator<Item = &'a LockName>) -> Self {
        let mut names = locks.into_iter().map(LockName::shown);
        let Some(first_name) = names.next() else { return Self { lock: None, ..self } };

        let mut joined = first_name.to_owned();
        for name in names {
            joined.push(' ');
            joined.push_str(name);
        }
        Self { lock: Some(joined), ..self }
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

    /// If the record describes a rejected command or a waiter that gave up, returns the first segment
    /// of its lock name with the slash. It is empty for a name with one segment.
    pub(super) fn rejected_under(&self) -> Option<&str> {
        let has_given_up = self.action == LEFT_QUEUE
            && self.detail.as_deref() != Some(labels::lease_end(EndReason::Forced));
        if self.action != REFUSED && !has_given_up {
            return None;
        }

        let lock = self.lock.as_deref().unwrap_or_default();
        match lock.find('/') {
            Some(slash) => Some(&lock[..=slash]),
            None => Some(""),
        }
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
    pub(super) fn dropped(request_count: u64) -> Self {
        Self::new("gap").with_detail(format!("{request_count} calls to this node have no line"))
    }

    /// Describes a client request to this node: the caller, the action and the result.
    pub(super) fn called(request: &AuditedCall<'_>) -> Self {
        let is_denied = matches!(request.end, CallEnd::Failed(error) if error.is_denial());
        let action = if is_denied { "denied" } else { "called" };
        let summary = match request.end {
            CallEnd::Answered(response) => ResultSummary::of(response),
            CallEnd::Failed(error) => ResultSummary::without_locks(error_label(error)),
            CallEnd::Abandoned => ResultSummary::without_locks("unheard"),
        };

        // If the request specifies only a lease id, the lock names come from the response.
        let locks =
            if request.locks.is_empty() { summary.locks } else { request.locks.iter().collect() };
        let detail = format!("{}: {}", request.action, summary.label);
        let mut record = Self::new(action).on(locks).with_detail(detail);
        record.identity = Some(request.identity.clone());

        // The request failed because of its JWT, so there is no fencing token to record.
        if let Some(rejected) = request.rejected_jwt {
            record.subject.clone_from(&rejected.subject);
            record.reason = Some(rejected.error.to_string());
            return record;
        }

        if let Some(jwt) = request.jwt {
            record.subject.clone_from(&jwt.subject);
            record.run.clone_from(&jwt.run);
        }
        record.token = summary.token;
        record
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

fn metadata_value(metadata: Option<&Metadata>, key: &str) -> Option<String> {
    metadata?.get(key).map(str::to_owned)
}

/// The result of a client request, as its audit line reports it.
struct ResultSummary<'a> {
    /// The result in one word, such as `granted`.
    label: &'static str,
    /// The locks that the response lists.
    locks: Vec<&'a LockName>,
    /// The fencing token of the first grant in the response.
    token: Option<u64>,
}

impl<'a> ResultSummary<'a> {
    fn of(response: &'a RpcResponse) -> Self {
        match &response.body {
            ResponseBody::Outcome(outcome) => Self::of_outcome(outcome),
            ResponseBody::Members(MembershipResponse::Rejected(_))
            | ResponseBody::Tokens(CredentialResponse::Rejected(_))
            | ResponseBody::Schedules(ScheduleResponse::Rejected(_)) => {
                Self::without_locks("refused")
            }
            _ => Self::without_locks("done"),
        }
    }

    /// Summarizes the outcome of a command as a label, the affected locks and a fencing token.
    /// The token is that of the first grant in the outcome, so a release has none.
    fn of_outcome(outcome: &'a Outcome) -> Self {
        match outcome {
            // This is also the outcome of an edit, which the label "renewed" would not fit.
            Outcome::Renewed(grant) => Self::of_grant("done", grant),
            Outcome::Granted(grants) => Self {
                label: "granted",
                locks: grants.iter().map(|grant| &grant.name).collect(),
                token: grants.first().map(|grant| grant.token.0),
            },
            Outcome::Released(ended) => {
                Self { label: "released", locks: vec![&ended.name], token: None }
            }
            Outcome::HolderReleased { ended, .. } => Self {
                label: "released",
                locks: ended.iter().map(|ended| &ended.name).collect(),
                token: None,
            },
            Outcome::FailureReported(leases) => Self::of_failure(leases),
            Outcome::Queued(_) | Outcome::QueuedInBackground(_) => Self::without_locks("queued"),
            Outcome::Rejected(rejection) => Self::without_locks(labels::rejection(rejection)),
            _ => Self::without_locks("done"),
        }
    }

    /// Lists the locks that a failure report has released or kept. If there are none, the label is
    /// that of a rejection.
    fn of_failure(leases: &'a [FailedLease]) -> Self {
        let mut summary = Self::without_locks("done");
        for lease in leases {
            let (label, name) = match lease {
                FailedLease::Released(ended) => ("released", &ended.name),
                FailedLease::Kept(grant) => ("kept", &grant.name),
                FailedLease::Rejected(rejection) => {
                    if summary.locks.is_empty() {
                        summary.label = labels::rejection(rejection);
                    }
                    continue;
                }
            };
            summary.label = label;
            summary.locks.push(name);
        }
        summary
    }

    fn of_grant(label: &'static str, grant: &'a Grant) -> Self {
        Self { label, locks: vec![&grant.name], token: Some(grant.token.0) }
    }

    fn without_locks(label: &'static str) -> Self {
        Self { label, locks: Vec::new(), token: None }
    }
}

fn error_label(error: &ServiceError) -> &'static str {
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
            let mut records = Vec::new();
            for ((_, command), outcome) in entry.commands.iter().zip(&applied.outcomes) {
                records.extend(of_command(command, outcome));
                records.extend(of_kept(command, outcome));
            }
            for event in &applied.events {
                records.extend(of_event(event));
                if let EventKind::Ended { waits, .. } = &event.kind {
                    records.extend(waits.iter().map(of_wait));
                }
            }
            (Some(entry.wall_ms), records)
        }
    }
}

/// Describes a rejection, or an effect of a command that its events do not show.
///
/// Returns `None` if the command needs no audit line of its own.
fn of_command(command: &Command, outcome: &Outcome) -> Option<AuditRecord> {
    if let Outcome::Rejected(rejection) = outcome {
        return rejected(command, labels::rejection(rejection));
    }

    match &command.operation {
        Operation::ForceRelease { name, reason, target, .. } => {
            let ended_count = match outcome {
                Outcome::ForceReleased(ended) => ended.len(),
                _ => 0,
            };
            let record = AuditRecord::new("forced")
                .on([name])
                .with_detail(format!("{target}; taken from {ended_count}"));
            Some(AuditRecord { reason: Some(reason.as_str().to_owned()), ..record })
        }
        Operation::PutRecord { key, value, .. } => {
            let change = if value.is_some() { "written" } else { "deleted" };
            Some(AuditRecord::new("record").with_detail(format!("{} {change}", key.as_str())))
        }
        Operation::Acquire(acquire) if acquire.extras.is_some() => {
            // Both a take-over and an override are among the optional `extras`.
            // An acquire has its own line only if it takes over the lock or overrides freezes.
            let info = CommandInfo::of(command);
            let (action, reason) = match info.takes_over {
                Some(reason) => ("take-over", reason),
                None => ("override", info.overrides?),
            };
            // Every acquire has an owner.
            let mut record = AuditRecord::new(action).by(info.owner?).on(info.locks());

            // If it does both, the reason for the override goes into the detail.
            if info.takes_over.is_some()
                && let Some(override_reason) = info.overrides
            {
                record = record.with_detail(format!("override: {override_reason}"));
            }
            let reason = Some(reason.as_str().to_owned());
            Some(AuditRecord { reason, ..record.of_holder(info.metadata) })
        }
        Operation::Edit(edit) => {
            // A successful edit has the outcome of a renewal, with the changed grant.
            let Outcome::Renewed(grant) = outcome else { return None };
            let target = match edit.target {
                EditTarget::Lease(_) => "by its lease id",
                EditTarget::Freeze { .. } => "by force",
            };
            let end = match edit.end {
                NewEnd::Keep => "the end stays".to_owned(),
                NewEnd::Never => "no end".to_owned(),
                NewEnd::After(time_left) => format!("ends in {} ms", time_left.ms()),
            };

            let record = AuditRecord::new("edited")
                .on([&grant.name])
                .with_detail(format!("{target}; {end}"));
            let reason = edit.reason.as_ref().map(|reason| reason.as_str().to_owned());
            Some(AuditRecord { token: Some(grant.token.0), reason, ..record })
        }
        // Grants and lease endings are recorded from events, whichever command caused them.
        _ => None,
    }
}

/// Describes the locks that a failure report has kept. Their leases continue, so no event has a
/// line for them.
fn of_kept(command: &Command, outcome: &Outcome) -> Vec<AuditRecord> {
    let Operation::ReportFailure(report) = &command.operation else { return Vec::new() };
    let Outcome::FailureReported(leases) = outcome else { return Vec::new() };

    let mut records = Vec::new();
    for lease in leases {
        let FailedLease::Kept(grant) = lease else { continue };
        let record = AuditRecord::new("kept")
            .by(&grant.owner)
            .on([&grant.name])
            .with_detail(report.failure.as_str())
            .of_holder(Some(&grant.metadata));
        let reason = Some(report.reason.as_str().to_owned());
        records.push(AuditRecord { token: Some(grant.token.0), reason, ..record });
    }
    records
}

/// Describes a rejected command. Returns `None` for a command that specifies only a lease or
/// session id, because the audit log must not contain those.
fn rejected(command: &Command, reason: &str) -> Option<AuditRecord> {
    let info = CommandInfo::of(command);
    let action_or_key = match &command.operation {
        Operation::PutRecord { key, .. } => key.as_str(),
        _ => info.rejected_action?,
    };

    let record = AuditRecord::new(REFUSED)
        .on(info.locks())
        .with_detail(format!("{action_or_key}: {reason}"));
    let actor = info.owner.map(|owner| owner.as_str().to_owned());
    Some(AuditRecord { actor, ..record.of_holder(info.metadata) })
}

/// Describes a waiter that left a queue without a grant.
fn of_wait(wait: &PastWait) -> AuditRecord {
    let blockers: Vec<String> = wait.blockers.iter().map(|it| describe_blocker(it, wait)).collect();
    AuditRecord {
        reason: wait.reason.as_ref().map(|reason| reason.as_str().to_owned()),
        waited_ms: Some(wait.waited_ms),
        blocked_by: (!blockers.is_empty()).then(|| blockers.join("; ")),
        ..AuditRecord::new(LEFT_QUEUE)
            .by(&wait.owner)
            .on([&wait.name])
            .with_detail(labels::lease_end(wait.end_reason))
            .of_holder(Some(&wait.metadata))
    }
}

/// Formats a blocker, as in `holder: ann (token 7)` or `freeze of deploy/: ops (token 5)`.
fn describe_blocker(blocker: &Blocker, wait: &PastWait) -> String {
    let mut text = labels::blocker(&blocker.kind).to_owned();
    if let BlockerKind::Freeze(frozen) = &blocker.kind {
        let _ = write!(text, " of {frozen}");
    } else if blocker.name != wait.name {
        let _ = write!(text, " of {}", blocker.name);
    }
    if let Some(owner) = &blocker.owner {
        let _ = write!(text, ": {owner}");
    }
    if let Some(token) = blocker.token {
        let _ = write!(text, " (token {})", token.0);
    }
    text
}

/// Describes the start or the end of a grant.
fn of_event(event: &Event) -> Option<AuditRecord> {
    match &event.kind {
        EventKind::Granted { grant, .. } => {
            let mode = match grant.mode {
                Mode::Exclusive => "exclusive".to_owned(),
                Mode::Shared => "shared".to_owned(),
                Mode::Permits(permits) => format!("{} of {}", permits.count(), permits.limit()),
            };
            // A freeze is stored as a lease on a special lock name.
            let action = if grant.name.frozen().is_some() { "frozen" } else { "granted" };

            let record =
                AuditRecord::new(action).by(&grant.owner).on([&grant.name]).with_detail(mode);
            Some(AuditRecord {
                token: Some(grant.token.0),
                ..record.of_holder(Some(&grant.metadata))
            })
        }
        EventKind::Ended { ended, owner, reason, .. } => {
            // Only a lease that was granted has a fencing token. The end of a freeze is a thaw.
            let token = Some(ended.token?.0);
            let action = if ended.name.frozen().is_some() { "thawed" } else { "ended" };
            let reason = reason.as_ref().map(|reason| reason.as_str().to_owned());
            let record = AuditRecord::new(action)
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
