//! Runs queries on the local state machine. A stale read does this directly; a linearizable read
//! does it on the leader after a quorum has confirmed its leadership.

use oarlock_core::ids::RecordKey;
use oarlock_core::machine::Machine;
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::system_records::Record;

use crate::read::chunked::{CLIENTS_PER_CHUNK, GRANTS_PER_CHUNK, read_in_chunks};
use crate::replicator::Replicator;
use crate::rpc::messages::{Query, ResponseBody, RpcResponse};

/// Maximum number of holders listed in a lock's view. Further holders are only counted.
const HOLDERS_MAX: usize = 1_000;

/// Runs a query on the local state.
pub(crate) async fn query_local(replicator: &dyn Replicator, query: &Query) -> RpcResponse {
    let now = replicator.lease_now();
    let body = match query {
        Query::Lock { name, waiters_max } => {
            let waiters_max = as_count(*waiters_max);
            let view =
                replicator.with_machine(|machine| machine.lock(name, HOLDERS_MAX, waiters_max));
            ResponseBody::Lock(view)
        }
        Query::LockWithWaiterIds { name, waiters_max } => replicator.with_machine(|machine| {
            let waiters_max = as_count(*waiters_max);
            let view = Box::new(machine.lock(name, HOLDERS_MAX, waiters_max));
            ResponseBody::LockWithWaiterIds(view, machine.waiter_ids(name, waiters_max))
        }),
        Query::Lease(id) => {
            ResponseBody::Lease(replicator.with_machine(|machine| machine.lease(*id)))
        }
        Query::Session(id) => {
            ResponseBody::Session(replicator.with_machine(|machine| machine.session(*id)))
        }
        Query::Keys(names) => {
            ResponseBody::Keys(replicator.with_machine(|machine| machine.keys(names.iter(), now)))
        }
        // Only the log decides whether a lease is held, not this leader's clock. A lease that is
        // past its deadline but has not expired in the log may continue under the next leader,
        // whose clock resumes at the last entry.
        Query::Fence { name, token } => {
            ResponseBody::Fence(replicator.with_machine(|machine| machine.fence(name, *token).ok()))
        }
        Query::Freezes { lock, prefix } => {
            ResponseBody::Freezes(replicator.with_machine(|machine| match lock {
                Some(name) => machine.freezes_over(name),
                None => machine.freezes(prefix),
            }))
        }
        Query::FreezesOf(covers) => {
            // The search by prefix also finds the freezes of other names.
            let mut freezes = replicator.with_machine(|machine| machine.freezes(covers.as_str()));
            freezes.retain(|freeze| freeze.covers == *covers);
            ResponseBody::FreezesOf(freezes)
        }
        Query::Holder(id) => {
            let holder = replicator.with_machine(|machine| machine.named_holder(id));
            ResponseBody::Holder(holder.map(Box::new))
        }

        // The remaining queries scan many locks or grants. They read in chunks, because a read
        // blocks the application of log entries, and are boxed to keep this future small. A listing
        // copies the holders and waiters of each lock, so its chunks are measured in those clients.
        Query::Locks { prefix, after, limit } => {
            let search = PageBuilder::new(prefix, after.as_deref(), as_count(*limit));
            let page = read_in_chunks(replicator, search, CLIENTS_PER_CHUNK, Machine::list_locks);
            ResponseBody::Locks(Box::pin(page).await)
        }
        Query::KeyPage { prefix, after, limit } => {
            let search = PageBuilder::new(prefix, after.as_deref(), as_count(*limit));
            let page = read_in_chunks(replicator, search, CLIENTS_PER_CHUNK, Machine::list_keys);
            ResponseBody::KeyPage(Box::pin(page).await)
        }
        Query::History { name, before, limit } => {
            let search = HistorySearch::new(name.clone(), *before, as_count(*limit));
            let page =
                read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_history);
            ResponseBody::History(Box::pin(page).await)
        }
        Query::Token(token) => {
            let search = TokenSearch::new(*token);
            let grant = read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_token);
            ResponseBody::Grant(Box::pin(grant).await)
        }
    };
    RpcResponse { now, body }
}

/// Reads a system record from the local state.
pub(crate) fn record(replicator: &dyn Replicator, key: &str) -> Option<Record> {
    // No record can be stored under an invalid key.
    let key = RecordKey::new(key).ok()?;
    replicator.with_machine(|machine| machine.cluster_record(&key).cloned())
}

fn as_count(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
