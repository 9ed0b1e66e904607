//! Queries that nodes send each other about their Redis clients. The query names are part of the
//! peer protocol and must not change.

use std::sync::Arc;

use bytes::Bytes;
use oarlock_service::telemetry::observer::ClientQueryFn;

use super::registry::ClientRegistry;
use super::subscribe::SubscriberCounts;
use crate::redis::arguments::integer;

/// Counts the subscribers of each given channel.
pub(crate) const COUNT: &[u8] = b"count";
/// Counts the subscriptions that match a channel, by name or by pattern.
pub(crate) const REACH: &[u8] = b"reach";
/// Returns the node's lines of CLIENT LIST.
pub(crate) const LIST: &[u8] = b"list";
/// Closes matching connections. The first argument is the id of the requesting client.
pub(crate) const KILL: &[u8] = b"kill";

/// Returns the handler that serves these queries for this node's clients.
pub(crate) fn query_handler(
    subscribers: &Arc<SubscriberCounts>,
    clients: &Arc<ClientRegistry>,
) -> ClientQueryFn {
    let subscribers = Arc::clone(subscribers);
    let clients = Arc::clone(clients);
    Box::new(move |query| {
        let query: Vec<Bytes> = query.iter().map(|part| Bytes::copy_from_slice(part)).collect();
        respond(&subscribers, &clients, &query).into_bytes()
    })
}

/// Serves one query. The response to an unknown query is empty.
fn respond(subscribers: &SubscriberCounts, clients: &ClientRegistry, query: &[Bytes]) -> String {
    // Errors are ignored, because the node that sends a query has validated its arguments.
    match query {
        [name, channels @ ..] if name == COUNT => subscribers.count(channels),
        [name, channel] if name == REACH => subscribers.matching(channel).to_string(),
        [name, filters @ ..] if name == LIST => clients.list(filters).unwrap_or_default(),
        [name, requester_id, filters @ ..] if name == KILL => {
            let requester_id = integer(requester_id).unwrap_or_default();
            clients.kill(filters, requester_id).unwrap_or_default().to_string()
        }
        _ => String::new(),
    }
}
