//! Executes the pipelined commands of a connection, in order.
//!
//! Consecutive writes are sent to the leader as one request, and so are consecutive reads. Any
//! other command first flushes the pending batch, so that it sees the effects of earlier commands
//! and the replies stay in order.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use oarlock_core::command::{Txn, TxnOp};
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::gateway::kv::{KeySnapshot, OneOrMany, ReadFreshness, TxnDecision};
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::error::ServiceError;

use super::admission;
use super::cluster_wide;
use super::compare_scripts;
use super::connection_commands;
use super::eval;
use super::large_values;
use super::program::{self, Attempt, ProgramKind};
use super::scan;
use super::transaction;
use crate::redis::arguments::is;
use crate::redis::clients::subscribe::{self, Subscription};
use crate::redis::error;
use crate::redis::keys::overlay::{KeyOverlay, KeyState};
use crate::redis::keys::read_reply::ReadOp;
use crate::redis::keys::write_reply::{WriteReply, wants_free_key};
use crate::redis::parse::RawCommand;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{REPLY_BYTES_MAX, Reply, RespVersion};
use crate::redis::session::Session;

/// Maximum number of writes per request to the leader.
const WRITES_MAX: usize = 1_024;
/// Maximum number of keys per read. Each may carry 64 KiB, and a response between nodes is limited
/// to 16 MiB. A command with more keys uses multiple reads, and is then not atomic.
const READS_MAX: usize = 128;
/// Maximum total size of the values in one request to the leader.
const BYTES_MAX: usize = 1024 * 1024;
/// Once the pending replies exceed this size, they are sent before the next command starts.
const SEND_AFTER_BYTES: usize = 1024 * 1024;

/// Consecutive writes or consecutive reads that will be sent to the leader as one request.
#[derive(Default)]
struct Batch {
    writes: OneOrMany<PendingWrite>,
    written_bytes: usize,
    /// Keys of the writes that replace a script, except for the last write.
    ///
    /// If such a write fails, its script runs after the whole batch. A later write to the same key
    /// must therefore start a new batch, or the script would see its effect.
    scripted: BTreeSet<LockName>,
    reads: Vec<(Vec<LockName>, ReadOp)>,
    read_keys: usize,
}

/// A pipelined Redis write command, translated to transaction operations. It waits in the
/// connection's batch until consecutive writes are sent to the leader as one request.
struct PendingWrite {
    ops: Vec<TxnOp>,
    /// The result of [`wants_free_key`] for the operations.
    wants_free: bool,
    /// Number of transactions that the operations are split into.
    transaction_count: usize,
    reply_kind: WriteReply,
    request: RawCommand,
}

impl PendingWrite {
    fn new(ops: Vec<TxnOp>, reply_kind: WriteReply, request: RawCommand) -> Self {
        let wants_free = wants_free_key(&ops);
        let transaction_count = ops.len().div_ceil(STEPS_PER_TRANSACT_MAX).max(1);
        Self { ops, wants_free, transaction_count, reply_kind, request }
    }

    /// Returns the key if this write replaces a script.
    fn scripted(&self) -> Option<&LockName> {
        let op = self.ops.first()?;
        (self.reply_kind == WriteReply::CompareScript).then_some(&op.name)
    }

    /// Moves the operations into one or more transactions.
    fn take_transacts(&mut self, transacts: &mut OneOrMany<Txn>) {
        // Only DEL and UNLINK can have more operations than fit into one transaction.
        while self.ops.len() > STEPS_PER_TRANSACT_MAX {
            let ops = self.ops.drain(..STEPS_PER_TRANSACT_MAX).collect();
            transacts.push(Txn::new(ops));
        }
        let ops = std::mem::take(&mut self.ops);
        transacts.push(Txn::new(ops));
    }
}

/// Whether a command accesses keys or runs a script.
///
/// Any other command may belong to a client's handshake, even one that this node does not know.
/// For example, redis-py sends `CLIENT MAINT_NOTIFICATIONS` on every new connection.
fn is_work(request: &[Bytes]) -> bool {
    table::check(request).is_some() || eval::check(request).is_some()
}

