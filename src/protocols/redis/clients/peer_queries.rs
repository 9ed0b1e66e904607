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
        let words: Vec<Bytes> = query.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        match words.split_first() {
            Some((word, channels)) if word == COUNT => subscribers.count(channels).into_bytes(),
            Some((word, [channel])) if word == REACH => {
                subscribers.matching(channel).to_string().into_bytes()
            }
            Some((word, filters)) if word == LIST => {
                clients.list(filters).unwrap_or_default().into_bytes()
            }
            Some((word, [own, filters @ ..])) if word == KILL => {
                let own = integer(own).unwrap_or_default();
                clients.kill(filters, own).unwrap_or_default().to_string().into_bytes()
            }
            _ => Vec::new(),
        }
    })
}
