//! Commands that involve the clients of all nodes: `PUBSUB NUMSUB`, `CLIENT LIST`, `CLIENT KILL`,
//! and the subscriber count of `PUBLISH`.
//!
//! These must be cluster-wide because locks depend on them. Some libraries acquire a lock by being
//! the only subscriber of its channel, or kill the connection of a holder that hangs.

use std::str::from_utf8;
use std::time::Duration;

use bytes::Bytes;
use oarlock_service::auth::permission::{Action, Scope};
use oarlock_service::auth::route_actions;
use oarlock_service::replicator::Replicator;

use crate::redis::arguments::is;
use crate::redis::clients::peer_queries::{COUNT, KILL, LIST, REACH};
use crate::redis::clients::subscribe::{KEYS, local_pubsub};
use crate::redis::reply::{CommandResult, Reply};
use crate::redis::session::{DEADLINE, Session};

/// Time for which PUBLISH waits for the other nodes' subscriber counts after sending the message.
const COUNT_DEADLINE: Duration = Duration::from_millis(250);

/// Handles PUBSUB, CLIENT LIST and CLIENT KILL. Returns `None` for other commands.
pub(crate) async fn handle<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
) -> Option<CommandResult> {
    match request {
        [name, arguments @ ..] if is(name, "PUBSUB") => {
            Some(pubsub(session, name, arguments).await)
        }
        [name, word, filters @ ..] if is(name, "CLIENT") && is(word, "LIST") => {
            Some(list(session, filters).await)
        }
        [name, word, filters @ ..]
            if is(name, "CLIENT") && is(word, "KILL") && !filters.is_empty() =>
        {
            Some(kill(session, filters).await)
        }
        _ => None,
    }
}

async fn pubsub<R: Replicator>(
    session: &Session<R>,
    name: &[u8],
    arguments: &[Bytes],
) -> CommandResult {
    let service = &session.shared.service;
    let caller = &session.request.caller;
    service.permit_partial(
        caller,
        route_actions::ASK,
        Scope::Prefix(KEYS),
        format_args!("PUBSUB"),
    )?;
    let [word, channels @ ..] = arguments else {
        return Ok(local_pubsub(&session.shared.subscribers, name, arguments));
    };
    if !is(word, "NUMSUB") {
        return Ok(local_pubsub(&session.shared.subscribers, name, arguments));
    }
    let mut counts = vec![0; channels.len()];
    for response in query_all_nodes(session, COUNT, channels).await? {
        let more = from_utf8(&response).unwrap_or_default().split_whitespace();
        for (count, more) in counts.iter_mut().zip(more) {
            *count += more.parse::<i64>().unwrap_or_default();
        }
    }
    let pairs =
        channels.iter().cloned().map(Reply::Bulk).zip(counts.into_iter().map(Reply::Integer));
    Ok(Reply::Array(pairs.flat_map(|(channel, count)| [channel, count]).collect()))
}

async fn list<R: Replicator>(session: &Session<R>, filters: &[Bytes]) -> CommandResult {
    session.permit(Action::Inspect)?;
    session.shared.clients.list(filters)?;
    Ok(Reply::Bulk(query_all_nodes(session, LIST, filters).await?.concat().into()))
}

async fn kill<R: Replicator>(session: &Session<R>, filters: &[Bytes]) -> CommandResult {
    session.permit(Action::Force)?;
    session.shared.clients.check(filters)?;
    let mut query = vec![Bytes::from(session.id.to_string())];
    query.extend_from_slice(filters);
    let killed = query_all_nodes(session, KILL, &query).await?;
    let count = killed.iter().filter_map(|it| from_utf8(it).ok()?.parse::<i64>().ok()).sum();
    Ok(match (filters, count) {
        ([_address], 0) => return Err(Reply::error("ERR No such client")),
        ([_address], _) => Reply::ok(),
        _ => Reply::Integer(count),
    })
}

/// Adds the other nodes' subscribers to the reply of PUBLISH. Other replies are returned unchanged.
///
/// Unresponsive nodes are left out of the count. The message has already been sent, and an error
/// would make the client publish it again.
pub(crate) async fn add_remote_subscribers<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
    reply: Reply,
) -> Reply {
    let ([name, channel, _], Reply::Integer(own)) = (request, &reply) else { return reply };
    if !is(name, "PUBLISH") {
        return reply;
    }
    let query = [REACH.to_vec(), channel.to_vec()];
    let others = session.shared.service.query_other_nodes(&query, COUNT_DEADLINE).await;
    let counts =
        others.into_iter().flatten().filter_map(|it| from_utf8(&it).ok()?.parse::<i64>().ok());
    Reply::Integer(own + counts.sum::<i64>())
}

async fn query_all_nodes<R: Replicator>(
    session: &Session<R>,
    word: &[u8],
    arguments: &[Bytes],
) -> Result<Vec<Vec<u8>>, Reply> {
    let words = std::iter::once(word).chain(arguments.iter().map(Bytes::as_ref));
    let query: Vec<Vec<u8>> = words.map(<[u8]>::to_vec).collect();
    Ok(session.shared.service.query_all_nodes(&query, DEADLINE).await?)
}
