//! What a node does while it leads.
//!
//! ```text
//!  serve_as  answers a call that this node received, or that another one forwarded
//!  applied   wakes what waits for an entry of the log
//!  expire    ends leases, completes removals of members, removes ended records, and begins and ends planned freezes
//! ```
//! No other file of the service changes the replicated state.

mod execute;
mod expiry;
mod expiry_timer;
mod force_release;
mod freeze_reserve;
mod latched_txn;
mod latches;
mod members;
mod quota;
mod record_gc;
mod scheduler;
mod system_records;
mod tokens;
mod waiters;
mod wake_waiters;

use std::sync::{Arc, OnceLock};

use oarlock_core::command::Command;
use oarlock_core::machine::Machine;
use oarlock_core::query::utilization::LimitUsage;
use tokio::sync::{Mutex, Notify, watch};

pub(crate) use self::tokens::CREDENTIALS_MAX;
use crate::SharedIds;
use crate::access::Access;
use crate::leader::expiry_timer::ExpiryTimer;
use crate::leader::latches::LatchManager;
use crate::leader::waiters::Waiters;
use crate::read::queries::query_local;
use crate::replicator::{Leadership, Replicator};
use crate::rpc::alarm::Alarm;
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NodeId, Query, ResponseBody, RpcRequest, RpcResponse};
use crate::telemetry::observer::ClientQueryFn;
use crate::telemetry::observer::Observer;
use crate::telemetry::span_attributes;
use crate::telemetry::traces::{SpanAttribute, TraceStep};
use crate::wait_estimate::HoldTimes;

/// The leader's part of the service. Every node has one. While the node does not lead, it answers only what it knows
/// alone.
pub(super) struct LeaderService<R: Replicator> {
    replicator: Arc<R>,
    observer: Arc<dyn Observer>,
    ids: SharedIds,
    access: Arc<Access<R>>,
    hold_times: Arc<HoldTimes>,
    leadership: watch::Receiver<Leadership>,
    draining: watch::Receiver<bool>,
    waiters: Waiters,
    /// Calls that may wait in queues at once.
    waiters_max: usize,
    expiry_timer: ExpiryTimer,
    /// Clients that change the same locks.
    latches: LatchManager,
    /// Held while a call proposes an `Advance` that may answer others too.
    advance_mutex: Mutex<()>,
    /// Held while the members change, one change at a time.
    membership_mutex: Mutex<()>,
    /// Held while the credentials change.
    credential_mutex: Mutex<()>,
    /// Held while a planned freeze changes.
    schedule_mutex: Mutex<()>,
    plans_changed: Notify,
    /// Answers questions about the clients of this node.
    pub(super) client_query: OnceLock<ClientQueryFn>,
}

impl<R: Replicator> LeaderService<R> {
    pub(super) fn new(
        replicator: Arc<R>,
        observer: Arc<dyn Observer>,
        ids: SharedIds,
        access: Arc<Access<R>>,
        hold_times: Arc<HoldTimes>,
        draining: watch::Receiver<bool>,
        waiters_max: usize,
    ) -> Self {
        Self {
            leadership: replicator.leadership(),
            replicator,
            observer,
            ids,
            access,
            hold_times,
            draining,
            waiters: Waiters::default(),
            waiters_max,
            expiry_timer: ExpiryTimer::default(),
            latches: LatchManager::default(),
            advance_mutex: Mutex::default(),
            membership_mutex: Mutex::default(),
            credential_mutex: Mutex::default(),
            schedule_mutex: Mutex::default(),
            plans_changed: Notify::new(),
            client_query: OnceLock::new(),
        }
    }

    /// What this node says about its clients. Without a surface that knows such questions it has none.
    pub(super) fn query_local_clients(&self, query: &[Vec<u8>]) -> Vec<u8> {
        self.client_query.get().map(|handler| handler(query)).unwrap_or_default()
    }

    /// Calls that wait in queues, and how many may.
    pub(super) fn calls_waiting(&self) -> LimitUsage {
        LimitUsage::of(self.waiters.len(), self.waiters_max)
    }

    /// Why this node refuses requests of all clients while it leads.
    pub(super) fn alarms(&self) -> Vec<Alarm> {
        let mut all = self.replicator.alarms();
        all.extend(self.calls_waiting().is_full.then_some(Alarm::WaitingCallsFull));
        all.extend(Alarm::of_state(&self.replicator.with_machine(Machine::fills)));
        all
    }

