//! Hooks through which the service reports to metrics and the audit log. The service depends on
//! neither; the node supplies the implementations.

use std::time::Duration;

use oarlock_core::command::Entry;
use oarlock_core::event::Event;
use oarlock_core::ids::LockName;
use oarlock_core::machine::ApplyResult;
use oarlock_core::outcome::Outcome;

use crate::identity::workload::jwt::VerifiedJwt;
use crate::rpc::error::ServiceError;
use crate::rpc::jwt_errors::RejectedJwt;
use crate::rpc::messages::{NodeId, RpcResponse};

/// Receives events for metrics. Methods run while entries are applied, so they must not block.
pub trait Observer: Send + Sync + 'static {
    /// A lock or session event. Only the leader reports events, so a sum over all nodes counts each
    /// event once.
    fn event(&self, _event: &Event) {}
    /// The outcome of a command that this node proposed.
    fn outcome(&self, _outcome: &Outcome) {}
    /// This node started to serve as leader. The sum over all nodes counts elections.
    fn leadership_began(&self) {}
    /// A queued request was granted after `waited_ms`; the initial estimate was `estimated_ms`.
    fn estimated(&self, _estimated_ms: u64, _waited_ms: u64) {}
    /// An HTTP response was sent. `route` is a path pattern and never contains a lock name.
    fn answered(&self, _route: &'static str, _status: u16, _took: Duration) {}
    /// A Redis reply was sent. `error` is a code such as `LOADING`, or `none`.
    fn replied(&self, _error: &'static str, _took: Duration) {}
    /// A client disconnected and may hold a lock without knowing it.
    fn grant_unread(&self) {}
    /// A write was stopped or rejected, because it could have taken effect after its client had gone.
    fn late_write(&self, _reason: LateWriteReason) {}
    /// A client reported that it has stored a complete backup.
    fn backup_confirmed(&self) {}
}

/// The reason why a write was stopped or rejected as late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LateWriteReason {
    /// Its client disconnected before the gateway sent it.
    Disconnected,
    /// The gateway did not send it, because it had been paused, and its client may have given up.
    Paused,
    /// Its client disconnected during an attempt, which the leader may still have applied.
    Interrupted,
    /// The leader rejected an attempt that was delayed between the nodes.
    Delayed,
}

impl LateWriteReason {
    pub const ALL: [Self; 4] = [Self::Disconnected, Self::Paused, Self::Interrupted, Self::Delayed];

    pub fn label(self) -> &'static str {
        match self {
            Self::Disconnected => "disconnected",
            Self::Paused => "paused",
            Self::Interrupted => "interrupted",
            Self::Delayed => "delayed",
        }
    }
}

/// An observer that discards the service's reports for metrics and the audit log, for use where
/// neither is needed, as in tests.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoopObserver;

impl Observer for NoopObserver {}

/// An applied log entry, as reported to the audit log. It is identical on every node.
#[derive(Debug)]
pub enum AppliedEntry<'a> {
    /// Commands and their results.
    Commands(&'a Entry, &'a ApplyResult),
    /// The cluster membership from this entry on.
    Members { voters: Vec<NodeId>, learners: Vec<NodeId> },
    /// An internal Raft entry.
    Blank,
}

/// A client request, as reported to the audit log by the gateway node, which authenticated it.
#[derive(Debug)]
pub struct AuditedCall<'a> {
    /// The name and id of the credential, or a description of what the client presented instead.
    pub identity: String,
    /// The subject and run of a workload.
    pub jwt: Option<&'a VerifiedJwt>,
    /// Present if the request has failed because of its JWT.
    pub rejected_jwt: Option<&'a RejectedJwt>,
    pub budget: AuditBudget,
    pub action: &'a str,
    /// The locks that the request refers to.
    pub locks: &'a [LockName],
    pub end: CallEnd<'a>,
}

/// Whether an audited request gets its own line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditBudget {
    /// The request may have changed something, or its identity is within the rate for rejections.
    Within,
    /// The request changed nothing, and its identity has exceeded the rate. It is only counted.
    Exceeded,
    /// The request has no valid credential, and thus no account. The audit log limits the rate.
    Unauthenticated,
}

/// How a client request ended, as the service reports it to the audit log: with a response, an
/// error or a disconnect.
#[derive(Debug, Clone, Copy)]
pub enum CallEnd<'a> {
    Answered(&'a RpcResponse),
    Failed(&'a ServiceError),
    /// The client disconnected before the response. The request may still be applied.
    Abandoned,
}

/// Receives requests for the audit log. Must not block.
pub type CallListener = Box<dyn Fn(&AuditedCall<'_>) + Send + Sync>;

/// Handles a query about this node's clients. The query and the response are opaque to the service;
/// the protocol that registers the handler defines both.
pub type ClientQueryFn = Box<dyn Fn(&[Vec<u8>]) -> Vec<u8> + Send + Sync>;
