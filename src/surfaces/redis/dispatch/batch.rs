//! Answers all commands that have arrived on a connection, in their order. Neighbours that only write, or
//! only read, travel to the leader as one call.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oarlock_core::command::{Step, Transact};
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::called::keys::{Age, Computed, Keys, OneOrMany};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;

use super::eval;
use super::cluster_wide;
use super::connection_commands;
use super::large_values;
use super::compare_scripts;
use super::scan;
use super::transaction;
use crate::redis::arguments::is;
use crate::redis::clients::subscribe::{self, Subscription};
use crate::redis::error;
use crate::redis::keys::write_reply::{WriteAnswer, wants_free_key};
use crate::redis::keys::read_reply::Look;
use crate::redis::keys::overlay::{Key, Missing, Space};
use crate::redis::parse::RawCommand;
use crate::redis::plans::plan::Plan;
use crate::redis::plans::table;
use crate::redis::reply::{Reply, Version};
use crate::redis::session::Session;

/// Commands in one call to the leader.
const WRITES_MAX: usize = 1_024;
/// Keys in one read. Each may carry 64 KiB, and an answer between nodes has 16 MiB at most. A command with
/// more keys takes several reads, each of its own moment.
const READS_MAX: usize = 128;
/// Bytes of values in one call to the leader.
const BYTES_MAX: usize = 1024 * 1024;
/// Bytes of replies to commands that came together, beyond which no long value is added.
const REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Neighbouring commands of one kind that wait for their call.
#[derive(Default)]
struct Group {
    writes: OneOrMany<Write>,
    written_bytes: usize,
    /// Keys of scripts that may have to run after the call, but for the last write. No later command of the
    /// group writes to them.
    scripted: BTreeSet<LockName>,
    reads: Vec<(Vec<LockName>, Look)>,
    read_keys: usize,
}

struct Write {
    steps: Vec<Step>,
    /// Whether any other holder refuses the write, as [`wants_free_key`] tells.
    wants_free: bool,
    /// Transactions that the steps take.
    parts: usize,
    answer: WriteAnswer,
    request: RawCommand,
}

impl Write {
    fn new(steps: Vec<Step>, answer: WriteAnswer, request: RawCommand) -> Self {
        let wants_free = wants_free_key(&steps);
        let parts = steps.len().div_ceil(STEPS_PER_TRANSACT_MAX).max(1);
        Self { steps, wants_free, parts, answer, request }
    }

    /// The key, if the write stands for a script.
    fn scripted(&self) -> Option<&LockName> {
        let step = self.steps.first()?;
        (self.answer == WriteAnswer::Owned).then_some(&step.name)
    }

    /// Moves the steps into transactions.
    fn take_transacts(&mut self, transacts: &mut OneOrMany<Transact>) {
        // Only deletes have more steps than one transaction takes.
        while self.steps.len() > STEPS_PER_TRANSACT_MAX {
            let steps = self.steps.drain(..STEPS_PER_TRANSACT_MAX).collect();
            transacts.push(Transact { steps, messages: Vec::new() });
        }
        let steps = std::mem::take(&mut self.steps);
        transacts.push(Transact { steps, messages: Vec::new() });
    }
}

impl<R: Replicator> Session<R> {
    /// Answers the commands and appends the replies. Ends early if the client says goodbye.
    pub(crate) async fn answer(&mut self, requests: OneOrMany<RawCommand>, out: &mut Vec<u8>) {
        self.began = self.shared.clock.time();
        self.request.begin_series();
        self.client.wait_for_disconnect_check().await;
        let mut group = Group::default();
        for request in requests {
            let refused = self.refuse(&request).map(Err);
            let plan = match refused.or_else(|| self.plan(&request)) {
                Some(Ok(plan)) => plan,
                Some(Err(reply)) => {
                    self.finish(&mut group, out).await;
                    self.send(&reply, out);
                    continue;
                }
                None => {
                    self.finish(&mut group, out).await;
                    let replies = self.answer_alone(&request).await;
                    self.list();
                    for reply in &replies.unwrap_or_else(|refused| vec![refused]) {
                        self.send(reply, out);
                    }
                    if self.is_over {
                        return;
                    }
                    continue;
                }
            };
            if !group.has_room(&plan) {
                self.finish(&mut group, out).await;
            }
            match plan {
                Plan::Write(steps, answer) => group.write(Write::new(steps, answer, request)),
                Plan::Look(names, look) => group.read(names, look),
                Plan::Compute(..) => {
                    let reply = match plan.waits() {
                        Some(at_most) => Box::pin(self.compute_patiently(&plan, at_most)).await,
                        None => self.compute(&plan).await,
                    };
                    self.send(&cluster_wide::counted(self, &request, reply).await, out);
                }
            }
        }
        self.finish(&mut group, out).await;
    }

