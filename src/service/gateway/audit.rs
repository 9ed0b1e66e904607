//! Reports client requests and their results to the audit log.
//!
//! This happens on the gateway node, which authenticated the client. Writes are always reported,
//! even if the client disconnects. Renewals and reads are reported only when they are denied.
//! Nothing is reported while authentication is disabled.
//!
//! Each line is charged to the caller's account. A retry loop must not rotate out the audit trail
//! of other teams, so requests that changed nothing have a fixed budget, beyond which the audit log
//! only counts them.
//!
//! The matches are exhaustive, so a new request type does not compile until it is classified here.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use oarlock_core::ids::LockName;
use oarlock_core::outcome::Outcome;

use crate::Service;
use crate::access::PresentedCredential;
use crate::access::caller::Caller;
use crate::accounts::MeterReading;
use crate::accounts::Resource;
use crate::auth::credential::{WORKLOAD, is_id};
use crate::auth::permission::{Action, Scope};
use crate::read::queries::record;
use crate::replicator::Replicator;
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    CredentialRequest, CredentialResponse, MembershipRequest, MembershipResponse, ResponseBody,
    RpcRequest, RpcResponse, ScheduleRequest, ScheduleResponse,
};
use crate::schedule::{key_of, read};
use crate::telemetry::observer::{AuditBudget, AuditedCall, CallEnd, CallListener};
use crate::usage::report::readings;
use crate::workload::jwt::is_jwt;
use crate::workload::rejection::RejectedJwt;

const ANONYMOUS: &str = "anonymous";
const INVALID_JWT: &str = "an invalid JWT";
/// Number of rejected or denied requests per second for which an identity gets separate lines.
const REJECTION_LINES_PER_S: u32 = 10;

/// The action and lock names by which the audit log describes a client request.
#[derive(Debug, Default)]
struct Subject {
    action: Cow<'static, str>,
    locks: Vec<LockName>,
    /// Whether the request is reported even if it is not denied.
    is_audited: bool,
}

