//! Executes the pipelined commands of a connection, in order.
//!
//! Consecutive writes are sent to the leader as one request, and so are consecutive reads. Any
//! other command first flushes the pending batch, so that it sees the effects of earlier commands
//! and the replies stay in order.
//!
//! One request also preserves the order of the writes. The leader could start separate requests
//! from a follower in a different order.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::{Txn, TxnOp};
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::gateway::kv::{KeySnapshot, OneOrMany, ReadFreshness, TxnDecision};
use oarlock_service::gateway::pipelines::{PipelineWindow, WindowShare};
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;

use super::cluster_wide;
use super::compare_scripts;
use super::connection_commands;
use super::eval;
use super::large_values;
use super::program::{self, Attempt, ProgramKind};
use super::rate_quota;
use super::scan;
use super::transaction;
use crate::redis::arguments::is;
use crate::redis::clients::subscribe::{self, Subscription};
use crate::redis::error;
use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay, KeyState};
use crate::redis::keys::read_reply::ReadOp;
use crate::redis::keys::write_reply::{WriteReply, wants_free_key};
use crate::redis::output::Output;
use crate::redis::parse::RawCommand;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{REPLY_BYTES_MAX, Reply};
use crate::redis::session::Session;

/// Maximum number of writes per request to the leader.
const WRITES_MAX: usize = 1_024;
/// Maximum number of keys per read. Each may carry 64 KiB, and a response between nodes is limited
/// to 16 MiB. A command with more keys uses multiple reads, and is then not atomic.
const READS_MAX: usize = 128;
/// Maximum total size of the names and values of multiple writes in one request to the leader. A
/// disconnect cannot stop a request during its transfer, so that must be short even on a slow link.
const BYTES_MAX: usize = 32 * 1024;
/// Once the pending replies exceed this size, they are sent before the next command starts.
const SEND_AFTER_BYTES: usize = 1024 * 1024;
/// They are also sent after this time, so that the client of a long pipeline does not time out.
const SEND_AFTER: Duration = Duration::from_millis(500);

/// The way in which a command is executed.
enum Route {
    Plan(Plan),
    /// The command is not executed now, because it is rejected or concerns the queue of MULTI.
    Reply(Reply),
    /// The command has no plan, and goes to [`Session::execute_unplanned`].
    Unplanned,
}

/// Consecutive writes or consecutive reads that will be sent to the leader as one request.
struct Batch<'a> {
    window: &'a PipelineWindow,
    /// Counts the commands from the moment at which they are added, until they have their replies.
    share: WindowShare<'a>,
    writes: OneOrMany<PendingWrite>,
    written_bytes: usize,
    /// Keys of the writes that replace a script, except for the last write.
    ///
    /// If such a write fails, its script runs after the whole batch. A later write to the same key
    /// must therefore start a new batch, or the script would see its effect.
    script_keys: BTreeSet<LockName>,
    reads: Vec<(Vec<LockName>, ReadOp)>,
    read_key_count: usize,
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
    fn script_key(&self) -> Option<&LockName> {
        let op = self.ops.first()?;
        (self.reply_kind == WriteReply::CompareScript).then_some(&op.name)
    }

    /// Moves the operations into one or more transactions.
    fn move_into(&mut self, txns: &mut OneOrMany<Txn>) {
        // Only DEL and UNLINK can have more operations than fit into one transaction.
        while self.ops.len() > STEPS_PER_TRANSACT_MAX {
            let ops = self.ops.drain(..STEPS_PER_TRANSACT_MAX).collect();
            txns.push(Txn::new(ops));
        }
        let ops = std::mem::take(&mut self.ops);
        txns.push(Txn::new(ops));
    }

    /// Takes the results of this write's transactions from `results`, and builds its reply. Returns
    /// `None` if the write stands in for a known release or renewal script, and its precondition
    /// has failed. The script then has to run in Lua, to produce its own reply.
    fn take_reply(
        &self,
        results: &mut impl Iterator<Item = Result<Outcome, ServiceError>>,
    ) -> Option<Reply> {
        let mut merged: Option<Reply> = None;
        for result in results.take(self.transaction_count) {
            let reply = match result {
                // Such a write has only one transaction, so no result is left behind.
                Ok(Outcome::Rejected(Rejection::Unexpected { .. }))
                    if self.reply_kind == WriteReply::CompareScript =>
                {
                    return None;
                }
                Ok(outcome) => self.reply_kind.of_outcome(self.wants_free, outcome),
                Err(error) => error.into(),
            };
            // A command with too many keys for one transaction has several, but only one reply.
            merged = Some(match merged {
                Some(earlier) => earlier.and(reply),
                None => reply,
            });
        }
        // Every write has at least one transaction, so `Nil` is only for a missing result.
        Some(merged.unwrap_or(Reply::Nil))
    }
}