    /// Appends a reply, and counts it.
    fn send(&self, reply: &Reply, out: &mut Vec<u8>) {
        let took = self.shared.clock.time().saturating_sub(self.began);
        self.shared.service.observer().replied(error::code(reply), took);
        reply.write(self.facts.version, out);
    }

    /// The plan of a command on keys, or why it has none. `None`: the command is of another kind.
    fn plan(&self, request: &[Bytes]) -> Option<Result<Plan, Reply>> {
        if let Some(refused) = self.misplaced(request) {
            return Some(Err(refused));
        }
        if large_values::value_at(request).is_some() {
            return None;
        }
        let context = self.context();
        let plan = table::plan(&context, request)
            .or_else(|| compare_scripts::plan(&self.shared.scripts, &context, request).map(Ok))?;
        if self.lacks_credential() {
            return Some(Err(error::unauthenticated()));
        }
        Some(plan.and_then(|plan| self.count_request().map(|()| plan)))
    }

    fn count_request(&self) -> Result<(), Reply> {
        Ok(self.request.caller.count_request(self.shared.clock.time())?)
    }

    async fn answer_alone(&mut self, request: &[Bytes]) -> Result<Vec<Reply>, Reply> {
        if self.lacks_credential() && connection_commands::needs_credential(request) {
            return Err(error::unauthenticated());
        }
        self.count_request()?;
        let shared = &self.shared;
        let caller = &self.request.caller;
        let begin = || Ok(Subscription::new(&shared.service, caller, &shared.followers)?);
        if let Some(replies) = subscribe::answer(&mut self.subscription, begin, request) {
            return Ok(replies);
        }
        let done = if let Some(done) = Box::pin(cluster_wide::answer(self, request)).await {
            done
        } else if let Some(done) = connection_commands::answer(self, request) {
            done
        } else if let Some(done) = Box::pin(transaction::answer(self, request)).await {
            done
        } else if let Some(done) = Box::pin(large_values::answer(self, request)).await {
            done
        } else if let Some(done) = Box::pin(eval::answer(self, request)).await {
            done
        } else {
            let done = Box::pin(scan::answer(self, request)).await;
            done.unwrap_or_else(|| Err(error::unknown(request)))
        };
        Ok(vec![done?])
    }