impl<R: Replicator> Session<R> {
    /// Executes the commands and appends their replies to `out`. Stops early after QUIT, and when
    /// the shutdown has rejected a command.
    ///
    /// It also stops when the replies have become large, and leaves the other commands in `requests`.
    pub(crate) async fn execute(
        &mut self,
        requests: &mut (impl Iterator<Item = RawCommand> + Send),
        out: &mut Vec<u8>,
    ) {
        self.started = self.shared.clock.time();
        self.request.begin_series();
        self.client.wait_for_disconnect_check().await;
        let mut batch = Batch::default();
        while out.len() <= SEND_AFTER_BYTES
            && let Some(request) = requests.next()
        {
            if self.is_interrupted() {
                return;
            }
            self.has_started_work = self.has_started_work || is_work(&request);
            let queued = self.intercept_for_transaction(&request);
            let intercepted = queued.or_else(|| self.reject_over_limit(&request)).map(Err);
            let plan = match intercepted.or_else(|| self.plan(&request)) {
                Some(Ok(plan)) => plan,
                Some(Err(reply)) => {
                    self.flush(&mut batch, out).await;
                    self.send(&reply, out);
                    continue;
                }
                None => {
                    self.flush(&mut batch, out).await;
                    let replies = self.execute_unplanned(&request).await;
                    self.update_registry();
                    for reply in &replies.unwrap_or_else(|error_reply| vec![error_reply]) {
                        self.send(reply, out);
                    }
                    if self.is_closing {
                        return;
                    }
                    continue;
                }
            };
            if !batch.accepts(&plan) {
                self.flush(&mut batch, out).await;
            }
            match plan {
                Plan::Write(ops, reply_kind) => {
                    batch.write(PendingWrite::new(ops, reply_kind, request));
                }
                Plan::Read(names, read_op) => batch.read(names, read_op),
                Plan::Compute(..) => {
                    let reply = self.count_and_compute(plan).await;
                    self.send(
                        &cluster_wide::add_remote_subscribers(self, &request, reply).await,
                        out,
                    );
                }
            }
        }
        self.flush(&mut batch, out).await;
    }

    /// Appends a reply and records it in the metrics.
    fn send(&self, reply: &Reply, out: &mut Vec<u8>) {
        if self.withholds(reply) {
            return;
        }
        let took = self.shared.clock.time().saturating_sub(self.started);
        self.shared.service.observer().replied(error::code(reply), took);
        reply.write(self.info.version, out);
    }

    /// Plans a command on keys, and counts it if it is a plain read or write. Returns `None` if the
    /// command has no plan and must be executed by [`Self::execute_unplanned`].
    fn plan(&self, request: &[Bytes]) -> Option<Result<Plan, Reply>> {
        if let Some(error_reply) = self.reject_while_subscribed(request) {
            return Some(Err(error_reply));
        }
        if large_values::value_at(request).is_some() {
            return None;
        }
        let context = self.context();
        let plan = table::plan(&context, request)
            .or_else(|| compare_scripts::plan(&self.shared.scripts, &context, request).map(Ok))?;
        if self.must_authenticate() {
            return Some(Err(error::unauthenticated()));
        }
        Some(plan.and_then(|plan| {
            match &plan {
                Plan::Write(ops, _) => admission::count_write(self, ops)?,
                Plan::Read(..) => self.request.caller.count_request()?,
                Plan::Compute(..) => {}
            }
            Ok(plan)
        }))
    }

    async fn count_and_compute(&self, plan: Plan) -> Reply {
        match (self.request.caller.count_request(), plan.blocking_timeout()) {
            (Ok(()), None) if !plan.decodes_many_values() => self.compute(&plan).await,
            (Ok(()), Some(timeout)) => Box::pin(self.compute_blocking(&plan, timeout)).await,
            (Err(error), Some(_)) => error.into(),
            // The command may need the work pool. Or the caller is over its quota, but the command
            // may release a lock, as ZREM and GETDEL do.
            (quota, None) => {
                let names = plan.names();
                let run = move |attempt: &mut Attempt<'_>| attempt.run_plan(&plan);
                let done =
                    Box::pin(program::run(self, ProgramKind::Transaction, names, quota, run)).await;
                done.unwrap_or_else(|error_reply| error_reply)
            }
        }
    }