/// Whether a command accesses keys or runs a script.
///
/// Any other command may belong to a client's handshake, even one that this node does not know.
/// For example, redis-py sends `CLIENT MAINT_NOTIFICATIONS` on every new connection.
fn is_work(request: &[Bytes]) -> bool {
    table::check(request).is_some() || eval::check(request).is_some()
}

/// Whether the first of these commands may wait for an item of a list.
fn may_block(requests: &[RawCommand]) -> bool {
    let Some(name) = requests.first().and_then(|request| request.first()) else { return false };
    ["BLPOP", "BRPOP", "BLMOVE", "BRPOPLPUSH"].iter().any(|blocking| is(name, blocking))
}

impl Session {
    /// Executes the commands and appends their replies to `out`. Stops early after QUIT, and when
    /// the shutdown has rejected a command.
    ///
    /// It also stops when the replies must be sent, and leaves the other commands in `requests`.
    /// That is the case when the replies are large or old, and before a command that may block.
    pub(crate) async fn execute(
        &mut self,
        requests: &mut smallvec::IntoIter<RawCommand, 1>,
        out: &mut Output,
    ) {
        self.started = self.shared.clock.time();
        let shared = Arc::clone(&self.shared);
        let mut batch = Batch::new(&shared.service.pipelines);
        let request_count = requests.len();

        // A blocking command must not delay the replies before it, so it runs only as the first
        // command of a call.
        while !self.must_send(out)
            && (requests.len() == request_count || !may_block(requests.as_slice()))
            && let Some(request) = requests.next()
        {
            // Commands that the node answers by itself wait for nothing.
            if batch.share.commands() == 0 {
                self.client.turn().yield_if_over().await;
                self.client.turn().count_commands(1);
            }

            // A shutdown has withheld a reply. The client resends all later commands, so none may
            // run.
            if self.is_interrupted() {
                return;
            }
            // The first access to a key ends the client's handshake, which a shutdown waits for.
            self.has_started_work = self.has_started_work || is_work(&request);

            // `route` recognizes the common scripts that release or renew a lock by their source.
            // An EVALSHA has only the digest, and the script may have been loaded at another node.
            if eval::has_unknown_digest(&self.shared.scripts, &request) && !self.must_authenticate()
            {
                Box::pin(eval::load(self, &request)).await;
            }

            // A command that is not batched flushes the batch first, to keep the replies in order.
            let plan = match self.route(&request) {
                Route::Plan(plan) => plan,
                Route::Reply(reply) => {
                    self.flush(&mut batch, out).await;
                    self.send(&reply, out);
                    continue;
                }
                Route::Unplanned => {
                    self.flush(&mut batch, out).await;
                    let replies = self.execute_unplanned(&request).await;
                    // A failed WATCH must cancel the next transaction, even if the client ignores
                    // the error.
                    if replies.is_err() {
                        self.transaction.record_failure(&request);
                    }
                    // The command may have changed the client's name, database or subscriptions.
                    self.update_registry();
                    for reply in &replies.unwrap_or_else(|error_reply| vec![error_reply]) {
                        self.send(reply, out);
                    }
                    // The command was QUIT, or a CLIENT KILL of this connection.
                    self.is_closing |= self.registration().is_killed();
                    if self.is_closing {
                        return;
                    }
                    continue;
                }
            };

            // Plain reads or writes that follow each other are sent together, where that keeps
            // their order of effects.
            if !batch.accepts(&plan) {
                self.flush(&mut batch, out).await;
                self.client.turn().yield_if_over().await;
            }
            match plan {
                Plan::Write(ops, reply_kind) => {
                    batch.add_write(PendingWrite::new(ops, reply_kind, request));
                }
                Plan::Read(names, read_op) => batch.add_read(names, read_op),
                Plan::Compute(..) => {
                    let reply = self.count_and_compute(plan).await;
                    let reply = cluster_wide::add_remote_subscribers(self, &request, reply).await;
                    self.send(&reply, out);
                }
            }
        }
        self.flush(&mut batch, out).await;
    }