    /// Step 4, access: answers a call as leader if the credential with that id has the right. The
    /// node that received the call checked that too, but its records may be older.
    pub(super) async fn serve_as(
        &self,
        credential_id: Option<&str>,
        call: &RpcRequest,
    ) -> Result<RpcResponse, ServiceError> {
        self.access.authorize_id(credential_id, call)?;
        if *self.draining.borrow() {
            return Err(ServiceError::ShuttingDown);
        }
        if matches!(call, RpcRequest::StateHashes) {
            let body = ResponseBody::StateHashes(self.replicator.state_sums());
            return Ok(RpcResponse { now: self.replicator.lease_now(), body });
        }
        if let RpcRequest::ClientQuery(query) = call {
            let body = ResponseBody::ClientQuery(self.query_local_clients(query));
            return Ok(RpcResponse { now: self.replicator.lease_now(), body });
        }
        let leadership = *self.leadership.borrow();
        if !leadership.serving_here {
            return Err(ServiceError::NotLeader(leadership.leader_id));
        }
        if let Some(level) = call.required_feature_level() {
            self.admit_feature(credential_id, call, level)?;
        }
        match call {
            RpcRequest::Propose(command @ Command::ForceRelease { .. }) => {
                Box::pin(self.force_release(command)).await
            }
            RpcRequest::Propose(command) => {
                let _latches = self.wait_for_latches(std::slice::from_ref(command)).await;
                self.execute_within_quota(credential_id, command).await
            }
            RpcRequest::ProposeAll(commands) => {
                Box::pin(self.execute_all(credential_id, commands)).await
            }
            RpcRequest::LatchedTxn { latch_id, command } => {
                Box::pin(self.execute_latched(credential_id, *latch_id, command)).await
            }
            // Boxed, because they would make the future of every command larger.
            RpcRequest::Read(query) => Box::pin(self.read(query)).await,
            RpcRequest::Position | RpcRequest::StateHashes | RpcRequest::ClientQuery(_) => {
                Box::pin(self.position()).await
            }
            RpcRequest::Alarms => {
                let body = ResponseBody::Alarms(self.alarms());
                Ok(RpcResponse { now: self.replicator.lease_now(), body })
            }
            RpcRequest::TransferLeader(to) => Box::pin(self.transfer_leader(*to)).await,
            RpcRequest::Members(call) => Box::pin(self.members(call.clone())).await,
            RpcRequest::Tokens(call) => Box::pin(self.tokens(call.clone())).await,
            RpcRequest::Schedules(call) => {
                Box::pin(self.handle_schedule_request(credential_id, call)).await
            }
        }
    }

    /// Refuses a call that not all members could apply, or that could end locks of its holder without the right.
    fn admit_feature(
        &self,
        credential_id: Option<&str>,
        call: &RpcRequest,
        level: u16,
    ) -> Result<(), ServiceError> {
        // A cluster that knows no freezes has none, which is a true answer.
        let lists_freezes = matches!(call, RpcRequest::Read(Query::Freezes { .. }));
        if !lists_freezes && !self.replicator.writes_level(level) {
            return Err(ServiceError::NotUpgraded);
        }
        let RpcRequest::Propose(command) = call else { return Ok(()) };
        let holder = CommandInfo::of(command).affected_holder;
        holder.map_or(Ok(()), |holder| self.access.permit_all_of(credential_id, holder))
    }

    /// Answers a query as leader. A majority confirms the leadership after the query arrived, so
    /// the answer contains every change that was acknowledged before.
    async fn read(&self, query: &Query) -> Result<RpcResponse, ServiceError> {
        let span = span_attributes::step(TraceStep::Confirm, &self.leadership);
        if let Some(name) = query.lock() {
            span.record(SpanAttribute::Lock(name));
        }
        self.replicator.read_barrier().await?;
        Ok(query_local(self.replicator.as_ref(), query).await)
    }

    /// Answers with a log position that covers every change acknowledged before the call.
    async fn position(&self) -> Result<RpcResponse, ServiceError> {
        self.replicator.read_barrier().await?;
        let applied_index = self.replicator.status().applied_index;
        Ok(RpcResponse {
            now: self.replicator.lease_now(),
            body: ResponseBody::Position(applied_index),
        })
    }

    /// Transfers leadership from this node to another voter.
    async fn transfer_leader(&self, to: Option<NodeId>) -> Result<RpcResponse, ServiceError> {
        let transfer = self.replicator.transfer_leader(to).await?;
        Ok(RpcResponse { now: self.replicator.lease_now(), body: ResponseBody::Transfer(transfer) })
    }
}