    async fn execute_unplanned(&mut self, request: &[Bytes]) -> Result<Vec<Reply>, Reply> {
        if self.must_authenticate() && connection_commands::needs_credential(request) {
            return Err(error::unauthenticated());
        }
        // Scripts and transactions are counted when they run, because they may be upkeep.
        let is_program = eval::handles(request) || is(&request[0], "EXEC");
        if !is_program && !admission::is_free(request) {
            self.request.caller.count_request()?;
        }
        let shared = &self.shared;
        let caller = &self.request.caller;
        let begin = || Ok(Subscription::new(&shared.service, caller, &shared.subscribers)?);
        if let Some(replies) = subscribe::handle(&mut self.subscription, begin, request) {
            return Ok(replies);
        }
        let done = if let Some(done) = Box::pin(cluster_wide::handle(self, request)).await {
            done
        } else if let Some(done) = Box::pin(connection_commands::handle(self, request)).await {
            done
        } else if let Some(done) = Box::pin(transaction::handle(self, request)).await {
            done
        } else if let Some(done) = Box::pin(large_values::handle(self, request)).await {
            done
        } else if let Some(done) = Box::pin(eval::handle(self, request)).await {
            done
        } else {
            let done = Box::pin(scan::handle(self, request)).await;
            done.unwrap_or_else(|| Err(error::unknown(request)))
        };
        Ok(vec![done?])
    }

    /// Rejects a command that a RESP2 client may not send while it is subscribed, because it could
    /// not distinguish the reply from a message.
    fn reject_while_subscribed(&self, request: &[Bytes]) -> Option<Reply> {
        const ALLOWED: [&str; 7] =
            ["SUBSCRIBE", "PSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "PING", "QUIT", "RESET"];
        let name = request.first()?;
        if self.info.version == RespVersion::Resp3
            || self.subscription.is_none()
            || ALLOWED.iter().any(|allowed| is(name, allowed))
        {
            return None;
        }
        let name = String::from_utf8_lossy(name).to_lowercase();
        Some(Reply::Error(format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context"
        )))
    }

    /// Sends the pending batch and appends its replies.
    async fn flush(&self, batch: &mut Batch, out: &mut Vec<u8>) {
        let Batch { writes, reads, .. } = std::mem::take(batch);
        if !writes.is_empty() {
            self.write(writes, out).await;
        }
        if !reads.is_empty() {
            self.read(reads, out).await;
        }
    }

    async fn write(&self, mut writes: OneOrMany<PendingWrite>, out: &mut Vec<u8>) {
        let mut transacts = OneOrMany::with_capacity(writes.len());
        for write in &mut writes {
            write.take_transacts(&mut transacts);
        }
        let service = &self.shared.service;
        let mut results = service.propose_all(&self.request, transacts).await.into_iter();
        for PendingWrite { wants_free, transaction_count, reply_kind, request, .. } in writes {
            let mut must_run_script = false;
            let replies = results.by_ref().take(transaction_count).map(|result| match result {
                Ok(outcome) => {
                    must_run_script |= reply_kind == WriteReply::CompareScript
                        && matches!(outcome, Outcome::Rejected(Rejection::Unexpected { .. }));
                    reply_kind.of_outcome(wants_free, outcome)
                }
                Err(error_reply) => error_reply.into(),
            });
            let mut reply = replies.reduce(Reply::and).unwrap_or(Reply::Nil);
            if must_run_script && out.len() > REPLY_BYTES_MAX {
                reply = pipeline_too_large();
            } else if must_run_script {
                // The write has been counted already.
                let done =
                    Box::pin(eval::call(self, &request, || Ok(()))).await.unwrap_or(Ok(reply));
                reply = done.unwrap_or_else(|error_reply| error_reply);
            }
            self.send(&reply, out);
        }
    }

    /// Reads the current state of these keys, in multiple requests if there are too many.
    async fn read_keys(&self, names: BTreeSet<LockName>) -> Result<KeySnapshot, ServiceError> {
        let service = &self.shared.service;
        if names.len() <= READS_MAX {
            return service.read_keys(&self.request, names).await;
        }
        let mut left = names.into_iter();
        let mut all = KeySnapshot {
            views: BTreeMap::new(),
            now: LeaseTime::default(),
            age: ReadFreshness::Current,
        };
        loop {
            let names: BTreeSet<LockName> = left.by_ref().take(READS_MAX).collect();
            if names.is_empty() {
                return Ok(all);
            }
            let mut some = service.read_keys(&self.request, names).await?;
            all.views.append(&mut some.views);
            all.now = some.now;
        }
    }