    /// Appends a reply and records it in the metrics.
    fn send(&self, reply: &Reply, out: &mut Output) {
        if self.withholds(reply) {
            return;
        }
        let code = error::code(reply);
        let latency = self.shared.clock.time().saturating_sub(self.started);
        self.shared.service.observer().replied(code, latency);

        // The service reports a cancelled write as a missing leader. That would mislead a client
        // that has only half-closed its connection, and still reads.
        if code != "LOADING" || !self.request.is_cancelled() {
            reply.write(self.info.version, out);
        } else if self.registration().is_killed() {
            // As in Redis, a killed client gets no reply.
            self.interrupt();
        } else {
            error::closed_too_early().write(self.info.version, out);
        }
    }

    /// Whether the pending replies must be sent before the next command starts.
    fn must_send(&self, out: &Output) -> bool {
        out.len() > SEND_AFTER_BYTES
            || (!out.is_empty() && self.shared.clock.time() >= self.started + SEND_AFTER)
    }

    /// Decides how a command is executed. A plain read or write is also counted toward the quota.
    fn route(&mut self, request: &[Bytes]) -> Route {
        // After MULTI, commands are queued instead of run.
        if let Some(reply) = self.intercept_for_transaction(request) {
            return Route::Reply(reply);
        }
        if let Some(error_reply) = self.reject_over_limit(request) {
            return Route::Reply(error_reply);
        }
        if let Some(error_reply) = self.reject_while_subscribed(request) {
            return Route::Reply(error_reply);
        }

        // A plan can store only a value that fits into one payload.
        if large_values::value_index(request).is_some() {
            return Route::Unplanned;
        }
        let context = self.context();
        // A known release or renewal script also has a plan. Recognizing it adds it to the script
        // cache, which an unauthenticated client must not fill.
        let plan = if let Some(plan) = table::plan(&context, request) {
            plan
        } else if !self.must_authenticate()
            && let Some(plan) = compare_scripts::plan(&self.shared.scripts, &context, request)
        {
            Ok(plan)
        } else {
            return Route::Unplanned;
        };

        // This check follows the planning, because some unplanned commands need no credential.
        if self.must_authenticate() {
            return Route::Reply(error::unauthenticated());
        }
        let plan = match plan {
            Ok(plan) => plan,
            Err(error_reply) => return Route::Reply(error_reply),
        };

        let quota = match &plan {
            Plan::Write(ops, _) => rate_quota::count_write(self, ops),
            Plan::Read(..) => self.request.caller.count_request(),
            // A renewal or release is exempt from the quota, and whether this command is one is
            // known only when it runs.
            Plan::Compute(..) => Ok(()),
        };
        match quota {
            Ok(()) => Route::Plan(plan),
            Err(error) => Route::Reply(error.into()),
        }
    }

