//! Reports calls and their results to the audit log, on the node that received them: only that node
//! knows the credential. The matches are exhaustive, so a new call does not compile until it is
//! classified here.
//!
//! Calls that change something are always reported, also when the client gave up. Renewals and
//! reads are reported only when they are denied. Nothing is reported while the cluster requires no
//! credentials.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use oarlock_core::ids::LockName;

use crate::Service;
use crate::access::PresentedCredential;
use crate::access::caller::Caller;
use crate::auth::credential::is_id;
use crate::auth::permission::{Action, Scope};
use crate::read::queries::record;
use crate::replicator::Replicator;
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    CredentialRequest, MembershipRequest, ResponseBody, RpcRequest, RpcResponse, ScheduleRequest,
};
use crate::schedule::{key_of, read};
use crate::telemetry::observer::{AuditedCall, CallEnd, CallListener};

const ANONYMOUS: &str = "anonymous";

/// What the audit log says about a call.
#[derive(Debug, Default)]
struct Subject {
    action: Cow<'static, str>,
    locks: Vec<LockName>,
    /// Whether the call is reported even if it is not denied.
    is_audited: bool,
}

/// Reports a call when it ends, or when the client gives up and the guard is dropped.
pub(crate) struct AuditGuard<'a, R: Replicator> {
    service: &'a Service<R>,
    listener: &'a CallListener,
    caller: &'a Caller,
    subject: Subject,
    has_ended: bool,
}

impl<R: Replicator> AuditGuard<'_, R> {
    pub(crate) fn end(mut self, result: &Result<RpcResponse, ServiceError>) {
        self.has_ended = true;
        match result {
            // Nothing was done yet, and another call follows.
            Ok(RpcResponse { body: ResponseBody::Conflict { .. }, .. }) => {}
            Ok(reply) if self.subject.is_audited => self.report(CallEnd::Answered(reply)),
            Err(error) if self.subject.is_audited || error.is_denial() => {
                self.report(CallEnd::Failed(error));
            }
            Ok(_) | Err(_) => {}
        }
    }

    fn report(&self, end: CallEnd<'_>) {
        // Checked only now, because the call that creates the first credential makes them required.
        if self.service.requires_credentials() {
            let Subject { action, locks, .. } = &self.subject;
            let (identity, is_known) = identity(self.caller);
            (self.listener)(&AuditedCall { identity, is_known, action, locks, end });
        }
    }
}

impl<R: Replicator> Drop for AuditGuard<'_, R> {
    fn drop(&mut self) {
        if !self.has_ended && self.subject.is_audited {
            self.report(CallEnd::Abandoned);
        }
    }
}

impl<R: Replicator> Service<R> {
    /// Sets the listener for calls. Call it once, before the first request.
    pub fn on_call(&self, listener: CallListener) {
        let _ = self.call_listener.set(listener);
    }

    /// Whether calls are reported.
    pub fn is_audited(&self) -> bool {
        self.call_listener.get().is_some() && self.requires_credentials()
    }

    /// Begins the report of a call; `None` if there is nothing to report or no listener.
    pub(crate) fn audit<'a>(
        &'a self,
        caller: &'a Caller,
        call: &RpcRequest,
    ) -> Option<AuditGuard<'a, R>> {
        let listener = self.call_listener.get()?;
        if !self.requires_credentials() && !matches!(call, RpcRequest::Tokens(_)) {
            return None;
        }
        let mut subject = subject(call);
        if let RpcRequest::Schedules(ScheduleRequest::Remove { id }) = call {
            // The id is text of a client, and says nothing to a reader once the plan is gone.
            let plan = record(self.replicator.as_ref(), &key_of(id)).as_ref().and_then(read);
            subject.locks = plan.iter().map(|plan| plan.covers.of_freeze()).collect();
        }
        Some(AuditGuard { service: self, listener, caller, subject, has_ended: false })
    }

    /// Rejects a caller without the right, and reports that.
    pub fn permit(
        &self,
        caller: &Caller,
        verb: Action,
        scope: Scope<'_>,
    ) -> Result<(), ServiceError> {
        self.access.check_permission(caller, &[verb], scope).inspect_err(|error| {
            let named = if let Scope::Name(name) = scope { LockName::new(name).ok() } else { None };
            self.audit_denied(caller, format_args!("{verb}"), named.as_slice(), error);
        })
    }

    /// Rejects a caller that has none of the rights over any name, and reports that. `request` is
    /// for the audit log.
    pub fn permit_one_of(
        &self,
        caller: &Caller,
        actions: &[Action],
        request: fmt::Arguments<'_>,
    ) -> Result<(), ServiceError> {
        if actions.is_empty() {
            return Ok(());
        }
        let checked = self.access.check_permission(caller, actions, Scope::Any);
        checked.inspect_err(|error| self.audit_denied(caller, request, &[], error))
    }

    /// Rejects a caller that has none of the rights over the scope, or over any part of a prefix, and reports that.
    pub fn permit_partial(
        &self,
        caller: &Caller,
        actions: &[Action],
        scope: Scope<'_>,
        request: fmt::Arguments<'_>,
    ) -> Result<(), ServiceError> {
        let part = |prefix| self.access.permitted_prefixes(caller, actions, prefix);
        let has_part = |prefix| part(prefix).is_none_or(|part| !part.is_empty());
        let scope = match scope {
            Scope::Prefix(prefix) if has_part(prefix) => Scope::Any,
            scope => scope,
        };
        let checked = self.access.check_permission(caller, actions, scope);
        checked.inspect_err(|error| self.audit_denied(caller, request, &[], error))
    }

    /// Reports a request without a valid credential, which never became a call.
    pub(crate) fn audit_unauthenticated(
        &self,
        presented: PresentedCredential<'_>,
        request: fmt::Arguments<'_>,
        error: &ServiceError,
    ) {
        let identity = match presented {
            PresentedCredential::Nothing => ANONYMOUS.to_owned(),
            PresentedCredential::Token(_) => "an unknown token".to_owned(),
            PresentedCredential::Certificate(name) => format!("a certificate of {name}"),
        };
        self.report_denial(identity, false, request, &[], error);
    }

    /// Reports a denied read that this node would have answered from its own state.
    pub(crate) fn audit_denied_read(
        &self,
        caller: &Caller,
        call: &RpcRequest,
        error: &ServiceError,
    ) {
        let Subject { action, locks, .. } = subject(call);
        self.audit_denied(caller, format_args!("{action}"), &locks, error);
    }

    pub(crate) fn audit_denied(
        &self,
        caller: &Caller,
        request: fmt::Arguments<'_>,
        locks: &[LockName],
        error: &ServiceError,
    ) {
        let (identity, was_known) = identity(caller);
        // The audit log limits lines about invalid credentials, and an expired one is invalid.
        let is_known = was_known && !matches!(error, ServiceError::Unauthenticated(_));
        self.report_denial(identity, is_known, request, locks, error);
    }

    fn report_denial(
        &self,
        identity: String,
        is_known: bool,
        request: fmt::Arguments<'_>,
        locks: &[LockName],
        error: &ServiceError,
    ) {
        if let Some(listener) = self.call_listener.get() {
            let action = request.to_string();
            let end = CallEnd::Failed(error);
            listener(&AuditedCall { identity, is_known, action: &action, locks, end });
        }
    }
}

