//! What the service reports about its work: events and outcomes for metrics, applied entries and
//! calls for the audit log. The service knows neither; `node` passes the listeners.

use std::time::Duration;

use oarlock_core::command::Entry;
use oarlock_core::event::Event;
use oarlock_core::ids::LockName;
use oarlock_core::machine::ApplyResult;
use oarlock_core::outcome::Outcome;

use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NodeId, RpcResponse};

/// Receives numbers for metrics. Runs while commands are applied, so it must return at once.
pub trait Observer: Send + Sync + 'static {
    /// An event of a lock or session. Only the leader reports it, so the sum over all nodes counts
    /// each event once.
    fn event(&self, _event: &Event) {}
    /// The outcome of a command that this node proposed.
    fn outcome(&self, _outcome: &Outcome) {}
    /// This node began to serve as leader. The sum over all nodes counts the elections.
    fn leadership_began(&self) {}
    /// A wait ended in a grant, and this had been estimated when it began.
    fn estimated(&self, _estimated_ms: u64, _waited_ms: u64) {}
    /// A surface answered a request. `route` is a pattern, never the name of a lock.
    fn answered(&self, _route: &'static str, _status: u16, _took: Duration) {}
    /// The Redis surface replied to a command. `error` is a code such as `LOADING`, or `none`.
    fn replied(&self, _error: &'static str, _took: Duration) {}
    /// A client hung up, and may hold a lock that it does not know of.
    fn grant_unread(&self) {}
}

/// An observer that ignores everything.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoopObserver;

impl Observer for NoopObserver {}

/// One applied log entry for the audit log, the same on every node.
#[derive(Debug)]
pub enum AppliedEntry<'a> {
    /// Commands and their results.
    Commands(&'a Entry, &'a ApplyResult),
    /// The members of the cluster from this entry on.
    Members { voters: Vec<NodeId>, learners: Vec<NodeId> },
    /// An entry of Raft itself.
    Blank,
}

/// One call to this node for the audit log. Only this node knows the credential.
#[derive(Debug)]
pub struct AuditedCall<'a> {
    /// Name and id of the credential, or a description of what the client showed instead.
    pub identity: String,
    /// Whether the credential is valid.
    pub is_known: bool,
    pub action: &'a str,
    /// The locks that the call names.
    pub locks: &'a [LockName],
    pub end: CallEnd<'a>,
}

/// How a call ended.
#[derive(Debug, Clone, Copy)]
pub enum CallEnd<'a> {
    Answered(&'a RpcResponse),
    Failed(&'a ServiceError),
    /// The client closed the connection before the answer. The call may still take effect.
    Abandoned,
}

/// Receives calls for the audit log. Must return at once.
pub type CallListener = Box<dyn Fn(&AuditedCall<'_>) + Send + Sync>;

/// Answers a question about the clients of this node. Only the surface that sets it knows the words of both.
pub type ClientQueryFn = Box<dyn Fn(&[Vec<u8>]) -> Vec<u8> + Send + Sync>;