/// Reports a request when it completes, or as abandoned if the guard is dropped first.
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
            // Nothing was applied, and the transaction will be retried.
            Ok(RpcResponse { body: ResponseBody::Conflict { .. }, .. }) => {}
            Ok(response) if self.subject.is_audited => self.report(CallEnd::Answered(response)),
            Err(error) if self.subject.is_audited || error.is_denial() => {
                self.report(CallEnd::Failed(error));
            }
            // Renewals and reads are reported only when they are denied.
            Ok(_) | Err(_) => {}
        }
    }

    fn report(&self, end: CallEnd<'_>) {
        // Checked after the request, because creating the first credential enables authentication.
        if !self.service.requires_credentials() {
            return;
        }

        let identity = identity(self.caller);
        let budget = charge(self.caller, end);
        (self.listener)(&AuditedCall {
            identity,
            jwt: self.caller.jwt(),
            rejected_jwt: None,
            budget,
            action: &self.subject.action,
            locks: &self.subject.locks,
            end,
        });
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
    /// Registers the audit listener. Call this once, before the first request.
    pub fn on_call(&self, listener: CallListener) {
        let _ = self.call_listener.set(listener);
    }

    /// Whether requests are currently audited.
    pub fn is_audited(&self) -> bool {
        self.call_listener.get().is_some() && self.requires_credentials()
    }

    /// Returns this node's readings of all accounts. Quotas are checked in many places, mostly
    /// before a request reaches the service, so the audit log takes their rejections from here.
    pub fn meter_readings(&self) -> Vec<MeterReading> {
        readings(&self.access, None)
    }

    /// Starts to audit a request. Returns `None` if there is no listener or nothing to report.
    pub(crate) fn audit<'a>(
        &'a self,
        caller: &'a Caller,
        call: &RpcRequest,
    ) -> Option<AuditGuard<'a, R>> {
        let listener = self.call_listener.get()?;

        // Nothing is reported while authentication is disabled, but a request that creates the
        // first credential enables it.
        if !self.requires_credentials() && !matches!(call, RpcRequest::Tokens(_)) {
            return None;
        }
        let mut subject = subject(call);
        if let RpcRequest::Schedules(ScheduleRequest::Remove { id }) = call {
            // Log the frozen name instead of the id, which is client input and means nothing once
            // the schedule is removed.
            let plan = record(self.replicator.as_ref(), &key_of(id)).as_ref().and_then(read);
            subject.locks = plan.iter().map(|plan| plan.covers.of_freeze()).collect();
        }
        Some(AuditGuard { service: self, listener, caller, subject, has_ended: false })
    }

    /// Requires permission for an action on a scope, and audits a denial.
    pub fn permit(
        &self,
        caller: &Caller,
        action: Action,
        scope: Scope<'_>,
    ) -> Result<(), ServiceError> {
        let Err(error) = self.access.check_permission(caller, &[action], scope) else {
            return Ok(());
        };

        let lock = if let Scope::Name(name) = scope { LockName::new(name).ok() } else { None };
        self.audit_denied(caller, format_args!("{action}"), lock.as_slice(), &error);
        Err(error)
    }

    /// Requires permission for one of `actions` on any lock, and audits a denial. `request`
    /// describes the request in the audit log. An empty list requires no permission.
    pub fn permit_one_of(
        &self,
        caller: &Caller,
        actions: &[Action],
        request: fmt::Arguments<'_>,
    ) -> Result<(), ServiceError> {
        if actions.is_empty() {
            return Ok(());
        }

        self.access
            .check_permission(caller, actions, Scope::Any)
            .inspect_err(|error| self.audit_denied(caller, request, &[], error))
    }

    /// Requires permission for one of `actions` on the scope, and audits a denial. For a prefix, a
    /// permission on any part of it is sufficient.
    pub fn permit_partial(
        &self,
        caller: &Caller,
        actions: &[Action],
        scope: Scope<'_>,
        request: fmt::Arguments<'_>,
    ) -> Result<(), ServiceError> {
        // The check also rejects a credential that is no longer valid, so it always runs.
        let required_scope = match scope {
            Scope::Prefix(prefix) => {
                match self.access.permitted_prefixes(caller, actions, prefix) {
                    Some(permitted_prefixes) if permitted_prefixes.is_empty() => scope,
                    Some(_) | None => Scope::Any,
                }
            }
            _ => scope,
        };

        self.access
            .check_permission(caller, actions, required_scope)
            .inspect_err(|error| self.audit_denied(caller, request, &[], error))
    }

    /// Audits a request that failed authentication.
    pub(crate) fn audit_unauthenticated(
        &self,
        presented: PresentedCredential<'_>,
        request: fmt::Arguments<'_>,
        error: &ServiceError,
    ) {
        let Some(listener) = self.call_listener.get() else { return };

        // The text of a token is a secret, even if it is not valid here.
        let identity = match presented {
            PresentedCredential::Nothing => ANONYMOUS.to_owned(),
            PresentedCredential::Token(text) if is_jwt(text) => INVALID_JWT.to_owned(),
            PresentedCredential::Token(_) => "an unknown token".to_owned(),
            PresentedCredential::Certificate(name) => format!("a certificate of {name}"),
        };
        listener(&AuditedCall {
            identity,
            jwt: None,
            rejected_jwt: None,
            budget: AuditBudget::Unauthenticated,
            action: &request.to_string(),
            locks: &[],
            end: CallEnd::Failed(error),
        });
    }

    /// Audits a request whose JWT was not accepted.
    pub(crate) fn audit_rejected_jwt(&self, request: fmt::Arguments<'_>, rejected: &RejectedJwt) {
        let Some(listener) = self.call_listener.get() else { return };

        listener(&AuditedCall {
            identity: INVALID_JWT.to_owned(),
            jwt: None,
            rejected_jwt: Some(rejected),
            budget: AuditBudget::Unauthenticated,
            action: &request.to_string(),
            locks: &[],
            end: CallEnd::Failed(&rejected.error),
        });
    }

    /// Audits a denied stale read.
    pub(crate) fn audit_denied_read(
        &self,
        caller: &Caller,
        rpc: &RpcRequest,
        error: &ServiceError,
    ) {
        let Subject { action, locks, .. } = subject(rpc);
        self.audit_denied(caller, format_args!("{action}"), &locks, error);
    }

    /// Audits a request that was denied to an authenticated or anonymous caller.
    pub(crate) fn audit_denied(
        &self,
        caller: &Caller,
        request: fmt::Arguments<'_>,
        locks: &[LockName],
        error: &ServiceError,
    ) {
        let Some(listener) = self.call_listener.get() else { return };

        let end = CallEnd::Failed(error);
        let budget = charge(caller, end);
        listener(&AuditedCall {
            identity: identity(caller),
            jwt: caller.jwt(),
            rejected_jwt: None,
            budget,
            action: &request.to_string(),
            locks,
            end,
        });
    }
}

