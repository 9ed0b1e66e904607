//! Turns a log entry into audit lines: one for each client that got, was refused or lost a lock,
//! for each lock that was forced out, and for every change of the members and of the cluster's own
//! records.

use oarlock_core::command::{Command, ForceTarget, Mode};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LockName, Metadata, Owner};
use oarlock_core::named::{EditTarget, HOLDER_KEY, NewEnd};
use oarlock_core::outcome::{Grant, Outcome};
use oarlock_service::call::{MembersReply, PlansReply, Reply, ReplyBody, TokensReply};
use oarlock_service::descriptor::Descriptor;
use oarlock_service::error::ServiceError;
use oarlock_service::labels;
use oarlock_service::observer::{AppliedEntry, AuditedCall, CallEnd};
use serde::Serialize;

/// One line, without its place in the chain. Fields that do not apply are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct AuditRecord {
    action: &'static str,
    /// The owner of the lock, as far as the log knows who acted.
    #[serde(skip_serializing_if = "Option::is_none")]
    actor: Option<String>,
    /// The name of the holder, if the actor used one.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    /// Name and id of the caller's credential. Only the node that received the call knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lock: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<u64>,
    /// Details: the mode, how the lease ended, why a request was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// The reason that an operator gave.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl AuditRecord {
    fn new(action: &'static str) -> Self {
        Self { action, ..Self::default() }
    }

    fn by(self, actor: &Owner) -> Self {
        Self { actor: Some(actor.as_str().to_owned()), ..self }
    }

    fn of_holder(self, metadata: Option<&Metadata>) -> Self {
        let mut entries = metadata.into_iter().flat_map(Metadata::entries);
        let name = entries.find(|(key, _)| *key == HOLDER_KEY).map(|(_, name)| name.to_owned());
        Self { holder: name, ..self }
    }

    /// Names the locks, with a space between them.
    fn on<'a>(self, locks: impl IntoIterator<Item = &'a LockName>) -> Self {
        let mut names = locks.into_iter().map(LockName::shown);
        let first = names.next().map(str::to_owned);
        Self { lock: first.map(|first| names.fold(first, |all, name| all + " " + name)), ..self }
    }

    fn saying(self, detail: impl Into<String>) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    /// A run of the node begins.
    pub(super) fn began() -> Self {
        Self::new("began").saying(concat!("oarlock ", env!("CARGO_PKG_VERSION")))
    }

    /// The node stopped in order, with nothing left to write.
    pub(super) fn stopped() -> Self {
        Self::new("stopped")
    }

    /// The break-glass key of the node's configuration was used.
    pub(super) fn break_glass(asked: &str) -> Self {
        Self { actor: Some("break-glass".to_owned()), ..Self::new("break-glass").saying(asked) }
    }

    /// An earlier run wrote these lines, and they are missing from the file.
    pub(super) fn lost(from: u64, to: u64) -> Self {
        Self::new("gap").saying(format!("lines {from} to {to} were written and are gone"))
    }

    /// This many calls to this node have no line.
    pub(super) fn dropped(calls: u64) -> Self {
        Self::new("gap").saying(format!("{calls} calls to this node have no line"))
    }

    /// A call to this node: the caller, the request and its result.
    pub(super) fn called(called: &AuditedCall<'_>) -> Self {
        let is_denied = matches!(called.end, CallEnd::Failed(error) if error.is_denial());
        let action = if is_denied { "denied" } else { "called" };
        let (end, locks, token) = match called.end {
            CallEnd::Answered(reply) => answered(reply),
            CallEnd::Failed(error) => (failed(error), Vec::new(), None),
            CallEnd::Abandoned => ("unheard", Vec::new(), None),
        };
        let locks = if called.locks.is_empty() { locks } else { called.locks.iter().collect() };
        let record = Self::new(action).on(locks).saying(format!("{}: {end}", called.action));
        Self { identity: Some(called.identity.clone()), token, ..record }
    }

    /// Some or all lines of these entries are missing.
    pub(super) fn gap(from: u64, to: u64) -> Self {
        Self::new("gap").saying(format!("entries {from} to {to} may lack lines"))
    }
}

/// An answer in one word, with the locks that only the answer names, and the token of a grant.
fn answered(reply: &Reply) -> (&'static str, Vec<&LockName>, Option<u64>) {
    let word = |word| (word, Vec::new(), None);
    let granted = |grant: &Grant| Some(grant.token.0);
    match &reply.body {
        ReplyBody::Outcome(Outcome::Granted(grant)) => {
            ("granted", vec![&grant.name], granted(grant))
        }
        ReplyBody::Outcome(Outcome::GrantedMany(grants)) => {
            let names = grants.iter().map(|grant| &grant.name).collect();
            ("granted", names, grants.first().and_then(granted))
        }
        ReplyBody::Outcome(Outcome::Released(ended)) => ("released", vec![&ended.name], None),
        ReplyBody::Outcome(Outcome::Rejected(rejection)) => word(labels::rejection(rejection)),
        ReplyBody::Outcome(Outcome::HolderReleased { ended, .. }) => {
            ("released", ended.iter().map(|ended| &ended.name).collect(), None)
        }
        ReplyBody::Outcome(Outcome::Renewed(grant)) => ("done", vec![&grant.name], granted(grant)),
        ReplyBody::Outcome(
            Outcome::Queued(_) | Outcome::QueuedMany(_) | Outcome::QueuedInBackground(_),
        ) => word("queued"),
        ReplyBody::Members(MembersReply::Refused(_))
        | ReplyBody::Tokens(TokensReply::Refused(_))
        | ReplyBody::Plans(PlansReply::Refused(_)) => word("refused"),
        _ => word("done"),
    }
}