    async fn read(&self, reads: Vec<(Vec<LockName>, ReadOp)>, out: &mut Vec<u8>) {
        let names = reads.iter().flat_map(|(names, _)| names).cloned().collect();
        match self.read_keys(names).await {
            Ok(keys) => {
                let key = |name| keys.views.get(name).map_or(KeyState::Free, KeyState::of);
                for (names, read_op) in &reads {
                    let keys_of: Vec<KeyState<'_>> = names.iter().map(key).collect();
                    let mut reply =
                        read_op.reply(&keys_of, keys.now).unwrap_or_else(|error_reply| error_reply);
                    if let (ReadOp::Value, Some(name)) = (read_op, names.first())
                        && keys_of.iter().any(large_values::is_large)
                    {
                        reply = self.large_value_reply(name, out.len()).await;
                    }
                    self.send(&reply, out);
                }
            }
            Err(error_reply) if error_reply.is_denial() && reads.len() > 1 => {
                // The caller may be permitted to read some of the keys, so retry each command
                // separately.
                for read in reads {
                    Box::pin(self.read(vec![read], out)).await;
                }
            }
            Err(error_reply) => {
                let reply = Reply::from(error_reply);
                for _ in reads {
                    self.send(&reply, out);
                }
            }
        }
    }

    /// Builds the reply to GET for a large value. `pending_bytes` is the size of the earlier
    /// replies.
    async fn large_value_reply(&self, name: &LockName, pending_bytes: usize) -> Reply {
        if pending_bytes > REPLY_BYTES_MAX {
            return pipeline_too_large();
        }
        Box::pin(large_values::value(self, name)).await
    }

    /// Runs a command on an overlay of its keys, and commits its changes. The command runs again
    /// after a conflict. It uses no work pool, so its cost must be bounded by the size of a value.
    pub(crate) async fn compute(&self, plan: &Plan) -> Reply {
        let run = |keys: Arc<KeySnapshot>| {
            let mut overlay = KeyOverlay::new(&keys);
            ready(Ok(match plan.run(&mut overlay) {
                Ok(reply) => TxnDecision::Done(reply, overlay.changes()),
                Err(not_loaded) => TxnDecision::Reads(not_loaded.0.into_iter().collect()),
            }))
        };
        match self.shared.service.compute(&self.request, plan.names(), run).await {
            Ok(Ok(committed)) => committed.value,
            Ok(Err(rejection)) => error::rejected(&rejection),
            Err(error_reply) => error_reply.into(),
        }
    }
}

impl Batch {
    /// Returns true if the command can be handled without flushing the batch first.
    fn accepts(&self, plan: &Plan) -> bool {
        match plan {
            Plan::Write(ops, _) => {
                self.reads.is_empty()
                    && self.writes.len() < WRITES_MAX
                    && !ops.iter().any(|op| self.is_scripted(&op.name))
                    && self.written_bytes + bytes(ops) <= BYTES_MAX
            }
            Plan::Read(names, _) => {
                self.writes.is_empty() && self.read_keys + names.len() <= READS_MAX
            }
            Plan::Compute(..) => self.writes.is_empty() && self.reads.is_empty(),
        }
    }

    fn is_scripted(&self, name: &LockName) -> bool {
        self.scripted.contains(name)
            || self.writes.last().and_then(PendingWrite::scripted) == Some(name)
    }

    fn write(&mut self, write: PendingWrite) {
        self.written_bytes += bytes(&write.ops);
        self.scripted.extend(self.writes.last().and_then(PendingWrite::scripted).cloned());
        self.writes.push(write);
    }

    fn read(&mut self, names: Vec<LockName>, read_op: ReadOp) {
        self.read_keys += names.len();
        self.reads.push((names, read_op));
    }
}

/// Builds the error for a command whose reply may be large, if the earlier replies of the same
/// [`Batch`] already exceed [`REPLY_BYTES_MAX`].
fn pipeline_too_large() -> Reply {
    Reply::error("LOADING the preceding replies in this pipeline are too large; retry the command")
}

fn bytes(ops: &[TxnOp]) -> usize {
    ops.iter().map(TxnOp::payload_bytes).sum()
}