/// Returns the caller's name and id for the audit log.
fn identity(caller: &Caller) -> String {
    match caller.id() {
        None => ANONYMOUS.to_owned(),
        // The name and the id of the break-glass token are the same.
        Some(id) if id == caller.name() => id,
        Some(id) => format!("{}/{id}", caller.name()),
    }
}

/// Charges the line of a request to its caller, and decides whether it is written.
fn charge(caller: &Caller, end: CallEnd<'_>) -> AuditBudget {
    // A change always gets its line. Otherwise a client could hide one behind a flood of requests.
    let is_limited = changed_nothing(end);

    // Without an account to charge, the audit log itself limits the rate.
    let Some(account) = caller.account() else {
        return if is_limited { AuditBudget::Unauthenticated } else { AuditBudget::Within };
    };

    let quota = is_limited.then_some(REJECTION_LINES_PER_S);
    if account.try_spend(Resource::AuditLines, 1, quota) {
        return AuditBudget::Within;
    }
    account.record_rejection(Resource::AuditLines);
    AuditBudget::Exceeded
}

/// Whether a request was certainly rejected, denied or not applied.
fn changed_nothing(end: CallEnd<'_>) -> bool {
    match end {
        // The request may still be applied after its client has disconnected.
        CallEnd::Abandoned => false,
        CallEnd::Failed(error) => error.is_not_done(),
        CallEnd::Answered(response) => match &response.body {
            ResponseBody::Outcome(outcome) => matches!(outcome, Outcome::Rejected(_)),
            ResponseBody::Outcomes(results) => results.iter().all(|result| match result {
                Ok(outcome) => matches!(outcome, Outcome::Rejected(_)),
                Err(error) => error.is_not_done(),
            }),
            ResponseBody::Members(MembershipResponse::Rejected(_))
            | ResponseBody::Tokens(CredentialResponse::Rejected(_))
            | ResponseBody::Schedules(ScheduleResponse::Rejected(_)) => true,
            _ => false,
        },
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
        RpcRequest::Alarms
        | RpcRequest::MeterReadings(_)
        | RpcRequest::WallClock
        | RpcRequest::FetchKeys(_) => Subject { action: "read".into(), ..Subject::default() },
        RpcRequest::StateHashes => Subject { action: "compare".into(), ..Subject::default() },
        // Every backup starts with this request, and exposes the whole state.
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
            CredentialRequest::ChangeIdentities(it) if it.dry_run => "check-identities".into(),
            CredentialRequest::ChangeIdentities(_) => "change-identities".into(),
            CredentialRequest::CreateForWorkload(it) => {
                format!("create-token {WORKLOAD}{}", it.name).into()
            }
            CredentialRequest::PutIssuer(it) if it.dry_run => "check-issuer".into(),
            CredentialRequest::PutIssuer(it) => format!("put-issuer {}", it.name).into(),
            CredentialRequest::RemoveIssuer(name) => format!("remove-issuer {name}").into(),
        }),
    }
}