fn failed(error: &ServiceError) -> &'static str {
    match error {
        ServiceError::NoLeader | ServiceError::NotLeader(_) => "no-leader",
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

/// The lines of an entry, and the wall clock of the leader that wrote it, for display.
pub(super) fn of(entry: &AppliedEntry<'_>) -> (Option<u64>, Vec<AuditRecord>) {
    match entry {
        AppliedEntry::Blank => (None, Vec::new()),
        AppliedEntry::Members { voters, learners } => {
            let detail = format!("voters {voters:?}, learners {learners:?}");
            (None, vec![AuditRecord::new("members").saying(detail)])
        }
        AppliedEntry::Commands(entry, applied) => {
            let commands = entry.commands.iter().map(|(_, command)| command);
            let answered = commands.zip(&applied.outcomes);
            let mut records: Vec<AuditRecord> =
                answered.filter_map(|(command, outcome)| of_command(command, outcome)).collect();
            records.extend(applied.events.iter().filter_map(of_event));
            (Some(entry.wall_ms), records)
        }
    }
}

fn of_command(command: &Command, outcome: &Outcome) -> Option<AuditRecord> {
    if let Outcome::Rejected(reason) = outcome {
        return rejected(command, labels::rejection(reason));
    }
    match command {
        Command::ForceRelease { name, reason, target, .. } => {
            let taken = match target {
                ForceTarget::Token(token) => format!("token {}", token.0),
                ForceTarget::All => "all".to_owned(),
            };
            let ended = if let Outcome::ForceReleased(ended) = outcome { ended.len() } else { 0 };
            let record = AuditRecord::new("forced")
                .on([name])
                .saying(format!("{taken}; taken from {ended}"));
            Some(AuditRecord { reason: Some(reason.as_str().to_owned()), ..record })
        }
        Command::PutRecord { key, value, .. } => {
            let what = if value.is_some() { "written" } else { "deleted" };
            Some(AuditRecord::new("record").saying(format!("{} {what}", key.as_str())))
        }
        Command::AcquireAs(_)
        | Command::AcquireWith(_)
        | Command::AcquireOnce(_)
        | Command::Charged(_) => {
            let descriptor = Descriptor::of(command);
            let (action, reason) = match descriptor.takes_over {
                Some(reason) => ("take-over", reason),
                None => ("override", descriptor.overrides?),
            };
            let mut record = AuditRecord::new(action).by(descriptor.owner?).on(descriptor.locks());
            if let Some(passed) = descriptor.takes_over.and(descriptor.overrides) {
                record = record.saying(format!("override: {passed}"));
            }
            let reason = Some(reason.as_str().to_owned());
            Some(AuditRecord { reason, ..record.of_holder(descriptor.metadata) })
        }
        Command::Edit(edit) => {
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
                AuditRecord::new("edited").on([&grant.name]).saying(format!("{by}; {end}"));
            let reason = edit.reason.as_ref().map(|reason| reason.as_str().to_owned());
            Some(AuditRecord { token: Some(grant.token.0), reason, ..record })
        }
        // The events report every grant and its end, whatever command caused them.
        _ => None,
    }
}

/// A rejected command. `None` if the command names only an id, which the audit never shows.
fn rejected(command: &Command, reason: &str) -> Option<AuditRecord> {
    let descriptor = Descriptor::of(command);
    let what = match command {
        Command::PutRecord { key, .. } => key.as_str(),
        _ => descriptor.rejected_action?,
    };
    let record =
        AuditRecord::new("refused").on(descriptor.locks()).saying(format!("{what}: {reason}"));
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
            let record = AuditRecord::new(event).by(&grant.owner).on([&grant.name]).saying(mode);
            Some(AuditRecord {
                token: Some(grant.token.0),
                ..record.of_holder(Some(&grant.metadata))
            })
        }
        EventKind::Ended { ended, owner, reason, .. } => {
            let token = Some(ended.token?.0);
            let reason = reason.as_ref().map(|reason| reason.as_str().to_owned());
            let event = if ended.name.frozen().is_some() { "thawed" } else { "ended" };
            let record = AuditRecord::new(event)
                .by(owner)
                .on([&ended.name])
                .saying(labels::lease_end(ended.how));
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