    /// Counts a read-modify-write command toward the quota, and runs it.
    async fn count_and_compute(&self, plan: Plan) -> Reply {
        let quota = self.request.caller.count_request();

        // Only upkeep, which renews or releases a lock, may run over the quota. A blocking command
        // never counts as that, so the quota rejects it immediately.
        if let Some(timeout) = plan.blocking_timeout() {
            if let Err(error) = quota {
                return error.into();
            }
            return Box::pin(self.compute_blocking(&plan, timeout)).await;
        }

        // Most commands are cheap enough to run on the current thread.
        if quota.is_ok() && !plan.decodes_many_values() {
            return self.compute(&plan).await;
        }

        // The command decodes many values, and may need a thread of the work pool. Or the caller is
        // over its quota, but the command may release a lock, as ZREM and GETDEL do. `program::run`
        // handles both cases, so the command runs as a transaction of its own.
        let names = plan.names();
        let run = move |attempt: &mut Attempt<'_>| attempt.run_plan(&plan);
        match Box::pin(program::run(self, ProgramKind::Transaction, names, quota, run)).await {
            Ok(reply) | Err(reply) => reply,
        }
    }

    /// Executes a command that has no `Plan`. Only the subscription commands have multiple replies.
    async fn execute_unplanned(&mut self, request: &[Bytes]) -> Result<Vec<Reply>, Reply> {
        if self.must_authenticate() && connection_commands::needs_credential(request) {
            return Err(error::unauthenticated());
        }

        // Scripts and transactions are counted when they run, because the quota must not reject one
        // that only renews or releases a lock. Commands that set up a connection are free.
        let is_program = eval::handles(request) || is(&request[0], "EXEC");
        if !is_program && !rate_quota::is_free(request) {
            self.request.caller.count_request()?;
        }

        let shared = &self.shared;
        let caller = &self.request.caller;
        let create = || Ok(Subscription::new(&shared.service, caller, &shared.subscribers)?);
        if let Some(replies) = subscribe::handle(&mut self.subscription, create, request) {
            return Ok(replies);
        }

        // Each handler returns `None` for the commands of the others. They are boxed, because every
        // connection would otherwise reserve memory for the largest of their futures.
        let result = if let Some(result) = Box::pin(cluster_wide::handle(self, request)).await {
            result
        } else if let Some(result) = Box::pin(connection_commands::handle(self, request)).await {
            result
        } else if let Some(result) = Box::pin(transaction::handle(self, request)).await {
            result
        } else if let Some(result) = Box::pin(large_values::handle(self, request)).await {
            result
        } else if let Some(result) = Box::pin(eval::handle(self, request)).await {
            result
        } else if let Some(result) = Box::pin(scan::handle(self, request)).await {
            result
        } else {
            Err(error::unknown(request))
        };
        Ok(vec![result?])
    }

    /// Rejects a command that a RESP2 client may not send while it is subscribed, because it could
    /// not distinguish the reply from a message.
    fn reject_while_subscribed(&self, request: &[Bytes]) -> Option<Reply> {
        const ALLOWED: [&str; 7] =
            ["SUBSCRIBE", "PSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "PING", "QUIT", "RESET"];

        let name = request.first()?;
        if !self.is_resp2_subscriber() || ALLOWED.iter().any(|allowed| is(name, allowed)) {
            return None;
        }

        let name = String::from_utf8_lossy(name).to_lowercase();
        Some(Reply::Error(format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
             RESET are allowed in this context"
        )))
    }

    /// Sends the pending batch and appends its replies.
    async fn flush(&self, batch: &mut Batch<'_>, out: &mut Output) {
        // A batch that fails at once, as after a disconnect, does not end the connection's turn.
        self.client.turn().count_commands(batch.share.commands());
        let Batch { writes, reads, share: _share_guard, .. } = batch.take();
        if !writes.is_empty() {
            self.flush_writes(writes, out).await;
        }
        if !reads.is_empty() {
            self.flush_reads(reads, out).await;
        }
    }