    /// The error for a command that a client of the older protocol cannot send while it follows topics:
    /// it could not tell the reply from a message.
    fn misplaced(&self, request: &[Bytes]) -> Option<Reply> {
        const ALLOWED: [&str; 7] =
            ["SUBSCRIBE", "PSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "PING", "QUIT", "RESET"];
        let name = request.first()?;
        if self.facts.version == Version::Three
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

    /// Sends what waits in the group and appends the replies.
    async fn finish(&self, group: &mut Group, out: &mut Vec<u8>) {
        let Group { writes, reads, .. } = std::mem::take(group);
        if !writes.is_empty() {
            self.write(writes, out).await;
        }
        if !reads.is_empty() {
            self.read(reads, out).await;
        }
    }

    async fn write(&self, mut writes: OneOrMany<Write>, out: &mut Vec<u8>) {
        let mut transacts = OneOrMany::with_capacity(writes.len());
        for write in &mut writes {
            write.take_transacts(&mut transacts);
        }
        let service = &self.shared.service;
        let mut results = service.propose_all(&self.request, transacts).await.into_iter();
        for Write { wants_free, parts, answer, request, .. } in writes {
            let mut has_to_run = false;
            let replies = results.by_ref().take(parts).map(|result| match result {
                Ok(outcome) => {
                    has_to_run |= answer == WriteAnswer::Owned
                        && matches!(outcome, Outcome::Rejected(Rejection::Unexpected { .. }));
                    answer.of_outcome(wants_free, outcome)
                }
                Err(refused) => refused.into(),
            });
            let mut reply = replies.reduce(Reply::and).unwrap_or(Reply::Nil);
            if has_to_run {
                let done = Box::pin(eval::answer(self, &request)).await.unwrap_or(Ok(reply));
                reply = done.unwrap_or_else(|refused| refused);
            }
            self.send(&reply, out);
        }
    }

    /// The present state of these keys.
    async fn read_keys(&self, names: BTreeSet<LockName>) -> Result<Keys, ServiceError> {
        let service = &self.shared.service;
        if names.len() <= READS_MAX {
            return service.read_keys(&self.request, names).await;
        }
        let mut left = names.into_iter();
        let mut all = Keys { views: BTreeMap::new(), now: LeaseTime::default(), age: Age::Current };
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

    async fn read(&self, reads: Vec<(Vec<LockName>, Look)>, out: &mut Vec<u8>) {
        let names = reads.iter().flat_map(|(names, _)| names).cloned().collect();
        match self.read_keys(names).await {
            Ok(keys) => {
                let key = |name| keys.views.get(name).map_or(Key::Free, Key::of);
                for (names, look) in &reads {
                    let keys_of: Vec<Key<'_>> = names.iter().map(key).collect();
                    let mut reply =
                        look.reply(&keys_of, keys.now).unwrap_or_else(|refused| refused);
                    if let (Look::Value, Some(name)) = (look, names.first())
                        && keys_of.iter().any(large_values::is_long)
                    {
                        reply = self.long_value(name, out.len()).await;
                    }
                    self.send(&reply, out);
                }
            }
            Err(refused) if refused.is_denial() && reads.len() > 1 => {
                // Some may be allowed.
                for read in reads {
                    Box::pin(self.read(vec![read], out)).await;
                }
            }
            Err(refused) => {
                let reply = Reply::from(refused);
                for _ in reads {
                    self.send(&reply, out);
                }
            }
        }
    }

    /// The reply to GET behind this many bytes of other replies.
    async fn long_value(&self, name: &LockName, behind: usize) -> Reply {
        if behind > REPLY_BYTES_MAX {
            return Reply::error("LOADING the replies before this one are too long; ask again");
        }
        Box::pin(large_values::value(self, name)).await
    }

    pub(crate) async fn compute(&self, plan: &Plan) -> Reply {
        self.compute_with(plan.names(), |space| plan.run(space)).await
    }

    /// Runs a function over the state of these keys, and writes what it changes.
    pub(crate) async fn compute_with(
        &self,
        names: BTreeSet<LockName>,
        mut run: impl FnMut(&mut Space<'_>) -> Result<Reply, Missing> + Send,
    ) -> Reply {
        let run = |keys: &Keys| {
            let mut space = Space::new(keys);
            match run(&mut space) {
                Ok(reply) => Computed::Done(reply, space.changes()),
                Err(missing) => Computed::Reads(missing.0.into_iter().collect()),
            }
        };
        match self.shared.service.compute(&self.request, names, run).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(rejection)) => error::rejected(&rejection),
            Err(refused) => refused.into(),
        }
    }
}

impl Group {
    /// Whether the command may join the others.
    fn has_room(&self, plan: &Plan) -> bool {
        match plan {
            Plan::Write(steps, _) => {
                self.reads.is_empty()
                    && self.writes.len() < WRITES_MAX
                    && !steps.iter().any(|step| self.is_scripted(&step.name))
                    && self.written_bytes + bytes(steps) <= BYTES_MAX
            }
            Plan::Look(names, _) => {
                self.writes.is_empty() && self.read_keys + names.len() <= READS_MAX
            }
            Plan::Compute(..) => self.writes.is_empty() && self.reads.is_empty(),
        }
    }

    fn is_scripted(&self, name: &LockName) -> bool {
        self.scripted.contains(name) || self.writes.last().and_then(Write::scripted) == Some(name)
    }

    fn write(&mut self, write: Write) {
        self.written_bytes += bytes(&write.steps);
        self.scripted.extend(self.writes.last().and_then(Write::scripted).cloned());
        self.writes.push(write);
    }

    fn read(&mut self, names: Vec<LockName>, look: Look) {
        self.read_keys += names.len();
        self.reads.push((names, look));
    }
}

fn bytes(steps: &[Step]) -> usize {
    steps.iter().map(Step::payload_bytes).sum()
}