/// Name and id of the caller, and whether it has a credential.
fn identity(caller: &Caller) -> (String, bool) {
    match caller.id() {
        None => (ANONYMOUS.to_owned(), false),
        // The break-glass key has one word for both.
        Some(id) if id == caller.name() => (id, true),
        Some(id) => (format!("{}/{id}", caller.name()), true),
    }
}

fn subject(call: &RpcRequest) -> Subject {
    let audited = |action| Subject { action, is_audited: true, ..Subject::default() };
    match call {
        RpcRequest::Propose(command) | RpcRequest::LatchedTxn { command, .. } => {
            let descriptor = CommandInfo::of(command);
            Subject {
                action: descriptor.action.into(),
                locks: descriptor.locks().cloned().collect(),
                is_audited: descriptor.is_audited,
            }
        }
        RpcRequest::ProposeAll(commands) => {
            let all = || commands.iter().map(CommandInfo::of);
            let locks: BTreeSet<&LockName> = all().flat_map(|it| it.locks()).collect();
            Subject {
                action: all().next().map_or("nothing", |first| first.action).into(),
                locks: locks.into_iter().cloned().collect(),
                is_audited: all().any(|it| it.is_audited),
            }
        }
        RpcRequest::Read(query) => {
            let locks = query.lock().into_iter().cloned().collect();
            Subject { action: "read".into(), locks, is_audited: false }
        }
        RpcRequest::ClientQuery(_) => {
            Subject { action: "ask-of-clients".into(), ..Subject::default() }
        }
        RpcRequest::Alarms => Subject { action: "read".into(), ..Subject::default() },
        RpcRequest::StateHashes => Subject { action: "compare".into(), ..Subject::default() },
        // A backup begins with this call, and contains the whole state.
        RpcRequest::Position => audited("backup".into()),
        RpcRequest::TransferLeader(_) => audited("transfer-leader".into()),
        RpcRequest::Members(call) => audited(match call {
            MembershipRequest::Invite { .. } => "invite-member".into(),
            MembershipRequest::Join(_) => "join".into(),
            MembershipRequest::Promote(id) => format!("promote-member {id}").into(),
            MembershipRequest::Remove { node_id, .. } => format!("remove-member {node_id}").into(),
            MembershipRequest::Replace { old, new } => {
                format!("replace-member {old} by {new}").into()
            }
        }),
        RpcRequest::Schedules(
            ScheduleRequest::Create { covers, .. } | ScheduleRequest::CreateNamed { covers, .. },
        ) => Subject { locks: vec![covers.of_freeze()], ..audited("plan-freeze".into()) },
        RpcRequest::Schedules(ScheduleRequest::Remove { .. }) => audited("remove-plan".into()),
        RpcRequest::Tokens(call) => audited(match call {
            CredentialRequest::Create { id, .. } => format!("create-token {id}").into(),
            CredentialRequest::Revoke { id } if is_id(id) => format!("revoke-token {id}").into(),
            // A client may have sent the secret token instead of its id.
            CredentialRequest::Revoke { .. } => "revoke-token".into(),
        }),
    }
}
