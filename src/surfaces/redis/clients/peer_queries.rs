//! What nodes ask each other about their clients.

use std::sync::Arc;

use bytes::Bytes;
use oarlock_service::observer::OfClients;

use super::registry::Clients;
use super::subscribe::Followers;
use crate::redis::arguments::integer;

/// How many follow each of these channels.
pub(crate) const COUNT: &[u8] = b"count";
/// How many get a message of this channel, by its name or by a pattern.
pub(crate) const REACH: &[u8] = b"reach";
/// The lines of CLIENT LIST.
pub(crate) const LIST: &[u8] = b"list";
/// Ends clients. The id of the one that asks comes first.
pub(crate) const KILL: &[u8] = b"kill";

/// Answers for the clients of this node.
pub(crate) fn answer_here(followers: &Arc<Followers>, clients: &Arc<Clients>) -> OfClients {
    let followers = Arc::clone(followers);
    let clients = Arc::clone(clients);
    Box::new(move |question| {
        let words: Vec<Bytes> = question.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        match words.split_first() {
            Some((word, channels)) if word == COUNT => followers.count(channels).into_bytes(),
            Some((word, [channel])) if word == REACH => {
                followers.of(channel).to_string().into_bytes()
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