    async fn flush_writes(&self, mut writes: OneOrMany<PendingWrite>, out: &mut Output) {
        let mut txns = OneOrMany::with_capacity(writes.len());
        for write in &mut writes {
            write.move_into(&mut txns);
        }
        let mut results = self.shared.service.propose_all(&self.request, txns).await.into_iter();

        for write in writes {
            let reply = match write.take_reply(&mut results) {
                Some(reply) => reply,
                // Nothing has changed, and only the script knows its reply for that case.
                None => self.run_replaced_script(&write.request, out.len()).await,
            };
            self.send(&reply, out);
        }
    }

    /// Runs a script whose conditional write has failed. `pending_bytes` is the size of the earlier
    /// replies.
    async fn run_replaced_script(&self, request: &[Bytes], pending_bytes: usize) -> Reply {
        // A script can reply with a megabyte, and no reply is sent before the end of the batch.
        if pending_bytes > REPLY_BYTES_MAX {
            return pipeline_too_large();
        }

        // The write has been counted already.
        match Box::pin(eval::call(self, request, || Ok(()))).await {
            Some(Ok(reply) | Err(reply)) => reply,
            // Only EVAL and EVALSHA are replaced by a write, and `call` handles both.
            None => Reply::Integer(0),
        }
    }

    /// Reads the current state of these keys, in multiple requests if there are too many.
    async fn read_keys(&self, names: BTreeSet<LockName>) -> Result<KeySnapshot, ServiceError> {
        let service = &self.shared.service;
        if names.len() <= READS_MAX {
            return service.read_keys(&self.request, names).await;
        }

        // Each part is linearizable (`Current`), but they are read at different times, so the whole
        // is not atomic. The result has the clock of the last part.
        let mut unread = names.into_iter();
        let mut merged = KeySnapshot {
            views: BTreeMap::new(),
            now: LeaseTime::default(),
            age: ReadFreshness::Current,
        };
        loop {
            let names: BTreeSet<LockName> = unread.by_ref().take(READS_MAX).collect();
            if names.is_empty() {
                return Ok(merged);
            }
            let mut part = service.read_keys(&self.request, names).await?;
            merged.views.append(&mut part.views);
            merged.now = part.now;
        }
    }

    /// Serves a batch of read commands from one read of all their keys, and appends the replies.
    async fn flush_reads(&self, reads: Vec<(Vec<LockName>, ReadOp)>, out: &mut Output) {
        let names = reads.iter().flat_map(|(names, _)| names).cloned().collect();
        let snapshot = match self.read_keys(names).await {
            Ok(snapshot) => snapshot,
            // The caller may be permitted to read some of the keys, so retry each command
            // separately.
            Err(error) if error.is_denial() && reads.len() > 1 => {
                for read in reads {
                    Box::pin(self.flush_reads(vec![read], out)).await;
                }
                return;
            }
            Err(error) => {
                let error_reply = Reply::from(error);
                for _ in reads {
                    self.send(&error_reply, out);
                }
                return;
            }
        };

        for (names, read_op) in &reads {
            let keys: Vec<KeyState<'_>> = names
                .iter()
                .map(|name| snapshot.views.get(name).map_or(KeyState::Free, KeyState::of))
                .collect();

            // The key of a large value holds only a reference, so GET needs further reads. It fails
            // instead if the earlier replies in `out` are already too large.
            let reply = if *read_op == ReadOp::Value
                && let Some(name) = names.first()
                && keys.iter().any(large_values::is_large)
            {
                self.large_value_reply(name, out.len()).await
            } else {
                read_op.reply(&keys, snapshot.now).unwrap_or_else(|error_reply| error_reply)
            };
            self.send(&reply, out);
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
        self.compute_as(&self.request, plan, &[]).await.reply
    }

    /// Like [`Self::compute`], in any context. The keys in `awaited_lists` count as absent while
    /// they have another type.
    pub(super) async fn compute_as(
        &self,
        request: &RequestContext,
        plan: &Plan,
        awaited_lists: &[LockName],
    ) -> Computed {
        let run = |keys: Arc<KeySnapshot>| {
            let mut overlay = KeyOverlay::new(&keys);
            for name in awaited_lists {
                overlay.hide_unless_list(name);
            }
            ready(Ok(match plan.run(&mut overlay) {
                Ok(reply) => {
                    let writes = overlay.changes();
                    let put_back = plan.inverse_of_pop(&keys, &reply, &writes).map(Box::new);
                    TxnDecision::Done(Computed { reply, put_back }, writes)
                }
                Err(KeyNotLoaded(name)) => TxnDecision::Reads(name.into_iter().collect()),
            }))
        };
        let reply = match self.shared.service.compute(request, plan.names(), run).await {
            Ok(Ok(committed)) => return committed.value,
            Ok(Err(rejection)) => error::rejected(&rejection),
            Err(error) => error.into(),
        };
        Computed { reply, put_back: None }
    }
}

/// The result of a read-modify-write command.
pub(super) struct Computed {
    pub(super) reply: Reply,
    /// The command that returns the item of a blocking pop to its list.
    pub(super) put_back: Option<Box<Plan>>,
}

impl<'a> Batch<'a> {
    fn new(window: &'a PipelineWindow) -> Self {
        Self {
            window,
            share: window.share(),
            writes: OneOrMany::new(),
            written_bytes: 0,
            script_keys: BTreeSet::new(),
            reads: Vec::new(),
            read_key_count: 0,
        }
    }

    /// Replaces the batch with an empty one.
    fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.window))
    }

    /// Returns true if the command can be handled without flushing the batch first.
    fn accepts(&self, plan: &Plan) -> bool {
        if !self.share.has_room() {
            return false;
        }

        // Reads and writes are never mixed, because a command must see the effects of exactly the
        // commands before it.
        match plan {
            Plan::Write(ops, _) => {
                self.reads.is_empty()
                    && self.writes.len() < WRITES_MAX
                    && !ops.iter().any(|op| self.is_script_key(&op.name))
                    && self.written_bytes + size_in_bytes(ops) <= BYTES_MAX
            }
            Plan::Read(names, _) => {
                self.writes.is_empty() && self.read_key_count + names.len() <= READS_MAX
            }
            Plan::Compute(..) => self.writes.is_empty() && self.reads.is_empty(),
        }
    }

    fn is_script_key(&self, name: &LockName) -> bool {
        self.script_keys.contains(name) || self.last_script_key() == Some(name)
    }

    fn last_script_key(&self) -> Option<&LockName> {
        self.writes.last()?.script_key()
    }

    fn add_write(&mut self, write: PendingWrite) {
        // A key enters the set only when another write follows, so that a batch of one write does
        // not allocate the set.
        if let Some(name) = self.last_script_key().cloned() {
            self.script_keys.insert(name);
        }
        self.written_bytes += size_in_bytes(&write.ops);
        self.share.add_command();
        self.writes.push(write);
    }

    fn add_read(&mut self, names: Vec<LockName>, read_op: ReadOp) {
        self.read_key_count += names.len();
        self.share.add_command();
        self.reads.push((names, read_op));
    }
}

/// Builds the error for a command whose reply may be large, if the earlier replies of the same
/// [`Batch`] already exceed [`REPLY_BYTES_MAX`].
fn pipeline_too_large() -> Reply {
    Reply::error("LOADING the preceding replies in this pipeline are too large; retry the command")
}

fn size_in_bytes(ops: &[TxnOp]) -> usize {
    ops.iter().map(|op| op.name.as_str().len() + op.payload_bytes()).sum()
}
